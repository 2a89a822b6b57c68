//! Implements `obelysk coordinator evidence`, which lists rejected node results and can re-check
//! one of them. Each rejection is stored as a *case*: a folder with the *charge* (the node, its
//! work and the reason) and the *exhibits* (the data needed to repeat the check).

use crate::cli::args::EvidenceArgs;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_coordinator::SuiteChecker;
use obelysk_coordinator::evidence::{Case, Evidence, charge};
use obelysk_net::engine::{Checker as _, Verdict};
use std::path::Path;

/// Runs `coordinator evidence`.
pub(crate) fn run(out: &Out, home: &Home, args: &EvidenceArgs) -> Result<(), Failure> {
    match (&args.judge, &args.model) {
        (Some(case), Some(model)) => recheck(out, home, case, model),
        _ => list(
            out,
            &args
                .state
                .clone()
                .unwrap_or_else(|| home.root().join("coordinator")),
        ),
    }
}

fn list(out: &Out, state: &Path) -> Result<(), Failure> {
    let cases = Evidence::of_coordinator(state).list().code(Code::Input)?;
    let mut cases_json = Vec::new();
    for folder in &cases {
        match charge(folder) {
            Ok(recorded_charge) => {
                let finding = if recorded_charge.disputed {
                    "inconsistent with its inputs"
                } else {
                    "wrong"
                };
                out.row(format_args!("{}", folder.display()));
                let node = recorded_charge
                    .node
                    .get(..16)
                    .unwrap_or(&recorded_charge.node);
                out.row(format_args!(
                    "    {} ({node}): {}/{}, {finding}: {}",
                    recorded_charge.name,
                    recorded_charge.kind,
                    recorded_charge.group,
                    recorded_charge.reason
                ));
                cases_json.push(serde_json::json!({ "case": folder, "charge": recorded_charge }));
            }
            Err(error) => out.note(&error.to_string()),
        }
    }
    if cases.is_empty() {
        out.note("this coordinator has not rejected any node's result");
    }
    out.json(&serde_json::json!({ "cases": cases_json }));
    Ok(())
}

/// Re-checks a case. This needs only the model's registration, and does not trust the coordinator
/// that recorded the case.
fn recheck(out: &Out, home: &Home, folder: &Path, model: &str) -> Result<(), Failure> {
    let case = Case::read(folder).code(Code::Input)?;
    if case.exhibits.spec.is_empty() {
        return Err(Failure::input(
            "the job had hidden weights, or the node's result was too large, so its case records \
             only the accusation and cannot be judged again",
        ));
    }
    let registered = home.open(model)?.registered;
    let groups = registered.groups().count();
    let checker = SuiteChecker::new([registered]);
    if checker.job(&case.exhibits.spec).is_err() {
        return Err(Failure::input(format!(
            "the case does not belong to {model}: give the model that its job was for"
        )));
    }
    // A segment's result is no whole proof, so the check would confirm any such charge.
    if groups == 1 && !case.is_of_whole_proof() {
        return Err(Failure::input(format!(
            "{model} has no layer groups, so only a case about a whole proof can be checked again; \
             check a case about one segment with release 0.2.2"
        )));
    }
    if case.charge.group as usize >= groups {
        return Err(Failure::input(format!(
            "{model} has no group {}; the case's description does not match its job",
            case.charge.group
        )));
    }
    let verdict = case.judge(&checker).ok_or_else(|| {
        Failure::input(format!(
            "the case names an unknown kind of work item: {}",
            case.charge.kind
        ))
    })?;
    let (is_confirmed, text) = match &verdict {
        Verdict::Reject(reason) if !case.charge.disputed => (true, format!("wrong: {reason}")),
        Verdict::Reject(reason) | Verdict::Dispute(reason) => {
            (true, format!("inconsistent with its inputs: {reason}"))
        }
        Verdict::Accept => (false, "correct: the charge is false".to_owned()),
    };
    out.json(&serde_json::json!({ "holds": is_confirmed, "verdict": text, "charge": case.charge }));
    out.row(format_args!(
        "{} of group {} by {}: {text}",
        case.charge.kind, case.charge.group, case.charge.name
    ));
    if is_confirmed {
        Ok(())
    } else {
        Err(anyhow::anyhow!("the charge is false")).code(Code::Rejected)
    }
}

//! Implements `obelysk model check`, which compares a registration with a published model.

use super::register;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use crate::cli::proving::batch::read_text;
use obelysk_model::fidelity::by_length::Distance;
use obelysk_runtime::register::long_text::{self, LongText};
use obelysk_sdk::check::{Check, CheckReport, Outcome, SourceKind};
use std::path::PathBuf;

/// Arguments of `model check`.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Registration to check: a registered model's name, its folder, or its registered.obr file.
    registration: String,
    /// Published model to compare with: a preset, a folder with a float or integer model, a GGUF
    /// or ONNX file, or any source that `model fetch` accepts. If omitted, the command checks only
    /// that the registration guarantees one answer per prompt, which requires format 3.
    #[arg(long)]
    source: Option<String>,
    #[command(flatten)]
    base: register::BaseArgs,
    /// Check nothing else, but measure the fidelity on a text of this many tokens, with standard and
    /// with fine attention. Without --source, the first is compared with the second.
    #[arg(long, value_name = "N", requires = "text_file")]
    tokens: Option<usize>,
    /// File with the text to measure on, of which the first --tokens tokens are used.
    #[arg(long, value_name = "FILE", requires = "tokens")]
    text_file: Option<PathBuf>,
}

/// Runs `model check`.
pub(crate) fn run(out: &Out, home: &Home, args: &CheckArgs) -> Result<(), Failure> {
    let source = args.source.as_deref().map(|text| args.base.source(text));
    if let Some((tokens, file)) = args.tokens.zip(args.text_file.as_ref()) {
        let request = LongText {
            text: &read_text(file)?,
            tokens,
            source: source.as_deref(),
        };
        return measure(out, home, &args.registration, request);
    }
    let model = home.open_registered(out, &args.registration)?;
    let report = home.sdk(out).check(&model, source.as_deref())?;
    let passed = report.passed();
    let CheckReport {
        source_path,
        source_kind: kind,
        checks,
        ..
    } = report;
    out.json(&serde_json::json!({
        "passed": passed, "model_id": hex(&model.id()), "source": args.source, "source_folder": source_path, "source_kind": kind,
        "checks": checks,
    }));
    out.verdict(
        passed,
        if passed { "passed" } else { "failed" },
        format_args!(
            ": this registration {}",
            verdict_text(args.source.as_deref().zip(kind), &checks, passed)
        ),
    );
    source_path
        .iter()
        .for_each(|path| out.field("source", path.display()));
    out.field("model id", hex(&model.id()));
    for Check {
        name,
        outcome,
        detail,
        ..
    } in &checks
    {
        let outcome = match outcome {
            Outcome::Passed => "passed ",
            Outcome::Failed => "FAILED ",
            _ => "skipped",
        };
        out.row(format_args!("  {outcome} {name:<23} {detail}"));
    }
    if passed {
        Ok(())
    } else {
        Err(Failure {
            code: Code::Rejected,
            error: anyhow::anyhow!("the check failed"),
        })
    }
}

/// Prints a model's fidelity at several lengths of a text.
fn measure(out: &Out, home: &Home, model: &str, request: LongText<'_>) -> Result<(), Failure> {
    let model = register::with_weights(register::open(out, home, model)?)?;
    let lengths = long_text::measure(out, home, &model, request)?;
    out.json(&serde_json::json!({
        "model_id": hex(&model.id), "source": request.source, "lengths": lengths,
    }));
    out.heading(match request.source {
        Some(_) => "Same next token as the float model, and divergence from it in nats",
        None => "Same next token as with fine attention, and divergence from that in nats",
    });
    let cell = |distance: Distance| {
        let percent = 100.0 * distance.top1_agreement;
        format!("{percent:>6.1} %  {:.6}", distance.divergence)
    };
    let fine_title = request.source.map_or("", |_| "fine attention");
    out.row(
        format!(
            "{:>15}  {:>20}  {fine_title:>20}",
            "positions", "standard attention"
        )
        .trim_end(),
    );
    for length in lengths {
        let positions = format!(
            "{} to {}",
            length.tokens - length.positions,
            length.tokens - 1
        );
        let fine = length.fine.map(cell).unwrap_or_default();
        out.row(format!("{positions:>15}  {:>20}  {fine:>20}", cell(length.standard)).trim_end());
    }
    Ok(())
}

/// Returns the end of the sentence "this registration ...". It claims no more than was checked.
fn verdict_text(source: Option<(&str, SourceKind)>, checks: &[Check], passed: bool) -> String {
    let skipped: Vec<&str> = checks
        .iter()
        .filter(|check| check.outcome == Outcome::Skipped)
        .map(|check| check.name)
        .collect();
    let unconfirmed_suffix = if skipped.is_empty() {
        String::new()
    } else {
        format!(". Not confirmed: {}", skipped.join(", "))
    };
    match (source, passed) {
        (Some((source, SourceKind::Float)), true) => {
            format!("is the model in {source}{unconfirmed_suffix}")
        }
        (Some((source, SourceKind::Integer)), true) => {
            format!("is the integer model in {source}{unconfirmed_suffix}")
        }
        (_, true) => {
            "gives at most one answer per prompt. Which model it is was not checked".to_owned()
        }
        (Some((source, _)), false) => format!("is not confirmed to be the model in {source}"),
        (None, false) => "is not confirmed to give one answer per prompt".to_owned(),
    }
}

//! Implements `obelysk audit check`, which verifies an audit report using the auditor's own root
//! and randomness, the proof files beside the report, and the models' registrations.

use super::args::{CheckArgs, Randomness};
use super::audit::private::ENCRYPTED_SUFFIX;
use super::audit::{Assessor, Verdict, open_models};
use super::home_key;
use super::{log, randomness};
use crate::cli::common::encryption::{Key, decrypt_bytes, is_encrypted, key_for};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, name_of, read_bounded, write_private};
use crate::cli::common::output::{Out, escape, hex};
use obelysk_endpoint::audit::{
    Challenge, HistoryProof, Report, Scope, check_with_criteria, folder_reader, render,
    render_rejection,
};
use obelysk_endpoint::checkpoint::Checkpoint;
use obelysk_sdk::WarningCode;
use std::path::Path;

/// Maximum size of a report file; larger than a report on 100,000 long answers.
const MAX_REPORT_BYTES: u64 = 4 << 30;

/// Runs `audit check`.
pub(crate) fn run(out: &Out, home: &Home, args: &CheckArgs) -> Result<(), Failure> {
    let models = open_models(&args.model, |name| home.open_or_known(out, name))?;
    let registered: Vec<_> = models.iter().map(|model| &model.registered).collect();
    let scope = if args.randomness.is_some() {
        Scope::Auditor
    } else {
        Scope::AuditorWithoutChallenge
    };
    let reject = |reason: String| {
        let reason = escape::one_line(reason);
        // Overwrite the page, so that the result of an earlier check does not remain.
        if let Some(page) = &args.page {
            let names: Vec<String> = models.iter().map(name_of).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            if let Err(error) = write_private(page, render_rejection(&names, &reason).as_bytes()) {
                return error;
            }
        }
        log::reject(out, reason)
    };
    let mut assessor = Assessor::new(home, &models, &args.seeds, scope)?;
    let history = assessor.read_history(&args.history, args.log_key.as_ref(), &reject)?;
    let path = &args.report;
    let invalid_report = |error: &dyn std::fmt::Display| {
        Failure::input(format!(
            "{} is not an audit report: {error}",
            path.display()
        ))
    };
    let mut bytes = read_bounded(path, MAX_REPORT_BYTES)?;
    // In a private upload, every file is encrypted as a whole.
    let mut file_key = None;
    if is_encrypted(&bytes) {
        let name = path.display().to_string();
        let own_key = Some(home_key::path(home)).filter(|path| path.exists());
        let key = key_for(
            &bytes,
            args.identity.as_deref().or(own_key.as_deref()),
            &name,
        )?;
        bytes = decrypt_bytes(&bytes, &key, &name)?.to_vec();
        file_key = Some(key);
    }
    let mut report: Report =
        serde_json::from_slice(&bytes).map_err(|error| invalid_report(&error))?;
    let paths: HistoryProof =
        serde_json::from_slice(&bytes).map_err(|error| invalid_report(&error))?;
    drop(bytes);
    // Clap requires `--log-key` whenever `--checkpoint` is given.
    let checkpoint_and_key = args.checkpoint.as_ref().zip(args.log_key.as_ref());
    let checkpoint = checkpoint_and_key
        .map(|(path, key)| randomness::read_checkpoint(path, key))
        .transpose()?
        .map(|(_, checkpoint)| checkpoint);
    if let Some(Randomness::Drand(round)) = &args.randomness {
        randomness::ensure_round_after_checkpoint(*round, checkpoint.as_ref())?;
    }
    let (key, suffix) = match decrypt_report(&mut report, args)? {
        Some(key) => (Some(key), ""),
        None if file_key.is_some() => (file_key, ENCRYPTED_SUFFIX),
        None => (None, ""),
    };
    let read_file = folder_reader(path.parent().unwrap_or(Path::new("")));
    let read_file = |name: &str| {
        let bytes = read_file(&format!("{name}{suffix}"))?;
        let Some(key) = &key else { return Ok(bytes) };
        decrypt_bytes(&bytes, key, name)
            .map(|bytes| bytes.to_vec())
            .map_err(|failure| failure.error.to_string())
    };
    let tolerance = args.tolerance.unwrap_or_default();
    let checked = expected_challenge(&report, args, checkpoint)
        .map_err(|error| error.to_string())
        .and_then(|challenge| report.check_challenge(&challenge))
        .and_then(|()| {
            history
                .check(&report, &paths)
                .map_err(|error| error.to_string())
        })
        .and_then(|()| {
            check_with_criteria(
                &report,
                &read_file,
                &registered,
                tolerance,
                assessor.criteria(),
            )
        })
        .map_err(reject)?;
    let mut assessment = assessor.assess(&report, &checked);
    if args.randomness.is_none() {
        let text = "the operator could have chosen the log and the sample: give your own --root and \
                    --randomness";
        assessment.warnings.add(WarningCode::OPERATOR_SAMPLE, text);
    }
    if assessment.passed() {
        let policy = args.seeds.policy(&args.warnings);
        let outcome = crate::cli::proving::strict::check(policy, &assessment.warnings);
        outcome.map_err(|refused| reject(refused.to_string()))?;
    }
    if let Some(page) = &args.page {
        write_private(page, render(&report, &assessment).as_bytes())?;
    }
    Verdict::new(&report, &assessment, path)
        .extending(&args.history.since)
        .print(out)
}

/// The reason why a report cannot be compared with the auditor's challenge.
#[derive(Debug, thiserror::Error)]
enum ChallengeError {
    #[error("give --root or --checkpoint")]
    NoRoot,
    #[error("the sample was not selected with round {0} of drand")]
    OtherRound(u64),
    /// The report's drand signature is invalid, for the reason that the library gives.
    #[error("{0}")]
    Signature(String),
}

/// Builds the expected challenge from the auditor's own values. Without `--randomness`, the
/// report's values are taken on trust.
fn expected_challenge(
    report: &Report,
    args: &CheckArgs,
    checkpoint: Option<Checkpoint>,
) -> Result<Challenge, ChallengeError> {
    let Some(randomness_choice) = &args.randomness else {
        let randomness = hex::decode(&report.randomness).unwrap_or_default();
        return Ok(Challenge {
            size: report.size,
            root: report.root.clone(),
            randomness,
            sample: args.sample,
        });
    };
    let checkpoint = checkpoint.map(|checkpoint| (checkpoint.size, hex(&checkpoint.root)));
    let (size, root) = checkpoint
        .or_else(|| args.root.clone())
        .ok_or(ChallengeError::NoRoot)?;
    let randomness = match randomness_choice {
        Randomness::Chosen(bytes) => bytes.clone(),
        // A round has exactly one valid signature, so the report's author cannot substitute
        // another.
        Randomness::Drand(round) => {
            let reported_round = report
                .drand
                .as_ref()
                .filter(|reported_round| reported_round.round == *round);
            reported_round
                .ok_or(ChallengeError::OtherRound(*round))?
                .randomness()
                .map_err(ChallengeError::Signature)?
        }
    };
    Ok(Challenge {
        size,
        root,
        randomness,
        sample: args.sample,
    })
}

/// Decrypts the texts of an encrypted report. Returns the key, with which the proofs are later
/// decrypted one at a time.
fn decrypt_report(report: &mut Report, args: &CheckArgs) -> Result<Option<Key>, Failure> {
    if !report.is_sealed() {
        return Ok(None);
    }
    let texts = || report.entries.iter().filter(|entry| !entry.erased);
    let Some(first) = texts().next() else {
        report.set_sealed(false);
        return Ok(None);
    };
    let name = args.report.display().to_string();
    let key = key_for(first.body.as_bytes(), args.identity.as_deref(), &name)?;
    for entry in report.entries.iter_mut().filter(|entry| !entry.erased) {
        let text = decrypt_bytes(entry.body.as_bytes(), &key, &name)?;
        entry.body = String::from_utf8_lossy(&text).into_owned();
    }
    report.set_sealed(false);
    Ok(Some(key))
}

//! Implements `obelysk log …`, which checks the integrity of the answer log of `obelysk serve`,
//! exports parts of it, and erases texts from it.

use super::args::{LogCommand, StateArgs};
use super::serve::state_folder;
use super::{log_key, shared};
use crate::cli::cluster::monitor::observe::format_timestamp;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use obelysk_endpoint::Tree;
use obelysk_endpoint::audit::drand;
use obelysk_endpoint::erase::erase;
use obelysk_endpoint::log::{self, DataKey, Line, LogError, excerpt};
use obelysk_net::identity::unix_now;
use obelysk_protocol::transcript::Digest;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::BufWriter;
use std::path::Path;

/// Runs `log …`.
pub(crate) fn run(out: &Out, home: &Home, command: &LogCommand) -> Result<(), Failure> {
    let state_folder = |state_args: &StateArgs| state_folder(home, state_args.state.as_ref());
    match command {
        LogCommand::Check {
            entry,
            identity,
            of: state_args,
        } => {
            let state = state_folder(state_args);
            shared::try_to_update_folder(out, &state);
            let key = log_key::unlock(home, &state, identity.as_deref())?;
            run_check(out, &state.join("log"), key.as_ref(), entry)
        }
        LogCommand::Receipts {
            files,
            log_key,
            warnings,
        } => super::receipts::run(out, files, log_key, warnings.policy()),
        LogCommand::Export {
            from,
            to,
            out: path,
            identity,
            of: state_args,
        } => {
            let state = state_folder(state_args);
            shared::try_to_update_folder(out, &state);
            let key = log_key::unlock(home, &state, identity.as_deref())?;
            export(out, &state.join("log"), key.as_ref(), *from, *to, path)
        }
        LogCommand::Erase {
            answers,
            of: state_args,
        } => {
            let numbers: BTreeSet<u64> = answers.iter().copied().collect();
            let state = state_folder(state_args);
            let proofs_lost = match shared::open(&state)? {
                Some(shared) => shared.erase(&numbers)?,
                None => erase(&state, &numbers)?,
            };
            out.json(&json!({ "erased": numbers, "proofs_lost": proofs_lost }));
            out.field(
                "erased",
                format_args!("{} answers, with their proofs", numbers.len()),
            );
            if proofs_lost > 0 {
                out.field(
                    "proofs lost",
                    format_args!("{proofs_lost} other answers shared or continued their proofs"),
                );
            }
            out.note(
                "later requests in a conversation repeat the earlier messages: erase those \
                 answers too",
            );
            Ok(())
        }
    }
}

/// Prints why a log, a receipt or an audit report fails as a whole, and returns the rejection.
pub(crate) fn reject(out: &Out, reason: String) -> Failure {
    out.json(&json!({ "holds": false, "reason": reason }));
    out.verdict(false, "failed", format_args!(": {reason}"));
    Failure {
        code: Code::Rejected,
        error: anyhow::anyhow!(reason),
    }
}

/// The verified contents of a full log or an exported excerpt.
struct VerifiedLog {
    /// Each entry's metadata with its hash. `Line::n` is the answer's number, and `Line::t` its
    /// Unix time in milliseconds.
    lines: Vec<(Line, Digest)>,
    /// The log's size and Merkle root as `ANSWERS:HASH`; `None` for an empty log.
    root: Option<String>,
    erased_count: usize,
    /// Number of answers that the signed checkpoint covers, if there is one.
    checkpoint_size: Option<u64>,
}

fn read_and_verify(folder: &Path, data_key: Option<&DataKey>) -> Result<VerifiedLog, LogError> {
    let count_erased = |lines: &[(Line, Digest)]| -> Result<usize, LogError> {
        let erased = log::erased(folder)?;
        Ok(lines
            .iter()
            .filter(|(line, _)| erased.contains(&line.n))
            .count())
    };
    if let Some((header, lines)) = excerpt::check(folder)? {
        let checkpoint_size =
            log::checkpoint(folder)?.map(|(_, checkpoint_size)| checkpoint_size.size);
        return Ok(VerifiedLog {
            erased_count: count_erased(&lines)?,
            root: Some(format!("{}:{}", header.size, header.root)),
            checkpoint_size,
            lines,
        });
    }
    let lines = log::check_with_key(folder, data_key)?;
    let checkpoint_size =
        log::signed(folder, &lines)?.map(|(_, checkpoint_size)| checkpoint_size.size);
    let root = Tree::new(lines.iter().map(|(_, hash)| *hash).collect()).root();
    Ok(VerifiedLog {
        erased_count: count_erased(&lines)?,
        root: root.map(|root| format!("{}:{}", lines.len(), hex(&root))),
        checkpoint_size,
        lines,
    })
}

fn run_check(
    out: &Out,
    folder: &Path,
    data_key: Option<&DataKey>,
    entries: &[(u64, String)],
) -> Result<(), Failure> {
    let verified_log = match read_and_verify(folder, data_key) {
        Ok(verified) => verified,
        Err(
            error @ (LogError::Line { .. }
            | LogError::Changed { .. }
            | LogError::Signed { .. }
            | LogError::Checkpoint { .. }),
        ) => {
            return Err(reject(out, error.to_string()));
        }
        Err(error) => return Err(error.into()),
    };
    for (number, hash) in entries {
        if verified_log
            .lines
            .iter()
            .find(|(line, _)| line.n == *number)
            .is_none_or(|(_, actual_hash)| hex(actual_hash) != *hash)
        {
            return Err(reject(
                out,
                format!("answer {number} is not the one with the hash {hash}"),
            ));
        }
    }
    let key = log::key(folder)?.map(|key| key.to_string());
    let first = verified_log.lines.first();
    let last = verified_log.lines.last();
    let next_round = drand::first_after(unix_now());
    out.json(&json!({
        "next_drand_round": next_round,
        "holds": true, "answers": verified_log.lines.len(), "first_unix_ms": first.map(|(line, _)| line.t), "last_unix_ms": last.map(|(line, _)| line.t),
        "hash": last.map(|(_, hash)| hex(hash)), "root": verified_log.root, "erased": verified_log.erased_count, "signed": verified_log.checkpoint_size, "key": key,
    }));
    out.verdict(true, "passed", "");
    out.field("answers", verified_log.lines.len());
    if let (Some((first, _)), Some((last, hash))) = (first, last) {
        out.field("from", format_timestamp(first.t));
        out.field("to", format_timestamp(last.t));
        out.field("last entry", format_args!("{}:{}", last.n, hex(hash)));
        out.field("root", verified_log.root.unwrap_or_default());
    }
    if verified_log.erased_count > 0 {
        out.field("erased", verified_log.erased_count);
    }
    if let (Some(signed), Some(key)) = (verified_log.checkpoint_size, key) {
        out.field(
            "signed",
            format_args!(
                "the first {signed}, in {}",
                folder.join("checkpoint").display()
            ),
        );
        out.field("key", key);
        out.field("next drand round", next_round);
    }
    Ok(())
}

fn export(
    out: &Out,
    folder: &Path,
    data_key: Option<&DataKey>,
    from: u64,
    to: u64,
    path: &Path,
) -> Result<(), Failure> {
    if from > to {
        return Err(Failure::input(format!(
            "--from {} comes after --to {}: swap them",
            from, to
        )));
    }
    let write_error = |error: &dyn std::fmt::Display| {
        Failure::input(format!("cannot write {}: {error}", path.display()))
    };
    // The archive is readable only by its owner, like the log. A failure of the export itself has
    // its own message.
    let mut export_failed = false;
    let written = obelysk_files::replace_with(path, obelysk_files::Access::Private, |file| {
        let excerpt = excerpt::export_range(folder, data_key, from..=to, BufWriter::new(file));
        export_failed = excerpt.is_err();
        excerpt.map_err(Failure::from)
    });
    let excerpt = written.map_err(|failure| {
        if export_failed {
            failure
        } else {
            write_error(&failure.error)
        }
    })?;
    let root = format!("{}:{}", excerpt.size, excerpt.root);
    out.json(&json!({ "file": path, "from": from, "to": to, "root": root }));
    out.field("written", path.display());
    out.field("root", root);
    Ok(())
}

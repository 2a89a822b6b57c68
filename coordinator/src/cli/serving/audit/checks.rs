//! Runs content checks on audited answers, either built in or as shell commands. The results are
//! not proved: they are only as trustworthy as the party that ran them.

use crate::cli::common::exit::Failure;
use crate::cli::tools::secrets::command_without_secrets;
use obelysk_endpoint::audit::{CheckResult, ReportEntry};
use obelysk_endpoint::log::{Body, Kind, Line};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde_json::json;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;

/// Timeout per answer. It is generous, because a command may query a model.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum output read from a command. Its `detail` should be about one sentence.
const MAX_OUTPUT_BYTES: u64 = 4096;
/// An answer counts as repetitive if a run of `.0` tokens occurs at least `.1` times.
const REPETITION_THRESHOLD: (usize, usize) = (8, 3);

/// The result of one content check, in the form that a check command prints as JSON.
#[derive(Deserialize)]
struct Outcome {
    passed: bool,
    #[serde(default)]
    detail: String,
}

/// Runs every check on every answer that has a text.
///
/// # Errors
/// Fails if a command returns no result, which is not the same as the answer failing the check.
pub(crate) fn run(checks: &[String], entries: &mut [ReportEntry]) -> Result<(), Failure> {
    for entry in entries {
        let Some((line, body)) = entry
            .read()
            .filter(|(line, _)| line.kind != Kind::Embedding)
        else {
            continue;
        };
        for check in checks {
            let Outcome { passed, detail } = run_built_in(check, &line, &body)
                .map_or_else(|| run_check_command(check, &line, &body), Ok)?;
            entry.checks.push(CheckResult {
                name: check.clone(),
                passed,
                detail,
            });
        }
    }
    Ok(())
}

/// Runs the built-in check with this name, or returns `None` if there is no such check.
fn run_built_in(name: &str, line: &Line, body: &Body) -> Option<Outcome> {
    let (passed, fault) = match name.to_ascii_lowercase().as_str() {
        "not-empty" => (!body.text.trim().is_empty(), "the answer has no text"),
        "ended" => (line.finish == "stop", "the answer was cut off"),
        "repeats" => (
            !is_repetitive(
                body.ids
                    .get(line.prompt_tokens as usize..)
                    .unwrap_or_default(),
            ),
            "the answer repeats itself",
        ),
        _ => return None,
    };
    Some(Outcome {
        passed,
        detail: if passed {
            String::new()
        } else {
            fault.to_owned()
        },
    })
}

fn is_repetitive(ids: &[u32]) -> bool {
    let mut runs: Vec<&[u32]> = ids.windows(REPETITION_THRESHOLD.0).collect();
    runs.sort_unstable();
    runs.chunk_by(|a, b| a == b)
        .any(|occurrences| occurrences.len() >= REPETITION_THRESHOLD.1)
}

/// Runs a check command. The answer is passed on standard input, never on the command line.
fn run_check_command(check: &str, line: &Line, body: &Body) -> Result<Outcome, Failure> {
    let entry = json!({
        "number": line.n, "model_id": line.model_id, "asked": body.asked, "text": body.text, "finish": line.finish,
        "ids": body.ids, "prompt_tokens": line.prompt_tokens,
    });
    let outcome =
        run_shell(check, &entry, TIMEOUT).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    outcome.map_err(|cause| {
        Failure::input(format!(
            "--check `{check}` gave no result for answer {} ({cause}): give not-empty, ended, \
             repeats, or a command that prints {{\"passed\": true, \"detail\": \"…\"}}",
            line.n
        ))
    })
}

/// Runs a shell command and returns its output. Afterwards the command's whole process group is
/// killed.
fn run_shell(command: &str, input: &serde_json::Value, timeout: Duration) -> io::Result<Vec<u8>> {
    let mut file = tempfile::tempfile()?;
    io::Write::write_all(&mut file, input.to_string().as_bytes())?;
    file.rewind()?;
    // The command reads untrusted text, and its output goes into the report.
    let mut child = command_without_secrets("sh")
        .args(["-c", command])
        .stdin(file)
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()?;
    let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let (sender, output) = mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        sender.send(
            stdout
                .take(MAX_OUTPUT_BYTES)
                .read_to_end(&mut bytes)
                .map(|_| bytes),
        )
    });
    let output = output.recv_timeout(timeout);
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    child.wait()?;
    output.map_err(|_| io::Error::other(format!("no result within {} s", timeout.as_secs())))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_occurrences_count_as_repetition() {
        let phrase: Vec<u32> = (0..8).collect();
        assert_eq!(
            [0, 2, 3].map(|times| is_repetitive(&phrase.repeat(times))),
            [false, false, true]
        );
    }

    #[test]
    fn endless_commands_are_killed() {
        let run = |command, timeout| run_shell(command, &json!("$(false)"), timeout);
        assert_eq!(run("cat", TIMEOUT).unwrap(), b"\"$(false)\"");
        assert_eq!(run("yes", TIMEOUT).unwrap().len() as u64, MAX_OUTPUT_BYTES);
        assert!(
            run("sleep 600", Duration::from_millis(20))
                .unwrap_err()
                .to_string()
                .contains("no result within")
        );
    }
}

//! Appends answers from CLI commands to an answer log in the format of `obelysk serve`.

use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use obelysk_endpoint::log::{Answer, Kind, Log};
use serde_json::Value;
use std::path::Path;

/// Name of the log folder inside a server's state folder.
pub(crate) const LOG_FOLDER: &str = "log";

/// Classifies a request as a chat or a completion by the shape of its input.
pub(crate) fn request_kind(input: &Value) -> Kind {
    let has_messages = input
        .as_array()
        .is_some_and(|list| list.iter().any(Value::is_object));
    if has_messages {
        Kind::Chat
    } else {
        Kind::Completion
    }
}

/// Returns the finish reason that `serve` would report.
pub(crate) const fn finish_reason(ended: bool) -> &'static str {
    if ended { "stop" } else { "length" }
}

/// Appends answers to the log, and signs a checkpoint for its new length.
///
/// # Errors
/// Fails if the log is invalid or the disk is full.
pub(crate) fn append(folder: &Path, answers: Vec<Answer>) -> Result<(), Failure> {
    let (log, _) = Log::open(folder)?;
    runtime()?.block_on(async {
        for answer in answers {
            log.append(answer).await?;
        }
        Ok::<_, std::io::Error>(())
    })?;
    drop(log);
    // Opening the log signs a checkpoint.
    Log::open(folder)?;
    Ok(())
}

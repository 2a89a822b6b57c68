//! Obtains the randomness that selects an audit's sample: either bytes chosen by the auditor, or a
//! round of drand's quicknet. A drand server is contacted only if the command names one, and is
//! never trusted: a round's signature is always verified, whatever its source.

use super::args::Randomness;
use crate::cli::cluster::monitor::observe::format_timestamp;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::read_bounded_text;
use crate::cli::common::output::Out;
use obelysk_endpoint::audit::drand::{CHAIN, Round, first_after, published_unix_s};
use obelysk_endpoint::checkpoint::{Checkpoint, LogKey};
use obelysk_model::fetch::client_config;
use obelysk_net::identity::unix_now;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// Timeout for a drand server's whole response, which is one line.
const TIMEOUT: Duration = Duration::from_secs(20);
/// A round that is due within this time is waited for.
const MAX_WAIT_S: u64 = 600;
/// A server answers 425 until it has a round, which may be a moment after the round is due. It is
/// asked this often, with these pauses.
const MAX_ATTEMPTS: u32 = 6;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: u64 = 64 << 10;
/// Size limit, far above that of any real checkpoint.
const MAX_CHECKPOINT_BYTES: u64 = 64 << 10;

/// The source of a drand round's signature.
#[derive(Clone, Copy, Default)]
pub(crate) struct SignatureSource<'a> {
    /// URL of a drand server.
    pub server: Option<&'a str>,
    /// The signature itself.
    pub signature: Option<&'a str>,
}

/// Returns the bytes that select the sample, and the drand round that they come from, if any. A
/// round must have been published after `checkpoint` was signed.
pub(crate) fn resolve(
    out: &Out,
    randomness_choice: &Randomness,
    source: SignatureSource,
    checkpoint: Option<&Checkpoint>,
) -> Result<(Vec<u8>, Option<Round>), Failure> {
    let number = match randomness_choice {
        Randomness::Chosen(bytes) => return Ok((bytes.clone(), None)),
        Randomness::Drand(number) => *number,
    };
    ensure_round_after_checkpoint(number, checkpoint)?;
    let signature = match (source.signature, source.server) {
        (Some(signature), _) => signature.to_owned(),
        (None, Some(server)) => fetch_signature(out, server, number)?,
        (None, None) => {
            return Err(Failure::input(
                "the drand round's signature is needed: give --drand URL, a server that has the \
                 round, or its signature by --drand-signature HEX",
            ));
        }
    };
    let round = Round {
        round: number,
        signature,
    };
    Ok((round.randomness().map_err(Failure::input)?, Some(round)))
}

/// Reads a saved checkpoint file and verifies its signature. Returns its text and its parsed
/// contents.
pub(crate) fn read_checkpoint(path: &Path, key: &LogKey) -> Result<(String, Checkpoint), Failure> {
    let invalid_file =
        |reason: &dyn std::fmt::Display| Failure::input(format!("{}: {reason}", path.display()));
    let text = read_bounded_text(path, MAX_CHECKPOINT_BYTES)?;
    let checkpoint = key.read(&text).map_err(|error| invalid_file(&error))?;
    Ok((text, checkpoint))
}

/// Rejects a round that was already public when the checkpoint was signed, because the operator
/// could have tailored the log to it.
pub(crate) fn ensure_round_after_checkpoint(
    round: u64,
    size_and_time: Option<&Checkpoint>,
) -> Result<(), Failure> {
    let size_and_time =
        size_and_time.and_then(|size_and_time| Some((size_and_time.size, size_and_time.unix_s?)));
    let (size, signed_unix_s) = size_and_time
        .ok_or_else(|| Failure::input("a drand round needs a checkpoint with a signing time"))?;
    let published_at = published_unix_s(round);
    if published_at > signed_unix_s {
        return Ok(());
    }
    let published_at = format_timestamp(published_at.saturating_mul(1000));
    let signed_at = format_timestamp(signed_unix_s.saturating_mul(1000));
    Err(Failure::input(format!(
        "round {round} came out at {published_at}, before the log signed its checkpoint of {size} \
         answers at {signed_at}, so the operator could have known the sample: use round {} or \
         later, or give an earlier checkpoint with --checkpoint FILE",
        first_after(signed_unix_s)
    )))
}

/// Fetches a round's signature from a drand server, waiting for a round that is due soon.
fn fetch_signature(out: &Out, server: &str, round: u64) -> Result<String, Failure> {
    // Messages show only the host, because the rest of the URL may contain an API key.
    let host = crate::cli::start::run::command_line::redact_url(server);
    if !server.starts_with("http://") && !server.starts_with("https://") {
        return Err(Failure::input(format!(
            "`{host}` is not a server URL: begin it with https://"
        )));
    }
    let published_at = published_unix_s(round);
    let wait_s = published_at.saturating_sub(unix_now());
    if wait_s > MAX_WAIT_S {
        return Err(Failure::input(format!(
            "round {round} comes out at {}: run the command again then",
            format_timestamp(published_at.saturating_mul(1000))
        )));
    }
    if wait_s > 0 {
        out.note(&format!("waiting {wait_s} s for round {round} of drand"));
        std::thread::sleep(Duration::from_secs(wait_s));
    }
    let url = format!("{}/{CHAIN}/public/{round}", server.trim_end_matches('/'));
    let failed = |reason: &dyn std::fmt::Display| Failure {
        code: Code::Cluster,
        error: anyhow::anyhow!(
            "cannot fetch round {round} from {host}: {reason}. The round may not be published \
             yet; try again, or use another server"
        ),
    };
    // Do not follow redirects, so that only the named server is contacted.
    let agent: ureq::Agent = client_config()
        .timeout_global(Some(TIMEOUT))
        .max_redirects(0)
        .build()
        .into();
    let mut attempts = 1;
    let mut response = loop {
        match agent.get(&url).call() {
            Err(ureq::Error::StatusCode(425)) if attempts < MAX_ATTEMPTS => attempts += 1,
            result => break result.map_err(|error| failed(&error))?,
        }
        std::thread::sleep(RETRY_PAUSE);
    };
    let bytes = response
        .body_mut()
        .with_config()
        .limit(MAX_RESPONSE_BYTES)
        .read_to_vec()
        .map_err(|error| failed(&error))?;
    let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    body["signature"]
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| failed(&"the response has no signature"))
}

//! Defines what all requests share, including the rejection after which none is served.

use crate::args::ProxyArgs;
use crate::error::{ClientError, TurnError};
use crate::guard::ClientKey;
use crate::model::Model;
use crate::prefixes::RecentPrompts;
use crate::sample::Sample;
use crate::seeds::Seeds;
use crate::state::CheckpointStore;
use crate::unproved::UnprovedTexts;
use crate::upstream::Upstream;
use crate::verdict::Verdict;
use obelysk_net::watch::WatchExt as _;
use obelysk_response::reply::ResponseStore;
use obelysk_response::verify::printable;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{Semaphore, watch};

/// The number of different notices that are shown, since a client chooses the names in them.
const MAX_NOTICES: usize = 256;
const REJECTION: &str =
    "the proxy rejected a response of the server, and refuses all requests until it is restarted";

/// The importance of a line for the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// A step of a request.
    Progress,
    /// A request was changed, or has failed.
    Warning,
    /// A response was rejected, or the server has not sent a proof that it owes.
    Error,
}

pub(crate) struct Proxy {
    pub args: ProxyArgs,
    pub upstream: Upstream,
    pub model: Model,
    pub client_key: Option<ClientKey>,
    pub sample: Option<Arc<Sample>>,
    /// The folder of `--evidence`, or else the one in which a sample keeps its proofs.
    pub evidence: Option<PathBuf>,
    pub prompts: RecentPrompts,
    pub seeds: Seeds,
    pub checkpoints: CheckpointStore,
    pub unproved: UnprovedTexts,
    /// The verified responses to which later requests may refer.
    pub responses: ResponseStore,
    /// One permit for each request that may be in progress.
    pub slots: Arc<Semaphore>,
    pub request_count: AtomicU64,
    /// Whether a response has been rejected.
    pub is_rejected: watch::Sender<bool>,
    pub notices: Mutex<BTreeSet<String>>,
    pub report: fn(Severity, &str),
}

fn rejection() -> ClientError {
    ClientError::refusal(
        "verification_failed",
        format!("{REJECTION}. Its log has the reason"),
    )
}

impl Proxy {
    /// Shows a warning, unless it has been shown before.
    pub fn notice(&self, text: String) {
        let mut shown = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = shown.len() < MAX_NOTICES && shown.insert(text.clone());
        drop(shown);
        if is_new {
            (self.report)(Severity::Warning, &text);
        }
    }

    pub fn progress(&self, number: u64, text: &str) {
        (self.report)(Severity::Progress, &format!("request {number}: {text}"));
    }

    /// Returns the number of a new request.
    pub fn next_number(&self) -> u64 {
        self.request_count.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Reports an accepted response, after the words `outcome`.
    pub fn show_verdict(&self, number: u64, outcome: &str, verdict: &Verdict) {
        for (code, text) in verdict.warning_codes().iter().zip(verdict.warnings()) {
            self.notice(format!("accepted with the warning `{code}`: {text}"));
        }
        let mut text = format!("{outcome}: {} tokens", verdict.completion_tokens());
        let calls = verdict.messages().into_iter().flat_map(|it| &it.tool_calls);
        let names: Vec<_> = calls.map(|call| call.name.as_str()).collect();
        if !names.is_empty() {
            text += &format!(", calling {}", printable(&names.join(", ")));
        }
        if let Verdict::Proved(verified) = verdict {
            if let Some(reason) = &verified.not_compressed {
                let reason = self.upstream.without_key(reason);
                self.notice(format!("a proof is not compressed: {reason}"));
            }
            if let Some(derivation) = verified.choices.iter().find_map(|it| it.derivation) {
                text += &format!(", compressed with derivation {derivation}");
            }
            let (new, inherited) = (verdict.proved_tokens(), verdict.inherited_tokens());
            text += &format!(" (new_tokens={new} inherited_tokens={inherited})");
        }
        self.progress(number, &text);
    }

    /// Reports what the sample has shown, if there is one.
    pub fn show_statement(&self) {
        if let Some(sample) = &self.sample {
            let statement = sample.statement();
            (self.report)(Severity::Progress, &format!("sample: {statement}"));
        }
    }

    /// Stores the totals of a sample, and returns whether that succeeded. This blocks.
    pub fn save_sample(&self) -> bool {
        let outcome = self.sample.as_ref().map_or(Ok(()), |sample| sample.save());
        if let Err(error) = &outcome {
            self.notice(format!("cannot store the sample: {}", error.kind()));
        }
        outcome.is_ok()
    }

    /// Fails if the proxy takes no new turn.
    pub fn check_ready(&self) -> Result<(), ClientError> {
        self.check_not_rejected()?;
        (self.sample.as_ref()).map_or(Ok(()), |sample| sample.check_demands())
    }

    /// Reports the failure of a turn, and returns its client's error. A rejection ends all service.
    pub fn fail(&self, number: u64, error: TurnError) -> ClientError {
        let show = |severity, text: &str| {
            let text = self.upstream.without_key(text);
            (self.report)(severity, &format!("request {number}: {text}"));
        };
        match error {
            TurnError::Rejected(reason) => {
                // The log must have the reason before any client is referred to it.
                show(Severity::Error, &format!("{REJECTION}: {reason}"));
                self.is_rejected.send_replace(true);
                if let Some(sample) = &self.sample {
                    sample.reject(self.upstream.without_key(&reason));
                    self.save_sample();
                }
                rejection()
            }
            TurnError::Failed(error) => {
                show(Severity::Warning, &error.to_string());
                error
            }
        }
    }

    /// Fails if a response has been rejected.
    pub(crate) fn check_not_rejected(&self) -> Result<(), ClientError> {
        match self.is_rejected.subscribe().get() {
            true => Err(rejection()),
            false => Ok(()),
        }
    }

    /// Waits until a response is rejected.
    pub async fn rejected(&self) -> ClientError {
        // The sender lives as long as `self`.
        let _ = self.is_rejected.subscribe().wait_until(|&it| it).await;
        rejection()
    }
}

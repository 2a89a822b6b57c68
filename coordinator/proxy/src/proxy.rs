//! Defines what all requests share, including the rejection after which none is served.

use crate::args::ProxyArgs;
use crate::error::{ClientError, TurnError};
use crate::model::Model;
use crate::seeds::Seeds;
use crate::state::CheckpointStore;
use crate::unproved::UnprovedTexts;
use crate::upstream::Upstream;
use obelysk_net::watch::WatchExt as _;
use obelysk_response::reply::ResponseStore;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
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
    /// A response was rejected.
    Error,
}

pub(crate) struct Proxy {
    pub args: ProxyArgs,
    pub upstream: Upstream,
    pub model: Model,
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

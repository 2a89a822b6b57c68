//! Defines what all requests share, including the rejection after which none is served.

use crate::args::ProxyArgs;
use crate::error::{ClientError, TurnError};
use crate::model::Model;
use crate::seeds::Seeds;
use crate::state::CheckpointStore;
use crate::upstream::Upstream;
use obelysk_net::watch::WatchExt as _;
use obelysk_response::reply::ResponseStore;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{Semaphore, watch};

/// The number of different notices that are shown, since a client chooses the names in them.
const MAX_NOTICES: usize = 256;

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
    /// The verified responses to which later requests may refer.
    pub responses: ResponseStore,
    /// One permit for each request that may be in progress.
    pub slots: Arc<Semaphore>,
    pub request_count: AtomicU64,
    /// The error that every request gets, once a response has been rejected.
    pub rejection: watch::Sender<Option<ClientError>>,
    pub notices: Mutex<BTreeSet<String>>,
    pub report: fn(Severity, &str),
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
        let (severity, error) = match error {
            TurnError::Rejected(reason) => (Severity::Error, self.reject(&reason)),
            TurnError::Failed(mut error) => {
                error.message = self.upstream.without_key(&error.message);
                (Severity::Warning, error)
            }
        };
        (self.report)(severity, &format!("request {number}: {}", error.message));
        error
    }

    fn reject(&self, reason: &str) -> ClientError {
        let text = format!(
            "the proxy rejected a response of the server, and refuses all requests until it is \
             restarted: {}",
            self.upstream.without_key(reason)
        );
        let error = ClientError::refusal("verification_failed", text);
        self.rejection.send_modify(|first| {
            first.get_or_insert_with(|| error.clone());
        });
        error
    }

    /// Fails if a response has been rejected.
    pub fn check_not_rejected(&self) -> Result<(), ClientError> {
        self.rejection.subscribe().get().map_or(Ok(()), Err)
    }

    /// Waits until a response is rejected.
    pub async fn rejected(&self) -> ClientError {
        let mut receiver = self.rejection.subscribe();
        let rejection = receiver.wait_until(Option::is_some).await.ok().flatten();
        rejection.unwrap_or_else(|| ClientError::internal("it is stopping"))
    }
}

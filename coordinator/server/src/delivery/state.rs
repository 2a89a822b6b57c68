//! Defines the states of a submission, and holds those of unfinished ones.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::Id;
use serde::{Deserialize, Serialize};

use super::destination::Destination;
use super::record::event_name;

/// The job log event for a proof that is not offered to the destination.
pub(super) const SKIPPED: &str = "skipped";

pub(super) const SUBMITTING: &str = "submitting";

pub(super) const DELAYED: &str = "delayed";

pub(super) const QUEUED: &str = "queued";

/// All states of a submission.
pub(crate) const STATES: [&str; 6] = [
    QUEUED,
    SUBMITTING,
    DELAYED,
    event_name(true),
    event_name(false),
    SKIPPED,
];

/// The state of one job's submission.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubmissionStatus {
    /// The job's id.
    pub job: Id<32>,
    /// `queued`, `submitting`, `delayed`, `verified`, `unverified` or `skipped`.
    pub state: String,
    /// The progress, the result or the reason.
    pub text: String,
}

impl SubmissionStatus {
    pub(super) fn new(job: JobId, state: &str, text: &str) -> Self {
        Self {
            job: Id(job.0),
            state: state.to_owned(),
            text: text.to_owned(),
        }
    }

    /// Returns whether the submission has started and not ended.
    #[must_use]
    pub fn is_active(&self) -> bool {
        [SUBMITTING, DELAYED].contains(&self.state.as_str())
    }
}

/// The part of this coordinator's forwarding that sessions use. None of it is replicated.
#[derive(Default)]
pub(crate) struct Forwarding {
    pub(crate) destination: OnceLock<Arc<dyn Destination>>,
    /// The states that unfinished deliveries have reached in this term.
    unfinished: Mutex<BTreeMap<JobId, SubmissionStatus>>,
    /// Checking a job builds its circuits, so jobs take turns.
    pub(super) check_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Forwarding {
    pub(super) fn unfinished(&self) -> MutexGuard<'_, BTreeMap<JobId, SubmissionStatus>> {
        self.unfinished
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_state(&self, job: JobId, state: &str, text: &str) {
        self.unfinished()
            .insert(job, SubmissionStatus::new(job, state, text));
    }
}

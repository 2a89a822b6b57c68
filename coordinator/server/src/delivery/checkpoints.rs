//! Lets a destination keep the state of an unfinished delivery in the ledger, for the next leader.

use std::sync::{Arc, OnceLock};

use tokio::sync::{mpsc, oneshot};

/// The replicated state of one proof's delivery.
#[derive(Debug)]
pub struct Checkpoints {
    pub(super) job: [u8; 32],
    pub(super) fee: Arc<OnceLock<Fee>>,
    pub(super) previous: Option<String>,
    pub(super) requests: mpsc::Sender<SaveRequest>,
}

/// The cost of a finished submission.
#[derive(Debug)]
pub struct Fee {
    /// The hash of its last transaction, which identifies it.
    pub last_transaction: String,
    /// The fees of all its transactions.
    pub fri: u128,
}

pub(super) struct SaveRequest {
    pub(super) checkpoint: String,
    pub(super) progress: String,
    pub(super) committed: oneshot::Sender<bool>,
}

impl Checkpoints {
    /// Returns the id of the proof's job.
    #[must_use]
    pub const fn job(&self) -> [u8; 32] {
        self.job
    }

    /// Returns the place for the fee that the job's owner is billed.
    #[must_use]
    pub fn fee(&self) -> Arc<OnceLock<Fee>> {
        self.fee.clone()
    }

    /// Takes the last checkpoint of earlier attempts, by any leader.
    pub const fn take_previous(&mut self) -> Option<String> {
        self.previous.take()
    }

    /// Replaces the checkpoint, which must be one line, and shows `progress` to administrators.
    /// Returns whether it is committed, which it never is once another coordinator leads.
    pub async fn save(&self, checkpoint: String, progress: String) -> bool {
        let (committed, outcome) = oneshot::channel();
        let request = SaveRequest {
            checkpoint,
            progress,
            committed,
        };
        !request.checkpoint.contains('\n')
            && self.requests.send(request).await.is_ok()
            && outcome.await.unwrap_or(false)
    }
}

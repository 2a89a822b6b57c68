//! Lets a destination keep the state of an unfinished delivery in the ledger, for the next leader.

use tokio::sync::{mpsc, oneshot};

/// The replicated state of one proof's delivery.
#[derive(Debug)]
pub struct Checkpoints {
    pub(super) previous: Option<String>,
    pub(super) requests: mpsc::Sender<SaveRequest>,
}

pub(super) struct SaveRequest {
    pub(super) checkpoint: String,
    pub(super) progress: String,
    pub(super) committed: oneshot::Sender<bool>,
}

impl Checkpoints {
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

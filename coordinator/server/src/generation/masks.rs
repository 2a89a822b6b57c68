//! Reads the masks of a client's request as they become due. Exactly one is read for each token, so
//! none changes while a node works with it, and the coordinator never holds more than a few.

use std::time::Duration;

use obelysk_net::error::TransportError;
use obelysk_net::service::ServiceError;
use obelysk_net::service::generate::{Prompt, Update};
use obelysk_net::service::masks::{MASKS_AHEAD, receive_mask};
use obelysk_net::transport::quinn::RecvStream;
use obelysk_protocol::circuit::lists::TokenMask;

/// Time for a client to send a mask.
const MASK_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a request's masks cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum MaskError {
    #[error("the client ended the stream")]
    Ended,
    /// No stage could list such a token, and it would be blamed for that.
    #[error("the completion has token {0} where its mask forbids it")]
    Forbidden(u32),
    #[error(transparent)]
    Service(#[from] ServiceError),
}

/// Reads the masks of one prompt.
#[derive(Debug)]
pub(super) struct MaskReader {
    vocab: u32,
    /// The tokens of a given completion whose masks have yet to be read.
    unread: std::vec::IntoIter<u32>,
    /// Number of masks that the client sends before the next update.
    due: usize,
}

impl MaskReader {
    /// Returns the reader of a validated request, if that has masks.
    pub(super) fn new(prompts: &[Prompt], vocab: u32) -> Option<Self> {
        let prompt = prompts.iter().find(|it| it.is_masked && !it.finished)?;
        let given = prompt
            .scoring
            .map(|it| prompt.completion[it.done..].to_vec());
        Some(Self {
            vocab,
            due: given.as_ref().map_or(1, |ids| ids.len().min(MASKS_AHEAD)),
            unread: given.unwrap_or_default().into_iter(),
        })
    }

    /// Notes an update that the client was sent, and which it answers with further masks.
    pub(super) fn advance(&mut self, update: &Update) {
        self.due = match update {
            Update::Token { last, .. } => usize::from(!last),
            Update::Scored { part, .. } => part.tokens.len().min(self.unread.len()),
            _ => 0,
        };
    }

    /// Reads the masks that are due.
    pub(super) async fn read(
        &mut self,
        recv: &mut RecvStream,
    ) -> Result<Vec<TokenMask>, MaskError> {
        let timed_out = |_| ServiceError::from(TransportError::Timeout(MASK_TIMEOUT.as_secs()));
        let deadline = tokio::time::Instant::now() + MASK_TIMEOUT;
        let mut masks = Vec::new();
        for _ in 0..std::mem::take(&mut self.due) {
            let mask = tokio::time::timeout_at(deadline, receive_mask(recv, self.vocab)).await;
            let mask = mask.map_err(timed_out)??.ok_or(MaskError::Ended)?;
            if let Some(id) = self.unread.next().filter(|id| !mask.allows(*id)) {
                return Err(MaskError::Forbidden(id));
            }
            masks.push(mask);
        }
        Ok(masks)
    }
}

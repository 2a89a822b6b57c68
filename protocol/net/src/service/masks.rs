//! Computes the masks of a completion off the threads that generate and communicate, and defines the
//! frame in which a mask travels to the coordinator.

use obelysk_protocol::circuit::lists::TokenMask;
use quinn::{RecvStream, SendStream};

use super::{ServiceError, receive, send};

/// Number of a scored text's masks that its client sends ahead of the lists that it has received. It
/// bounds the coordinator's memory for them.
pub const MASKS_AHEAD: usize = 32;

/// Returns the mask of the token that follows a completion, or `None` to end the completion. It is
/// called with a growing completion, and perhaps several times with the same one.
pub type NextMask<'a> = dyn FnMut(&[u32]) -> Option<TokenMask> + Send + 'a;

/// The source of one completion's masks.
pub struct MaskSource {
    /// `None` after a call that panicked or was cancelled.
    next_mask: Option<Box<NextMask<'static>>>,
    vocab: u32,
}

impl MaskSource {
    /// Creates a source for a model with `vocab` tokens.
    #[must_use]
    pub const fn new(next_mask: Box<NextMask<'static>>, vocab: u32) -> Self {
        Self {
            next_mask: Some(next_mask),
            vocab,
        }
    }

    /// Computes the mask that follows `completion` on a thread that may block. Returns `None` if the
    /// source ends the completion.
    ///
    /// # Errors
    /// The source panicked, or its mask is empty or exceeds the vocabulary.
    pub async fn after(&mut self, completion: &[u32]) -> Result<Option<TokenMask>, ServiceError> {
        let failed = || ServiceError::refused("no token is allowed");
        let mut next_mask = self.next_mask.take().ok_or_else(failed)?;
        let completion = completion.to_vec();
        let computed = tokio::task::spawn_blocking(move || (next_mask(&completion), next_mask));
        let (mask, next_mask) = computed.await.map_err(|_| failed())?;
        self.next_mask = Some(next_mask);
        match mask {
            Some(mask) if !mask.fits(self.vocab) => Err(failed()),
            mask => Ok(mask),
        }
    }
}

/// Sends a mask. Its words are the payload, and the header is `true` if it is free, or else `null`.
pub(super) async fn send_mask(
    stream: &mut SendStream,
    mask: &TokenMask,
) -> Result<(), ServiceError> {
    let words = mask.words().iter();
    let payload: Vec<u8> = words.flat_map(|word| word.to_le_bytes()).collect();
    send(stream, &mask.is_free().then_some(true), &payload).await
}

/// Receives a mask for a model with `vocab` tokens, or returns `None` at the end of the stream.
///
/// # Errors
/// The stream fails, or the mask is empty or exceeds the vocabulary.
pub async fn receive_mask(
    stream: &mut RecvStream,
    vocab: u32,
) -> Result<Option<TokenMask>, ServiceError> {
    let max_bytes = 4 * u64::from(vocab.div_ceil(32));
    let Some((is_free, payload)) = receive::<Option<bool>>(stream, max_bytes).await? else {
        return Ok(None);
    };
    if is_free == Some(true) {
        return Ok(Some(TokenMask::free()));
    }
    let words = payload.as_chunks().0.iter().copied();
    let mask = TokenMask::from_words(words.map(u32::from_le_bytes).collect());
    if !mask.fits(vocab) {
        return Err(ServiceError::Invalid(
            "a mask that is empty or exceeds the vocabulary".to_owned(),
        ));
    }
    Ok(Some(mask))
}

//! Lets generation with an int16 decoder run on an [`Accelerator`] such as a GPU, which holds the
//! weights and KV caches and computes whole forward passes.
//!
//! Batching, limits and saved rows stay with [`BatchGenerator`](crate::infer::BatchGenerator) and
//! [`Stage`](super::stage::Stage). Both retain their inputs, so if the accelerator fails they can
//! rebuild their KV caches on the CPU and continue with the same tokens.

use super::super::InferError;
use super::super::source::Source;
use super::shape;
use crate::source::Segment;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::sampling::Noise;
use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use super::range::{Overflow, OverflowRows, RangeMonitor};

/// The reason why an accelerator failed. Its message states the cause and the remedy.
pub type AcceleratorError = Arc<dyn Error + Send + Sync>;

/// An error from generation that may run on an accelerator.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GenerationError {
    /// The input or the weights are at fault, so the CPU would fail too.
    #[error(transparent)]
    Inference(#[from] InferError),
    /// The accelerator failed.
    #[error("{0}")]
    Accelerator(AcceleratorError),
}

impl GenerationError {
    /// Converts the error for functions whose error type has no variant for an accelerator.
    pub(crate) fn into_infer_error(self) -> InferError {
        match self {
            Self::Inference(error) => error,
            Self::Accelerator(error) => InferError::Weights(error.to_string()),
        }
    }
}

/// Identifies the KV cache of one sequence. No two caches of a process have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CacheId(u64);

/// One row (token) of a forward pass.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Row {
    /// The KV cache of the row's sequence. An id that the accelerator has not seen is an empty
    /// cache.
    pub cache: CacheId,
    /// The position at which the row's key and value are stored, replacing any that are there. The
    /// row attends to this position and the earlier ones.
    pub position: u32,
    /// The position for RoPE and the position embedding.
    pub rotary_position: u32,
    /// Whether the row is padding, whose embedding is zero.
    pub is_padding: bool,
}

/// A request for the token that follows one row of a pass.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct TokenRequest {
    /// Index of the row in the pass.
    pub row: u32,
    /// The noise to add to the logits, or `None` for a greedy token.
    pub noise: Option<Noise>,
    /// Whether the caller chooses the token itself, from the row's logits.
    pub wants_logits: bool,
}

/// What a forward pass returns.
#[derive(Clone, Copy, Debug)]
pub enum PassOutput<'a> {
    /// The hidden state after each of the pass's segments, by segment, row and channel. Such a
    /// pass does not include the head.
    Rows,
    /// One token id for each request, and then the vocabulary's logits, without noise, for each
    /// request that wants them. Such a pass ends with the head.
    Tokens(&'a [TokenRequest]),
}

/// A forward pass through consecutive segments.
#[non_exhaustive]
pub struct Pass<'a> {
    /// The segments to run. Segment 0 is the embedding, followed by the layers and then the head.
    pub segments: Range<usize>,
    /// The rows. They are empty if the pass runs only the head, which has no KV cache.
    pub rows: &'a [Row],
    /// One token id per row if the pass begins with the embedding, and otherwise the hidden
    /// state, row by row.
    pub input: &'a [i32],
    /// What the pass returns.
    pub output: PassOutput<'a>,
    /// Provides the weights that the accelerator does not hold.
    pub source: &'a dyn Source,
    /// Called after each layer.
    pub progress: &'a dyn Fn(),
    /// Called with the index of each row in which a value has left its calibrated range.
    pub on_out_of_range: &'a dyn Fn(usize, Overflow),
}

/// Receives the hidden states of a pass, so that they are copied once, to where they stay.
pub trait StateReceiver {
    /// Returns the number of values in the state after a segment.
    fn value_count(&self, segment: usize) -> usize;

    /// Returns whether the state after a segment is kept.
    fn wants(&self, segment: usize) -> bool;

    /// Takes the next values of a wanted state. States arrive one after the other, row by row.
    fn append(&mut self, segment: usize, values: &[i32]);
}

/// A device that runs the forward passes of one int16 decoder, with the same results as the CPU.
pub trait Accelerator: Send + Sync {
    /// Runs a pass, stores its keys and values in the rows' caches, and returns its
    /// [output](PassOutput).
    ///
    /// # Errors
    /// Fails if weights cannot be read or the device fails. The rows' caches are then unusable.
    fn run(&self, pass: &Pass<'_>) -> Result<Vec<i32>, GenerationError>;

    /// Like [`Self::run`] for [`PassOutput::Rows`], but gives `receiver` the states that it wants.
    fn run_into(
        &self,
        pass: &Pass<'_>,
        receiver: &mut dyn StateReceiver,
    ) -> Result<(), GenerationError> {
        let outputs = self.run(pass)?;
        let mut remaining = &outputs[..];
        for segment in pass.segments.clone() {
            let state = remaining.split_off(..receiver.value_count(segment));
            let state = state.ok_or(InferError::Segment(segment))?;
            if receiver.wants(segment) {
                receiver.append(segment, state);
            }
        }
        Ok(())
    }

    /// Returns the most of a cache's first `positions` after which a pass or a copy can resume. Only a
    /// recurrent state cannot resume everywhere; the caller then computes the other rows again.
    fn resumable_rows(&self, _cache: CacheId, positions: u32) -> u32 {
        positions
    }

    /// Fills the empty cache `to` with the first `positions` entries of `from`. Of a recurrent state, it
    /// copies those after which `from` can resume.
    ///
    /// # Errors
    /// Fails if the device fails.
    fn copy_cache(&self, from: CacheId, to: CacheId, positions: u32)
    -> Result<(), GenerationError>;

    /// Returns whether the caches can grow by this many positions without displacing weights.
    fn has_room(&self, _positions: usize) -> bool {
        true
    }

    /// Frees a cache.
    fn release(&self, cache: CacheId);
}

/// A callback that tells the user why the CPU takes over.
type Warning<'a> = Arc<dyn Fn(&AcceleratorError) + Send + Sync + 'a>;

/// An accelerator, together with what happens if it fails.
#[derive(Clone)]
pub struct Offload<'a> {
    accelerator: Arc<dyn Accelerator>,
    /// `None` if the CPU must not take over.
    warn_of_fallback: Option<Warning<'a>>,
}

impl fmt::Debug for Offload<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offload")
            .field("falls_back", &self.warn_of_fallback.is_some())
            .finish_non_exhaustive()
    }
}

impl<'a> Offload<'a> {
    /// Generates only on `accelerator`, so its failure is an error.
    #[must_use]
    pub fn required(accelerator: Arc<dyn Accelerator>) -> Self {
        Self {
            accelerator,
            warn_of_fallback: None,
        }
    }

    /// Generates on `accelerator`. If it fails, `warn` is called and the CPU continues. The
    /// accelerator is tried again once no sequence is left.
    #[must_use]
    pub fn with_fallback(
        accelerator: Arc<dyn Accelerator>,
        warn: impl Fn(&AcceleratorError) + Send + Sync + 'a,
    ) -> Self {
        Self {
            accelerator,
            warn_of_fallback: Some(Arc::new(warn)),
        }
    }

    pub(crate) fn accelerator(&self) -> &dyn Accelerator {
        &*self.accelerator
    }

    /// Creates an empty KV cache on the accelerator.
    pub(crate) fn new_cache(&self) -> AcceleratorCache {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        AcceleratorCache {
            id: CacheId(NEXT_ID.fetch_add(1, Ordering::Relaxed)),
            accelerator: self.accelerator.clone(),
        }
    }

    /// Warns and succeeds if the CPU may take over after `error`, and otherwise returns the error.
    pub(crate) fn allow_fallback(&self, error: GenerationError) -> Result<(), GenerationError> {
        match (&error, &self.warn_of_fallback) {
            (GenerationError::Accelerator(cause), Some(warn)) => {
                warn(cause);
                Ok(())
            }
            _ => Err(error),
        }
    }
}

/// A KV cache on an accelerator, which is freed on drop.
pub(crate) struct AcceleratorCache {
    pub id: CacheId,
    accelerator: Arc<dyn Accelerator>,
}

impl fmt::Debug for AcceleratorCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

impl Drop for AcceleratorCache {
    fn drop(&mut self) {
        self.accelerator.release(self.id);
    }
}

/// Reads the weights of segment `index`, and checks their sizes and those of the segment's
/// description, so that an accelerator can index both without further checks.
///
/// # Errors
/// Fails if the weights cannot be read or do not fit the descriptor.
pub fn checked_segment<'s>(
    descriptor: &Int16Model,
    source: &'s dyn Source,
    index: usize,
) -> Result<Segment<'s>, InferError> {
    if (1..=descriptor.layers.len()).contains(&index) {
        shape::checked_layer_spec(descriptor, index - 1)?;
    }
    let weights = source.segment(index)?;
    shape::check_matrices(descriptor, &weights, index)?;
    Ok(weights)
}

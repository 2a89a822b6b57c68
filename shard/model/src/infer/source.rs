//! Defines how generation loads a model's weights, which need not fit in memory.

use super::InferError;
use super::products::ProductCache;
use crate::packed::PackedWeights;
use crate::source::{Segment, WeightSource};
use crate::weights::Weights;
use std::sync::Arc;

/// Provides a model's weights, one segment at a time.
pub trait Source: Sync {
    /// Returns the weights of segment `index`. Segment 0 is the embedding, followed by the layers
    /// and then the head.
    ///
    /// # Errors
    /// Fails if the weights cannot be loaded.
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError>;

    /// Returns the segment's weights in the packed form that int16 decoders use for generation.
    /// They are packed on every call unless the source caches them.
    ///
    /// # Errors
    /// Fails if the weights cannot be loaded.
    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, InferError> {
        PackedWeights::new(&*self.segment(index)?)
            .map(Arc::new)
            .ok_or(InferError::Segment(index))
    }

    /// Returns the cache that retains matrix products for a proof, if there is one.
    fn product_cache(&self) -> Option<&ProductCache> {
        None
    }

    /// Returns whether passes may take products from that cache; see [`Repeated`].
    fn repeats_text(&self) -> bool {
        false
    }
}

/// A source for running a text again, which reuses its cached products. Use it only for whoever has
/// run that text, because the time shows which of its prefixes anybody has run.
pub struct Repeated<'a>(&'a dyn Source);

impl<'a> Repeated<'a> {
    /// Wraps a source.
    #[must_use]
    pub const fn new(source: &'a dyn Source) -> Self {
        Self(source)
    }
}

impl Source for Repeated<'_> {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        self.0.segment(index)
    }

    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, InferError> {
        self.0.packed(index)
    }

    fn product_cache(&self) -> Option<&ProductCache> {
        self.0.product_cache()
    }

    fn repeats_text(&self) -> bool {
        true
    }
}

impl Source for Weights {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        self.segments
            .get(index)
            .map(Segment::Borrowed)
            .ok_or(InferError::Segment(index))
    }
}

impl<S: Source + ?Sized> Source for &S {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        (**self).segment(index)
    }

    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, InferError> {
        (**self).packed(index)
    }

    fn product_cache(&self) -> Option<&ProductCache> {
        (**self).product_cache()
    }

    fn repeats_text(&self) -> bool {
        (**self).repeats_text()
    }
}

impl Source for dyn WeightSource + '_ {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        WeightSource::segment(self, index).map_err(|e| InferError::Weights(e.to_string()))
    }

    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, InferError> {
        WeightSource::packed(self, index).map_err(|e| InferError::Weights(e.to_string()))
    }

    fn product_cache(&self) -> Option<&ProductCache> {
        self.products()
    }
}

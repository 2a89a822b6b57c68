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

    /// Returns the cache that retains generation's matrix products for a proof, if there is one.
    fn product_cache(&self) -> Option<&ProductCache> {
        None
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

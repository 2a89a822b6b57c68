//! Computes the sizes of a model's arrays on the GPU, and places several arrays in one buffer.

use super::kernels::{PAGE_POSITIONS, STEP_INPUTS, VECTOR_BYTES};
use super::slice::Slice;
use bytemuck::Pod;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::ops::Range;

/// Alignment of the arrays in a buffer: a cache line, so that a warp's load spans few of them.
const ALIGNMENT: usize = 128;

/// The dimensions of one GPU's slice of a model.
#[derive(Clone, Copy)]
pub(super) struct Dimensions {
    pub width: usize,
    pub first_token: usize,
    pub tokens: usize,
    pub first_kv_head: usize,
    pub kv_heads: usize,
    /// The query heads that share a KV head.
    pub group: usize,
    pub query_heads: usize,
    pub head_dim: usize,
    /// The channels of a head in the KV cache: whole vectors of either byte.
    pub padded_dim: usize,
}

impl Dimensions {
    pub(crate) fn of(model: &Int16Model, slice: Slice) -> Self {
        let tokens = slice.tokens(model.vocab as usize);
        let kv_heads = slice.kv_heads(model.kv_heads as usize);
        let group = model.order().group();
        let head_dim = model.head_dim as usize;
        Self {
            width: model.width as usize,
            first_token: tokens.start,
            tokens: tokens.len(),
            first_kv_head: kv_heads.start,
            kv_heads: kv_heads.len(),
            group,
            query_heads: kv_heads.len() * group,
            head_dim,
            padded_dim: head_dim.next_multiple_of(VECTOR_BYTES),
        }
    }

    /// Returns the number of query, key and value heads.
    pub(crate) const fn all_heads(self) -> usize {
        self.query_heads + 2 * self.kv_heads
    }

    pub(crate) const fn query_width(self) -> usize {
        self.query_heads * self.head_dim
    }

    pub(crate) const fn key_width(self) -> usize {
        self.kv_heads * self.head_dim
    }

    /// Returns the size of a page of a KV cache with this many layers.
    pub(crate) const fn page_bytes(self, layers: usize) -> usize {
        layers * self.kv_heads * 2 * PAGE_POSITIONS * self.padded_dim * size_of::<i16>()
    }
}

/// Returns the indices of the layers among `segments`, which must not be empty.
pub(super) fn layers_of(model: &Int16Model, segments: &Range<usize>) -> Range<usize> {
    segments.start.saturating_sub(1)..(segments.end - 1).min(model.layers.len())
}

/// Returns the layers among `segments` that have attention, in their order in a page.
pub(super) fn cached_layers(
    model: &Int16Model,
    segments: &Range<usize>,
) -> impl Iterator<Item = usize> {
    layers_of(model, segments).filter(|&layer| model.layers[layer].has_attention())
}

/// Returns the bytes in a row of digits of a matrix product with this many inputs.
pub(super) const fn stride(inputs: usize) -> usize {
    inputs.next_multiple_of(STEP_INPUTS)
}

/// Assigns offsets to consecutive arrays.
#[derive(Default)]
pub(super) struct Offsets {
    /// The size of all arrays so far.
    pub bytes: usize,
}

impl Offsets {
    /// Adds an array of `count` values, and returns its offset in bytes.
    pub(crate) fn add<T>(&mut self, count: usize) -> usize {
        let offset = self.bytes.next_multiple_of(ALIGNMENT);
        self.bytes = offset + count * size_of::<T>();
        offset
    }
}

/// Gathers arrays for a single upload.
#[derive(Default)]
pub(super) struct Upload {
    pub bytes: Vec<u8>,
}

impl Upload {
    /// Adds an array, and returns its offset in bytes.
    pub(crate) fn add<T: Pod>(&mut self, values: &[T]) -> usize {
        let offset = self.bytes.len().next_multiple_of(ALIGNMENT);
        self.bytes.resize(offset, 0);
        self.bytes.extend_from_slice(bytemuck::cast_slice(values));
        offset
    }
}

//! Defines the optional kernels that keep a layer group's data in a backend's own memory. Without
//! them, the CPU hashes joint trees and computes the witnesses of merged spans.

use super::layer::{LayerKernels, WitnessBuffers};
use super::proof::ProofKernels;
use super::{CodeShape, CommitKernels, Masks};
use obelysk_protocol::circuit::merge::MergedCircuit;
use obelysk_protocol::transcript::Digest;
use std::ops::Range;

/// Builds a joint tree in one hash suite. The buffers of parts and of hash states are opaque, and
/// the states may come from another backend of the same type.
pub trait JointTreeKernels<Buffer> {
    /// Encodes rows and returns their part of every leaf.
    fn parts(&self, rows: &Buffer, code: CodeShape, masks: Option<&Masks>) -> Buffer;
    /// Absorbs part number `index` of `count` into every leaf, and returns the new hash states.
    /// There are no `states` before the first part.
    fn absorb(&self, states: Option<Buffer>, parts: Buffer, index: usize, count: usize) -> Buffer;
    /// Builds the tree after its last part, and returns its nodes from `level` up to the root.
    fn nodes_from(&self, states: Buffer, level: u32) -> Vec<Digest>;
    /// Like [`Self::nodes_from`], but leaves those nodes in the backend's memory, as a tree of their
    /// own. Returns `None` and does nothing if that memory is short.
    fn resident_from(&self, states: &Buffer, level: u32) -> Option<Box<dyn ResidentTree>>;
}

/// A Merkle tree in a backend's own memory.
pub trait ResidentTree: Send + Sync {
    /// Returns the nodes with the given `(level, index)`.
    fn nodes(&self, ids: &[(u32, usize)]) -> Vec<Digest>;
}

/// Computes the witness of a span from those of its layers.
pub trait SpanKernels<K: LayerKernels> {
    /// Returns the backend that computes the layers. It keeps each witness on one device.
    fn layer_backend(&self) -> K;
    /// Like [`Self::layer_backend`], for a layer after the span's first. It must not read the state
    /// that the span has [received](LayerKernels::receiving).
    fn later_layer_backend(&self) -> K {
        self.layer_backend()
    }
    /// Returns a range of a span's weights, with all their `digits`, for that backend.
    fn layer_weights(
        &self,
        weights: &<K as CommitKernels>::Int8,
        digits: usize,
        range: Range<usize>,
    ) -> <K as CommitKernels>::Int8;
    /// Joins the layers' columns as [`merge_columns`](crate::job::merge_columns) does, and stacks
    /// them in rows of `2^row_log`.
    fn merge_witnesses(
        &self,
        merged: &MergedCircuit,
        layers: &[Vec<<K as ProofKernels>::Base>],
        row_log: usize,
    ) -> WitnessBuffers<K>;
}

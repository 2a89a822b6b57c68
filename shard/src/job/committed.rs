//! Holds a committed segment in memory, and compacts it while other segments are being processed.

use super::{Backend, JobError};
use crate::kernels::compact::CompactWitness;
use crate::kernels::layer::WitnessBuffers;
use crate::kernels::proof::ProofKernels;
use crate::kernels::{CommitKernels, LeafParts};
use crate::prover::commitment::{CommittedTree, CommittedValues};
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::field::{QM31, ZERO};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::opening::Claim;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

/// A segment whose witness has been committed.
pub struct Committed<B: Backend> {
    pub(super) columns: Vec<<B as ProofKernels>::Base>,
    pub(super) values: CommittedValues<B>,
    /// The input hidden state, unless the boundary values are computed from the columns.
    pub(super) input_state: Option<Vec<i32>>,
    pub(super) output_state: Option<Arc<Vec<i32>>>,
    /// The approximate memory use.
    pub(super) bytes: usize,
    /// The parts of `bytes` taken by the codewords and by the columns.
    pub(super) codeword_bytes: usize,
    pub(super) extra_column_bytes: usize,
    /// The segments of the registration whose weights it reads.
    pub(crate) weight_segments: Range<usize>,
    /// Whether the segment has claims on the model's committed function tables.
    pub(super) uses_function_tables: bool,
    /// The circuit from which the witness was computed, if the proof can reuse it.
    pub(crate) retained_circuit: Option<Box<Circuit>>,
    /// The point at which the weight tiles will be opened and their evaluations at that point. Set
    /// once the segment is proved.
    pub(super) tile_evaluations: Mutex<Option<(Vec<QM31>, Vec<QM31>)>>,
}

impl<B: Backend> Committed<B> {
    /// Returns the approximate memory use in bytes: rows, separately stored columns, codewords and
    /// Merkle tree.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees the codewords, which take most of the memory and can be recomputed from the columns.
    pub(crate) fn drop_codewords(&mut self) {
        self.values.forget_words();
        self.bytes -= std::mem::take(&mut self.codeword_bytes);
    }

    /// Frees the columns, which opening does not need.
    pub(crate) fn drop_columns(&mut self) {
        self.columns = Vec::new();
        self.bytes -= std::mem::take(&mut self.extra_column_bytes);
    }

    /// Returns the memory use in bytes without the codewords.
    pub(crate) fn bytes_without_codewords(&self) -> usize {
        self.bytes - self.codeword_bytes
    }

    /// Returns the segments of the proof that the witness covers, given the first of them.
    pub(crate) fn span(&self, first: usize) -> Range<usize> {
        first..first + self.weight_segments.len()
    }

    /// Returns the Merkle root of the witness commitment.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.values.root()
    }

    /// Encodes the witness and returns its parts of the joint tree's leaves.
    pub fn leaf_parts<S: HashSuite>(&self, backend: &B) -> LeafParts {
        let _span = tracing::info_span!("encode").entered();
        self.values.leaf_parts::<S>(backend)
    }

    pub(crate) fn committed_values(&self) -> &CommittedValues<B> {
        &self.values
    }

    /// Sets the root of the group's tree of values, which the span's claims refer to.
    pub fn set_tree_root(&mut self, root: Digest) {
        self.values.set_tree_root(root);
    }

    /// Returns the rows of the witness, laid end to end.
    pub fn rows(&self) -> &<B as CommitKernels>::Base {
        self.values.values()
    }

    /// Returns the hidden state for the next segment, or `None` for the head.
    #[must_use]
    pub fn hidden(&self) -> Option<Vec<i32>> {
        self.output_state.as_deref().cloned()
    }

    /// Returns the weight tile evaluations saved during proving, if they were computed at this
    /// claim's point. The result is zero-padded to whole rows.
    pub(super) fn tile_evaluations_at(
        &self,
        claim: &Claim,
        rows: usize,
        row_log: u8,
    ) -> Option<Vec<QM31>> {
        let Claim::Tiles { point, .. } = claim else {
            return None;
        };
        let saved = self
            .tile_evaluations
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (_, values) = saved
            .as_ref()
            .filter(|(saved_point, _)| saved_point == point)?;
        let mut out = values.clone();
        // Each row of `2^row_log` weights holds tiles of `2^point.len()` weights, with one value
        // each.
        out.resize(rows << (usize::from(row_log) - point.len()), ZERO);
        Some(out)
    }
}

/// A committed segment that is cached for a later step.
pub enum CachedSegment<B: Backend> {
    /// The segment is ready to use.
    Ready(Committed<B>),
    /// The segment's witness is stored in compact form.
    Resting(CompactSegment<B>),
}

/// A committed segment whose witness values are stored in as few bytes as possible.
pub struct CompactSegment<B: Backend> {
    compact: CompactWitness,
    tree: CommittedTree<B>,
    input_state: Option<Vec<i32>>,
    output_state: Option<Arc<Vec<i32>>>,
    weight_segments: Range<usize>,
    uses_function_tables: bool,
    tile_evaluations: Mutex<Option<(Vec<QM31>, Vec<QM31>)>>,
    bytes: usize,
}

impl<B: Backend> CachedSegment<B> {
    /// Returns the approximate memory use in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Ready(segment) => segment.bytes(),
            Self::Resting(segment) => segment.bytes,
        }
    }

    /// Drops the codewords, which can be recomputed from the witness.
    #[must_use]
    pub(crate) fn without_codewords(mut self) -> Self {
        if let Self::Ready(segment) = &mut self {
            segment.drop_codewords();
        }
        self
    }

    /// Drops the codewords and compacts the witness, if the backend supports compaction.
    #[must_use]
    pub fn compacted(self, backend: &B) -> Self {
        let Self::Ready(segment) = self else {
            return self;
        };
        // The backend's `wait` compacts a witness, and its `wake` restores it.
        let Some(compact) = backend.wait(&segment.columns, segment.values.values()) else {
            return Self::Ready(segment).without_codewords();
        };
        let bytes = compact.bytes() + segment.values.tree_bytes();
        let Committed {
            values,
            input_state: received,
            output_state,
            weight_segments,
            uses_function_tables,
            tile_evaluations: partials,
            ..
        } = segment;
        Self::Resting(CompactSegment {
            compact,
            tree: values.without_rows(),
            input_state: received,
            output_state,
            weight_segments,
            uses_function_tables,
            tile_evaluations: partials,
            bytes,
        })
    }

    /// Returns only the Merkle tree, so that a recomputed witness does not have to be committed
    /// again.
    pub(crate) fn into_tree(self) -> CommittedTree<B> {
        match self {
            Self::Ready(segment) => segment.values.without_rows(),
            Self::Resting(segment) => segment.tree,
        }
    }

    /// Restores the committed segment, except for its codewords.
    ///
    /// # Errors
    /// Returns [`JobError::Place`] if the backend does not support compaction.
    pub fn restore(self, backend: &B) -> Result<Committed<B>, JobError> {
        let CompactSegment {
            compact,
            tree,
            input_state: received,
            output_state,
            weight_segments,
            uses_function_tables,
            tile_evaluations: partials,
            ..
        } = match self {
            Self::Ready(segment) => return Ok(segment),
            Self::Resting(segment) => segment,
        };
        let WitnessBuffers {
            columns,
            rows,
            beside: extra_column_bytes,
        } = backend.wake(&compact).ok_or(JobError::Place)?;
        let values = tree.with_rows(rows);
        let bytes = 4 * compact.len + extra_column_bytes + values.tree_bytes();
        Ok(Committed {
            columns,
            values,
            input_state: received,
            output_state,
            bytes,
            codeword_bytes: 0,
            extra_column_bytes,
            weight_segments,
            uses_function_tables,
            retained_circuit: None,
            tile_evaluations: partials,
        })
    }
}

//! Registers a model for proof format 2, with one tree and one file for the weights of each
//! segment.

use super::single_tree::register_joint;
use crate::kernels::CommitKernels;
use crate::prover::commitment::RegisteredWords;
use crate::registration::{
    Codewords, Committer, RegisterError, WeightEncoder, check_provable, code_shape, encode,
    function_stack, weight_stack,
};
use obelysk_model::check::Checker;
use obelysk_model::weights::segment_shapes;
use obelysk_model::{Matrix, SegmentWeights, WeightSource};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::path::Path;

/// Commits the weights of all segments into `dir`. `progress` is called with the number of finished
/// segments.
///
/// Segments are read, checked and committed one at a time, so this function holds at most one
/// segment in memory.
///
/// # Errors
/// [`RegisterError`] if the weights fail the registration check, a circuit cannot be built, or a
/// file cannot be read or written.
pub fn register<S: HashSuite, B: CommitKernels>(
    backend: &B,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, RegisterError> {
    register_with_codewords::<S, B>(
        backend,
        model,
        security,
        manifest,
        dir,
        Codewords::default(),
        progress,
    )
}

/// Like [`register`], with any encoder and a choice of whether to store the codewords.
///
/// Security parameters that are [joint](SecurityParams::joint) lead to [`register_joint`], which
/// stores no codewords.
///
/// # Errors
/// As [`register`], or the encoder's error.
pub fn register_with_codewords<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    codewords: Codewords,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    if security.has_joint_trees {
        return register_joint::<S, E>(encoder, model, security, manifest, dir, progress);
    }
    let descriptor = model.descriptor();
    let mut checker = Checker::new(descriptor).map_err(RegisterError::from)?;
    check_provable(descriptor)?;
    let mut checked_stack = |segment| {
        let segment_weights = model.segment(segment)?;
        checker.segment(&segment_weights)?;
        Ok::<_, RegisterError>(weight_stack(descriptor, &segment_weights.matrices))
    };
    let commit =
        |stack, segment| encode::<S, E>(encoder, descriptor, stack, dir, codewords, segment);
    let segments = segment_count(descriptor);
    let mut roots = Vec::new();
    for segment in 0..segments {
        let stack = checked_stack(segment)?;
        roots.push(if stack.bytes.is_empty() {
            None
        } else {
            Some(commit(stack, segment)?)
        });
        progress(segment + 1);
    }
    let tables = if S::OPENS_TABLES {
        Some(commit(function_stack(descriptor)?, segments)?)
    } else {
        None
    };
    Ok(Registered {
        descriptor: descriptor.clone(),
        roots,
        segment_digests: Vec::new(),
        tables,
        security,
        manifest,
        epoch: None,
    })
}

impl Committer {
    /// Commits a segment's weights, writes their file and returns their root. Only the tile size, row
    /// size and code rate of `layout` are read.
    ///
    /// The weights are freed before encoding starts, and `on_freed` is called then. An allocator that
    /// retains memory can return it to the system, which lowers peak memory by the size of the weights.
    ///
    /// # Errors
    /// [`RegisterError::Weights`] if a matrix does not consist of whole tiles, the encoder's error, or
    /// an error if the file cannot be written.
    pub fn commit_weights_with<E: WeightEncoder>(
        &self,
        encoder: &E,
        layout: &Descriptor,
        segment: usize,
        weights: SegmentWeights,
        on_freed: &dyn Fn(),
    ) -> Result<Digest, E::Error> {
        let is_tiled = |matrix: &Matrix| {
            let whole_tiles = matrix.inputs.is_multiple_of(1 << layout.tile_k_log())
                && matrix.outputs.is_multiple_of(1 << layout.tile_n_log());
            let cells = matrix.inputs.checked_mul(matrix.outputs);
            whole_tiles
                && matrix.digits().count() == layout.weight_digits()
                && matrix.digits().all(|digits| Some(digits.len()) == cells)
        };
        if weights.matrices.is_empty() || !weights.matrices.iter().all(is_tiled) {
            return Err(RegisterError::Weights { segment }.into());
        }
        let stack = weight_stack(layout, &weights.matrices);
        drop(weights);
        on_freed();
        self.encode(encoder, layout, stack, segment)
    }
}

/// Returns the size in bytes of the file that [`crate::registration::rebuild_segment`] writes, or 0
/// for a segment without weights. This does not apply to joint registrations; see
/// [`weight_tree_bytes`](crate::registration::weight_tree_bytes).
#[must_use]
pub fn committed_bytes(descriptor: &Descriptor, codewords: Codewords, segment: usize) -> u64 {
    committed_bytes_of(
        descriptor,
        codewords,
        segment_shapes(descriptor, segment)
            .iter()
            .map(|(_, k, n)| k * n)
            .sum(),
    )
}

/// Like [`committed_bytes`], for a segment with the given number of weights. Only the row size and
/// code rate of `descriptor` are read.
#[must_use]
pub fn committed_bytes_of(
    descriptor: &Descriptor,
    codewords: Codewords,
    weight_count: usize,
) -> u64 {
    let code = code_shape(descriptor);
    let rows = weight_count.div_ceil(1 << code.h);
    let store_codewords = codewords.should_store(code, rows);
    if rows == 0 {
        0
    } else {
        RegisteredWords::file_bytes(code, rows, store_codewords) as u64
    }
}

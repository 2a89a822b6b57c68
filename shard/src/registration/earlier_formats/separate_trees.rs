//! Registers a model for proof format 2, with one tree and one file for the weights of each
//! segment.

use super::single_tree::register_joint;
use crate::kernels::CommitKernels;
use crate::registration::{
    Codewords, RegisterError, WeightEncoder, check_provable, encode, function_stack, weight_stack,
};
use obelysk_model::WeightSource;
use obelysk_model::check::Checker;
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
    if security.unpack().has_joint_trees {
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
        tables,
        security,
        manifest,
        epoch: None,
    })
}

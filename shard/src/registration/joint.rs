//! Registers a model with one joint tree over the weights of all segments.
//!
//! The tree is the only stored commitment. Opened symbols are recomputed from the weights, so a
//! segment needs no file of its own.

use super::{
    Codewords, EncodeTask, RegisterError, WeightEncoder, check_provable, code_shape, encode,
    function_stack, weight_stack,
};
use crate::prover::commitment::RegistrationError;
use crate::prover::joint_tree::{JointTree, JointTreeBuilder};
use obelysk_model::WeightSource;
use obelysk_model::check::Checker;
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::path::{Path, PathBuf};

/// Name of the file with the joint tree of a model's weights. Rebuilding it takes the weights of
/// all segments, so it travels with the model.
pub const WEIGHT_TREE_FILE: &str = "weights.obt";

/// Returns the path of the joint tree in a model's folder.
#[must_use]
pub fn weight_tree_path(dir: &Path) -> PathBuf {
    dir.join(WEIGHT_TREE_FILE)
}

/// Returns the size in bytes of the joint tree's file.
#[must_use]
pub fn weight_tree_bytes(descriptor: &Descriptor) -> u64 {
    JointTree::file_bytes(code_shape(descriptor).log_n())
}

/// The joint tree's file belongs to no segment, and its errors name the first.
fn tree_error(source: RegistrationError) -> RegisterError {
    RegisterError::Oracle { segment: 0, source }
}

/// Opens the joint tree of a registration's weights.
///
/// # Errors
/// [`RegisterError::Oracle`] if the registration is not joint, or the file is missing or belongs to
/// other weights.
pub fn open_weight_tree(registered: &Registered, dir: &Path) -> Result<JointTree, RegisterError> {
    let root = registered.joint_root();
    let root = root.ok_or(tree_error(RegistrationError::Root))?;
    let log_n = code_shape(&registered.descriptor).log_n();
    JointTree::open(&weight_tree_path(dir), log_n, &root).map_err(tree_error)
}

/// Commits the weights of all segments to one tree, and writes it into `dir`. `progress` is called
/// with the number of finished segments. Only one segment is in memory at a time.
///
/// The row length is that of the model's descriptor.
///
/// # Errors
/// As [`register`](super::register), or the encoder's error.
pub fn register_joint<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    let descriptor = model.descriptor();
    let mut checker = Checker::new(descriptor).map_err(RegisterError::from)?;
    check_provable(descriptor)?;
    let mut checked_stack = |segment| {
        let segment_weights = model.segment(segment)?;
        checker.segment(&segment_weights)?;
        Ok::<_, RegisterError>(weight_stack(descriptor, &segment_weights.matrices))
    };
    let code = code_shape(descriptor);
    let segments = segment_count(descriptor);
    let has_weights = |segment: &usize| !segment_shapes(descriptor, *segment).is_empty();
    let mut builder =
        JointTreeBuilder::new::<S>(code.log_n(), (0..segments).filter(has_weights).count());
    let mut digests = vec![None; segments];
    for (segment, digest) in digests.iter_mut().enumerate() {
        let stack = checked_stack(segment)?;
        if has_weights(&segment) {
            let parts = encoder.weight_parts::<S>(EncodeTask::new(stack, code))?;
            *digest = Some(parts.digest());
            builder.push(parts);
        }
        progress(segment + 1);
    }
    let tree = builder.finish();
    tree.write(&weight_tree_path(dir)).map_err(tree_error)?;
    let commit_tables = || {
        let stack = function_stack(descriptor)?;
        encode::<S, E>(
            encoder,
            descriptor,
            stack,
            dir,
            Codewords::Recomputed,
            segments,
        )
    };
    let registered = Registered {
        descriptor: descriptor.clone(),
        roots: digests.clone(),
        tables: S::OPENS_TABLES.then(commit_tables).transpose()?,
        security,
        manifest,
        epoch: None,
    };
    Ok(registered
        .with_joint_root(tree.root())
        .with_segment_digests(digests))
}

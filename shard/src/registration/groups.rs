//! Registers a model with one tree of weights for each layer group.
//!
//! A group's tree depends only on the group's weights, so any machine that has them can build it.

use super::{
    COMMITTED_SUFFIX, Codewords, EncodeTask, RegisterError, WeightEncoder, check_provable,
    code_shape, encode, function_stack, register_joint, weight_stack,
};
use crate::kernels::LeafParts;
use crate::prover::commitment::RegistrationError;
use crate::prover::group_tree::GroupTree;
use crate::prover::joint_tree::JointTreeBuilder;
use obelysk_model::check::{Checker, check_segment_weights};
use obelysk_model::weights::segment_shapes;
use obelysk_model::{SegmentWeights, WeightSource};
use obelysk_protocol::circuit::{BuildError, segment_count};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Returns the path of a group's tree of weights in a model's folder.
#[must_use]
pub fn group_tree_path(dir: &Path, group: usize) -> PathBuf {
    dir.join(format!("group-{group:03}{COMMITTED_SUFFIX}"))
}

/// Opens a group's tree of weights.
///
/// # Errors
/// [`RegisterError::Oracle`] if there is no such group, or its file is missing or of other weights.
pub fn open_group_tree(
    registered: &Registered,
    dir: &Path,
    group: usize,
) -> Result<GroupTree, RegisterError> {
    let (segments, root) = registered_group(registered, group)?;
    GroupTree::open(
        &group_tree_path(dir, group),
        registered.opening().log_n(),
        &root,
    )
    .map_err(|source| RegisterError::Oracle {
        segment: segments.start,
        source,
    })
}

fn registered_group(
    registered: &Registered,
    group: usize,
) -> Result<(Range<usize>, Digest), RegisterError> {
    registered
        .group_root(group)
        .map(|root| (registered.group_segments(group), root))
        .ok_or(RegisterError::Oracle {
            segment: 0,
            source: RegistrationError::Root,
        })
}

/// The commitment to one group's weights.
#[non_exhaustive]
pub struct GroupWeights {
    /// The group's segments.
    pub segments: Range<usize>,
    /// The tree.
    pub tree: GroupTree,
    /// The digest of each segment's parts, or `None` for a segment without weights.
    pub digests: Vec<Option<Digest>>,
}

impl GroupWeights {
    /// Commits these segments, one at a time. `check` sees each segment before it is encoded.
    ///
    /// # Errors
    /// The error of `check` or of the encoder, or [`RegisterError`] if weights are missing.
    pub fn commit<S: HashSuite, E: WeightEncoder>(
        encoder: &E,
        model: &dyn WeightSource,
        segments: Range<usize>,
        check: &mut dyn FnMut(usize, &SegmentWeights) -> Result<(), RegisterError>,
    ) -> Result<Self, E::Error> {
        let descriptor = model.descriptor();
        let code = code_shape(descriptor);
        let has_weights = |segment: &usize| !segment_shapes(descriptor, *segment).is_empty();
        let oracles = segments.clone().filter(has_weights).count();
        if oracles == 0 {
            return Err(RegisterError::Weights {
                segment: segments.start,
            }
            .into());
        }
        let mut builder = JointTreeBuilder::new::<S>(code.log_n(), oracles);
        let mut digests = Vec::new();
        for segment in segments.clone() {
            let weights = model.segment(segment).map_err(RegisterError::from)?;
            check(segment, &weights)?;
            let task = EncodeTask::new(weight_stack(descriptor, &weights.matrices), code);
            drop(weights);
            let parts = has_weights(&segment)
                .then(|| encoder.weight_parts::<S>(task))
                .transpose()?;
            digests.push(parts.as_ref().map(LeafParts::digest));
            parts.into_iter().for_each(|parts| builder.push(parts));
        }
        Ok(Self {
            segments,
            tree: builder.finish_group(),
            digests,
        })
    }

    /// Writes the tree into a model's folder, as that of this group.
    ///
    /// # Errors
    /// [`RegisterError::Oracle`] if the file cannot be written.
    pub fn write(&self, dir: &Path, group: usize) -> Result<(), RegisterError> {
        self.tree
            .write(&group_tree_path(dir, group))
            .map_err(|source| RegisterError::Oracle {
                segment: self.segments.start,
                source,
            })
    }
}

/// Commits the weights of each group, and writes the trees into `dir`. `progress` is called with the
/// number of finished segments. The row length and the code rate are those of the descriptor.
///
/// # Errors
/// As [`register`](super::register), or if the groups do not fit the model.
pub fn register_groups<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    groups: &Groups,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    if groups.count() == 1 {
        return register_joint::<S, E>(encoder, model, security, manifest, dir, progress);
    }
    let descriptor = model.descriptor();
    let mut checker = Checker::new(descriptor).map_err(RegisterError::from)?;
    check_provable(descriptor)?;
    let mut check = |segment: usize, weights: &SegmentWeights| {
        progress(segment);
        checker.segment(weights).map_err(RegisterError::from)
    };
    let mut roots = Vec::new();
    let mut digests = Vec::new();
    for (index, segments) in groups.ranges().iter().enumerate() {
        let group = GroupWeights::commit::<S, E>(encoder, model, segments.clone(), &mut check)?;
        group.write(dir, index)?;
        roots.push(group.tree.root());
        digests.extend(group.digests);
    }
    let segments = segment_count(descriptor);
    progress(segments);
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
        segment_digests: Vec::new(),
        tables: S::OPENS_TABLES.then(commit_tables).transpose()?,
        security,
        manifest,
        epoch: None,
    };
    let registered = registered
        .with_group_roots(groups, &roots)
        .map_err(|error| {
            RegisterError::from(BuildError::Shape {
                segment: descriptor.name().to_owned(),
                reason: error.to_string(),
            })
        })?;
    Ok(registered.with_segment_digests(digests))
}

/// Rebuilds the file of a group's tree from weights of any origin. The file appears only if its root
/// shows that the weights are the registered ones.
///
/// # Errors
/// [`RegisterError::Weights`] for the first segment that differs from the registered one, an error
/// if a file cannot be read or written, or the encoder's error.
pub fn rebuild_group<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    registered: &Registered,
    dir: &Path,
    group: usize,
) -> Result<(), E::Error> {
    let (segments, root) = registered_group(registered, group)?;
    let mut check = |segment: usize, weights: &SegmentWeights| {
        check_segment_weights(&registered.descriptor, segment, weights).map_err(RegisterError::from)
    };
    let rebuilt = GroupWeights::commit::<S, E>(encoder, model, segments.clone(), &mut check)?;
    if rebuilt.tree.root() != root {
        let differs = |&segment: &usize| {
            registered.segment_digest(segment) != rebuilt.digests[segment - segments.start]
        };
        let segment = segments.clone().find(differs).unwrap_or(segments.start);
        return Err(RegisterError::Weights { segment }.into());
    }
    Ok(rebuilt.write(dir, group)?)
}

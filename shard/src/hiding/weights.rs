//! Registers hidden weights, and opens and rebuilds the files of their masked commitments. The
//! registration's epoch identifies this set of commitments, and is derived from the secret and the
//! weights.

use super::{HidingProver, Secret, pad_capacity};
use crate::job::Backend;
use crate::kernels::Masks;
use crate::prover::commitment::{ByteRows, RegisteredOracle};
use crate::prover::group_tree::GroupTree;
use crate::prover::joint_tree::{JointTree, JointTreeBuilder};
use crate::registration::{
    Codewords, EncodeTask, RegisterError, WeightEncoder, check_provable, code_shape,
    group_tree_path, open_rows, rebuild_rows, weight_stack, weight_tree_path,
};
use crate::ungrouped::hiding::commit_separate_trees;
use obelysk_model::WeightSource;
use obelysk_model::check::{Checker, check_segment_weights};
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::groups::{Groups, GroupsError};
use obelysk_protocol::verifier::hiding::check_model;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::ops::Range;
use std::path::Path;

/// Registers a model with hidden weights and writes the masked weight commitments to files in
/// `dir`. `security` says whether the trees are joint.
///
/// `progress` is called with the number of completed segments. The same secret and weights always
/// give the same registration.
///
/// # Errors
/// Fails like `registration::register`. Returns [`RegisterError::Epoch`] if the model does not
/// support hidden weights or its rows are too short for the pads.
pub fn register_hidden<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    secret: &Key,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    let registered = uncommitted_registration(model, None, security, manifest, secret)?;
    commit_weights_with::<S, E>(encoder, &registered, model, secret, dir, progress)
}

/// Checks the model and derives its epoch. The registration still needs its roots, from
/// [`commit_weights_with`]. Without `groups`, `security` says whether the trees are joint.
///
/// # Errors
/// As [`register_hidden`], or if the groups do not fit the model.
pub fn uncommitted_registration(
    model: &dyn WeightSource,
    groups: Option<&Groups>,
    security: SecurityParams,
    manifest: Digest,
    secret: &Key,
) -> Result<Registered, RegisterError> {
    let descriptor = model.descriptor();
    let segments = segment_count(model.descriptor());
    let mut registered = Registered {
        descriptor: descriptor.clone(),
        roots: Vec::new(),
        segment_digests: Vec::new(),
        tables: None,
        security,
        manifest,
        epoch: None,
    };
    check_model(&registered).map_err(RegisterError::Epoch)?;
    if descriptor
        .int16()
        .is_some_and(Int16Model::has_public_biases)
    {
        let reason = "its biases would be published in the registration";
        return Err(RegisterError::Epoch(VerifyError::Input(reason.to_owned())));
    }
    let mut checker = Checker::new(descriptor)?;
    check_provable(descriptor)?;
    pad_capacity::check_model(&registered).map_err(RegisterError::Epoch)?;
    let mut weight_digests = Vec::with_capacity(segments);
    for segment in 0..segments {
        let segment_weights = model.segment(segment)?;
        checker.segment(&segment_weights)?;
        let mut transcript = Transcript::<Blake2s>::new("obelysk weights");
        transcript.absorb_large(
            "segment",
            bytemuck::cast_slice(&weight_stack(descriptor, &segment_weights.matrices).bytes),
        );
        weight_digests.push(transcript.digest());
    }
    if let Some(groups) = groups {
        // Every segment of an int16 decoder has weights.
        registered.roots = vec![Some(Digest::default()); segments];
        registered = registered.with_blank_groups(groups).map_err(groups_error)?;
    }
    registered.epoch = Some(secret.epoch(&registered.digest_without_roots(), &weight_digests));
    Ok(registered)
}

fn groups_error(error: GroupsError) -> RegisterError {
    RegisterError::Epoch(VerifyError::Input(error.to_string()))
}

/// Commits to the weights of every segment and returns the registration with their roots. It
/// must be complete except for those, which may be blank roots that name its groups.
///
/// # Errors
/// Fails if a segment's weights or key are unavailable, or its commitment file cannot be written.
pub fn commit_weights<S: HashSuite, B: Backend>(
    prover: &HidingProver<'_, B>,
    progress: &dyn Fn(usize),
) -> Result<Registered, RegisterError> {
    let HidingProver {
        backend,
        registered,
        model,
        dir,
        secret,
    } = *prover;
    commit_weights_with::<S, B>(backend, registered, model, secret, dir, progress)
}

/// Like [`commit_weights`], with any encoder.
///
/// # Errors
/// As [`commit_weights`], or the encoder's error.
pub fn commit_weights_with<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    registered: &Registered,
    model: &dyn WeightSource,
    secret: &Key,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    if !registered.is_joint() {
        let roots =
            commit_separate_trees::<S, E>(encoder, registered, model, secret, dir, progress)?;
        return Ok(Registered {
            roots,
            ..registered.clone()
        });
    }
    let groups = registered.groups();
    let mut roots = Vec::new();
    let mut digests = Vec::new();
    for (index, segments) in groups.ranges().iter().enumerate() {
        let group = MaskedWeights::commit::<S, E>(
            encoder,
            registered,
            model,
            secret,
            segments.clone(),
            progress,
        )?;
        group.write(registered, dir, index)?;
        roots.push(group.tree.root());
        digests.extend(group.digests);
    }
    let committed = Registered {
        roots: digests.clone(),
        ..registered.clone()
    };
    let committed = committed
        .with_group_roots(&groups, &roots)
        .map_err(groups_error)?;
    Ok(committed.with_segment_digests(digests))
}

/// Like [`crate::registration::rebuild_group`], for hidden weights. `secret` must cover the group's
/// segments.
///
/// # Errors
/// [`RegisterError::Weights`] for the first segment whose weights or key are not the registered
/// ones, an error if a key or a file is unavailable, or the encoder's error.
pub fn rebuild_group<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    registered: &Registered,
    secret: &impl Secret,
    dir: &Path,
    group: usize,
) -> Result<(), E::Error> {
    let segments = registered.groups().ranges().get(group).cloned();
    let segments = segments.ok_or_else(|| groups_error(GroupsError::Roots))?;
    for segment in segments.clone() {
        let weights = model.segment(segment).map_err(RegisterError::from)?;
        check_segment_weights(&registered.descriptor, segment, &weights)
            .map_err(RegisterError::from)?;
    }
    let rebuilt = MaskedWeights::commit::<S, E>(
        encoder,
        registered,
        model,
        secret,
        segments.clone(),
        &|_| (),
    )?;
    if registered.group_roots().get(group) != Some(&rebuilt.tree.root()) {
        let differs = |&segment: &usize| {
            registered.segment_digest(segment) != rebuilt.digests[segment - segments.start]
        };
        let segment = segments.clone().find(differs).unwrap_or(segments.start);
        return Err(RegisterError::Weights { segment }.into());
    }
    Ok(rebuilt.write(registered, dir, group)?)
}

/// The commitment to one group's masked weights.
struct MaskedWeights {
    first_segment: usize,
    tree: JointTree,
    /// The digest of each segment's parts, or `None` for a segment without weights.
    digests: Vec<Option<Digest>>,
}

impl MaskedWeights {
    fn commit<S: HashSuite, E: WeightEncoder>(
        encoder: &E,
        registered: &Registered,
        model: &dyn WeightSource,
        secret: &impl Secret,
        segments: Range<usize>,
        progress: &dyn Fn(usize),
    ) -> Result<Self, E::Error> {
        let descriptor = &registered.descriptor;
        let code = code_shape(descriptor);
        let has_weights = |segment: &usize| !segment_shapes(descriptor, *segment).is_empty();
        let part_count = segments.clone().filter(has_weights).count();
        let mut builder = JointTreeBuilder::new::<S>(code.log_n(), part_count);
        let mut digests = vec![None; segments.len()];
        for (segment, digest) in segments.clone().zip(&mut digests) {
            if let Some(rows) = masked_rows(registered, model, secret, segment)? {
                let parts = encoder.weight_parts::<S>(EncodeTask::new(rows, code))?;
                *digest = Some(parts.digest());
                builder.push(parts);
            }
            progress(segment + 1);
        }
        Ok(Self {
            first_segment: segments.start,
            tree: builder.finish(),
            digests,
        })
    }

    /// Writes the tree into a model's folder, as that of this group.
    fn write(
        &self,
        registered: &Registered,
        dir: &Path,
        group: usize,
    ) -> Result<(), RegisterError> {
        let written = if registered.is_grouped() {
            GroupTree::prune(&self.tree).write(&group_tree_path(dir, group))
        } else {
            self.tree.write(&weight_tree_path(dir))
        };
        written.map_err(|source| RegisterError::Oracle {
            segment: self.first_segment,
            source,
        })
    }
}

/// Returns the tails and salts that `key` generates, at this registration's lengths.
pub(super) fn masks(registered: &Registered, key: Key) -> Masks {
    let params = registered.opening();
    Masks {
        key,
        tail: params.tail,
        salt: params.salt,
    }
}

/// Returns a segment's weight rows with their masks, or `None` if the segment has no matrices.
pub(crate) fn masked_rows(
    registered: &Registered,
    model: &dyn WeightSource,
    secret: &impl Secret,
    segment: usize,
) -> Result<Option<ByteRows>, RegisterError> {
    let stack = weight_stack(&registered.descriptor, &model.segment(segment)?.matrices);
    let key = secret
        .of_rows(registered, segment)
        .ok_or_else(|| missing_key(segment))?;
    Ok((!stack.bytes.is_empty()).then(|| stack.masked(masks(registered, key))))
}

pub(crate) fn missing_key(segment: usize) -> RegisterError {
    RegisterError::Secret(format!("the key of segment {segment} is not available"))
}

impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
    /// Returns a segment's weight rows with their masks, or `None` if the segment has no matrices.
    fn masked_weight_rows(&self, segment: usize) -> Result<Option<ByteRows>, RegisterError> {
        masked_rows(self.registered, self.model, self.secret, segment)
    }

    /// Opens the commitment to a segment's weights. Returns `None` if the segment has no matrices.
    pub(crate) fn weight_oracle<S: HashSuite>(
        &self,
        segment: usize,
    ) -> Result<Option<RegisteredOracle<B>>, RegisterError> {
        let root = self.registered.weight_root(segment);
        let Some((rows, root)) = self.masked_weight_rows(segment)?.zip(root) else {
            return Ok(None);
        };
        open_rows::<S, B>(
            self.backend,
            rows,
            self.registered,
            self.dir,
            segment,
            &root,
        )
        .map(Some)
    }

    /// Rebuilds a segment's commitment file from untrusted weights. The file is written atomically,
    /// and only if the weights match the registration. With joint trees, a segment has no file, and
    /// its weights are only checked.
    ///
    /// # Errors
    /// Returns [`RegisterError::Weights`] if the weights or the secret do not match the
    /// registration. Also fails if a file cannot be read or written.
    pub fn commit_segment<S: HashSuite>(&self, segment: usize) -> Result<(), RegisterError> {
        self.commit_segment_with::<S, B>(self.backend, segment)
    }

    /// Like [`Self::commit_segment`], with any encoder instead of this prover's backend.
    ///
    /// # Errors
    /// As [`Self::commit_segment`], or the encoder's error.
    pub fn commit_segment_with<S: HashSuite, E: WeightEncoder>(
        &self,
        encoder: &E,
        segment: usize,
    ) -> Result<(), E::Error> {
        let descriptor = &self.registered.descriptor;
        let checked_rows = || {
            check_segment_weights(descriptor, segment, &*self.model.segment(segment)?)?;
            self.masked_weight_rows(segment)
        };
        let rows = checked_rows()?.unwrap_or_else(|| Vec::new().into());
        let codewords = Codewords::Recomputed;
        rebuild_rows::<S, E>(encoder, rows, self.registered, self.dir, codewords, segment)
    }
}

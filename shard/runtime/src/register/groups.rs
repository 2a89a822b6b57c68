//! Commits the weights of an integer model group by group. An interrupted run resumes after its
//! last finished group.

use super::encoder::Encoder;
use super::layout::groups_error;
use crate::Error;
use crate::host::Host;
use crate::models::home::write_atomic;
use obelysk_model::check::Checker;
use obelysk_model::{SegmentWeights, StoredModel, WeightSource as _};
use obelysk_protocol::circuit::encode::encode;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::registration::{
    Codewords, Committer, GroupWeights, RegisterError, group_tree_path,
};
use std::path::{Path, PathBuf};

/// Names the format of checkpoints in their checksum, so that one of another format is ignored.
const CHECKPOINT_CONTEXT: &str = "obelysk group registration checkpoint 1";

/// One group's entries in a registration.
#[derive(Clone, Debug)]
pub struct GroupDigests {
    root: Digest,
    /// The digest of each segment's parts, or `None` for a segment without weights.
    segments: Vec<Option<Digest>>,
}

impl GroupDigests {
    /// Returns the digests of a committed group.
    #[must_use]
    pub fn of(group: &GroupWeights) -> Self {
        Self {
            root: group.tree.root(),
            segments: group.digests.clone(),
        }
    }

    /// Returns the length of the encoding for a group of this many segments.
    #[must_use]
    pub(crate) const fn encoded_len(segments: usize) -> usize {
        size_of::<Digest>() * (1 + segments)
    }

    /// Returns the root and then each segment's digest, which is zero if it has no weights.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let segments = self
            .segments
            .iter()
            .flat_map(|digest| digest.unwrap_or_default());
        self.root.into_iter().chain(segments).collect()
    }

    /// Decodes the digests of a group of this many segments. Returns `None` for another length.
    #[must_use]
    pub fn decode(bytes: &[u8], segments: usize) -> Option<Self> {
        let (root, digests) = bytes.split_first_chunk()?;
        let present = |digest: &Digest| (*digest != Digest::default()).then_some(*digest);
        (bytes.len() == Self::encoded_len(segments)).then(|| Self {
            root: *root,
            segments: digests.as_chunks().0.iter().map(present).collect(),
        })
    }

    /// Replaces a registration's roots by those of its groups.
    ///
    /// # Errors
    /// The groups do not fit the model, or two neighbours have identical weights.
    pub(crate) fn insert(
        all: &[Self],
        groups: &Groups,
        mut model: Registered,
    ) -> Result<Registered, Error> {
        let roots: Vec<Digest> = all.iter().map(|group| group.root).collect();
        let digests: Vec<_> = all
            .iter()
            .flat_map(|group| group.segments.clone())
            .collect();
        model.roots.clone_from(&digests);
        let model = model
            .with_group_roots(groups, &roots)
            .map_err(groups_error)?;
        Ok(model.with_segment_digests(digests))
    }
}

/// The file with one finished group: a checksum, the digests and the tree.
struct Checkpoint {
    path: PathBuf,
    /// Covers the suite, the descriptor and the group's segments.
    key: Digest,
}

impl Checkpoint {
    fn save(&self, digests: &GroupDigests, tree_file: &Path) -> Result<(), Error> {
        let content = [digests.encode(), std::fs::read(tree_file)?].concat();
        let checksum = blake3::keyed_hash(&self.key, &content);
        write_atomic(&self.path, &[&checksum.as_bytes()[..], &content].concat())
    }

    /// Writes the saved tree to `tree_file`. Returns `None` if the group must be committed again.
    fn restore(&self, segments: usize, tree_file: &Path) -> Option<GroupDigests> {
        let saved = std::fs::read(&self.path).ok()?;
        let (checksum, content) = saved.split_first_chunk::<{ size_of::<Digest>() }>()?;
        if blake3::keyed_hash(&self.key, content) != *checksum {
            return None;
        }
        let (digests, tree) = content.split_at_checked(GroupDigests::encoded_len(segments))?;
        write_atomic(tree_file, tree).ok()?;
        GroupDigests::decode(digests, segments)
    }
}

/// A model with public weights that is about to be committed.
pub(crate) struct WeightCommit<'a> {
    pub host: &'a dyn Host,
    pub encoder: &'a Encoder<'a>,
    pub model: &'a StoredModel,
    pub security: SecurityParams,
    pub manifest: Digest,
    /// The folder that receives the trees.
    pub dest: &'a Path,
    /// The file of the checkpoint, to which each group adds an extension. These files must be
    /// removed whenever the weights change.
    pub checkpoint: Option<&'a Path>,
    /// Is called with the number of finished segments.
    pub progress: &'a dyn Fn(usize),
}

impl WeightCommit<'_> {
    /// Commits the weights under the hash suite with this id.
    pub(super) fn run(&self, suite: u8, groups: &Groups) -> Result<Registered, Error> {
        match suite {
            Poseidon252::ID => self.run_with::<Poseidon252>(groups),
            _ => self.run_with::<Blake2s>(groups),
        }
    }

    /// Commits each group to its own tree, with one segment and one tree in memory at a time.
    fn run_with<S: HashSuite>(&self, groups: &Groups) -> Result<Registered, Error> {
        let progress = self.progress;
        let descriptor = self.model.descriptor();
        // This refuses a model that cannot be proved, before its weights are encoded.
        let mut registered = Committer::new(S::ID, self.dest, Codewords::Recomputed).finish_with(
            self.encoder,
            descriptor.clone(),
            &vec![Digest::default(); self.model.segments()],
            self.manifest,
        )?;
        registered.security = self.security;
        let mut checker = Checker::new(descriptor).map_err(RegisterError::from)?;
        let mut check = |segment: usize, weights: &SegmentWeights| {
            progress(segment);
            checker.segment(weights).map_err(RegisterError::from)
        };
        let descriptor_digest = blake3::hash(&encode(descriptor));
        let mut finished = Vec::new();
        let mut restored_count = 0;
        for (index, segments) in groups.ranges().iter().enumerate() {
            let tree_file = group_tree_path(self.dest, index);
            let inputs = format!("{} {descriptor_digest} {segments:?}", S::ID);
            let checkpoint = self.checkpoint.map(|path| Checkpoint {
                path: path.with_extension(index.to_string()),
                key: blake3::derive_key(CHECKPOINT_CONTEXT, inputs.as_bytes()),
            });
            if let Some(checkpoint) = &checkpoint
                && let Some(digests) = checkpoint.restore(segments.len(), &tree_file)
            {
                // The checker takes every segment, in order.
                for segment in segments.clone() {
                    check(segment, &*self.model.segment(segment)?)?;
                }
                finished.push(digests);
                restored_count += 1;
                continue;
            }
            self.host.release_memory();
            let group = GroupWeights::commit::<S, _>(
                self.encoder,
                self.model,
                segments.clone(),
                &mut check,
            )?;
            group.write(self.dest, index)?;
            let digests = GroupDigests::of(&group);
            if let Some(checkpoint) = &checkpoint {
                checkpoint.save(&digests, &tree_file)?;
            }
            finished.push(digests);
        }
        progress(self.model.segments());
        if restored_count > 0 {
            self.host.note(&format!(
                "resumed: {restored_count} of {} groups were committed already",
                groups.count()
            ));
        }
        GroupDigests::insert(&finished, groups, registered)
    }
}

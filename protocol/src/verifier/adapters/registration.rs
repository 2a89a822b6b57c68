//! Converts a [`Registered`] to a [`Registration`], and stores named values in its fields.

use crate::circuit::short_block::ShortBlock;
use crate::circuit::{LayerForm, PublicInput, Segments, segment_count};
use crate::transcript::{Digest, HashSuite};
use crate::verifier::earlier_formats::EarlierFormat;
use crate::verifier::groups::{GROUPS_PROOF_VERSION, Groups, GroupsError};
use crate::verifier::opening::OpeningParams;
use crate::verifier::params::ProofParams;
use crate::verifier::registered::{GROUPS_TRAILER, Registered, SecurityParams};
use crate::verifier::registration::{RegisteredGroup, Registration};
use std::ops::Range;

const JOINT_TREES_BIT: u8 = 0x40;
const STRETCHED_BIT: u8 = 0x80;

impl<'a> From<&'a Registered> for Registration<'a> {
    fn from(model: &'a Registered) -> Self {
        let (roots, digests) = model.roots.split_at(model.segment_roots().len());
        let group_roots = model.group_roots();
        let earlier_format = EarlierFormat::of(model);
        let earlier = earlier_format.as_ref();
        let group = |(index, segments): (usize, &Range<usize>)| RegisteredGroup {
            segments: segments.clone(),
            weight_root: group_roots.get(index).copied(),
        };
        Self {
            descriptor: &model.descriptor,
            groups: model
                .groups()
                .ranges()
                .iter()
                .enumerate()
                .map(group)
                .collect(),
            weight_roots: roots.to_vec(),
            segment_digests: digests.to_vec(),
            params: model.params(),
            tables: model.tables,
            manifest: model.manifest,
            epoch: model.epoch,
            proof_version: earlier.map_or(GROUPS_PROOF_VERSION, EarlierFormat::proof_version),
            trailer: earlier.map_or(Some(GROUPS_TRAILER), EarlierFormat::trailer),
            earlier_format,
        }
    }
}

impl ProofParams {
    /// Converts to the type that a [`Registered`] stores. An invalid `g_seed` becomes
    /// [`Self::MAX_G_SEED`], so that it can neither set a flag nor demand less work.
    #[must_use]
    pub const fn pack(self) -> SecurityParams {
        let mut g_seed = self.g_seed;
        if g_seed > Self::MAX_G_SEED {
            g_seed = Self::MAX_G_SEED;
        }
        if self.has_joint_trees {
            g_seed |= JOINT_TREES_BIT;
        }
        if self.is_stretched {
            g_seed |= STRETCHED_BIT;
        }
        SecurityParams {
            queries: self.queries,
            g_seed,
            g_fold: self.g_fold,
            g_query: self.g_query,
        }
    }
}

impl SecurityParams {
    /// Undoes [`ProofParams::pack`].
    #[must_use]
    pub const fn unpack(self) -> ProofParams {
        ProofParams {
            queries: self.queries,
            g_seed: self.g_seed & !(JOINT_TREES_BIT | STRETCHED_BIT),
            g_fold: self.g_fold,
            g_query: self.g_query,
            is_stretched: self.g_seed & STRETCHED_BIT != 0,
            has_joint_trees: self.g_seed & JOINT_TREES_BIT != 0,
        }
    }

    /// Returns these parameters with [`ProofParams::has_joint_trees`].
    #[must_use]
    pub const fn joint(self) -> Self {
        let mut params = self.unpack();
        params.has_joint_trees = true;
        params.pack()
    }

    /// Returns these parameters with [`ProofParams::is_stretched`].
    #[must_use]
    pub const fn stretched(self) -> Self {
        let mut params = self.unpack();
        params.is_stretched = true;
        params.pack()
    }
}

impl Registered {
    /// Returns the parameters of this model's proofs.
    #[must_use]
    pub const fn params(&self) -> ProofParams {
        self.security.unpack()
    }

    /// Returns this joint registration with a digest for each segment that has weights. It must
    /// already have its roots.
    #[must_use]
    pub fn with_segment_digests(mut self, mut digests: Vec<Option<Digest>>) -> Self {
        let segments = segment_count(&self.descriptor);
        self.roots.resize(segments, None);
        digests.resize(segments, None);
        if digests.iter().any(Option::is_some) {
            self.roots.extend(digests);
        }
        self
    }

    /// Returns the digest of a segment's parts of the joint tree of weights. Provers use it to
    /// check downloads and to assign blame. The id covers it, but no verifier reads it.
    #[must_use]
    pub fn segment_digest(&self, index: usize) -> Option<Digest> {
        let digests = &self.roots[self.segment_roots().len()..];
        digests.get(index).copied().flatten()
    }

    /// Returns each segment's root: [`Self::roots`] without the segment digests that follow them in
    /// a joint registration.
    #[must_use]
    pub fn segment_roots(&self) -> &[Option<Digest>] {
        let segments = segment_count(&self.descriptor);
        match self.roots.get(..segments) {
            Some(roots) if self.is_joint() => roots,
            _ => &self.roots,
        }
    }
}

// Each segment lists the root of the tree that holds its weights, so a group is a run of segments
// with the same root.
impl Registered {
    /// Returns whether the registration has several layer groups, and so proofs of format 4.
    #[must_use]
    pub fn is_grouped(&self) -> bool {
        self.later_group_starts().next().is_some()
    }

    /// Returns the layer groups. A registration of an earlier format has one.
    #[must_use]
    pub fn groups(&self) -> Groups {
        let end = segment_count(&self.descriptor);
        Groups::from_ends(self.later_group_starts().chain([end]))
    }

    /// Returns the first segment of every group but the first. A segment without weights stays in
    /// the group before it.
    fn later_group_starts(&self) -> impl Iterator<Item = usize> {
        let roots = if self.is_joint() {
            self.segment_roots()
        } else {
            &[]
        };
        let mut current = None;
        roots.iter().enumerate().filter_map(move |(segment, root)| {
            let root = root.as_ref()?;
            (current.replace(root)? != root).then_some(segment)
        })
    }

    /// Returns the root of each group's joint tree of weights. Separate trees have none.
    #[must_use]
    pub fn group_roots(&self) -> Vec<Digest> {
        let roots = self.segment_roots().iter().flatten().copied();
        let mut roots: Vec<Digest> = roots.filter(|_| self.is_joint()).collect();
        roots.dedup();
        roots
    }

    /// Returns this registration with these groups. Each group's root replaces the root of every
    /// segment in it that has one. A single group gives proof format 3.
    ///
    /// # Errors
    /// [`GroupsError::Roots`] unless the groups cover the model, each starts with a segment that has
    /// weights, and neighbours have different roots.
    pub fn with_group_roots(
        mut self,
        groups: &Groups,
        roots: &[Digest],
    ) -> Result<Self, GroupsError> {
        self.security = self.security.joint();
        for (range, &root) in groups.ranges().iter().zip(roots) {
            let members = self
                .roots
                .get_mut(range.clone())
                .ok_or(GroupsError::Roots)?;
            members
                .iter_mut()
                .flatten()
                .for_each(|member| *member = root);
        }
        let is_valid = self.groups() == *groups && self.group_roots() == roots;
        is_valid.then_some(self).ok_or(GroupsError::Roots)
    }

    /// Like [`Self::with_group_roots`], with roots that commit to nothing. The result serves to
    /// compute sizes, costs and security levels before any weights are committed.
    ///
    /// # Errors
    /// As [`Self::with_group_roots`].
    pub fn with_blank_groups(self, groups: &Groups) -> Result<Self, GroupsError> {
        let blank_root = |group: u32| {
            let mut root = Digest::default();
            root[8..12].copy_from_slice(&group.to_le_bytes());
            root
        };
        let roots: Vec<Digest> = (1..).take(groups.count()).map(blank_root).collect();
        self.with_group_roots(groups, &roots)
    }
}

impl Registered {
    /// Computes the model id under hash suite `S`.
    #[must_use]
    pub fn model_id<S: HashSuite>(&self) -> Digest {
        Registration::from(self).model_id::<S>()
    }

    /// Computes the model id under [`Self::suite`].
    #[must_use]
    pub fn id(&self) -> Digest {
        Registration::from(self).id()
    }

    /// Returns the canonical encoding.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        Registration::from(self).write()
    }

    /// Returns the segments of a proof of this input.
    #[must_use]
    pub fn segments(&self, input: &PublicInput) -> Segments {
        Segments::new(&self.descriptor, input.tokens())
    }

    /// Returns the maximum number of tokens in one proof.
    #[must_use]
    pub fn max_tokens(&self) -> usize {
        Registration::from(self).max_tokens()
    }

    /// Like [`Self::max_tokens`], for a text that may need a continued proof.
    #[doc(hidden)]
    #[must_use]
    pub fn max_text_tokens(&self) -> usize {
        let is_fine = (self.descriptor.int16()).is_some_and(|model| model.has_fine_attention());
        // A hybrid has no passes, so its links go further even with standard attention.
        let needs_links = is_fine || self.descriptor.is_hybrid();
        if needs_links && self.is_grouped() && self.tables.is_none() {
            self.descriptor.max_continued_tokens()
        } else {
            self.max_tokens()
        }
    }

    /// Returns the opening parameters, which are the same for every segment.
    #[must_use]
    pub fn opening(&self) -> OpeningParams {
        self.params()
            .opening(&self.descriptor, self.epoch.is_some())
    }

    /// Returns the format number in the header of this registration's proofs.
    #[must_use]
    pub fn proof_version(&self) -> u32 {
        Registration::from(self).proof_version()
    }

    /// Returns the number of value roots in the header of a proof without passes.
    #[must_use]
    pub fn value_root_count(&self) -> usize {
        Registration::from(self).value_root_count(Segments::new(&self.descriptor, 1))
    }

    /// Returns the form of the layers in a proof of `tokens` tokens.
    #[must_use]
    pub fn layer_form(&self, tokens: usize) -> LayerForm {
        Registration::from(self).layer_form(tokens)
    }

    /// Returns the short last block of a proof of `tokens` tokens, if it has one.
    #[must_use]
    pub fn short_block(&self, tokens: usize) -> Option<ShortBlock> {
        Registration::from(self).short_block(tokens)
    }
}

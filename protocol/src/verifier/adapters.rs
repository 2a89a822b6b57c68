//! Converts between named values and the released structs that store them. These structs have only
//! public fields, so a new field would break every program that builds one. No other file knows
//! where the values are stored:
//!
//! | Value | Stored in |
//! |---|---|
//! | [`ProofParams::is_stretched`], [`ProofParams::has_joint_trees`] | the two top bits of [`SecurityParams::g_seed`] |
//! | [`Registered::segment_digest`] | [`Registered::roots`], after the roots |
//! | [`BatchedPads::sigma`] | [`PadsProof::line`], after the points of the lines |
//! | a layer group's opening | the [`SegmentProof`] of the group's last span |

use super::hiding::{BatchedPads, PadsProof};
use super::opening::CombinedProof;
use super::params::ProofParams;
use super::proof::{Proof, SegmentProof};
use super::registered::{Registered, SecurityParams};
use crate::circuit::segment_count;
use crate::transcript::Digest;

const JOINT_TREES_BIT: u8 = 0x40;
const STRETCHED_BIT: u8 = 0x80;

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

impl BatchedPads {
    /// Converts to the type that a [`SegmentProof`] stores. Like the proof's bytes, it has the
    /// points of the lines and σ in one list.
    #[must_use]
    pub fn into_stored(mut self) -> PadsProof {
        self.line.masked.push(self.sigma);
        PadsProof {
            inverse: self.inverse,
            line: self.line,
        }
    }

    /// Undoes [`Self::into_stored`]. Returns `None` if the list is empty.
    #[must_use]
    pub fn from_stored(mut stored: PadsProof) -> Option<Self> {
        let sigma = stored.line.masked.pop()?;
        Some(Self::new(stored, sigma))
    }
}

impl Proof {
    /// Stores the opening of the group whose spans were added last.
    pub(super) fn end_group(&mut self, opening: Option<CombinedProof>) {
        match self.segments.last_mut() {
            Some(last) if self.header.is_grouped() => last.opening.combined = opening,
            _ => self.opening = opening,
        }
    }
}

impl SegmentProof {
    /// Removes the opening of a layer group, if this is the group's last span.
    pub(super) fn take_group_opening(&mut self) -> Option<CombinedProof> {
        self.opening.combined.take()
    }
}

//! Marks a registration as joint, and derives the rules that follow for its proofs.

use super::{JOINT_PROOF_VERSION, TreeLayout};
use crate::PROTOCOL_VERSION;
use crate::circuit::segment::Circuit;
use crate::circuit::{Segments, segment_count};
use crate::transcript::Digest;
use crate::verifier::error::VerifyError;
use crate::verifier::groups::GROUPS_PROOF_VERSION;
use crate::verifier::mode::Mode;
use crate::verifier::opening::query_bits;
use crate::verifier::registered::{Registered, SecurityParams};
use crate::verifier::soundness::{fork_grinding, lookup_bits};
use crate::verifier::stretching::STRETCH_BIT;

/// The bit of [`SecurityParams::g_seed`] that marks a joint registration, because a released struct
/// cannot gain a field. Nobody can grind 64 bits, so no provable registration had it.
pub(in crate::verifier) const JOINT_BIT: u8 = 0x40;

impl SecurityParams {
    /// Returns these parameters for a registration with joint trees. Assigning to `g_seed`
    /// afterwards removes the mark.
    #[must_use]
    pub const fn joint(mut self) -> Self {
        self.g_seed |= JOINT_BIT;
        self
    }

    /// Returns whether these are the parameters of a registration with joint trees.
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.g_seed & JOINT_BIT != 0
    }

    /// Returns `g_seed` without the marks of stretching and joint trees.
    #[must_use]
    pub const fn seed_bits(&self) -> u8 {
        self.g_seed & !(STRETCH_BIT | JOINT_BIT)
    }
}

impl Registered {
    /// Returns this registration with joint trees. `root` replaces the root of every segment that
    /// has one.
    #[must_use]
    pub fn with_joint_root(mut self, root: Digest) -> Self {
        self.security = self.security.joint();
        let segments = self.segment_roots().len();
        for segment_root in self.roots[..segments].iter_mut().flatten() {
            *segment_root = root;
        }
        self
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

    /// Returns whether segments share trees: all of them, or those of each [group](Self::groups).
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.security.is_joint()
    }

    /// Returns the root of the joint tree of all weights, if there is one.
    #[must_use]
    pub fn joint_root(&self) -> Option<Digest> {
        let first = self.segment_roots().iter().flatten().next();
        first
            .copied()
            .filter(|_| self.is_joint() && !self.is_grouped())
    }

    /// Returns whether every segment of a proof in this mode has its own opening.
    #[must_use]
    pub fn opens_each(&self, mode: Mode) -> bool {
        mode.opens_each() && !self.is_joint()
    }

    /// Returns the mode to prove in when the user names none.
    #[must_use]
    pub const fn default_mode(&self) -> Mode {
        if self.is_joint() {
            Mode::Aggregated
        } else {
            Mode::Forked
        }
    }

    /// Returns the format number in the header of this registration's proofs.
    #[must_use]
    pub fn proof_version(&self) -> u32 {
        if self.is_grouped() {
            GROUPS_PROOF_VERSION
        } else if self.is_joint() {
            JOINT_PROOF_VERSION
        } else {
            PROTOCOL_VERSION
        }
    }

    /// Returns the number of value roots in the header of a proof without passes.
    #[must_use]
    pub fn value_root_count(&self) -> usize {
        self.value_roots_of(Segments::new(&self.descriptor, 1))
    }

    /// Returns the number of value roots in the header of a proof with these segments.
    pub(crate) fn value_roots_of(&self, segments: Segments) -> usize {
        if self.is_joint() {
            self.groups().count()
        } else {
            segments.count()
        }
    }

    /// Returns how the oracles of an opening are assigned to trees.
    #[must_use]
    pub const fn tree_layout(&self) -> TreeLayout<'static> {
        if self.is_joint() {
            TreeLayout::Joint {
                tables: self.tables,
            }
        } else {
            TreeLayout::Separate
        }
    }

    /// Like [`Self::tree_layout`], for a proof with these segments.
    #[must_use]
    pub const fn tree_layout_for(&self, segments: Segments) -> TreeLayout<'static> {
        if self.is_joint() && segments.passes() > 1 {
            TreeLayout::JointWithPasses(segments)
        } else {
            self.tree_layout()
        }
    }

    /// Returns whether no joint tree of weights has the root of the function tables.
    pub(in crate::verifier) fn has_consistent_roots(&self) -> bool {
        self.tables
            .is_none_or(|tables| !self.group_roots().contains(&tables))
    }
}

/// Checks that the trees of a group have different roots, by which its opening tells them apart.
pub(in crate::verifier) fn check_roots(
    model: &Registered,
    weights: Digest,
    values: Digest,
) -> Result<(), VerifyError> {
    let reason = if model.tables == Some(weights) {
        "the weights have the root of the function tables: register the model again"
    } else if [Some(weights), model.tables].contains(&Some(values)) {
        "the root of the values is a root of the registration"
    } else {
        return Ok(());
    };
    Err(VerifyError::Input(reason.to_owned()))
}

/// Rejects a segment whose lookups would be the weakest link only because of mode 0. With joint
/// trees, a fork ends in the nonce of a row challenge, so the next fork can be redrawn for less
/// work than the seed.
///
/// # Errors
/// [`VerifyError::Input`] for such a segment.
pub fn check_sequential(
    model: &Registered,
    mode: Mode,
    circuit: &Circuit,
) -> Result<(), VerifyError> {
    if !model.is_joint() || mode != Mode::Sequential {
        return Ok(());
    }
    let lookups = |mode| lookup_bits(circuit) + f64::from(fork_grinding(model, mode, circuit));
    let (_, bits, grinding) = query_bits(&model.opening());
    let level = (bits + f64::from(grinding)).min(lookups(Mode::Forked));
    if lookups(mode) >= level.floor() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "mode 0 cannot reach the registered security level for this many tokens: use mode 2"
            .to_owned(),
    ))
}

//! Builds and recognises the registrations of models without layer groups.

use super::mode::Mode;
use crate::PROTOCOL_VERSION;
use crate::circuit::descriptor::Descriptor;
use crate::circuit::{Segments, segment_count};
use crate::transcript::Digest;
use crate::verifier::bytes::Reader;
use crate::verifier::joint::TreeLayout;
use crate::verifier::proof::Header;
use crate::verifier::registered::Registered;
use std::ops::Range;

/// The format number in the header of a proof for a joint registration. Transcripts still absorb
/// [`crate::PROTOCOL_VERSION`], together with the registration that determines the format.
pub(crate) const JOINT_PROOF_VERSION: u32 = 3;
/// The last bytes of a registration of format 3. They follow its segment digests.
pub(in crate::verifier) const JOINT_TRAILER: [u8; 4] = *b"JNT1";

/// The trees of a registration without layer groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ungrouped {
    is_joint: bool,
}

impl Ungrouped {
    /// Returns whether all segments share their trees (format 3), or each has its own (format 2).
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.is_joint
    }

    pub(in crate::verifier) const fn proof_version(&self) -> u32 {
        if self.is_joint {
            JOINT_PROOF_VERSION
        } else {
            PROTOCOL_VERSION
        }
    }

    pub(in crate::verifier) fn value_root_count(&self, segments: Segments) -> usize {
        if self.is_joint { 1 } else { segments.count() }
    }

    pub(in crate::verifier) fn trailer(&self) -> Option<[u8; 4]> {
        self.is_joint.then_some(JOINT_TRAILER)
    }
}

/// Returns how the oracles of a proof of format 3 are assigned to trees.
pub(super) const fn joint_layout(
    tables: Option<Digest>,
    segments: Segments,
) -> TreeLayout<'static> {
    if segments.passes() > 1 {
        TreeLayout::JointWithPasses(segments)
    } else {
        TreeLayout::Joint { tables }
    }
}

impl Registered {
    /// Returns the format of a registration without layer groups.
    #[must_use]
    pub fn ungrouped(&self) -> Option<Ungrouped> {
        let is_joint = self.is_joint();
        (!self.is_grouped()).then_some(Ungrouped { is_joint })
    }

    /// Returns whether segments share trees: all of them, or those of each [group](Self::groups).
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.security.has_joint_trees
    }

    /// Returns the registered segments of each work item: a layer group, or else a single segment.
    #[must_use]
    pub fn item_segments(&self) -> Vec<Range<usize>> {
        if self.is_grouped() {
            return self.groups().ranges().to_vec();
        }
        let segments = 0..segment_count(&self.descriptor);
        segments.map(|segment| segment..segment + 1).collect()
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

    /// Returns this registration with joint trees. `root` replaces the root of every segment that
    /// has one.
    #[must_use]
    pub fn with_joint_root(mut self, root: Digest) -> Self {
        self.security = self.security.joint();
        for segment_root in self.roots.iter_mut().flatten() {
            *segment_root = root;
        }
        self
    }

    /// Returns the root of the joint tree of all weights, if there is one.
    #[must_use]
    pub fn joint_root(&self) -> Option<Digest> {
        let first = self.roots.iter().flatten().next();
        first
            .copied()
            .filter(|_| self.is_joint() && !self.is_grouped())
    }

    /// Returns whether every segment of a proof in this mode has its own opening.
    #[must_use]
    pub fn opens_each(&self, mode: Mode) -> bool {
        mode.opens_each() && !self.is_joint()
    }

    /// Like [`Self::tree_layout`], for a proof with these segments.
    #[must_use]
    pub const fn tree_layout_for(&self, segments: Segments) -> TreeLayout<'static> {
        if self.is_joint() {
            joint_layout(self.tables, segments)
        } else {
            TreeLayout::Separate
        }
    }

    /// Returns this registration in the earlier form that predates sampling support, which has a
    /// different id.
    ///
    /// Returns `None` if there is no earlier form, or if the descriptor has optional sections: the
    /// earlier form would then have different circuits, and its proofs must not be accepted for
    /// this registration.
    #[must_use]
    pub fn former(&self) -> Option<Self> {
        if !self.descriptor.sections().is_empty() {
            return None;
        }
        let mut former = self.clone();
        match &mut former.descriptor {
            Descriptor::Int16(model) if !model.hidden_weights => {
                // The earlier form lacks the number of fractional bits of a logit, which sampling
                // needs.
                model.head.fraction.take().map(|_| former)
            }
            _ => None,
        }
    }
}

/// Returns the earlier form of a registration, which predates sampling support, if the proof's
/// header names that form's id. The proof is not verified.
///
/// Both forms commit to the same weights and compute the same function, so trust in one id carries
/// over to its earlier form.
#[must_use]
pub fn former_registration(model: &Registered, proof: &[u8]) -> Option<Registered> {
    let header = Header::read(&mut Reader::new(proof)).ok()?;
    model
        .former()
        .filter(|former| former.id() == header.model_id)
}

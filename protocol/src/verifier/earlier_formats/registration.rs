//! Builds and recognises the registrations of earlier formats.

use crate::circuit::Segments;
use crate::circuit::descriptor::Descriptor;
use crate::transcript::Digest;
use crate::verifier::joint::TreeLayout;
use crate::verifier::mode::Mode;
use crate::verifier::registered::Registered;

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

    /// Like [`Self::tree_layout`], for a proof with these segments.
    #[must_use]
    pub const fn tree_layout_for(&self, segments: Segments) -> TreeLayout<'static> {
        if self.is_joint() && segments.passes() > 1 {
            TreeLayout::JointWithPasses(segments)
        } else {
            self.tree_layout()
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
            Descriptor::Language(model) if !model.hidden_weights => {
                // The earlier form lacks the number of fractional bits of a logit, which sampling
                // needs.
                model.head.fraction.take().map(|_| former)
            }
            _ => None,
        }
    }
}

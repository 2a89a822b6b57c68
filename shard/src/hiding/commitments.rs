//! Collects the commitments to all witnesses of one proof with hidden weights.

use super::MaskedSegment;
use crate::job::Backend;
use crate::kernels::CodeShape;
use crate::prover::joint_tree::{JointTree, JointTreeBuilder};
use crate::registration::code_shape;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::registered::Registered;

/// Receives the committed segments in order. Those that exceed its memory budget are dropped, and
/// must later be recomputed from the same keys.
pub struct CommitmentsBuilder<B: Backend> {
    code: CodeShape,
    cached: Vec<Option<MaskedSegment<B>>>,
    roots: Vec<Digest>,
    /// The joint tree of values, if the registration is joint.
    value_tree: Option<JointTreeBuilder>,
    committed_bytes: usize,
    memory_budget: usize,
}

/// The commitments to the witnesses of all segments.
pub struct Commitments<B: Backend> {
    /// The segments that fit into the memory budget.
    pub(super) cached: Vec<Option<MaskedSegment<B>>>,
    /// The root of each segment's tree, or only that of the joint tree.
    pub(super) roots: Vec<Digest>,
    pub(super) value_tree: Option<JointTree>,
}

impl<B: Backend> CommitmentsBuilder<B> {
    /// Starts a proof that retains at most `memory_budget` bytes of witnesses.
    #[must_use]
    pub fn new<S: HashSuite>(registered: &Registered, memory_budget: usize) -> Self {
        let code = code_shape(&registered.descriptor);
        let segments = segment_count(&registered.descriptor);
        let value_tree = || JointTreeBuilder::new::<S>(code.log_n(), segments);
        Self {
            code,
            cached: Vec::with_capacity(segments),
            roots: Vec::new(),
            value_tree: registered.is_joint().then(value_tree),
            committed_bytes: 0,
            memory_budget,
        }
    }

    /// Adds the next segment.
    pub fn push<S: HashSuite>(&mut self, backend: &B, segment: MaskedSegment<B>) {
        match &mut self.value_tree {
            Some(tree) => tree.push(segment.values.leaf_parts::<S>(backend)),
            None => self.roots.push(segment.root()),
        }
        self.committed_bytes += segment.bytes(self.code);
        let fits = self.committed_bytes <= self.memory_budget;
        self.cached.push(fits.then_some(segment));
    }

    /// Completes the commitments.
    ///
    /// # Panics
    /// If a segment of a joint tree is missing.
    #[must_use]
    pub fn finish(mut self) -> Commitments<B> {
        let value_tree = self.value_tree.map(JointTreeBuilder::finish);
        self.roots.extend(value_tree.as_ref().map(JointTree::root));
        Commitments {
            cached: self.cached,
            roots: self.roots,
            value_tree,
        }
    }
}

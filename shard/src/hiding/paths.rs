//! Adds the multiproofs of joint trees to the opened symbols of masked oracles.

use crate::job::JobError;
use crate::prover::group_tree::{GroupTree, QueryPositions};
use crate::prover::joint_tree::{TreePaths, attach_paths};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::opening::TreeOpening;
use obelysk_protocol::verifier::registered::Registered;

/// The oracles of one opening. Hidden layers are never merged, so each is one part of its tree.
pub(crate) struct OpenedOracles<'a> {
    pub registered: &'a Registered,
    pub positions: &'a QueryPositions,
    /// The root of each oracle's tree.
    pub roots: Vec<Digest>,
    /// The symbols of each oracle, at the wide positions.
    pub openings: Vec<TreeOpening<M31>>,
}

impl OpenedOracles<'_> {
    /// Returns the openings with the paths of trees that have all nodes above the queries.
    pub(crate) fn in_whole_trees<S: HashSuite>(
        mut self,
        trees: &[&impl TreePaths],
    ) -> Result<Vec<TreeOpening<M31>>, JobError> {
        attach_paths::<S>(
            &self.registered.opening(),
            self.registered.tree_layout(),
            trees,
            &self.roots,
            self.positions.queried(),
            &mut self.openings,
        )
        .map_err(|mismatch| {
            JobError::Opening(format!(
                "opened symbols do not match their joint tree ({}): check the model's folder with \
                 `obelysk model check`",
                mismatch.source
            ))
        })?;
        Ok(self.openings)
    }

    /// Like [`Self::in_whole_trees`], for trees without their lowest levels. Only the queried
    /// symbols remain: the others would use up the tails.
    pub(crate) fn in_group_trees<S: HashSuite>(
        mut self,
        trees: &[GroupTree],
    ) -> Result<Vec<TreeOpening<M31>>, JobError> {
        let params = self.registered.opening();
        let layout = self.registered.tree_layout();
        let positions = self.positions;
        let mut openings: Vec<_> = self.openings.iter_mut().collect();
        let restored: Vec<_> = trees
            .iter()
            .map(|tree| tree.restore::<S>(&params, layout, &self.roots, positions, &mut openings))
            .collect();
        self.in_whole_trees::<S>(&restored.iter().collect::<Vec<_>>())
    }
}

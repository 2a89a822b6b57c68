//! The steps that a node adds for a registration with joint trees; see [`crate::joint_trees`].

use super::item::DecodedItem;
use crate::engine::EngineError;
use crate::joint_trees::{JobChallenge, SegmentValues, Tree, WeightPaths};
use crate::prover_engine::ProverEngine;
use crate::prover_engine::errors::{check_root, job_error};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_shard::job::{Backend, Committed};
use obelysk_shard::registration::{EncodeTask, WeightEncoder as _, code_shape, weight_stack};
use std::sync::Arc;

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Returns the segment's encoded values and their digest, which is cached for later items.
    pub(super) fn encode_values(
        &self,
        item: &DecodedItem<'_, S, B>,
        committed: &Committed<B>,
    ) -> (Vec<u8>, Digest) {
        let params = item.model.registered.opening();
        let values = SegmentValues::encode::<S, B>(self.backend(), &params, committed);
        let digest = blake3::hash(&values).into();
        self.caches
            .segments
            .value_digests
            .insert(item.cache_key, Arc::new(digest), 1);
        (values, digest)
    }

    /// Returns the segment's values as a part of the challenge's tree, after checking that they are
    /// the ones from which the coordinator built it.
    pub(super) fn values_in_joint_tree(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge: &JobChallenge,
    ) -> Result<Arc<Committed<B>>, EngineError> {
        let committed = self.get_or_commit(item)?;
        let digest = match self.caches.segments.value_digests.get(&item.cache_key) {
            Some(digest) => *digest,
            None => self.encode_values(item, &committed).1,
        };
        check_root(challenge.commit_root(item.segment), digest)?;
        let root = challenge.value_root(item.segment).unwrap_or_default();
        if committed.root() == root {
            return Ok(committed);
        }
        self.caches.segments.committed.remove(&item.cache_key);
        let mut committed = Arc::into_inner(committed).map_or_else(|| self.commit(item), Ok)?;
        committed.set_tree_root(root);
        let committed = Arc::new(committed);
        self.caches
            .segments
            .committed
            .insert(item.cache_key, committed.clone(), committed.bytes());
        Ok(committed)
    }

    /// Returns the Merkle paths of the queried positions in the tree of weights, which only segment
    /// 0 sends. The node verifies them first: the coordinator would quarantine it for wrong paths,
    /// even if they came from a damaged file.
    pub(super) fn weight_paths(
        item: &DecodedItem<'_, S, B>,
        positions: &[usize],
    ) -> Result<WeightPaths, EngineError> {
        if item.segment > 0 {
            return Ok(WeightPaths::default());
        }
        let tree = item.model.weight_tree().map_err(|e| job_error(e.into()))?;
        let paths = WeightPaths::open(&tree, positions);
        match paths.verify::<S>(&item.model.registered, positions) {
            Ok(_) => Ok(paths),
            Err(_) => Err(EngineError::Model(
                "its tree of weights is damaged: fetch or register the model again".to_owned(),
            )),
        }
    }

    /// Returns everything that the segment contributed to a joint tree.
    pub(super) fn audited_data(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge: &[u8],
        tree: Tree,
    ) -> Result<Vec<u8>, EngineError> {
        if tree == Tree::Values {
            let (_, committed) = self.statement_and_values(item, challenge)?;
            return Ok(self.encode_values(item, &committed).0);
        }
        let registered = &item.model.registered;
        let segment = registered.segments(&item.input).registered(item.segment);
        let Some(digest) = registered.segment_digest(segment) else {
            return Ok(Vec::new());
        };
        let weights = item.model.model.segment(segment);
        let weights = weights.map_err(|e| job_error(e.into()))?;
        let stack = weight_stack(&registered.descriptor, &weights.matrices);
        let task = EncodeTask::new(stack, code_shape(&registered.descriptor));
        let parts = self.backend().weight_parts::<S>(task);
        let parts = parts.map_err(|e| job_error(e.into()))?;
        if parts.digest() != digest {
            return Err(EngineError::Model(format!(
                "the weights of segment {segment} are not the registered ones: fetch or register \
                 the model again"
            )));
        }
        Ok(parts.to_bytes())
    }
}

//! Builds a proof's joint tree of values from the segments' commits, checks the symbols that nodes
//! open in the joint trees, and audits the segments when those symbols do not hash to a root.
//! [`obelysk_node::joint_trees`] describes the blobs.

use std::sync::Arc;

use obelysk_node::aggregated_bytes::{AggregatedStep, read_part};
use obelysk_node::engine::{CheckError, LoadPart, Verdict};
use obelysk_node::job_bytes::JobBytesError;
use obelysk_node::joint_trees::{
    JobChallenge, SegmentValues, Tree, WeightPaths, decode_weight_parts, split_commit,
};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::VerifiedFork;
use obelysk_protocol::verifier::joint;
use obelysk_protocol::verifier::opening::{ReducedOracle, TreeOpening};
use obelysk_shard::job::Backend;
use obelysk_shard::prover::aggregate::checks::{combine_opened_symbols, verify_weighted_symbols};
use obelysk_shard::prover::joint_tree::{JointTree, JointTreeBuilder};

use super::aggregated::{into_openings, oracle_rows, require};
use crate::ProofChecker;
use crate::error::{reject, results_error};
use crate::job::Job;

/// A segment's part in the last step of the aggregated opening.
pub(super) struct Answers {
    /// The digest of the segment's previous part.
    pub(super) previous: Digest,
    /// One opening per oracle.
    openings: Vec<TreeOpening<M31>>,
    weight_paths: WeightPaths,
}

/// The outcome of combining all segments' answers.
pub(super) enum OpenedTrees {
    /// The openings of all oracles, as the proof has them.
    Valid(Vec<TreeOpening<M31>>),
    /// The symbols do not hash to this tree's root.
    Mismatch(Tree),
}

/// Returns the joint tree that contains an oracle, or `None` for the function tables.
fn tree_of(job: &Job, oracle: &ReducedOracle) -> Option<Tree> {
    match Some(oracle.root) {
        root if root == job.model.tables => None,
        root if root == job.model.joint_root() => Some(Tree::Weights),
        _ => Some(Tree::Values),
    }
}

/// Returns an oracle's parts of its tree's leaves at the opened positions.
fn opened_parts<S: HashSuite>(
    job: &Job,
    oracle: &ReducedOracle,
    opening: &TreeOpening<M31>,
) -> Vec<Digest> {
    let rows = oracle.residual.coefficients.len();
    joint::parts::<S>(&job.model.opening(), rows, &opening.symbols)
}

impl Answers {
    pub(super) fn read(job: &Job, fork: &VerifiedFork, part: &[u8]) -> Result<Self, JobBytesError> {
        let (part, weight_paths) = WeightPaths::split_from(part)?;
        let step = (AggregatedStep::Answers, &job.model.opening());
        let (previous, payload) = read_part(part, step, &oracle_rows(fork))?;
        Ok(Self {
            previous,
            openings: into_openings(payload),
            weight_paths,
        })
    }

    /// Checks what needs no other segment, and returns the segment's symbols at each position,
    /// combined with the coefficients `theta`.
    pub(super) fn weighted_symbols<S: HashSuite>(
        &self,
        job: &Job,
        segment: usize,
        oracles: &[ReducedOracle],
        theta: &[QM31],
        positions: &[usize],
    ) -> Result<Vec<QM31>, Verdict> {
        let symbols = combine_opened_symbols(oracles, theta, positions, &self.openings)
            .ok_or_else(|| reject("the opened symbols do not fit the segment's oracles"))?;
        let params = job.model.opening();
        for (index, (oracle, opening)) in oracles.iter().zip(&self.openings).enumerate() {
            if tree_of(job, oracle).is_some() {
                require(opening.nodes.is_empty(), "an oracle has paths of its own")?;
                continue;
            }
            let (tables, opening) = (&oracles[index..=index], &self.openings[index..=index]);
            verify_weighted_symbols::<S>(&params, tables, theta, positions, opening)
                .map_err(|(_, error)| reject(format!("function tables: {error}")))?;
        }
        if segment == 0 {
            self.weight_paths
                .verify::<S>(&job.model, positions)
                .map_err(|error| reject(format!("the paths in the tree of weights: {error}")))?;
        } else {
            require(self.weight_paths.is_empty(), "only segment 0 sends paths")?;
        }
        Ok(symbols)
    }
}

/// One segment's response to an audit, and the answers that it must confirm.
pub(super) struct Audit<'a> {
    pub(super) tree: Tree,
    pub(super) segment: usize,
    pub(super) challenge: &'a [u8],
    pub(super) positions: &'a [usize],
    /// The segment's accepted part of the step before the audit.
    pub(super) answers: &'a [u8],
    /// Everything that the segment contributed to the tree.
    pub(super) data: &'a [u8],
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Builds the tree of values, with one commit in memory at a time, and caches it.
    pub(super) fn build_value_tree(
        &self,
        job: &Job,
        load_commit: &LoadPart<'_>,
    ) -> Result<Arc<JointTree>, CheckError> {
        let params = job.model.opening();
        let mut builder = JointTreeBuilder::new::<S>(params.log_n(), job.segment_count());
        for segment in 0..job.segment_count() {
            let blob = load_commit(segment)?;
            let values = split_commit(&job.model, &blob, job.output_channels(segment))
                .and_then(|(_, values)| SegmentValues::decode(values, &params))
                .map_err(results_error)?;
            builder.push(values.leaf_parts::<S, B>(&self.backend, &params));
        }
        let tree = Arc::new(builder.finish());
        let bytes = JointTree::file_bytes(params.log_n()) as usize;
        self.segment_caches
            .value_trees
            .insert(tree.root(), tree.clone(), bytes);
        Ok(tree)
    }

    /// Checks all segments' answers against the joint trees, and attaches the trees' multiproofs.
    /// The tree of values is built again if it was evicted, or built by an earlier leader.
    pub(super) fn open_joint_trees(
        &self,
        job: &Job,
        forks: &[Arc<VerifiedFork>],
        positions: &[usize],
        load_part: &LoadPart<'_>,
        load_commit: &LoadPart<'_>,
    ) -> Result<OpenedTrees, CheckError> {
        let mut openings = Vec::new();
        let mut weight_nodes = Vec::new();
        for (segment, fork) in forks.iter().enumerate() {
            let answers = Answers::read(job, fork, &load_part(segment)?).map_err(results_error)?;
            if segment == 0 {
                let nodes = answers.weight_paths.verify::<S>(&job.model, positions);
                weight_nodes = nodes.map_err(results_error)?.to_vec();
            }
            openings.extend(answers.openings);
        }
        let oracles: Vec<&ReducedOracle> = forks.iter().flat_map(|fork| &*fork.reduced).collect();
        // The passes of a layer open the same weights, and the proof has them once.
        let layout = job.model.tree_layout_for(job.segments());
        for index in 0..openings.len() {
            if let Some(first) = layout.earlier_pass(index)
                && std::mem::take(&mut openings[index]).symbols != openings[first].symbols
            {
                return Ok(OpenedTrees::Mismatch(Tree::Weights));
            }
        }
        let members = |tree: Option<Tree>| -> Vec<usize> {
            let is_member = |index: &usize| {
                tree_of(job, oracles[*index]) == tree && layout.earlier_pass(*index).is_none()
            };
            (0..oracles.len()).filter(is_member).collect()
        };
        for tree in [Tree::Weights, Tree::Values] {
            let members = members(Some(tree));
            let Some(&first) = members.first() else {
                continue;
            };
            let root = &oracles[first].root;
            let nodes = match (tree, self.segment_caches.value_trees.get(root)) {
                (Tree::Weights, _) => std::mem::take(&mut weight_nodes),
                (Tree::Values, Some(cached)) => cached.paths(positions),
                (Tree::Values, None) => self.build_value_tree(job, load_commit)?.paths(positions),
            };
            let parts: Vec<Vec<Digest>> = members
                .iter()
                .map(|&index| opened_parts::<S>(job, oracles[index], &openings[index]))
                .collect();
            let params = job.model.opening();
            if joint::verify_tree::<S>(&params, root, positions, &parts, &nodes).is_err() {
                return Ok(OpenedTrees::Mismatch(tree));
            }
            openings[first].nodes = nodes;
        }
        // Every segment opens the same function tables, and the proof has them once.
        for index in members(None).into_iter().skip(1) {
            openings[index] = TreeOpening::default();
        }
        for index in members(Some(Tree::Values)).into_iter().take(1) {
            self.segment_caches.value_trees.remove(&oracles[index].root);
        }
        Ok(OpenedTrees::Valid(openings))
    }

    /// Checks that a segment's data are those in the audited tree, and that its answers are their
    /// symbols.
    pub(super) fn check_audit(
        &self,
        job: &Job,
        fork: &VerifiedFork,
        audit: &Audit<'_>,
    ) -> Result<(), Verdict> {
        let params = job.model.opening();
        let answers = Answers::read(job, fork, audit.answers).map_err(reject)?;
        let mut oracles = fork.reduced.iter().zip(&answers.openings);
        let Some((oracle, opening)) =
            oracles.find(|(oracle, _)| tree_of(job, oracle) == Some(audit.tree))
        else {
            return require(audit.data.is_empty(), "the segment has no weights");
        };
        let (name, expected_digest) = match audit.tree {
            Tree::Weights => (
                "weights",
                job.model
                    .segment_digest(job.segments().registered(audit.segment)),
            ),
            Tree::Values => {
                let challenge =
                    JobChallenge::decode(audit.challenge, &job.model, job.segment_count());
                (
                    "values",
                    challenge.map_err(reject)?.commit_root(audit.segment),
                )
            }
        };
        // Without a digest nothing can be decided, and the job fails after the audit.
        let Some(expected_digest) = expected_digest else {
            return Ok(());
        };
        require(
            *blake3::hash(audit.data).as_bytes() == expected_digest,
            &format!("the audited {name} are not the committed ones"),
        )?;
        let parts = match audit.tree {
            Tree::Weights => {
                decode_weight_parts(audit.data, &params, oracle.residual.coefficients.len())
            }
            Tree::Values => SegmentValues::decode(audit.data, &params)
                .ok()
                .map(|values| values.leaf_parts::<S, B>(&self.backend, &params)),
        };
        // The digest is right, so no node is at fault for data that cannot be decoded.
        let Some(parts) = parts else {
            return Ok(());
        };
        let committed = audit.positions.iter().map(|&at| parts.part::<S>(at));
        require(
            committed.eq(opened_parts::<S>(job, oracle, opening)),
            &format!("the opened symbols are not those of the committed {name}"),
        )
    }
}

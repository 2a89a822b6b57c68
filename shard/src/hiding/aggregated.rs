//! Proves hidden weights with one opening of all segments: in mode 2, and in every mode with joint
//! trees (`docs/zero-knowledge.md`, "One opening of all segments").
//!
//! A fork leaves a few vectors of one row each to the opening. The weights are read again for the
//! queries, so only one segment's weights are in memory at a time.

use super::{Commitments, HidingProver, MaskedSegment, Secret, header};
use crate::job::{Backend, JobError};
use crate::local::{Phases, Progress, SeededTranscript, transcript_up_to_seed};
use crate::prover::commitment::CommittedValues;
use crate::prover::joint_tree::{JointTree, attach_paths};
use crate::prover::masked::{MaskedPart, prove_masked_all};
use crate::prover::opening::open_oracle;
use crate::registration::open_weight_tree;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::{ForkSeeds, LazyStatement, absorb_closing, next_start};
use obelysk_protocol::verifier::opening::{BatchedSegment, TreeOpening};
use obelysk_protocol::verifier::proof::Proof;

/// Computes a segment's witness again, exactly as it was committed.
pub type Recommit<'a, B> = &'a dyn Fn(usize) -> Result<MaskedSegment<B>, JobError>;

impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
    /// Proves committed segments with one opening. `text_root` commits to the hidden tokens, if
    /// there are any.
    ///
    /// # Errors
    /// Fails if the weights or their tree cannot be read, or too few pads remain.
    ///
    /// # Secrecy
    /// The proof is not verified here. The caller must do that before releasing it.
    #[doc(hidden)]
    pub fn prove_aggregated<S: HashSuite>(
        &self,
        statement: &LazyStatement,
        commitments: Commitments<B>,
        text_root: Option<Digest>,
        recommit: Recommit<'_, B>,
        progress: &Progress<'_>,
        phases: &mut Phases,
    ) -> Result<Proof, JobError> {
        let backend = self.backend;
        let registered = self.registered;
        let params = registered.opening();
        let Commitments {
            cached,
            mut roots,
            value_tree,
        } = commitments;
        let weight_tree = self.weight_tree()?;
        roots.extend(text_root);
        let SeededTranscript {
            transcript: mut main,
            seed,
            nonce,
        } = transcript_up_to_seed::<S, B>(backend, registered, statement, &roots);
        let mut proof = Proof {
            header: header::<S>(registered, statement, roots, nonce),
            segments: Vec::new(),
            opening: None,
        };

        let mut claims = Vec::new();
        let mut parts = Vec::new();
        let mut retained = Vec::new();
        let mut start = seed;
        let segments = cached.len();
        for (segment, cached) in cached.into_iter().enumerate() {
            let is_cached = cached.is_some();
            let mut committed = match cached {
                Some(committed) => committed,
                None => phases.time("commit again", || recommit(segment))?,
            };
            if let Some(tree) = &value_tree {
                committed.values.set_joint_root(tree.root());
            }
            let seeds = ForkSeeds::new(seed).with_start(start);
            let mut fork = phases.time("prove", || {
                self.run_fork::<S, _>(statement, seeds, segment, &committed, MaskedPart::batch)
            })?;
            let (claim, part) = fork.result;
            if let Some(pads) = &mut fork.proof.pads {
                pads.push_sigma(part.sigma());
            }
            absorb_closing(&mut main, &fork.closing);
            start = next_start(statement.mode, start, fork.closing);
            proof.segments.push(fork.proof);
            proof.header.boundaries.extend(fork.boundary_values.1);
            claims.push(claim);
            parts.push(part);
            retained.push(is_cached.then_some(committed.values));
            progress("prove", segment + 1, segments);
        }

        let open = || prove_masked_all(backend, &mut main, &params, &claims, parts);
        let (mut opening, positions) = phases
            .time("open all", open)
            .map_err(|e| JobError::Opening(e.to_string()))?;
        for (segment, values) in retained.into_iter().enumerate() {
            let values = match values {
                Some(values) => values,
                None => phases.time("commit again", || recommit(segment))?.values,
            };
            let answer = || self.answer_queries::<S>(segment, &values, &positions);
            opening.oracles.extend(phases.time("open all", answer)?);
        }
        if let (Some(weights), Some(values)) = (&weight_tree, &value_tree) {
            let oracles = claims.iter().flat_map(BatchedSegment::oracles);
            let roots: Vec<Digest> = oracles.map(|oracle| oracle.root).collect();
            self.attach_joint_paths::<S>(
                &[weights, values],
                &roots,
                &positions,
                &mut opening.oracles,
            )?;
        }
        proof.opening = Some(opening);
        Ok(proof)
    }

    /// Opens a segment's weights, if it has any, and its values at the query positions.
    fn answer_queries<S: HashSuite>(
        &self,
        segment: usize,
        values: &CommittedValues<B>,
        positions: &[usize],
    ) -> Result<Vec<TreeOpening<M31>>, JobError> {
        let params = self.registered.opening();
        let weights = self.weight_oracle::<S>(segment)?;
        let weights = weights.map(|oracle| open_oracle(self.backend, &params, &oracle, positions));
        let values = open_oracle(self.backend, &params, values, positions);
        Ok(weights.into_iter().chain([values]).collect())
    }

    /// Opens the joint tree of weights, if the registration has one.
    pub(super) fn weight_tree(&self) -> Result<Option<JointTree>, JobError> {
        let open = || open_weight_tree(self.registered, self.dir);
        Ok(self.registered.is_joint().then(open).transpose()?)
    }

    /// Adds the multiproofs of the joint trees to the openings of the oracles with these roots.
    pub(super) fn attach_joint_paths<S: HashSuite>(
        &self,
        trees: &[&JointTree],
        roots: &[Digest],
        positions: &[usize],
        openings: &mut [TreeOpening<M31>],
    ) -> Result<(), JobError> {
        let params = self.registered.opening();
        attach_paths::<S>(
            &params,
            self.registered.tree_layout(),
            trees,
            roots,
            positions,
            openings,
        )
        .map_err(|mismatch| {
            JobError::Opening(format!(
                "opened symbols do not match their joint tree ({}): check the model's folder with \
                 `obelysk model check`",
                mismatch.source
            ))
        })
    }
}

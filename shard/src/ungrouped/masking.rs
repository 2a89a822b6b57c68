//! Commits and proves the hidden weights of a model without layer groups, as a single group.

use super::group::EarlierTrees;
use crate::group::masking::{MaskedSpan, OpeningPlan, push_fork};
use crate::group::value_tree::{SpanParts, ValueTreeBuilder};
use crate::group::{GroupProver, HiddenState, Masking, Phases, ProofSeed, SharedTrees};
use crate::hiding::MaskedSegment;
use crate::job::{Backend, JobError};
use crate::prover::group_tree::QueryPositions;
use crate::registration::open_weight_tree;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::aggregate::{ForkSeeds, LazyStatement};
use obelysk_protocol::verifier::groups::GroupProof;
use obelysk_protocol::verifier::parsed::{assemble, read_proof};
use obelysk_protocol::verifier::ungrouped::{Ungrouped, next_start};

/// Commits to the witnesses of all segments, and builds their trees.
pub(crate) fn commit<S: HashSuite, B: Backend>(
    format: Ungrouped,
    masking: &Masking<'_, B>,
    prover: &GroupProver<'_, S, B>,
    input: &PublicInput,
    input_state: &[i32],
    on_output: &dyn Fn(HiddenState<B>),
    phases: &mut Phases,
) -> Result<(Vec<MaskedSpan<B>>, SharedTrees), JobError> {
    let backend = masking.backend;
    let log_n = masking.registered.opening().log_n();
    let mut single = None;
    if format.is_joint() {
        // A missing file is reported before any work is done.
        let weights = open_weight_tree(masking.registered, masking.dir)?;
        let values = ValueTreeBuilder::new(log_n, prover.group.segments().len());
        single = Some((weights, values));
    }
    let mut roots = Vec::new();
    let add = &mut |witness: &MaskedSegment<B>| match &mut single {
        Some((_, values)) => {
            values.push::<S>(backend, SpanParts::of::<S>(backend, &witness.values));
        }
        None => roots.push(witness.root()),
    };
    let masked = masking.commit_segments(prover, input, input_state, on_output, phases, add)?;
    let finish = || EarlierTrees::finish::<S, B>(backend, single, roots);
    Ok((masked, phases.time("commit", finish)))
}

impl EarlierTrees {
    /// Proves and opens all segments, and verifies the proof.
    pub(crate) fn prove_masked<S: HashSuite, B: Backend>(
        &self,
        masking: &Masking<'_, B>,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        masked: Vec<MaskedSpan<B>>,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let registered = masking.registered;
        let proof = if registered.opens_each(statement.mode) {
            masking.open_each(prover, statement, seed, masked, phases)?
        } else {
            let plan = OpeningPlan {
                // Without groups, the opening continues the main transcript.
                transcript: seed.transcript.clone(),
                value_root: self.shared_root(),
                positions: &QueryPositions::exact,
                add_paths: &|opened| match self {
                    Self::Separate(_) => Ok(opened.openings),
                    Self::Single { weights, values } => {
                        opened.in_whole_trees::<S>(&[weights, values])
                    }
                },
            };
            masking.open_together(prover, statement, seed.seed(), masked, plan, phases)?
        };
        masking.check(phases, &|| {
            let whole = assemble(seed.header(registered, statement), vec![proof.clone()]);
            read_proof::<S>(registered, &whole.write()).map(drop)
        })?;
        Ok(proof)
    }
}

impl<B: Backend> Masking<'_, B> {
    /// Proves each segment with its own opening.
    fn open_each<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        masked: Vec<MaskedSpan<B>>,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let mut proof = GroupProof::default();
        let mut seeds = ForkSeeds::new(*seed.seed());
        for mut span in masked {
            let witness = self.take_or_recompute::<S>(&mut span, &statement.input, phases)?;
            let fork = phases.time("prove", || {
                self.prover(span.segment)?
                    .prove_fork::<S>(statement, seeds, span.segment, &witness)
            })?;
            seeds.start = next_start(statement.mode, seeds.start, fork.closing);
            push_fork(&mut proof, fork);
            (prover.progress)(1);
        }
        Ok(proof)
    }
}

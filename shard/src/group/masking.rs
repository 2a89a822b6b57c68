//! Commits and proves the segments of a group under masks, for hidden weights
//! (`docs/specification/zero-knowledge.md`, "Layer groups"). Every span is one segment.
//!
//! A fork leaves a few vectors of one row each to the opening. The weights are read again for the
//! queries, so only one segment's weights are in memory at a time.

use super::pipeline::RECOMMIT_PHASE;
use super::value_tree::{SpanParts, ValueTreeBuilder};
use super::{
    CommittedGroup, GroupProver, HiddenState, Phases, ProofSeed, SharedTrees, witness_cache_bytes,
};
use crate::hiding::{
    Fork, HidingProver, MaskedSegment, OpenedOracles, SegmentKeys, SegmentSecret, missing_key,
};
use crate::job::{Backend, JobError};
use crate::prover::group_tree::QueryPositions;
use crate::prover::masked::prove_masked_all;
use crate::prover::opening::open_oracle;
use crate::registration::{code_shape, open_group_tree, open_weight_tree};
use obelysk_model::WeightSource;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, LazyStatement, absorb_closing, next_start, read_proof,
};
use obelysk_protocol::verifier::groups::{GroupProof, assemble, verify_piece};
use obelysk_protocol::verifier::hiding::check_supported;
use obelysk_protocol::verifier::opening::BatchedSegment;
use obelysk_protocol::verifier::registered::Registered;
use std::collections::BTreeMap;
use std::path::Path;

/// Commits to a segment's witness in place of the prover.
type Forger<'a, B> = &'a (dyn Fn(usize) -> MaskedSegment<B> + Sync);

/// A model with hidden weights on one device, and one proof's keys for some of its segments.
///
/// # Secrecy
/// The keys must serve only one seed. Proofs for two seeds reveal the masked values.
pub struct Masking<'a, B: Backend> {
    pub(crate) backend: &'a B,
    pub(crate) registered: &'a Registered,
    model: &'a dyn WeightSource,
    dir: &'a Path,
    secrets: BTreeMap<usize, SegmentSecret>,
    keys: BTreeMap<usize, SegmentKeys>,
    forger: Option<Forger<'a, B>>,
}

/// A masked segment between the two steps of its group.
pub(super) struct MaskedSpan<B: Backend> {
    segment: usize,
    input_state: Vec<i32>,
    cached: Option<MaskedSegment<B>>,
    witness_bytes: usize,
}

impl<B: Backend> MaskedSpan<B> {
    pub fn bytes(&self) -> usize {
        self.cached.as_ref().map_or(0, |_| self.witness_bytes)
    }

    pub fn evict_witness(&mut self) {
        self.cached = None;
    }
}

/// The steps of [`GroupProver`] under masks. It is a trait object so that the masked prover is
/// compiled only for the suites and backends that use it.
pub(crate) trait MaskedSteps<S: HashSuite, B: Backend>: Sync {
    fn commit(
        &self,
        prover: &GroupProver<'_, S, B>,
        input: &PublicInput,
        input_state: &[i32],
        on_output: &dyn Fn(HiddenState<B>),
    ) -> Result<CommittedGroup<B>, JobError>;

    fn prove(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        committed: CommittedGroup<B>,
    ) -> Result<(GroupProof, Phases), JobError>;
}

impl<'a, B: Backend> Masking<'a, B> {
    /// Starts a masking without any keys. `dir` has the trees of the weights.
    #[must_use]
    pub fn new(
        backend: &'a B,
        registered: &'a Registered,
        model: &'a dyn WeightSource,
        dir: &'a Path,
    ) -> Self {
        Self {
            backend,
            registered,
            model,
            dir,
            secrets: BTreeMap::new(),
            keys: BTreeMap::new(),
            forger: None,
        }
    }

    /// Adds the key of a segment's weights, and its keys for this proof.
    pub fn add_segment(&mut self, secret: SegmentSecret, keys: SegmentKeys) {
        self.keys.insert(secret.segment, keys);
        self.secrets.insert(secret.segment, secret);
    }

    /// Makes a cheating prover for tests of the verifier. It takes its witnesses from `forger`, and
    /// does not withhold invalid proofs.
    #[doc(hidden)]
    #[must_use]
    pub fn with_forged_witnesses(self, forger: Forger<'a, B>) -> Self {
        Self {
            forger: Some(forger),
            ..self
        }
    }

    /// Runs one segment and returns the next one's input, which is empty after the head.
    ///
    /// # Errors
    /// As [`HidingProver::forward_segment`], or if the segment's keys are missing.
    pub fn forward(
        &self,
        input: &PublicInput,
        segment: usize,
        input_state: &[i32],
    ) -> Result<Vec<i32>, JobError> {
        self.prover(segment)?
            .forward_segment(input, segment, input_state, &self.keys[&segment])
    }

    /// Returns the commitment to the hidden tokens, if the embedding's keys have any.
    pub(crate) fn text_root(&self) -> Option<Digest> {
        Some(self.keys.get(&0)?.edges.text.as_ref()?.root())
    }

    fn prover(&self, segment: usize) -> Result<HidingProver<'_, B, SegmentSecret>, JobError> {
        Ok(HidingProver {
            backend: self.backend,
            registered: self.registered,
            model: self.model,
            dir: self.dir,
            secret: self
                .secrets
                .get(&segment)
                .ok_or_else(|| missing_key(segment))?,
        })
    }

    /// Rejects a model whose weights are not hidden. Without an epoch the rows have no random tails,
    /// so the opened symbols would reveal the pads.
    pub(crate) fn check_model(&self) -> Result<(), VerifyError> {
        check_supported(self.registered, self.registered.default_mode() as u8)?;
        if self.registered.epoch.is_some() {
            return Ok(());
        }
        let reason = "the model is registered without an epoch, so its weights are not hidden: \
                      prove it as an ordinary job";
        Err(VerifyError::Input(reason.to_owned()))
    }

    fn commit_segment<S: HashSuite>(
        &self,
        input: &PublicInput,
        segment: usize,
        input_state: &[i32],
    ) -> Result<MaskedSegment<B>, JobError> {
        if let Some(forger) = self.forger {
            return Ok(forger(segment));
        }
        self.prover(segment)?
            .commit_witness::<S>(input, segment, input_state, &self.keys[&segment])
    }

    /// Takes a witness from the cache, or computes it again from the same keys.
    fn take_or_recompute<S: HashSuite>(
        &self,
        span: &mut MaskedSpan<B>,
        input: &PublicInput,
        phases: &mut Phases,
    ) -> Result<MaskedSegment<B>, JobError> {
        match span.cached.take() {
            Some(witness) => Ok(witness),
            None => phases.time(RECOMMIT_PHASE, || {
                self.commit_segment::<S>(input, span.segment, &span.input_state)
            }),
        }
    }

    /// Proves each segment with its own opening.
    fn open_each<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        committed: CommittedGroup<B>,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let mut proof = GroupProof::default();
        let mut seeds = ForkSeeds::new(*seed.seed());
        for mut span in committed.masked {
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

    /// Proves each segment up to its batched claim, and opens all claims together.
    fn open_together<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        mut committed: CommittedGroup<B>,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let Self {
            backend,
            registered,
            ..
        } = *self;
        let params = registered.opening();
        let mut proof = GroupProof::default();
        let mut seeds = ForkSeeds::new(*seed.seed());
        let mut transcript = seed.opening_transcript(registered, prover.group);
        let mut claims = Vec::new();
        let mut parts = Vec::new();
        let mut retained = Vec::new();
        for span in &mut committed.masked {
            let is_cached = span.cached.is_some();
            let mut witness = self.take_or_recompute::<S>(span, &statement.input, phases)?;
            if registered.is_joint() {
                witness.values.set_joint_root(committed.roots[0]);
            }
            let fork = phases.time("prove", || {
                self.prover(span.segment)?
                    .batch_fork::<S>(statement, seeds, span.segment, &witness)
            })?;
            absorb_closing(&mut transcript, &fork.closing);
            seeds.start = next_start(statement.mode, seeds.start, fork.closing);
            let (claim, part) = push_fork(&mut proof, fork);
            claims.push(claim);
            parts.push(part);
            retained.push(is_cached.then_some(witness.values));
            (prover.progress)(1);
        }

        let open = || prove_masked_all(backend, &mut transcript, &params, &claims, parts);
        let (mut opening, queried) = phases
            .time("open all", open)
            .map_err(|error| JobError::Opening(error.to_string()))?;
        let positions = &if registered.is_grouped() {
            QueryPositions::for_group_trees(params.log_n(), &queried)
        } else {
            QueryPositions::exact(&queried)
        };
        let mut openings = Vec::new();
        for (span, values) in committed.masked.iter_mut().zip(retained) {
            let values = match values {
                Some(values) => values,
                None => {
                    self.take_or_recompute::<S>(span, &statement.input, phases)?
                        .values
                }
            };
            phases.time("open all", || -> Result<(), JobError> {
                if let Some(weights) = self
                    .prover(span.segment)?
                    .weight_oracle::<S>(span.segment)?
                {
                    openings.push(open_oracle(backend, &params, &weights, positions.wide()));
                }
                openings.push(open_oracle(backend, &params, &values, positions.wide()));
                Ok(())
            })?;
            // No segment is finished, but the callback may cancel the work.
            (prover.progress)(0);
        }
        let oracles = claims.iter().flat_map(BatchedSegment::oracles);
        let opened = OpenedOracles {
            registered,
            positions,
            roots: oracles.map(|oracle| oracle.root).collect(),
            openings,
        };
        opening.oracles = match committed.trees {
            SharedTrees::Group { weights, values } => {
                opened.in_group_trees::<S>(&[weights, values])?
            }
            SharedTrees::Joint { weights, values } => {
                opened.in_whole_trees::<S>(&[&weights, &values])?
            }
            SharedTrees::None => opened.openings,
        };
        proof.opening = Some(opening);
        Ok(proof)
    }
}

/// Adds a fork's messages to a group's proof, and returns what it leaves to the opening.
fn push_fork<T>(proof: &mut GroupProof, fork: Fork<T>) -> T {
    let (incoming, outgoing) = fork.boundary_values;
    proof.push(incoming, fork.proof, outgoing);
    fork.result
}

impl<S: HashSuite, B: Backend> MaskedSteps<S, B> for Masking<'_, B> {
    fn commit(
        &self,
        prover: &GroupProver<'_, S, B>,
        input: &PublicInput,
        input_state: &[i32],
        on_output: &dyn Fn(HiddenState<B>),
    ) -> Result<CommittedGroup<B>, JobError> {
        self.check_model()?;
        let Self {
            backend,
            registered,
            dir,
            ..
        } = *self;
        let segments = prover.group.segments();
        let code = code_shape(&registered.descriptor);
        // A missing file is reported before any work is done.
        let group_weights = registered
            .is_grouped()
            .then(|| open_group_tree(registered, dir, prover.group.index()))
            .transpose()?;
        let all_weights = registered
            .joint_root()
            .map(|_| open_weight_tree(registered, dir))
            .transpose()?;

        let cache_bytes = prover
            .cache_bytes
            .unwrap_or_else(|| witness_cache_bytes(backend));
        let mut needed_bytes = prover.reserved_bytes;
        let mut builder = registered
            .is_joint()
            .then(|| ValueTreeBuilder::new(code.log_n(), segments.len()));
        let mut phases = Phases::default();
        let mut roots = Vec::new();
        let mut masked = Vec::new();
        let mut state = input_state.to_vec();
        for segment in segments.clone() {
            let witness = phases.time("commit", || {
                self.commit_segment::<S>(input, segment, &state)
            })?;
            // The head's output is the hidden text, which must not travel like a state.
            let is_head = segment + 1 == registered.segments(input).count();
            let output = if is_head { &[] } else { witness.output_state() };
            let input_state = std::mem::replace(&mut state, output.to_vec());
            if segment + 1 == segments.end {
                on_output(HiddenState::new(std::mem::take(&mut state)));
            }
            match &mut builder {
                Some(tree) => phases.time("commit", || {
                    tree.push::<S>(backend, SpanParts::of::<S>(backend, &witness.values))
                }),
                None => roots.push(witness.root()),
            }
            let witness_bytes = witness.bytes(code);
            needed_bytes = needed_bytes.saturating_add(witness_bytes);
            masked.push(MaskedSpan {
                segment,
                input_state,
                cached: (needed_bytes <= cache_bytes).then_some(witness),
                witness_bytes,
            });
            (prover.progress)(1);
        }
        let trees = phases.time("commit", || {
            SharedTrees::finish::<S, B>(backend, builder, group_weights, all_weights)
        });
        roots.extend(trees.value_root());
        Ok(CommittedGroup {
            assigned: Vec::new(),
            masked,
            roots,
            trees,
            output: None,
            phases,
        })
    }

    fn prove(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        mut committed: CommittedGroup<B>,
    ) -> Result<(GroupProof, Phases), JobError> {
        let registered = self.registered;
        let group = prover.group;
        let header = seed.header(registered, statement);
        // Through the roots, one seed admits only one witness, so the pads mask nothing else.
        let seed_roots = header.roots.get(group.index()..).unwrap_or_default();
        if committed.masked.len() != group.spans().len()
            || !seed_roots.starts_with(&committed.roots)
        {
            return Err(JobError::Redacted(
                "the seed was drawn for another commitment of this group",
            ));
        }
        let root = committed.roots[0];
        let mut phases = std::mem::take(&mut committed.phases);
        let proof = if registered.opens_each(statement.mode) {
            self.open_each(prover, statement, seed, committed, &mut phases)?
        } else {
            self.open_together(prover, statement, seed, committed, &mut phases)?
        };
        // If an invalid proof were released, the corrected one would use the same pads under other
        // challenges.
        let verify = || {
            if registered.is_grouped() {
                verify_piece::<S>(
                    registered,
                    statement,
                    seed.seed(),
                    group,
                    root,
                    &proof.write(),
                )
                .map(drop)
            } else {
                read_proof::<S>(registered, &assemble(header, vec![proof.clone()]).write())
                    .map(drop)
            }
        };
        if self.forger.is_none() {
            phases.time("verify", verify).map_err(|error| match error {
                // The caller gets the step that failed, whether or not a segment has its own opening.
                VerifyError::Segment { source, .. } => *source,
                error => error,
            })?;
        }
        Ok((proof, phases))
    }
}

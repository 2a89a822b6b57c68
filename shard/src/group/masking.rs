//! Commits and proves the segments of a group under masks, for hidden weights
//! (`docs/specification/zero-knowledge.md`, "Layer groups"). Every span is one segment.
//!
//! A fork leaves a few vectors of one row each to the opening. The weights are read again for the
//! queries, so only one segment's weights are in memory at a time.

use super::device_memory::DEVICE_MEMORY_DIVISOR;
use super::pipeline::RECOMMIT_PHASE;
use super::value_tree::{SpanParts, ValueTreeBuilder};
use super::{CommittedGroup, GroupProver, GroupTrees, HiddenState, Phases, ProofSeed, SharedTrees};
use crate::hiding::{
    Fork, HidingProver, MaskedSegment, OpenedOracles, SegmentKeys, SegmentSecret, missing_key,
};
use crate::job::{Backend, JobError, weight_rows};
use crate::prover::group_tree::QueryPositions;
use crate::prover::masked::prove_masked_all;
use crate::prover::opening::open_oracle;
use crate::registration::{code_shape, open_group_tree};
use crate::ungrouped;
use obelysk_model::WeightSource;
use obelysk_model::machine::{MemoryClaim, MemoryUse};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{ForkSeeds, LazyStatement, absorb_closing};
use obelysk_protocol::verifier::groups::{GroupProof, opening_fork};
use obelysk_protocol::verifier::hiding::check_model;
use obelysk_protocol::verifier::opening::{BatchedSegment, TreeOpening};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::ungrouped::next_start;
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
    pub(crate) dir: &'a Path,
    secrets: BTreeMap<usize, SegmentSecret>,
    keys: BTreeMap<usize, SegmentKeys>,
    forger: Option<Forger<'a, B>>,
}

/// A masked segment between the two steps of its group.
pub(crate) struct MaskedSpan<B: Backend> {
    pub(crate) segment: usize,
    input_state: Vec<i32>,
    cached: Option<MaskedSegment<B>>,
    /// The host memory of `cached`.
    claim: Option<MemoryClaim>,
    witness_bytes: usize,
}

impl<B: Backend> MaskedSpan<B> {
    pub(crate) fn bytes(&self) -> usize {
        self.cached.as_ref().map_or(0, |_| self.witness_bytes)
    }

    pub(crate) fn evict_witness(&mut self) {
        self.cached = None;
        self.claim = None;
    }
}

/// The trees that a masked opening reads, and its transcript.
pub(crate) struct OpeningPlan<'a, S: HashSuite> {
    /// The transcript in which the opening runs.
    pub transcript: Transcript<S>,
    /// The root of the tree of values that the segments share.
    pub value_root: Option<Digest>,
    /// Returns the positions that the trees need for these queries.
    pub positions: &'a dyn Fn(&[usize]) -> QueryPositions,
    pub add_paths: &'a AddPaths<'a>,
}

/// Adds the Merkle paths to the opened symbols.
type AddPaths<'a> = dyn Fn(OpenedOracles<'_>) -> Result<Vec<TreeOpening<M31>>, JobError> + 'a;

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
    /// As `HidingProver::forward_segment`, or if the segment's keys are missing.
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

    pub(crate) fn prover(
        &self,
        segment: usize,
    ) -> Result<HidingProver<'_, B, SegmentSecret>, JobError> {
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
        check_model(self.registered)?;
        if self.registered.has_hidden_weights() {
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
    pub(crate) fn take_or_recompute<S: HashSuite>(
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

    /// Estimates the host memory for proving a segment, whose masked weights are field elements.
    fn working_bytes<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        segment: usize,
        witness_bytes: usize,
    ) -> usize {
        if self.backend.own_memory().is_some() {
            return 0;
        }
        let descriptor = &self.registered.descriptor;
        let rows: usize = weight_rows(descriptor, segment..segment + 1).iter().sum();
        prover.working_bytes(
            witness_bytes,
            (size_of::<M31>() * rows) << descriptor.row_log(),
        )
    }

    /// Commits to the witness of each segment of the group, and passes it to `add_to_tree`.
    pub(crate) fn commit_segments<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        input: &PublicInput,
        input_state: &[i32],
        on_output: &dyn Fn(HiddenState<B>),
        phases: &mut Phases,
        add_to_tree: &mut dyn FnMut(&MaskedSegment<B>),
    ) -> Result<Vec<MaskedSpan<B>>, JobError> {
        let segments = prover.group.segments();
        let code = code_shape(&prover.registration.descriptor);
        let device_bytes = self.backend.own_memory();
        let cache_bytes = prover
            .witness_limit(device_bytes.map_or(usize::MAX, |bytes| bytes / DEVICE_MEMORY_DIVISOR));
        let mut needed_bytes = 0usize;
        let mut work = prover.memory.claim(MemoryUse::Work, 0);
        let mut masked = Vec::new();
        let mut state = input_state.to_vec();
        for segment in segments.clone() {
            let witness = phases.time("commit", || {
                self.commit_segment::<S>(input, segment, &state)
            })?;
            // The head's output is the hidden text, which must not travel like a state.
            let is_head = segment + 1 == prover.registration.segments(input).count();
            let output = if is_head { &[] } else { witness.output_state() };
            let input_state = std::mem::replace(&mut state, output.to_vec());
            if segment + 1 == segments.end {
                on_output(HiddenState::new(std::mem::take(&mut state)));
            }
            phases.time("commit", || add_to_tree(&witness));
            let witness_bytes = witness.bytes(code);
            needed_bytes = needed_bytes.saturating_add(witness_bytes);
            work.resize((work.bytes()).max(self.working_bytes(prover, segment, witness_bytes)));
            let host_bytes = device_bytes.map_or(witness_bytes, |_| 0);
            let claim = (prover.memory.try_claim(MemoryUse::Witnesses, host_bytes))
                .filter(|_| needed_bytes <= cache_bytes);
            if device_bytes.is_none() {
                (self.model).shrink_cache(prover.memory.free_bytes(MemoryUse::Weights));
            }
            masked.push(MaskedSpan {
                segment,
                input_state,
                cached: claim.is_some().then_some(witness),
                claim,
                witness_bytes,
            });
            (prover.progress)(1);
        }
        Ok(masked)
    }

    /// Commits to the group's segments in one tree of values.
    fn commit_group<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        input: &PublicInput,
        input_state: &[i32],
        on_output: &dyn Fn(HiddenState<B>),
        phases: &mut Phases,
    ) -> Result<(Vec<MaskedSpan<B>>, SharedTrees), JobError> {
        let backend = self.backend;
        // A missing file is reported before any work is done.
        let weights = open_group_tree(self.registered, self.dir, prover.group.index())?;
        let log_n = prover.registration.opening().log_n();
        let mut builder = ValueTreeBuilder::new(log_n, prover.group.segments().len());
        let add = &mut |witness: &MaskedSegment<B>| {
            builder.push::<S>(backend, SpanParts::of::<S>(backend, &witness.values));
        };
        let masked = self.commit_segments(prover, input, input_state, on_output, phases, add)?;
        let values = phases.time("commit", || builder.finish_resident::<S>(backend));
        Ok((masked, SharedTrees::Group(GroupTrees { weights, values })))
    }

    /// Proves and opens the group in its own fork of the seed, and verifies the piece.
    fn prove_group<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &Seed,
        masked: Vec<MaskedSpan<B>>,
        trees: GroupTrees,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let registration = &prover.registration;
        let group = prover.group;
        let log_n = registration.opening().log_n();
        let root = trees.values.root();
        let trees = [trees.weights, trees.values];
        let plan = OpeningPlan {
            transcript: opening_fork(registration, seed, group.index()),
            value_root: Some(root),
            positions: &|queried| QueryPositions::for_group_trees(log_n, queried),
            add_paths: &|opened| opened.in_group_trees::<S>(&trees),
        };
        let proof = self.open_together(prover, statement, seed, masked, plan, phases)?;
        drop(trees);
        self.check(phases, &|| {
            group
                .verify_piece::<S>(registration, statement, seed, root, &proof.write())
                .map(drop)
        })?;
        Ok(proof)
    }

    /// Verifies a proof before it is released. If an invalid one were released, the corrected proof
    /// would use the same pads under other challenges.
    pub(crate) fn check(
        &self,
        phases: &mut Phases,
        verify: &dyn Fn() -> Result<(), VerifyError>,
    ) -> Result<(), VerifyError> {
        if self.forger.is_some() {
            return Ok(());
        }
        phases.time("verify", verify).map_err(|error| match error {
            // The caller gets the step that failed, whether or not it is a step of a segment.
            VerifyError::Segment { source, .. } => *source,
            error => error,
        })
    }

    /// Proves each segment up to its batched claim, and opens all claims together.
    pub(crate) fn open_together<S: HashSuite>(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &Seed,
        mut masked: Vec<MaskedSpan<B>>,
        plan: OpeningPlan<'_, S>,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let Self {
            backend,
            registered,
            ..
        } = *self;
        let params = registered.opening();
        let mut proof = GroupProof::default();
        let mut seeds = ForkSeeds::new(*seed);
        let mut transcript = plan.transcript;
        let mut claims = Vec::new();
        let mut parts = Vec::new();
        let mut retained = Vec::new();
        for span in &mut masked {
            let is_cached = span.cached.is_some();
            let mut witness = self.take_or_recompute::<S>(span, &statement.input, phases)?;
            if let Some(root) = plan.value_root {
                witness.values.set_tree_root(root);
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
        let positions = &(plan.positions)(&queried);
        let mut openings = Vec::new();
        for (span, values) in masked.iter_mut().zip(retained) {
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
        opening.oracles = (plan.add_paths)(opened)?;
        proof.opening = Some(opening);
        Ok(proof)
    }
}

/// Adds a fork's messages to a group's proof, and returns what it leaves to the opening.
pub(crate) fn push_fork<T>(proof: &mut GroupProof, fork: Fork<T>) -> T {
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
        let mut phases = Phases::default();
        let (masked, trees) = match prover.registration.ungrouped() {
            None => self.commit_group(prover, input, input_state, on_output, &mut phases)?,
            Some(format) => ungrouped::masking::commit(
                format,
                self,
                prover,
                input,
                input_state,
                on_output,
                &mut phases,
            )?,
        };
        let needs =
            |span: &MaskedSpan<B>| self.working_bytes(prover, span.segment, span.witness_bytes);
        Ok(CommittedGroup {
            work_bytes: masked.iter().map(needs).max().unwrap_or(0),
            masked,
            ..CommittedGroup::new(trees, phases)
        })
    }

    fn prove(
        &self,
        prover: &GroupProver<'_, S, B>,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        committed: CommittedGroup<B>,
    ) -> Result<(GroupProof, Phases), JobError> {
        let CommittedGroup {
            masked,
            roots,
            trees,
            mut phases,
            work_bytes,
            ..
        } = committed;
        let _work = prover.memory.claim(MemoryUse::Work, work_bytes);
        // Through the roots, one seed admits only one witness, so the pads mask nothing else.
        let seed_roots = seed.roots.get(prover.group.index()..).unwrap_or_default();
        if masked.len() != prover.group.spans().len() || !seed_roots.starts_with(&roots) {
            return Err(JobError::Redacted(
                "the seed was drawn for another commitment of this group",
            ));
        }
        let proof = match trees {
            SharedTrees::Group(trees) => {
                self.prove_group(prover, statement, seed.seed(), masked, trees, &mut phases)?
            }
            SharedTrees::Earlier(trees) => {
                trees.prove_masked(self, prover, statement, seed, masked, &mut phases)?
            }
        };
        Ok((proof, phases))
    }
}

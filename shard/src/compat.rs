//! Former names and signatures of public items, so that programs written against earlier releases
//! keep compiling. Do not use them in new code.

pub(crate) mod hiding {
    use crate::hiding::{HidingProver, ProofKeys, Secret, SharedKeys};
    use crate::job::{Backend, JobError};
    use crate::registration::RegisterError;
    use obelysk_model::WeightSource;
    use obelysk_protocol::circuit::PublicInput;
    use obelysk_protocol::field::QM31;
    use obelysk_protocol::masks::Key;
    use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
    use obelysk_protocol::verifier::aggregate::StatementView;
    use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
    use std::path::Path;

    pub use crate::hiding::BoundaryValues as Around;
    pub use crate::hiding::HidingProver as Place;
    pub use crate::hiding::MaskedSegment as Committed;
    pub use crate::hiding::commit_weights as roots;

    #[doc(hidden)]
    pub fn register<S: HashSuite, B: Backend>(
        backend: &B,
        model: &dyn WeightSource,
        (security, manifest): (SecurityParams, Digest),
        secret: &Key,
        dir: &Path,
        progress: &dyn Fn(usize),
    ) -> Result<Registered, RegisterError> {
        crate::hiding::register_hidden::<S, B>(
            backend, model, security, manifest, secret, dir, progress,
        )
    }

    impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
        #[doc(hidden)]
        pub fn forward(
            &self,
            public_input: &PublicInput,
            (segment, input_state): (usize, &[i32]),
            keys: &ProofKeys,
        ) -> Result<Vec<i32>, JobError> {
            self.forward_with_keys(public_input, segment, input_state, keys)
        }
    }

    impl SharedKeys {
        #[doc(hidden)]
        #[must_use]
        pub fn boundary<S: HashSuite>(
            &self,
            (model, s, seed): (&Registered, &impl StatementView, &Seed),
            (l, state): (usize, &[i32]),
        ) -> Vec<QM31> {
            self.masked_boundary::<S>(model, s, seed, l, state)
        }
    }
}

pub(crate) mod job {
    use crate::job::{Backend, Committed, JobError, LoadedModel, Reduction, SegmentClaims};
    use crate::prover::commitment::RegisteredWords;
    use obelysk_protocol::field::M31;
    use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
    use obelysk_protocol::verifier::aggregate::ForkSeeds;
    use obelysk_protocol::verifier::aggregate::StatementView;
    use obelysk_protocol::verifier::opening::{OpeningProof, TreeOpening};

    pub use crate::job::CachedSegment as KeptSegment;
    pub use crate::job::commit_with_callback as commit_handing;

    #[doc(hidden)]
    pub fn open<S: HashSuite, B: Backend>(
        k: &B,
        model: &LoadedModel<S, B>,
        s: &impl StatementView,
        seed: &Seed,
        segment: usize,
        (committed, claims): (&Committed<B>, &SegmentClaims),
    ) -> Result<OpeningProof, JobError> {
        crate::job::open_claims::<S, B>(k, model, s, seed, segment, committed, claims)
    }

    #[doc(hidden)]
    pub fn reduce<S: HashSuite, B: Backend>(
        k: &B,
        model: &LoadedModel<S, B>,
        s: &impl StatementView,
        seed: &Seed,
        segment: usize,
        (committed, claims): (&Committed<B>, &SegmentClaims),
    ) -> Result<Reduction<B>, JobError> {
        crate::job::reduce_claims::<S, B>(k, model, s, seed, segment, committed, claims)
    }

    #[doc(hidden)]
    pub fn answer<S: HashSuite, B: Backend>(
        k: &B,
        model: &LoadedModel<S, B>,
        segment: usize,
        (committed, codewords): (&Committed<B>, Option<&RegisteredWords>),
        positions: &[usize],
    ) -> Result<Vec<TreeOpening<M31>>, JobError> {
        crate::job::answer_queries::<S, B>(k, model, segment, committed, codewords, positions)
    }

    #[doc(hidden)]
    pub fn prove_from<S: HashSuite, B: Backend>(
        k: &B,
        model: &LoadedModel<S, B>,
        s: &impl StatementView,
        (seed, start): (&Seed, &Seed),
        segment: usize,
        committed: &Committed<B>,
    ) -> Result<SegmentClaims, JobError> {
        crate::job::prove_with_seeds::<S, B>(
            k,
            model,
            s,
            ForkSeeds::new(*seed).with_start(*start),
            segment,
            committed,
        )
    }

    #[doc(hidden)]
    pub fn open_from<S: HashSuite, B: Backend>(
        k: &B,
        model: &LoadedModel<S, B>,
        s: &impl StatementView,
        (seed, start): (&Seed, &Seed),
        segment: usize,
        (committed, claims): (&Committed<B>, &SegmentClaims),
    ) -> Result<(OpeningProof, Digest), JobError> {
        crate::job::open_with_seeds::<S, B>(
            k,
            model,
            s,
            ForkSeeds::new(*seed).with_start(*start),
            segment,
            committed,
            claims,
        )
    }
}

pub(crate) mod kernels_layer {
    pub use crate::kernels::layer::Int16Input as LanguageInput;
    pub use crate::kernels::layer::WitnessBuffers as Laid;
}

pub(crate) mod kernels_proof {
    pub use crate::kernels::proof::MatrixLocation as Place;
    pub use crate::kernels::proof::ResidentWeights as Kept;
}

pub(crate) mod kernels_reference {
    pub use crate::kernels::reference::BaseCodewords as BaseWords;
    pub use crate::kernels::reference::join_digit_planes as joined;
}

pub(crate) mod kernels_rows {
    pub use crate::kernels::rows::split_index_bits as place_bits;
}

pub(crate) mod kernels_simd {
    pub use crate::kernels::simd::AlignedCodewords as AlignedWords;
}

pub(crate) mod kernels_compact {
    pub use crate::kernels::compact::CompactColumn as WaitingColumn;
    pub use crate::kernels::compact::CompactValues as Narrow;
    pub use crate::kernels::compact::CompactWitness as Waiting;
}

pub(crate) mod kernels {
    pub use crate::kernels::compact as waiting;
}

pub(crate) mod local {
    use crate::job::{Backend, JobError, LoadedModel};
    use crate::local::{Phases, Progress, ProverDevice};
    use obelysk_protocol::circuit::PublicInput;
    use obelysk_protocol::transcript::HashSuite;
    use obelysk_protocol::verifier::mode::Mode;
    use obelysk_protocol::verifier::proof::Proof;

    pub use crate::local::ProverDevice as Place;

    // These two names were never released. Remove them once no crate calls them.

    #[doc(hidden)]
    pub fn prove_in<S: HashSuite, B: Backend>(
        backend: &B,
        model: &LoadedModel<S, B>,
        (input, mode): (&PublicInput, Mode),
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        crate::local::prove_with_mode::<S, B>(backend, model, input, mode, progress)
    }

    #[doc(hidden)]
    pub fn prove_at<S: HashSuite, B: Backend>(
        devices: &[ProverDevice<'_, S, B>],
        (input, mode): (&PublicInput, Mode),
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        crate::local::prove_across_devices::<S, B>(devices, input, mode, progress)
    }
}

pub(crate) mod prover_aggregate_checks {
    use crate::kernels::CommitKernels;
    use obelysk_protocol::field::{M31, QM31};
    use obelysk_protocol::transcript::HashSuite;
    use obelysk_protocol::verifier::merkle::MerkleError;
    use obelysk_protocol::verifier::opening::{OpeningParams, ReducedOracle, TreeOpening};

    pub use crate::prover::aggregate::checks::matches_claim as continues;

    #[doc(hidden)]
    #[must_use]
    pub fn share_agrees<B: CommitKernels>(
        backend: &B,
        zeta: &[QM31],
        (theta, values): (&[QM31], &[QM31]),
        share: &B::Ext,
    ) -> bool {
        crate::prover::aggregate::checks::share_matches_values::<B>(
            backend, zeta, theta, values, share,
        )
    }

    #[doc(hidden)]
    pub fn weighted_symbols<S: HashSuite>(
        params: &OpeningParams,
        (reduced, theta): (&[ReducedOracle], &[QM31]),
        positions: &[usize],
        trees: &[TreeOpening<M31>],
    ) -> Result<Vec<QM31>, (usize, MerkleError)> {
        crate::prover::aggregate::checks::verify_weighted_symbols::<S>(
            params, reduced, theta, positions, trees,
        )
    }
}

pub(crate) mod prover_final_sumcheck {
    use crate::kernels::proof::ProofKernels;
    use crate::prover::blinder::Blinder;
    use crate::prover::final_sumcheck::Grinder;
    use obelysk_protocol::circuit::Circuit;
    use obelysk_protocol::field::QM31;
    use obelysk_protocol::transcript::{HashSuite, Transcript};
    use obelysk_protocol::verifier::final_sumcheck::{FinalProof, RowShape};
    use obelysk_protocol::verifier::plan::Plan;

    #[doc(hidden)]
    pub fn prove_said<S: HashSuite, K: ProofKernels>(
        (t, blinder): (&mut Transcript<S>, Blinder<'_>),
        k: &K,
        c: &Circuit,
        plan: &Plan,
        columns: &[K::Base],
        shape: RowShape,
        grinder: &dyn Grinder<S>,
    ) -> (FinalProof, Vec<QM31>) {
        crate::prover::final_sumcheck::prove_blinded::<S, K>(
            t, blinder, k, c, plan, columns, shape, grinder,
        )
    }
}

pub(crate) mod prover_logup {
    use crate::kernels::proof::ProofKernels;
    use crate::prover::blinder::Blinder;
    use obelysk_protocol::circuit::Circuit;
    use obelysk_protocol::field::QM31;
    use obelysk_protocol::transcript::{HashSuite, Transcript};
    use obelysk_protocol::verifier::logup::{GkrLayer, LeafClaim};

    #[doc(hidden)]
    pub fn prove_said<S: HashSuite, K: ProofKernels>(
        t: &mut Transcript<S>,
        k: &K,
        c: &Circuit,
        columns: &[K::Base],
        (alpha, beta): (QM31, QM31),
        blinder: &mut Blinder<'_>,
    ) -> (Vec<GkrLayer>, LeafClaim) {
        crate::prover::logup::prove_blinded::<S, K>(t, k, c, columns, alpha, beta, blinder)
    }
}

pub(crate) mod prover_opening {
    pub use crate::prover::opening::grind_and_draw as ground_draw;
}

pub(crate) mod prover_product {
    pub use crate::prover::product::prove_blinded as prove_said;
}

pub(crate) mod prover_blinder {
    pub use crate::prover::blinder::Blinder as Said;
}

pub(crate) mod prover_segment {
    use crate::kernels::proof::{ProofKernels, Weights};
    use crate::prover::blinder::Blinder;
    use crate::prover::final_sumcheck::Grinder;
    use crate::prover::segment::PendingOpening;
    use obelysk_protocol::transcript::{HashSuite, Transcript};
    use obelysk_protocol::verifier::VerifyError;
    use obelysk_protocol::verifier::segment::{ClaimsProof, SegmentInput};

    pub use crate::prover::segment::PendingOpening as Proved;

    #[doc(hidden)]
    pub fn prove_said<'a, S: HashSuite, K: ProofKernels + 'a>(
        (t, blinder): (&mut Transcript<S>, Blinder<'_>),
        k: &K,
        input: &SegmentInput<'_>,
        columns: &[K::Base],
        matrices: impl Into<Weights<'a, K>>,
        grinder: &dyn Grinder<S>,
    ) -> Result<(ClaimsProof, PendingOpening), VerifyError> {
        crate::prover::segment::prove_blinded::<S, K>(
            t, blinder, k, input, columns, matrices, grinder,
        )
    }
}

pub(crate) mod prover_aggregate_part {
    pub use crate::prover::aggregate::part::SegmentPart as JointPart;
}

pub(crate) mod prover_aggregate_join {
    pub use crate::prover::aggregate::join::AggregatorFold as JointFold;
    pub use crate::prover::aggregate::join::AggregatorQueries as JointQueries;
    pub use crate::prover::aggregate::join::AggregatorRounds as JointRounds;

    use crate::prover::aggregate::join::{AggregateError, AggregatorRounds};
    use obelysk_protocol::field::QM31;
    use obelysk_protocol::field::RoundPoly;
    use obelysk_protocol::transcript::{HashSuite, Transcript};
    use obelysk_protocol::verifier::opening::{OpeningParams, ReducedOracle};

    impl<S: HashSuite> AggregatorRounds<S> {
        #[doc(hidden)]
        pub fn resume(
            t: Transcript<S>,
            params: OpeningParams,
            segments: Vec<Vec<ReducedOracle>>,
            (polys, claims): (&[RoundPoly<2>], Vec<QM31>),
        ) -> Result<Self, AggregateError> {
            Self::from_rounds(t, params, segments, polys, claims)
        }
    }
}

pub(crate) mod prover_commitment {
    use crate::kernels::{CodeShape, CommitKernels, Masks};
    use crate::prover::commitment::CommittedValues;
    use obelysk_protocol::transcript::HashSuite;

    impl<B: CommitKernels> CommittedValues<B> {
        #[doc(hidden)]
        pub fn masked<S: HashSuite>(
            backend: &B,
            code: CodeShape,
            (values, rows): (B::Base, usize),
            masks: Option<Masks>,
        ) -> Self {
            Self::with_masks::<S>(backend, code, values, rows, masks)
        }
    }
}

pub(crate) mod prover_line {
    use obelysk_protocol::field::QM31;
    use obelysk_protocol::transcript::{HashSuite, Transcript};
    use obelysk_protocol::verifier::VerifyError;
    use obelysk_protocol::verifier::affine::Equations;
    use obelysk_protocol::verifier::line::LineProof;

    #[doc(hidden)]
    pub fn prove<S: HashSuite>(
        t: &mut Transcript<S>,
        equations: &Equations,
        (pads, first_free): (&[QM31], u32),
    ) -> Result<LineProof, VerifyError> {
        crate::prover::line::prove_equations::<S>(t, equations, pads, first_free)
    }
}

pub(crate) mod prover {
    pub use crate::prover::blinder as said;
}

pub(crate) mod registration {
    use crate::kernels::CommitKernels;
    use crate::registration::{Codewords, RegisterError};
    use obelysk_model::WeightSource;
    use obelysk_protocol::transcript::{Digest, HashSuite};
    use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
    use std::path::Path;

    pub use crate::registration::COMMITTED_SUFFIX as COMMITTED_ENDING;

    #[doc(hidden)]
    pub fn register_with<S: HashSuite, B: CommitKernels>(
        backend: &B,
        model: &dyn WeightSource,
        security: SecurityParams,
        manifest: Digest,
        (dir, codewords): (&Path, Codewords),
        progress: &dyn Fn(usize),
    ) -> Result<Registered, RegisterError> {
        crate::registration::register_with_codewords::<S, B>(
            backend, model, security, manifest, dir, codewords, progress,
        )
    }

    #[doc(hidden)]
    pub fn commit_segment<S: HashSuite, B: CommitKernels>(
        backend: &B,
        model: &dyn WeightSource,
        registered: &Registered,
        (dir, codewords): (&Path, Codewords),
        segment: usize,
    ) -> Result<(), RegisterError> {
        crate::registration::rebuild_segment::<S, B>(
            backend, model, registered, dir, codewords, segment,
        )
    }

    #[doc(hidden)]
    pub fn commit_tables<S: HashSuite, B: CommitKernels>(
        backend: &B,
        registered: &Registered,
        (dir, codewords): (&Path, Codewords),
    ) -> Result<(), RegisterError> {
        crate::registration::rebuild_tables::<S, B>(backend, registered, dir, codewords)
    }
}

pub(crate) mod witness_decoder {
    pub use crate::witness::decoder::columns_without_multiplicities as uncounted;
}

pub(crate) mod witness_encoder {
    pub use crate::witness::encoder::columns_without_multiplicities as uncounted;
}

pub(crate) mod witness_int16 {
    pub use crate::witness::int16::columns_without_multiplicities as uncounted;
}

pub(crate) mod witness {
    pub use crate::witness::int16 as language;
}

impl<B: crate::job::Backend> crate::hiding::MaskedSegment<B> {
    #[doc(hidden)]
    pub fn handed(&self) -> &[i32] {
        Self::output_state(self)
    }
}

impl<B: crate::job::Backend, K: crate::hiding::Secret> crate::hiding::HidingProver<'_, B, K> {
    #[doc(hidden)]
    pub fn forward_with(
        &self,
        public_input: &obelysk_protocol::circuit::PublicInput,
        segment_input_state: (usize, &[i32]),
        keys: &crate::hiding::SegmentKeys,
    ) -> Result<Vec<i32>, crate::job::JobError> {
        Self::forward_segment(
            self,
            public_input,
            segment_input_state.0,
            segment_input_state.1,
            keys,
        )
    }

    #[doc(hidden)]
    pub fn commit_under<S: obelysk_protocol::transcript::HashSuite>(
        &self,
        public_input: &obelysk_protocol::circuit::PublicInput,
        segment_input_state: (usize, &[i32]),
        keys: &crate::hiding::ProofKeys,
    ) -> Result<crate::hiding::MaskedSegment<B>, crate::job::JobError> {
        Self::commit_with_keys::<S>(
            self,
            public_input,
            segment_input_state.0,
            segment_input_state.1,
            keys,
        )
    }

    #[doc(hidden)]
    pub fn commit_with<S: obelysk_protocol::transcript::HashSuite>(
        &self,
        public_input: &obelysk_protocol::circuit::PublicInput,
        segment_input_state: (usize, &[i32]),
        keys: &crate::hiding::SegmentKeys,
    ) -> Result<crate::hiding::MaskedSegment<B>, crate::job::JobError> {
        Self::commit_witness::<S>(
            self,
            public_input,
            segment_input_state.0,
            segment_input_state.1,
            keys,
        )
    }

    #[doc(hidden)]
    pub fn seal<S: obelysk_protocol::transcript::HashSuite>(
        &self,
        circuit: obelysk_protocol::circuit::Circuit,
        columns: Vec<Vec<obelysk_protocol::field::M31>>,
        key_random: (
            &obelysk_protocol::masks::Key,
            Vec<Vec<obelysk_protocol::field::M31>>,
        ),
        input_state_output_state: (Vec<i32>, Vec<i32>),
    ) -> crate::hiding::MaskedSegment<B> {
        Self::commit_columns::<S>(
            self,
            circuit,
            columns,
            key_random.0,
            key_random.1,
            input_state_output_state.0,
            input_state_output_state.1,
        )
    }

    #[doc(hidden)]
    pub fn prove_in<S: obelysk_protocol::transcript::HashSuite>(
        &self,
        input_mode: (
            &obelysk_protocol::circuit::PublicInput,
            obelysk_protocol::verifier::mode::Mode,
        ),
        job: &obelysk_protocol::masks::Key,
        progress: &crate::local::Progress<'_>,
    ) -> Result<
        (
            obelysk_protocol::verifier::proof::Proof,
            crate::local::Phases,
        ),
        crate::job::JobError,
    > {
        Self::prove_with_mode::<S>(self, input_mode.0, input_mode.1, job, progress)
    }

    #[doc(hidden)]
    pub fn prove_under<S: obelysk_protocol::transcript::HashSuite>(
        &self,
        input: &obelysk_protocol::circuit::PublicInput,
        keys: &crate::hiding::ProofKeys,
        progress: &crate::local::Progress<'_>,
    ) -> Result<
        (
            obelysk_protocol::verifier::proof::Proof,
            crate::local::Phases,
        ),
        crate::job::JobError,
    > {
        Self::prove_with_keys::<S>(self, input, keys, progress)
    }

    #[doc(hidden)]
    pub fn prove_under_in<S: obelysk_protocol::transcript::HashSuite>(
        &self,
        input_mode: (
            &obelysk_protocol::circuit::PublicInput,
            obelysk_protocol::verifier::mode::Mode,
        ),
        keys: &crate::hiding::ProofKeys,
        progress: &crate::local::Progress<'_>,
    ) -> Result<
        (
            obelysk_protocol::verifier::proof::Proof,
            crate::local::Phases,
        ),
        crate::job::JobError,
    > {
        Self::prove_with_keys_and_mode::<S>(self, input_mode.0, input_mode.1, keys, progress)
    }
}

impl crate::hiding::ProofKeys {
    #[doc(hidden)]
    pub fn permitted(
        secret: &obelysk_protocol::masks::Key,
        shared: crate::hiding::SharedKeys,
    ) -> Self {
        Self::from_permit(secret, shared)
    }

    #[doc(hidden)]
    pub fn of_segment(&self, segment: usize, segments: usize) -> crate::hiding::SegmentKeys {
        Self::for_segment(self, segment, segments)
    }
}

impl<S: obelysk_protocol::transcript::HashSuite, B: crate::job::Backend>
    crate::job::LoadedModel<S, B>
{
    #[doc(hidden)]
    pub fn within(
        registered: obelysk_protocol::verifier::registered::Registered,
        model: impl obelysk_model::WeightSource + 'static,
        dir: std::path::PathBuf,
        bytes: usize,
    ) -> Self {
        Self::with_tile_limit(registered, model, dir, bytes)
    }

    #[doc(hidden)]
    pub fn forget_tiles(&self) {
        Self::evict_tiles(self)
    }

    #[doc(hidden)]
    pub fn forget_segment(&self, segment: usize) {
        Self::evict_segment(self, segment)
    }
}

impl<B: crate::job::Backend> crate::job::Committed<B> {
    #[doc(hidden)]
    pub fn forget_words(&mut self) {
        Self::drop_codewords(self)
    }

    #[doc(hidden)]
    pub fn forget_columns(&mut self) {
        Self::drop_columns(self)
    }
}

impl<B: crate::job::Backend> crate::job::CachedSegment<B> {
    #[doc(hidden)]
    pub fn without_words(self) -> Self {
        Self::without_codewords(self)
    }

    #[doc(hidden)]
    pub fn at_rest(self, k: &B) -> Self {
        Self::compacted(self, k)
    }

    #[doc(hidden)]
    pub fn wake(self, k: &B) -> Result<crate::job::Committed<B>, crate::job::JobError> {
        Self::restore(self, k)
    }
}

impl crate::kernels::Masks {
    #[doc(hidden)]
    pub fn combined(
        &self,
        backend: &impl crate::kernels::CommitKernels,
        coefficients: &[obelysk_protocol::field::QM31],
    ) -> Vec<obelysk_protocol::field::QM31> {
        Self::combined_tail(self, backend, coefficients)
    }

    #[doc(hidden)]
    pub fn added(
        &self,
        leaves: &[obelysk_protocol::field::M31],
        code: crate::kernels::CodeShape,
        positions: &[usize],
    ) -> Vec<obelysk_protocol::field::M31> {
        Self::mask_leaves(self, leaves, code, positions)
    }
}

impl crate::kernels::compact::CompactValues {
    #[doc(hidden)]
    pub fn of(values: &[obelysk_protocol::field::M31]) -> Self {
        Self::new(values)
    }
}

impl<S: obelysk_protocol::transcript::HashSuite>
    crate::prover::aggregate::join::AggregatorRounds<S>
{
    #[doc(hidden)]
    pub fn values_ground<B: crate::kernels::CommitKernels>(
        self,
        backend: &B,
        values: &[Vec<obelysk_protocol::field::QM31>],
        nonces: Option<&[u64]>,
    ) -> Result<
        crate::prover::aggregate::join::AggregatorFold<S, B>,
        crate::prover::aggregate::join::AggregateError,
    > {
        Self::values_with_nonces::<B>(self, backend, values, nonces)
    }
}

impl<B: crate::kernels::CommitKernels> crate::prover::aggregate::join::AggregatorQueries<B> {
    #[doc(hidden)]
    pub fn liars(
        &self,
        position: usize,
        shares: impl FnMut(usize) -> Vec<obelysk_protocol::field::QM31>,
    ) -> Vec<usize> {
        Self::faulty_segments(self, position, shares)
    }
}

impl<B: crate::kernels::CommitKernels> crate::prover::aggregate::part::SegmentPart<B> {
    #[doc(hidden)]
    pub fn holds(&self, backend: &B) -> bool {
        Self::satisfies_claims(self, backend)
    }
}

impl<B: crate::kernels::CommitKernels> crate::prover::commitment::CommittedValues<B> {
    #[doc(hidden)]
    pub fn of_rows<S: obelysk_protocol::transcript::HashSuite>(
        backend: &B,
        code: crate::kernels::CodeShape,
        values: B::Base,
        rows_store_codewords: (usize, bool),
    ) -> Self {
        Self::from_rows::<S>(
            backend,
            code,
            values,
            rows_store_codewords.0,
            rows_store_codewords.1,
        )
    }
}

//! Former names and signatures of public items, so that programs written against earlier releases
//! keep compiling. Do not use them in new code.

#[cfg(feature = "chain")]
pub(crate) mod chain_calldata {
    pub use crate::chain::calldata::OpenTreesCall as Stretch;
    pub use crate::chain::calldata::SplittableTree as CutTree;
    pub use crate::chain::calldata::reassemble_trees as read_stretches;
}

#[cfg(feature = "chain")]
pub(crate) mod chain_calls {
    pub use crate::chain::calls::single_call as whole_call;
    pub use crate::chain::calls::split_with_gas as split_weighed;
    use crate::chain::calls::{CallError, SessionCalls, session_calls_with_limit};
    use crate::chain::{Felt, Session};
    use crate::verifier::proof::Proof;
    use crate::verifier::registered::Registered;

    #[doc(hidden)]
    pub fn session_calls_within(
        model: &Registered,
        proof: &Proof,
        s: &Session,
        (salt, max_felts): (Felt, usize),
    ) -> Result<SessionCalls, CallError> {
        session_calls_with_limit(model, proof, s, salt, max_felts)
    }
}

#[cfg(feature = "chain")]
pub(crate) mod chain_interpret {
    pub use crate::chain::interpret::ClaimsTrace as Reading;
    pub use crate::chain::interpret::JointTrace as JointReading;
    pub use crate::chain::interpret::PublicValues as Stated;
    pub use crate::chain::interpret::RowTrace as RowReading;
    pub use crate::chain::interpret::SegmentContext as Setting;
    pub use crate::chain::interpret::reduce_rows as rows;
    pub use crate::chain::interpret::verify_claims as segment;
    pub use crate::chain::interpret::verify_head as joint;
}

#[cfg(feature = "chain")]
pub(crate) mod chain_lists {
    pub use crate::chain::lists::EvaluationSite as Place;
}

#[cfg(feature = "chain")]
pub(crate) mod chain_program {
    pub use crate::chain::program::ProgramSelection as Selected;
}

#[cfg(feature = "chain")]
pub(crate) mod chain {
    pub use crate::chain::OpeningTrace as Opened;
    pub use crate::chain::SegmentTrace as SegmentReading;
    pub use crate::chain::cost as needs;
}

pub(crate) mod circuit_descriptor {
    pub use crate::circuit::descriptor::Int16Head as LanguageHead;
    pub use crate::circuit::descriptor::Int16Layer as LanguageLayer;
    pub use crate::circuit::descriptor::Int16Model as LanguageModel;
    pub use crate::circuit::descriptor::ResidualProjection as IntoStream;
}

pub(crate) mod circuit_functions {
    pub use crate::circuit::functions::claimed_functions as claimed;
}

pub(crate) mod circuit_input {
    pub use crate::circuit::input::CheckedRow as Checked;
}

pub(crate) mod circuit_int16 {
    pub use crate::circuit::int16::RopeCache as Turns;
    pub use crate::circuit::int16::best_offset as best_from;
    pub use crate::circuit::int16::logit_bound as logit_top;
    pub use crate::circuit::int16::padding_token as filling;
    pub use crate::circuit::int16::score_bound as score_top;
    use std::sync::Arc;

    #[doc(hidden)]
    pub fn turns(
        frequencies: &[u64],
        positions: &[u32],
        (rows, part): (usize, usize),
    ) -> Vec<Vec<[Arc<Vec<i32>>; 2]>> {
        crate::circuit::int16::rope_tables(frequencies, positions, rows, part)
    }
}

pub(crate) mod circuit_norm {
    pub use crate::circuit::norm::ChannelGroup as Sheet;
    pub use crate::circuit::norm::MAX_SUM_OF_SQUARES as SUM_TOP;
}

pub(crate) mod circuit_rotary {
    pub use crate::circuit::rotary::RotationBounds as Reach;
    pub use crate::circuit::rotary::rotation_bounds as reach;
}

pub(crate) mod circuit_sampling {
    pub use crate::circuit::sampling::MAX_NOISE as NOISE_TOP;
    pub use crate::circuit::sampling::MAX_TEMPERATURE as MOST_TEMPERATURE;
    pub use crate::circuit::sampling::NoiseSource as Draws;
    pub use crate::circuit::sampling::SEED_LIMIT as SEEDS;
}

pub(crate) mod circuit_wide {
    use crate::circuit::builder::Builder;
    use crate::circuit::linear::Rounded;
    use crate::circuit::shape::Blocks;

    #[doc(hidden)]
    pub fn rounded_wide(
        b: &mut Builder,
        name: &str,
        blocks: Blocks,
        e: u8,
        (low, high): (&[usize], &[usize]),
    ) -> Rounded {
        crate::circuit::wide::round_wide(b, name, blocks, e, [low, high])
    }
}

pub(crate) mod circuit {
    pub use crate::circuit::int16 as language;
}

pub(crate) mod verifier_aggregate {
    pub use crate::verifier::aggregate::LazyStatement as Outline;
    pub use crate::verifier::aggregate::StatementView as Stated;
    pub use crate::verifier::aggregate::VerifiedFork as Closed;
    pub use crate::verifier::aggregate::next_start as chained;
    pub use crate::verifier::aggregate::verify_aggregated as verify_joint;
    pub use crate::verifier::aggregate::verify_sampled as verify_drawn;

    use crate::circuit::Circuit;
    use crate::field::QM31;
    use crate::transcript::{Digest, HashSuite, Seed, Transcript};
    use crate::verifier::VerifyError;
    use crate::verifier::aggregate::{
        ForkSeeds, SegmentBoundaries, SegmentInstance, Statement, StatementView, VerifiedFork,
        input_for_segment, verify_segment, verify_segment_opening,
    };
    use crate::verifier::opening::OpeningProof;
    use crate::verifier::proof::SegmentProof;
    use crate::verifier::registered::Registered;
    use crate::verifier::segment::{OpeningClaims, SegmentInput};

    #[doc(hidden)]
    pub fn neighbours(boundaries: &[QM31], limbs: usize, index: usize) -> (&[QM31], &[QM31]) {
        let selected = SegmentBoundaries::select(boundaries, limbs, index);
        (selected.incoming, selected.outgoing)
    }

    #[doc(hidden)]
    pub fn segment_input<'a, S: HashSuite>(
        model: &Registered,
        s: &'a Statement,
        seed: &Seed,
        index: usize,
        values: (&[QM31], &[QM31]),
    ) -> SegmentInput<'a> {
        segment_view::<S>(model, s, seed, (index, &s.circuits[index]), values)
    }

    #[doc(hidden)]
    pub fn segment_view<'a, S: HashSuite>(
        model: &Registered,
        s: &'a impl StatementView,
        seed: &Seed,
        (index, circuit): (usize, &'a Circuit),
        (incoming, outgoing): (&[QM31], &[QM31]),
    ) -> SegmentInput<'a> {
        let boundaries = SegmentBoundaries { incoming, outgoing };
        input_for_segment::<S>(model, s, seed, index, circuit, boundaries)
    }

    #[doc(hidden)]
    pub fn verify_fork<S: HashSuite>(
        model: &Registered,
        s: &impl StatementView,
        (&seed, &start): (&Seed, &Seed),
        (index, circuit): (usize, &Circuit),
        (root, (incoming, outgoing)): (Digest, (&[QM31], &[QM31])),
        proof: &SegmentProof,
    ) -> Result<VerifiedFork, VerifyError> {
        verify_segment::<S>(
            model,
            s,
            ForkSeeds { seed, start },
            SegmentInstance::new(index, circuit, root),
            SegmentBoundaries { incoming, outgoing },
            proof,
        )
    }

    #[doc(hidden)]
    pub fn verify_opened<S: HashSuite>(
        model: &Registered,
        s: &impl StatementView,
        t: Transcript<S>,
        (index, circuit): (usize, &Circuit),
        (root, claims): (Digest, OpeningClaims),
        proof: &OpeningProof,
    ) -> Result<VerifiedFork, VerifyError> {
        let instance = SegmentInstance::new(index, circuit, root);
        verify_segment_opening(model, s, t, instance, claims, proof)
    }
}

pub(crate) mod verifier_hiding {
    pub use crate::verifier::hiding::PendingClaims as Claimed;
    pub use crate::verifier::hiding::check_pad_capacity as check_room;
    pub use crate::verifier::hiding::max_pads as pad_room;
    pub use crate::verifier::hiding::with_mask_column as masked;

    use crate::circuit::Circuit;
    use crate::field::QM31;
    use crate::transcript::{Digest, HashSuite, Seed, Transcript};
    use crate::verifier::VerifyError;
    use crate::verifier::affine::Affine;
    use crate::verifier::aggregate::{SegmentBoundaries, StatementView};
    use crate::verifier::hiding::{
        BatchedPads, PadsProof, PendingClaims, padded_input, reduce_claims,
    };
    use crate::verifier::proof::SegmentProof;
    use crate::verifier::registered::Registered;
    use crate::verifier::segment::{ClaimsProof, SegmentInput};

    impl PadsProof {
        #[doc(hidden)]
        pub fn push_sigma(&mut self, sigma: QM31) {
            *self = BatchedPads::new(self.clone(), sigma).into_stored();
        }
    }

    #[doc(hidden)]
    pub fn segment_view<'a, S: HashSuite>(
        model: &Registered,
        s: &'a impl StatementView,
        seed: &Seed,
        (index, circuit): (usize, &'a Circuit),
        (incoming, outgoing): (&[QM31], &[QM31]),
    ) -> SegmentInput<'a, Affine> {
        let boundaries = SegmentBoundaries { incoming, outgoing };
        padded_input::<S>(model, s, seed, index, circuit, boundaries)
    }

    #[doc(hidden)]
    pub fn claims<S: HashSuite>(
        t: &mut Transcript<S>,
        model: &Registered,
        input: &SegmentInput<'_, Affine>,
        (index, root): (usize, Digest),
        (sent, inverse): (&ClaimsProof, QM31),
    ) -> Result<PendingClaims, VerifyError> {
        reduce_claims(t, model, input, index, root, sent, inverse)
    }

    #[doc(hidden)]
    pub fn verify<S: HashSuite>(
        t: &mut Transcript<S>,
        model: &Registered,
        mode: u8,
        input: &SegmentInput<'_, Affine>,
        (index, root): (usize, Digest),
        proof: &SegmentProof,
    ) -> Result<(), VerifyError> {
        verify_padded(t, model, mode, input, index, root, proof)
    }

    #[doc(hidden)]
    pub fn verify_padded<S: HashSuite>(
        t: &mut Transcript<S>,
        model: &Registered,
        mode: u8,
        input: &SegmentInput<'_, Affine>,
        index: usize,
        root: Digest,
        proof: &SegmentProof,
    ) -> Result<(), VerifyError> {
        crate::verifier::earlier_formats::verify_padded(
            t,
            &model.into(),
            mode,
            input,
            index,
            root,
            proof,
        )
    }
}

pub(crate) mod verifier_merkle {
    pub use crate::verifier::merkle::verify_and_visit as climb;
}

pub(crate) mod verifier_opening {
    pub use crate::verifier::earlier_formats::verify_own_opening as verify;
    pub use crate::verifier::opening::BatchedClaim as Joined;
    pub use crate::verifier::opening::GrindingRound as GroundRound;
    pub use crate::verifier::opening::ReducedOracle as Reduced;
}

impl crate::verifier::registered::SecurityParams {
    #[doc(hidden)]
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.unpack().has_joint_trees
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn is_stretched(&self) -> bool {
        self.unpack().is_stretched
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn seed_bits(&self) -> u8 {
        self.unpack().g_seed
    }
}

pub(crate) mod verifier_segment {
    use crate::field::QM31;
    use crate::verifier::logup::LeafClaim;
    use crate::verifier::plan::PlanInput;
    use crate::verifier::product::ProductProof;
    use crate::verifier::segment::{SegmentInput, collect_plan_input};
    use crate::verifier::value::Value;

    #[doc(hidden)]
    pub fn plan_input<'a, V: Value>(
        (alpha, beta, lambda): (QM31, QM31, QM31),
        leaf: &'a LeafClaim<V::Form>,
        input: &'a SegmentInput<'_, V::Form>,
        (tables, product): (&'a [V], &'a ProductProof<V>),
    ) -> PlanInput<'a, V> {
        collect_plan_input((alpha, beta), lambda, leaf, input, tables, product)
    }
}

pub(crate) mod verifier_soundness {
    pub use crate::verifier::soundness::aggregated_budget as joint_budget;
    pub use crate::verifier::soundness::aggregated_budget_for as joint_budget_for;
    pub use crate::verifier::soundness::is_sufficient as enough;
}

pub(crate) mod verifier_statement {
    pub use crate::verifier::statement::LazyStatement as Outline;
    pub use crate::verifier::statement::StatementView as Stated;
}

pub(crate) mod verifier_text {
    pub use crate::verifier::text::HiddenParts as Hide;

    use crate::field::QM31;
    use crate::transcript::{HashSuite, Seed};
    use crate::verifier::registered::Registered;
    use crate::verifier::statement::StatementView;

    #[doc(hidden)]
    pub fn boundary_value<S: HashSuite>(
        (model, s, seed): (&Registered, &impl StatementView, &Seed),
        ids: impl IntoIterator<Item = i64>,
        pad: QM31,
    ) -> QM31 {
        crate::verifier::text::text_boundary_value::<S>(model, s, seed, ids, pad)
    }
}

#[cfg(feature = "wire")]
pub(crate) mod wire {
    pub use crate::wire::OutlineMismatch as NotItsOutline;
}

#[cfg(feature = "chain")]
impl<'a> crate::chain::calldata::SplittableTree<'a> {
    #[doc(hidden)]
    pub fn longest(&self, start: usize, felts: usize) -> usize {
        Self::longest_run(self, start, felts)
    }
}

#[cfg(feature = "chain")]
impl crate::chain::calldata::OpenedShape {
    #[doc(hidden)]
    pub fn first(&self, oracle: usize) -> usize {
        Self::first_with_same_root(self, oracle)
    }
}

#[cfg(feature = "chain")]
impl crate::chain::Packing {
    #[doc(hidden)]
    pub fn per(self) -> usize {
        Self::per_felt(self)
    }
}

#[cfg(feature = "chain")]
impl<'a> crate::chain::Felts<'a> {
    #[doc(hidden)]
    pub fn one(&mut self) -> Result<starknet_types_core::felt::Felt, crate::chain::ReadError> {
        Self::felt(self)
    }
}

impl crate::circuit::descriptor::Int16Model {
    #[doc(hidden)]
    pub fn states_biases(&self) -> bool {
        Self::has_public_biases(self)
    }

    #[doc(hidden)]
    pub fn turned_log(&self) -> usize {
        Self::qk_part_log(self)
    }

    #[doc(hidden)]
    pub fn turned_parts(&self) -> usize {
        Self::qk_parts(self)
    }
}

impl crate::circuit::descriptor::HeadOrder {
    #[doc(hidden)]
    pub const fn place(self, part_log: usize, heads: usize, hh: usize, c: usize) -> usize {
        Self::proof_index(self, part_log, heads, hh, c)
    }
}

impl crate::circuit::descriptor::Descriptor {
    #[doc(hidden)]
    pub const fn language(&self) -> Option<&crate::circuit::descriptor::Int16Model> {
        Self::int16(self)
    }
}

impl crate::circuit::functions::FunctionLayout {
    #[doc(hidden)]
    pub fn places(
        &self,
        c: &crate::circuit::Circuit,
    ) -> Option<Vec<&crate::circuit::functions::Function>> {
        Self::functions_of(self, c)
    }
}

impl crate::circuit::builder::Builder {
    #[doc(hidden)]
    pub fn lookup_exactly(
        &mut self,
        name: &str,
        table: usize,
        inputs: Vec<crate::circuit::expr::Expr>,
        (log_size, masked): (usize, Option<crate::circuit::expr::Source>),
        known: &[Option<crate::circuit::builder::Window>],
    ) {
        self.lookup_over_integers(name, table, inputs, log_size, masked, known);
    }
}

impl crate::circuit::TokenBlocks {
    #[doc(hidden)]
    pub const fn of(rows: usize) -> Self {
        Self::blocks(rows)
    }
}

impl crate::circuit::int16::StreamBits {
    #[doc(hidden)]
    pub const fn limb_top(self, limb: usize) -> i64 {
        Self::limb_bound(self, limb)
    }
}

impl crate::circuit::Sampling {
    #[doc(hidden)]
    pub fn after(self, prompt: &[u32]) -> crate::circuit::sampling::NoiseSource {
        Self::for_prompt(self, prompt)
    }
}

impl crate::circuit::sampling::Noise {
    #[doc(hidden)]
    pub fn of(&self, id: u32) -> i32 {
        Self::for_token(self, id)
    }
}

impl crate::circuit::segment::PublicColumn {
    #[doc(hidden)]
    pub fn is(&self, other: &Self) -> bool {
        Self::is_same_as(self, other)
    }
}

impl crate::circuit::Circuit {
    #[doc(hidden)]
    pub fn kept_at(&self, source: crate::circuit::expr::Source) -> Option<usize> {
        Self::witness_index(self, source)
    }
}

impl crate::verifier::mode::Mode {
    #[doc(hidden)]
    pub fn of(id: u8) -> Option<Self> {
        Self::from_id(id)
    }
}

impl<F> crate::verifier::opening::Residual<F> {
    #[doc(hidden)]
    pub fn of_point(h: u32, rows: usize, r: &[crate::field::QM31], value: F) -> Self {
        Self::from_point(h, rows, r, value)
    }
}

impl crate::verifier::registered::Registered {
    #[doc(hidden)]
    pub fn without_roots(&self) -> crate::transcript::Digest {
        Self::digest_without_roots(self)
    }

    #[doc(hidden)]
    pub fn proofs(&self) -> Option<u64> {
        Self::max_proofs(self)
    }
}

impl crate::verifier::aggregate::LazyStatement {
    #[doc(hidden)]
    pub fn own(
        model: &crate::verifier::registered::Registered,
        input: crate::circuit::PublicInput,
        mode: u8,
    ) -> Result<Self, crate::verifier::VerifyError> {
        Self::for_registered_suite(model, input, mode)
    }
}

impl crate::verifier::aggregate::Statement {
    #[doc(hidden)]
    pub fn own(
        model: &crate::verifier::registered::Registered,
        input: crate::circuit::PublicInput,
        mode: u8,
    ) -> Result<Self, crate::verifier::VerifyError> {
        Self::for_registered_suite(model, input, mode)
    }
}

#[cfg(feature = "wire")]
impl crate::wire::Outline {
    #[doc(hidden)]
    pub fn holds(&self, index: u64, chunk: &[u8]) -> bool {
        Self::verify_chunk(self, index, chunk)
    }
}

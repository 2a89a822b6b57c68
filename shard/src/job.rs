//! Implements the steps of proving one span, a run of segments with one circuit: forward pass,
//! commit, prove and open.
//!
//! Each step is idempotent and depends only on public data and the span's input hidden state, so
//! any machine can repeat it and get the same bytes.
//!
//! A span is proved in a fork: its own Fiat-Shamir transcript, derived from the proof's seed. An
//! oracle is a committed stack of rows that can be opened, and tiles are the blocks in which weight
//! matrices are committed.

mod boundary;
mod circuits;
mod committed;
mod link;
mod lists;
mod memo;
mod opening;
mod prefetch;
mod run;
mod span;
mod values;
mod weight_oracle;

pub use crate::ungrouped::segment::{commit, open_claims, prove};
pub use committed::{CachedSegment, Committed};
pub(crate) use link::JobInput;
pub use link::LinkRun;
pub(crate) use memo::WitnessMemo;
pub use opening::Reduction;
pub(crate) use opening::{answer_at, opening_error, reduce_in_fork, with_opening_inputs};
pub(crate) use prefetch::NextSpan;
pub use run::forward_state;
pub(crate) use run::{CpuWitness, SegmentRun};
pub use span::{SpanWeights, merge_columns};
pub(crate) use span::{registered_span, span_output, weight_rows};
pub use values::hidden_after;
pub(crate) use values::job_hidden_after;

use crate::codeword_cache::{CodewordCache, WeightSymbols};
use crate::group::histogram::CommittedHistogram;
use crate::hidden_state::state_len;
use crate::kernels::CommitKernels;
use crate::kernels::layer::LayerKernels;
use crate::kernels::proof::{ProofKernels, ResidentWeights, Weights};
use crate::prover::aggregate::join::AggregateError;
use crate::prover::commitment::{CommittedTree, CommittedValues, RegisteredOracle};
use crate::prover::final_sumcheck::Grinder;
use crate::prover::group_tree::{GroupTree, QueryPositions};
use crate::prover::histogram::HistogramProver;
use crate::prover::segment;
use crate::registration::{RegisterError, code_shape, open_group_tree};
use crate::ungrouped::int8_decoder;
use crate::ungrouped::segment::OwnTree;
use crate::witness::WitnessError;
use boundary::BoundaryValues;
use circuits::PrebuiltCircuits;
use obelysk_model::bounded_cache::BoundedCache;
use obelysk_model::infer::decoder::{DecoderLayerTrace, HeadTrace, TokenEmbedTrace};
use obelysk_model::infer::int16::{self, Int16EmbedTrace, Int16HeadTrace, Int16LayerTrace};
use obelysk_model::infer::products::ProductCache;
use obelysk_model::infer::{self, EmbedTrace, InferError, LayerTrace};
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::store::StoreError;
use obelysk_model::{SegmentWeights, WeightSource};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{Descriptor, Encoder, Int16Model};
use obelysk_protocol::circuit::functions::{claimed_functions, for_opening};
use obelysk_protocol::circuit::input::CheckedRow;
use obelysk_protocol::circuit::{BuildError, PublicInput, Segments, segment_count};
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{ForkSeeds, SegmentBoundaries, StatementView};
use obelysk_protocol::verifier::boundary::input_for_span;
use obelysk_protocol::verifier::continued::histogram::{HistogramProof, indexed_scores};
use obelysk_protocol::verifier::continued::state_claims;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::opening::OracleClaim;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::segment::ClaimsProof;
use obelysk_protocol::verifier::span::{oracle_claims, segment_fork};
use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use values::SegmentWitness;

/// All kernels a prover needs.
pub trait Backend: LayerKernels + ProofKernels<Weights = <Self as CommitKernels>::Int8> {}
impl<T: LayerKernels + ProofKernels<Weights = <T as CommitKernels>::Int8>> Backend for T {}

/// An error from one of the steps of proving a segment.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The input is invalid for this model.
    #[error(transparent)]
    Infer(#[from] InferError),
    /// No witness can be built from the trace.
    #[error(transparent)]
    Witness(#[from] WitnessError),
    /// The circuit cannot be built.
    #[error(transparent)]
    Circuit(#[from] BuildError),
    /// Registered weights are missing or wrong.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// The segment's weights cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The claims to open are invalid for this statement.
    #[error(transparent)]
    Verify(#[from] VerifyError),
    /// The opening does not match the claims.
    #[error("opening: {0}")]
    Opening(String),
    /// The aggregated opening of all segments failed.
    #[error("opening of all segments: {0}")]
    Aggregate(#[from] AggregateError),
    /// The model has hidden weights, so it must be proved with the `hiding` module.
    #[error(
        "internal error: the model's weights are hidden, so its segments must be proved with the \
         `hiding` prover, which masks values with one-time pads"
    )]
    Epoch,
    /// A registration with hidden weights allows a limited number of proofs, and this proof could
    /// not be counted against that limit.
    #[error("{0}")]
    Counted(String),
    /// A failure for a model with hidden weights, with the revealing values removed.
    #[error("{0}; values are omitted because the model's weights are hidden")]
    Redacted(&'static str),
    /// No device is available for proving.
    #[error(
        "a proof needs at least one device: specify a device, or omit the option to use the \
         default"
    )]
    Place,
    /// The input hidden state has the wrong length.
    #[error(
        "the received hidden state has {found} values, this job needs {expected}: it belongs to \
         another job"
    )]
    Hidden {
        /// The number of values received.
        found: usize,
        /// The number of values expected.
        expected: usize,
    },
    /// The input hidden state contains a value that no segment of this model can output.
    #[error(
        "the received hidden state has the value {0}, which this model cannot produce: it belongs \
         to another job"
    )]
    HiddenValue(i32),
    /// The model produces a different token from the claimed completion. If both tokens are equal,
    /// the row's token list is false.
    #[error(
        "the completion is not the model's output: after token {row} the model produces {found}, \
         but the claim is {claimed}"
    )]
    Completion {
        /// The row on the token axis.
        row: u32,
        /// The token that the model produces.
        found: u32,
        /// The token that the public input claims.
        claimed: u32,
    },
}

/// A registered model that is ready for proving. A segment's weights, their tiled form and their
/// codewords are loaded on demand and cached up to a size limit.
pub struct LoadedModel<S: HashSuite, B: Backend> {
    /// The model's public registration.
    pub registered: Registered,
    /// The model id: the hash of the registration.
    pub id: Digest,
    /// The source of the model's weights.
    pub model: Box<dyn WeightSource>,
    pub(crate) dir: PathBuf,
    /// The cached weight oracle of each span, or `None` for a segment without matrices.
    oracles: BoundedCache<Option<RegisteredOracle<B>>, Range<usize>>,
    /// The caller's limit for `oracles`. A span that needs the memory lowers the cache's own.
    tile_limit: AtomicUsize,
    load_lock: Mutex<()>,
    prebuilt: Mutex<VecDeque<PrebuiltCircuits>>,
    suite: std::marker::PhantomData<S>,
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Wraps a registered model whose codeword files are in `dir`. Caches up to [`WEIGHT_BYTES`] of
    /// weight tiles.
    #[must_use]
    pub fn new(registered: Registered, model: impl WeightSource + 'static, dir: PathBuf) -> Self {
        Self::with_tile_limit(registered, model, dir, WEIGHT_BYTES)
    }

    /// Like [`Self::new`], but caches up to `bytes` of weight tiles. The tiles of the most recently
    /// used segment are always cached.
    #[must_use]
    pub fn with_tile_limit(
        registered: Registered,
        model: impl WeightSource + 'static,
        dir: PathBuf,
        bytes: usize,
    ) -> Self {
        let id = registered.model_id::<S>();
        let model = Box::new(model);
        let oracles = BoundedCache::new(bytes);
        let suite = std::marker::PhantomData;
        Self {
            registered,
            id,
            model,
            dir,
            oracles,
            tile_limit: AtomicUsize::new(bytes),
            load_lock: Mutex::new(()),
            prebuilt: Mutex::default(),
            suite,
        }
    }

    /// Opens the tree of a layer group's weights, whose file is in the model's folder.
    ///
    /// # Errors
    /// As [`open_group_tree`].
    pub fn group_tree(&self, group: usize) -> Result<GroupTree, RegisterError> {
        open_group_tree(&self.registered, &self.dir, group)
    }

    /// Returns the symbols of a group's weights, if its codewords are cached. A GPU computes them
    /// instead of waiting for the disk.
    pub(crate) fn cached_symbols(
        &self,
        backend: &B,
        group: usize,
        positions: &QueryPositions,
    ) -> Option<WeightSymbols> {
        let cache = CodewordCache::new(&self.registered, &self.dir)
            .filter(|_| backend.own_memory().is_none())?;
        cache.read(group, &self.group_tree(group).ok()?, positions)
    }

    /// Evicts all cached weight tiles. They are reloaded when a segment needs them.
    pub fn evict_tiles(&self) {
        self.oracles.clear();
    }

    /// Sets the size limit of the weight tile cache, in bytes.
    pub fn set_tile_limit(&self, bytes: usize) {
        self.tile_limit.store(bytes, Ordering::Relaxed);
        self.oracles.set_limit(bytes);
    }

    pub(crate) fn tile_limit(&self) -> usize {
        self.tile_limit.load(Ordering::Relaxed)
    }

    /// Keeps at most `bytes` of tiles until the next call, and returns the limit that applies.
    pub(crate) fn restrict_tiles(&self, bytes: usize) -> usize {
        let limit = bytes.min(self.tile_limit());
        self.oracles.set_limit(limit);
        limit
    }

    /// Evicts weights and tiles until each take at most half of `bytes`. Their limits stay.
    pub(crate) fn shrink_weights(&self, bytes: usize) {
        self.model.shrink_cache(bytes / 2);
        self.oracles.shrink_to(bytes / 2);
    }

    /// Returns the size of the cached weight tiles, in bytes.
    pub fn cached_tile_bytes(&self) -> usize {
        let cached = self.oracles.values();
        let oracles = cached.iter().filter_map(|oracle| oracle.as_ref().as_ref());
        oracles.map(|oracle| oracle.digits() * oracle.plane()).sum()
    }

    /// Evicts the weight tiles of one segment, which also closes the segment's codeword file.
    pub fn evict_segment(&self, segment: usize) {
        self.evict_span(segment..segment + 1);
    }

    /// Evicts the weight tiles of a span with these segments of the registration.
    pub(crate) fn evict_span(&self, segments: Range<usize>) {
        self.oracles.remove(&segments);
    }

    /// Returns the oracle of the model's function tables (lookup tables that are committed at
    /// registration), if the segment has claims on them.
    fn function_tables(
        &self,
        backend: &B,
        committed: &Committed<B>,
    ) -> Result<Option<Arc<Option<RegisteredOracle<B>>>>, JobError> {
        committed
            .uses_function_tables
            .then(|| self.oracle(backend, segment_count(&self.registered.descriptor)))
            .transpose()
    }

    /// Returns a segment's weight oracle, loading it if necessary. The index after the last segment
    /// selects the function tables.
    fn oracle(
        &self,
        backend: &B,
        segment: usize,
    ) -> Result<Arc<Option<RegisteredOracle<B>>>, JobError> {
        self.span_oracle(backend, segment..segment + 1)
    }

    /// Like [`Self::oracle`], for the weights of these segments of the registration.
    fn span_oracle(
        &self,
        backend: &B,
        segments: Range<usize>,
    ) -> Result<Arc<Option<RegisteredOracle<B>>>, JobError> {
        // Another span in flight may hold the lock for a whole upload.
        if let Some(oracle) = self.oracles.get(&segments) {
            return Ok(oracle);
        }
        // Load one oracle at a time, so that two threads do not read the same weights twice.
        let _guard = self
            .load_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.oracles.get_or_compute(segments.clone(), || {
            let oracle = self.load_oracle(backend, segments)?;
            // A plane is the number of bytes that one base-256 digit of every weight takes.
            let bytes = oracle.as_ref().map_or(0, |o| o.digits() * o.plane());
            Ok((oracle, bytes))
        })
    }
}

/// The owned trace of one segment's forward pass.
pub enum SegmentTrace {
    /// Segment 0 of an encoder.
    Embed(Box<EmbedTrace>),
    /// A layer of an encoder.
    Layer(Box<LayerTrace>),
    /// The head of an encoder, which computes nothing.
    Pool,
    /// Segment 0 of an int8 decoder.
    TokenEmbed(Box<TokenEmbedTrace>),
    /// A layer of an int8 decoder.
    DecoderLayer(Box<DecoderLayerTrace>),
    /// The head of an int8 decoder, with the claimed token of every checked row.
    Head(Box<HeadTrace>, Vec<u32>),
    /// Segment 0 of an int16 decoder.
    Int16Embed(Box<Int16EmbedTrace>),
    /// A layer of an int16 decoder.
    Int16Layer(Box<Int16LayerTrace>),
    /// The head of an int16 decoder.
    Int16Head(Box<Int16HeadTrace>),
}

impl SegmentTrace {
    /// Returns the hidden state for the next segment, or `None` for the head.
    #[must_use]
    pub fn hidden(&self) -> Option<Vec<i32>> {
        // In a trace, `u` is an encoder's normalised state and `x` is a decoder's residual stream.
        let normalised = match self {
            Self::Embed(trace) => &trace.norm.u,
            Self::Layer(trace) => &trace.ffn.norm.u,
            Self::TokenEmbed(trace) => return Some(trace.x.clone()),
            Self::DecoderLayer(trace) => return Some(trace.ffn.x.clone()),
            Self::Int16Embed(trace) => return Some(trace.x.clone()),
            Self::Int16Layer(trace) => return Some(trace.output_state()),
            Self::Pool | Self::Head(..) | Self::Int16Head(_) => return None,
        };
        Some(normalised.iter().map(|&v| i32::from(v)).collect())
    }
}

/// Runs one segment of the integer model. `input_state` is the previous segment's hidden state
/// (empty for segment 0).
///
/// # Errors
/// Fails if the input or hidden state is invalid for this model, the weights cannot be read, or the
/// claimed completion is not the model's output.
pub fn forward(
    model: &dyn WeightSource,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<SegmentTrace, JobError> {
    forward_text(model, input.into(), segment, input_state)
}

/// Like [`forward`], also for the embedding and the head of a link of a continued proof.
fn forward_text(
    model: &dyn WeightSource,
    text: Text<'_>,
    segment: usize,
    input_state: &[i32],
) -> Result<SegmentTrace, JobError> {
    let input = text.input;
    check_state_len(model.descriptor(), input, segment, input_state)?;
    let segment = Segments::new(model.descriptor(), input.tokens()).registered(segment);
    let weights = &*model.segment(segment)?;
    match model.descriptor() {
        Descriptor::Encoder(descriptor) => {
            forward_encoder(weights, descriptor, input, segment, input_state)
        }
        Descriptor::Int8(descriptor) => {
            int8_decoder::forward(weights, descriptor, input, segment, input_state)
        }
        Descriptor::Int16(descriptor) => forward_int16_decoder(
            weights,
            descriptor,
            text,
            segment,
            input_state,
            model.products(),
        ),
    }
}

/// Checks the length of the hidden state that enters a segment.
fn check_state_len(
    descriptor: &Descriptor,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<(), JobError> {
    let expected = state_len(descriptor, input, segment);
    if input_state.len() != expected {
        return Err(JobError::Hidden {
            found: input_state.len(),
            expected,
        });
    }
    Ok(())
}

/// Runs one segment of an encoder.
fn forward_encoder(
    weights: &SegmentWeights,
    descriptor: &Encoder,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<SegmentTrace, JobError> {
    let ids = &input.ids;
    let padded_tokens = infer::padded_length(input.tokens());
    if segment == 0 {
        return Ok(SegmentTrace::Embed(Box::new(infer::embed(
            descriptor,
            weights,
            ids,
            padded_tokens,
        )?)));
    }
    match descriptor.layers.get(segment - 1) {
        Some(spec) => {
            let u = narrow_to_i16(input_state)?;
            Ok(SegmentTrace::Layer(Box::new(infer::layer(
                descriptor,
                spec,
                weights,
                &u,
                ids.len(),
                padded_tokens,
            )?)))
        }
        None => Ok(SegmentTrace::Pool),
    }
}

/// Checks that the claimed completion matches the tokens that the model produced.
pub(crate) fn check_completion(checked: &[CheckedRow], tokens: &[u32]) -> Result<(), JobError> {
    match checked
        .iter()
        .zip(tokens)
        .find(|(c, found)| c.target != **found)
    {
        Some((c, &found)) => Err(JobError::Completion {
            row: c.row,
            found,
            claimed: c.target,
        }),
        None => Ok(()),
    }
}

/// Runs one segment of an int16 decoder.
fn forward_int16_decoder(
    weights: &SegmentWeights,
    descriptor: &Int16Model,
    text: Text<'_>,
    segment: usize,
    input_state: &[i32],
    products: Option<&ProductCache>,
) -> Result<SegmentTrace, JobError> {
    let input = text.input;
    if segment == 0 {
        return Ok(SegmentTrace::Int16Embed(Box::new(int16::embed_text(
            descriptor, weights, text,
        )?)));
    }
    if segment <= descriptor.layers.len() {
        return Ok(SegmentTrace::Int16Layer(Box::new(int16::layer(
            descriptor,
            segment - 1,
            weights,
            input_state,
            input,
        )?)));
    }
    let head = int16::head_of_text(descriptor, weights, input_state, text, products)?;
    if input.output.is_empty() {
        check_completion(&text.checked(), &head.tokens)?;
    } else {
        lists::check(descriptor, text, &head)?;
    }
    Ok(SegmentTrace::Int16Head(Box::new(head)))
}

/// Converts a hidden state to the 16-bit values that an encoder uses.
fn narrow_to_i16(hidden: &[i32]) -> Result<Vec<i16>, JobError> {
    hidden
        .iter()
        .map(|&v| i16::try_from(v).map_err(|_| JobError::HiddenValue(v)))
        .collect()
}

/// A hidden state in the backend's memory.
pub(crate) type DeviceState<B> = <B as CommitKernels>::Base;

/// The source of a witness's Merkle tree.
pub(crate) enum TreeSource<B: Backend> {
    /// The group's tree of values. Nothing is encoded until the caller adds the witness to it.
    Shared,
    /// The tree of an earlier commitment to the same witness.
    Existing(CommittedTree<B>),
    /// A new tree of its own, which is built only for a model without layer groups.
    Own(OwnTree),
}

/// Computes a span's witness, and lays it out as the rows of a commitment. `on_output` receives the
/// output state as soon as it is known, with the backend's copy if it has one.
pub(crate) fn commit_with_tree<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: JobInput<'_>,
    span: Range<usize>,
    input_state: &[i32],
    tree_source: TreeSource<B>,
    memo: &mut WitnessMemo,
    on_output: impl FnOnce(Arc<Vec<i32>>, Option<DeviceState<B>>),
) -> Result<Committed<B>, JobError> {
    if model.registered.has_hidden_weights() {
        return Err(JobError::Epoch);
    }
    let SegmentWitness {
        circuit,
        columns,
        stacked,
        extra_column_bytes,
        output_state,
        device_state: state,
    } = span::compute_witness(backend, model, input, span.clone(), input_state, memo)?;
    let output_state = output_state.map(Arc::new);
    on_output(output_state.clone().unwrap_or_default(), state);
    let _span = tracing::info_span!("encode").entered();
    let code = code_shape(&model.registered.descriptor);
    let rows = value_rows(&circuit, code.h as usize);
    let values = match tree_source {
        TreeSource::Shared => CommittedValues::in_joint_tree(code, stacked, rows, None),
        TreeSource::Existing(tree) => tree.with_rows(stacked),
        TreeSource::Own(tree) => tree.build::<S, B>(backend, code, stacked, rows),
    };
    // A cell takes four bytes. A row has `2^code.h` cells, and its codeword `2^code.log_n()`.
    let codeword_bytes = if values.has_words() {
        (4 * rows) << code.log_n()
    } else {
        0
    };
    let bytes = ((4 * rows) << code.h) + extra_column_bytes + codeword_bytes + values.tree_bytes();
    let has_own_memory = backend.own_memory().is_some();
    // With committed function tables, the proof is for another form of the circuit.
    let mut retained_circuit = None;
    let mut uses_function_tables = false;
    if model.registered.tables.is_some() {
        uses_function_tables = claimed_functions(&for_opening(circuit)).next().is_some();
    } else if has_own_memory || span.len() > 1 {
        retained_circuit = Some(Box::new(circuit));
    }
    let input_state = (!has_own_memory).then(|| input_state.to_vec());
    Ok(Committed {
        columns,
        values,
        input_state,
        output_state,
        bytes,
        codeword_bytes,
        extra_column_bytes,
        weight_segments: registered_span(model.registered.segments(input.input), &span),
        uses_function_tables,
        retained_circuit,
        tile_evaluations: Mutex::default(),
    })
}

/// Runs proof-of-work grinding on the backend.
pub struct BackendGrinder<'a, B>(pub(crate) &'a B);

impl<'a, B> BackendGrinder<'a, B> {
    /// Wraps a backend.
    pub const fn new(backend: &'a B) -> Self {
        Self(backend)
    }
}

impl<S: HashSuite, B: Backend> Grinder<S> for BackendGrinder<'_, B> {
    fn grind(&self, transcript: &mut Transcript<S>, bits: u32) -> u64 {
        crate::prover::opening::grind(self.0, transcript, bits)
    }
}

/// The result of proving a segment up to its opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentClaims {
    /// The values of the boundaries before and after the segment, one per limb (a part into which
    /// the hidden state is split). They are empty before the first segment and after the last.
    pub boundaries: (Vec<QM31>, Vec<QM31>),
    /// The proof of the segment's claims.
    pub proof: ClaimsProof,
}

/// A segment's transcript fork just after its claims are proved, with the oracle claims that remain
/// to be opened.
pub(crate) struct Fork<S: HashSuite> {
    pub(crate) transcript: Transcript<S>,
    pub(crate) oracle_claims: Vec<OracleClaim>,
    /// The proof of a link's indexed scores, and the last of those oracles.
    pub(crate) histogram: Option<(HistogramProof, CommittedHistogram)>,
}

/// Proves the span that starts at `segment` up to its opening, and returns the fork in which the
/// opening continues.
pub(crate) fn prove_forked<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    segment: usize,
    committed: &Committed<B>,
) -> Result<(SegmentClaims, Fork<S>), JobError> {
    let ForkSeeds { seed, start, .. } = &seeds;
    let registration = &model.registered;
    let circuit = committed.circuit(&model.registered, statement, segment)?;
    let evaluate = || {
        let _span = tracing::info_span!("boundary").entered();
        boundary::evaluate::<S, B>(
            backend,
            registration,
            statement,
            seed,
            segment,
            &circuit,
            committed,
        )
    };
    let BoundaryValues { before, after } = evaluate()?;
    let input = input_for_span::<S>(
        registration,
        statement,
        seed,
        committed.span(segment),
        &circuit,
        SegmentBoundaries::default()
            .with_incoming(&before)
            .with_outgoing(&after),
    );
    let mut transcript = segment_fork::<S>(start, statement, segment)
        .with_stretching(registration.security.is_stretched);
    let grinder = BackendGrinder(backend);
    // If the backend supports it, fold the resident weights that will be opened later, instead of
    // copying them to the backend twice.
    let weight_oracle = if backend.folds_kept() {
        Some(model.span_oracle(backend, committed.weight_segments.clone())?)
    } else {
        None
    };
    let scores = indexed_scores(registration, statement, &committed.span(segment), &circuit)?;
    let code = code_shape(&registration.descriptor);
    let mut histogram = None;
    let mut commit_histogram = |rows: &[QM31]| {
        let committed = CommittedHistogram::new::<S, B>(backend, code, rows);
        histogram.insert(committed).tree.root()
    };
    let mut histogram_prover = None;
    if let Some(scores) = &scores {
        let kernels = backend.index_kernels().ok_or(JobError::Place)?;
        let bits = registration.security.seed_grinding_for(&circuit);
        histogram_prover = Some(HistogramProver::new(
            kernels,
            scores,
            bits,
            &mut commit_histogram,
        ));
    }
    let mut prove = |weights: Weights<'_, B>| {
        segment::prove_indexed(
            &mut transcript,
            backend,
            &input,
            &committed.columns,
            weights,
            &grinder,
            histogram_prover.as_mut(),
        )
    };
    let (proof, proved) = match weight_oracle.as_deref().and_then(Option::as_ref) {
        Some(oracle) => {
            let resident = Weights::Kept(ResidentWeights {
                weights: oracle.values(),
                digits: oracle.digits(),
                plane: oracle.plane(),
            });
            prove(resident)?
        }
        None => {
            let weights =
                span::SpanWeights::read(&*model.model, committed.weight_segments.clone())?;
            let matrices = weights.matrix_rows(&circuit);
            prove(Weights::Rows(&matrices))?
        }
    };
    let opening_point = proved
        .claims
        .weights
        .as_ref()
        .map(|weights| weights.point.clone());
    *committed
        .tile_evaluations
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = opening_point.zip(proved.partials);
    let states = state_claims(
        &mut transcript,
        registration,
        statement,
        committed.span(segment),
        &circuit,
        &proved.claims.values.0,
        &proof.last.columns,
    )?;
    let mut oracles = oracle_claims(
        registration,
        &circuit,
        committed.weight_segments.start,
        committed.root(),
        proved.claims,
    );
    oracles.extend(states);
    let proved_scores = histogram_prover.and_then(HistogramProver::finish);
    let histogram_proof = proved_scores.map(|(proof, leaf)| {
        oracles.push(proof.oracle.claim(S::default(), input.shape.h, &leaf));
        proof
    });
    Ok((
        SegmentClaims {
            boundaries: (before, after),
            proof,
        },
        Fork {
            transcript,
            oracle_claims: oracles,
            histogram: histogram_proof.zip(histogram),
        },
    ))
}

//! Measures completions, on the CPU, on GPUs or on a cluster, and checks that a proof can state the result.

use super::generate::{Tokens, open_weights};
use super::generation_devices::GenerationDevices;
use super::long_masks;
use crate::cluster::credentials::block_on;
use crate::cluster::remote::{self, ClusterClient};
use crate::error::{Error, RequestError};
use crate::host::Host;
use crate::models::model_folder::ModelFolder;
use obelysk_model::WeightSource;
use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, ScoreError};
use obelysk_model::infer::int16::stage::{Chunk, Stage};
use obelysk_model::infer::products::Repeated;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingError};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{self, ListsError, SequenceLists};
use obelysk_protocol::verifier::CompletionScore;
use std::sync::mpsc;

/// The model reads this many rows at a time, which bounds its activations.
const ROWS_PER_PASS: usize = 512;

/// Completions with what was measured about each.
#[derive(Clone, Debug, Default)]
pub struct MeasuredBatch {
    /// The prompts and completions.
    pub tokens: Tokens,
    /// The lists that a proof states, one for each sequence.
    pub lists: Vec<SequenceLists>,
    /// The gaps and log-probabilities, one for each sequence.
    pub scores: Vec<CompletionScore>,
}

/// The measurements of one completion. Unlike [`Measured`], it need not fit one statement.
pub(super) struct ListsAndScore {
    pub lists: SequenceLists,
    pub score: CompletionScore,
}

impl ListsAndScore {
    /// Adds a completion's masks to its other lists, and derives its score from them.
    fn new(
        descriptor: &Descriptor,
        given: &GivenCompletion,
        lists: SequenceLists,
    ) -> Result<Self, ScoreError> {
        if long_masks::exceed_one_proof(given) {
            return long_masks::state(descriptor, given, lists);
        }
        Measured::from_lists(descriptor, given, lists).map(Into::into)
    }
}

impl From<Measured> for ListsAndScore {
    fn from(Measured { lists, score, .. }: Measured) -> Self {
        Self { lists, score }
    }
}

impl MeasuredBatch {
    fn new(given: &[GivenCompletion], results: Vec<ListsAndScore>) -> Self {
        let mut batch = Self::default();
        for (given, measured) in given.iter().zip(results) {
            batch.tokens.ids.extend(given.ids());
            batch.tokens.sequences.push(given.sequence());
            batch.lists.push(measured.lists);
            batch.scores.push(measured.score);
        }
        batch
    }

    /// States the masks of the model's own completions, of which none
    /// [needs logits](GivenCompletion::needs_logits). The model does not run.
    pub fn of_masks(model: &ModelFolder, own: &[GivenCompletion]) -> Result<Self, Error> {
        let descriptor = &model.registered.descriptor;
        let state = |own| ListsAndScore::new(descriptor, own, SequenceLists::default());
        let results: Result<Vec<ListsAndScore>, ScoreError> = own.iter().map(state).collect();
        Ok(Self::new(own, results?))
    }
}

/// Fails unless proofs of this model may state gaps, log-probabilities, top-k and top-p.
pub fn require_lists(model: &ModelFolder) -> Result<(), Error> {
    Ok(lists::check_model(&model.registered).map_err(ScoreError::from)?)
}

/// Fails unless proofs of this model can state this decoding's options, and masks if `is_masked`.
pub fn require_decoding(
    model: &ModelFolder,
    decoding: &Decoding,
    is_masked: bool,
) -> Result<(), Error> {
    let registered = &model.registered;
    if decoding.is_plain() && !is_masked {
        return Ok(());
    }
    lists::check_model(registered).map_err(|error| -> Error {
        let reason = match error {
            _ if !decoding.is_adjusted() && !is_masked => return ScoreError::from(error).into(),
            ListsError::HiddenWeights => {
                "the token lists that state them would reveal its hidden weights: remove them, or \
                 register it without --hidden"
            }
            ListsError::Contract => {
                "it is registered for a contract, which cannot verify them: remove them, or \
                 register it with the default suite"
            }
            _ => {
                "it is not an int16 decoder that can sample: remove them, or register it with \
                 --weights int16"
            }
        };
        RequestError::UnsupportedDecoding(reason).into()
    })?;
    decoding
        .check(&registered.descriptor)
        .map_err(|error| match error {
            // Callers may match the variants that these errors have always had.
            DecodingError::Greedy(option) if option.is_released() => ScoreError::GreedyTruncation,
            DecodingError::Model(error) => ScoreError::Lists(error),
            DecodingError::Sampling => ScoreError::Infer(InferError::Sampling),
            error => error.into(),
        })?;
    let needs_groups = decoding.needs_bounds(false) || (is_masked && !decoding.is_plain());
    if needs_groups && !lists::supports_decoding(registered) {
        return Err(ScoreError::from(ListsError::NoGroups).into());
    }
    Ok(())
}

/// Runs the model over a completion, on the accelerator of `offload` if there is one.
fn measure(
    descriptor: &Descriptor,
    weights: &dyn WeightSource,
    offload: Option<Offload<'static>>,
    given: &GivenCompletion,
) -> Result<ListsAndScore, Error> {
    let (model, _) = lists::check_descriptor(descriptor).map_err(ScoreError::from)?;
    // Only this inference's products are in the cache.
    let source = Repeated::new(&weights);
    let segments = 0..model.layers.len() + 2;
    let mut stage = Stage::with_offload(model, segments, offload)?.saving_only(model, &[]);
    let mut rows: Vec<i32> = given.ids().into_iter().map(u32::cast_signed).collect();
    // The last token is predicted but never read.
    rows.pop();
    for (pass, ids) in rows.chunks(ROWS_PER_PASS).enumerate() {
        let chunk = Chunk::new(0, pass * ROWS_PER_PASS, ids).repeated(true);
        stage.try_run(model, &source, &[chunk], &|| ())?;
    }
    let tokens = 0..given.sequence().completion as usize;
    let lists = stage.score(model, &source, 0, given, tokens, &|| ())?;
    Ok(ListsAndScore::new(descriptor, given, lists)?)
}

/// Measures completions on this machine, with a progress bar.
fn measure_here(
    host: &dyn Host,
    model: &ModelFolder,
    given: &[GivenCompletion],
    devices: &GenerationDevices,
) -> Result<Vec<ListsAndScore>, Error> {
    let cache_bytes = remote::generation_cache_bytes();
    let weights = open_weights(host, model, cache_bytes, devices)?;
    // A stage owns the callback for its GPU's failure, so that cannot borrow the host.
    let (sender, notes) = mpsc::channel();
    let note = move |text: &str| _ = sender.send(text.to_owned());
    let offload = match devices.gpus() {
        [] => None,
        _ => devices.load(&weights, cache_bytes, note)?,
    };
    notes.try_iter().for_each(|text| host.note(&text));
    let bar = host.bar(given.len(), "scoring");
    let measure = |given| {
        let result = measure(
            &model.registered.descriptor,
            &weights,
            offload.clone(),
            given,
        );
        notes.try_iter().for_each(|text| bar.note(&text));
        result.inspect(|_| bar.inc(1))
    };
    let results = given.iter().map(measure).collect();
    bar.finish();
    results
}

/// Measures completions on a cluster, with a progress bar. An inner error concerns only its
/// completion.
pub fn measure_on_cluster(
    host: &dyn Host,
    model: &ModelFolder,
    given: &[GivenCompletion],
    remote: &ClusterClient,
) -> Result<Vec<Result<Measured, ScoreError>>, Error> {
    let tokens = given
        .iter()
        .map(|given| given.sequence().completion as usize);
    let bar = host.bar(tokens.sum(), "scoring");
    let outcome = block_on(remote.measure(&model.registered, given, &*bar));
    bar.finish();
    outcome?
}

/// Measures completions on the nodes of `remote` if [`remote::select`] chooses them, and
/// otherwise on `devices`. All of them are checked first.
pub fn measure_all(
    host: &dyn Host,
    model: &ModelFolder,
    given: &[GivenCompletion],
    remote: Option<&ClusterClient>,
    devices: &GenerationDevices,
) -> Result<MeasuredBatch, Error> {
    let descriptor = &model.registered.descriptor;
    require_lists(model)?;
    for given in given {
        given.check(descriptor)?;
        require_decoding(model, given.decoding(), !given.masks().is_empty())?;
    }
    let results = match remote::select(remote, model)? {
        Some(remote) => measure_on_cluster(host, model, given, remote)?
            .into_iter()
            .map(|result| result.map(Into::into))
            .collect::<Result<_, _>>()?,
        None => measure_here(host, model, given, devices)?,
    };
    Ok(MeasuredBatch::new(given, results))
}

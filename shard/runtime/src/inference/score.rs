//! Measures completions, on the CPU or on a cluster, and checks that a proof can state the result.

use super::generate::{Tokens, open_weights};
use super::generation_devices::GenerationDevices;
use super::long_masks;
use crate::cluster::credentials::block_on;
use crate::cluster::remote::{self, ClusterClient};
use crate::error::{Error, RequestError};
use crate::host::Host;
use crate::models::model_folder::ModelFolder;
use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, ScoreError, measure};
use obelysk_model::infer::products::Repeated;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_protocol::circuit::decoding::{Decoding, DecodingError};
use obelysk_protocol::circuit::lists::{self, ListsError, SequenceLists};
use obelysk_protocol::verifier::CompletionScore;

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
    #[doc(hidden)]
    pub fn of_masks(model: &ModelFolder, own: &[GivenCompletion]) -> Result<Self, Error> {
        let descriptor = &model.registered.descriptor;
        let state = |own: &GivenCompletion| {
            if long_masks::exceed_one_proof(own) {
                return long_masks::state(descriptor, own, SequenceLists::default());
            }
            Measured::from_lists(descriptor, own, SequenceLists::default()).map(Into::into)
        };
        let results: Result<Vec<ListsAndScore>, ScoreError> = own.iter().map(state).collect();
        Ok(Self::new(own, results?))
    }
}

/// Fails unless proofs of this model may state gaps, log-probabilities, top-k and top-p.
pub fn require_lists(model: &ModelFolder) -> Result<(), Error> {
    Ok(lists::check_model(&model.registered).map_err(ScoreError::from)?)
}

/// Fails unless proofs of this model can state this decoding's options, and masks if `is_masked`.
#[doc(hidden)]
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
    let needs_groups = decoding.is_adjusted() || (is_masked && !decoding.is_plain());
    if needs_groups && !lists::supports_decoding(registered) {
        return Err(ScoreError::from(ListsError::NoGroups).into());
    }
    Ok(())
}

fn open(host: &dyn Host, model: &ModelFolder) -> Result<StoredModel, Error> {
    let cpu = GenerationDevices::dedicated(Vec::new(), false);
    open_weights(host, model, remote::generation_cache_bytes(), &cpu)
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

/// Measures completions where [`remote::select_for_scoring`] puts the model. All of them are
/// checked first.
pub fn measure_all(
    host: &dyn Host,
    model: &ModelFolder,
    given: &[GivenCompletion],
    remote: Option<&ClusterClient>,
) -> Result<MeasuredBatch, Error> {
    let descriptor = &model.registered.descriptor;
    require_lists(model)?;
    for given in given {
        given.check(descriptor)?;
        require_decoding(model, given.decoding(), !given.masks().is_empty())?;
    }
    let remote = remote::select_for_scoring(remote, model)?;
    let results: Result<Vec<ListsAndScore>, ScoreError> = match remote {
        Some(remote) => measure_on_cluster(host, model, given, remote)?
            .into_iter()
            .map(|result| result.map(Into::into))
            .collect(),
        None => {
            let weights: &dyn WeightSource = &open(host, model)?;
            let bar = host.bar(given.len(), "scoring");
            // Only this inference's products are in the cache.
            let source = Repeated::new(&weights);
            let measure = |given: &GivenCompletion| {
                let result = if long_masks::exceed_one_proof(given) {
                    long_masks::measure(descriptor, &source, given)
                } else {
                    measure(descriptor, &source, given).map(Into::into)
                };
                result.inspect(|_| bar.inc(1))
            };
            let results = given.iter().map(measure).collect();
            bar.finish();
            results
        }
    };
    Ok(MeasuredBatch::new(given, results?))
}

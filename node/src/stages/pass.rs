//! Runs one pass through a stage: decodes its chunks, supplies the weights, and collects the rows,
//! tokens or token lists that it requests.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_model::infer::InferError;
use obelysk_model::infer::decoder::decode::Source;
use obelysk_model::infer::int16::score::{GivenCompletion, ScoreError};
use obelysk_model::infer::int16::stage::{self, Stage};
use obelysk_model::infer::products::{ProductCache, Repeated};
use obelysk_model::packed::PackedWeights;
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_net::service::score::{ScoredTokens, TooFar};
use obelysk_net::service::stages::{Chunk, ChunkKind, Prefix};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::{Chooser, Decoding};
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::lists::TokenMask;
use tokio::runtime::Handle;

use super::weights::{Weights, read_unpacked};
use super::{Outbox, StageContext, StageError};
use crate::identity::Id;
use crate::model_folder::ModelFolder;

/// The result of one pass.
pub(super) struct PassOutput {
    /// Rows, or tokens from the last stage.
    pub(super) values: Vec<i32>,
    pub(super) scored: Vec<ScoredTokens>,
    /// The time spent where the stage runs, and so without scoring, which is always on the CPU.
    pub(super) stage_time: Duration,
}

/// Tokens of a given completion whose lists a pass requests.
struct ScoreRequest {
    sequence: u64,
    given: GivenCompletion,
    tokens: Range<usize>,
    is_repeat: bool,
}

/// A token that a pass requests from a mask.
struct MaskedRequest<'a> {
    chunk: stage::Chunk<'a>,
    chooser: Chooser,
    mask: TokenMask,
}

/// Runs the chunks, whose rows are concatenated in `input`, through the stage.
pub(super) fn run_pass(
    stage: &mut Stage,
    source: &StageWeights<'_>,
    chunks: &[Chunk],
    mut input: &[i32],
) -> Result<PassOutput, StageError> {
    let descriptor = int16_model(source.folder)?;
    let mut stage_chunks = Vec::new();
    let mut score_requests = Vec::new();
    let mut masked_requests = Vec::new();
    for chunk in chunks {
        let value_count = chunk
            .rows
            .len()
            .saturating_mul(stage.input_width(descriptor));
        let rows_input = input
            .split_off(..value_count)
            .ok_or(StageError::MissingInput)?;
        let stage_chunk = stage::Chunk::new(chunk.sequence, chunk.rows.start, rows_input)
            .repeated(chunk.is_repeat);
        stage_chunks.push(match &chunk.kind {
            ChunkKind::Greedy => stage_chunk.with_next_token(None),
            ChunkKind::Sampled(params, prompt_tokens) => {
                let prompt = take_ids(&mut input, *prompt_tokens)?;
                stage_chunk.with_next_token(Some(Sampling::from(*params).for_prompt(&prompt)))
            }
            ChunkKind::Drafted {
                draft_tokens,
                prompt_tokens,
                sampling,
            } => {
                let prompt = take_ids(&mut input, sampling.map_or(0, |_| *prompt_tokens))?;
                let noise = sampling.map(|params| Sampling::from(params).for_prompt(&prompt));
                stage_chunk.with_next_tokens(draft_tokens.saturating_add(1), noise)
            }
            ChunkKind::Masked {
                prompt_tokens,
                mask_words,
                sampling,
            } => {
                let prompt = take_ids(&mut input, *prompt_tokens)?;
                let decoding = Decoding::new(sampling.map(Sampling::from));
                let chooser = Chooser::new(&decoding, descriptor, &prompt, &[]);
                masked_requests.push(MaskedRequest {
                    chunk: stage_chunk,
                    chooser: chooser.map_err(InferError::from)?,
                    mask: TokenMask::from_words(take_ids(&mut input, *mask_words)?),
                });
                continue;
            }
            ChunkKind::Padding(preceding_rows) => stage_chunk.padding(prefix(*preceding_rows)),
            ChunkKind::Scored {
                prompt_tokens,
                end,
                sampling,
                scoring,
            } => {
                let prompt = take_ids(&mut input, *prompt_tokens)?;
                let given = GivenCompletion::new(prompt, take_ids(&mut input, *end)?)
                    .sampled(sampling.map(Sampling::from))
                    .truncated(scoring.truncation()?)
                    .logprobs(scoring.top_logprobs);
                score_requests.push(ScoreRequest {
                    sequence: chunk.sequence,
                    given,
                    tokens: scoring.done..*end,
                    is_repeat: chunk.is_repeat,
                });
                stage_chunk
            }
            _ => stage_chunk,
        });
    }
    let progress = || _ = source.outbox.send_heartbeat();
    let started = Instant::now();
    // In the output, the tokens from masks come last.
    stage_chunks.extend(masked_requests.iter().map(|request| {
        let chunk = request.chunk.clone();
        chunk.with_chosen_tokens(1, &request.chooser, Some(&request.mask))
    }));
    let values = stage.try_run(descriptor, source, &stage_chunks, &progress)?;
    let stage_time = started.elapsed();
    let mut scored = Vec::new();
    for ScoreRequest {
        sequence,
        given,
        tokens,
        is_repeat,
    } in score_requests
    {
        let repeated = Repeated::new(source);
        let source: &dyn Source = if is_repeat { &repeated } else { source };
        let lists = stage.score(
            descriptor,
            source,
            sequence,
            &given,
            tokens.clone(),
            &progress,
        );
        let result = match lists {
            // This is the text's fault, and must not fail the other sequences.
            Err(ScoreError::TooFar(index)) => Err(TooFar::new(index)),
            lists => Ok(lists?),
        };
        scored.push(ScoredTokens::new(tokens, result));
    }
    Ok(PassOutput {
        values,
        scored,
        stage_time,
    })
}

/// Removes `count` token ids from the start of a pass's input.
fn take_ids(input: &mut &[i32], count: usize) -> Result<Vec<u32>, StageError> {
    let ids = input.split_off(..count).ok_or(StageError::MissingPrompt)?;
    Ok(ids.iter().map(|id| id.cast_unsigned()).collect())
}

pub(super) fn int16_model(folder: &ModelFolder) -> Result<&Int16Model, StageError> {
    folder
        .registered
        .descriptor
        .int16()
        .ok_or(StageError::NotInt16)
}

pub(super) const fn prefix(prefix: Prefix) -> stage::Prefix {
    stage::Prefix::new(prefix.sequence, prefix.rows)
}

/// Supplies a stage's weights from memory if possible, otherwise from disk, otherwise from the
/// coordinator.
pub(super) struct StageWeights<'a> {
    pub(super) context: &'a StageContext,
    pub(super) outbox: &'a Outbox,
    pub(super) runtime: &'a Handle,
    pub(super) folder: &'a ModelFolder,
    /// The segments of the stage, if the weights that it reads should stay in memory.
    pub(super) cached_stage: Option<Range<u32>>,
}

impl StageWeights<'_> {
    fn get(&self, segment: usize) -> Result<Weights, InferError> {
        let cache = &self.context.weights;
        let segment = segment as u32;
        if let Some(weights) = cache.get(&self.folder.id, segment) {
            return Ok(weights);
        }
        self.read(segment, || match &self.cached_stage {
            Some(stage) => cache.load(self.folder, segment, stage),
            None => Weights::read(self.folder, segment),
        })
    }

    /// Calls `read` while the segment's files are on disk.
    fn read<T>(
        &self,
        segment: u32,
        read: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, InferError> {
        let pinned = self.runtime.block_on(self.context.fetch_segment(
            &Id(self.folder.id),
            segment,
            self.outbox,
        ));
        let pinned = pinned.map_err(|error| InferError::Weights(error.to_string()))?;
        let loaded = read().inspect_err(|_| pinned.iter().for_each(|pinned| pinned.invalidate()));
        loaded.map_err(|error| InferError::Weights(error.to_string()))
    }
}

impl Source for StageWeights<'_> {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        // Only a GPU takes layers in this form. It retains them, so the host does not.
        if index > 0 {
            let weights = self.read(index as u32, || read_unpacked(self.folder, index))?;
            return Ok(Segment::Shared(weights));
        }
        match self.get(index)? {
            Weights::Embedding(weights) => Ok(Segment::Shared(weights)),
            Weights::Packed(_) => Err(InferError::Segment(index)),
        }
    }

    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, InferError> {
        match self.get(index)? {
            Weights::Packed(weights) => Ok(weights),
            Weights::Embedding(_) => Err(InferError::Segment(index)),
        }
    }

    /// No proof follows a rerun, and a node with GPUs does not prove on its CPU.
    fn product_cache(&self) -> Option<&ProductCache> {
        let has_gpu = !self.context.session.node.gpu_budgets().is_empty();
        (self.folder.product_cache()).filter(|_| self.cached_stage.is_some() && !has_gpu)
    }
}

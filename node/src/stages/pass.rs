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
use obelysk_net::service::head::HeadRequest;
use obelysk_net::service::score::{ScoredTokens, TooFar};
use obelysk_net::service::stages::{Chunk, ChunkKind, Prefix};
use obelysk_protocol::circuit::decoding::Chooser;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::lists::{ListsError, TokenMask};
use tokio::runtime::Handle;

use super::weights::{Weights, read_unpacked};
use super::{Outbox, StageContext, StageError};
use obelysk_net::identity::Id;
use obelysk_runtime::models::model_folder::ModelFolder;

/// The result of one pass.
pub(super) struct PassOutput {
    /// Rows, or tokens from the last stage.
    pub(super) values: Vec<i32>,
    pub(super) scored: Vec<ScoredTokens>,
    /// The time for which the pass occupied the stage.
    pub(super) stage_time: Duration,
}

/// What a chunk asks of the head.
enum HeadWork {
    Nothing,
    Tokens {
        chooser: Chooser,
        mask: Option<TokenMask>,
    },
    Lists {
        given: GivenCompletion,
        tokens: Range<usize>,
    },
}

/// A chunk with its part of the payload.
struct ChunkInput<'a> {
    chunk: &'a Chunk,
    rows: &'a [i32],
    work: HeadWork,
}

impl<'a> ChunkInput<'a> {
    /// Removes a chunk's rows of `width` values, and its request, from the start of `input`.
    fn take(
        descriptor: &Int16Model,
        chunk: &'a Chunk,
        width: usize,
        input: &mut &'a [i32],
    ) -> Result<Self, StageError> {
        let rows = input.split_off(..chunk.rows.len().saturating_mul(width));
        let rows = rows.ok_or(StageError::MissingInput)?;
        let request = HeadRequest::take(&chunk.kind, input)?;
        let work = match (request, chunk.kind.listed_tokens()) {
            (None, _) => HeadWork::Nothing,
            (Some(mut request), None) => HeadWork::Tokens {
                mask: request.masks.pop(),
                chooser: Chooser::new(
                    &request.decoding,
                    descriptor,
                    &request.prompt,
                    &request.completion,
                )?,
            },
            (Some(request), Some(tokens)) => {
                let mut given = GivenCompletion::new(request.prompt, request.completion)
                    .decoded(request.decoding);
                if !request.masks.is_empty() {
                    given = given.with_masks_at(tokens.start, request.masks);
                }
                HeadWork::Lists { given, tokens }
            }
        };
        Ok(Self { chunk, rows, work })
    }

    fn stage_chunk(&self) -> stage::Chunk<'_> {
        let chunk = self.chunk;
        let rows = stage::Chunk::new(chunk.sequence, chunk.rows.start, self.rows)
            .repeated(chunk.is_repeat);
        match (&self.work, &chunk.kind) {
            (HeadWork::Tokens { chooser, mask }, kind) => {
                rows.with_chosen_tokens(kind.chosen_tokens(), chooser, mask.as_ref())
            }
            (_, ChunkKind::Padding(preceding_rows)) => rows.padding(prefix(*preceding_rows)),
            _ => rows,
        }
    }
}

/// Runs the chunks, whose rows are concatenated in `input`, through the stage. All of their tokens
/// come from one pass of the head.
pub(super) fn run_pass<'a>(
    stage: &mut Stage,
    source: &StageWeights<'_>,
    chunks: &'a [Chunk],
    mut input: &'a [i32],
) -> Result<PassOutput, StageError> {
    let descriptor = int16_model(source.folder)?;
    let width = stage.input_width(descriptor);
    let mut inputs = Vec::new();
    for chunk in chunks {
        inputs.push(ChunkInput::take(descriptor, chunk, width, &mut input)?);
    }
    inputs.sort_by_key(|input| input.chunk.kind.is_answered_last());
    let stage_chunks: Vec<_> = inputs.iter().map(ChunkInput::stage_chunk).collect();
    let progress = || _ = source.outbox.send_heartbeat();
    let started = Instant::now();
    let values = stage.try_run(descriptor, source, &stage_chunks, &progress)?;
    let mut scored = Vec::new();
    for ChunkInput { chunk, work, .. } in &inputs {
        let HeadWork::Lists { given, tokens } = work else {
            continue;
        };
        let repeated = Repeated::new(source);
        let source: &dyn Source = if chunk.is_repeat { &repeated } else { source };
        let lists = stage.score(
            descriptor,
            source,
            chunk.sequence,
            given,
            tokens.clone(),
            &progress,
        );
        let result = match lists {
            // This is the text's fault, and must not fail the other sequences.
            Err(
                ScoreError::TooFar(index) | ScoreError::Lists(ListsError::NotSampled { index, .. }),
            ) => Err(TooFar::new(index)),
            lists => Ok(lists?),
        };
        scored.push(ScoredTokens::new(tokens.clone(), result));
    }
    Ok(PassOutput {
        values,
        scored,
        stage_time: started.elapsed(),
    })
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

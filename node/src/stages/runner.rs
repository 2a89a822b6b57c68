//! Runs the forward passes of this node's pipeline stage (its consecutive layers) sequentially on a
//! dedicated thread.
//!
//! The stage saves the hidden state of every row (token position). When the coordinator requests an
//! export, these states are uploaded, so that a proof of the generated text need not recompute them
//! in forward work items. With layer groups, they [stay on the node](super::group_states).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};

use obelysk_model::infer::InferError;
use obelysk_model::infer::decoder::decode::Source;
use obelysk_model::infer::int16::pad_to_blocks;
use obelysk_model::infer::int16::score::{GivenCompletion, ScoreError};
use obelysk_model::infer::int16::stage::{self, SavedRows, Stage};
use obelysk_model::packed::PackedWeights;
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_net::service::score::{ScoredTokens, TooFar};
use obelysk_net::service::stages::{
    Chunk, ChunkKind, FromNode, Prefix, ToNode, Upload, from_payload, to_payload,
};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_protocol::circuit::sampling::NoiseSource;
use tokio::runtime::Handle;

use super::group_states::{MirroredRows, RowsKey, group_starts};
use super::weights::{Weights, read_unpacked};
use super::{Outbox, StageContext, StageError};
use crate::identity::Id;
use crate::model_folder::ModelFolder;

/// Mirrored rows take at most the memory for sequences, divided by this number.
const MIRROR_MEMORY_DIVISOR: usize = 4;

/// Starts the runner thread, which ends after the sender is dropped.
pub(super) fn start(
    context: Arc<StageContext>,
    outbox: Arc<Outbox>,
) -> mpsc::Sender<(ToNode, Vec<u8>)> {
    let (sender, commands) = mpsc::channel::<(ToNode, Vec<u8>)>();
    let mut runner = Runner {
        mirrored: MirroredRows::new(context.host.sequence_bytes / MIRROR_MEMORY_DIVISOR),
        context,
        outbox,
        runtime: Handle::current(),
        stages: BTreeMap::new(),
    };
    std::thread::spawn(move || {
        for (frame, payload) in commands {
            let (ToNode::Run { model, .. }
            | ToNode::Release { model, .. }
            | ToNode::Rows { model, .. }
            | ToNode::Fork { model, .. }
            | ToNode::Cache { model, .. }
            | ToNode::Export { model, .. }) = frame
            else {
                continue;
            };
            if runner.outbox.frames.is_closed() {
                return;
            }
            let outcome = catch_unwind(AssertUnwindSafe(|| runner.handle_frame(frame, &payload)));
            if let Err(error) = outcome.unwrap_or(Err(StageError::Panicked)) {
                runner.stages.remove(&model);
                runner.outbox.report_failure(model, &error);
            }
        }
    });
    sender
}

/// The runner thread's state: one stage for each model in use.
struct Runner {
    context: Arc<StageContext>,
    outbox: Arc<Outbox>,
    runtime: Handle,
    stages: BTreeMap<Id<32>, Stage>,
    mirrored: MirroredRows,
}

/// The result of one pass.
struct PassOutput {
    /// Rows, or tokens from the last stage.
    values: Vec<i32>,
    scored: Vec<ScoredTokens>,
}

/// Tokens of a given completion whose lists a pass requests.
struct ScoreRequest {
    sequence: u64,
    given: GivenCompletion,
    tokens: Range<usize>,
}

/// A token that a pass requests from a mask.
struct MaskedRequest {
    after: stage::Prefix,
    noise: Option<NoiseSource>,
    mask: TokenMask,
}

impl Runner {
    fn handle_frame(&mut self, frame: ToNode, payload: &[u8]) -> Result<(), StageError> {
        match frame {
            ToNode::Run {
                model,
                pass,
                segments,
                chunks,
                mirrored,
            } => {
                let PassOutput { values, scored } =
                    self.run_pass(model, segments, &chunks, &from_payload(payload))?;
                for segment in mirrored {
                    let rows = self.rows_before(model, segment as usize, &chunks)?;
                    self.outbox.send(
                        FromNode::Rows {
                            model,
                            pass,
                            segment,
                        },
                        rows,
                    );
                }
                self.outbox.send(
                    FromNode::Output {
                        model,
                        pass,
                        scored,
                    },
                    to_payload(&values),
                );
            }
            ToNode::Rows {
                model,
                segment,
                sequence,
                start,
            } => {
                let folder = self.context.folder(&model)?;
                let segment = segment as usize;
                let width = int16_model(&folder)?.state_width(segment.saturating_sub(1));
                let key = RowsKey {
                    sequence,
                    model,
                    segment,
                };
                self.mirrored
                    .write(key, start.saturating_mul(width), &from_payload(payload));
            }
            ToNode::Cache {
                model,
                export,
                prefixes,
                is_stage,
            } => {
                let states = self.cache_states(model, &prefixes, is_stage)?;
                self.outbox.send(
                    FromNode::Cached {
                        model,
                        export,
                        states,
                    },
                    Vec::new(),
                );
            }
            ToNode::Fork {
                model,
                from,
                sequence,
            } => self.fork(model, from, sequence)?,
            ToNode::Release { model, sequences } => {
                for sequence in &sequences {
                    self.mirrored.release(model, *sequence);
                }
                if let Some(stage) = self.stages.get_mut(&model) {
                    sequences
                        .into_iter()
                        .for_each(|sequence| stage.release(sequence));
                }
                self.free_if_idle(model);
            }
            ToNode::Export {
                model,
                export,
                prefixes,
            } => {
                let folder = self.context.folder(&model)?;
                let stage = self.stages.get_mut(&model).ok_or(StageError::NoRows)?;
                let prefixes: Vec<stage::Prefix> = prefixes.into_iter().map(prefix).collect();
                let rows = stage.take_rows(int16_model(&folder)?, &prefixes)?;
                let uploads = ExportUploader {
                    context: self.context.clone(),
                    model,
                    export,
                    rows: Arc::new(rows),
                };
                self.runtime.spawn(uploads.send_all(stage.segments()));
                self.free_if_idle(model);
            }
            _ => {}
        }
        Ok(())
    }

    /// Starts a sequence with a copy of the rows `from`, in the stage and among the mirrored rows,
    /// wherever those are.
    fn fork(&mut self, model: Id<32>, from: Prefix, sequence: u64) -> Result<(), StageError> {
        let folder = self.context.folder(&model)?;
        let descriptor = int16_model(&folder)?;
        for segment in group_starts(&folder) {
            let key = RowsKey {
                sequence: from.sequence,
                model,
                segment,
            };
            let values = from
                .rows
                .saturating_mul(descriptor.state_width(segment - 1));
            self.mirrored.fork(key, values, sequence);
        }
        let stage = self.stages.get_mut(&model);
        let Some(stage) = stage.filter(|stage| stage.has_rows(prefix(from))) else {
            return Ok(());
        };
        let segments = stage.segments();
        let source = StageWeights {
            context: &self.context,
            outbox: &self.outbox,
            runtime: &self.runtime,
            folder: &folder,
            segments: segments.start as u32..segments.end as u32,
        };
        let progress = || _ = self.outbox.send_heartbeat();
        Ok(stage.fork(descriptor, &source, prefix(from), sequence, &progress)?)
    }

    /// Returns the payload of the chunks' rows as they enter a segment of the stage.
    fn rows_before(
        &self,
        model: Id<32>,
        segment: usize,
        chunks: &[Chunk],
    ) -> Result<Vec<u8>, StageError> {
        let folder = self.context.folder(&model)?;
        let descriptor = int16_model(&folder)?;
        let stage = self.stages.get(&model).ok_or(StageError::NoRows)?;
        let mut payload = Vec::new();
        for chunk in chunks {
            let rows = stage.rows_before(descriptor, segment, chunk.sequence, chunk.rows.clone());
            payload.extend(to_payload(rows.ok_or(StageError::NoRows)?));
        }
        Ok(payload)
    }

    /// Caches each state between layer groups whose rows this node has, and returns their digests.
    fn cache_states(
        &mut self,
        model: Id<32>,
        prefixes: &[Prefix],
        is_stage: bool,
    ) -> Result<BTreeMap<u32, Id<32>>, StageError> {
        let folder = self.context.folder(&model)?;
        let descriptor = int16_model(&folder)?;
        let saved = if is_stage {
            let stage = self.stages.get_mut(&model).ok_or(StageError::NoRows)?;
            let prefixes: Vec<stage::Prefix> = prefixes.iter().copied().map(prefix).collect();
            Some(stage.take_rows(descriptor, &prefixes)?)
        } else {
            None
        };
        let cache = |segment: usize| {
            let width = descriptor.state_width(segment - 1);
            let state = saved
                .as_ref()
                .map(|rows| rows.hidden_state_before(segment))
                .filter(|state| !state.is_empty())
                .or_else(|| self.mirrored.state_before(model, segment, width, prefixes))?;
            // Stages skip the rows that a short block drops.
            let rows = state.len() / width;
            let state = pad_to_blocks(state, rows);
            self.outbox.send_heartbeat();
            Some((segment as u32, self.context.cache_state(&state)))
        };
        Ok(group_starts(&folder)
            .into_iter()
            .filter_map(cache)
            .collect())
    }

    /// Drops a model's stage if it has no sequences left, so that other models can evict its
    /// weights from the GPU. Weights in host memory are freed if they are only part of the stage.
    fn free_if_idle(&mut self, model: Id<32>) {
        if let Entry::Occupied(entry) = self.stages.entry(model)
            && entry.get().is_empty()
        {
            let segments = entry.remove().segments();
            self.context
                .host
                .weights
                .evict_unless_complete(&model.0, segments.start as u32..segments.end as u32);
        }
    }

    /// Runs the chunks, whose rows are concatenated in `input`, through the stage. Replaces the
    /// model's stage if its segments have changed.
    fn run_pass(
        &mut self,
        model: Id<32>,
        segments: Range<u32>,
        chunks: &[Chunk],
        mut input: &[i32],
    ) -> Result<PassOutput, StageError> {
        let folder = self.context.folder(&model)?;
        let descriptor = int16_model(&folder)?;
        let segment_range = segments.start as usize..segments.end as usize;
        let mut stage = match self
            .stages
            .remove(&model)
            .filter(|stage| stage.segments() == segment_range)
        {
            Some(stage) => stage,
            None => self.new_stage(&folder, segment_range)?,
        };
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
            let stage_chunk = stage::Chunk::new(chunk.sequence, chunk.rows.start, rows_input);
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
                    masked_requests.push(MaskedRequest {
                        after: stage::Prefix::new(chunk.sequence, chunk.rows.end),
                        noise: sampling.map(|params| Sampling::from(params).for_prompt(&prompt)),
                        mask: TokenMask::from_words(take_ids(&mut input, *mask_words)?),
                    });
                    stage_chunk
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
                    });
                    stage_chunk
                }
                _ => stage_chunk,
            });
        }
        let source = StageWeights {
            context: &self.context,
            outbox: &self.outbox,
            runtime: &self.runtime,
            folder: &folder,
            segments,
        };
        let progress = || _ = self.outbox.send_heartbeat();
        let mut values = stage.try_run(descriptor, &source, &stage_chunks, &progress)?;
        for MaskedRequest { after, noise, mask } in masked_requests {
            let id = stage.masked_token(descriptor, &source, after, noise, mask)?;
            values.push(id.cast_signed());
            progress();
        }
        let mut scored = Vec::new();
        for ScoreRequest {
            sequence,
            given,
            tokens,
        } in score_requests
        {
            let lists = stage.score(
                descriptor,
                &source,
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
        self.stages.insert(model, stage);
        Ok(PassOutput { values, scored })
    }

    /// Creates a stage, on the node's GPUs if they can run it.
    fn new_stage(&self, folder: &ModelFolder, segments: Range<usize>) -> Result<Stage, StageError> {
        let descriptor = int16_model(folder)?;
        let gpus = &self.context.host.gpus;
        let generator =
            gpus.generator(folder.id, &folder.registered.descriptor, segments.clone())?;
        let offload = generator.map(|generator| gpus.offload(generator));
        let stage = Stage::with_offload(descriptor, segments, offload)?;
        Ok(if folder.registered.is_grouped() {
            stage.saving_only(descriptor, &group_starts(folder))
        } else {
            stage
        })
    }
}

/// Removes `count` token ids from the start of a pass's input.
fn take_ids(input: &mut &[i32], count: usize) -> Result<Vec<u32>, StageError> {
    let ids = input.split_off(..count).ok_or(StageError::MissingPrompt)?;
    Ok(ids.iter().map(|id| id.cast_unsigned()).collect())
}

fn int16_model(folder: &ModelFolder) -> Result<&Int16Model, StageError> {
    folder
        .registered
        .descriptor
        .int16()
        .ok_or(StageError::NotInt16)
}

const fn prefix(prefix: Prefix) -> stage::Prefix {
    stage::Prefix::new(prefix.sequence, prefix.rows)
}

/// Supplies a stage's weights from memory if possible, otherwise from disk, otherwise from the
/// coordinator.
struct StageWeights<'a> {
    context: &'a StageContext,
    outbox: &'a Outbox,
    runtime: &'a Handle,
    folder: &'a ModelFolder,
    segments: Range<u32>,
}

impl StageWeights<'_> {
    fn get(&self, segment: usize) -> Result<Weights, InferError> {
        let cache = &self.context.host.weights;
        let segment = segment as u32;
        if let Some(weights) = cache.get(&self.folder.id, segment) {
            return Ok(weights);
        }
        self.read(segment, || cache.load(self.folder, segment, &self.segments))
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
}

/// Uploads the saved hidden states of one export.
struct ExportUploader {
    context: Arc<StageContext>,
    model: Id<32>,
    /// The coordinator's id of the export.
    export: u64,
    rows: Arc<SavedRows>,
}

impl ExportUploader {
    /// Uploads the hidden state after each segment, one at a time. If an upload fails, the
    /// coordinator schedules a forward item instead.
    async fn send_all(self, segments: Range<usize>) {
        let mut input = self.state_before(segments.start).await.0;
        for segment in segments {
            self.context.activity.touch();
            let (output, bytes) = self.state_before(segment + 1).await;
            let header = Upload::HiddenState {
                model: self.model,
                export: self.export,
                segment: segment as u32,
                input,
                output,
            };
            if let Err(error) = self.context.upload(&header, &bytes).await {
                tracing::warn!(segment, %error, "saved rows were not uploaded");
            }
            input = output;
        }
    }

    /// Returns the digest and bytes of the hidden state before `segment`, encoded as a forward
    /// result.
    async fn state_before(&self, segment: usize) -> (Id<32>, Vec<u8>) {
        let rows = self.rows.clone();
        let encoded = tokio::task::spawn_blocking(move || {
            let bytes = to_payload(&rows.hidden_state_before(segment));
            (Id(blake3::hash(&bytes).into()), bytes)
        });
        // If encoding panicked, send a wrong digest, which the coordinator refuses.
        encoded.await.unwrap_or((Id([0; 32]), Vec::new()))
    }
}

//! Runs the forward passes of this node's pipeline stage (its consecutive layers) sequentially on a
//! dedicated thread.
//!
//! The stage saves the hidden state of every row (token position). When the coordinator requests an
//! export, these states are uploaded, so that a proof of the generated text need not recompute them
//! in forward work items. With layer groups, they [stay on the node](super::group_states).

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};

use obelysk_model::infer::int16::pad_to_blocks;
use obelysk_model::infer::int16::stage::{self, SavedRows, Stage};
use obelysk_net::service::stages::{
    Chunk, FromNode, PassTime, Prefix, SequenceNotes, ToNode, Upload, from_payload, to_payload,
};
use tokio::runtime::Handle;

use super::gpus::GpuStage;
use super::group_states::{MirroredRows, RowsKey, group_starts};
use super::pass::{PassOutput, StageWeights, int16_model, prefix, run_pass};
use super::stage_set::{ModelStage, StageSet};
use super::{Outbox, StageContext, StageError};
use crate::metrics::record_pass;
use obelysk_net::identity::Id;
use obelysk_net::usage::CpuTimer;
use obelysk_runtime::models::model_folder::ModelFolder;

/// Mirrored rows take at most the memory for sequences, divided by this number.
const MIRROR_MEMORY_DIVISOR: usize = 4;

/// Starts the runner thread, which ends after the sender is dropped.
pub(super) fn start(
    context: Arc<StageContext>,
    outbox: Arc<Outbox>,
) -> mpsc::Sender<(ToNode, Vec<u8>)> {
    let (sender, commands) = mpsc::channel::<(ToNode, Vec<u8>)>();
    let mut runner = Runner {
        mirrored: MirroredRows::new(context.sequence_bytes as usize / MIRROR_MEMORY_DIVISOR),
        context,
        outbox,
        runtime: Handle::current(),
        stages: StageSet::default(),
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
                runner.stages.remove_model(model);
                runner.outbox.report_failure(model, &error);
            }
        }
    });
    sender
}

/// The runner thread's state.
struct Runner {
    context: Arc<StageContext>,
    outbox: Arc<Outbox>,
    runtime: Handle,
    stages: StageSet,
    mirrored: MirroredRows,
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
                keeps_stages,
            } => {
                let timer = CpuTimer::begin();
                let input = from_payload(payload);
                let (own, output) = self.run(model, segments, &chunks, &input, keeps_stages)?;
                for segment in mirrored {
                    let rows = self.rows_before(&own, segment as usize, &chunks)?;
                    self.outbox.send(
                        FromNode::Rows {
                            model,
                            pass,
                            segment,
                        },
                        rows,
                    );
                }
                let busy_gpus = own.gpus.as_ref().map_or(0, GpuStage::busy_gpus);
                let time = PassTime::new(timer.spent(), output.stage_time * busy_gpus);
                record_pass(time);
                let mut notes = BTreeMap::new();
                for chunk in &chunks {
                    let rows = own.stage.overflows(chunk.sequence);
                    let own_notes = SequenceNotes {
                        first_out_of_range: rows.any,
                        first_wrapped: rows.wrapped,
                        list_sizes: own.stage.listed(chunk.sequence).to_vec(),
                    };
                    if own_notes != SequenceNotes::default() {
                        notes.insert(chunk.sequence, own_notes);
                    }
                }
                self.stages.insert(own);
                self.outbox.send(
                    FromNode::Output {
                        model,
                        pass,
                        scored: output.scored,
                        time: Some(time),
                        notes,
                    },
                    to_payload(&output.values),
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
                for sequence in sequences {
                    self.mirrored.release(model, sequence);
                    self.stages.release(model, sequence);
                }
                self.free_if_idle(model);
            }
            ToNode::Export {
                model,
                export,
                prefixes,
            } => {
                let folder = self.context.folder(&model)?;
                let stage = self.stage_of(model, &prefixes)?;
                let prefixes: Vec<stage::Prefix> = prefixes.into_iter().map(prefix).collect();
                let rows = stage.take_rows(int16_model(&folder)?, &prefixes)?;
                let segments = stage.segments();
                let uploads = ExportUploader {
                    context: self.context.clone(),
                    model,
                    export,
                    rows: Arc::new(rows),
                };
                self.runtime.spawn(uploads.send_all(segments));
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
        let Some(stage) = self.stages.with_rows(model, prefix(from)) else {
            return Ok(());
        };
        let segments = stage.segments();
        let source = StageWeights {
            context: &self.context,
            outbox: &self.outbox,
            runtime: &self.runtime,
            folder: &folder,
            cached_stage: Some(segments.start as u32..segments.end as u32),
        };
        let progress = || _ = self.outbox.send_heartbeat();
        Ok(stage.fork(descriptor, &source, prefix(from), sequence, &progress)?)
    }

    /// Returns the payload of the chunks' rows as they enter a segment of the stage.
    fn rows_before(
        &self,
        own: &ModelStage,
        segment: usize,
        chunks: &[Chunk],
    ) -> Result<Vec<u8>, StageError> {
        let folder = self.context.folder(&own.model)?;
        let descriptor = int16_model(&folder)?;
        let mut payload = Vec::new();
        for chunk in chunks {
            let rows =
                own.stage
                    .rows_before(descriptor, segment, chunk.sequence, chunk.rows.clone());
            payload.extend(to_payload(&rows.ok_or(StageError::NoRows)?));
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
            let stage = self.stage_of(model, prefixes)?;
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

    /// Returns the stage that has a proof's rows.
    fn stage_of(&mut self, model: Id<32>, prefixes: &[Prefix]) -> Result<&mut Stage, StageError> {
        let first = prefixes.first().ok_or(StageError::NoRows)?;
        let stage = self.stages.with_rows(model, prefix(*first));
        stage.ok_or(StageError::NoRows)
    }

    /// Drops a model's stage if it has no sequences left, so that other models can evict its
    /// weights from the GPU. Weights in host memory are freed if they are only part of the stage.
    fn free_if_idle(&mut self, model: Id<32>) {
        if let Some(segments) = self.stages.remove_idle(model) {
            self.context
                .weights
                .evict_unless_complete(&model.0, segments.start as u32..segments.end as u32);
        }
    }

    /// Runs the chunks, whose rows are concatenated in `input`, through the model's stage with these
    /// segments, which is created if necessary. Returns the stage too.
    fn run(
        &mut self,
        model: Id<32>,
        segments: Range<u32>,
        chunks: &[Chunk],
        input: &[i32],
        keeps_stages: bool,
    ) -> Result<(ModelStage, PassOutput), StageError> {
        let folder = self.context.folder(&model)?;
        let segment_range = segments.start as usize..segments.end as usize;
        let existing = self.stages.take(model, &segment_range);
        if !keeps_stages {
            self.stages.remove_model(model);
        }
        for chunk in chunks {
            self.stages.release(model, chunk.sequence);
        }
        let mut own = match existing {
            Some(own) => own,
            None => self.new_stage(&folder, segment_range)?,
        };
        let source = StageWeights {
            context: &self.context,
            outbox: &self.outbox,
            runtime: &self.runtime,
            folder: &folder,
            cached_stage: Some(segments),
        };
        let output = run_pass(&mut own.stage, &source, chunks, input)?;
        Ok((own, output))
    }

    /// Creates a stage, on the GPUs if they can run it.
    fn new_stage(
        &self,
        folder: &ModelFolder,
        segments: Range<usize>,
    ) -> Result<ModelStage, StageError> {
        let descriptor = int16_model(folder)?;
        let model = &folder.registered.descriptor;
        let gpus = self
            .context
            .gpus
            .place(folder.id, model, segments.clone())?;
        let offload = gpus.as_ref().map(|stage| self.context.gpus.offload(stage));
        let stage = Stage::with_offload(descriptor, segments, offload)?;
        let items = folder.registered.item_segments();
        let starts: Vec<usize> = items.iter().map(|segments| segments.start).collect();
        let stage = stage.saving_only(descriptor, &starts);
        Ok(ModelStage {
            model: Id(folder.id),
            stage,
            gpus,
        })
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
            self.context.session.activity.touch();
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

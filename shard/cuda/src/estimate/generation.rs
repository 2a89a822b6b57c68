//! Estimates the time of prefill and of a token on a route of GPUs, from the descriptor alone.

use super::assumptions::{CALL_SECONDS, COPY_BYTES_PER_SECOND, WAIT_SECONDS};
use super::link::Link;
use super::pass::{Operation, PassSize, operations};
use super::range::{BANDWIDTH_SLOWDOWN, TimeRange};
use super::spec::GpuSpec;
use crate::device::LinkSpeed;
use crate::generation::{MAX_GRAPH_ROWS, Slice};
use crate::gpu::turns::{PROVING_SHARE, QUEUED_OPERATIONS};
use obelysk_protocol::circuit::descriptor::Int16Model;
use serde::Serialize;
use std::iter::Sum;
use std::ops::{Range, RangeInclusive};

/// The GPU's idle time between two kernels of a graph, as measured on an H100 in Hazy Research's
/// "Look Ma, No Bubbles!" (2025).
const GRAPH_GAP_SECONDS: f64 = 1.3e-6;
/// The same without a graph.
const STREAM_GAP_SECONDS: f64 = 2.1e-6;
/// The host's time for starting the thread that drives one more GPU.
const THREAD_SECONDS: f64 = 25e-6;
/// The rows of a chunk of a prompt, which the coordinator divides among the stages.
const CHUNK_ROWS: RangeInclusive<usize> = 16..=512;
/// The prompt by which the modes are compared.
const TYPICAL_PROMPT_TOKENS: usize = 512;
/// The answer by which they are compared.
const TYPICAL_ANSWER_TOKENS: f64 = 128.0;

/// The execution mode of a pass on the GPUs of one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GenerationMode {
    /// All at once, each with a slice of every layer.
    TensorParallel,
    /// In turn, each with whole layers.
    Pipeline,
}

impl GenerationMode {
    /// Returns the mode that a node with this many GPUs chooses.
    #[must_use]
    pub fn fastest(spec: &GpuSpec, model: &Int16Model, gpus: usize) -> Self {
        Self::fastest_over(spec, model, gpus, spec.link().all_reduce(gpus))
    }

    /// Returns the mode that finishes a typical answer sooner, given the speed of an all-reduce.
    #[must_use]
    pub(crate) fn fastest_over(
        spec: &GpuSpec,
        model: &Int16Model,
        gpus: usize,
        all_reduce: LinkSpeed,
    ) -> Self {
        let seconds = |mode| {
            let stage = GenerationStage::new(0..model.layers.len() + 2, gpus, mode);
            let seconds = |size| stage.pass(spec, model, all_reduce, size).seconds.low;
            seconds(PassSize::chunk(0..TYPICAL_PROMPT_TOKENS, true))
                + seconds(PassSize::decode(1, TYPICAL_PROMPT_TOKENS)) * TYPICAL_ANSWER_TOKENS
        };
        if seconds(Self::TensorParallel) < seconds(Self::Pipeline) {
            Self::TensorParallel
        } else {
            Self::Pipeline
        }
    }
}

/// The estimate for some passes. All but the range are sums over all GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PassEstimate {
    /// The time from the first input to the last output.
    pub seconds: TimeRange,
    /// The time in kernels, at the low end and without the gaps between them.
    pub kernel_seconds: f64,
    /// Number of kernels, whether launched singly or in graphs.
    pub launches: usize,
    /// Bytes of weights and KV caches that the kernels read.
    pub memory_bytes: usize,
    /// Number of all-reduces. One among several GPUs counts once.
    pub all_reduces: usize,
    /// The sum of their arrays' sizes.
    pub all_reduce_bytes: usize,
}

impl Sum for PassEstimate {
    fn sum<I: Iterator<Item = Self>>(passes: I) -> Self {
        passes.fold(Self::default(), |sum, pass| Self {
            seconds: sum.seconds + pass.seconds,
            kernel_seconds: sum.kernel_seconds + pass.kernel_seconds,
            launches: sum.launches + pass.launches,
            memory_bytes: sum.memory_bytes + pass.memory_bytes,
            all_reduces: sum.all_reduces + pass.all_reduces,
            all_reduce_bytes: sum.all_reduce_bytes + pass.all_reduce_bytes,
        })
    }
}

/// Consecutive segments on the GPUs of one process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GenerationStage {
    segments: Range<usize>,
    gpus: usize,
    mode: GenerationMode,
    /// The number of hidden states that a pass downloads, unless it is one for each segment.
    saved_states: Option<usize>,
}

impl GenerationStage {
    /// Creates a stage. Segment 0 is the embedding, followed by the layers and then the head.
    #[must_use]
    pub fn new(segments: Range<usize>, gpus: usize, mode: GenerationMode) -> Self {
        Self {
            segments,
            gpus: gpus.max(1),
            mode,
            saved_states: None,
        }
    }

    /// Makes a pass download only this many hidden states, as a node does for layer groups.
    #[must_use]
    pub fn with_saved_states(self, count: usize) -> Self {
        Self {
            saved_states: Some(count),
            ..self
        }
    }

    /// Returns the number of GPUs that work at once.
    const fn parallel_gpus(&self) -> usize {
        match self.mode {
            GenerationMode::TensorParallel => self.gpus,
            GenerationMode::Pipeline => 1,
        }
    }

    /// Returns the number of GPUs that work one after the other.
    const fn serial_gpus(&self) -> usize {
        self.gpus / self.parallel_gpus()
    }

    /// Estimates one pass, with the host's part in it.
    fn pass(
        &self,
        spec: &GpuSpec,
        model: &Int16Model,
        all_reduce: LinkSpeed,
        size: PassSize,
    ) -> PassEstimate {
        let has_graphs = size.rows <= MAX_GRAPH_ROWS;
        let gap_seconds = if has_graphs {
            GRAPH_GAP_SECONDS
        } else {
            STREAM_GAP_SECONDS
        };
        let mut estimate = PassEstimate::default();
        // The slowest GPU's time from each all-reduce to the next.
        let mut intervals: Vec<TimeRange> = Vec::new();
        for slice in Slice::all(model, self.parallel_gpus()) {
            let mut times = vec![TimeRange::default()];
            for operation in operations(spec, model, slice, self.segments.clone(), size) {
                match operation {
                    Operation::Launch(launch) => {
                        estimate.launches += 1;
                        estimate.kernel_seconds += launch.time(spec, 0.0).low;
                        estimate.memory_bytes += launch.memory_bytes;
                        let last = times.len() - 1;
                        times[last] = times[last] + launch.time(spec, gap_seconds);
                    }
                    Operation::AllReduce { .. } if self.parallel_gpus() == 1 => {}
                    Operation::AllReduce { bytes } => {
                        estimate.all_reduces += usize::from(slice.is_first());
                        estimate.all_reduce_bytes += bytes * usize::from(slice.is_first());
                        let seconds = all_reduce.seconds(bytes);
                        times.push(TimeRange::up_to(seconds, BANDWIDTH_SLOWDOWN));
                    }
                }
            }
            intervals.resize(times.len(), TimeRange::default());
            for (slowest, time) in intervals.iter_mut().zip(times) {
                *slowest = slowest.max(time);
            }
        }
        estimate.seconds = intervals.into_iter().sum();
        if !has_graphs {
            let calls = estimate.launches / self.parallel_gpus() + estimate.all_reduces;
            let host = TimeRange::exact(calls as f64 * CALL_SECONDS);
            estimate.seconds = estimate.seconds.max(host);
        }
        let host = TimeRange::up_to(self.host_seconds(spec, model, size), BANDWIDTH_SLOWDOWN);
        estimate.seconds = estimate.seconds + host;
        estimate
    }

    /// Returns the time in which no GPU computes. A node downloads the states that its proofs start
    /// from, and runs the head in a second pass.
    fn host_seconds(&self, spec: &GpuSpec, model: &Int16Model, size: PassSize) -> f64 {
        let has_head = self.segments.contains(&(model.layers.len() + 1));
        let state_bytes = state_bytes(model, size.rows);
        let all_states = self.segments.len() - usize::from(has_head);
        let saved_bytes = self.saved_states.unwrap_or(all_states) * state_bytes;
        let passes = self.serial_gpus() + usize::from(has_head && size.requests > 0);
        let threads = (self.parallel_gpus() - 1) as f64;
        let hand_overs = (self.serial_gpus() - 1) as f64;
        passes as f64 * (2.0 * CALL_SECONDS + WAIT_SECONDS + threads * THREAD_SECONDS)
            + hand_overs * (spec.link().seconds(state_bytes) + WAIT_SECONDS)
            + saved_bytes as f64 / COPY_BYTES_PER_SECOND
    }
}

/// Returns the size of the residual stream of this many rows.
const fn state_bytes(model: &Int16Model, rows: usize) -> usize {
    rows * model.width as usize * size_of::<i32>()
}

/// The stages through which a coordinator sends a model's rows.
#[derive(Clone, Debug)]
pub struct GenerationRoute<'a> {
    spec: &'a GpuSpec,
    model: &'a Int16Model,
    stages: Vec<GenerationStage>,
    relay: Link,
}

impl<'a> GenerationRoute<'a> {
    /// Creates a route. Every pass crosses `relay` on its way to a stage, and on its way back.
    #[must_use]
    pub const fn new(
        spec: &'a GpuSpec,
        model: &'a Int16Model,
        stages: Vec<GenerationStage>,
        relay: Link,
    ) -> Self {
        Self {
            spec,
            model,
            stages,
            relay,
        }
    }

    fn pass(&self, stage: &GenerationStage, size: PassSize) -> PassEstimate {
        let all_reduce = self.spec.link().all_reduce(stage.gpus);
        stage.pass(self.spec, self.model, all_reduce, size)
    }

    /// Returns the time of both of a pass's ways between the coordinator and a stage.
    fn relay_time(&self, stage: &GenerationStage, rows: usize) -> TimeRange {
        let head = self.model.layers.len() + 1;
        let carries_states = [stage.segments.start > 0, stage.segments.end <= head];
        let bytes =
            carries_states.map(|states| usize::from(states) * state_bytes(self.model, rows));
        TimeRange::exact(bytes.map(|bytes| self.relay.seconds(bytes)).iter().sum())
    }

    /// Estimates a prompt, up to its first token. The stages work on its chunks at the same time.
    #[must_use]
    pub fn prefill(&self, tokens: usize) -> PassEstimate {
        let rows = (tokens.div_ceil(self.stages.len().max(1)))
            .clamp(*CHUNK_ROWS.start(), *CHUNK_ROWS.end());
        let mut passes = Vec::new();
        // The time at which the latest chunk left each stage.
        let mut finished = vec![TimeRange::default(); self.stages.len()];
        for start in (0..tokens).step_by(rows) {
            let size = PassSize::chunk(start..tokens.min(start + rows), start + rows >= tokens);
            let mut arrival = TimeRange::default();
            for (stage, finished) in self.stages.iter().zip(&mut finished) {
                let pass = self.pass(stage, size);
                *finished =
                    finished.max(arrival + self.relay_time(stage, size.rows)) + pass.seconds;
                arrival = *finished;
                passes.push(pass);
            }
        }
        PassEstimate {
            seconds: finished.last().copied().unwrap_or_default(),
            ..passes.into_iter().sum()
        }
    }

    /// Estimates the next token of `batch` sequences that each have `context` tokens, on idle GPUs.
    #[must_use]
    pub fn token(&self, batch: usize, context: usize) -> PassEstimate {
        let relayed = |stage| {
            let pass = self.pass(stage, PassSize::decode(batch, context));
            PassEstimate {
                seconds: pass.seconds + self.relay_time(stage, batch),
                ..pass
            }
        };
        self.stages.iter().map(relayed).sum()
    }

    fn serial_gpus(&self) -> usize {
        self.stages.iter().map(GenerationStage::serial_gpus).sum()
    }

    /// Returns the mean time of a token while every GPU proves. GPUs that generate without a break
    /// give the prover a turn after each pass. A GPU of a pipeline proves while the others work,
    /// so a token finds the prover's kernels queued there, at worst the longest ones.
    #[must_use]
    pub fn token_while_proving(
        &self,
        batch: usize,
        context: usize,
        longest_kernel: TimeRange,
    ) -> TimeRange {
        let idle = self.token(batch, context).seconds;
        match self.serial_gpus() {
            1 => idle * (1.0 + PROVING_SHARE),
            gpus => idle + longest_kernel * (gpus * QUEUED_OPERATIONS) as f64,
        }
    }
}

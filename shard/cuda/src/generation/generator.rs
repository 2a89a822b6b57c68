//! Runs a model's passes on GPUs: through one part whose GPUs each hold a slice of every layer, or
//! through a pipeline of parts on one GPU each.

use super::check::ensure_checked;
use super::choice::{Choice, choose, forced_parallelism, warn_of_stages};
use super::device_error;
use super::gpu::{GenerationGpu, GpuSet};
use super::inputs::{Input, PartialPass};
use super::outputs::AllStates;
use super::part::Part;
use super::placement::{Parallelism, Placement, Share};
use super::resident::ResidentSegment;
use super::weight_cache::SharedSegments;
use crate::DeviceError;
use crate::gpu::lock;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::{
    Accelerator, CacheId, GenerationError, Pass, PassOutput, StateReceiver,
};
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// Generates with consecutive segments of one int16 decoder. Dropping it frees its GPU memory.
pub struct Generator {
    model: Int16Model,
    segments: Range<usize>,
    /// The GPUs among which the model is divided. There is at least one.
    gpus: Vec<GenerationGpu>,
    /// The parts in pipeline order. This lock is held for a whole pass, unlike the others.
    parts: Mutex<Vec<Part>>,
    placement: Mutex<Placement>,
    shared: SharedSegments,
    /// Whether stages take over if NCCL fails.
    falls_back_to_stages: bool,
    /// The error after which the GPUs are no longer trusted.
    failure: OnceLock<DeviceError>,
}

impl fmt::Debug for Generator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Generator")
            .field("model", &self.model.name)
            .field("segments", &self.segments)
            .finish_non_exhaustive()
    }
}

impl Generator {
    /// Returns the GPU memory that the weights of `segments` take.
    #[must_use]
    pub fn weight_bytes(model: &Int16Model, segments: Range<usize>) -> usize {
        Share::whole(segments).weight_bytes(model)
    }

    /// Returns whether the weights of `segments` fit the GPUs, with room left for KV caches. If
    /// not, a generator uploads some of them for every token, and is likely slower than the CPU.
    #[must_use]
    pub fn fits(gpus: &[GenerationGpu], model: &Int16Model, segments: Range<usize>) -> bool {
        let free = weight_limits(gpus)
            .into_iter()
            .fold(0, usize::saturating_add);
        Self::weight_bytes(model, segments) <= free
    }

    /// Creates a generator for `segments`, with the parallelism that gives a token sooner, or that
    /// `OBELYSK_GPU_PARALLELISM` names. A pipeline takes the fewest of `gpus` that hold the weights,
    /// or all of them if they are [shared](GenerationGpu::shared). The first use of a GPU compiles
    /// the kernels and compares them with the CPU.
    ///
    /// # Errors
    /// [`DeviceError::Differs`] if a GPU miscomputes, [`DeviceError::NoDevice`] if `gpus` is empty,
    /// or any error from a GPU.
    pub fn new(
        gpus: &[GenerationGpu],
        model: &Int16Model,
        segments: Range<usize>,
    ) -> Result<Self, DeviceError> {
        Self::with_parallelism(gpus, model, segments, forced_parallelism())
    }

    /// Like [`Self::new`], with `forced` instead of the environment's setting. GPUs that NCCL cannot
    /// connect run as a pipeline in any case.
    ///
    /// # Errors
    /// Same as [`Self::new`].
    pub fn with_parallelism(
        gpus: &[GenerationGpu],
        model: &Int16Model,
        segments: Range<usize>,
        forced: Option<Parallelism>,
    ) -> Result<Self, DeviceError> {
        let generator = match choose(gpus, model, segments.clone(), forced)? {
            Choice::Tensor(set) => Self::unchecked(gpus, Some(set), model, segments)?,
            Choice::Pipeline(reason) => {
                // Spreading the weights leaves each GPU the most memory for its other users.
                let count = (1..gpus.len())
                    .filter(|_| !gpus.iter().any(GenerationGpu::is_shared))
                    .find(|&count| Self::fits(&gpus[..count], model, segments.clone()))
                    .unwrap_or(gpus.len());
                let gpus = &gpus[..count];
                gpus.iter().try_for_each(|gpu| ensure_checked(gpu, model))?;
                let generator = Self::unchecked(gpus, None, model, segments)?;
                lock(&generator.placement).reason = reason;
                generator
            }
        };
        tracing::debug!("{} generates {}", model.name, generator.placement());
        Ok(generator)
    }

    /// Divides the segments among all `gpus`: in slices if they form a `set`, and else in stages.
    pub(super) fn unchecked(
        gpus: &[GenerationGpu],
        set: Option<Arc<GpuSet>>,
        model: &Int16Model,
        segments: Range<usize>,
    ) -> Result<Self, DeviceError> {
        if gpus.is_empty() {
            return Err(DeviceError::NoDevice {
                wanted: 0,
                found: 0,
            });
        }
        let generator = Self {
            model: model.clone(),
            segments,
            gpus: gpus.to_vec(),
            parts: Mutex::default(),
            placement: Mutex::new(Placement {
                parallelism: Parallelism::Tensor,
                gpus: gpus.len(),
                reason: None,
            }),
            shared: SharedSegments::default(),
            falls_back_to_stages: set.is_some(),
            failure: OnceLock::new(),
        };
        let parts = match set.filter(|_| !generator.segments.is_empty()) {
            Some(set) => {
                let shares = generator.shares(Parallelism::Tensor);
                let shared = generator.shared.clone();
                vec![Part::new(
                    model,
                    set.gpus(),
                    &shares,
                    Some(set.clone()),
                    shared,
                )?]
            }
            None => generator.place_stages(None)?,
        };
        *lock(&generator.parts) = parts;
        Ok(generator)
    }

    /// Makes a failure of NCCL an error, for a check that must not pass without it.
    pub(super) const fn without_stages(mut self) -> Self {
        self.falls_back_to_stages = false;
        self
    }

    fn shares(&self, parallelism: Parallelism) -> Vec<Share> {
        parallelism.divide(&self.model, self.segments(), &weight_limits(&self.gpus))
    }

    /// Creates the parts of a pipeline, and records that as the placement.
    fn place_stages(&self, reason: Option<String>) -> Result<Vec<Part>, DeviceError> {
        let shares = self.shares(Parallelism::Pipeline);
        let parts: Vec<Part> = (self.gpus.chunks(1).zip(shares.chunks(1)))
            .filter(|(_, share)| !share[0].segments().is_empty())
            .map(|(gpu, share)| Part::new(&self.model, gpu, share, None, self.shared.clone()))
            .collect::<Result<_, _>>()?;
        *lock(&self.placement) = Placement {
            parallelism: Parallelism::Pipeline,
            gpus: parts.len(),
            reason,
        };
        Ok(parts)
    }

    /// Replaces the tensor-parallel part by stages on the same GPUs, with the same KV caches. Their
    /// weights are uploaded by the next pass.
    fn continue_in_stages(&self, parts: &mut Vec<Part>, cause: &str) -> Result<(), DeviceError> {
        let caches = parts.pop().map(Part::into_caches);
        let moved = self
            .place_stages(Some(warn_of_stages(cause)))
            .and_then(|stages| {
                *parts = stages;
                caches.map_or(Ok(()), |caches| caches.move_to(parts))
            });
        // Even a lack of memory is final here, because the caches are lost.
        moved.map_err(|error| self.failure.get_or_init(|| error).clone())
    }

    /// Returns how the generator runs, which changes if NCCL fails. It does not wait for a pass.
    #[must_use]
    pub fn placement(&self) -> Placement {
        lock(&self.placement).clone()
    }

    /// Returns the error of a GPU, after which the generator has freed its memory and fails every
    /// call. It does not wait for a pass.
    #[must_use]
    pub fn failure(&self) -> Option<DeviceError> {
        self.failure.get().cloned()
    }

    /// Returns where a segment's weights are, if they are on the GPUs. They stay there for as long
    /// as the result lives. It does not wait for a pass.
    pub(crate) fn resident_segment(&self, segment: usize) -> Option<Arc<ResidentSegment>> {
        (self.shared.get(segment)).filter(|_| self.failure.get().is_none())
    }

    /// Returns the segments that the generator runs.
    #[must_use]
    pub fn segments(&self) -> Range<usize> {
        self.segments.clone()
    }

    /// Returns whether a segment's weights are on a GPU.
    #[must_use]
    pub fn is_resident(&self, segment: usize) -> bool {
        lock(&self.parts)
            .iter()
            .any(|part| part.is_resident(segment))
    }

    /// Uploads a segment's weights if they fit, so that the first pass need not wait for them.
    ///
    /// # Errors
    /// Fails if the weights cannot be read, or if a GPU fails.
    pub fn load(&self, source: &dyn Source, segment: usize) -> Result<(), GenerationError> {
        self.with_parts(|parts| {
            parts
                .iter_mut()
                .filter(|part| part.segments.contains(&segment))
                .try_for_each(|part| part.load(&self.model, source, segment))
        })
    }

    /// Moves the KV caches that have been idle for `min_idle` to host memory, the oldest first,
    /// until `is_enough` says so. A node's memory for sequences has room for them, because the CPU
    /// must be able to take over.
    pub(crate) fn swap_out_idle(&self, min_idle: Duration, is_enough: &dyn Fn() -> bool) {
        let swapped = self.with_parts(|parts| {
            let mut idle = Vec::new();
            for (index, part) in parts.iter().enumerate() {
                let caches = part.written_at().iter();
                let caches = caches.filter(|(_, at)| at.elapsed() >= min_idle);
                idle.extend(caches.map(|(&cache, &at)| (at, index, cache)));
            }
            idle.sort_unstable();
            for (_, index, cache) in idle.into_iter().take_while(|_| !is_enough()) {
                parts[index].swap_out(cache)?;
            }
            Ok(())
        });
        if let Err(error) = swapped {
            tracing::debug!(%error, "idle KV caches stay on the GPU");
        }
    }

    /// Calls `work` unless a GPU has failed. After any failure other than a lack of memory, the
    /// resident weights may be damaged, so all memory is freed and every later call fails too.
    fn with_parts<T>(
        &self,
        work: impl FnOnce(&mut Vec<Part>) -> Result<T, GenerationError>,
    ) -> Result<T, GenerationError> {
        let mut parts = lock(&self.parts);
        if let Some(error) = self.failure() {
            return Err(error.into());
        }
        let outcome = work(&mut parts);
        let failure = outcome.as_ref().err().and_then(device_error);
        if let Some(error) = failure.filter(|error| !error.is_full()) {
            self.failure.get_or_init(|| error.clone());
        }
        if self.failure.get().is_some() {
            parts.clear();
        }
        outcome
    }

    /// Returns the number of values in a row of a pass's input.
    fn input_width(&self, pass: &Pass<'_>) -> usize {
        let layer = pass.segments.start.checked_sub(1);
        layer.map_or(1, |layer| self.model.state_width(layer))
    }

    /// Returns whether every index of a pass is within this generator's arrays. Kernels do not
    /// check bounds, so a pass that was made for another model must not reach them.
    fn accepts(&self, pass: &Pass<'_>) -> bool {
        let model = &self.model;
        let head = model.layers.len() + 1;
        let Range { start, end } = pass.segments;
        let input_width = self.input_width(pass);
        let row_count = pass.input.len() / input_width;
        let output_is_valid = match pass.output {
            PassOutput::Rows => end <= head,
            PassOutput::Tokens(requests) => {
                end == head + 1
                    && requests
                        .iter()
                        .all(|request| (request.row as usize) < row_count)
            }
        };
        let is_id = |id: &i32| id.cast_unsigned() < model.vocab;
        output_is_valid
            && self.segments.contains(&start)
            && (start + 1..=self.segments.end).contains(&end)
            && !model.shares_norm(0)
            && row_count > 0
            && pass.input.len() == row_count * input_width
            && (pass.rows.len() == row_count || (start == head && pass.rows.is_empty()))
            && (start > 0 || pass.input.iter().all(is_id))
            && pass
                .rows
                .iter()
                .all(|row| row.rotary_position < model.positions)
    }

    /// Passes the rows from part to part, and returns any tokens and logits.
    fn run_parts(
        &self,
        parts: &mut [Part],
        pass: &Pass<'_>,
        receiver: &mut dyn StateReceiver,
    ) -> Result<Vec<i32>, GenerationError> {
        let saves_rows = matches!(pass.output, PassOutput::Rows);
        let mut outputs: Vec<i32> = Vec::new();
        let mut state = None;
        for part in parts {
            let segments = part.segments.start.max(pass.segments.start)
                ..part.segments.end.min(pass.segments.end);
            if segments.is_empty() {
                continue;
            }
            let partial = PartialPass {
                row_count: pass.input.len() / self.input_width(pass),
                rows: pass.rows,
                input: state.take().map_or(Input::Host(pass.input), Input::Gpu),
                requests: match pass.output {
                    PassOutput::Tokens(requests) if segments.end == pass.segments.end => requests,
                    _ => &[],
                },
                saved: (segments.clone())
                    .filter(|&segment| saves_rows && receiver.wants(segment))
                    .collect(),
                segments,
            };
            let output = part.run(
                &self.model,
                pass.source,
                &partial,
                pass.progress,
                pass.on_out_of_range,
                receiver,
            )?;
            outputs.extend(output.values);
            state = output.state;
        }
        let is_foreign = |id: &i32| id.cast_unsigned() >= self.model.vocab;
        if let PassOutput::Tokens(requests) = pass.output
            && outputs.iter().take(requests.len()).any(is_foreign)
        {
            return Err(DeviceError::Differs {
                name: self.gpus[self.gpus.len() - 1].info().name.clone(),
                what: "the next token",
            }
            .into());
        }
        Ok(outputs)
    }

    /// Checks a pass and runs it, a second time in stages if NCCL fails.
    fn run_pass(
        &self,
        pass: &Pass<'_>,
        receiver: &mut dyn StateReceiver,
    ) -> Result<Vec<i32>, GenerationError> {
        if !self.accepts(pass) {
            return Err(DeviceError::Kernel {
                kernel: "generation".to_owned(),
                reason: format!("the pass does not fit {self:?}"),
            }
            .into());
        }
        self.with_parts(|parts| {
            let outcome = self.run_parts(parts, pass, receiver);
            match outcome.as_ref().err().and_then(device_error) {
                Some(DeviceError::Link(cause))
                    if self.falls_back_to_stages && parts.iter().any(Part::is_sliced) =>
                {
                    self.continue_in_stages(parts, cause)?;
                    self.run_parts(parts, pass, receiver)
                }
                _ => outcome,
            }
        })
    }
}

impl Accelerator for Generator {
    fn run(&self, pass: &Pass<'_>) -> Result<Vec<i32>, GenerationError> {
        let mut states = AllStates {
            model: &self.model,
            row_count: pass.rows.len(),
            values: Vec::new(),
        };
        let tokens = self.run_pass(pass, &mut states)?;
        Ok(match pass.output {
            PassOutput::Rows => states.values,
            PassOutput::Tokens(_) => tokens,
        })
    }

    fn run_into(
        &self,
        pass: &Pass<'_>,
        receiver: &mut dyn StateReceiver,
    ) -> Result<(), GenerationError> {
        self.run_pass(pass, receiver).map(drop)
    }

    fn copy_cache(
        &self,
        from: CacheId,
        to: CacheId,
        positions: u32,
    ) -> Result<(), GenerationError> {
        self.with_parts(|parts| {
            Ok(parts
                .iter_mut()
                .try_for_each(|part| part.copy_cache(from, to, positions as usize))?)
        })
    }

    fn has_room(&self, positions: usize) -> bool {
        let parts = lock(&self.parts);
        let mut ranks = parts.iter().flat_map(|part| &part.ranks);
        ranks.all(|rank| rank.has_room(positions))
    }

    fn release(&self, cache: CacheId) {
        lock(&self.parts)
            .iter_mut()
            .for_each(|part| part.release(cache));
    }
}

fn weight_limits(gpus: &[GenerationGpu]) -> Vec<usize> {
    gpus.iter().map(GenerationGpu::free_weight_bytes).collect()
}

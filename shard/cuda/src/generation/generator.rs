//! Runs a model's passes on a pipeline of GPUs, and decides which segments each of them holds.

use super::check::ensure_checked;
use super::device_error;
use super::gpu::GenerationGpu;
use super::part::{Part, weight_bytes};
use super::workspace::{Input, PartialPass};
use crate::DeviceError;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::{
    Accelerator, CacheId, GenerationError, Pass, PassOutput,
};
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::fmt;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Generates with consecutive segments of one int16 decoder. Dropping it frees its GPU memory.
pub struct Generator {
    model: Int16Model,
    segments: Range<usize>,
    /// The name of the GPU that runs the last segment.
    last_gpu_name: String,
    /// The parts in pipeline order, or the error after which the GPUs are no longer trusted.
    parts: Mutex<Result<Vec<Part>, DeviceError>>,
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
        weight_bytes(model, segments)
    }

    /// Returns whether the weights of `segments` fit the GPUs, with room left for KV caches. If
    /// not, a generator uploads some of them for every token, and is likely slower than the CPU.
    #[must_use]
    pub fn fits(gpus: &[GenerationGpu], model: &Int16Model, segments: Range<usize>) -> bool {
        weight_bytes(model, segments) <= free_weight_bytes(gpus)
    }

    /// Creates a generator for `segments` on the fewest of `gpus` that hold their weights. The
    /// first use of a GPU compiles the kernels and compares them with the CPU.
    ///
    /// # Errors
    /// [`DeviceError::Differs`] if a GPU miscomputes, [`DeviceError::NoDevice`] if `gpus` is empty,
    /// or any error from a GPU.
    pub fn new(
        gpus: &[GenerationGpu],
        model: &Int16Model,
        segments: Range<usize>,
    ) -> Result<Self, DeviceError> {
        let count = (1..gpus.len())
            .find(|&count| Self::fits(&gpus[..count], model, segments.clone()))
            .unwrap_or(gpus.len());
        gpus[..count]
            .iter()
            .try_for_each(|gpu| ensure_checked(gpu, model))?;
        Self::unchecked(&gpus[..count], model, segments)
    }

    /// Divides the segments among all `gpus`, in proportion to their free memory.
    pub(super) fn unchecked(
        gpus: &[GenerationGpu],
        model: &Int16Model,
        segments: Range<usize>,
    ) -> Result<Self, DeviceError> {
        let last_gpu = gpus.last().ok_or(DeviceError::NoDevice {
            wanted: 0,
            found: 0,
        })?;
        let mut parts = Vec::new();
        let mut rest = segments.clone();
        for (i, gpu) in gpus.iter().enumerate() {
            let fraction =
                gpu.free_weight_bytes() as f64 / free_weight_bytes(&gpus[i..]).max(1) as f64;
            let share = (weight_bytes(model, rest.clone()) as f64 * fraction) as usize;
            let end = (rest.start..=rest.end)
                .min_by_key(|&end| weight_bytes(model, rest.start..end).abs_diff(share))
                .filter(|_| i + 1 < gpus.len())
                .unwrap_or(rest.end);
            if end > rest.start {
                parts.push(Part::new(gpu, model, rest.start..end)?);
            }
            rest.start = end;
        }
        Ok(Self {
            model: model.clone(),
            segments,
            last_gpu_name: last_gpu.info().name.clone(),
            parts: Mutex::new(Ok(parts)),
        })
    }

    /// Returns the segments that the generator runs.
    #[must_use]
    pub fn segments(&self) -> Range<usize> {
        self.segments.clone()
    }

    /// Returns whether a segment's weights are on a GPU.
    #[must_use]
    pub fn is_resident(&self, segment: usize) -> bool {
        self.lock()
            .iter()
            .flatten()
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

    fn lock(&self) -> MutexGuard<'_, Result<Vec<Part>, DeviceError>> {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `work` unless a GPU has failed. After any failure other than a lack of memory, the
    /// resident weights may be damaged, so all memory is freed and every later call fails too.
    fn with_parts<T>(
        &self,
        work: impl FnOnce(&mut [Part]) -> Result<T, GenerationError>,
    ) -> Result<T, GenerationError> {
        let mut parts = self.lock();
        let outcome = work(parts.as_mut().map_err(|error| error.clone())?);
        let failure = outcome.as_ref().err().and_then(device_error);
        if let Some(error) = failure.filter(|error| !error.is_full()) {
            *parts = Err(error.clone());
        }
        outcome
    }

    /// Returns whether every index of a pass is within this generator's arrays. Kernels do not
    /// check bounds, so a pass that was made for another model must not reach them.
    fn accepts(&self, pass: &Pass<'_>) -> bool {
        let model = &self.model;
        let head = model.layers.len() + 1;
        let Range { start, end } = pass.segments;
        let input_width = start
            .checked_sub(1)
            .map_or(1, |layer| model.state_width(layer));
        let row_count = pass.input.len() / input_width;
        let output_is_valid = match pass.output {
            PassOutput::Rows => end <= head,
            PassOutput::HeadInput => end == head,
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
            && (start == head || pass.rows.len() == row_count)
            && (start > 0 || pass.input.iter().all(is_id))
            && pass
                .rows
                .iter()
                .all(|row| row.rotary_position < model.positions)
    }

    /// Passes the rows from GPU to GPU.
    fn run_parts(&self, parts: &mut [Part], pass: &Pass<'_>) -> Result<Vec<i32>, GenerationError> {
        let mut outputs: Vec<i32> = Vec::new();
        let mut state = None;
        for part in parts {
            let segments = part.segments.start.max(pass.segments.start)
                ..part.segments.end.min(pass.segments.end);
            if segments.is_empty() {
                continue;
            }
            let partial = PartialPass {
                rows: pass.rows,
                input: state.take().map_or(Input::Host(pass.input), Input::Gpu),
                requests: match pass.output {
                    PassOutput::Tokens(requests) if segments.end == pass.segments.end => requests,
                    _ => &[],
                },
                saves_rows: matches!(pass.output, PassOutput::Rows),
                segments,
            };
            let output = part.run(&self.model, pass.source, &partial, pass.progress)?;
            outputs.extend(output.values);
            state = output.state;
        }
        if let (PassOutput::HeadInput, Some(state)) = (pass.output, state) {
            return Ok(state.download_stream()?);
        }
        let is_foreign = |id: &i32| id.cast_unsigned() >= self.model.vocab;
        if matches!(pass.output, PassOutput::Tokens(_)) && outputs.iter().any(is_foreign) {
            return Err(DeviceError::Differs {
                name: self.last_gpu_name.clone(),
                what: "the next token",
            }
            .into());
        }
        Ok(outputs)
    }
}

impl Accelerator for Generator {
    fn run(&self, pass: &Pass<'_>) -> Result<Vec<i32>, GenerationError> {
        if !self.accepts(pass) {
            return Err(DeviceError::Kernel {
                kernel: "generation".to_owned(),
                reason: format!("the pass does not fit {self:?}"),
            }
            .into());
        }
        self.with_parts(|parts| self.run_parts(parts, pass))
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
        let parts = self.lock();
        parts.iter().flatten().all(|part| part.has_room(positions))
    }

    fn release(&self, cache: CacheId) {
        self.lock()
            .iter_mut()
            .flatten()
            .for_each(|part| part.release(cache));
    }
}

fn free_weight_bytes(gpus: &[GenerationGpu]) -> usize {
    gpus.iter()
        .map(GenerationGpu::free_weight_bytes)
        .fold(0, usize::saturating_add)
}

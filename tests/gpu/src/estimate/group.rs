//! Estimates the proof of one layer group of a decoder's default registration.

use super::blank_model::{BlankGroup, ZeroWeights};
use super::error::{EstimateError, job_error};
use super::timeline::{Estimate, PhaseEstimate};
use super::traced_weights::TracedWeights;
use super::tracer::Tracer;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::estimate::assumptions::COPY_BYTES_PER_SECOND;
use obelysk_cuda::estimate::{GpuSpec, GroupEvent, SampleGroup, SampleSize};
use obelysk_model::WeightSource as _;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

/// The estimates for one layer, from its forward pass to its opening.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct LayerEstimate {
    /// With the layer's weights already on the GPU.
    pub resident: Estimate,
    /// On a GPU that starts empty. One core produces and rearranges the weights, and uploads them
    /// before the layer begins.
    pub first_use: Estimate,
    /// Wall time if the weights are uploaded on a second stream, during an equal layer.
    pub overlapped_seconds: f64,
}

impl LayerEstimate {
    fn new(first_use: Estimate, resident: Estimate) -> Self {
        let upload_seconds = first_use.uploaded_bytes as f64 / COPY_BYTES_PER_SECOND;
        Self {
            overlapped_seconds: resident.total.wall_seconds.max(upload_seconds),
            resident,
            first_use,
        }
    }
}

/// The estimates for a group of layers, on a GPU that has proved the same group before.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct GroupEstimate {
    /// Number of layers in the group.
    pub layers: usize,
    /// Number of groups in the model.
    pub groups: usize,
    /// log2 of the row length.
    pub row_log: u8,
    /// log2 of the inverse code rate.
    pub blowup_log: u8,
    /// From the input state to the root of the tree of values.
    pub commit: PhaseEstimate,
    /// The part of `commit` before the next group can start.
    pub output: PhaseEstimate,
    /// The wall time of `output`.
    pub output_seconds: f64,
    /// From the seed to the group's piece of the proof.
    pub prove: PhaseEstimate,
    /// The part of `prove` that opens the group.
    pub opening: PhaseEstimate,
    /// The wall time of `opening`.
    pub opening_seconds: f64,
    /// The most GPU memory in use.
    pub peak_bytes: usize,
    /// Whether the group's weights stay on the GPU. If not, the times include loading them.
    pub weights_resident: bool,
    /// The group's estimates divided by its number of layers.
    #[serde(skip)]
    pub layer: LayerEstimate,
}

/// Estimates a group for a prompt of this size. A tree is written into the folder `scratch`,
/// and kernels are cached in `kernel_cache`.
///
/// # Errors
/// See [`EstimateError`].
pub fn estimate_group(
    spec: &'static GpuSpec,
    sample: &SampleGroup,
    size: impl Into<SampleSize>,
    kernel_cache: &Path,
    scratch: &Path,
) -> Result<GroupEstimate, EstimateError> {
    let budget = spec.budget();
    Ok(
        estimate_group_on_each(&[spec], budget, sample, size, kernel_cache, scratch)?
            .swap_remove(0),
    )
}

/// Like [`estimate_group`], for several GPUs. The prover runs once, within `budget_bytes` of
/// memory, and the same launches are priced for each.
///
/// # Errors
/// See [`EstimateError`].
pub fn estimate_group_on_each(
    specs: &[&'static GpuSpec],
    budget_bytes: usize,
    sample: &SampleGroup,
    size: impl Into<SampleSize>,
    kernel_cache: &Path,
    scratch: &Path,
) -> Result<Vec<GroupEstimate>, EstimateError> {
    let descriptor = sample.descriptor();
    let backend =
        CudaBackend::new(Tracer::for_each(specs, budget_bytes, kernel_cache)?.with_equal_layers());
    let tracer = backend.device();
    let group = BlankGroup::with_weights(
        &backend,
        TracedWeights::new(ZeroWeights(descriptor.clone()), tracer),
        sample.groups(),
        SampleGroup::INDEX,
        scratch,
    )?;
    let totals = Mutex::new(BTreeMap::new());
    let on_event = |event: GroupEvent| {
        if let Some(is_working) = event.starts_work() {
            tracer.set_recording(is_working);
        }
        let mut totals = totals.lock().unwrap_or_else(PoisonError::into_inner);
        totals.insert(event, tracer.totals());
    };
    let mut text = group.text(size.into())?;
    let mut estimate = || {
        text.change_tokens(descriptor.vocab());
        tracer
            .observe(|| group.prove(&text, &on_event))
            .map_err(job_error)??;
        Ok::<_, EstimateError>(tracer.take_estimates())
    };
    let first_use = estimate()?;
    let repeated = estimate()?;
    let totals = totals.into_inner().unwrap_or_else(PoisonError::into_inner);
    let layers = sample.layers();
    let on_gpu = |(gpu, (first_use, repeated)): (usize, (Estimate, Estimate))| {
        let until = |event| totals[&event][gpu];
        let between = |phase, start, end| until(end).since(&until(start), phase);
        let output = PhaseEstimate {
            phase: "output",
            ..until(GroupEvent::Output)
        };
        let opening = between("open", GroupEvent::Opening, GroupEvent::Proved);
        GroupEstimate {
            layers,
            groups: sample.model_groups(),
            row_log: descriptor.row_log(),
            blowup_log: descriptor.blowup_log(),
            commit: PhaseEstimate {
                phase: "commit",
                ..until(GroupEvent::Committed)
            },
            output_seconds: output.wall_seconds,
            output,
            prove: between("prove", GroupEvent::Committed, GroupEvent::Proved),
            opening_seconds: opening.wall_seconds,
            opening,
            peak_bytes: tracer.peak_bytes(),
            // A link's history has loaded the weights before its first use.
            weights_resident: repeated.uploaded_bytes < group.weight_bytes() / layers
                || repeated.uploaded_bytes + group.weight_bytes() <= first_use.uploaded_bytes,
            layer: LayerEstimate::new(first_use.divided_by(layers), repeated.divided_by(layers)),
        }
    };
    let estimates = first_use.into_iter().zip(repeated).enumerate();
    Ok(estimates.map(on_gpu).collect())
}

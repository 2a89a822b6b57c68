//! Counts the device operations of a proof on the emulated [`Host`] device: launches,
//! synchronisations, copies and repeated work. It measures no time.

use crate::estimate::prove_blank_group;
use crate::host::{Counts, DriverCalls, Host};
use obelysk_cuda::CudaBackend;
use obelysk_cuda::estimate::GroupEvent;
use obelysk_protocol::circuit::merge::merge;
use obelysk_protocol::circuit::short_block::ShortBlock;
use obelysk_protocol::circuit::{self, PublicInput, exp_tables};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::hidden_state::state_len;
use obelysk_shard::job::{JobError, LoadedModel};
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::code_shape;
use serde::Serialize;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Counts for one segment, from the upload of its weights to its opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct SegmentCounts {
    /// Operations requested from the device.
    #[serde(flatten)]
    pub counts: Counts,
    /// Minimum number of bytes that a device proving only this segment must copy: the weights, and
    /// the input and output hidden states.
    pub fewest_bytes: usize,
    /// Codeword bytes hashed beyond one pass over the segment's codewords.
    pub committed_twice_bytes: usize,
    /// Codeword bytes encoded beyond one pass. Codewords that were not retained are encoded again
    /// to answer the queries.
    pub encoded_twice_bytes: usize,
}

/// Counts for one of the devices over which a proof's segments are split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GpuCounts {
    /// Peak memory use of this GPU, in bytes.
    pub gpu_bytes: usize,
    /// This GPU's counts for each segment.
    pub segments: Vec<Counts>,
}

/// A proof with all counts of its device operations.
#[non_exhaustive]
pub struct CountedProof<P = Proof> {
    /// The proof.
    pub proof: P,
    /// Counts per segment, summed over all devices.
    pub segments: Vec<SegmentCounts>,
    /// Counts per device.
    pub gpus: Vec<GpuCounts>,
    /// Driver calls per segment, summed over all devices.
    pub calls: Vec<DriverCalls>,
}

/// Proves in the model's default mode, and counts the operations. Twiddle factors and the proof of
/// work for the proof's seed are attributed to the first segment.
///
/// # Errors
/// [`JobError`] if the input cannot be proved with this model. A device failure aborts the step
/// instead; see [`obelysk_cuda::attempt`].
pub fn prove_counted(
    backend: &CudaBackend<Host>,
    model: &LoadedModel<Blake2s, CudaBackend<Host>>,
    input: &PublicInput,
) -> Result<CountedProof, JobError> {
    count(backend, model, input, |after_step| {
        let mode = model.registered.default_mode();
        let progress = |_, done: usize, _| after_step(done - 1);
        Ok(prove_with_mode(backend, model, input, mode, &progress)?.0)
    })
}

/// Counts a model's layer groups on devices that compute nothing, and therefore make no proof. Each
/// group runs alone, as on a node, and its opening is counted with its last span.
///
/// # Errors
/// Same as [`prove_counted`].
pub fn count_groups(
    backend: &CudaBackend<Host>,
    model: &LoadedModel<Blake2s, CudaBackend<Host>>,
    input: &PublicInput,
) -> Result<CountedProof<()>, JobError> {
    count(backend, model, input, |after_step| {
        for group in model.registered.layout(input.tokens()).groups() {
            let on_event = |event| match (event, group.spans().last()) {
                (GroupEvent::Span(segment), _) => after_step(segment),
                (GroupEvent::Proved, Some(span)) => after_step(span.start),
                _ => {}
            };
            prove_blank_group(
                backend,
                model,
                &input.clone().into(),
                group.index(),
                &on_event,
            )?;
        }
        Ok(())
    })
}

/// Counts the operations of `prove`, which reports each segment that it has committed or proved.
fn count<P>(
    backend: &CudaBackend<Host>,
    model: &LoadedModel<Blake2s, CudaBackend<Host>>,
    input: &PublicInput,
    prove: impl FnOnce(&(dyn Fn(usize) + Sync)) -> Result<P, JobError>,
) -> Result<CountedProof<P>, JobError> {
    // A device sees only the allocations of the memory pool, so the backend counts the buffers.
    let take_counts = || {
        let counts = |(device, allocated_bytes): (&Host, usize)| Counts {
            allocated_bytes,
            ..device.take_counts()
        };
        backend
            .devices()
            .zip(backend.take_requested_bytes())
            .map(counts)
    };
    let segment_count = model.registered.segments(input).count();
    let no_counts = |_| vec![Counts::default(); segment_count];
    let per_device = Mutex::new(take_counts().map(no_counts).collect::<Vec<_>>());
    let calls = Mutex::new(vec![DriverCalls::default(); segment_count]);
    let take_calls = || backend.devices().map(Host::take_driver_calls);
    take_calls().for_each(drop);
    let proof = prove(&|segment| {
        let mut per_device = per_device.lock().unwrap_or_else(PoisonError::into_inner);
        for (segments, counts) in per_device.iter_mut().zip(take_counts()) {
            segments[segment].add(&counts);
        }
        let mut calls = calls.lock().unwrap_or_else(PoisonError::into_inner);
        take_calls().for_each(|step| calls[segment].add(&step));
    })?;
    let per_device = per_device
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner)
        .into_iter()
        .zip(backend.devices());
    let gpus: Vec<_> = per_device
        .map(|(segments, device)| GpuCounts {
            gpu_bytes: device.peak_bytes(),
            segments,
        })
        .collect();
    let layout = model.registered.layout(input.tokens());
    let segment_total = |segment: usize| {
        let mut sum = Counts::default();
        gpus.iter().for_each(|gpu| sum.add(&gpu.segments[segment]));
        // A span's work is counted with its first segment.
        let span = layout.spans().find(|span| span.start == segment);
        compare_with_minimum(
            &model.registered,
            input,
            span.unwrap_or(segment..segment + 1),
            sum,
        )
    };
    Ok(CountedProof {
        proof,
        segments: (0..segment_count)
            .map(segment_total)
            .collect::<Result<_, _>>()?,
        gpus,
        calls: calls.into_inner().unwrap_or_else(PoisonError::into_inner),
    })
}

/// Compares a span's counts with the minimum that its circuit requires.
fn compare_with_minimum(
    registered: &Registered,
    input: &PublicInput,
    span: Range<usize>,
    counts: Counts,
) -> Result<SegmentCounts, JobError> {
    let descriptor = &registered.descriptor;
    let form = registered.layer_form(input.tokens());
    let tables = exp_tables();
    let build = |segment| {
        ShortBlock::apply(
            registered.short_block(input.tokens()),
            circuit::build_with_form(descriptor, &tables, input, segment, form)?,
        )
    };
    let circuit = match span.len() {
        1 => build(span.start)?,
        _ => {
            let layers = span.clone().map(build).collect::<Result<_, _>>()?;
            merge(layers, descriptor.row_log().into())?.circuit
        }
    };
    let code = code_shape(descriptor);
    // Each row has a codeword of `2^log_n` four-byte symbols; `code.h` is log2 of the row length.
    let codeword_bytes = (4 * value_rows(&circuit, code.h as usize)) << code.log_n();
    let weight_bytes: usize = circuit
        .matrices
        .iter()
        .map(|m| m.inputs * m.outputs * descriptor.weight_digits())
        .sum();
    let state_values =
        state_len(descriptor, input, span.start) + state_len(descriptor, input, span.end);
    Ok(SegmentCounts {
        counts,
        fewest_bytes: weight_bytes + size_of::<i32>() * state_values,
        committed_twice_bytes: counts.committed_bytes.saturating_sub(codeword_bytes),
        encoded_twice_bytes: counts.encoded_bytes.saturating_sub(codeword_bytes),
    })
}

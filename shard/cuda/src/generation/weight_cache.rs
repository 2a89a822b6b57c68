//! Decides which segments' weights are on the GPUs of a part.
//!
//! KV caches and activations must be on the GPU, whereas weights can be uploaded again. So when
//! memory runs short, the segment that will be needed last is evicted from all the part's GPUs, and
//! from then on it is streamed in every pass until there is room for it again.

use super::gpu::{Buffer, GenerationGpu};
use super::rank::Rank;
use super::resident::{ResidentSegment, Uploader};
use super::weights::SegmentLayout;
use crate::DeviceError;
use crate::gpu::lock;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::{GenerationError, checked_segment};
use obelysk_model::weights::int16_segment_shapes;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, Weak};

/// The segments that proving can read. It has its own lock, so that proving never waits for a pass.
#[derive(Clone, Default)]
pub(super) struct SharedSegments(Arc<Mutex<BTreeMap<usize, Weak<ResidentSegment>>>>);

impl SharedSegments {
    pub(crate) fn get(&self, segment: usize) -> Option<Arc<ResidentSegment>> {
        lock(&self.0).get(&segment)?.upgrade()
    }
}

/// The weights that are on the GPUs of a part, by segment.
pub(super) struct WeightCache {
    segments: BTreeMap<usize, Arc<ResidentSegment>>,
    shared: SharedSegments,
    evictions: u64,
}

impl WeightCache {
    pub(crate) const fn new(shared: SharedSegments) -> Self {
        Self {
            segments: BTreeMap::new(),
            shared,
            evictions: 0,
        }
    }

    /// Returns the number of evictions so far. A graph from before an eviction must not run again,
    /// even while a prover keeps the old weights alive, because the prover may free them at any time.
    pub(crate) const fn evictions(&self) -> u64 {
        self.evictions
    }

    pub(crate) fn contains(&self, segment: usize) -> bool {
        self.segments.contains_key(&segment)
    }

    /// Returns one slice of a segment that is resident.
    pub(crate) fn buffer(&self, segment: usize, slice: usize) -> &Buffer {
        &self.segments[&segment].buffers[slice]
    }

    /// Allocates memory just before `next_segment` runs, and evicts weights until it fits.
    pub(crate) fn allocate(
        &mut self,
        gpu: &GenerationGpu,
        bytes: usize,
        next_segment: usize,
    ) -> Result<Buffer, DeviceError> {
        loop {
            let error = match gpu.allocate(bytes) {
                Err(error) if error.is_full() => error,
                outcome => return outcome,
            };
            let needed_last = self.segments.range(..next_segment).next_back();
            let Some((&segment, _)) = needed_last.or(self.segments.last_key_value()) else {
                return Err(error);
            };
            lock(&self.shared.0).remove(&segment);
            self.segments.remove(&segment);
            self.evictions += 1;
            if self.evictions == 1 {
                tracing::warn!(
                    gpu = gpu.info().name,
                    "the weights and KV caches do not fit the GPU together, so some layers are \
                     uploaded again for every token, which is slow; use more GPUs, or generate \
                     fewer sequences at a time"
                );
            }
        }
    }

    /// Uploads every GPU's slice of a segment, unless it is resident.
    pub(crate) fn load(
        &mut self,
        ranks: &[Rank],
        model: &Int16Model,
        source: &dyn Source,
        segment: usize,
    ) -> Result<(), GenerationError> {
        if self.contains(segment) {
            return Ok(());
        }
        let weights = &*checked_segment(model, source, segment)?;
        let shapes = int16_segment_shapes(model, segment).into_iter();
        let names: Vec<String> = shapes.map(|shape| shape.0).collect();
        let mut buffers = Vec::new();
        for rank in ranks {
            // A slice without tokens has an empty embedding, but its launch needs an address.
            let bytes = SegmentLayout::new(model, rank.slice, segment).bytes.max(1);
            buffers.push(Arc::new(self.allocate(&rank.gpu, bytes, segment)?));
        }
        let upload = |index: usize| {
            let rank = &ranks[index];
            let mut uploader = Uploader {
                buffer: &buffers[index],
                names: &names,
                weights,
                pieces: Vec::new(),
            };
            let layout = SegmentLayout::new(model, rank.slice, segment);
            layout.upload(&mut uploader, model, &rank.heads)?;
            rank.gpu.synchronise()?;
            Ok::<_, DeviceError>(uploader.pieces)
        };
        // Each GPU has its own bus, so the slices are uploaded at the same time.
        let pieces = std::thread::scope(|scope| {
            let others: Vec<_> = (1..ranks.len())
                .map(|index| scope.spawn(move || upload(index)))
                .collect();
            let mut pieces = upload(0)?;
            for thread in others {
                pieces.extend(thread.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            }
            Ok::<_, DeviceError>(pieces)
        })?;
        let resident = Arc::new(ResidentSegment::new(weights, buffers, pieces));
        if resident.is_complete {
            let weak = Arc::downgrade(&resident);
            lock(&self.shared.0).insert(segment, weak);
        }
        self.segments.insert(segment, resident);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::generation::{GenerationGpu, Generator};
    use crate::host::Host;
    use obelysk_model::infer::BatchGenerator;
    use obelysk_model::infer::int16::accelerator::Offload;
    use obelysk_model::toy::{self, Int16Toy};
    use std::sync::Arc;

    /// The emulated device fails if passes with the same key name other addresses.
    #[test]
    #[ignore = "slow"]
    fn no_graph_names_evicted_weights_that_a_prover_still_holds() {
        let model = toy::int16(&Int16Toy::default());
        let folder = tempfile::tempdir().unwrap();
        let host = match Host::from_source(folder.path(), "", 0) {
            Ok(host) => host.with_budget(2 << 20),
            Err(error) => {
                let is_required = std::env::var("REQUIRE_KERNELS").is_ok_and(|value| value == "1");
                assert!(!is_required, "REQUIRE_KERNELS=1, and {error}");
                return println!("SKIPPED, no kernel was run: {error}");
            }
        };
        let gpus = [GenerationGpu::new(Arc::new(host)).without_check()];
        let generator = Arc::new(Generator::new(&gpus, toy::int16_of(&model), 0..4).unwrap());
        let new_batch = |sequences| {
            let offload = Some(Offload::required(generator.clone()));
            let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
            (0..sequences).for_each(|_| _ = batch.join(&[1]).unwrap());
            batch
        };
        let mut batch = new_batch(1);
        let mut decode = || (0..3).for_each(|_| _ = batch.try_step(&model.weights).unwrap());
        decode();
        let held = [0, 1, 2, 3].map(|segment| generator.resident_segment(segment).unwrap());
        // These KV caches exceed the budget, so all weights are evicted.
        assert!(new_batch(500).try_step(&model.weights).is_err());
        assert!(!generator.is_resident(1));
        decode();
        assert!(!Arc::ptr_eq(
            &held[1],
            &generator.resident_segment(1).unwrap()
        ));
    }
}

//! Tells the prover what generation has on the GPUs of its process: memory that it must leave
//! free, and weights that it need not upload.

use crate::budget::{WeightOrigin, headroom_bytes};
use crate::generation::Generator;
use crate::generation::resident::ResidentSegment;
use crate::gpu::lock;
use obelysk_protocol::transcript::Digest;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// A KV cache that has been idle for this long gives way to a proof that is faster with its memory.
const IDLE_FOR_SPEED: Duration = Duration::from_secs(10);
/// The same for a proof that cannot run without it. A sequence that generates is never so idle.
const IDLE_FOR_NEED: Duration = Duration::from_millis(500);

/// The generators of one process by model id, from which its provers gather weights. Clones share
/// the list, which keeps no generator alive.
#[derive(Clone, Debug, Default)]
pub struct ResidentModels(Arc<Mutex<BTreeMap<Digest, Weak<Generator>>>>);

impl ResidentModels {
    /// Offers a generator's weights, instead of those of the model's previous generator.
    pub fn publish(&self, model: Digest, generator: &Arc<Generator>) {
        let mut generators = lock(&self.0);
        generators.retain(|_, generator| generator.strong_count() > 0);
        generators.insert(model, Arc::downgrade(generator));
    }
}

/// The state that one GPU's prover shares with generation.
pub(crate) struct GpuSharing {
    budget: usize,
    /// Bytes that generation has allocated.
    pub used: Arc<AtomicUsize>,
    /// Bytes of the weights that generators have assigned to this GPU, uploaded or not.
    pub assigned: Arc<AtomicUsize>,
    models: Mutex<ResidentModels>,
}

impl GpuSharing {
    pub(crate) fn new(budget: usize) -> Self {
        Self {
            budget,
            used: Arc::default(),
            assigned: Arc::default(),
            models: Mutex::default(),
        }
    }

    /// Returns the memory that generation has not allocated, but soon may: the weights that it is
    /// still loading, and headroom.
    pub(crate) fn reserved_bytes(&self) -> usize {
        let used_bytes = self.used.load(Ordering::Relaxed);
        match self.assigned.load(Ordering::Relaxed) {
            0 => 0,
            assigned => assigned.saturating_sub(used_bytes) + headroom_bytes(self.budget),
        }
    }

    /// Returns the memory of this GPU that generation leaves to the prover.
    fn available_bytes(&self) -> usize {
        let used_bytes = self.used.load(Ordering::Relaxed);
        self.budget
            .saturating_sub(used_bytes + self.reserved_bytes())
    }

    /// Returns generation's copy of these segments, if all are on GPUs. It stays there as long as
    /// the result lives.
    pub(crate) fn segments(
        &self,
        model: &Digest,
        segments: Range<usize>,
    ) -> Option<Vec<Arc<ResidentSegment>>> {
        let generator = lock(&lock(&self.models).0).get(model)?.upgrade()?;
        segments
            .map(|segment| generator.resident_segment(segment))
            .collect()
    }

    /// Stops all provers of the process from gathering from the model's present generator.
    pub(crate) fn withdraw(&self, model: &Digest) {
        lock(&lock(&self.models).0).remove(model);
    }
}

/// A prover's GPUs, as far as it shares them with generation.
#[derive(Clone)]
pub struct SharedGpus {
    /// There is at least one.
    pub(crate) gpus: Vec<Arc<GpuSharing>>,
}

impl SharedGpus {
    /// Lets the prover gather weights from these models.
    pub fn gather_from(&self, models: &ResidentModels) {
        for gpu in &self.gpus {
            *lock(&gpu.models) = models.clone();
        }
    }

    /// Returns the memory that generation leaves to the prover. Its data is spread evenly over the
    /// GPUs, so the fullest one counts for all.
    #[must_use]
    pub fn available_bytes(&self) -> usize {
        let least = self.gpus.iter().map(|gpu| gpu.available_bytes()).min();
        least.unwrap_or(0).saturating_mul(self.gpus.len())
    }

    /// Makes the KV caches of finished sequences give way, until the prover has `needed_bytes` or,
    /// from those that have long been idle, `useful_bytes`.
    pub fn make_room(&self, needed_bytes: usize, useful_bytes: usize) {
        let has_sequences = |gpu: &Arc<GpuSharing>| {
            gpu.used.load(Ordering::Relaxed) > gpu.assigned.load(Ordering::Relaxed)
        };
        let models = lock(&self.gpus[0].models).clone();
        let generators: Vec<_> = lock(&models.0).values().filter_map(Weak::upgrade).collect();
        for (bytes, min_idle) in [
            (useful_bytes, IDLE_FOR_SPEED),
            (needed_bytes, IDLE_FOR_NEED),
        ] {
            let is_enough =
                || self.available_bytes() >= bytes || !self.gpus.iter().any(has_sequences);
            for generator in generators.iter().take_while(|_| !is_enough()) {
                generator.swap_out_idle(min_idle, &is_enough);
            }
        }
    }

    /// Returns the source from which the prover would now load these segments of a model.
    #[must_use]
    pub fn origin(&self, model: &Digest, segments: Range<usize>) -> WeightOrigin {
        match self.gpus[0].segments(model, segments) {
            Some(_) => WeightOrigin::Generation,
            None => WeightOrigin::Host,
        }
    }

    /// Makes all provers of the process upload a model's weights from the host, until generation
    /// has loaded them anew. It is for a copy that may be damaged.
    pub fn stop_gathering(&self, model: &Digest) {
        self.gpus[0].withdraw(model);
    }
}

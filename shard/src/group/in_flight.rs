//! Runs a step of a GPU's spans with several of them in flight, if it has the memory to spare.
//!
//! Spans are independent forks, so the proof's bytes do not change. Nothing is evicted or computed
//! again meanwhile: all witnesses are resident, and each thread has a fixed share of the free memory.

use super::Phases;
use super::device_memory::in_flight_bytes;
use super::pipeline::{AssignedSpan, Pipeline};
use crate::job::{Backend, CachedSegment, JobError};
use crate::kernels::map_in_flight;
use obelysk_protocol::transcript::HashSuite;

/// The most spans in flight. Each thread keeps a core busy while it waits.
const MAX_THREADS: usize = 4;

/// The threads of one step.
pub(super) struct Flight<B> {
    threads: usize,
    /// The handle that all threads use. It knows the share of memory that each may take.
    backend: B,
}

impl<S: HashSuite, B: Backend> Pipeline<'_, S, B> {
    /// Returns `None` if the spans must run one at a time.
    pub(super) fn plan_flight(&self) -> Option<Flight<B>> {
        let weight_bytes = self.weight_bytes();
        if !self.settings.plans_memory || weight_bytes > self.model.tile_limit() {
            return None;
        }
        let log_n = self.prover.registration.opening().log_n();
        let is_link = self.prover.link.is_some();
        let mut needed_bytes = 0;
        for assigned in &self.spans {
            let Some(CachedSegment::Ready(committed)) = &assigned.cached else {
                return None;
            };
            let circuit = committed.retained_circuit.as_deref()?;
            let tree_bytes = self.backend.whole_tree_bytes(circuit)?;
            let bytes = in_flight_bytes(assigned.witness_bytes, tree_bytes, log_n, is_link);
            needed_bytes = needed_bytes.max(bytes);
        }
        // The weights may have to be loaded, and the folded rows stay until the opening.
        let reserved_bytes = weight_bytes + self.prover.folded_bytes();
        let count = self.spans.len();
        let flight = |most: usize| {
            // Three threads take five spans in as few turns as four do.
            let threads = count.div_ceil(count.div_ceil(most));
            let backend = self.backend.sharing_memory(threads, reserved_bytes)?;
            (backend.free_memory()? >= needed_bytes).then_some(Flight { threads, backend })
        };
        (2..=count.min(MAX_THREADS)).rev().find_map(flight)
    }

    /// Runs `step` on every span, and returns the results in the spans' order.
    pub(super) fn run_in_flight<R: Send>(
        &mut self,
        Flight { threads, backend }: Flight<B>,
        step: impl Fn(&B, &mut AssignedSpan<B>, &mut Phases) -> Result<R, JobError> + Sync,
    ) -> Result<Vec<R>, JobError> {
        // An earlier span may have lowered the limit.
        (self.model).restrict_tiles(self.model.cached_tile_bytes() + self.weight_bytes());
        let outcomes = map_in_flight(&backend, threads, &mut self.spans, |assigned| {
            let mut phases = Phases::default();
            (step(&backend, assigned, &mut phases), phases)
        });
        // The threads' times overlap, so their average is the wall time.
        for &(name, duration) in outcomes.iter().flat_map(|(_, phases)| &phases.0) {
            self.phases.add(name, duration / threads as u32);
        }
        outcomes.into_iter().map(|(result, _)| result).collect()
    }
}

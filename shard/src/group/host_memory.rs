//! Fits a prover's caches into the [`CacheMemory`] of its process.
//!
//! The running span comes first, then products, then witnesses, and weights take the rest. Witnesses
//! are compacted before any is evicted, and one that is retained stays unless memory gets short.

use super::pipeline::{AssignedSpan, Pipeline};
use super::{CommittedGroup, GroupProver};
use crate::job::{self, Backend};
use obelysk_model::machine::{CacheMemory, MemoryUse};
use obelysk_model::validate::LOGUP_BYTES;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::HashSuite;

/// A span has its witness, and about as much again for its trace or its sumcheck tables.
const WITNESS_COPIES: usize = 2;
/// The LogUp tree takes up to this multiple of the witness, or [`LOGUP_BYTES`].
const LOGUP_FACTOR: usize = 9;
/// A span has its weights, their tiles, and a copy while it reads them.
const WEIGHT_COPIES: usize = 3;
/// Each span leaves a folded row of weights, and one of values, for its group's opening.
const FOLDED_ROWS: usize = 2;

impl<S: HashSuite, B: Backend> GroupProver<'_, S, B> {
    /// Accounts for this prover's host memory in `memory`, instead of the process's account.
    #[must_use]
    pub fn with_memory(self, memory: CacheMemory) -> Self {
        Self { memory, ..self }
    }

    /// Estimates the memory for proving the group, given its largest witness and span of weights.
    pub(super) fn working_bytes(&self, witness_bytes: usize, weight_bytes: usize) -> usize {
        WITNESS_COPIES * witness_bytes
            + (LOGUP_FACTOR * witness_bytes).min(LOGUP_BYTES)
            + WEIGHT_COPIES * weight_bytes
            + self.folded_bytes()
    }

    /// Returns the size of the folded rows that the group's spans leave for its opening.
    pub(super) fn folded_bytes(&self) -> usize {
        let row_bytes = size_of::<QM31>() << self.registration.descriptor.row_log();
        // A link adds those of its state and of its parent's.
        let folded_rows = FOLDED_ROWS << usize::from(self.link.is_some());
        folded_rows * self.group.spans().len() * row_bytes
    }
}

impl<S: HashSuite, B: Backend> Pipeline<'_, S, B> {
    /// Claims the working memory of the largest span so far, unless the device has its own.
    pub(super) fn claim_working_memory(&mut self) {
        if self.backend.own_memory().is_some() {
            return;
        }
        let spans = self.spans.iter();
        let witness_bytes = spans.clone().map(|span| span.witness_bytes).max();
        let weights = spans.map(|assigned| job::registered_span(self.layout, &assigned.span));
        let weight_bytes = weights.map(|span| self.model.tile_bytes(&span)).max();
        let bytes =
            (self.prover).working_bytes(witness_bytes.unwrap_or(0), weight_bytes.unwrap_or(0));
        self.work.resize(bytes);
    }

    /// Makes the other caches leave memory for the next span of a CPU.
    pub(super) fn fit_host_memory(&mut self) {
        if self.backend.own_memory().is_none() {
            self.claim_working_memory();
            if let Some(products) = self.model.model.products() {
                products.trim();
            }
            let free_bytes = self.prover.memory.free_bytes(MemoryUse::Weights);
            self.model.shrink_weights(free_bytes);
        }
    }

    /// Spills the products up to the span at `newest` if a CPU's witnesses need their memory. They are
    /// read again only if a witness is evicted.
    pub(super) fn spill_products(&self, newest: usize) {
        if let Some(products) = self.model.model.products()
            && self.backend.own_memory().is_none()
            && self.cached_bytes() > self.host_budget()
        {
            products.spill(0..self.layout.registered(self.spans[newest].span.end));
        }
    }

    /// Returns the memory that this group's witnesses may take on a CPU.
    pub(super) fn host_budget(&self) -> usize {
        let memory = &self.prover.memory;
        let claimed: usize = self.spans.iter().map(|span| span.claim.bytes()).sum();
        (claimed + memory.free_bytes(MemoryUse::Witnesses))
            .saturating_sub(memory.excess_bytes(MemoryUse::Witnesses))
    }

    /// Enters the witnesses that a CPU retains in the account.
    pub(super) fn claim_witnesses(&mut self) {
        if self.backend.own_memory().is_none() {
            self.spans.iter_mut().for_each(AssignedSpan::claim);
        }
    }
}

impl<B: Backend> CommittedGroup<B> {
    /// Returns the host memory that proving the group needs, besides its cached witnesses.
    #[must_use]
    pub const fn work_bytes(&self) -> usize {
        self.work_bytes
    }

    /// Returns whether a CPU has all witnesses, and room for `groups` more groups like this one. The
    /// witnesses will then stay, unless another process or a far larger group takes the memory.
    pub(crate) fn has_ample_memory(&self, memory: &CacheMemory, groups: usize) -> bool {
        let mut spans = self.assigned.iter().flatten();
        let bytes: usize = spans.clone().map(|span| span.witness_bytes).sum();
        bytes > 0
            && spans.all(|span| span.cached.is_some() && span.claim.bytes() > 0)
            && groups * bytes + self.work_bytes <= memory.free_bytes(MemoryUse::Witnesses)
    }

    /// Makes room among the groups that wait on a CPU, which are listed in the order in which they
    /// will be proved. If `will_commit`, another group is about to join them.
    pub fn fit_waiting<'a>(
        waiting: impl IntoIterator<Item = &'a mut Self>,
        backend: &B,
        memory: &CacheMemory,
        will_commit: bool,
    ) where
        B: 'a,
    {
        if backend.own_memory().is_some() {
            return;
        }
        let mut groups: Vec<_> = waiting.into_iter().collect();
        let work_bytes = groups.iter().map(|group| group.work_bytes).max();
        let _work = memory.claim(MemoryUse::Work, work_bytes.unwrap_or(0));
        let full_bytes = |group: &Self| -> usize {
            let spans = group.assigned.iter().flatten();
            spans.map(|span| span.witness_bytes).sum()
        };
        let largest = groups.iter().map(|group| full_bytes(group)).max();
        let wanted_bytes = largest.filter(|_| will_commit).unwrap_or(0);
        let is_short = || memory.excess_bytes(MemoryUse::Witnesses) > 0;

        let spans = groups.iter_mut().flat_map(|group| &mut group.assigned);
        for span in spans.flatten() {
            if is_short() || memory.free_bytes(MemoryUse::Witnesses) < wanted_bytes {
                span.cached = span.cached.take().map(|cached| cached.compacted(backend));
                span.claim();
            }
        }
        for group in groups.iter_mut().rev() {
            for span in group.assigned.iter_mut().flatten().rev() {
                if is_short() {
                    span.cached = None;
                    span.claim();
                }
            }
            for span in group.masked.iter_mut().rev() {
                if is_short() {
                    span.evict_witness();
                }
            }
        }
        let spans = groups.iter_mut().flat_map(|group| &mut group.assigned);
        for span in spans.flatten() {
            if is_short() {
                span.evict_memo();
            }
        }
    }
}

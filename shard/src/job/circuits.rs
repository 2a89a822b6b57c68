//! Keeps a backend with its own memory from waiting while the host builds circuits. They are built
//! on other threads while earlier spans are committed, and are retained for the proof.

use super::{Backend, Committed, JobInput, LoadedModel, run};
use obelysk_protocol::circuit::continued::{Prefix, Text};
use obelysk_protocol::circuit::short_block::ShortCircuit;
use obelysk_protocol::circuit::{Circuit, PublicInput};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::StatementView;
use obelysk_protocol::verifier::groups::span_circuit;
use obelysk_protocol::verifier::registered::Registered;
use std::borrow::Cow;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, PoisonError};

/// The most spans whose circuits are built at once: those of two usual groups.
const MAX_BUILT_SPANS: usize = 12;
/// The most spans whose circuits are remembered, for jobs that take turns.
const MAX_PREBUILT_SPANS: usize = 4 * MAX_BUILT_SPANS;

/// The circuit that a segment's kernels fill, and its shortened form if the last block is short.
pub(super) struct SegmentCircuit {
    pub whole: Circuit,
    pub short: Option<ShortCircuit>,
}

impl SegmentCircuit {
    pub(crate) fn into_proved(self) -> Circuit {
        self.short.map_or(self.whole, |short| short.circuit)
    }
}

/// A span's circuits, unless they were taken. It is locked while they are built.
type CircuitSlot = Arc<Mutex<Option<Vec<SegmentCircuit>>>>;

/// The circuits of a span's segments, built before the span needed them.
pub(super) struct PrebuiltCircuits {
    input: PublicInput,
    prefix: Option<Prefix>,
    span: Range<usize>,
    circuits: CircuitSlot,
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Runs `work`, and meanwhile builds the circuits of each span in `next` on a thread of its own. A
    /// CPU backend has no idle core for that, so it only runs `work`.
    ///
    /// Errors are ignored here, because the spans meet and report them.
    pub(crate) fn prebuilding<'a, T>(
        &self,
        backend: &B,
        text: Text<'_>,
        next: impl IntoIterator<Item = &'a Range<usize>>,
        work: impl FnOnce() -> T,
    ) -> T {
        if backend.own_memory().is_none() {
            return work();
        }
        std::thread::scope(|scope| {
            let start = |span: &Range<usize>| {
                let span = span.clone();
                let build = move || self.with_circuits(text, &span, |_| ());
                std::thread::Builder::new().spawn_scoped(scope, build).ok()
            };
            let spans = next.into_iter().take(MAX_BUILT_SPANS);
            let threads: Vec<_> = spans.filter_map(start).collect();
            let result = work();
            for thread in threads {
                thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            }
            result
        })
    }

    /// Returns the circuits of a span's segments, or `None` if the input is invalid.
    pub(super) fn take_circuits(
        &self,
        text: Text<'_>,
        span: &Range<usize>,
    ) -> Option<Vec<SegmentCircuit>> {
        self.with_circuits(text, span, Option::take)
    }

    /// Bounds the size of a span's witness before it is computed, and keeps its circuits for that.
    pub(crate) fn witness_bytes(&self, job: JobInput<'_>, span: &Range<usize>) -> usize {
        let cells = |circuit: &Circuit| -> usize {
            let columns = circuit.columns.iter().map(|column| column.log_size);
            let sums = circuit.sums.iter().map(|sum| sum.log_size);
            columns.chain(sums).map(|log_size| 1 << log_size).sum()
        };
        // A shortened witness is smaller, and replaces the whole one.
        let cells: usize = self.with_circuits(job.text(), span, |circuits| {
            circuits.iter().flatten().map(|c| cells(&c.whole)).sum()
        });
        size_of::<M31>() * cells
    }

    /// Passes a span's circuits to `read`. It builds them, unless another thread has done so or is at it.
    fn with_circuits<T>(
        &self,
        text: Text<'_>,
        span: &Range<usize>,
        read: impl FnOnce(&mut Option<Vec<SegmentCircuit>>) -> T,
    ) -> T {
        let slot = self.circuit_slot(text, span);
        // A poisoned lock is harmless, because only complete circuits are stored.
        let mut circuits = slot.lock().unwrap_or_else(PoisonError::into_inner);
        if circuits.is_none() {
            *circuits = self.build_circuits(text, span);
        }
        read(&mut circuits)
    }

    fn build_circuits(&self, text: Text<'_>, span: &Range<usize>) -> Option<Vec<SegmentCircuit>> {
        let registration = &self.registered;
        let form = registration.layer_form_of(text);
        let block = registration.short_block_of(text);
        let build = |segment| {
            let whole = run::build_if_valid(&registration.descriptor, text, segment, form)?;
            let short = block.map(|block| block.shorten(whole.clone()));
            Some(SegmentCircuit {
                short: short.transpose().ok()?,
                whole,
            })
        };
        span.clone().map(build).collect()
    }

    fn circuit_slot(&self, text: Text<'_>, span: &Range<usize>) -> CircuitSlot {
        let mut prebuilt = self.prebuilt.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = prebuilt.iter().find(|known| {
            known.span == *span
                && known.input == *text.input
                && known.prefix.as_ref() == text.prefix
        }) {
            return known.circuits.clone();
        }
        let circuits = CircuitSlot::default();
        prebuilt.truncate(MAX_PREBUILT_SPANS - 1);
        prebuilt.push_front(PrebuiltCircuits {
            input: text.input.clone(),
            prefix: text.prefix.cloned(),
            span: span.clone(),
            circuits: circuits.clone(),
        });
        circuits
    }
}

impl<B: Backend> Committed<B> {
    /// Returns the circuit that is proved: the retained one, or else the statement's.
    pub(crate) fn circuit<'a>(
        &'a self,
        registered: &Registered,
        statement: &'a impl StatementView,
        segment: usize,
    ) -> Result<Cow<'a, Circuit>, VerifyError> {
        self.retained_circuit.as_deref().map_or_else(
            || span_circuit(registered, statement, self.span(segment)),
            |circuit| Ok(Cow::Borrowed(circuit)),
        )
    }
}

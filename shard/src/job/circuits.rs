//! Keeps a backend with its own memory from waiting while the host builds circuits. A segment's
//! circuit is built while the previous segment is committed, and is retained for the proof.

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
use std::sync::{MutexGuard, PoisonError};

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

/// The circuits of a span's segments, built before the span needed them.
pub(super) struct PrebuiltCircuits {
    input: PublicInput,
    prefix: Option<Prefix>,
    span: Range<usize>,
    circuits: Vec<SegmentCircuit>,
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Runs `work`, and meanwhile builds the circuits of span `next` on a second thread. A CPU
    /// backend has no idle core for that, so it only runs `work`.
    ///
    /// Errors are ignored here, because the next segment meets and reports them.
    pub(super) fn prebuilding<T>(
        &self,
        backend: &B,
        text: Text<'_>,
        next: Option<&Range<usize>>,
        work: impl FnOnce() -> T,
    ) -> T {
        let Some(span) = next.filter(|_| backend.own_memory().is_some()) else {
            return work();
        };
        let build = || self.build_circuits(text, span);
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, build);
            let result = work();
            let circuits = thread
                .ok()
                .and_then(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
            self.store_prebuilt(text, span, circuits);
            result
        })
    }

    /// Returns the circuits of a span's segments, or `None` if the input is invalid.
    pub(super) fn take_circuits(
        &self,
        text: Text<'_>,
        span: &Range<usize>,
    ) -> Option<Vec<SegmentCircuit>> {
        let prebuilt = self.lock_prebuilt().take_if(|prebuilt| {
            prebuilt.span == *span
                && prebuilt.input == *text.input
                && prebuilt.prefix.as_ref() == text.prefix
        });
        prebuilt
            .map(|prebuilt| prebuilt.circuits)
            .or_else(|| self.build_circuits(text, span))
    }

    /// Bounds the size of a span's witness before it is computed, and keeps its circuits for that.
    pub(crate) fn witness_bytes(&self, job: JobInput<'_>, span: &Range<usize>) -> usize {
        let circuits = self.take_circuits(job.text(), span);
        let cells = |circuit: &Circuit| -> usize {
            let columns = circuit.columns.iter().map(|column| column.log_size);
            let sums = circuit.sums.iter().map(|sum| sum.log_size);
            columns.chain(sums).map(|log_size| 1 << log_size).sum()
        };
        // A shortened witness is smaller, and replaces the whole one.
        let cells: usize = circuits.iter().flatten().map(|c| cells(&c.whole)).sum();
        self.store_prebuilt(job.text(), span, circuits);
        size_of::<M31>() * cells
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

    fn store_prebuilt(
        &self,
        text: Text<'_>,
        span: &Range<usize>,
        circuits: Option<Vec<SegmentCircuit>>,
    ) {
        *self.lock_prebuilt() = circuits.map(|circuits| PrebuiltCircuits {
            input: text.input.clone(),
            prefix: text.prefix.cloned(),
            span: span.clone(),
            circuits,
        });
    }

    fn lock_prebuilt(&self) -> MutexGuard<'_, Option<PrebuiltCircuits>> {
        // A poisoned lock is harmless, because only complete circuits are stored.
        self.prebuilt.lock().unwrap_or_else(PoisonError::into_inner)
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

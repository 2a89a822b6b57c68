//! Keeps a backend with its own memory from waiting while the host builds circuits. A segment's
//! circuit is built while the previous segment is committed, and is retained for the proof.

use super::{Backend, Committed, LoadedModel, run};
use obelysk_protocol::circuit::{Circuit, PublicInput};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::StatementView;
use obelysk_protocol::verifier::groups::span_circuit;
use obelysk_protocol::verifier::registered::Registered;
use std::borrow::Cow;
use std::panic::resume_unwind;
use std::sync::{MutexGuard, PoisonError};

/// A circuit that was built before its segment needed it.
pub(super) struct PrebuiltCircuit {
    input: PublicInput,
    segment: usize,
    circuit: Circuit,
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Runs `work`, and meanwhile builds the circuit of segment `next` on a second thread. A CPU
    /// backend has no idle core for that, so it only runs `work`.
    ///
    /// Errors are ignored here, because the next segment meets and reports them.
    pub(crate) fn prebuilding<T>(
        &self,
        backend: &B,
        input: &PublicInput,
        next: Option<usize>,
        work: impl FnOnce() -> T,
    ) -> T {
        let Some(segment) = next.filter(|_| backend.own_memory().is_some()) else {
            return work();
        };
        let descriptor = &self.registered.descriptor;
        let build = || run::build_if_valid(descriptor, input, segment);
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, build);
            let result = work();
            let circuit = thread
                .ok()
                .and_then(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
            *self.lock_prebuilt() = circuit.map(|circuit| PrebuiltCircuit {
                input: input.clone(),
                segment,
                circuit,
            });
            result
        })
    }

    /// Takes the prebuilt circuit, if it is the one for this input and segment.
    pub(super) fn take_prebuilt(&self, input: &PublicInput, segment: usize) -> Option<Circuit> {
        self.lock_prebuilt()
            .take_if(|prebuilt| prebuilt.segment == segment && prebuilt.input == *input)
            .map(|prebuilt| prebuilt.circuit)
    }

    fn lock_prebuilt(&self) -> MutexGuard<'_, Option<PrebuiltCircuit>> {
        // A poisoned lock is harmless, because only complete circuits are stored.
        self.prebuilt.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<B: Backend> Committed<B> {
    /// Returns the circuit that is proved: the retained one, or else the statement's.
    pub(super) fn circuit<'a>(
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

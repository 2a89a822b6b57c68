//! Starts a span's proof while the previous span is still being proved.
//!
//! A span has no kernel to run while the host plans its final sumcheck. By then its LogUp tree has
//! been freed, so a GPU builds the next span's leaves in that time. Their challenges depend only on
//! the seed and that span's boundaries.

use super::boundary::{self, BoundaryValues};
use super::{Backend, Committed, LoadedModel};
use obelysk_protocol::transcript::{HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{SegmentBoundaries, StatementView, segment_fork};
use obelysk_protocol::verifier::boundary::input_for_span;
use obelysk_protocol::verifier::segment::open_fork;

/// The results of the first steps of a span's proof.
pub(crate) struct EarlyStart<B: Backend> {
    pub(super) boundaries: BoundaryValues,
    pub(super) leaves: B::Fractions,
}

/// Starts the span at `segment`, whose fork starts from the seed. Returns `None` if the backend
/// gains nothing from that, or if the LogUp tree would exceed `spare_bytes`.
///
/// Errors are ignored here, because the span meets and reports them when it is proved.
pub(crate) fn start_early<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seed: &Seed,
    segment: usize,
    committed: &Committed<B>,
    spare_bytes: usize,
) -> Option<EarlyStart<B>> {
    let circuit = committed.retained_circuit.as_deref()?;
    if circuit.tree_log() == 0 || backend.queued_tree_bytes(circuit)? > spare_bytes {
        return None;
    }
    let registration = &model.registered;
    let evaluate = || {
        boundary::evaluate::<S, B>(
            backend,
            registration,
            statement,
            seed,
            segment,
            circuit,
            committed,
        )
    };
    let boundaries = tracing::info_span!("boundary").in_scope(evaluate).ok()?;
    let _span = tracing::info_span!("logup").entered();
    let values = SegmentBoundaries::default()
        .with_incoming(&boundaries.before)
        .with_outgoing(&boundaries.after);
    let input = input_for_span::<S>(
        registration,
        statement,
        seed,
        committed.span(segment),
        circuit,
        values,
    );
    let mut transcript = segment_fork::<S>(seed, statement, segment)
        .with_stretching(registration.security.is_stretched);
    let (alpha, beta) = open_fork(&mut transcript, &input);
    let leaves = backend.leaves(circuit, &committed.columns, alpha, beta);
    Some(EarlyStart { boundaries, leaves })
}

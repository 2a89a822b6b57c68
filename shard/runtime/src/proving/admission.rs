//! Checks that a job can be proved with enough security, before any work starts.

use super::job_bytes::JobSpec;
use crate::ungrouped::modes;
use obelysk_net::engine::CheckError;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView as _};
use obelysk_protocol::verifier::groups::{Group, ProofLayout, span_circuit};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::soundness;
use std::ops::Range;
use std::panic::resume_unwind;
use std::{slice, thread};

/// The most threads that build a job's circuits. Each holds one circuit at a time.
const MAX_THREADS: usize = 16;

/// Rejects, before any work is done, a job whose proof no verifier would accept: invalid token ids,
/// an invalid mode, or a model registered with weak parameters.
///
/// # Errors
/// Returns [`CheckError::Spec`] with the reason why the job is rejected.
pub fn admit<S: HashSuite>(model: &Registered, spec: &JobSpec) -> Result<(), CheckError> {
    let statement = match (&spec.link, &model.descriptor) {
        (Some(_), _) => spec.uncommitted_link(model),
        // Neither circuits nor security depend on an encoder's output, which is not known yet.
        (None, Descriptor::Encoder(encoder)) => {
            let input = PublicInput {
                output: vec![0; encoder.width as usize],
                ..spec.input()
            };
            LazyStatement::new::<S>(model, input, spec.mode)
        }
        (None, _) => spec.statement::<S>(model, &[], &[]),
    };
    admit_statement(model, &statement.or_else(spec_error)?)
}

/// Calls [`admit`] with the hash suite that the model is registered for.
///
/// # Errors
/// Same as [`admit`].
pub(super) fn admit_registered(model: &Registered, spec: &JobSpec) -> Result<(), CheckError> {
    if model.suite() == Poseidon252::ID {
        admit::<Poseidon252>(model, spec)
    } else {
        admit::<Blake2s>(model, spec)
    }
}

/// Rejects a valid statement whose circuits cannot be built, or give too little security.
fn admit_statement(model: &Registered, statement: &LazyStatement) -> Result<(), CheckError> {
    let segments = model.segments(&statement.input);
    let span_bits = |span: Range<usize>| {
        let circuit = match span.len() {
            1 => statement.circuit(model, span.start),
            _ => span_circuit(model, statement, span),
        };
        let circuit = circuit.or_else(spec_error)?;
        modes::check_mode_0(model, statement.mode, &circuit).or_else(spec_error)?;
        // The budget lists the bits of security of each step of the span's proof. The weakest
        // step counts. This call covers every format; for a group, it lists the verifier's `span_budget`,
        // and the `opening_budget` of a short text. A long text's opening has more oracles, and follows below.
        let budget = soundness::budget(model, statement.mode, slice::from_ref(&*circuit));
        Ok(soundness::minimum(&budget))
    };
    let layout = model.layout_of(statement.text());
    let span_bits = weakest_span(&layout, &span_bits)?;
    let opening_bits = soundness::minimum(&soundness::opening_budget(model, segments));
    let opening_bits = modes::unless_opened_separately(model, statement.mode, opening_bits);
    let security_bits = soundness::weaker(span_bits, opening_bits);
    if !soundness::is_sufficient(security_bits) {
        return spec_error(format!(
            "the model was registered for {security_bits:.0} bits of security only: register it \
             again"
        ));
    }
    Ok(())
}

fn spec_error<T>(error: impl std::fmt::Display) -> Result<T, CheckError> {
    Err(CheckError::Spec(error.to_string()))
}

/// Returns the least security of any span, or the first error. Building a 70B model's circuits takes
/// longer than proving them on GPUs, so groups are checked in parallel.
fn weakest_span(
    layout: &ProofLayout,
    span_bits: &(dyn Fn(Range<usize>) -> Result<f64, CheckError> + Sync),
) -> Result<f64, CheckError> {
    let weakest_of = |groups: &[Group]| -> Result<f64, CheckError> {
        let mut spans = groups.iter().flat_map(Group::spans);
        spans.try_fold(f64::INFINITY, |bits, span| {
            Ok(soundness::weaker(bits, span_bits(span.clone())?))
        })
    };
    let threads = thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_THREADS));
    let mut batches = layout
        .groups()
        .chunks(layout.groups().len().div_ceil(threads));
    let own_batch = batches.next().unwrap_or_default();
    thread::scope(|scope| {
        let workers: Vec<_> = batches
            .map(|batch| scope.spawn(move || weakest_of(batch)))
            .collect();
        workers
            .into_iter()
            .try_fold(weakest_of(own_batch)?, |bits, worker| {
                let other = worker.join().unwrap_or_else(|panic| resume_unwind(panic))?;
                Ok(soundness::weaker(bits, other))
            })
    })
}

//! Checks that a job can be proved with enough security, before any work starts.

use super::job_bytes::JobSpec;
use obelysk_net::engine::CheckError;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView as _};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{VerifyError, soundness};
use std::slice;
use std::sync::Arc;

/// Rejects, before any work is done, a job whose proof no verifier would accept: invalid token ids,
/// an invalid mode, or a model registered with weak parameters.
///
/// # Errors
/// Returns [`CheckError::Spec`] with the reason why the job is rejected.
pub fn admit<S: HashSuite>(model: &Registered, spec: &JobSpec) -> Result<(), CheckError> {
    admit_with_circuits::<S>(model, spec, &|statement, segment| {
        statement
            .circuit(model, segment)
            .map(|circuit| Arc::new(circuit.into_owned()))
    })
}

/// Calls [`admit`] with the hash suite that the model is registered for.
///
/// # Errors
/// Same as [`admit`].
pub fn admit_registered(model: &Registered, spec: &JobSpec) -> Result<(), CheckError> {
    if model.suite() == Poseidon252::ID {
        admit::<Poseidon252>(model, spec)
    } else {
        admit::<Blake2s>(model, spec)
    }
}

/// Like [`admit`], but obtains circuits from a callback, which may have them cached.
pub fn admit_with_circuits<S: HashSuite>(
    model: &Registered,
    spec: &JobSpec,
    circuit_source: &CircuitSource<'_>,
) -> Result<(), CheckError> {
    // Neither circuits nor security depend on an encoder's output, which is not known yet.
    let output = match &model.descriptor {
        Descriptor::Encoder(d) => vec![0; d.width as usize],
        Descriptor::Decoder(_) | Descriptor::Language(_) => spec.input().output,
    };
    let input = PublicInput {
        output,
        ..spec.input()
    };
    let statement = LazyStatement::new::<S>(model, input, spec.mode).or_else(spec_error)?;
    let mut security_bits = f64::INFINITY;
    let segments = model.segments(&statement.input);
    for segment in 0..segments.count() {
        let circuit = circuit_source(&statement, segment).or_else(spec_error)?;
        // The budget lists the bits of security of each step of the segment's proof. The weakest
        // step counts.
        let budget = soundness::budget(model, statement.mode, slice::from_ref(&*circuit));
        security_bits = soundness::weaker(security_bits, soundness::minimum(&budget));
    }
    // A single opening for all segments has its own soundness error.
    if !model.opens_each(statement.mode) {
        security_bits = soundness::weaker(
            security_bits,
            soundness::minimum(&soundness::joint_budget_for(model, segments)),
        );
    }
    if !soundness::is_sufficient(security_bits) {
        return spec_error(format!(
            "the model was registered for {security_bits:.0} bits of security only: register it \
             again"
        ));
    }
    Ok(())
}

/// A callback that returns a segment's circuit.
pub type CircuitSource<'a> =
    dyn Fn(&LazyStatement, usize) -> Result<Arc<Circuit>, VerifyError> + 'a;

fn spec_error<T>(error: impl std::fmt::Display) -> Result<T, CheckError> {
    Err(CheckError::Spec(error.to_string()))
}

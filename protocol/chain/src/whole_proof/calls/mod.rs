//! Builds the calls of a *session*, in which the verifier contract verifies a proof over several
//! transactions.
//!
//! Arguments use Cairo's serialisation, in which a list is prefixed with its length. A call that
//! does not fit in a transaction is an error.
//!
//! A session is `open`, a `group_opening` and `open_trees` calls for each layer group,
//! `joint_segments` calls for the segments, and `close`. A divided segment has `segment_parts` calls.
//! `evaluate` calls carry *detached lists*: lists of model parameters that are sent apart from a
//! segment's program (its circuit as the contract reads it). `separate` has the other calls.

mod joint;
mod parts;
pub(crate) mod statement;

use super::lists::Evaluation;
use super::separate::separate_calls;
use super::session::Session;
use crate::calls::{
    ContractCall, Limits, MAX_TRANSACTION, SplitError, put_list, short_string, split_with_gas,
    split_with_limits, split_within,
};
use crate::felts::put_extension;
use crate::{Division, Felt, ProgramError, ReadError, Shape};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::Registered;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// An error in encoding a proof as contract calls.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The model or the proof's shape cannot be described to the contract.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// The parts of the proof are inconsistent with each other.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A call does not fit in a transaction.
    #[error(transparent)]
    Split(#[from] SplitError),
}

/// The calls of a session, in the order in which they are sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionCalls {
    /// The on-chain descriptor of the model for the proof's input shape.
    pub descriptor: Vec<Felt>,
    /// The encoded statement that the session proves.
    pub statement: Vec<Felt>,
    /// All calls, from `open` to `close`.
    pub calls: Vec<ContractCall>,
    /// Estimated L2 gas of each call. Empty for models that use descriptor encoding 1 (those that
    /// are not int16 decoders and have no detached lists), whose sessions are split into
    /// transactions by calldata size only.
    pub gas: Vec<u64>,
}

impl SessionCalls {
    /// Groups the calls into transactions of at most `max_felts` felts each.
    ///
    /// # Errors
    /// As [`split`](crate::calls::split).
    pub fn transactions(&self, max_felts: usize) -> Result<Vec<&[ContractCall]>, SplitError> {
        split_with_gas(&self.calls, &self.gas, max_felts)
    }

    /// Groups the calls into transactions within the limits that they were built for.
    ///
    /// # Errors
    /// As [`split`](crate::calls::split).
    pub fn transactions_within(&self, limits: Limits) -> Result<Vec<&[ContractCall]>, SplitError> {
        split_with_limits(&self.calls, &self.gas, limits)
    }

    /// Returns the session id that the contract derives from the opening account, the salt and the
    /// statement.
    #[must_use]
    pub fn name(&self, opener: Felt, salt: Felt) -> Felt {
        Poseidon::hash_array(&[
            short_string(b"obelysk session"),
            opener,
            salt,
            Poseidon::hash_array(&self.statement),
        ])
    }
}

/// Returns the input shape of the proof with this header.
#[must_use]
pub fn shape_of(header: &Header) -> Shape {
    let ids = header.ids.clone();
    let sequences = header.sequences.clone();
    Shape::of(&PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    })
}

/// Returns the call that registers a model for one input shape. Any account may send it.
#[must_use]
pub fn register(descriptor: &[Felt]) -> ContractCall {
    let mut calldata = Vec::new();
    put_list(descriptor, &mut calldata);
    ContractCall {
        entry: "register_model",
        label: "register the model".to_owned(),
        calldata,
    }
}

/// The leading arguments of a session's `segment`, `join` and `close` calls.
pub(crate) struct CallPrefix<'a> {
    /// A value that distinguishes an account's sessions for the same statement.
    pub salt: Felt,
    pub statement: &'a [Felt],
    /// The seed, and the state of the main transcript after the seed was drawn.
    seed_and_state: [Felt; 2],
}

impl CallPrefix<'_> {
    pub fn encode(&self) -> Vec<Felt> {
        let mut out = vec![self.salt];
        put_list(self.statement, &mut out);
        out.extend(self.seed_and_state);
        out
    }

    pub(crate) fn open_calldata(&self) -> Vec<Felt> {
        let mut out = vec![self.salt];
        put_list(self.statement, &mut out);
        out
    }

    pub(crate) fn close_calldata(&self, closings: &[Felt], session: &Session) -> Vec<Felt> {
        let mut out = self.encode();
        put_list(closings, &mut out);
        out.push(Felt::from_bytes_be(&session.digest));
        out
    }
}

/// Builds the calls of a session. Each `open_trees` call opens as many Merkle trees as fit in a
/// transaction.
///
/// # Errors
/// [`CallError`] if the contract does not support the model, or a call does not fit in a
/// transaction.
pub fn session_calls(
    model: &Registered,
    proof: &Proof,
    session: &Session,
    salt: Felt,
) -> Result<SessionCalls, CallError> {
    session_calls_with_limit(model, proof, session, salt, MAX_TRANSACTION)
}

/// Like [`session_calls`], for transactions of at most `max_felts` felts.
///
/// # Errors
/// As [`session_calls`].
pub fn session_calls_with_limit(
    model: &Registered,
    proof: &Proof,
    session: &Session,
    salt: Felt,
    max_felts: usize,
) -> Result<SessionCalls, CallError> {
    session_calls_for(model, proof, session, salt, Limits::any_account(max_felts))
}

/// Like [`session_calls`], for transactions within these limits.
///
/// # Errors
/// As [`session_calls`].
pub fn session_calls_for(
    model: &Registered,
    proof: &Proof,
    session: &Session,
    salt: Felt,
    limits: Limits,
) -> Result<SessionCalls, CallError> {
    let division = Division::new(model, &shape_of(&proof.header), &session.programs)?;
    session_calls_with_division(model, proof, session, salt, limits, &division)
}

/// Like [`session_calls_for`], with this division of the session's programs.
///
/// # Errors
/// As [`session_calls`].
pub fn session_calls_with_division(
    model: &Registered,
    proof: &Proof,
    session: &Session,
    salt: Felt,
    limits: Limits,
    division: &Division,
) -> Result<SessionCalls, CallError> {
    let shape = shape_of(&proof.header);
    let descriptor = statement::descriptor_with(model, &shape, &session.programs, division)?;
    let statement = statement::statement(&proof.header, &descriptor);
    let seed_and_state = [
        Felt::from_bytes_be(&session.opened.1.0),
        Felt::from_bytes_be(&session.opened.0),
    ];
    let prefix = CallPrefix {
        salt,
        statement: &statement,
        seed_and_state,
    };
    let (calls, gas) = if model.is_joint() {
        joint::calls(model, &proof.header, session, division, &prefix, limits)?
    } else {
        separate_calls(model, proof, session, &prefix, limits.felts())?
    };
    split_within(&calls, limits.felts())?;
    Ok(SessionCalls {
        descriptor,
        statement,
        calls,
        gas,
    })
}

/// Builds the `evaluate` call that evaluates a detached list at the points where the session's
/// segments read it.
pub(crate) fn evaluate_call(evaluation: &Evaluation, session: &Session) -> ContractCall {
    let mut calldata = Vec::new();
    let mut points = Vec::new();
    put_list(&evaluation.list, &mut calldata);
    calldata.push(Felt::from(evaluation.variables as u64));
    for site in &evaluation.places {
        put_extension(
            // `reading` holds the segment's challenges, from which the point is taken.
            &site.point(&session.segments[site.segment].reading),
            &mut points,
        );
    }
    put_list(&points, &mut calldata);
    ContractCall {
        entry: "evaluate",
        label: evaluation.label(),
        calldata,
    }
}

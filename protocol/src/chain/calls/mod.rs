//! Builds the calls to the verifier contract: either a *session*, which verifies a proof over
//! several transactions, or a single call with the whole proof.
//!
//! Arguments use Cairo's serialisation, in which a list is prefixed with its length. A call that
//! does not fit in a transaction is an error.
//!
//! A session is `open`, a `segment` call for each segment, `join` and `open_trees` calls for each
//! opening, and `close`. `evaluate` calls carry *detached lists*: lists of model parameters that
//! are sent apart from a segment's program (its circuit as the contract reads it). A proof with
//! joint trees has `joint_segments` and `joint_opening` in place of `segment` and `join`. Layer
//! groups each have a `group_opening`, and a divided segment has `segment_parts` calls.

mod joint;
mod opening;
mod parts;
mod split;
mod statement;

pub(super) use split::{CALL_FELTS, INVOKE_FELTS, max_call_felts};
pub use split::{
    CARRIER_FELTS, Limits, MAX_CALL, MAX_CARRIED, MAX_TRANSACTION, SplitError, invoke_felts, split,
    split_with_gas, split_within,
};
pub use statement::{
    check_contract_limits, claim, dequantize_bits, descriptor, has_fourth_encoding, key,
    matmul_dims, public_data, statement, takes_second_encoding,
};

use super::calldata::OpeningData;
use super::cost;
use super::felts::{HALVES, put_extension};
use super::interpret::RowTrace;
use super::lists::{Evaluation, evaluations};
use super::session::{OpeningTrace, Session};
use super::{Division, Felt, Program, ProgramError, ReadError, Shape};
use crate::circuit::PublicInput;
use crate::verifier::proof::{Header, Proof};
use crate::verifier::registered::Registered;
use opening::{OpeningChunk, QueryState};
use starknet_types_core::hash::{Poseidon, StarkHash as _};

#[doc(hidden)]
pub use crate::compat::chain_calls::*;

/// One call to the verifier contract.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractCall {
    /// Name of the entry point.
    pub entry: &'static str,
    /// Human-readable name, for progress and error messages.
    pub label: String,
    /// Encoded arguments.
    pub calldata: Vec<Felt>,
}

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
    /// As [`split`].
    pub fn transactions(&self, max_felts: usize) -> Result<Vec<&[ContractCall]>, SplitError> {
        split_with_gas(&self.calls, &self.gas, max_felts)
    }

    /// Groups the calls into transactions within the limits that they were built for.
    ///
    /// # Errors
    /// As [`split`].
    pub fn transactions_within(&self, limits: Limits) -> Result<Vec<&[ContractCall]>, SplitError> {
        split::split_with_limits(&self.calls, &self.gas, limits)
    }

    /// Returns the session id that the contract derives from the opening account, the salt and the
    /// statement.
    #[must_use]
    pub fn name(&self, opener: Felt, salt: Felt) -> Felt {
        Poseidon::hash_array(&[
            statement::short_string(b"obelysk session"),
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

/// Appends a length-prefixed list.
fn put_list(felts: &[Felt], out: &mut Vec<Felt>) {
    out.push(Felt::from(felts.len() as u64));
    out.extend(felts);
}

/// The leading arguments of a session's `segment`, `join` and `close` calls.
struct CallPrefix<'a> {
    /// A value that distinguishes an account's sessions for the same statement.
    salt: Felt,
    statement: &'a [Felt],
    /// The seed, and the state of the main transcript after the seed was drawn.
    seed_and_state: [Felt; 2],
}

impl CallPrefix<'_> {
    fn encode(&self) -> Vec<Felt> {
        let mut out = vec![self.salt];
        put_list(self.statement, &mut out);
        out.extend(self.seed_and_state);
        out
    }

    fn open_calldata(&self) -> Vec<Felt> {
        let mut out = vec![self.salt];
        put_list(self.statement, &mut out);
        out
    }

    fn close_calldata(&self, closings: &[Felt], session: &Session) -> Vec<Felt> {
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
#[doc(hidden)]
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
    let statement = statement(&proof.header, &descriptor);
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

/// Returns the calls of a session with separate trees, and their estimated gas.
fn separate_calls(
    model: &Registered,
    proof: &Proof,
    session: &Session,
    prefix: &CallPrefix<'_>,
    max_felts: usize,
) -> Result<(Vec<ContractCall>, Vec<u64>), CallError> {
    let mut calls = vec![ContractCall {
        entry: "open",
        label: "open the session".to_owned(),
        calldata: prefix.open_calldata(),
    }];
    let evaluations = evaluations(&session.programs);
    let opens_per_segment = session.joined.is_none();
    // In mode 0, this is the closing digest of the previous segment's transcript. Otherwise it
    // stays 0.
    let mut previous = Felt::ZERO;
    for (index, segment) in session.segments.iter().enumerate() {
        calls.extend(
            evaluations
                .iter()
                .filter(|evaluation| evaluation.segment() == index)
                .map(|evaluation| evaluate_call(evaluation, session)),
        );
        let mut calldata = prefix.encode();
        calldata.extend([Felt::from(index as u64), previous]);
        put_list(&session.programs[index].write()?, &mut calldata);
        put_list(&segment.data, &mut calldata);
        calls.push(ContractCall {
            entry: "segment",
            label: format!("segment {index}"),
            calldata,
        });
        if opens_per_segment {
            let opening_trace = session
                .openings
                .get(index)
                .ok_or(ReadError::Shape { what: "openings" })?;
            let scope = OpeningScope {
                index,
                transcript_ends: vec![Felt::from_bytes_be(&segment.state)],
                row_traces: vec![segment.rows.as_slice()],
            };
            opening_calls(prefix, scope, opening_trace, max_felts, &mut calls)?;
        }
        if proof.header.mode == crate::verifier::mode::MODE_SEQUENTIAL {
            previous = Felt::from_bytes_be(&segment.closing);
        }
    }
    let closings: Vec<Felt> = session
        .segments
        .iter()
        .map(|segment| Felt::from_bytes_be(&segment.closing))
        .collect();
    if !opens_per_segment {
        let opening_trace = session
            .openings
            .first()
            .ok_or(ReadError::Shape { what: "openings" })?;
        let scope = OpeningScope {
            index: session.segments.len(),
            transcript_ends: closings.clone(),
            row_traces: session
                .segments
                .iter()
                .map(|segment| segment.rows.as_slice())
                .collect(),
        };
        opening_calls(prefix, scope, opening_trace, max_felts, &mut calls)?;
    }
    let close = prefix.close_calldata(if opens_per_segment { &closings } else { &[] }, session);
    calls.push(ContractCall {
        entry: "close",
        label: "close the session".to_owned(),
        calldata: close,
    });
    let gas = if takes_second_encoding(model, &session.programs) {
        estimate_gas(model, &session.programs, &evaluations, &calls)
    } else {
        Vec::new()
    };
    Ok((calls, gas))
}

/// Builds the `evaluate` call that evaluates a detached list at the points where the session's
/// segments read it.
fn evaluate_call(evaluation: &Evaluation, session: &Session) -> ContractCall {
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

/// Estimates the L2 gas of each call of a session.
fn estimate_gas(
    model: &Registered,
    programs: &[Program],
    evaluations: &[Evaluation],
    calls: &[ContractCall],
) -> Vec<u64> {
    let row_length_log = model.opening().h as usize;
    let mut programs = programs.iter();
    let mut evaluations = evaluations.iter();
    let call_gas = |call: &ContractCall| match call.entry {
        "segment" => programs
            .next()
            .map_or(0, |program| cost::segment_gas(program, row_length_log)),
        "evaluate" => evaluations.next().map_or(0, Evaluation::gas),
        entry => cost::felts_gas(entry, call.calldata.len()),
    };
    calls.iter().map(call_gas).collect()
}

/// The segments that one opening covers: a single one in modes 0 and 1, and all of them in mode 2.
struct OpeningScope<'a> {
    /// The segment's index or, in mode 2, the number of segments.
    index: usize,
    /// The segment's transcript state or, in mode 2, every segment's closing digest.
    transcript_ends: Vec<Felt>,
    /// For each segment, the challenges and reduced claims from combining its oracles' rows.
    row_traces: Vec<&'a [RowTrace]>,
}

/// Appends the calls of one opening: `join`, then as many `open_trees` calls as are needed.
fn opening_calls(
    prefix: &CallPrefix<'_>,
    scope: OpeningScope<'_>,
    opening_trace: &OpeningTrace,
    max_felts: usize,
    calls: &mut Vec<ContractCall>,
) -> Result<(), CallError> {
    let OpeningScope {
        index,
        transcript_ends: ends,
        row_traces: segments,
    } = scope;
    let mut calldata = prefix.encode();
    calldata.push(Felt::from(index as u64));
    put_list(&ends, &mut calldata);
    calldata.push(Felt::from(segments.len() as u64));
    for rows in &segments {
        put_list(&encode_reduced_claims(rows), &mut calldata);
    }
    put_list(&opening_trace.data.head, &mut calldata);
    calls.push(ContractCall {
        entry: "join",
        label: format!("opening {index}"),
        calldata,
    });
    let statement = Poseidon::hash_array(prefix.statement);
    let digest = Felt::from_bytes_be(&opening_trace.digest);
    let rows: Vec<&RowTrace> = segments
        .iter()
        .flat_map(|segment_rows| segment_rows.iter())
        .collect();
    let mut state = QueryState::new(opening_trace, &rows)?;
    while state.remaining() > 0 {
        let mut calldata = vec![prefix.salt, statement, Felt::from(index as u64), digest];
        put_list(&state.write(), &mut calldata);
        // Reserve three more felts: the number of steps, the number of positions and the length of
        // the data.
        let OpeningChunk {
            completed_trees: steps,
            run_length: run,
            data,
        } = state.take_chunk(max_call_felts(max_felts).saturating_sub(calldata.len() + 3))?;
        calldata.extend([Felt::from(steps as u64), Felt::from(run as u64)]);
        put_list(&data, &mut calldata);
        let part = if run > 0 { " and a part" } else { "" };
        calls.push(ContractCall {
            entry: "open_trees",
            label: format!("{steps} trees{part} of opening {index}"),
            calldata,
        });
    }
    Ok(())
}

/// Encodes a segment's reduced claims in the form that the contract hashes. Each is the claim that
/// remains on an oracle once its rows are combined with the challenges `beta`. `slots` holds the
/// weight of each slot (equal part) of the combined row.
fn encode_reduced_claims(rows: &[RowTrace]) -> Vec<Felt> {
    let mut out = vec![Felt::from(rows.len() as u64)];
    for row_trace in rows {
        let residual = &row_trace.reduced.residual;
        out.push(Felt::from_bytes_be(&row_trace.reduced.root));
        let counts = [
            residual.coefficients.len(),
            row_trace.beta.len(),
            residual.slots.len(),
            residual.point.len(),
        ];
        HALVES.put(&counts.map(|n| n as u64), &mut out);
        let values = [
            row_trace.beta.as_slice(),
            &residual.slots,
            &residual.point,
            &[residual.value],
        ]
        .concat();
        put_extension(&values, &mut out);
    }
    out
}

/// Builds a single call that verifies the whole proof.
///
/// # Errors
/// [`CallError`], usually because the call does not fit in a transaction or because the programs
/// have detached lists or the model has joint trees. A session handles these cases.
pub fn single_call(
    model: &Registered,
    proof: &Proof,
    session: &Session,
) -> Result<ContractCall, CallError> {
    if model.is_joint() {
        let reason =
            "a proof with joint trees cannot be verified in one call: send it as a session";
        return Err(ProgramError::Shape(reason.into()).into());
    }
    if !evaluations(&session.programs).is_empty() {
        return Err(ProgramError::Shape(
            "this model's parameter lists need separate calls, so the proof cannot be verified in \
             one call: send it as a session"
                .into(),
        )
        .into());
    }
    let descriptor = descriptor(model, &shape_of(&proof.header), &session.programs)?;
    let opening_felts = |o: &OpeningData| [o.head.clone(), o.trees.concat()].concat();
    let mut data = vec![Felt::from(proof.header.seed_nonce)];
    put_list(&descriptor, &mut data);
    statement::put_commitments(&proof.header, &mut data);
    for (i, segment) in session.segments.iter().enumerate() {
        put_list(&session.programs[i].write()?, &mut data);
        data.extend(&segment.data);
        if session.joined.is_none() {
            data.extend(
                session
                    .openings
                    .get(i)
                    .map(|o| opening_felts(&o.data))
                    .unwrap_or_default(),
            );
        }
    }
    let joint = if session.joined.is_some() {
        session
            .openings
            .first()
            .map(|o| opening_felts(&o.data))
            .unwrap_or_default()
    } else {
        Vec::new()
    };
    let to_felts = |v: &[u64]| v.iter().map(|&n| Felt::from(n)).collect::<Vec<_>>();
    let mut calldata = vec![key(&descriptor)];
    put_list(&public_data(&proof.header), &mut calldata);
    let segment_count = session.programs.len() as u64;
    // These are the arguments `circuit_depth` and `num_layers`; the latter excludes the first and
    // last segments.
    calldata.extend([
        Felt::from(segment_count),
        Felt::from(segment_count.saturating_sub(2)),
    ]);
    put_list(&to_felts(&matmul_dims(&session.programs)), &mut calldata);
    put_list(
        &to_felts(&dequantize_bits(&model.descriptor)),
        &mut calldata,
    );
    put_list(&data, &mut calldata);
    calldata.push(Felt::from(proof.header.mode));
    put_list(&joint, &mut calldata);
    let call = ContractCall {
        entry: "verify_model_gkr_v3",
        label: "the whole proof".to_owned(),
        calldata,
    };
    split(std::slice::from_ref(&call))?;
    Ok(call)
}

//! Builds the calls for a proof with separate trees.
//!
//! Its session is `open`, a `segment` call for each segment, `join` and `open_trees` calls for each
//! opening, and `close`.

use super::takes_second_encoding;
use crate::calls::opening::{OpeningChunk, QueryState};
use crate::calls::{CallError, ContractCall, max_call_felts, put_list};
use crate::felts::{HALVES, put_extension};
use crate::interpret::RowTrace;
use crate::lists::{Evaluation, evaluations};
use crate::whole_proof::calls::{CallPrefix, evaluate_call};
use crate::{Felt, OpeningTrace, Program, ReadError, Session, cost};
use obelysk_protocol::verifier::mode::MODE_SEQUENTIAL;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::Registered;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// Returns the calls of a session with separate trees, and their estimated gas.
pub(crate) fn separate_calls(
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
        if proof.header.mode == MODE_SEQUENTIAL {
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

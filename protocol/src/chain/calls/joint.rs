//! Builds the calls of a session with joint trees, as its [`Plan`] lists them.

use super::super::felts::{HALVES, put_extension};
use super::super::interpret::RowTrace;
use super::super::joint::{JointLayout, Plan, Work};
use super::super::lists::evaluations;
use super::super::session::{OpeningTrace, Session};
use super::super::{Felt, Program, ReadError};
use super::opening::QueryState;
use super::{CallError, CallPrefix, ContractCall, Limits, evaluate_call, put_list, shape_of};
use crate::field::QM31;
use crate::verifier::mode::MODE_SEQUENTIAL;
use crate::verifier::proof::Header;
use crate::verifier::registered::Registered;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// Returns the calls of the session, and the estimated gas of each.
pub(super) fn calls(
    model: &Registered,
    header: &Header,
    session: &Session,
    prefix: &CallPrefix<'_>,
    limits: Limits,
) -> Result<(Vec<ContractCall>, Vec<u64>), CallError> {
    let programs = &session.programs;
    let opening = session
        .openings
        .first()
        .filter(|_| session.segments.len() == programs.len())
        .ok_or(ReadError::Shape { what: "openings" })?;
    let positions = &opening.shape.positions;
    let plan = Plan::new(model, &shape_of(header), programs, positions, limits)?;
    let evaluations = evaluations(programs);
    let rows: Vec<&RowTrace> = session.segments.iter().flat_map(|s| &s.rows).collect();
    let layout = JointLayout::new(model.opening(), programs);
    let mut state = QueryState::with_trees(opening, &rows, layout.trees)?;
    let mut calls = Vec::new();
    for planned in &plan.calls {
        let (entry, calldata) = match &planned.work {
            Work::Open => ("open", prefix.open_calldata()),
            Work::Opening => ("joint_opening", opening_calldata(prefix, session, opening)),
            Work::Evaluate(list) => (
                "evaluate",
                evaluate_call(&evaluations[*list], session).calldata,
            ),
            Work::Segments(indices) => {
                let mut calldata = prefix.encode();
                let mut zeta = Vec::new();
                put_extension(&opening.reading.zeta, &mut zeta);
                put_list(&zeta, &mut calldata);
                calldata.push(Felt::from(indices.len()));
                for &index in indices {
                    put_segment(header, session, index, &mut calldata)?;
                }
                ("joint_segments", calldata)
            }
            Work::Trees { steps, run } => {
                let mut calldata = vec![
                    prefix.salt,
                    Poseidon::hash_array(prefix.statement),
                    Felt::from(programs.len()),
                    Felt::from_bytes_be(&opening.digest),
                ];
                put_list(&state.write(), &mut calldata);
                calldata.extend([Felt::from(*steps), Felt::from(*run)]);
                put_list(&state.take(*steps, *run)?, &mut calldata);
                ("open_trees", calldata)
            }
            Work::Close => ("close", prefix.close_calldata(&[], session)),
        };
        calls.push(ContractCall {
            entry,
            label: planned.label.clone(),
            calldata,
        });
    }
    Ok((calls, plan.calls.iter().map(|call| call.gas).collect()))
}

/// Appends a segment's index, the start of its fork, its program and its data.
fn put_segment(
    header: &Header,
    session: &Session,
    index: usize,
    out: &mut Vec<Felt>,
) -> Result<(), CallError> {
    let start = match index.checked_sub(1) {
        Some(previous) if header.mode == MODE_SEQUENTIAL => session.segments[previous].closing,
        _ => session.opened.1.0,
    };
    out.extend([Felt::from(index), Felt::from_bytes_be(&start)]);
    put_list(&session.programs[index].write()?, out);
    put_list(&session.segments[index].data, out);
    Ok(())
}

fn opening_calldata(
    prefix: &CallPrefix<'_>,
    session: &Session,
    opening: &OpeningTrace,
) -> Vec<Felt> {
    let mut out = prefix.encode();
    out.push(Felt::from(session.segments.len()));
    let h = opening.shape.params.h as usize;
    for (segment, program) in session.segments.iter().zip(&session.programs) {
        let mut summary = vec![Felt::from_bytes_be(&segment.closing)];
        put_rows(program, h, &mut summary);
        put_oracles(&segment.rows, &opening.reading.zeta, &mut summary);
        put_list(&summary, &mut out);
    }
    put_list(&opening.data.head, &mut out);
    out
}

/// Appends the rows of a segment's weight, table and value oracles, with 0 for a missing one.
fn put_rows(program: &Program, h: usize, out: &mut Vec<Felt>) {
    let (weights, tables, values) = program.oracle_rows(h);
    let rows = [weights.unwrap_or(0), tables.unwrap_or(0), values];
    HALVES.put(&rows.map(|rows| rows as u64), out);
}

/// Appends each oracle's claimed value, its kernel at `zeta` and its row challenges as one stream.
fn put_oracles(oracles: &[RowTrace], zeta: &[QM31], out: &mut Vec<Felt>) {
    let mut values = Vec::new();
    for oracle in oracles {
        let residual = &oracle.reduced.residual;
        values.extend([residual.value, residual.kernel_at(zeta)]);
        values.extend(&oracle.beta);
    }
    put_extension(&values, out);
}

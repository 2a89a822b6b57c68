//! Divides the queries of one opening of separate trees among calls, for the contract that verifies
//! compressed proofs.

use super::calls::opening::QueryState;
use super::calls::put_list;
use super::{Felt, SessionError, interpret};
use crate::whole_proof::session::{opening_error, trace_opening};
use obelysk_protocol::transcript::{Poseidon252, Transcript};
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningParams, OracleClaim};

/// Felts of a call besides its state and data: the numbers of trees and positions, and the length of
/// the data.
const COUNT_FELTS: usize = 3;

/// Returns the last arguments of each call that verifies the queries of claims at single points: the
/// state, the number of trees that it completes, the number of positions that it then opens, and their
/// data. They take at most `first_felts` felts in the first call and `later_felts` in the others,
/// unless not even one fold layer fits.
///
/// `transcript` must not have absorbed the claims yet.
///
/// # Errors
/// [`SessionError`] if the opening's sumchecks fail, or it has the wrong lengths.
pub fn query_arguments(
    transcript: &mut Transcript<Poseidon252>,
    params: &OpeningParams,
    oracles: &[OracleClaim],
    proof: &CombinedProof,
    first_felts: usize,
    later_felts: usize,
) -> Result<Vec<Vec<Felt>>, SessionError> {
    let no_rounds = vec![Vec::new(); oracles.len()];
    let rows =
        interpret::reduce_rows(transcript, params, oracles, &no_rounds).map_err(opening_error)?;
    let trace = trace_opening(transcript, params, &rows, proof, None)?;
    let rows: Vec<_> = rows.iter().collect();
    let mut state = QueryState::new(&trace, &rows)?;
    let mut calls = Vec::new();
    let mut max_felts = first_felts;
    while state.remaining() > 0 {
        let mut arguments = Vec::new();
        put_list(&state.write(), &mut arguments);
        let chunk = state.take_chunk(max_felts.saturating_sub(arguments.len() + COUNT_FELTS))?;
        arguments.extend([chunk.completed_trees, chunk.run_length].map(Felt::from));
        put_list(&chunk.data, &mut arguments);
        calls.push(arguments);
        max_felts = later_felts;
    }
    Ok(calls)
}

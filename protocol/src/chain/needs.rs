//! What the calls of a session take, before there is a proof: felts counted, L2 gas estimated by rates that were measured on a node.
//!
//! No verdict rests on it. An estimate decides which calls share a transaction, and a node is asked before one is sent. Journals
//! hold sessions by their transactions, so a rate that changes may cut one otherwise than it was begun: `tests/chain/golden.rs` holds them.

use super::Shape;
use super::calldata::ClaimsShape;
use super::felts::{HALVES, SYMBOLS};
use super::lists::{lists, readings};
use super::program::{Entries, LeafKind, Program, Public};
use crate::verifier::opening::row_vars;
use crate::verifier::registered::Registered;

/// Estimated gas up to which calls share a transaction, which may take 1.11 G. The rest is for the estimate's error, and for accounts that are
/// charged by steps: they pay up to 1.54 times as much.
pub const SHARED_GAS: u64 = 680_000_000;
/// Felts of a descriptor before its sequences and segments.
const DESCRIPTOR_FELTS: usize = 17;
/// L2 gas for a felt of a call that opens trees.
pub const TREE_FELT_GAS: u64 = 25_000;
/// For one of `join`, and one that is only hashed.
const JOIN_FELT_GAS: u64 = 90_000;
const HASHED_FELT_GAS: u64 = 10_000;
/// For a felt of a segment's claims, a term of its expressions, a tile of a registered oracle, and a coordinate of a selected entry.
const CLAIM_FELT_GAS: u64 = 215_000;
const TERM_GAS: u64 = 30_000;
const TILE_GAS: u64 = 26_000;
const COORDINATE_GAS: u64 = 20_000;
/// For a felt of a list at one point, and for what a point takes whatever the list.
const LIST_FELT_GAS: u64 = 42_000;
const POINT_GAS: u64 = 1_000_000;

/// Felts of a statement.
#[must_use]
pub fn statement_felts(model: &Registered, shape: &Shape, programs: &[Program]) -> usize {
    let (cuts, output) = match shape {
        Shape::Sequences(cuts) => (cuts.len(), 0),
        Shape::Text(_) => (0, model.descriptor.width() as usize),
    };
    let descriptor = DESCRIPTOR_FELTS + 2 * cuts + 2 * programs.len();
    let boundaries = SYMBOLS.felts(4 * programs.iter().skip(1).map(|p| p.sizes.boundary_in.1).sum::<usize>());
    4 + descriptor + HALVES.felts(shape.ids() as usize) + HALVES.felts(2 * output) + programs.len() + boundaries
}

/// Felts of a segment's claims and rows, for rows of `2^h`.
#[must_use]
pub fn data_felts(p: &Program, h: usize) -> usize {
    let (weights, tables, _) = p.oracle_rows(h);
    let rounds: usize = weights.iter().chain(&tables).map(|&rows| row_vars(rows) as usize).sum();
    ClaimsShape::of(p, h).felts() + 2 * rounds
}

/// Felts of a call of `segment`: these three behind their lengths, salt, seed, transcript, index and the digest before.
#[must_use]
pub const fn segment_felts(statement: usize, program: usize, data: usize) -> usize {
    statement + program + data + 8
}

/// Gas of a call of `segment`.
#[must_use]
pub fn segment_gas(p: &Program, h: usize) -> u64 {
    let inputs = p.leaves.iter().map(|leaf| match &leaf.kind {
        LeafKind::Lookup { inputs, .. } => 1 + inputs.iter().map(Vec::len).sum::<usize>(),
        LeafKind::Table { columns, .. } => 1 + columns.len(),
    });
    let terms: usize = inputs.chain(p.constraints.iter().map(|(_, terms)| terms.len())).sum();
    let tiles = p.matrices.iter().map(|(k, n)| k * n).sum::<usize>() + p.sizes.table_tiles;
    let rows = 1 << p.sizes.token_log;
    let coordinates = p.selections.iter().map(|s| match &s.entries {
        Entries::Fixed(fixed) => s.vars * fixed.len(),
        Entries::Ids | Entries::Targets => s.vars * rows,
        Entries::IdsAnd(fixed) => s.vars * (rows + fixed.len()),
    });
    // A row of a mask or of thresholds takes about as much as two coordinates.
    let masks = 2 * rows * p.publics.iter().filter(|public| !matches!(public, Public::Table { .. })).count();
    let read = readings(p);
    let held = lists(p).filter(|list| !list.apart).map(|list| {
        let points = read.range((list.source, false)..=(list.source, true)).count();
        SYMBOLS.felts(list.values.len()) * points
    });
    let counts = [data_felts(p, h), terms, tiles, coordinates.sum::<usize>() + masks, held.sum()];
    let rates = [CLAIM_FELT_GAS, TERM_GAS, TILE_GAS, COORDINATE_GAS, LIST_FELT_GAS + HASHED_FELT_GAS];
    counts.into_iter().zip(rates).map(|(count, rate)| count as u64 * rate).sum()
}

/// Gas of a list of so many felts at one point.
pub(super) const fn list_gas(felts: usize) -> u64 {
    POINT_GAS + felts as u64 * LIST_FELT_GAS
}

/// Gas of so many felts in a call of any entry point but `segment`, without the points of `evaluate`.
#[must_use]
pub fn felts_gas(entry: &str, felts: usize) -> u64 {
    let rate = match entry {
        "open_trees" => TREE_FELT_GAS,
        "evaluate" => HASHED_FELT_GAS,
        _ => JOIN_FELT_GAS,
    };
    felts as u64 * rate
}

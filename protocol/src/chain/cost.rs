//! Computes the cost of the calls of an on-chain verification session before a proof exists: exact
//! calldata sizes in felts, and L2 gas estimated from rates measured on a Starknet node.
//!
//! No verification result depends on these numbers. The estimate only decides which calls share a
//! transaction, and the node is consulted before a transaction is sent. However, journals record a
//! session by its transactions, so changing a rate could split a resumed session differently from
//! how it began. `tests/chain/golden.rs` guards against such changes.

use super::Shape;
use super::calldata::{ClaimsShape, TreeShape};
use super::felts::{HALVES, SYMBOLS, extension_felts};
use super::lists::{lists, public_reads};
use super::program::{Entries, LeafKind, Program, Public};
use crate::verifier::opening::row_vars;
use crate::verifier::registered::Registered;

/// Maximum estimated gas of the calls that share a transaction. A transaction may use 1.11 billion
/// gas; the margin covers estimation error and accounts that are charged by Cairo steps, which pay
/// up to 1.54 times as much.
pub const SHARED_GAS: u64 = 680_000_000;
/// Like [`SHARED_GAS`], for an account that is charged by gas. The margin covers estimation error.
pub const FULL_GAS: u64 = 1_020_000_000;
/// Number of felts in a descriptor before its sequences and segments.
const DESCRIPTOR_FELTS: usize = 17;
/// L2 gas per felt of an `open_trees` call.
pub const TREE_FELT_GAS: u64 = 25_000;
/// Gas per felt of a `join` call.
const JOIN_FELT_GAS: u64 = 90_000;
/// Gas per felt that is only hashed.
const HASHED_FELT_GAS: u64 = 10_000;
/// Gas per felt of a segment's claims.
const CLAIM_FELT_GAS: u64 = 215_000;
/// Gas per term of a segment's expressions.
const TERM_GAS: u64 = 30_000;
/// Gas per tile (block of a weight matrix or function table) of a registered oracle.
const TILE_GAS: u64 = 26_000;
/// Gas per coordinate of a selection's entry.
const COORDINATE_GAS: u64 = 20_000;
/// Gas per felt of a parameter list, for evaluating it at one point.
const LIST_FELT_GAS: u64 = 42_000;
/// Fixed gas for each point at which a list is evaluated.
const POINT_GAS: u64 = 1_000_000;
/// Gas per slot of a row, for evaluating an oracle's kernel.
const SLOT_GAS: u64 = 25_000;
/// Gas per slot that pads the last row of an oracle.
const PADDING_SLOT_GAS: u64 = 14_000;
/// Gas per row of a tree's oracles, for its coefficient.
const ROW_GAS: u64 = 40_000;
/// Gas per felt of an oracle tree's opened leaves.
const LEAF_FELT_GAS: u64 = 45_000;
/// Gas per part of a joint tree's opened leaf.
const PART_GAS: u64 = 15_000;
/// Gas per felt of a fold layer's opened leaves.
const LAYER_FELT_GAS: u64 = 100_000;

/// Returns the size of a statement in felts. `programs` are the segments' circuits as the contract
/// reads them.
#[must_use]
pub fn statement_felts(model: &Registered, shape: &Shape, programs: &[Program]) -> usize {
    let (sequences, output) = match shape {
        Shape::Sequences(sequences) => (sequences.len(), 0),
        Shape::Text(_) => (0, model.descriptor.width() as usize),
    };
    let descriptor = DESCRIPTOR_FELTS + 2 * sequences + 2 * programs.len();
    // Each boundary value is an extension-field element, which packs as four M31 symbols.
    let boundaries = SYMBOLS.felts(
        4 * programs
            .iter()
            .skip(1)
            .map(|program| program.sizes.boundary_in.1)
            .sum::<usize>(),
    );
    // The four leading felts are the mode, the seed nonce, and the lengths of the output and the
    // descriptor.
    4 + descriptor
        + HALVES.felts(shape.ids() as usize)
        + HALVES.felts(2 * output)
        + if model.is_joint() { 1 } else { programs.len() }
        + boundaries
}

/// Returns the size in felts of a segment's claims and row rounds, for oracle rows of length
/// `2^row_length_log`. The row rounds are the sumcheck rounds that combine an oracle's rows into
/// one, and each takes two felts.
#[must_use]
pub fn data_felts(program: &Program, row_length_log: usize) -> usize {
    let (weights, tables, _) = program.oracle_rows(row_length_log);
    let rounds: usize = weights
        .iter()
        .chain(&tables)
        .map(|&rows| row_vars(rows) as usize)
        .sum();
    ClaimsShape::of(program, row_length_log).felts() + 2 * rounds
}

/// Returns the size in felts of a `segment` call. Besides statement, program and data it holds
/// their three lengths, the salt, the seed, the transcript state, the segment index and the
/// previous closing digest.
#[must_use]
pub const fn segment_felts(statement: usize, program: usize, data: usize) -> usize {
    statement + program + data + 8
}

/// Returns how many more felts a `joint_segments` call with one segment has than a `segment` call:
/// the length-prefixed point zeta, and the number of segments.
pub(super) fn joint_segment_felts(row_length_log: usize) -> usize {
    2 + extension_felts(row_length_log)
}

/// Estimates the gas of one segment in a `joint_segments` call.
pub(super) fn joint_segment_gas(program: &Program, row_length_log: usize) -> u64 {
    let sizes = &program.sizes;
    let slots = 1_usize << row_length_log.saturating_sub(sizes.tile_k_log + sizes.tile_n_log);
    let tiles: usize = program.matrices.iter().map(|(k, n)| k * n).sum();
    let padding = (sizes.weight_rows * slots).saturating_sub(tiles);
    let kernel_slots = if tiles == 0 { 0 } else { slots };
    segment_gas(program, row_length_log)
        + kernel_slots as u64 * SLOT_GAS
        + padding as u64 * PADDING_SLOT_GAS
}

/// Estimates the gas of opening a tree whose leaves have `parts` parts, or 0 if it is not a joint
/// tree. `rows` counts the rows of all its oracles.
pub(super) fn tree_gas(shape: TreeShape, parts: usize, rows: usize) -> u64 {
    rows as u64 * ROW_GAS
        + (shape.leaves * parts) as u64 * PART_GAS
        + (shape.felts() - shape.nodes) as u64 * LEAF_FELT_GAS
        + shape.nodes as u64 * TREE_FELT_GAS
}

/// Estimates the gas of opening and folding a fold layer.
pub(super) fn layer_gas(shape: TreeShape) -> u64 {
    (shape.felts() - shape.nodes) as u64 * LAYER_FELT_GAS + shape.nodes as u64 * TREE_FELT_GAS
}

/// Estimates the gas of a `segment` call.
#[must_use]
pub fn segment_gas(program: &Program, row_length_log: usize) -> u64 {
    let inputs = program.leaves.iter().map(|leaf| match &leaf.kind {
        LeafKind::Lookup { inputs, .. } => 1 + inputs.iter().map(Vec::len).sum::<usize>(),
        LeafKind::Table { columns, .. } => 1 + columns.len(),
    });
    let terms: usize = inputs
        .chain(program.constraints.iter().map(|(_, terms)| terms.len()))
        .sum();
    let tiles =
        program.matrices.iter().map(|(k, n)| k * n).sum::<usize>() + program.sizes.table_tiles;
    let rows = 1 << program.sizes.token_log;
    let coordinates = program
        .selections
        .iter()
        .map(|selection| match &selection.entries {
            Entries::Fixed(fixed) => selection.vars * fixed.len(),
            Entries::Ids | Entries::Targets => selection.vars * rows,
            Entries::IdsAnd(fixed) => selection.vars * (rows + fixed.len()),
        });
    // One row of a mask or of a threshold column costs about as much as two coordinates.
    let masks = 2
        * rows
        * program
            .publics
            .iter()
            .filter(|public| !matches!(public, Public::Table { .. }))
            .count();
    let reads = public_reads(program);
    let inline_list_felts = lists(program).filter(|list| !list.apart).map(|list| {
        let points = reads
            .range((list.source, false)..=(list.source, true))
            .count();
        SYMBOLS.felts(list.values.len()) * points
    });
    let counts = [
        data_felts(program, row_length_log),
        terms,
        tiles,
        coordinates.sum::<usize>() + masks,
        inline_list_felts.sum(),
    ];
    let rates = [
        CLAIM_FELT_GAS,
        TERM_GAS,
        TILE_GAS,
        COORDINATE_GAS,
        LIST_FELT_GAS + HASHED_FELT_GAS,
    ];
    counts
        .into_iter()
        .zip(rates)
        .map(|(count, rate)| count as u64 * rate)
        .sum()
}

/// Estimates the gas of evaluating a list of `felts` felts at one point.
pub(super) const fn list_gas(felts: usize) -> u64 {
    POINT_GAS + felts as u64 * LIST_FELT_GAS
}

/// Estimates the gas of a call with `felts` felts of calldata, for any entry point except
/// `segment`. This excludes the points of `evaluate` and the segments of `joint_segments`.
#[must_use]
pub fn felts_gas(entry: &str, felts: usize) -> u64 {
    let rate = match entry {
        "open_trees" => TREE_FELT_GAS,
        "evaluate" | "joint_segments" => HASHED_FELT_GAS,
        _ => JOIN_FELT_GAS,
    };
    felts as u64 * rate
}

//! Computes the cost of the calls of an on-chain verification session before a proof exists: exact
//! calldata sizes in felts, and L2 gas estimated from rates measured on a Starknet node.
//!
//! No verification result depends on these numbers. The estimate only decides which calls share a
//! transaction, and the node is consulted before a transaction is sent. However, journals record a
//! session by its transactions, so changing a rate could split a resumed session differently from
//! how it began. The rates also decide how a large segment is divided, and so its model key.
//! `tests/chain/golden.rs` guards against such changes.

use super::lists::{lists, public_reads};
use super::program::{Entries, LeafKind, Program, Public};
use crate::calldata::{ClaimsShape, TreeShape};
use crate::calls::CALL_FELTS;
use crate::felts::{HALVES, SYMBOLS, extension_felts};
use crate::whole_proof::separate::separate_root_count;
use crate::{ProgramError, Shape};
use obelysk_protocol::circuit::segment::Factor;
use obelysk_protocol::verifier::opening::row_vars;
use obelysk_protocol::verifier::registered::Registered;
use std::collections::BTreeSet;
use std::ops::Range;

/// Maximum estimated gas of the calls that share a transaction. A transaction may use 1.11 billion
/// gas; the margin covers estimation error and accounts that are charged by Cairo steps, which pay
/// up to 1.54 times as much.
pub const SHARED_GAS: u64 = 680_000_000;
/// Like [`SHARED_GAS`], for an account that is charged by gas. The margin covers estimation error.
pub(crate) const FULL_GAS: u64 = 1_020_000_000;
/// The most gas that a transaction may use.
pub(crate) const MAX_GAS: u64 = 1_110_000_000;
/// Felts of a segment within its call besides program and data: index, start and two lengths.
const SEGMENT_FELTS: usize = 4;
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
/// Fixed gas of a part of a divided segment, and of a call with parts.
const PART_STEP_GAS: u64 = 4_000_000;
/// Gas per felt of a part, for receiving, hashing and unpacking it.
const PART_FELT_GAS: u64 = 36_000;
/// Fixed gas of a run of claims in a part's transcript.
const CLAIM_RUN_GAS: u64 = 300_000;
/// Gas per claim that a part absorbs.
const ABSORBED_GAS: u64 = 4_000;
/// Gas per round of a sumcheck.
const ROUND_GAS: u64 = 110_000;
/// Gas per multiplication in a part, with the reading of its operands.
const MULTIPLICATION_GAS: u64 = 25_000;
/// The contract caches a relation's point if it has fewer coordinates than this.
const CACHED_COORDINATES: usize = 15;

/// An amount of calldata and of gas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    pub felts: usize,
    pub gas: u64,
}

impl Load {
    pub const fn plus(self, other: Self) -> Self {
        Self {
            felts: self.felts + other.felts,
            gas: self.gas + other.gas,
        }
    }

    /// Returns the load of a call with this calldata, including the account's encoding.
    pub(crate) const fn in_transaction(self) -> Self {
        Self {
            felts: self.felts + CALL_FELTS,
            ..self
        }
    }
}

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
        + separate_root_count(model, programs).unwrap_or_else(|| model.groups().count())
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
pub(crate) fn joint_segment_felts(row_length_log: usize) -> usize {
    2 + extension_felts(row_length_log)
}

/// Returns the load of a `joint_segments` call without any segment.
pub(crate) fn empty_batch(statement_felts: usize, row_length_log: usize) -> Load {
    // The salt, the length-prefixed statement, the seed and the transcript.
    let prefix = statement_felts + 4;
    Load {
        felts: prefix + joint_segment_felts(row_length_log),
        gas: felts_gas("joint_segments", prefix),
    }
}

/// Returns the load that a segment adds to a `joint_segments` call.
pub(crate) fn whole_segment(
    program: &Program,
    row_length_log: usize,
) -> Result<Load, ProgramError> {
    Ok(Load {
        felts: SEGMENT_FELTS + program.felts()? + data_felts(program, row_length_log),
        gas: segment_gas(program, row_length_log) + slots_gas(program, row_length_log),
    })
}

/// Estimates the gas of padding the last row of a segment's weights, and of their kernel.
fn slots_gas(program: &Program, row_length_log: usize) -> u64 {
    let sizes = &program.sizes;
    let slots = 1_usize << row_length_log.saturating_sub(sizes.tile_k_log + sizes.tile_n_log);
    let tiles = weight_tiles(program);
    let padding = (sizes.weight_rows * slots).saturating_sub(tiles);
    let kernel_slots = if tiles == 0 { 0 } else { slots };
    kernel_slots as u64 * SLOT_GAS + padding as u64 * PADDING_SLOT_GAS
}

/// Estimates the gas of opening a tree whose leaves have `parts` parts, or 0 if it is not a joint
/// tree. `rows` counts the rows of all its oracles.
pub(crate) fn tree_gas(shape: TreeShape, parts: usize, rows: usize) -> u64 {
    rows as u64 * ROW_GAS
        + (shape.leaves * parts) as u64 * PART_GAS
        + (shape.felts() - shape.nodes) as u64 * LEAF_FELT_GAS
        + shape.nodes as u64 * TREE_FELT_GAS
}

/// Estimates the gas of opening and folding a fold layer.
pub(crate) fn layer_gas(shape: TreeShape) -> u64 {
    (shape.felts() - shape.nodes) as u64 * LAYER_FELT_GAS + shape.nodes as u64 * TREE_FELT_GAS
}

/// Estimates the gas of a `segment` call.
#[must_use]
pub fn segment_gas(program: &Program, row_length_log: usize) -> u64 {
    data_felts(program, row_length_log) as u64 * CLAIM_FELT_GAS
        + term_count(program) as u64 * TERM_GAS
        + (weight_tiles(program) + program.sizes.table_tiles) as u64 * TILE_GAS
        + public_data_gas(program)
}

/// Counts the leaves, the columns of tables and the terms of expressions.
fn term_count(program: &Program) -> usize {
    let inputs = program.leaves.iter().map(|leaf| match &leaf.kind {
        LeafKind::Lookup { inputs, .. } => 1 + inputs.iter().map(Vec::len).sum::<usize>(),
        LeafKind::Table { columns, .. } => 1 + columns.len(),
    });
    inputs
        .chain(program.constraints.iter().map(|(_, terms)| terms.len()))
        .sum()
}

fn weight_tiles(program: &Program) -> usize {
    program.matrices.iter().map(|(k, n)| k * n).sum()
}

/// Estimates the gas of evaluating selections, masks and the lists within a program.
fn public_data_gas(program: &Program) -> u64 {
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
    (coordinates.sum::<usize>() + masks) as u64 * COORDINATE_GAS
        + inline_list_felts.sum::<usize>() as u64 * (LIST_FELT_GAS + HASHED_FELT_GAS)
}

/// Estimates the gas of a `segment_parts` call without its parts.
pub(crate) const fn parts_call_gas(statement_felts: usize, context_felts: usize) -> u64 {
    PART_STEP_GAS + statement_felts as u64 * JOIN_FELT_GAS + context_felts as u64 * HASHED_FELT_GAS
}

/// Estimates the gas of receiving a part of `felts` felts.
pub(crate) const fn part_gas(felts: usize) -> u64 {
    PART_STEP_GAS + felts as u64 * PART_FELT_GAS
}

/// Estimates the gas of sumcheck rounds, and of absorbing a run of claims after them, each of which
/// takes `multiplications`.
pub(crate) const fn claims_gas(rounds: usize, claims: usize, multiplications: usize) -> u64 {
    CLAIM_RUN_GAS
        + rounds as u64 * ROUND_GAS
        + claims as u64 * (ABSORBED_GAS + multiplications as u64 * MULTIPLICATION_GAS)
}

/// Estimates the gas of a part's products, leaves, constraints and relations.
pub(crate) fn items_gas(program: &Program) -> u64 {
    let mut multiplications = term_count(program)
        + 2 * program.columns()
        + 3 * program.leaves.len()
        + 2 * program.constraints.len()
        + program.products.len();
    for factor in program.products.iter().flat_map(|product| &product.factors) {
        multiplications += match factor {
            Factor::Eq { coords, .. } => 1 + coords.len(),
            _ => 1,
        };
    }
    let mut cached = BTreeSet::new();
    for relation in &program.relations {
        multiplications += 4;
        for (_, eval) in &relation.terms {
            multiplications += 3 + eval.blocks.len();
            if eval.lo.len() >= CACHED_COORDINATES || cached.insert(&eval.lo) {
                multiplications += eval.lo.len();
            }
        }
    }
    multiplications as u64 * MULTIPLICATION_GAS + public_data_gas(program)
}

/// Returns the number of slots in all rows of a segment's weights.
pub(crate) fn weight_slots(program: &Program, row_length_log: usize) -> usize {
    let sizes = &program.sizes;
    sizes.weight_rows << row_length_log.saturating_sub(sizes.tile_k_log + sizes.tile_n_log)
}

/// Estimates the gas of a run of these slots in a divided row step.
pub(crate) fn tile_run_gas(program: &Program, slots: Range<usize>) -> u64 {
    let tiles = weight_tiles(program).clamp(slots.start, slots.end) - slots.start;
    // A run computes the eq weights of both axes, and whole output tiles at both of its ends.
    let axes = program.matrices.iter().map(|(k, n)| 2 * k + n).max();
    (tiles + axes.unwrap_or(0) + 2 * program.matrices.len()) as u64 * TILE_GAS
        + (slots.len() - tiles) as u64 * PADDING_SLOT_GAS
}

/// Estimates the gas of a divided row step after the weights' tiles, with the summary.
pub(crate) fn rows_gas(program: &Program, row_length_log: usize) -> u64 {
    let sizes = &program.sizes;
    let slots = 1 << row_length_log.saturating_sub(sizes.table_tile_log);
    (sizes.table_tiles.next_multiple_of(slots) + program.matrices.len()) as u64 * TILE_GAS
}

/// Estimates the gas of evaluating a list of `felts` felts at one point.
pub(crate) const fn list_gas(felts: usize) -> u64 {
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

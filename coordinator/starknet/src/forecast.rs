//! Predicts the cost of submitting a mode 2 proof (one with a single opening for all segments)
//! before the proof exists. Calls and felts are counted from the model's circuits, and gas is
//! derived from measured rates. A program is a segment's circuit in the form that the verifier
//! contract reads, and an oracle is a committed matrix of weights, tables or activations.
//!
//! Only the query positions are unknown in advance; they change the size of the Merkle openings by
//! a few percent. A call that exceeds a transaction's calldata or gas limit is reported, but still
//! included in the totals; one with too much calldata is counted as if it could be split.

use crate::ChainError;
use crate::fee::MAX_L2_GAS;
use crate::transaction::CALL_OVERHEAD;
use obelysk_protocol::chain::calldata::{OpenedShape, TreeShape};
use obelysk_protocol::chain::calls::{Limits, MAX_CALL, MAX_CARRIED, takes_second_encoding};
use obelysk_protocol::chain::cost;
use obelysk_protocol::chain::joint::{Plan, Work};
use obelysk_protocol::chain::lists::evaluations;
use obelysk_protocol::chain::{Division, HALVES, NONCES, Program, SYMBOLS, Shape, programs};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::opening::{OpeningParams, STEP, row_vars};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::size::choose_row_log;
use serde::Serialize;

#[doc(hidden)]
pub use crate::compat::forecast::*;

/// log2 of the inverse code rate that encoders and int8 decoders use for on-chain verification. It
/// minimises the number of queries, which drives the cost of calldata and gas.
pub const CHAIN_RATE: u8 = 4;
pub(crate) const TREE_FELT_GAS: u64 = cost::TREE_FELT_GAS;
/// The share of their planned gas that calls for joint trees were measured not to use, in percent.
/// The planner's rates cannot be lowered, because journals depend on its packing.
const UNUSED_TREE_GAS_PERCENT: u64 = 12;
const TREES_LABEL: &str = "trees";
pub(crate) const JOIN_LABEL: &str = "join";

/// Breakdown of a session's calldata, in felts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Parts {
    /// The segments' circuits and their parameters, whether or not the parameters are sent
    /// separately.
    pub programs: usize,
    /// The segments' sumchecks and lookups.
    pub claims: usize,
    /// Opened symbols.
    pub leaves: usize,
    /// Merkle paths of the opened symbols.
    pub paths: usize,
}

/// The predicted calls of a submission session, with their sizes and gas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// Label and calldata length (in felts) of each call, in order.
    pub calls: Vec<(String, usize)>,
    /// Breakdown of most of the calldata. The remainder is the statement and the state that calls
    /// repeat.
    pub parts: Parts,
    /// Maximum number of felts per transaction.
    max_felts: usize,
    /// Estimated L2 gas of each call.
    gas: Vec<u64>,
    /// The part of the calls' gas that is not expected to be used.
    unused_gas: u64,
    /// Maximum gas of the calls that share a transaction, if not only their size limits them.
    max_gas: Option<u64>,
    /// The number of transactions that any account can send, if these are too full for some.
    carried_transactions: Option<usize>,
}

/// A Merkle tree, and the number of oracles that share its root.
#[derive(Clone, Copy)]
struct Tree {
    /// Number of rows in each of these oracles.
    rows: usize,
    oracles: usize,
}

/// Returns the number of felts that encode this many extension-field elements, each of which is
/// four M31 elements.
fn extension_felts(elements: usize) -> usize {
    SYMBOLS.felts(4 * elements)
}

/// Returns the registration that a model would have with `--trees joint`, which has the fewest
/// openings.
fn with_one_group(mut model: Registered) -> Result<Registered, ChainError> {
    // Only with groups do large models get a rate above 1/4.
    if let Descriptor::Language(descriptor) = &mut model.descriptor {
        descriptor.blowup_log = descriptor.blowup_log.max(2);
    }
    model.opening().validate().map_err(input_error)?;
    let row_log =
        choose_row_log(&model.descriptor, model.descriptor.layer_count()).map_err(input_error)?;
    match &mut model.descriptor {
        Descriptor::Encoder(descriptor) => descriptor.row_log = row_log,
        Descriptor::Decoder(descriptor) => descriptor.row_log = row_log,
        Descriptor::Language(descriptor) => descriptor.row_log = row_log,
    }
    Ok(model.with_joint_root([0; 32]))
}

impl Forecast {
    /// Forecasts a session for the model. If the model is not registered for on-chain verification,
    /// uses the parameters that it would have if it were. With joint trees, the transactions are
    /// those of an account that is charged by gas.
    ///
    /// # Errors
    /// Fails if the model has no programs for this shape, which is always the case with hidden
    /// weights.
    pub fn new(model: &Registered, shape: &Shape) -> Result<Self, ChainError> {
        let mut model = model.clone();
        if model.suite() != Poseidon252::ID {
            if model.is_grouped() {
                model = with_one_group(model)?;
            }
            match &mut model.descriptor {
                Descriptor::Encoder(descriptor) => descriptor.blowup_log = CHAIN_RATE,
                Descriptor::Decoder(descriptor) => descriptor.blowup_log = CHAIN_RATE,
                Descriptor::Language(_) => {}
            }
            let security = SecurityParams::standard(model.descriptor.blowup_log());
            model.security = if model.is_joint() {
                security.joint()
            } else {
                security
            };
        }
        model.opening().validate().map_err(input_error)?;
        let programs = programs(&model, shape).map_err(input_error)?;
        Self::at_typical_positions(&model, shape, &programs, Limits::PATCHED)
    }

    /// Forecasts a session of a model that is registered for on-chain verification. `fullest` are
    /// the limits for joint trees and an account that is charged by gas.
    pub(crate) fn at_typical_positions(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
        fullest: Limits,
    ) -> Result<Self, ChainError> {
        let positions = typical_positions(&model.opening());
        if !model.is_joint() {
            return Self::from_programs(model, shape, programs, &positions, MAX_CARRIED);
        }
        let division = Division::new(model, shape, programs).map_err(input_error)?;
        let positions = vec![&positions[..]; model.groups().count()];
        let within = |limits| {
            Plan::for_groups(model, shape, programs, &division, &positions, limits)
                .map(|plan| Self::from_plan(plan, limits))
                .map_err(input_error)
        };
        Ok(Self {
            carried_transactions: Some(within(Limits::any_account(MAX_CARRIED))?.transactions()),
            ..within(fullest)?
        })
    }

    /// Takes the calls of a session with joint trees from its plan.
    fn from_plan(plan: Plan, limits: Limits) -> Self {
        let mut forecast = Self {
            parts: Parts {
                programs: plan.program_felts,
                claims: plan.claim_felts,
                leaves: plan.leaf_felts,
                paths: plan.path_felts,
            },
            max_felts: limits.felts(),
            max_gas: Some(limits.gas()),
            ..Self::default()
        };
        for call in plan.calls {
            if matches!(call.work, Work::Trees { .. }) {
                forecast.unused_gas += call.gas * UNUSED_TREE_GAS_PERCENT / 100;
            }
            forecast.add_call(call.label, call.felts, call.gas);
        }
        forecast
    }

    /// Forecasts a session for the given programs and ascending query positions, with at most
    /// `max_felts` felts per transaction.
    ///
    /// # Errors
    /// Fails if a program cannot be serialised.
    pub fn from_programs(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
        positions: &[usize],
        max_felts: usize,
    ) -> Result<Self, ChainError> {
        let limits = Limits::any_account(max_felts);
        if model.is_joint() {
            let plan = Plan::new(model, shape, programs, positions, limits);
            return Ok(Self::from_plan(plan.map_err(input_error)?, limits));
        }
        let params = model.opening();
        let segments = programs.len();
        // log2 of the number of values in a committed row.
        let h = params.h as usize;
        let statement_felts = cost::statement_felts(model, shape, programs);
        // The salt, the length-prefixed statement, the seed and the transcript.
        let session_felts = statement_felts + 4;
        let mut forecast = Self {
            max_felts,
            max_gas: takes_second_encoding(model, programs).then_some(limits.gas()),
            ..Self::default()
        };
        // The calls are `open`, one per segment, `join`, `open_trees` and `close`. The first takes
        // the salt and the length-prefixed statement.
        forecast.add_entry_call("open", 2 + statement_felts);
        // An evaluation is a separate call that evaluates a program's long parameter lists.
        let evaluations = evaluations(programs);
        let mut trees = Vec::<Tree>::new();
        let mut tables_tree = None;
        let mut reduced_claim_felts = 0;
        for (index, program) in programs.iter().enumerate() {
            for evaluation in evaluations
                .iter()
                .filter(|evaluation| evaluation.segment() == index)
            {
                forecast.parts.programs += evaluation.felts();
                forecast.add_call(evaluation.label(), evaluation.felts(), evaluation.gas());
            }
            // These are the row counts of the segment's oracles; `values` is that of the
            // activations.
            let (weights, tables, values) = program.oracle_rows(h);
            let program_felts = program.write().map_err(input_error)?.len();
            let claim_felts = cost::data_felts(program, h);
            forecast.parts.programs += program_felts;
            forecast.parts.claims += claim_felts;
            forecast.add_call(
                format!("segment {index}"),
                cost::segment_felts(statement_felts, program_felts, claim_felts),
                cost::segment_gas(program, h),
            );
            // Each oracle leaves one reduced claim for `join`. `point_vars` is log2 of the number
            // of entries in one of its tiles, and `row_vars` gives the number of bits in a row
            // index.
            let weight_tile_log = program.sizes.tile_k_log + program.sizes.tile_n_log;
            for (rows, point_vars, is_shared) in [
                (weights, weight_tile_log, false),
                (tables, program.sizes.table_tile_log, true),
                (Some(values), h, false),
            ] {
                let Some(rows) = rows else { continue };
                reduced_claim_felts += 2 + extension_felts(
                    row_vars(rows) as usize + (1 << h.saturating_sub(point_vars)) + point_vars + 1,
                );
                // The function tables of all segments share one tree.
                let tree_index = if is_shared {
                    *tables_tree.get_or_insert(trees.len())
                } else {
                    trees.len()
                };
                match trees.get_mut(tree_index) {
                    Some(tree) => tree.oracles += 1,
                    None => trees.push(Tree { rows, oracles: 1 }),
                }
            }
        }
        let oracles = trees.iter().map(|tree| tree.oracles).sum();
        // `join` also carries the start of the joint opening and its folding rounds, which end with
        // `clear_len` elements sent in the clear. `NONCES` packs three 64-bit nonces per felt.
        let header_felts = h + extension_felts(oracles) + NONCES.felts(row_vars(oracles) as usize);
        let folding_felts = params.layers() as usize
            + 2 * params.folds() as usize
            + extension_felts(params.clear_len())
            + 1;
        forecast.add_entry_call(
            JOIN_LABEL,
            session_felts + 4 + 3 * segments + reduced_claim_felts + header_felts + folding_felts,
        );
        forecast.add_open_trees_calls(params, &trees, positions);
        forecast.add_entry_call("close", session_felts + 2);
        Ok(forecast)
    }

    fn add_call(&mut self, label: String, felts: usize, gas: u64) {
        self.calls.push((label, felts));
        self.gas.push(gas);
    }

    /// Adds a call whose label is the name of its entry point.
    fn add_entry_call(&mut self, entry: &str, felts: usize) {
        self.add_call(entry.to_owned(), felts, cost::felts_gas(entry, felts));
    }

    /// Adds the `open_trees` calls. Each is filled with whole oracle trees, then a range of
    /// positions of the next tree. The committed codewords of the folding layers come last.
    fn add_open_trees_calls(&mut self, params: OpeningParams, trees: &[Tree], positions: &[usize]) {
        let shape = |rows, query_positions: &[usize]| OpenedShape {
            params,
            oracles: vec![([0; 32], rows)],
            positions: query_positions.to_vec(),
        };
        let oracle_tree = |tree: &Tree, query_positions: &[usize]| {
            shape(tree.rows, query_positions).oracle_trees()[0]
        };
        let layer_trees = shape(0, positions).layer_trees();
        let mut remaining_trees = trees;
        let mut opened_positions = 0;
        let mut layer = 0;
        while !remaining_trees.is_empty() || layer < layer_trees.len() {
            let position_count = layer
                .checked_sub(1)
                .map_or(positions.len(), |previous| layer_trees[previous].leaves);
            // Besides its state and data, a call has six single-felt arguments and two length
            // prefixes.
            let empty_call_felts = 8 + state_felts(&params, remaining_trees, layer, position_count);
            let mut felts = empty_call_felts;
            while let Some(next_tree) = remaining_trees
                .first()
                .map(|tree| oracle_tree(tree, &positions[opened_positions..]))
                .or(layer_trees.get(layer).copied())
            {
                let free_felts = self.call_capacity().saturating_sub(felts);
                if next_tree.felts() > free_felts {
                    // The tree does not fit, so take as many of its remaining positions as do. If
                    // the call is still empty, it takes the whole tree and is oversized.
                    let prefixes = (opened_positions + 1..positions.len()).map_while(|end| {
                        Some(oracle_tree(
                            remaining_trees.first()?,
                            &positions[opened_positions..end],
                        ))
                    });
                    if let Some(part) = prefixes
                        .take_while(|part| part.felts() <= free_felts)
                        .last()
                    {
                        opened_positions += part.leaves;
                        felts += self.count_tree(part);
                    }
                    if felts > empty_call_felts {
                        break;
                    }
                }
                felts += self.count_tree(next_tree);
                match remaining_trees.split_first() {
                    Some((_, rest)) => (remaining_trees, opened_positions) = (rest, 0),
                    None => layer += 1,
                }
            }
            self.add_call(
                TREES_LABEL.to_owned(),
                felts,
                cost::felts_gas("open_trees", felts),
            );
        }
    }

    /// Adds the tree's leaves and paths to the calldata breakdown, and returns its size in felts.
    fn count_tree(&mut self, tree: TreeShape) -> usize {
        self.parts.paths += tree.nodes;
        self.parts.leaves += tree.felts() - tree.nodes;
        tree.felts()
    }

    /// Returns the length, in felts, of a call that fills a whole transaction.
    fn call_capacity(&self) -> usize {
        // A transaction starts with the number of calls, and each call with `CALL_OVERHEAD` felts.
        self.max_felts.saturating_sub(1 + CALL_OVERHEAD).max(1)
    }

    /// Returns the calls that are too large for any transaction. If there are any, the proof cannot
    /// be submitted.
    pub fn oversized(&self) -> Vec<&(String, usize)> {
        self.calls
            .iter()
            .filter(|(_, felts)| *felts > MAX_CALL)
            .collect()
    }

    /// Returns the label and estimated gas of the most expensive call, if it exceeds the gas limit
    /// of a transaction.
    pub fn call_over_gas_limit(&self) -> Option<(&str, u64)> {
        let calls = self
            .calls
            .iter()
            .zip(&self.gas)
            .map(|((label, _), &gas)| (label.as_str(), gas));
        calls
            .max_by_key(|&(_, gas)| gas)
            .filter(|&(_, gas)| gas > MAX_L2_GAS)
    }

    /// Returns the number of transactions.
    pub fn transactions(&self) -> usize {
        let mut count = 0;
        let mut free_felts = 0_usize;
        let mut transaction_gas = 0;
        // A call joins the current transaction if its felts fit and, where gas matters, the total
        // stays within its limit. Otherwise it starts a new one.
        for ((_, felts), &gas) in self.calls.iter().zip(&self.gas) {
            transaction_gas += gas;
            let can_share = self.max_gas.is_none_or(|limit| transaction_gas <= limit);
            free_felts = free_felts
                .checked_sub(felts + CALL_OVERHEAD)
                .filter(|_| can_share)
                .unwrap_or_else(|| {
                    transaction_gas = gas;
                    count += if *felts > MAX_CALL {
                        felts.div_ceil(self.call_capacity())
                    } else {
                        1
                    };
                    self.call_capacity().saturating_sub(*felts)
                });
        }
        count
    }

    /// Returns the number of transactions through a paymaster, or from an account that is charged
    /// by Cairo steps.
    pub fn transactions_for_any_account(&self) -> usize {
        self.carried_transactions
            .unwrap_or_else(|| self.transactions())
    }

    /// Returns the estimated L2 gas of each call.
    pub fn call_gas(&self) -> &[u64] {
        &self.gas
    }

    /// Returns the total calldata of all transactions in felts, including the account's call
    /// encoding.
    pub fn felts(&self) -> usize {
        self.transactions()
            + self
                .calls
                .iter()
                .map(|(_, felts)| felts + CALL_OVERHEAD)
                .sum::<usize>()
    }

    /// Returns the approximate total L2 gas, for an account that is charged by gas rather than by
    /// Cairo steps.
    pub fn l2_gas(&self) -> u64 {
        self.gas.iter().sum::<u64>() - self.unused_gas
    }
}

/// Returns the size, in felts, of an opening's state when `trees` remain and `layer` committed
/// codewords have been processed.
fn state_felts(params: &OpeningParams, trees: &[Tree], layer: usize, positions: usize) -> usize {
    let layers_left = params.layers() as usize - layer;
    let trees: usize = trees
        .iter()
        .map(|tree| 2 + extension_felts(tree.oracles * (1 + row_vars(tree.rows) as usize)))
        .sum();
    // `HALVES` packs seven 32-bit numbers per felt, and `STEP` is the number of folds between two
    // committed codewords.
    1 + HALVES.felts(positions)
        + layers_left
        + extension_felts(positions + layers_left * STEP as usize + params.clear_len())
        + trees
}

/// Returns deterministic pseudo-random query positions, distributed like those drawn from a real
/// transcript.
pub fn typical_positions(params: &OpeningParams) -> Vec<usize> {
    // Knuth's linear congruential generator for MMIX.
    let next = |state: &u64| {
        Some(
            state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407),
        )
    };
    let states = std::iter::successors(Some(1), next)
        .skip(1)
        .take(params.queries);
    // A position is the top `log_n` bits of a state, where `log_n` is log2 of the codeword length.
    let mut positions: Vec<usize> = states
        .map(|state| (state >> (64 - params.log_n().clamp(1, 32))) as usize)
        .collect();
    positions.sort_unstable();
    positions.dedup();
    positions
}

pub(crate) fn input_error(reason: impl std::fmt::Display) -> ChainError {
    ChainError::Input(reason.to_string())
}

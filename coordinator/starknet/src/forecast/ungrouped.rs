//! Forecasts sessions without layer groups: by the plan for one joint tree, or call by call for
//! separate trees. Also gives a model of another suite the trees that it would have for a contract.

use super::{CHAIN_RATE, Forecast, JOIN_LABEL, input_error};
use crate::ChainError;
use obelysk_chain::calldata::{OpenedShape, TreeShape};
use obelysk_chain::calls::{Limits, takes_second_encoding};
use obelysk_chain::joint::Plan;
use obelysk_chain::lists::evaluations;
use obelysk_chain::{HALVES, NONCES, Program, SYMBOLS, Shape, cost};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::opening::{OpeningParams, STEP, row_vars};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::size::choose_row_log;

const TREES_LABEL: &str = "trees";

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

/// Gives a model of another suite the trees and the parameters that it would have for a contract.
pub(super) fn for_contract(mut model: Registered) -> Result<Registered, ChainError> {
    if model.is_grouped() {
        model = with_one_group(model)?;
    }
    match &mut model.descriptor {
        Descriptor::Encoder(descriptor) => descriptor.blowup_log = CHAIN_RATE,
        Descriptor::Int8(descriptor) => descriptor.blowup_log = CHAIN_RATE,
        Descriptor::Int16(_) => {}
    }
    let security = SecurityParams::standard(model.descriptor.blowup_log());
    model.security = if model.is_joint() {
        security.joint()
    } else {
        security
    };
    Ok(model)
}

/// Returns the registration that a model would have with joint trees, which has the fewest
/// openings.
fn with_one_group(mut model: Registered) -> Result<Registered, ChainError> {
    // Only with groups do large models get a rate above 1/4.
    if let Descriptor::Int16(descriptor) = &mut model.descriptor {
        descriptor.blowup_log = descriptor.blowup_log.max(2);
    }
    model.opening().validate().map_err(input_error)?;
    let row_log =
        choose_row_log(&model.descriptor, model.descriptor.layer_count()).map_err(input_error)?;
    match &mut model.descriptor {
        Descriptor::Encoder(descriptor) => descriptor.row_log = row_log,
        Descriptor::Int8(descriptor) => descriptor.row_log = row_log,
        Descriptor::Int16(descriptor) => descriptor.row_log = row_log,
    }
    Ok(model.with_joint_root([0; 32]))
}

impl Forecast {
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

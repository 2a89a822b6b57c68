//! Computes the claims' vectors for the product sumcheck, all at once. A claim evaluates
//! columns at a point, some of whose coordinates (`Coord::Kappa`) are the sumcheck's free
//! variables. The other coordinates are fixed, and are contracted: summed out with their eq
//! weights.

use super::CudaBackend;
use super::jobs::Jobs;
use super::launch::{Buffer, Column, EXT_BYTES, Ext, WARP_SIZE};
use super::vectors::{
    BASE_PRODUCT_COST, EXT_PRODUCT_COST, LinearCombination, TensorProduct, WeightedTerm,
};
use crate::device::Device;
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::segment::{Coord, Eval};
use obelysk_protocol::field::{ONE, QM31};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::rows::split_index_bits;
use std::collections::BTreeMap;

/// log2 of the number of a column's elements in a sector, the unit in which a GPU reads memory.
const SECTOR_LOG: u32 = 3;
/// log2 of the longest sum that one lane computes, unless a whole warp already shares the sum.
const MAX_LANE_SUM_LOG: u32 = 7;

/// Adjacent free bits, which are also adjacent in the output index.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct BitRun {
    bits: u32,
    column_shift: u32,
    output_shift: u32,
}

/// The part of a claim's vector that one set of columns contributes, as `claims.cu` reads it.
#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct ClaimJob {
    weights: u64,
    out: u64,
    first_term: u32,
    term_count: u32,
    first_run: u32,
    run_count: u32,
    fixed_mask: u32,
    free_bits: u32,
    fixed_bits: u32,
    lanes_log: u32,
}

impl ClaimJob {
    /// Returns a job in which only the fields that describe the index bits are set. Appends its
    /// runs to `runs`.
    fn for_coords(coords: &[Coord], runs: &mut Vec<BitRun>) -> Self {
        let first_run = runs.len();
        let mut fixed_mask = 0u32;
        for (bit, coord) in (0..).zip(coords) {
            let Coord::Kappa(position) = *coord else {
                fixed_mask |= 1 << bit;
                continue;
            };
            let position = position as u32;
            match runs[first_run..].last_mut() {
                Some(run)
                    if run.column_shift + run.bits == bit
                        && run.output_shift + run.bits == position =>
                {
                    run.bits += 1
                }
                _ => runs.push(BitRun {
                    bits: 1,
                    column_shift: bit,
                    output_shift: position,
                }),
            }
        }
        let fixed_bits = fixed_mask.count_ones();
        // Lanes share a sum so that they read whole sectors, and so that no lane's loop is long.
        let lanes_log = fixed_mask
            .trailing_ones()
            .min(SECTOR_LOG)
            .max(fixed_bits.saturating_sub(MAX_LANE_SUM_LOG))
            .min(WARP_SIZE.ilog2());
        Self {
            first_run: first_run as u32,
            run_count: (runs.len() - first_run) as u32,
            fixed_mask,
            free_bits: coords.len() as u32 - fixed_bits,
            fixed_bits,
            lanes_log,
            ..Self::default()
        }
    }
}

/// Where a column goes in a claim's vector.
#[derive(Clone, Copy)]
pub(super) struct BlockTarget {
    /// The bits that are set in every output index.
    pub(super) offset: usize,
    pub(super) weight: QM31,
}

impl BlockTarget {
    /// Returns the target of the claim's column number `block`. Here a block is a column, not a
    /// thread block.
    ///
    /// `eval.hi` holds the coordinates that select a column, and `eval.lo` those within a column.
    /// If all of `eval.hi` are free variables, the column gets an offset and weight 1. Otherwise it
    /// gets a weight and offset 0.
    pub(super) fn of_block(
        eval: &Eval,
        block: usize,
        points: &Points,
    ) -> Result<Self, VerifyError> {
        Ok(if eval.hi.iter().all(|c| matches!(c, Coord::Kappa(_))) {
            Self {
                offset: split_index_bits(block, &eval.hi).0,
                weight: ONE,
            }
        } else {
            Self {
                offset: 0,
                weight: points.block_weight(eval, block)?,
            }
        })
    }
}

/// A vector of `len` elements that is a sum of columns on one GPU, each contracted at `coords`.
pub(super) struct Contraction<'a, D: Device> {
    coords: &'a [Coord],
    len: usize,
    /// The columns with their weights, by their offset in the vector.
    columns: BTreeMap<usize, Vec<(Buffer<D>, QM31)>>,
}

impl<'a, D: Device> Contraction<'a, D> {
    /// Creates a contraction without columns.
    pub(super) fn new(coords: &'a [Coord], len: usize) -> Self {
        Self {
            coords,
            len,
            columns: BTreeMap::new(),
        }
    }

    /// Describes a whole claim over `vars` variables.
    pub(super) fn of_claim(
        eval: &'a Eval,
        vars: usize,
        columns: &[Column<D>],
        points: &Points,
    ) -> Result<Self, VerifyError> {
        let mut contraction = Self::new(&eval.lo, 1 << vars);
        for (block, &column) in eval.blocks.iter().enumerate() {
            let target = BlockTarget::of_block(eval, block, points)?;
            contraction.add(columns[column as usize].data.clone(), target);
        }
        Ok(contraction)
    }

    pub(super) fn add(&mut self, column: Buffer<D>, target: BlockTarget) {
        let columns = self.columns.entry(target.offset).or_default();
        columns.push((column, target.weight));
    }
}

impl<D: Device> CudaBackend<D> {
    /// Computes the vectors of contractions whose columns are on this GPU.
    pub(super) fn contract(
        &self,
        contractions: &[Contraction<'_, D>],
        points: &Points,
    ) -> Result<Vec<Ext<D>>, VerifyError> {
        // Many claims have the same coordinates, and so share their weights and runs.
        let mut templates = BTreeMap::new();
        let mut runs = Vec::new();
        let mut products = Vec::new();
        for &Contraction { coords, .. } in contractions {
            if !templates.contains_key(coords) {
                let mut fixed = coords.to_vec();
                fixed.retain(|coord| !matches!(coord, Coord::Kappa(_)));
                templates.insert(
                    coords,
                    (ClaimJob::for_coords(coords, &mut runs), products.len()),
                );
                products.push(TensorProduct::eq(&points.resolve(&fixed)?));
            }
        }
        let weights = self.local_tensor_products(&products);
        let vectors = self.empty_vectors(contractions.iter().map(|c| c.len));
        let mut jobs = Jobs::default();
        let mut bindings = Jobs::default();
        let mut terms = Vec::new();
        let mut zeroed = Vec::new();
        for (contraction, out) in contractions.iter().zip(&vectors) {
            let (template, weights_index) = templates[contraction.coords];
            // Blocks that do not exist leave gaps, which an empty combination sets to zero first.
            if contraction.columns.len() << template.free_bits < out.len {
                zeroed.push(LinearCombination {
                    terms: Vec::new(),
                    term_len: 0,
                    out,
                });
            }
            // Most claims only fix the token, whose variables are the lowest.
            let unfixed = &contraction.coords[template.fixed_mask.trailing_ones() as usize..];
            let is_binding = (0..).zip(unfixed).all(|(k, &it)| it == Coord::Kappa(k));
            for (offset, columns) in &contraction.columns {
                let job = ClaimJob {
                    weights: weights[weights_index].data.address(),
                    out: out.data.address() + (EXT_BYTES * offset) as u64,
                    first_term: terms.len() as u32,
                    term_count: columns.len() as u32,
                    ..template
                };
                if is_binding
                    && let [(column, weight)] = &columns[..]
                    && *weight == ONE
                {
                    let (from, count) = (column.address(), 1 << job.free_bits);
                    bindings.push_runs(from, job.out, job.weights, count, job.fixed_bits);
                    continue;
                }
                let term =
                    |(data, weight): &(Buffer<D>, QM31)| WeightedTerm::new(data.address(), *weight);
                terms.extend(columns.iter().map(term));
                let term_cost =
                    EXT_PRODUCT_COST + (BASE_PRODUCT_COST << (job.fixed_bits - job.lanes_log));
                let items = 1 << (job.free_bits + job.lanes_log);
                jobs.push(job, items, EXT_PRODUCT_COST + columns.len() * term_cost);
            }
        }
        self.combine_local(&zeroed);
        self.launch_jobs("bind_runs", &bindings, &[]);
        let terms = self.upload(cast_slice(&terms));
        let runs = self.upload(cast_slice(&runs));
        self.launch_jobs("claim_vectors", &jobs, &[terms.arg(), runs.arg()]);
        Ok(vectors)
    }
}

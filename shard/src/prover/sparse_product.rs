//! Proves the product of a sparse selection with whole columns, such as the head's sum over every
//! row and logit, without building a vector as long as the columns.
//!
//! A *slab* is a run of elements that differ only in their low variables. The selection is zero in
//! all but a few slabs, so the rounds of the low variables give the same polynomials when they run
//! on just those slabs, packed side by side. After these rounds, both factors are rebuilt over all
//! slabs, with one element per slab.
//!
//! `rho` is the random point that is fixed before the product sumcheck, and `kappa` is the point
//! that its rounds bind.

use crate::kernels::proof::ProofKernels;
use obelysk_protocol::circuit::segment::{
    Circuit, Coord, Eval, Factor, Product, Selection, log2_ceil,
};
use obelysk_protocol::circuit::shape::{kappa, rho};
use obelysk_protocol::field::{QM31, eq_vector};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;

/// log2 of the shortest slab, which is one SIMD pack.
const MIN_SLAB_LOG: usize = 4;

/// A product of a selection with columns, computed without the slabs that have no selected entry.
pub(super) struct SparseProduct<'a> {
    /// Index of the product's columns among the circuit's claims.
    pub claim_index: usize,
    /// Number of variables within a slab.
    pub slab_log: usize,
    selection: &'a Selection,
    /// The columns as equal blocks, with coordinates `lo` within a block and `hi` across blocks.
    eval: &'a Eval,
    /// The weight of each row of the selection.
    row_weights: Vec<QM31>,
    /// The slabs that contain a selected entry, in ascending order.
    slabs: Vec<usize>,
}

impl<'a> SparseProduct<'a> {
    /// Returns `product` as a sparse product if it has this form, some slabs can be skipped, and
    /// the backend can read single slabs of its columns.
    ///
    /// # Errors
    /// `points` has no coordinates for the circuit's rows.
    pub(crate) fn detect<K: ProofKernels>(
        backend: &K,
        circuit: &'a Circuit,
        product: &Product,
        points: &Points,
        columns: &[K::Base],
    ) -> Result<Option<Self>, VerifyError> {
        let [Factor::OneHot(selection), Factor::Claim(claim)] = product.factors[..] else {
            return Ok(None);
        };
        let selection = &circuit.selections[selection];
        let eval = &circuit.claims[claim];
        let slab_log = circuit.token_log.max(MIN_SLAB_LOG);
        let covers_all_vars = eval.lo.iter().chain(&eval.hi).eq(&kappa(0, product.vars));
        let reader_count = || {
            circuit
                .products
                .iter()
                .flat_map(|p| &p.factors)
                .filter(|f| **f == Factor::Claim(claim))
                .count()
        };
        if !covers_all_vars || slab_log > eval.lo.len() || reader_count() > 1 {
            return Ok(None);
        }
        let mut slabs: Vec<usize> = selection
            .entries
            .iter()
            .map(|&(_, index)| index as usize >> slab_log)
            .collect();
        slabs.sort_unstable();
        slabs.dedup();
        let can_gather = |&id: &u32| backend.gathers_runs(&columns[id as usize]);
        if !eval.blocks.iter().all(can_gather)
            || slab_log + log2_ceil(slabs.len().max(1)) >= product.vars
        {
            return Ok(None);
        }
        let row_weights = eq_vector(points.rho_range(0, circuit.token_log)?);
        Ok(Some(Self {
            claim_index: claim,
            slab_log,
            selection,
            eval,
            row_weights,
            slabs,
        }))
    }

    /// Returns the selection and column vectors for the first round, restricted to the selected
    /// slabs.
    pub(crate) fn initial_vectors<K: ProofKernels>(
        &self,
        backend: &K,
        columns: &[K::Base],
    ) -> [K::Ext; 2] {
        let slab_len = 1usize << self.slab_log;
        let slab_vars = self.eval.lo.len() - self.slab_log;
        let len = slab_len * self.slabs.len().next_power_of_two();
        let entry = |&(row, index): &(u32, u32)| {
            let slot = self
                .slabs
                .partition_point(|&other| other < index as usize >> self.slab_log);
            (
                slot * slab_len + index as usize % slab_len,
                self.row_weights[row as usize],
            )
        };
        let selection: Vec<_> = self.selection.entries.iter().map(entry).collect();
        // Blocks that do not exist are zero. Their slabs come last.
        let run = |&slab: &usize| {
            let &id = self.eval.blocks.get(slab >> slab_vars)?;
            Some((&columns[id as usize], (slab % (1 << slab_vars)) * slab_len))
        };
        let runs: Vec<_> = self.slabs.iter().map_while(run).collect();
        [
            backend.sparse_vector(len, &selection),
            backend.gather_runs(&runs, self.slab_log, len),
        ]
    }

    /// Returns the selection and column vectors over all slabs, with the variables within a slab
    /// bound to `challenges`.
    ///
    /// # Errors
    /// As [`ProofKernels::claim_vector`].
    pub(crate) fn remaining_vectors<K: ProofKernels>(
        &self,
        backend: &K,
        columns: &[K::Base],
        challenges: &[QM31],
    ) -> Result<[K::Ext; 2], VerifyError> {
        let slab_vars = self.eval.lo.len() - self.slab_log;
        let block_vars = self.eval.hi.len();
        let weights = eq_vector(challenges);
        let entry = |&(row, index): &(u32, u32)| {
            let weight = self.row_weights[row as usize] * weights[index as usize % weights.len()];
            (index as usize >> self.slab_log, weight)
        };
        let selection: Vec<_> = self.selection.entries.iter().map(entry).collect();
        // The kernels expect bound coordinates to be given as coordinates of rho.
        let lo: Vec<Coord> = [rho(0, self.slab_log), kappa(0, slab_vars)].concat();
        let eval = Eval {
            blocks: self.eval.blocks.clone(),
            lo,
            hi: kappa(slab_vars, block_vars),
        };
        let points = Points {
            rho: challenges.to_vec(),
            ..Points::default()
        };
        Ok([
            backend.sparse_vector(1 << (slab_vars + block_vars), &selection),
            backend.claim_vector(&eval, columns, &points, slab_vars + block_vars)?,
        ])
    }
}

//! Reads a layer of a tree of fractions for three rounds of its sumcheck. A node has an even and an
//! odd child in the layer, and its value is `n0 d1 + n1 d0 + mu d0 d1`, where the challenge `mu`
//! batches the claims on numerators and denominators.
//!
//! Eight nodes that differ only in the variables of the three rounds form a *group*. Entry `[x][y]`
//! of the layer's *Gram matrix* is the sum over all groups, with their eq weights, of the value that
//! the even child of node x has with the odd child of node y. That value is linear in each child, so
//! binding a variable halves the matrix along both axes, and the matrix answers all three rounds.
//! One pass over the layer computes it, and a second pass binds the three variables.
//!
//! The kernels read the point and the challenges from device memory, so they serve both a
//! [transcript on the device](super::queued_trees) and [one on the host](super::gkr).

use super::CudaBackend;
use super::fractions::{
    Fractions, LayerOutput, LayerStorage, NumeratorField, ResidentFractions, abort_misplaced,
};
use super::launch::{Buffer, WARP_SIZE};
use crate::device::{Arg, Device};

/// Number of rounds that one Gram matrix answers.
pub(super) const GRAM_ROUNDS: usize = 3;
/// Number of nodes in a group. This and the next three constants must match `gram.cuh`.
pub(super) const GROUP_NODES: usize = 1 << GRAM_ROUNDS;
pub(super) const GRAM_ENTRIES: usize = GROUP_NODES * GROUP_NODES;
const GRAM_THREADS: u32 = 128;
/// Minimum and maximum log2 of the number of groups that a warp sums, unless a tile has fewer.
const CHUNK_LOGS: (usize, usize) = (4, 9);
/// log2 of the number of fractions in a group.
pub(super) const GROUP_LOG: usize = GRAM_ROUNDS + 1;
/// Number of threads beyond which a thread binds several groups, to share the cost of its weights.
const BINDING_THREADS: u64 = 1 << 17;

/// The inputs of the kernels that compute a Gram matrix, apart from the fractions. These may be a
/// part of the layer: their group j is then group `offset + tiles(first + j)`.
#[derive(Clone, Copy)]
pub(super) struct GramPass {
    /// The `vars` coordinates of the variables that number the layer's groups.
    pub(super) point: Arg,
    vars: usize,
    pub(super) mu: Arg,
    totals: Arg,
    /// The `TileMap` of `logup.cu`, in groups.
    tiles: [Arg; 2],
    first: usize,
    offset: usize,
    /// log2 of the length of the runs of groups that are adjacent in the layer too.
    run_log: usize,
}

impl GramPass {
    pub(super) const fn new(point: Arg, vars: usize, mu: Arg, totals: Arg) -> Self {
        Self {
            point,
            vars,
            mu,
            totals,
            tiles: LayerOutput::NONE.tiles,
            first: 0,
            offset: 0,
            run_log: vars,
        }
    }

    /// Returns the pass over the tiles at `positions`, which have `2^tile_log` fractions each. They
    /// are numbered from the first group of this pass.
    pub(super) fn in_tiles(self, positions: Arg, tile_log: usize) -> Self {
        Self {
            tiles: [positions, Arg::U32((tile_log - GROUP_LOG) as u32)],
            first: 0,
            offset: self.first,
            run_log: self.run_log.min(tile_log - GROUP_LOG),
            ..self
        }
    }

    /// Returns the pass over part number `index`, where each has `2^part_log` fractions.
    pub(super) fn in_part(self, index: usize, part_log: usize) -> Self {
        Self {
            first: index << (part_log - GROUP_LOG),
            run_log: self.run_log.min(part_log - GROUP_LOG),
            ..self
        }
    }

    /// Returns log2 of the number of groups in a warp's chunk. Weighting a chunk's sums costs as much
    /// as 16 groups, and a GPU needs thousands of warps, so both numbers grow with the layer.
    pub(super) fn chunk_log(&self, groups: usize) -> usize {
        let balanced = (groups.ilog2() as usize).saturating_sub(5) / 2;
        balanced.clamp(CHUNK_LOGS.0, CHUNK_LOGS.1).min(self.run_log)
    }
}

impl<D: Device> CudaBackend<D> {
    /// Adds the Gram matrix of a layer on this GPU to the totals, less `mu` in every entry.
    pub(super) fn launch_gram(&self, fractions: &Fractions<D>, pass: GramPass) {
        match &fractions.0 {
            LayerStorage::Resident(layer) => self.launch_resident_gram(layer, pass),
            LayerStorage::Split(layer) => self.launch_run_gram(&layer.run, layer.level, pass),
            LayerStorage::Indexed(layer) => self.launch_affine_gram(layer, None, pass),
            LayerStorage::Streamed(layer) => self.launch_streamed_gram(layer, pass),
            LayerStorage::Sharded(_) => abort_misplaced("a Gram matrix"),
        }
    }

    pub(super) fn launch_resident_gram(&self, layer: &ResidentFractions<D>, pass: GramPass) {
        let kernel = match layer.field {
            NumeratorField::Base => "gkr_sums_base",
            NumeratorField::Ext => "gkr_sums_ext",
        };
        self.launch_over_chunks(kernel, &layer.args(), group_count(layer.stored_len), pass);
    }

    /// Launches a kernel that computes a Gram matrix. `layer` are its first arguments.
    pub(super) fn launch_over_chunks(
        &self,
        kernel: &'static str,
        layer: &[Arg],
        groups: usize,
        pass: GramPass,
    ) {
        let chunk_log = pass.chunk_log(groups);
        let chunks = groups.div_ceil(1 << chunk_log);
        let number = |number: usize| Arg::U32(number as u32);
        let mut args = [layer, &[pass.point]].concat();
        args.extend([pass.vars, chunk_log, chunks].map(number));
        args.extend(pass.tiles);
        args.extend([
            number(pass.first),
            number(pass.offset),
            pass.mu,
            pass.totals,
        ]);
        let blocks = (chunks as u64).div_ceil((GRAM_THREADS / WARP_SIZE).into());
        self.launch_grid(kernel, blocks, GRAM_THREADS, 0, &args);
    }

    /// Binds three variables of a layer on this GPU. `corners` holds the eq weights of a group's nodes
    /// at their challenges.
    pub(super) fn bind_groups(
        &self,
        fractions: &Fractions<D>,
        corners: &Buffer<D>,
    ) -> Fractions<D> {
        let stored = |stored_len, log_size: usize, launch: &dyn Fn(LayerOutput)| {
            let field = NumeratorField::Ext;
            let bound = self.empty_fractions(field, bound_len(stored_len), log_size - GRAM_ROUNDS);
            launch(bound.output(0));
            bound.into()
        };
        match &fractions.0 {
            LayerStorage::Resident(layer) => stored(layer.stored_len, layer.log_size, &|output| {
                self.launch_binding(layer, corners, output);
            }),
            LayerStorage::Split(layer) => stored(layer.stored_len(), layer.log_size(), &|output| {
                self.launch_run_binding(&layer.run, layer.level, corners, output);
            }),
            LayerStorage::Indexed(layer) => stored(layer.stored_len, layer.log_size, &|output| {
                self.launch_affine_binding(layer, None, corners, output);
            }),
            LayerStorage::Streamed(layer) => self.bind_streamed(layer, corners),
            LayerStorage::Sharded(_) => abort_misplaced("binding"),
        }
    }

    /// Writes the fractions that remain when three variables are bound.
    pub(super) fn launch_binding(
        &self,
        layer: &ResidentFractions<D>,
        corners: &Buffer<D>,
        output: LayerOutput,
    ) {
        let kernel = match layer.field {
            NumeratorField::Base => "gkr_bind_base",
            NumeratorField::Ext => "gkr_bind_ext",
        };
        let groups = group_count(layer.stored_len);
        self.launch_over_groups(kernel, &layer.args(), groups, corners, output);
    }

    /// Launches a kernel that binds three variables. `layer` are its first arguments.
    pub(super) fn launch_over_groups(
        &self,
        kernel: &'static str,
        layer: &[Arg],
        groups: usize,
        corners: &Buffer<D>,
        output: LayerOutput,
    ) {
        let groups = groups as u64;
        let own = [corners.arg(), Arg::U64(groups)];
        let args = [layer, &own, &output.args(), &output.tiles].concat();
        // At most four threads can share a group.
        self.launch_over(kernel, BINDING_THREADS.clamp(groups / 2, 4 * groups), &args);
    }
}

/// Returns the number of groups that have one of the first `stored_len` fractions.
pub(super) const fn group_count(stored_len: usize) -> usize {
    stored_len.div_ceil(1 << GROUP_LOG)
}

/// Returns the number of stored fractions after binding three variables: two for each group.
pub(super) const fn bound_len(stored_len: usize) -> usize {
    2 * group_count(stored_len)
}

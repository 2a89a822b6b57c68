//! Reads the lowest layers of a tree from leaves `1 / (c + w x)`, of which only the base field element
//! `x` is stored. A fraction of such a layer is affine in a few *features* of its leaves, so the
//! [Gram matrix](super::gram) needs no product of two extension elements.

use super::CudaBackend;
use super::fractions::LayerOutput;
use super::gram::{GRAM_ROUNDS, GramPass, group_count};
use super::launch::{Buffer, EXT_BYTES, Ext};
use crate::device::{Arg, Device};

/// Minimum number of groups in a table of weights: the most that `affine_layers.cu` reads in one step.
const MIN_WEIGHTED_GROUPS: usize = 32;

/// The features of a fraction. Each variant's value is their number.
#[derive(Clone, Copy)]
pub(super) enum Features {
    /// The value of one leaf.
    Leaf = 1,
    /// The sum and the product of two leaves.
    Pair = 2,
    /// Two leaves and their product, for a sum in which they have different weights.
    WeightedPair = 3,
    /// The elementary symmetric polynomials of four leaves.
    Quad = 4,
}

impl Features {
    /// Returns the kernels that compute a Gram matrix, and that bind variables.
    const fn kernels(self) -> [&'static str; 2] {
        match self {
            Self::Leaf => ["affine_sums_leaves", "affine_bind_leaves"],
            Self::Pair => ["affine_sums_pairs", "affine_bind_pairs"],
            Self::WeightedPair => ["affine_sums_weighted", "affine_bind_weighted"],
            Self::Quad => ["affine_sums_quads", "affine_bind_quads"],
        }
    }
}

/// The values `x` of a layer's leaves.
pub(super) enum LeafValues<D: Device> {
    /// Tiles that lie end to end, with a `RangeTile` for each.
    Tiles { values: Buffer<D>, tiles: Buffer<D> },
    /// One column for each tile. All belong to one table.
    Columns {
        addresses: Buffer<D>,
        /// The memory to which `addresses` points.
        _columns: Vec<Buffer<D>>,
    },
}

/// Whole tiles of a layer, of which only the leaves are stored.
pub(super) struct AffineLayer<D: Device> {
    pub(super) features: Features,
    pub(super) leaves: LeafValues<D>,
    /// Each table's `FractionForm`, for an even and for an odd fraction.
    pub(super) forms: Ext<D>,
    /// log2 of the number of fractions in a tile.
    pub(super) tile_log: usize,
    /// Number of fractions in the tiles, and log2 of that in the whole layer.
    pub(super) stored_len: usize,
    pub(super) log_size: usize,
}

impl<D: Device> AffineLayer<D> {
    /// Returns a kernel's first arguments, the last of which is `coefficients`.
    fn args(&self, coefficients: &Buffer<D>) -> [Arg; 3] {
        match &self.leaves {
            LeafValues::Tiles { values, tiles } => [values.arg(), tiles.arg(), coefficients.arg()],
            LeafValues::Columns { addresses, .. } => {
                [addresses.arg(), Arg::Address(0), coefficients.arg()]
            }
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Like [`Self::launch_gram`]. Without `positions`, the tiles are the first of their layer.
    pub(super) fn launch_affine_gram(
        &self,
        layer: &AffineLayer<D>,
        positions: Option<&Buffer<D>>,
        pass: GramPass,
    ) {
        let positions = positions.map_or(Arg::Address(0), Buffer::arg);
        let pass = pass.in_tiles(positions, layer.tile_log);
        let groups = group_count(layer.stored_len);
        let chunk_log = pass.chunk_log(groups);
        let weighted_groups = MIN_WEIGHTED_GROUPS.max(1 << chunk_log);
        // A table has a numerator and a denominator for each of the two children.
        let form_len = layer.features as usize + 1;
        let count = layer.forms.len / (4 * form_len) * weighted_groups * form_len * form_len;
        let weights = self.buffer(EXT_BYTES * count);
        let args = [
            layer.forms.data.arg(),
            Arg::U32(layer.features as u32),
            Arg::U32(weighted_groups as u32),
            pass.point,
            Arg::U32(chunk_log as u32),
            pass.mu,
            Arg::U32(count as u32),
            weights.arg(),
        ];
        self.launch_for_each("affine_weights", count, &args);
        let [kernel, _] = layer.features.kernels();
        self.launch_over_chunks(kernel, &layer.args(&weights), groups, pass);
    }

    /// Like [`Self::launch_binding`], with `positions` as in [`Self::launch_affine_gram`].
    pub(super) fn launch_affine_binding(
        &self,
        layer: &AffineLayer<D>,
        positions: Option<&Buffer<D>>,
        corners: &Buffer<D>,
        output: LayerOutput,
    ) {
        let positions = positions.map_or(Arg::Address(0), Buffer::arg);
        let tile_log = Arg::U32((layer.tile_log - GRAM_ROUNDS) as u32);
        let output = LayerOutput {
            tiles: [positions, tile_log],
            ..output
        };
        let [_, kernel] = layer.features.kernels();
        let groups = group_count(layer.stored_len);
        self.launch_over_groups(
            kernel,
            &layer.args(&layer.forms.data),
            groups,
            corners,
            output,
        );
    }
}

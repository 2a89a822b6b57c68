//! Encodes and decodes the opened Merkle trees of oracles (committed matrices) and fold layers:
//! first the symbols of every opened leaf, each leaf starting in a new felt, then the nodes of the
//! multiproof.

use super::super::felts::{Felts, SYMBOLS};
use super::super::{Felt, ReadError};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_protocol::verifier::opening::{OpeningParams, ReducedOracle, STEP, TreeOpening};

/// Counts that determine the encoded length of an opened tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeShape {
    /// Number of opened leaves.
    pub leaves: usize,
    /// Number of base-field elements in a leaf.
    pub symbols: usize,
    /// Number of nodes in the multiproof.
    pub nodes: usize,
}

impl TreeShape {
    pub(crate) fn new(depth: u32, leaves: &[usize], symbols: usize) -> Self {
        Self {
            leaves: leaves.len(),
            symbols,
            nodes: proof_nodes(depth, leaves).len(),
        }
    }

    /// Returns the number of felts that the opened tree occupies.
    #[must_use]
    pub fn felts(&self) -> usize {
        self.leaves * SYMBOLS.felts(self.symbols) + self.nodes
    }
}

/// The data needed to decode an opening, whose calldata contains no lengths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenedShape {
    /// The model's opening parameters.
    pub params: OpeningParams,
    /// Merkle root and number of rows of every oracle, in order.
    pub oracles: Vec<(Digest, usize)>,
    /// The query positions, sorted and without duplicates.
    pub positions: Vec<usize>,
}

impl OpenedShape {
    /// Builds the shape from the query positions and the oracles' reduced claims, which remain once
    /// each oracle's rows are combined with one coefficient per row.
    #[must_use]
    pub fn new<'a>(
        params: OpeningParams,
        reduced: impl IntoIterator<Item = &'a ReducedOracle>,
        positions: Vec<usize>,
    ) -> Self {
        let oracles = reduced
            .into_iter()
            .map(|o| (o.root, o.residual.coefficients.len()))
            .collect();
        Self {
            params,
            oracles,
            positions,
        }
    }

    /// Returns the index of the first oracle with the same root and number of rows as `oracle`. One
    /// opened tree serves both.
    #[must_use]
    pub(crate) fn first_with_same_root(&self, oracle: usize) -> usize {
        let wanted = self.oracles.get(oracle);
        self.oracles
            .iter()
            .position(|other| Some(other) == wanted)
            .unwrap_or(oracle)
    }

    /// Returns the shape of every oracle's opened tree.
    #[must_use]
    pub fn oracle_trees(&self) -> Vec<TreeShape> {
        self.oracles
            .iter()
            .map(|(_, rows)| TreeShape::new(self.params.log_n(), &self.positions, *rows))
            .collect()
    }

    /// Returns the shape of every fold layer's opened tree. `STEP` folds lie between two layers, so
    /// a leaf holds `2^STEP` extension-field elements, of four symbols each.
    #[must_use]
    pub fn layer_trees(&self) -> Vec<TreeShape> {
        let mut leaves = self.positions.clone();
        let layer = |layer: u32| {
            leaves.iter_mut().for_each(|p| *p >>= STEP);
            leaves.dedup();
            TreeShape::new(self.params.layer_depth(layer), &leaves, 4 << STEP)
        };
        (0..self.params.layers()).map(layer).collect()
    }
}

fn write_tree(shape: &TreeShape, symbols: &[M31], nodes: &[[u8; 32]]) -> Vec<Felt> {
    let mut out = Vec::new();
    for leaf in symbols.chunks(shape.symbols.max(1)) {
        let numbers: Vec<u64> = leaf.iter().map(|s| s.0.into()).collect();
        SYMBOLS.put(&numbers, &mut out);
    }
    out.extend(nodes.iter().map(Felt::from_bytes_be));
    out
}

fn read_tree(shape: &TreeShape, felts: &[Felt]) -> Result<TreeOpening<M31>, ReadError> {
    let mut reader = Felts::new(felts);
    let mut symbols = Vec::new();
    for _ in 0..shape.leaves {
        symbols.extend(reader.symbols(shape.symbols)?);
    }
    let nodes = reader
        .take(shape.nodes)?
        .iter()
        .map(Felt::to_bytes_be)
        .collect();
    reader.finish()?;
    Ok(TreeOpening { symbols, nodes })
}

/// Encodes an oracle's opened tree.
#[must_use]
pub(crate) fn write_oracle(shape: &TreeShape, opening: &TreeOpening<M31>) -> Vec<Felt> {
    write_tree(shape, &opening.symbols, &opening.nodes)
}

/// Decodes an oracle's opened tree.
///
/// # Errors
/// [`ReadError`] if the felts have the wrong length or are not canonical.
pub(crate) fn read_oracle(
    shape: &TreeShape,
    felts: &[Felt],
) -> Result<TreeOpening<M31>, ReadError> {
    read_tree(shape, felts)
}

/// Encodes the opened tree of a fold layer (a codeword committed during BaseFold).
#[must_use]
pub(crate) fn write_layer(shape: &TreeShape, opening: &TreeOpening<QM31>) -> Vec<Felt> {
    let symbols: Vec<M31> = opening
        .symbols
        .iter()
        .flat_map(|v| v.to_m31_array())
        .collect();
    write_tree(shape, &symbols, &opening.nodes)
}

/// Decodes the opened tree of a fold layer.
///
/// # Errors
/// [`ReadError`] if the felts have the wrong length or are not canonical.
pub(crate) fn read_layer(
    shape: &TreeShape,
    felts: &[Felt],
) -> Result<TreeOpening<QM31>, ReadError> {
    let TreeOpening { symbols, nodes } = read_tree(shape, felts)?;
    let symbols = symbols
        .as_chunks::<4>()
        .0
        .iter()
        .map(|c| QM31::from_m31_array(*c))
        .collect();
    Ok(TreeOpening { symbols, nodes })
}

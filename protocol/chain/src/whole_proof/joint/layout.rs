//! Assigns the oracles of a proof with joint trees to their trees, and converts its opening to
//! calldata and back.
//!
//! In calldata, a joint tree looks like the tree of one oracle that has the rows of all its
//! oracles. Only the hashing of a leaf differs.

use crate::calldata::{
    JointShape, OpenedShape, OpeningData, TreeShape, read_head, read_layer, read_oracle,
    write_head, write_layer, write_oracle,
};
use crate::felts::Felts;
use crate::{Program, ReadError};
use obelysk_protocol::field::M31;
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningParams, TreeOpening};

const TREE_COUNT_ERROR: ReadError = ReadError::Shape {
    what: "number of trees",
};

/// A Merkle tree and the oracles that it commits to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OracleTree {
    /// The number of rows of each part of a leaf, one per oracle. An ordinary tree has no parts,
    /// and all its oracles are the same matrix.
    pub part_rows: Vec<usize>,
    /// The index of each oracle among all oracles of the opening.
    pub oracles: Vec<usize>,
    /// The number of rows of each oracle.
    pub rows: Vec<usize>,
}

impl OracleTree {
    /// Returns the number of rows of each distinct matrix in the tree.
    fn matrix_rows(&self) -> &[usize] {
        if self.part_rows.is_empty() {
            &self.rows[..self.rows.len().min(1)]
        } else {
            &self.part_rows
        }
    }

    /// Returns the number of symbols in a leaf.
    pub fn width(&self) -> usize {
        self.matrix_rows().iter().sum()
    }

    /// Returns the symbols of the tree's `leaves` opened leaves, leaf after leaf.
    pub fn symbols(&self, proof: &CombinedProof, leaves: usize) -> Result<Vec<M31>, ReadError> {
        let mut out = Vec::new();
        for leaf in 0..leaves {
            for (&oracle, &rows) in self.oracles.iter().zip(self.matrix_rows()) {
                let opening = proof.oracles.get(oracle);
                let symbols = opening.and_then(|o| o.symbols.get(leaf * rows..(leaf + 1) * rows));
                out.extend(symbols.ok_or(ReadError::Shape {
                    what: "opened symbols",
                })?);
            }
        }
        Ok(out)
    }

    /// Distributes an opened tree to the openings of its oracles. The first gets the multiproof.
    fn distribute(&self, opened: TreeOpening<M31>, openings: &mut [TreeOpening<M31>]) {
        for mut leaf in opened.symbols.chunks_exact(self.width().max(1)) {
            for (&oracle, &rows) in self.oracles.iter().zip(self.matrix_rows()) {
                let (own, rest) = leaf.split_at(rows);
                openings[oracle].symbols.extend(own);
                leaf = rest;
            }
        }
        if let Some(&first) = self.oracles.first() {
            openings[first].nodes = opened.nodes;
        }
    }
}

/// The trees of a proof with joint trees, in the order in which the contract opens them: weights,
/// function tables, values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JointLayout {
    pub(crate) params: OpeningParams,
    pub(crate) trees: Vec<OracleTree>,
}

impl JointLayout {
    /// Derives the trees from the programs of all segments of a layer group.
    #[must_use]
    pub fn new(params: OpeningParams, programs: &[Program]) -> Self {
        let mut trees = <[OracleTree; 3]>::default();
        let mut oracle = 0;
        for program in programs {
            let (weights, tables, values) = program.oracle_rows(params.h as usize);
            for (tree, rows) in trees.iter_mut().zip([weights, tables, Some(values)]) {
                if let Some(rows) = rows {
                    tree.oracles.push(oracle);
                    tree.rows.push(rows);
                    oracle += 1;
                }
            }
        }
        let [weights, _tables, values] = &mut trees;
        weights.part_rows.clone_from(&weights.rows);
        values.part_rows.clone_from(&values.rows);
        let trees = trees.into_iter().filter(|tree| !tree.oracles.is_empty());
        Self {
            params,
            trees: trees.collect(),
        }
    }

    /// Returns the number of oracles in all trees.
    pub(super) fn oracle_count(&self) -> usize {
        self.trees.iter().map(|tree| tree.oracles.len()).sum()
    }

    /// Returns the shape of a tree that is opened at these positions.
    pub(super) fn tree_shape(&self, tree: &OracleTree, positions: &[usize]) -> TreeShape {
        TreeShape::new(self.params.log_n(), positions, tree.width())
    }

    /// Returns the shape of every fold layer's opened tree.
    pub(super) fn layer_shapes(&self, positions: &[usize]) -> Vec<TreeShape> {
        let shape = OpenedShape {
            params: self.params,
            oracles: Vec::new(),
            positions: positions.to_vec(),
        };
        shape.layer_trees()
    }

    /// Encodes an opening at these ascending positions as a head and one part for each tree.
    ///
    /// # Errors
    /// [`ReadError`] if the opening does not have this layout: the calldata would not decode to the
    /// same opening.
    pub fn write_opening(
        &self,
        positions: &[usize],
        proof: &CombinedProof,
    ) -> Result<OpeningData, ReadError> {
        let mut out = OpeningData::default();
        write_head(proof, &mut out.head);
        for tree in &self.trees {
            let first = tree.oracles.first().and_then(|&i| proof.oracles.get(i));
            let opened = TreeOpening {
                symbols: tree.symbols(proof, positions.len())?,
                nodes: first.ok_or(TREE_COUNT_ERROR)?.nodes.clone(),
            };
            out.trees
                .push(write_oracle(&self.tree_shape(tree, positions), &opened));
        }
        for (shape, layer) in self.layer_shapes(positions).iter().zip(&proof.layers) {
            out.trees.push(write_layer(shape, layer));
        }
        if self.read_opening(positions, &out)? == *proof {
            Ok(out)
        } else {
            Err(ReadError::Shape {
                what: "lengths in an opening",
            })
        }
    }

    /// Decodes an opening at these ascending positions.
    ///
    /// # Errors
    /// [`ReadError`] unless the felts are the output of [`Self::write_opening`] for some opening.
    pub fn read_opening(
        &self,
        positions: &[usize],
        data: &OpeningData,
    ) -> Result<CombinedProof, ReadError> {
        let layer_shapes = self.layer_shapes(positions);
        if data.trees.len() != self.trees.len() + layer_shapes.len() {
            return Err(TREE_COUNT_ERROR);
        }
        let shape = JointShape {
            params: self.params,
            oracles: self.oracle_count(),
        };
        let mut reader = Felts::new(&data.head);
        let mut proof = read_head(&mut reader, &shape)?;
        reader.finish()?;
        proof.oracles = vec![TreeOpening::default(); shape.oracles];
        let (tree_felts, layer_felts) = data.trees.split_at(self.trees.len());
        for (tree, felts) in self.trees.iter().zip(tree_felts) {
            let opened = read_oracle(&self.tree_shape(tree, positions), felts)?;
            tree.distribute(opened, &mut proof.oracles);
        }
        for (shape, felts) in layer_shapes.iter().zip(layer_felts) {
            proof.layers.push(read_layer(shape, felts)?);
        }
        Ok(proof)
    }
}

//! Splits the opening of the Merkle tree of one oracle (a committed matrix) across several contract
//! calls, and reassembles it.
//!
//! Each call opens a *run* of consecutive query positions with its own multiproof against the same
//! root. Splitting loses nothing: together the runs contain everything in the tree's single
//! multiproof, and only data that is authenticated by the root.

use super::super::felts::Felts;
use super::super::{Felt, ReadError};
use super::tree::{OpenedShape, TreeShape, read_oracle, write_oracle};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::joint::part;
use obelysk_protocol::verifier::merkle::{proof_nodes, verify_and_visit};
use obelysk_protocol::verifier::opening::{OpeningParams, TreeOpening};
use std::collections::BTreeMap;
use std::ops::Range;

/// An oracle's opened Merkle tree, from which the opening of any run of query positions can be
/// written.
#[derive(Clone, Debug)]
pub(crate) struct SplittableTree<'a> {
    positions: &'a [usize],
    params: &'a OpeningParams,
    depth: u32,
    root: Digest,
    /// Number of rows of the oracle, which is the number of symbols in a leaf.
    rows: usize,
    /// For a joint tree, the number of rows of each of its oracles. Otherwise empty.
    part_rows: Vec<usize>,
    /// Symbols of the positions read so far, leaf after leaf.
    symbols: Vec<M31>,
    /// Every node that was sent or computed, keyed by level and index.
    nodes: BTreeMap<(u32, usize), Digest>,
}

impl<'a> SplittableTree<'a> {
    /// Rebuilds the tree from its runs, given in order as (number of positions, felts). An unsplit
    /// tree is a single run.
    ///
    /// # Errors
    /// [`ReadError`] unless the runs cover all query positions and every multiproof verifies
    /// against the oracle's root.
    pub(crate) fn read<'r>(
        shape: &'a OpenedShape,
        oracle: usize,
        runs: impl IntoIterator<Item = (usize, &'r [Felt])>,
    ) -> Result<Self, ReadError> {
        let (root, rows) = *shape
            .oracles
            .get(oracle)
            .ok_or(ReadError::Shape { what: "trees" })?;
        Self::read_parts(shape, root, rows, Vec::new(), runs)
    }

    /// Like [`Self::read`], for a tree with this root and `rows` symbols in a leaf. It is a joint
    /// tree unless `part_rows` is empty.
    pub(crate) fn read_parts<'r>(
        shape: &'a OpenedShape,
        root: Digest,
        rows: usize,
        part_rows: Vec<usize>,
        runs: impl IntoIterator<Item = (usize, &'r [Felt])>,
    ) -> Result<Self, ReadError> {
        let positions = shape.positions.as_slice();
        let depth = shape.params.log_n();
        let mut out = Self {
            positions,
            params: &shape.params,
            depth,
            root,
            rows,
            part_rows,
            symbols: Vec::new(),
            nodes: BTreeMap::new(),
        };
        let mut next = 0;
        for (count, felts) in runs {
            out.add_run(next..next + count, felts)?;
            next += count;
        }
        if next == positions.len() {
            Ok(out)
        } else {
            Err(ReadError::Shape {
                what: "positions of a tree",
            })
        }
    }

    /// Verifies one run against the root, and records its symbols and nodes.
    fn add_run(&mut self, run: Range<usize>, felts: &[Felt]) -> Result<(), ReadError> {
        let opening = read_oracle(&self.shape(run.clone())?, felts)?;
        let symbols: Vec<&[M31]> = opening.symbols.chunks(self.rows.max(1)).collect();
        let leaves: Vec<_> = self
            .positions_in(run)?
            .iter()
            .copied()
            .zip(symbols.iter().map(|leaf| self.leaf_digest(leaf)))
            .collect();
        let nodes = &mut self.nodes;
        let record_node = |level, index, digest| {
            nodes.insert((level, index), digest);
        };
        let invalid_proof = |_| ReadError::Shape {
            what: "a multiproof does not match its Merkle root",
        };
        verify_and_visit::<Poseidon252>(
            &self.root,
            self.depth,
            &leaves,
            &opening.nodes,
            record_node,
        )
        .map_err(invalid_proof)?;
        self.symbols.extend(&opening.symbols);
        Ok(())
    }

    fn leaf_digest(&self, mut symbols: &[M31]) -> Digest {
        if self.part_rows.is_empty() {
            return Poseidon252::leaf(symbols);
        }
        let mut parts = Vec::new();
        for &rows in &self.part_rows {
            let (own, rest) = symbols.split_at(rows.min(symbols.len()));
            parts.push(part::<Poseidon252>(self.params, own));
            symbols = rest;
        }
        Poseidon252::joint_leaf(&parts)
    }

    fn positions_in(&self, run: Range<usize>) -> Result<&'a [usize], ReadError> {
        self.positions.get(run).ok_or(ReadError::Shape {
            what: "positions of a tree",
        })
    }

    /// Returns the lengths of the opening of a run.
    ///
    /// # Errors
    /// [`ReadError`] if the run extends beyond the query positions.
    pub(crate) fn shape(&self, run: Range<usize>) -> Result<TreeShape, ReadError> {
        Ok(TreeShape::new(
            self.depth,
            self.positions_in(run)?,
            self.rows,
        ))
    }

    /// Encodes the opening of a run.
    ///
    /// # Errors
    /// As [`Self::shape`].
    pub(crate) fn write(&self, run: Range<usize>) -> Result<Vec<Felt>, ReadError> {
        let missing_error = ReadError::Shape {
            what: "positions of a tree",
        };
        let shape = self.shape(run.clone())?;
        let symbols = self
            .symbols
            .get(run.start * self.rows..run.end * self.rows)
            .ok_or(missing_error)?
            .to_vec();
        let node_positions = proof_nodes(self.depth, self.positions_in(run)?);
        let nodes = node_positions
            .iter()
            .map(|node_position| self.nodes.get(node_position).copied().ok_or(missing_error))
            .collect::<Result<_, _>>()?;
        Ok(write_oracle(&shape, &TreeOpening { symbols, nodes }))
    }

    /// Returns the length of the longest run from `start` that fits in `felts` felts. The run never
    /// includes the tree's last position.
    #[must_use]
    pub(crate) fn longest_run(&self, start: usize, felts: usize) -> usize {
        let fits = |count: &usize| {
            self.shape(start..start + count)
                .is_ok_and(|shape| shape.felts() <= felts)
        };
        (1..self.positions.len().saturating_sub(start))
            .take_while(fits)
            .last()
            .unwrap_or(0)
    }
}

/// The contents of one `open_trees` call: the number of oracle trees and fold layers (codewords
/// committed during BaseFold) that it completes, the number of positions that it then opens in the
/// next tree, and the felts of both.
pub type OpenTreesCall<'a> = (usize, usize, &'a [Felt]);

/// Reassembles the complete felts of every oracle tree and fold layer of an opening from its
/// `open_trees` calls, given in order.
///
/// # Errors
/// [`ReadError`] if the calls omit anything, or if a tree is split into runs and one of them does
/// not verify against the root.
pub fn reassemble_trees(
    shape: &OpenedShape,
    calls: &[OpenTreesCall<'_>],
) -> Result<Vec<Vec<Felt>>, ReadError> {
    let oracles: Vec<usize> = (0..shape.oracles.len())
        .filter(|&i| shape.first_with_same_root(i) == i)
        .collect();
    let layers = shape.layer_trees();
    let position_count = shape.positions.len();
    let mut trees = Vec::new();
    let mut runs = Vec::new();
    let mut opened_count = 0;
    for (completed_trees, run_length, data) in calls {
        let mut reader = Felts::new(data);
        // `None` completes a tree or fold layer; `Some(n)` opens only its next `n` positions.
        for partial_length in std::iter::repeat_n(None, *completed_trees)
            .chain((*run_length > 0).then_some(Some(*run_length)))
        {
            // After the last oracle tree come the fold layers, which are never split.
            let Some(&oracle) = oracles.get(trees.len()) else {
                let layer = layers
                    .get(trees.len() - oracles.len())
                    .filter(|_| partial_length.is_none());
                trees.push(
                    reader
                        .take(
                            layer
                                .ok_or(ReadError::Shape {
                                    what: "number of trees",
                                })?
                                .felts(),
                        )?
                        .to_vec(),
                );
                continue;
            };
            let end = partial_length.map_or(position_count, |n| opened_count + n);
            let run_positions = shape
                .positions
                .get(opened_count..end)
                .ok_or(ReadError::Shape {
                    what: "positions of a tree",
                })?;
            let rows = shape.oracles.get(oracle).map_or(0, |o| o.1);
            runs.push((
                run_positions.len(),
                reader.take(TreeShape::new(shape.params.log_n(), run_positions, rows).felts())?,
            ));
            opened_count = end;
            if partial_length.is_none() {
                trees.push(match runs.as_slice() {
                    [(_, unsplit)] => unsplit.to_vec(),
                    _ => SplittableTree::read(shape, oracle, runs.iter().copied())?
                        .write(0..position_count)?,
                });
                runs = Vec::new();
                opened_count = 0;
            }
        }
        reader.finish()?;
    }
    if trees.len() == oracles.len() + layers.len() {
        Ok(trees)
    } else {
        Err(ReadError::Shape {
            what: "number of trees",
        })
    }
}

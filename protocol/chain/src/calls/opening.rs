//! Tracks the state that the query phase of an opening carries from one `open_trees` call to the
//! next. The phase opens the Merkle tree of each oracle (a committed matrix), and then that of each
//! fold layer (a codeword committed during BaseFold).
//!
//! The contract stores only a hash of this state, so every call must supply the state again. This
//! module combines and folds the opened symbols exactly as the contract does. Checking the symbols
//! against their Merkle roots is left to the contract.

use super::super::calldata::{OpenedShape, SplittableTree};
use super::super::felts::{HALVES, put_extension};
use super::super::interpret::RowTrace;
use super::super::joint::OracleTree;
use super::super::{Felt, ReadError};
use crate::whole_proof::session::OpeningTrace;
use obelysk_protocol::field::{QM31, ZERO, eq_vector};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::opening::{CombinedProof, STEP};
use std::collections::BTreeMap;
use std::ops::Range;

/// An oracle tree that has not been fully opened yet.
struct PendingTree {
    root: Digest,
    tree: OracleTree,
    /// For each oracle that shares this tree: its weight `eq(theta, oracle)`, where `theta` is the
    /// challenge that combines the oracles, and the challenges `beta` that combine its rows.
    oracle_challenges: Vec<(QM31, Vec<QM31>)>,
}

impl PendingTree {
    /// Returns the coefficient of each symbol of a leaf. Row `i` of oracle `o` has the coefficient
    /// `eq(theta, o) eq(beta_o, i)`, and those of oracles that are the same matrix are added.
    fn coefficients(&self) -> Vec<QM31> {
        let mut coefficients = vec![ZERO; self.tree.width()];
        let mut first = 0;
        let mut parts = self.tree.part_rows.iter();
        for ((theta, beta), &rows) in self.oracle_challenges.iter().zip(&self.tree.rows) {
            let own = coefficients.iter_mut().skip(first).take(rows);
            own.zip(eq_vector(beta))
                .for_each(|(sum, e)| *sum += *theta * e);
            first += parts.next().unwrap_or(&0);
        }
        coefficients
    }
}

/// The part of an opening that one `open_trees` call covers.
#[derive(Default)]
pub(crate) struct OpeningChunk {
    /// Number of oracle trees and fold layers that the call completes.
    pub completed_trees: usize,
    /// Number of positions that the call then opens in the next tree.
    pub run_length: usize,
    /// The felts of these trees and positions.
    pub data: Vec<Felt>,
}

/// The state of an opening during its last step, the query phase.
pub(crate) struct QueryState<'a> {
    proof: &'a CombinedProof,
    /// The unsplit felts of every remaining oracle tree and fold layer.
    remaining_felts: &'a [Vec<Felt>],
    /// If the next tree is partly opened: that tree, and the number of positions opened so far.
    partly_opened_tree: Option<(SplittableTree<'a>, usize)>,
    shape: &'a OpenedShape,
    /// The code's evaluation points, which folding needs.
    domain: CodeDomain,
    /// Index of the next fold layer to open.
    next_layer: usize,
    positions: Vec<usize>,
    /// The combined codeword at `positions`, as accumulated or folded so far.
    symbols: Vec<QM31>,
    /// The remaining oracle trees.
    trees: Vec<PendingTree>,
    /// The fold challenges that have not been used yet.
    fold_challenges: &'a [QM31],
}

impl<'a> QueryState<'a> {
    /// Returns the state of an opening of separate trees just after the query positions were drawn.
    pub fn new(trace: &'a OpeningTrace, rows: &'a [&'a RowTrace]) -> Result<Self, ReadError> {
        let mut trees = BTreeMap::<usize, OracleTree>::new();
        for (oracle, &(_, row_count)) in trace.shape.oracles.iter().enumerate() {
            let first = trace.shape.first_with_same_root(oracle);
            let tree = trees.entry(first).or_default();
            tree.oracles.push(oracle);
            tree.rows.push(row_count);
        }
        Self::with_trees(trace, rows, trees.into_values().collect())
    }

    /// Like [`Self::new`], for oracles that are committed in these trees.
    pub fn with_trees(
        trace: &'a OpeningTrace,
        rows: &[&RowTrace],
        trees: Vec<OracleTree>,
    ) -> Result<Self, ReadError> {
        let OpeningTrace {
            reading,
            shape,
            data,
            proof,
            ..
        } = trace;
        let shape_error = ReadError::Shape { what: "oracles" };
        if rows.len() != shape.oracles.len() || rows.is_empty() {
            return Err(shape_error);
        }
        let theta = eq_vector(&reading.theta);
        let pending = |tree: OracleTree| {
            let challenges = |&i: &usize| Some((*theta.get(i)?, rows.get(i)?.beta.clone()));
            Some(PendingTree {
                root: shape.oracles.get(*tree.oracles.first()?)?.0,
                oracle_challenges: tree.oracles.iter().map(challenges).collect::<Option<_>>()?,
                tree,
            })
        };
        let trees: Option<_> = trees.into_iter().map(pending).collect();
        Ok(Self {
            proof,
            remaining_felts: &data.trees,
            partly_opened_tree: None,
            shape,
            domain: CodeDomain::new(shape.params.log_n()),
            next_layer: 0,
            positions: shape.positions.clone(),
            symbols: vec![ZERO; shape.positions.len()],
            trees: trees.ok_or(shape_error)?,
            fold_challenges: &reading.alphas,
        })
    }

    /// Encodes the state as the contract hashes it: counts, positions, remaining roots, one stream
    /// of values, then every remaining tree.
    pub fn write(&self) -> Vec<Felt> {
        let mut out = Vec::new();
        let roots = self.proof.roots.get(self.next_layer..).unwrap_or(&[]);
        let values = [
            self.symbols.as_slice(),
            self.fold_challenges,
            &self.proof.message,
        ]
        .concat();
        let trees = self.trees.len();
        // `log_n` is log2 of the codeword length.
        let log_n = self.shape.params.log_n() as usize;
        put_u32s(
            &[
                log_n,
                self.next_layer,
                trees,
                self.positions.len(),
                roots.len(),
                self.fold_challenges.len(),
                values.len(),
            ],
            &mut out,
        );
        put_u32s(&self.positions, &mut out);
        out.extend(roots.iter().map(Felt::from_bytes_be));
        put_extension(&values, &mut out);
        // Only the first tree can be partly opened, so the count is 0 for all others.
        let mut opened_count = self.opened_positions();
        for tree in &self.trees {
            out.push(Felt::from_bytes_be(&tree.root));
            // A joint tree is marked by 0 rows, and then lists the rows of its oracles.
            let part_rows = &tree.tree.part_rows;
            put_u32s(
                &[
                    if part_rows.is_empty() {
                        tree.tree.width()
                    } else {
                        0
                    },
                    tree.oracle_challenges.len(),
                    std::mem::take(&mut opened_count),
                ],
                &mut out,
            );
            put_u32s(part_rows, &mut out);
            let challenges: Vec<QM31> = tree
                .oracle_challenges
                .iter()
                .flat_map(|(theta, beta)| std::iter::once(*theta).chain(beta.iter().copied()))
                .collect();
            put_extension(&challenges, &mut out);
        }
        out
    }

    /// Returns the number of oracle trees and fold layers that remain to be opened.
    pub fn remaining(&self) -> usize {
        self.trees.len() + self.proof.roots.len() - self.next_layer
    }

    /// Returns the number of positions of the next tree that are already open.
    fn opened_positions(&self) -> usize {
        self.partly_opened_tree
            .as_ref()
            .map_or(0, |(_, opened)| *opened)
    }

    /// Advances by as much as fits in `felts` felts. If nothing fits, advances by one whole tree or
    /// fold layer anyway.
    pub(crate) fn take_chunk(&mut self, felts: usize) -> Result<OpeningChunk, ReadError> {
        let mut chunk = OpeningChunk::default();
        while self.remaining() > 0 {
            let next = self.next_felts()?;
            let capacity = felts.saturating_sub(chunk.data.len());
            if next.len() > capacity {
                let longest =
                    |tree: &SplittableTree<'_>, opened| tree.longest_run(opened, capacity);
                chunk.run_length = self.take_run(longest, &mut chunk.data)?;
                if chunk.run_length > 0 || chunk.completed_trees > 0 {
                    break;
                }
            }
            chunk.data.extend(next);
            self.advance()?;
            chunk.completed_trees += 1;
        }
        Ok(chunk)
    }

    /// Advances by `steps` trees and fold layers, then by `run` positions, and returns their felts.
    pub fn take(&mut self, steps: usize, run: usize) -> Result<Vec<Felt>, ReadError> {
        let mut data = Vec::new();
        for _ in 0..steps {
            data.extend(self.next_felts()?);
            self.advance()?;
        }
        if run > 0 {
            self.take_run(|_, _| run, &mut data)?;
        }
        Ok(data)
    }

    /// Returns the felts of the unopened rest of the next tree, or of the next fold layer.
    fn next_felts(&self) -> Result<Vec<Felt>, ReadError> {
        match &self.partly_opened_tree {
            Some((tree, opened)) => tree.write(*opened..self.positions.len()),
            None => self
                .remaining_felts
                .first()
                .cloned()
                .ok_or(ReadError::Shape {
                    what: "number of trees",
                }),
        }
    }

    /// Opens a run of the next tree's positions, and returns its length. `length` chooses it, given
    /// the tree and the number of its positions that are already open.
    fn take_run(
        &mut self,
        length: impl FnOnce(&SplittableTree<'_>, usize) -> usize,
        out: &mut Vec<Felt>,
    ) -> Result<usize, ReadError> {
        let Some(pending) = self.trees.first() else {
            return Ok(0);
        };
        let (tree, opened) = match self.partly_opened_tree.take() {
            Some(partial) => partial,
            None => (
                SplittableTree::read_parts(
                    self.shape,
                    pending.root,
                    pending.tree.width(),
                    pending.tree.part_rows.clone(),
                    self.remaining_felts
                        .first()
                        .map(|f| (self.positions.len(), f.as_slice())),
                )?,
                0,
            ),
        };
        let end = opened + length(&tree, opened);
        if end > opened {
            out.extend(tree.write(opened..end)?);
            self.accumulate_tree(opened..end)?;
        }
        self.partly_opened_tree = (end > 0).then_some((tree, end));
        Ok(end - opened)
    }

    /// Consumes the rest of the next tree, or the next fold layer if no tree remains.
    fn advance(&mut self) -> Result<(), ReadError> {
        if self.trees.is_empty() {
            self.fold_layer()?;
        } else {
            self.accumulate_tree(self.opened_positions()..self.positions.len())?;
            self.trees.remove(0);
            self.partly_opened_tree = None;
        }
        self.remaining_felts = self.remaining_felts.get(1..).unwrap_or(&[]);
        Ok(())
    }

    /// Adds the next tree's contribution to the combined codeword at a run of positions.
    fn accumulate_tree(&mut self, run: Range<usize>) -> Result<(), ReadError> {
        let shape_error = ReadError::Shape { what: "trees" };
        let pending = self.trees.first().ok_or(shape_error)?;
        let coefficients = pending.coefficients();
        let symbols = pending.tree.symbols(self.proof, run.end)?;
        let leaves = symbols.chunks(coefficients.len().max(1)).skip(run.start);
        for (sum, leaf) in self
            .symbols
            .get_mut(run)
            .ok_or(shape_error)?
            .iter_mut()
            .zip(leaves)
        {
            *sum += leaf
                .iter()
                .zip(&coefficients)
                .fold(ZERO, |sum, (&x, &c)| sum + c * x);
        }
        Ok(())
    }

    /// Consumes the next fold layer: folds each opened block of `2^STEP` values into one symbol
    /// with the next `STEP` fold challenges.
    fn fold_layer(&mut self) -> Result<(), ReadError> {
        let shape_error = ReadError::Shape {
            what: "fold layers",
        };
        let step = STEP as usize;
        let block = 1 << STEP;
        let opened = self.proof.layers.get(self.next_layer).ok_or(shape_error)?;
        let (layer_challenges, remaining_challenges) = self
            .fold_challenges
            .split_at_checked(step)
            .ok_or(shape_error)?;
        self.positions.iter_mut().for_each(|p| *p >>= STEP);
        self.positions.dedup();
        if opened.symbols.len() != self.positions.len() * block {
            return Err(shape_error);
        }
        let round = self.next_layer as u32 * STEP;
        let folded = self.positions.iter().zip(opened.symbols.chunks(block));
        self.symbols = folded
            .map(|(&p, values)| self.domain.fold_block(round, p, values, layer_challenges))
            .collect();
        self.fold_challenges = remaining_challenges;
        self.next_layer += 1;
        Ok(())
    }
}

/// Appends numbers below 2^32, packed seven to a felt.
fn put_u32s(numbers: &[usize], out: &mut Vec<Felt>) {
    HALVES.put(&numbers.iter().map(|&n| n as u64).collect::<Vec<_>>(), out);
}

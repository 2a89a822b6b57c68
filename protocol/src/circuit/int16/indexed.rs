//! Chooses and lists the *indexed* scores of a link (`docs/specification/indexed-scores.md`).
//!
//! Such a score commits only to its index into the exponential table. Its two entries of that table
//! have no columns: products read them as claims that no relation ties to a column, and
//! `verifier::continued::histogram` proves those claims from the indices.

use super::super::continued::{PAGE_LOG, PAGE_TOKENS, Text};
use super::super::descriptor::{Int16Layer, Int16Model};
use super::super::input::TokenBlocks;
use super::super::segment::{Circuit, Coord, Eval, log2_ceil};
use super::softmax::{EXP_LOG, Mass, OVER_LOG};
use std::cmp::Reverse;

/// The index of a key that its query does not see. Both of its entries are 0.
pub const MASKED_INDEX: u32 = (1 << EXP_LOG) - 1;
/// The fewest indexed scores in a layer. They pay for the histogram's rows, and layers with so many
/// are never merged.
const MIN_SCORES: u64 = 1 << 21;
/// log2 of the fewest scores for each cell of a committed row. The histogram takes a whole row, with
/// a tree of its own.
const SCORES_PER_CELL_LOG: u8 = 3;
/// The least score shift, which limits a histogram to 2^24 rows.
const MIN_SHIFT: u8 = 5;
/// The fewest variables of an indexed block. Every block with a page has as many.
pub(super) const MIN_BLOCK_LOG: usize = PAGE_LOG;
/// log2 of the most scores in one tree of fractions, unless a block has more. It bounds the tree's
/// memory at 1 GiB.
pub const MAX_TREE_LOG: usize = 24;

/// Returns the fewest scores with which a layer of this model is indexed.
fn min_scores(model: &Int16Model) -> u64 {
    let row_log = model.row_log.saturating_add(SCORES_PER_CELL_LOG);
    MIN_SCORES.max(1u64.checked_shl(row_log.into()).unwrap_or(u64::MAX))
}

/// Returns the scores of a layer without a window, in `rows` own rows after `inherited` ones.
#[must_use]
pub fn score_count(model: &Int16Model, inherited: usize, rows: usize) -> u64 {
    let blocks = TokenBlocks::blocks(rows);
    let own = blocks.rows() as u64;
    // A block of queries meets the blocks up to itself, and every inherited page.
    let own_keys = (own + (1 << blocks.log)) / 2;
    u64::from(model.heads) * own * (own_keys + inherited.next_multiple_of(PAGE_TOKENS) as u64)
}

/// Returns whether a text is a link whose layers have enough scores, unless a window hides them.
pub(crate) fn has_enough_scores(model: &Int16Model, text: Text<'_>) -> bool {
    let scores = || score_count(model, text.inherited(), text.input.tokens());
    text.prefix.is_some() && scores() >= min_scores(model)
}

/// Returns a number of scores from which every layer with attention is indexed, if there is one.
pub(crate) fn all_indexed_from(model: &Int16Model) -> Option<u64> {
    let scores = min_scores(model);
    let mut layers = model.layers.iter();
    let are_all = layers.all(|layer| !layer.has_attention() || is_indexed(model, layer, scores));
    are_all.then_some(scores)
}

/// Returns whether a layer of such a link is indexed, if it has this many scores.
pub(super) fn is_indexed(model: &Int16Model, layer: &Int16Layer, scores: u64) -> bool {
    layer.score_shift >= MIN_SHIFT && scores >= min_scores(model)
}

/// Returns the most bits of an index. They admit the same distances as the overflow table does.
pub(super) const fn max_index_log(shift: u8) -> usize {
    EXP_LOG + OVER_LOG - shift as usize
}

/// The indexed scores of a layer's circuit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexedScores {
    /// The mass of the exponential table.
    pub mass: Mass,
    /// The most bits of an index.
    pub max_index_log: usize,
    /// The blocks, with the largest first. There is at least one tree.
    pub trees: Vec<ScoreTree>,
}

/// Blocks of one size that share a tree of fractions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScoreTree {
    /// The point of all claims on these blocks.
    pub point: Vec<Coord>,
    /// The blocks, in the order of the circuit.
    pub blocks: Vec<IndexedBlock>,
}

/// The scores of a block of queries and a block of keys, in one block of heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexedBlock {
    /// The column of the indices.
    pub column: u32,
    /// The claims on `E(index)` and on `E(index - 1)`.
    pub claims: [usize; 2],
}

impl ScoreTree {
    /// Returns the number of variables that select a block.
    #[must_use]
    pub fn blocks_log(&self) -> usize {
        log2_ceil(self.blocks.len())
    }

    /// Returns log2 of the number of leaves, with padding.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.point.len() + self.blocks_log()
    }
}

impl IndexedScores {
    /// Returns the indexed scores of a span's circuit, if it has any. They are found as the claims
    /// that no relation ties to a column, so that none of those can go unproved.
    ///
    /// # Errors
    /// A description of the problem, unless those claims are pairs in the circuit of one layer.
    pub fn of_span(
        model: &Int16Model,
        span: &std::ops::Range<usize>,
        circuit: &Circuit,
    ) -> Result<Option<Self>, &'static str> {
        let untied = circuit.untied_claims();
        if untied.is_empty() {
            return Ok(None);
        }
        // A link has no passes, so segment i + 1 is layer i.
        let layer = (span.start.checked_sub(1))
            .filter(|_| span.len() == 1)
            .and_then(|layer| model.layers.get(layer))
            .ok_or("a span with indexed scores is not one layer")?;
        let block = |pair: &[usize]| {
            let &[weight, previous] = pair else {
                return None;
            };
            let eval: &Eval = &circuit.claims[weight];
            let (&[column], []) = (&eval.blocks[..], &eval.hi[..]) else {
                return None;
            };
            let claims = [weight, previous];
            (*eval == circuit.claims[previous])
                .then_some((&eval.lo, IndexedBlock { column, claims }))
        };
        let blocks: Option<Vec<_>> = untied.chunks(2).map(block).collect();
        let mut blocks = blocks.ok_or("the claims on indexed scores are not pairs")?;
        blocks.sort_by_key(|(point, _)| Reverse(point.len()));
        // A tree has only blocks of one size. Smaller ones beside them would be told apart by
        // coordinates of their claims' point, which a prover knows before it sends those claims.
        let mut trees = Vec::new();
        for same_point in blocks.chunk_by(|a, b| a.0 == b.0) {
            let point = same_point[0].0;
            let max_blocks = 1 << MAX_TREE_LOG.saturating_sub(point.len());
            trees.extend(same_point.chunks(max_blocks).map(|blocks| ScoreTree {
                point: point.clone(),
                blocks: blocks.iter().map(|&(_, block)| block).collect(),
            }));
        }
        Ok(Some(Self {
            mass: Mass::of_attention(&layer.features),
            max_index_log: max_index_log(layer.score_shift),
            trees,
        }))
    }

    /// Returns the number of scores, masked ones included.
    #[must_use]
    pub fn count(&self) -> u64 {
        let of_tree = |tree: &ScoreTree| (tree.blocks.len() as u64) << tree.point.len();
        self.trees.iter().map(of_tree).sum()
    }
}

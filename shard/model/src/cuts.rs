//! Chooses where a continued proof is cut into links, so that each link fits a machine's memory.
//! The cuts change no token and no checkpoint.

use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::continued::{Answer, PAGE_TOKENS};
use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Model, MAX_TOKENS};
use obelysk_protocol::circuit::int16::{delta, indexed};
use obelysk_protocol::circuit::lists::MAX_OUTPUT_VALUES;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::continued::{MAX_LINKS, check_model};
use obelysk_protocol::verifier::registered::Registered;
use std::ops::Range;

/// Links are shortened in steps of the smallest token block, and never below one.
const ROW_STEP: usize = 64;
/// The peak bytes for an attention score: its cells, its sum and its part of the LogUp tree.
const SCORE_BYTES: u64 = 70;
/// The same for an indexed score, beyond those that fill one of their own trees.
const INDEXED_SCORE_BYTES: u64 = 24;
/// The same for one row and one channel of the stream, the queries or the feed-forward block.
const CHANNEL_BYTES: u64 = 100;
/// The same for one row and one logit of the head.
const LOGIT_BYTES: u64 = 32;
/// The same for a key or value, which is a column, a committed row and part of two oracles.
const STATE_BYTES: u64 = 24;
/// The same for the coarse column of a value in fine attention, with its two lookups.
const COARSE_VALUE_BYTES: u64 = 56;
/// The same for one row and one channel of a delta slice's queries, keys or values, for its convolution.
const CONVOLVED_BYTES: u64 = 350;
/// The same for one row and one channel of its values, for the recurrence and the output gate.
const RECURRENT_BYTES: u64 = 1000;
/// The same for a pair of rows in one chunk and value head.
const PAIR_BYTES: u64 = 450;
/// The same for an entry of a head's recurrent state, in one chunk or slot.
const ENTRY_BYTES: u64 = 250;
/// The most slots of one link that have columns.
const MAX_SLOTS: u64 = 3;
/// The most scores or logits in one segment, whose lookups must stay fewer than p.
const MAX_CELLS: u64 = 1 << 29;

/// The limits on one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkLimits {
    /// The memory for the values of one segment while it is proved, without weights and caches.
    pub memory_bytes: u64,
    /// The most new rows, unless a proof would then have too many links. A hybrid is cut only between
    /// chunks, so its links may need up to two.
    pub max_rows: usize,
}

/// The properties of a registration on which the size of its links depends.
#[derive(Clone, Copy, Debug)]
pub struct LinkModel<'a> {
    decoder: &'a Int16Model,
    /// The most scores of a layer that take [`SCORE_BYTES`].
    max_costly_scores: u64,
}

impl<'a> LinkModel<'a> {
    /// Describes a registration whose proofs can be continued.
    ///
    /// # Errors
    /// As [`check_model`].
    pub fn new(model: &'a Registered) -> Result<Self, VerifyError> {
        let indexed_from = model.min_indexed_scores().unwrap_or(u64::MAX);
        Ok(Self {
            decoder: check_model(model)?,
            max_costly_scores: indexed_from.max(1 << indexed::MAX_TREE_LOG),
        })
    }
}

/// The size of the largest segments of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkSize {
    /// The scores of a layer without a window.
    pub scores: u64,
    /// The logits of the head.
    pub logits: u64,
    /// An estimate of the memory that [`LinkLimits::memory_bytes`] limits.
    pub memory_bytes: u64,
}

impl LinkSize {
    /// Returns the size of the link that proves `rows`, and whose head has `head_rows` rows.
    #[must_use]
    pub fn new(model: LinkModel<'_>, rows: &Range<usize>, head_rows: usize) -> Self {
        let LinkModel {
            decoder: model,
            max_costly_scores,
        } = model;
        let own = TokenBlocks::blocks(rows.len()).rows() as u64;
        let inherited = rows.start.next_multiple_of(PAGE_TOKENS) as u64;
        let scores = indexed::score_count(model, rows.start, rows.len());
        let costly_scores = scores.min(max_costly_scores);
        let inner = model.layers.iter().map(|layer| {
            let features = &layer.features;
            let active = features.experts.map_or(1, |experts| experts.active);
            u64::from(active) * u64::from(layer.inner_width(model))
                + u64::from(features.dense_channels())
        });
        let head_dim = u64::from(model.head_dim);
        let channels =
            u64::from(model.width) + u64::from(model.heads) * head_dim + inner.max().unwrap_or(0);
        let state = 2 * u64::from(model.kv_heads) * head_dim * (inherited + own);
        let is_fine = (model.layers.iter()).any(|layer| layer.features.fine_attention);
        let coarse_values = if is_fine { state / 2 } else { 0 };
        let layer = SCORE_BYTES * costly_scores
            + INDEXED_SCORE_BYTES * (scores - costly_scores)
            + CHANNEL_BYTES * channels * own
            + STATE_BYTES * state
            + COARSE_VALUE_BYTES * coarse_values;
        let rules = model
            .layers
            .iter()
            .filter_map(|it| it.features.delta_rule.as_ref());
        let layer = (rules.map(|rule| delta_slice_bytes(model, rule, own))).fold(layer, u64::max);
        let logits = TokenBlocks::of_head(head_rows).rows() as u64 * model.head_outputs() as u64;
        Self {
            scores,
            logits,
            memory_bytes: layer.max(LOGIT_BYTES * logits),
        }
    }

    fn fits(self, limits: LinkLimits) -> bool {
        self.memory_bytes <= limits.memory_bytes && self.scores.max(self.logits) <= MAX_CELLS
    }
}

/// Estimates the peak memory of a delta slice with this many rows. It does not grow with the history.
fn delta_slice_bytes(model: &Int16Model, rule: &DeltaRule, rows: u64) -> u64 {
    let projected = rule.projected_blocks();
    let heads = rule.heads.len() as u64;
    let values = heads * u64::from(rule.head_dim);
    let chunk = DeltaRule::CHUNK as u64;
    let row_bytes = CHANNEL_BYTES * u64::from(model.width)
        + CONVOLVED_BYTES * ((projected.count as u64) << projected.log)
        + RECURRENT_BYTES * values
        + PAIR_BYTES * heads * chunk;
    let states = rows.div_ceil(chunk) + MAX_SLOTS;
    row_bytes * rows + ENTRY_BYTES * states * values * u64::from(rule.head_dim)
}

/// Returns the rows of each link that proves `answer` after its `inherited` rows. Links are as long
/// as the limits allow. One of a single token block is used even if it exceeds the memory. A hybrid
/// inherits a multiple of a chunk.
#[must_use]
pub fn plan_links(
    model: LinkModel<'_>,
    answer: &Answer,
    inherited: usize,
    limits: LinkLimits,
) -> Vec<Range<usize>> {
    let first_checked_row = answer.sequence().prompt as usize - 1;
    // Log-probabilities may need a second row for each token.
    let rows_per_token = 1 + usize::from(!answer.lists().scores.is_empty());
    let fits = |rows: &Range<usize>| {
        let checked = (rows.start.max(first_checked_row)..rows.end).len();
        LinkSize::new(model, rows, rows_per_token * checked).fits(limits)
            && answer.link(rows.clone()).0.output.len() <= MAX_OUTPUT_VALUES
    };
    let min_rows = answer.rows().saturating_sub(inherited).div_ceil(MAX_LINKS);
    let max_rows = limits.max_rows.max(min_rows).clamp(1, MAX_TOKENS);
    let is_hybrid = model.decoder.is_hybrid();
    // A hybrid's next link starts at a slot, and the one that starts the answer must pass the prompt's.
    let answer_start = answer.prompt().len();
    let after_prompt_slot = delta::prompt_slot(answer_start) + 1..answer_start;
    let can_end_at = |end: usize| {
        let is_slot = end == delta::end_slot(end) && !after_prompt_slot.contains(&end);
        !is_hybrid || is_slot || end == answer.rows()
    };
    let mut links = Vec::new();
    let mut start = inherited;
    while start < answer.rows() {
        let longest = (answer.rows() - start).min(max_rows);
        // A shorter link fills its token blocks, so that only the last one has padding.
        let shorter = (ROW_STEP..longest).step_by(ROW_STEP).rev();
        let shorter = shorter.filter(|&rows| TokenBlocks::blocks(rows).rows() == rows);
        let mut ends = std::iter::once(longest)
            .chain(shorter)
            .map(|rows| start + rows);
        let mut later_ends = start + longest.min(ROW_STEP)..answer.rows();
        let end = (ends.find(|&end| can_end_at(end) && fits(&(start..end))))
            .or_else(|| later_ends.find(|&end| can_end_at(end)))
            .unwrap_or(answer.rows());
        links.push(start..end);
        start = end;
    }
    links
}

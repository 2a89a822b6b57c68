//! Describes the text of a *continued* proof, and the layout of a layer's state
//! (`docs/specification/continued.md`).
//!
//! A *link* proves some rows of a text, and inherits the keys and values of all rows before them.
//! Its [`PublicInput`] has only its own rows, so blocks, boundaries and hidden states have the sizes
//! of any other proof. Its [`Prefix`] adds what depends on the rows before.

use super::descriptor::{Bias, Descriptor, Int16Layer, Int16Model};
use super::input::{CheckedRow, PublicInput, Sequence, TokenBlocks, TokenRow};
use super::int16::delta::{TAIL_ROWS_LOG, slot_block_logs};
use super::lists::{self, HeadRow, ListsError, SequenceLists};
use super::padded::announced_class;
use super::passes::MAX_LONG_TOKENS;
use super::sampling::Sampling;
use super::shape::Blocks;
use std::ops::Range;

/// log2 of the number of tokens in a *page* of keys and values. No token block is longer.
pub const PAGE_LOG: usize = 9;
/// Number of tokens in a page.
pub const PAGE_TOKENS: usize = 1 << PAGE_LOG;
/// The end of the name of a column that copies a page of the parent's state.
pub const INHERITED_SUFFIX: &str = ".inherited";
/// The end of the name of a column that holds a page with new rows.
pub const STATE_SUFFIX: &str = ".state";

/// Maximum number of rows in the text of a model with fine attention. A row's two slacks sum to at
/// most 1,025 more than its keys, so they still have 16 bits.
pub const MAX_CONTINUED_TOKENS: usize = 32_768;
/// The advice for a text that is too long for standard attention.
pub const CONVERSION_ADVICE: &str =
    "`obelysk model convert MODEL` gives the model fine attention, which takes 32768 tokens";

impl Descriptor {
    /// Returns the most rows that a continued proof's text can have, whatever the model's context
    /// length. Beyond [`MAX_LONG_TOKENS`] that needs fine attention.
    #[must_use]
    pub fn max_continued_tokens(&self) -> usize {
        match self.int16() {
            Some(model) => model.max_continued_tokens(),
            None => MAX_LONG_TOKENS,
        }
    }
}

impl Int16Model {
    /// See [`Descriptor::max_continued_tokens`].
    #[must_use]
    pub fn max_continued_tokens(&self) -> usize {
        if self.has_fine_attention() {
            MAX_CONTINUED_TOKENS
        } else {
            MAX_LONG_TOKENS
        }
    }
}

/// The part of a link's statement that precedes its own rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefix {
    ids: Vec<u32>,
    answer_start: u32,
}

impl Prefix {
    /// Takes the ids of the inherited rows, and the index of the answer's first token in the whole
    /// text. A link that ends within the prompt gives the number of its text's ids.
    #[must_use]
    pub const fn new(ids: Vec<u32>, answer_start: u32) -> Self {
        Self { ids, answer_start }
    }

    /// Returns the ids of the inherited rows.
    #[must_use]
    pub fn ids(&self) -> &[u32] {
        &self.ids
    }

    /// Returns the index of the answer's first token. Noise and penalties count from there.
    #[must_use]
    pub const fn answer_start(&self) -> usize {
        self.answer_start as usize
    }
}

/// The rows that one proof covers. Only a link has a prefix.
#[derive(Clone, Copy, Debug)]
pub struct Text<'a> {
    /// The proof's own rows.
    pub input: &'a PublicInput,
    /// The ids before them, and the start of the answer.
    pub prefix: Option<&'a Prefix>,
}

impl<'a> From<&'a PublicInput> for Text<'a> {
    fn from(input: &'a PublicInput) -> Self {
        Self {
            input,
            prefix: None,
        }
    }
}

impl Text<'_> {
    /// Returns the number of inherited rows.
    #[must_use]
    pub fn inherited(self) -> usize {
        self.prefix.map_or(0, |prefix| prefix.ids.len())
    }

    /// Returns the number of all rows, inherited or not.
    #[must_use]
    pub fn end(self) -> usize {
        self.inherited() + self.input.tokens()
    }

    /// Returns the ids of the whole text.
    #[must_use]
    pub fn ids(self) -> Vec<u32> {
        [self.prefix.map_or(&[][..], Prefix::ids), &self.input.ids].concat()
    }

    /// Returns whether the proof checks any token. A link that ends within the prompt does not.
    #[must_use]
    pub fn has_answer(self) -> bool {
        self.prefix.is_none_or(|it| it.answer_start() <= self.end())
    }

    /// Returns the index, in the whole text, of the first token of a link's completion.
    #[must_use]
    pub(crate) fn first_checked(self) -> usize {
        let prompt = self.input.sequences.first().map_or(0, |it| it.prompt);
        self.inherited().saturating_add(prompt as usize)
    }

    /// Returns the own rows, with their positions in the whole text.
    #[must_use]
    pub fn rows(self) -> Vec<TokenRow> {
        let mut rows = self.input.rows();
        for row in &mut rows {
            row.position += self.inherited() as u32;
        }
        rows
    }

    /// Returns the position of every own row. Padding rows have position 0.
    #[must_use]
    pub fn positions(self) -> Vec<u32> {
        let mut positions: Vec<u32> = self.rows().iter().map(|row| row.position).collect();
        positions.resize(TokenBlocks::blocks(self.input.tokens()).rows(), 0);
        positions
    }

    /// Returns, for every own row, the inherited keys `[first, end)` that it sees through a sliding
    /// window, where 0 means none.
    #[must_use]
    pub fn inherited_keys(self, window: u32) -> Vec<(u32, u32)> {
        let inherited = self.inherited() as u32;
        let range = |row: u32| match window {
            0 => (0, inherited),
            _ => {
                let first = (inherited + row + 1).saturating_sub(window);
                (first.min(inherited), inherited)
            }
        };
        let rows = TokenBlocks::blocks(self.input.tokens()).rows();
        (0..rows as u32).map(range).collect()
    }

    /// Returns one row for each checked token, with that token as its target.
    pub(crate) fn served_rows(self) -> Vec<CheckedRow> {
        let Some(prefix) = self.prefix else {
            return self.input.served_rows();
        };
        if !self.has_answer() {
            return Vec::new();
        }
        // The noise follows from the whole prompt and from positions in the whole text, so it is
        // the same wherever the text is cut.
        let sampling = self.input.sequences.first().and_then(|it| it.sampling);
        let draws = sampling.map(|it| it.for_prompt(&self.ids()[..prefix.answer_start()]));
        let in_whole_text = |row: CheckedRow| CheckedRow {
            position: row.position.saturating_add(prefix.ids.len() as u32),
            draws,
            ..row
        };
        let rows = self.input.served_rows().into_iter();
        rows.map(in_whole_text).collect()
    }

    /// Like [`lists::head_rows`].
    ///
    /// # Errors
    /// [`ListsError`] if the lists are malformed.
    pub fn head_rows(self) -> Result<Vec<HeadRow>, ListsError> {
        lists::head_rows_of(self)
    }

    /// Returns the number of rows for which the head is built: the checked ones, or those of a padded statement's class.
    #[must_use]
    pub fn head_size(self) -> usize {
        match announced_class(self.input) {
            // A malformed class is rejected elsewhere, and must not cause a large allocation before then.
            Some(class) => class.checked.min(class.rows) as usize,
            None => self.checked().len(),
        }
    }

    /// Like [`PublicInput::checked`].
    #[must_use]
    pub fn checked(self) -> Vec<CheckedRow> {
        // Malformed lists are rejected elsewhere, and must not cause a panic before then.
        match (!self.input.output.is_empty()).then(|| self.head_rows()) {
            Some(Ok(rows)) => rows.iter().map(|row| row.checked).collect(),
            None | Some(Err(_)) => self.served_rows(),
        }
    }
}

/// A prompt and its answer, of any length, before they are cut into links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    ids: Vec<u32>,
    start: usize,
    sampling: Option<Sampling>,
    lists: SequenceLists,
}

impl Answer {
    /// Creates the answer. Returns `None` if the prompt or the completion is empty.
    #[must_use]
    pub fn new(
        prompt: &[u32],
        completion: &[u32],
        sampling: Option<Sampling>,
        lists: SequenceLists,
    ) -> Option<Self> {
        (!prompt.is_empty() && !completion.is_empty()).then(|| Self {
            ids: [prompt, completion].concat(),
            start: prompt.len(),
            sampling,
            lists,
        })
    }

    /// Returns the ids of the prompt and the completion.
    #[must_use]
    pub fn ids(&self) -> &[u32] {
        &self.ids
    }

    /// Returns the lengths and the sampling.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        Sequence {
            prompt: self.start as u32,
            completion: (self.ids.len() - self.start) as u32,
            sampling: self.sampling,
        }
    }

    /// Returns the token lists of the whole completion.
    #[must_use]
    pub const fn lists(&self) -> &SequenceLists {
        &self.lists
    }

    /// Returns the number of rows. The last token has none.
    #[must_use]
    pub const fn rows(&self) -> usize {
        self.ids.len() - 1
    }

    /// Returns the ids of the prompt.
    #[must_use]
    pub fn prompt(&self) -> &[u32] {
        &self.ids[..self.start]
    }

    /// Returns the statement of the link that proves these rows.
    ///
    /// # Panics
    /// If there are no rows, or the text lacks some.
    #[must_use]
    pub fn link(&self, rows: Range<usize>) -> (PublicInput, Prefix) {
        // Row i predicts token i + 1.
        let checked = self.start.max(rows.start + 1)..rows.end + 1;
        if checked.is_empty() {
            return prompt_link(&self.ids, rows);
        }
        let lists = (self.lists).part(checked.start - self.start..checked.end - self.start);
        let input = PublicInput {
            ids: self.ids[rows.start..=rows.end].to_vec(),
            sequences: vec![Sequence {
                prompt: (checked.start - rows.start) as u32,
                completion: checked.len() as u32,
                sampling: self.sampling,
            }],
            output: lists::encode(&[lists]),
        };
        let inherited = self.ids[..rows.start].to_vec();
        (input, Prefix::new(inherited, self.start as u32))
    }
}

/// Returns the statement of a link that proves these rows of `ids`, and checks no token. Its last id
/// has no row, and is 0 if `ids` ends before it.
///
/// # Panics
/// If `ids` lacks a row.
#[must_use]
pub fn prompt_link(ids: &[u32], rows: Range<usize>) -> (PublicInput, Prefix) {
    let next = ids.get(rows.end).copied().unwrap_or(0);
    let input = PublicInput {
        ids: [&ids[rows.clone()], &[next]].concat(),
        sequences: vec![Sequence::greedy(rows.len() as u32, 1)],
        output: Vec::new(),
    };
    let prefix = Prefix::new(ids[..rows.start].to_vec(), rows.end as u32 + 1);
    (input, prefix)
}

/// The layout of the *state* of a layer with attention: its keys, after any norm and rotation, and its values.
///
/// Pages follow each other. A page has the blocks of keys and then those of values, and the token is
/// the fastest index of a block. So a cell's offset depends on neither the text's length nor its cuts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateLayout {
    keys: Blocks,
    values: Blocks,
}

impl StateLayout {
    /// Returns the layout of a model whose [dimensions](super::int16::dimensions) are valid.
    #[must_use]
    pub fn new(model: &Int16Model) -> Self {
        Self {
            keys: model.blocks_of(Bias::K),
            values: model.value_norm_shape().blocks,
        }
    }

    /// Returns the number of blocks of keys, which come first in a page.
    #[must_use]
    pub const fn key_blocks(self) -> usize {
        self.keys.count
    }

    /// Returns log2 of the channels of each block of a page.
    pub fn block_logs(self) -> impl Iterator<Item = usize> {
        let logs = |blocks: Blocks| std::iter::repeat_n(blocks.log, blocks.count);
        logs(self.keys).chain(logs(self.values))
    }

    /// Returns the number of cells in a page.
    #[must_use]
    pub fn page_cells(self) -> u64 {
        self.block_logs().map(|log| 1u64 << (PAGE_LOG + log)).sum()
    }
}

/// Returns the number of cells in a layer's state of a text with `tokens` rows: its pages, or the two slots
/// of a delta slice.
#[must_use]
pub fn state_cells(model: &Int16Model, layer: usize, tokens: usize) -> u64 {
    let Some(layer) = model.layers.get(layer) else {
        return 0;
    };
    match &layer.features.delta_rule {
        Some(rule) => slot_block_logs(rule).map(|log| 2u64 << log).sum(),
        None if layer.has_attention() => {
            StateLayout::new(model).page_cells() * tokens.div_ceil(PAGE_TOKENS) as u64
        }
        None => 0,
    }
}

/// Returns log2 of the cells in a *tile*, which divides a committed row and every block of every state.
#[must_use]
pub(crate) fn state_tile_log(model: &Int16Model) -> usize {
    // A block of keys is never larger than one of values, nor a tail than a recurrent state.
    let keys = PAGE_LOG + StateLayout::new(model).keys.log;
    let tail = |layer: &Int16Layer| {
        Some(TAIL_ROWS_LOG + layer.features.delta_rule.as_ref()?.projected_blocks().log)
    };
    let tails = model.layers.iter().filter_map(tail);
    tails.fold(keys.min(model.row_log.into()), usize::min)
}

/// Returns the layers that have a state, among these segments of the registration.
#[must_use]
pub fn layers_with_state(model: &Int16Model, segments: Range<usize>) -> Vec<usize> {
    let has_state = |&layer: &usize| {
        let layer = model.layers.get(layer);
        layer.is_some_and(|layer| layer.has_attention() || layer.features.delta_rule.is_some())
    };
    let layers = segments.filter_map(|segment| segment.checked_sub(1));
    layers.filter(has_state).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampled_answer() -> Answer {
        let sampling = Sampling {
            temperature: 700,
            seed: 9,
        };
        let lists = SequenceLists::default();
        Answer::new(&[5, 6, 7, 8], &[1, 2, 3], Some(sampling), lists).unwrap()
    }

    #[test]
    fn cuts_change_no_checked_token_position_or_noise() {
        let answer = sampled_answer();
        let whole = PublicInput {
            ids: answer.ids().to_vec(),
            sequences: vec![answer.sequence()],
            output: Vec::new(),
        };
        // Each bit says whether a link ends after that row.
        for cuts in 0..1 << (answer.rows() - 1) {
            let mut checked = Vec::new();
            let mut start = 0;
            let is_cut = |&end: &usize| end == answer.rows() || cuts >> (end - 1) & 1 == 1;
            for end in (1..=answer.rows()).filter(is_cut) {
                let (input, prefix) = answer.link(start..end);
                let text = Text {
                    input: &input,
                    prefix: Some(&prefix),
                };
                assert_eq!(text.ids(), answer.ids()[..=end]);
                checked.extend(text.checked().into_iter().map(|row| CheckedRow {
                    row: row.row + start as u32,
                    ..row
                }));
                start = end;
            }
            assert_eq!(checked, whole.checked(), "{cuts:b}");
        }
    }
}

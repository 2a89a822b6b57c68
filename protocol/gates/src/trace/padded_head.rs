//! Evaluates the public values of a padded statement's head that depend on its lengths and its choices: the selections
//! of the checked rows, and the masks. Also checks that nothing else in a circuit depends on those.

use super::Traced;
use super::padded::PaddedWires;
use super::token_use::{EntryUse, TokenUse};
use super::variable::number;
use crate::GateError;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::int16::padding_token;
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::padded::{CHOICE_POSITIONS, Class, Padded};
use obelysk_protocol::circuit::segment::{Circuit, PublicColumn, log2_ceil};
use obelysk_protocol::circuit::{PublicInput, Sequence, TokenBlocks};
use obelysk_protocol::field::Element;
use obelysk_protocol::field::mle::{eq_eval, eq_vector};
use obelysk_protocol::verifier::VerifyError;
use std::cell::RefCell;
use std::sync::Arc;

/// The blocks of a class's rows, and those of its checked rows.
#[derive(Clone, Copy)]
struct Layout {
    tokens: TokenBlocks,
    head: TokenBlocks,
}

impl Layout {
    const fn of(class: Class) -> Self {
        Self {
            tokens: TokenBlocks::blocks(class.rows as usize),
            head: TokenBlocks::of_head(class.checked as usize),
        }
    }

    /// Returns the number of selections. Each block of the head has one for each token block, and one of its targets.
    const fn selection_count(self) -> usize {
        self.head.count * (self.tokens.count + 1)
    }

    /// Returns the index of the selection with which checked row `row` reads a token block.
    const fn selection(self, row: usize, token_block: usize) -> usize {
        (row >> self.head.log) * (self.tokens.count + 1) + token_block
    }

    const fn selects_targets(self, selection: usize) -> bool {
        selection % (self.tokens.count + 1) == self.tokens.count
    }
}

/// The values of several columns at each point that was asked for. All products of a span share their points, and all
/// columns share most of their gates.
#[derive(Default)]
struct AtPoint<'t>(RefCell<Vec<[Vec<Traced<'t>>; 2]>>);

impl<'t> AtPoint<'t> {
    fn get(
        &self,
        point: Vec<Traced<'t>>,
        index: usize,
        evaluate: impl FnOnce() -> Vec<Traced<'t>>,
    ) -> Option<Traced<'t>> {
        let mut all = self.0.borrow_mut();
        // Equality compares wires, not their values, so it does not depend on any hint.
        let known = all.iter().position(|[known, _]| *known == point);
        let [_, values] = match known {
            Some(known) => &all[known],
            None => all.push_mut([point, evaluate()]),
        };
        values.get(index).copied()
    }
}

/// A padded statement on wires, as its head reads it.
pub(super) struct PaddedHead<'a, 't> {
    pub wires: &'a PaddedWires<'t>,
    selections: AtPoint<'t>,
    masks: AtPoint<'t>,
}

/// Returns `count` bits, with zeros beyond the given ones.
fn resized<'t>(bits: &[Traced<'t>], count: usize) -> Vec<Traced<'t>> {
    let mut bits = bits.to_vec();
    bits.resize(count, Traced::ZERO);
    bits
}

impl<'a, 't> PaddedHead<'a, 't> {
    pub(crate) fn new(wires: &'a PaddedWires<'t>) -> Self {
        Self {
            wires,
            selections: AtPoint::default(),
            masks: AtPoint::default(),
        }
    }

    /// Evaluates a selection of checked rows. Returns `None` for one of targets, whose entries are evaluated one by one.
    pub(crate) fn selection(
        &self,
        index: usize,
        rho_t: &[Traced<'t>],
        y: &[Traced<'t>],
    ) -> Option<Traced<'t>> {
        let layout = Layout::of(self.wires.class);
        if layout.selects_targets(index) {
            return None;
        }
        self.selections.get([rho_t, y].concat(), index, || {
            let row_weights = eq_vector(rho_t);
            let source_bits = layout.tokens.log + log2_ceil(layout.tokens.count);
            let mut sums = vec![Traced::ZERO; layout.selection_count()];
            for (row, &is_real) in self.wires.answer().is_real.iter().enumerate() {
                // The row before a token predicts it. A padding row has no entry, and its source may not exist.
                let source = is_real * (self.wires.prompt() + number(row) - Traced::ONE);
                let source = self.wires.tracer.bits_below(source, source_bits);
                let (low, high) = source.split_at(layout.tokens.log);
                // The selection of a short last block has fewer variables. Its sources' other bits are 0, and the
                // sums of the other blocks are never read at its point.
                let at_source = eq_eval(y, &low[..y.len()]);
                let weight = is_real * row_weights[row % row_weights.len()] * at_source;
                let blocks = eq_vector(high).into_iter().take(layout.tokens.count);
                for (block, is_source) in blocks.enumerate() {
                    let sum = &mut sums[layout.selection(row, block)];
                    *sum = sum.plus_product(weight, is_source);
                }
            }
            sums
        })
    }

    /// Evaluates a column of allowed tokens at `z`. Returns `None` for any other source.
    pub(crate) fn mask(
        &self,
        circuit: &Circuit,
        z: &[Traced<'t>],
        source: Source,
    ) -> Option<Result<Traced<'t>, VerifyError>> {
        let Source::Public(index) = source else {
            return None;
        };
        // A greedy head has no noise, so such a column refers to masks.
        let PublicColumn::Noise(column) = circuit.public.get(index as usize)? else {
            return None;
        };
        let block = column.first as usize >> column.log_channels;
        let z = z.get(..circuit.token_log + column.log_channels)?;
        let (z_row, z_token) = z.split_at(circuit.token_log);
        let evaluate = || {
            // The weights of all cells add up to 1. Rows with choices lose theirs, and get back those of the allowed cells.
            let mut in_free_rows = Traced::ONE;
            let mut allowed = Vec::new();
            for choice in &self.wires.answer().choices {
                // A position is below the number of checked rows, so any bits beyond the block's are 0.
                let row = eq_eval(z_row, &resized(&choice.position, z_row.len()));
                in_free_rows -= choice.is_first * row;
                let bits = &choice.token.bits;
                let cell = choice.is_used * row * eq_eval(z_token, &resized(bits, z_token.len()));
                let blocks = eq_vector(bits.get(z_token.len()..).unwrap_or_default());
                allowed.resize(blocks.len(), Traced::ZERO);
                for (sum, is_in_block) in allowed.iter_mut().zip(blocks) {
                    *sum = sum.plus_product(cell, is_in_block);
                }
            }
            allowed.iter().map(|&sum| sum + in_free_rows).collect()
        };
        self.masks.get(z.to_vec(), block, evaluate).map(Ok)
    }
}

/// Returns statements of a class with its least and greatest lengths, and with choices. Neighbouring ids differ.
fn samples(class: Class, model: &Int16Model) -> Result<Vec<Padded>, VerifyError> {
    let vocab = model.vocab;
    // No head can be built for an answer with choices and a suppressed token. A model always has another.
    let suppressed = model.suppressed_tokens();
    let tokens = Vec::from_iter((0..vocab).filter(|id| suppressed.binary_search(id).is_err()));
    let Class { rows, checked, .. } = class;
    let half = checked.div_ceil(2);
    let lengths = [
        (rows.div_ceil(2) + 1 - half, half),
        (1, 1),
        (rows, 1),
        (rows + 1 - checked, checked),
    ];
    let sample = |(index, (prompt, completion)): (usize, (u32, u32))| {
        let ids = Vec::from_iter(
            (1..=prompt + completion).map(|k| tokens[k as usize * 7919 % tokens.len()]),
        );
        let mask = |(position, &id): (u32, &u32)| match position < CHOICE_POSITIONS
            && (index + position as usize).is_multiple_of(3)
        {
            true => TokenMask::from_iter([id, vocab - 1]),
            false => TokenMask::free(),
        };
        let masks = (0..).zip(&ids[prompt as usize..]).map(mask).collect();
        let input = PublicInput {
            ids,
            sequences: vec![Sequence::greedy(prompt, completion)],
            output: lists::encode(&[SequenceLists::masked(masks)]),
        };
        Ok(Padded::in_class(class, &input)?)
    };
    lengths.into_iter().enumerate().map(sample).collect()
}

const UNKNOWN_USE: GateError =
    GateError::Unsupported("this model's circuits read the lengths in an unknown way");

/// Builds one span's circuit for several statements of a class.
pub(super) struct LengthProber<'a> {
    pub model: &'a Int16Model,
    pub class: Class,
    pub build: &'a dyn Fn(PublicInput) -> Result<Circuit, GateError>,
}

impl LengthProber<'_> {
    /// Requires that a span before the head reads neither the lengths, nor the choices, nor the number of checked rows.
    pub(crate) fn check_unread(&self) -> Result<(), GateError> {
        let blank = self.class.blank().input();
        let sibling = Class::new(self.class.rows, self.class.checked.div_ceil(2));
        let other = PublicInput {
            output: samples(sibling, self.model)?[0].input().output,
            ..blank.clone()
        };
        let is_same = (self.build)(other)? == (self.build)(blank)?;
        is_same.then_some(()).ok_or(UNKNOWN_USE)
    }

    /// Requires that the head of each sample is the blank one with only the changes that the gates make.
    pub(crate) fn check_head(&self, token_use: &TokenUse) -> Result<(), GateError> {
        let blank = without_masks((self.build)(self.class.blank().input())?);
        for sample in samples(self.class, self.model)? {
            let built = without_masks((self.build)(sample.input())?);
            if self.predict(blank.clone(), token_use, &sample) != Some(built) {
                return Err(UNKNOWN_USE);
            }
        }
        Ok(())
    }

    fn predict(&self, mut head: Circuit, token_use: &TokenUse, sample: &Padded) -> Option<Circuit> {
        let layout = Layout::of(self.class);
        let (prompt, ids) = (sample.sequence().prompt as usize, sample.claimed().ids);
        // The blank statement's answer begins at position 1.
        let target = |position: usize| {
            let id = ids.get(prompt + position.checked_sub(1)?);
            Some(id.copied().unwrap_or_else(|| padding_token(self.model)))
        };
        for (&(selection, entry), &(position, entry_use)) in &token_use.entries {
            let EntryUse::Id { shift, low } = entry_use else {
                return None;
            };
            head.selections[selection].entries[entry].1 = low + (target(position)? << shift);
        }
        for (&(column, row), &(position, first)) in &token_use.thresholds {
            let PublicColumn::Below {
                thresholds,
                log_channels,
            } = &mut head.public[column]
            else {
                return None;
            };
            let threshold = target(position)?.saturating_sub(first);
            Arc::make_mut(thresholds)[row] = threshold.min(1 << *log_channels);
        }
        if head.selections.len() != layout.selection_count() || head.token_log != layout.head.log {
            return None;
        }
        let sources = head.selections.iter_mut().enumerate();
        for (index, selection) in sources.filter(|(index, _)| !layout.selects_targets(*index)) {
            selection.entries.clear();
            // The gates cut the sources to a selection's variables, so those must cover the real rows of its block.
            let first = (index % (layout.tokens.count + 1)) << layout.tokens.log;
            let rows = (self.class.rows as usize - first).min(1 << layout.tokens.log);
            selection.vars = selection.vars.clamp(log2_ceil(rows), layout.tokens.log);
        }
        for (row, source) in (prompt - 1..ids.len() - 1).enumerate() {
            let low = |index: usize, blocks: TokenBlocks| (index % (1 << blocks.log)) as u32;
            let selection = layout.selection(row, source >> layout.tokens.log);
            let entry = (low(row, layout.head), low(source, layout.tokens));
            head.selections[selection].entries.push(entry);
        }
        Some(head)
    }
}

/// Removes the references to masked rows, which [`PaddedHead::mask`] never reads.
fn without_masks(mut head: Circuit) -> Circuit {
    for column in &mut head.public {
        if let PublicColumn::Noise(column) = column {
            for row in Arc::make_mut(&mut column.rows) {
                *row = row.filter(|row| row.masked_row().is_none());
            }
        }
    }
    head
}

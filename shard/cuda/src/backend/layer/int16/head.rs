//! Computes an int16 decoder's head on the GPU: selects the checked rows (those whose next token
//! the proof states), computes their logits with biases and sampling noise, and writes each logit's
//! gap to that of the claimed token. The host handles only data of single rows.

use super::super::column_store::{block_names, column_names};
use super::super::gather::NO_INDEX;
use super::{Cells, ForwardPass, Int16Pass, NULL};
use crate::backend::launch::Buffer;
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::input::CheckedRow;
use obelysk_protocol::circuit::int16::{ABSENT, GAP_LOGS, best_offset, padding_token};
use obelysk_protocol::circuit::lists::{
    self, ListedToken, LogitBounds, MASS_GAP_LOGS, MASS_LIMB_LOG, MassTable,
};
use obelysk_protocol::circuit::sampling::gumbel_tables;
use obelysk_shard::kernels::layer::Int16Input;

// `logits.cu` repeats these constants.
const _: () = assert!(ABSENT == -(1 << 29) && GAP_LOGS[0] == 16 && GAP_LOGS[1] == 14);
const _: () = assert!(MASS_GAP_LOGS[0] == 14 && MASS_LIMB_LOG == 12);

/// Column suffixes for the two limbs of the claimed token's logit.
const BEST_COLUMNS: [&str; 2] = [".0", ".1"];
/// Column suffixes for a logit: the two limbs of its gap, and its accumulator.
const GAP_COLUMNS: [&str; 3] = [".0", ".1", ".sum"];
/// The same with log-probabilities, which add the two limbs of its relative probability.
const MASS_GAP_COLUMNS: [&str; 5] = [".0", ".1", ".sum", ".2", ".3"];
/// Number of consecutive tokens whose noise comes from one call of the random generator.
const TOKENS_PER_THREAD: usize = 4;

/// One row of the head, as `logits.cu` reads it.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct HeadRow {
    /// The address of the row's mask, with a bit for each token, or 0.
    allowed: u64,
    /// The address of a bounded row's bounds, or 0.
    bounds: u64,
    /// The row in the residual stream, or [`NO_INDEX`] for padding.
    source: u32,
    /// The claimed token.
    target: u32,
    /// The amount that is subtracted from the target's logit before it is committed.
    best_offset: u32,
    /// The range of the row's tokens among the listed tokens of all rows.
    listed: [u32; 2],
    /// The parameters of the sampling noise, which are zero for a greedy row.
    noise: [u32; 6],
    unused: u32,
}

impl HeadRow {
    fn is_sampled(&self) -> bool {
        self.noise[0] != 0
    }
}

/// Returns the checked rows, padded to whole blocks.
fn head_rows(model: &Int16Model, claims: &[lists::HeadRow], blocks: TokenBlocks) -> Vec<HeadRow> {
    let padding = HeadRow {
        source: NO_INDEX,
        target: padding_token(model),
        ..HeadRow::zeroed()
    };
    let mut listed_end = 0;
    let row = |claim: &lists::HeadRow| {
        let row = claim.checked;
        let listed_start = listed_end;
        listed_end += claim.list.others.len() as u32;
        let noise = row
            .draws
            .and_then(|source| source.noise(model.head.fraction?, row.position));
        HeadRow {
            source: row.row,
            target: row.target,
            listed: [listed_start, listed_end],
            noise: noise.map(|noise| noise.parameters()).unwrap_or_default(),
            ..padding
        }
    };
    let mut rows: Vec<HeadRow> = claims.iter().map(row).collect();
    rows.resize(blocks.rows(), padding);
    for block in rows.chunks_mut(1 << blocks.log) {
        let offset = best_offset(block.iter().any(HeadRow::is_sampled)) as u32;
        block.iter_mut().for_each(|row| row.best_offset = offset);
    }
    rows
}

/// Returns the id and the offset of each listed token of a row, as `logits.cu` reads them.
fn listed_tokens(claim: &lists::HeadRow) -> impl Iterator<Item = [u32; 2]> {
    // The bound of a candidate is its logit.
    let offset = |token: &ListedToken| match claim.bounded {
        Some(_) => 0,
        None => token.gap_offset(claim.list.anchor).cast_unsigned(),
    };
    (claim.list.others.iter()).map(move |token| [token.id, offset(token)])
}

/// The head's accumulators.
struct Accumulators<D: Device> {
    values: Cells<D>,
    /// The values before the soft cap, if the model has one.
    uncapped: Option<Cells<D>>,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Returns the norm of the incoming residual stream, and writes the columns of both.
    fn final_norm(&mut self) -> Option<Cells<D>> {
        let x = self.pass.input_state(self.input.x);
        self.write_column(&x, "input.x", "")?;
        let normed = self.normalise(&x, &self.input.model.head.norm);
        self.write_column(&normed, "input.u", "")?;
        Some(normed)
    }

    /// Computes the accumulators of the checked rows. Those are written both as columns and as the
    /// sums that prove their selection.
    fn project_selected(&mut self, selected: &Cells<D>) -> Option<Accumulators<D>> {
        self.write_column(selected, "selected", "")?;
        self.write_column(selected, "selected", ".sum")?;
        let acc = self.multiply_next(1, selected, 1, 0)?;
        Some(match self.cap_table() {
            Some(cap) => Accumulators {
                values: self.soft_cap(&cap, &self.existing_blocks("gap", ".sum"), &acc)?,
                uncapped: Some(acc),
            },
            None => Accumulators {
                values: acc,
                uncapped: None,
            },
        })
    }
}

impl<D: Device> ForwardPass<'_, D> {
    /// Runs the head.
    pub(in super::super) fn int16_head(&mut self, input: Int16Input<'_>) -> Option<()> {
        let model = input.model;
        let claims = input.text().head_rows().ok()?;
        let checked: Vec<CheckedRow> = claims.iter().map(|claim| claim.checked).collect();
        let blocks = TokenBlocks::of_head(input.text().head_size());
        let source_rows = input.positions.len();
        let is_in_range =
            |row: &CheckedRow| (row.row as usize) < source_rows && row.target < model.vocab;
        if blocks.log != self.token_log() || !checked.iter().all(is_in_range) {
            return None;
        }
        let mut rows = head_rows(model, &claims, blocks);
        let _restrictions = self.upload_restrictions(input, &claims, &mut rows)?;
        let targets: Vec<u32> = rows.iter().map(|row| row.target).collect();
        self.write_hidden_tokens(input.input)?;
        self.write_hidden_targets(model, &targets)?;
        // Padding rows get no hidden biases, because their target would reveal the largest one.
        self.load_hidden_biases(model, model.layers.len() + 1, checked.len())?;

        // The incoming stream is split into the blocks of all rows, and everything else into those
        // of the checked rows.
        let normed = Int16Pass::new(self, input).final_norm()?;

        // The targets may be hidden, so they stay out of the cache of constants.
        let row_table = self.backend.upload(cast_slice(&rows));
        let selected = self.allocate_cells(self.layout.width * rows.len());
        let args = [
            normed.arg(),
            Arg::U64(source_rows as u64),
            row_table.arg(),
            Arg::U64(rows.len() as u64),
            selected.len_arg(),
            selected.arg(),
        ];
        self.backend
            .launch_over("select_rows", selected.len as u64, &args);
        let acc = Int16Pass::new(self, input)
            .with_blocks(blocks)
            .project_selected(&selected)?;
        self.write_logit_gaps(model, &acc, &claims, &rows, &row_table)
    }

    /// Uploads the masks and the bounds of the rows that have any, and enters their addresses. The
    /// result must outlive the kernels that read them.
    fn upload_restrictions(
        &self,
        input: Int16Input<'_>,
        claims: &[lists::HeadRow],
        rows: &mut [HeadRow],
    ) -> Option<Vec<Buffer<D>>> {
        let tokens = input.model.head_outputs();
        let bounds = LogitBounds::new(input.model, input.text()).ok()?;
        let of_row = |claim: &lists::HeadRow| bounds.of_tokens(claim.bounded?, 0, tokens);
        let bounds: Vec<Option<Vec<i32>>> = claims.par_iter().map(of_row).collect();
        let mut buffers = Vec::new();
        let mut address_of = |buffer: Buffer<D>| buffers.push_mut(buffer).address();
        for ((row, claim), bounds) in rows.iter_mut().zip(claims).zip(bounds) {
            if let Some(mask) = claim.mask.as_ref().filter(|mask| !mask.is_free()) {
                let mut words = mask.words().to_vec();
                words.resize(tokens.div_ceil(u32::BITS as usize), 0);
                // Most masks repeat, so they are constants.
                row.allowed = address_of(self.backend.constant(cast_slice(&words)));
            }
            if let Some(bounds) = bounds {
                row.bounds = address_of(self.backend.upload(cast_slice(&bounds)));
            }
        }
        Some(buffers)
    }

    /// Writes the columns of the claimed tokens' logits and of all gaps. `row_table` holds `rows`.
    fn write_logit_gaps(
        &mut self,
        model: &Int16Model,
        accumulators: &Accumulators<D>,
        claims: &[lists::HeadRow],
        rows: &[HeadRow],
        row_table: &Buffer<D>,
    ) -> Option<()> {
        let acc = &accumulators.values;
        let tokens = model.head_outputs();
        let bias = &*model.logit_offsets(&model.head.bias);
        if acc.len != tokens * rows.len()
            || !(bias.is_empty() || bias.len() == model.vocab as usize)
        {
            return None;
        }
        let row_blocks = rows.len() >> self.token_log();
        let best_names = column_names(&block_names("best", row_blocks), &BEST_COLUMNS);
        let best_targets = self
            .store
            .take_targets(&best_names, BEST_COLUMNS.len(), rows.len())?;
        let gap_blocks = block_names("gap", row_blocks * (tokens >> model.logit_log()));
        // A scored row also proves its softmax sum, for which every gap needs two more columns.
        let is_scored = claims.iter().any(|claim| claim.mass.is_some());
        let table = is_scored.then(|| MassTable::new(model)).transpose().ok()?;
        let gap_columns: &[&str] = if is_scored {
            &MASS_GAP_COLUMNS
        } else {
            &GAP_COLUMNS
        };
        let gap_targets = self.store.take_targets(
            &column_names(&gap_blocks, gap_columns),
            gap_columns.len(),
            acc.len,
        )?;
        let bias = (!bias.is_empty()).then(|| self.upload_integers(bias));
        // Sampling is a maximum over logits plus Gumbel noise, which the kernels generate from tables.
        let gumbel = rows
            .iter()
            .any(HeadRow::is_sampled)
            .then(|| self.upload_integers(&gumbel_tables().concat()));
        let or_null = |buffer: &Option<Buffer<D>>| buffer.as_ref().map_or(NULL, Buffer::arg);
        let logits = [
            acc.arg(),
            or_null(&bias),
            or_null(&gumbel),
            row_table.arg(),
            Arg::U64(rows.len() as u64),
        ];

        // The claimed token should have its row's largest logit, so no search for the maximum is
        // needed. The second kernel finds a false claim as a negative gap.
        let best = self.backend.buffer(size_of::<i64>() * rows.len());
        let args = [&logits[..], &best_targets.args(), &[best.arg()]].concat();
        self.backend
            .launch_over("target_logits", rows.len() as u64, &args);

        let wrong = self.backend.zeros(1);
        let n = (tokens.div_ceil(TOKENS_PER_THREAD) * rows.len()) as u64;
        let sizes = [
            best.arg(),
            self.token_arg(),
            Arg::U64(model.vocab.into()),
            Arg::U64(tokens as u64),
            Arg::U64(n),
            wrong.arg(),
        ];
        let listed: Vec<[u32; 2]> = claims.iter().flat_map(listed_tokens).collect();
        let listed = (!listed.is_empty()).then(|| self.backend.upload(cast_slice(&listed)));
        let entries = table.as_ref().map_or(&[][..], MassTable::entries);
        let mass = is_scored.then(|| self.upload_integers(cast_slice(entries)));
        let mass_sums = is_scored.then(|| self.backend.zeros(2 * rows.len()));
        let lists = [
            or_null(&listed),
            or_null(&mass),
            Arg::U32(entries.len() as u32),
            or_null(&mass_sums),
        ];
        let uncapped = [accumulators.uncapped.as_ref().map_or(NULL, Cells::arg)];
        let args = [&uncapped[..], &logits, &gap_targets.args(), &sizes, &lists].concat();
        self.backend.launch_over("logit_gaps", n, &args);
        if let Some(sums) = mass_sums {
            self.write_mass_sums(claims, &sums.read_words(0, 2 * rows.len()))?;
        }
        self.require_unset(&wrong)
    }

    /// Writes the columns of each row's sums: `sums` has those of the low limbs, then those of the
    /// high limbs. Returns `None` if the statement claims other sums.
    fn write_mass_sums(&mut self, claims: &[lists::HeadRow], sums: &[u32]) -> Option<()> {
        let (low, high) = sums.split_at(sums.len() / 2);
        let is_true = |(row, claim): (usize, &lists::HeadRow)| {
            claim.mass.is_none_or(|mass| mass == [low[row], high[row]])
        };
        self.is_refuted = !claims.iter().enumerate().all(is_true);
        if self.is_refuted {
            return None;
        }
        let rows = 1 << self.token_log();
        for (block, (low, high)) in low.chunks(rows).zip(high.chunks(rows)).enumerate() {
            let names = [0, 1].map(|limb| format!("mass.{block}.{limb}"));
            let values: Vec<i64> = low.iter().chain(high).map(|&sum| sum.into()).collect();
            self.write_host_columns(&names, &values, rows)?;
        }
        Some(())
    }
}

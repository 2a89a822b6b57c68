//! Computes attention, one block of queries at a time.

use super::soft_cap::CapTable;
use super::{Cells, Int16Pass, NULL, u32_arg, u64_arg};
use crate::backend::launch::{Buffer, THREADS_PER_BLOCK, WARP_SIZE};
use crate::backend::layer::retained::RetainedSteps;
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::Pass;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Latents, LayerParams};
use obelysk_protocol::circuit::int16::{CARRY_LOW_BITS, Mass};
use std::ops::Range;

/// Column suffixes for a key of a softmax: its index into the exponential table, a flag that the
/// index is beyond the table, and the table's values at that index and the one before.
pub(super) const WEIGHT_COLUMNS: [&str; 4] = [".index", ".beyond", ".p", ".before"];
/// log2 of the side of the square of scores or attention outputs that a thread computes, if the
/// blocks of rows and the parts of a head are that large.
const SQUARE_LOG: usize = 2;
/// Number of softmax rows in a thread block, as in `int16_attention.cu`.
const SOFTMAX_ROWS: usize = 8;
/// Number of keys for which a thread block of the softmax gets one more warp. Each thread then has
/// eight of them.
const SOFTMAX_KEYS_PER_WARP: usize = 32;

/// Returns the columns of a softmax's rows, whose parts are named by `name`. Lambda is the least
/// offset for which a row's weights sum to at most their mass. `below` and `above` are the margins that
/// prove this: of the sum at lambda, and of the sum at lambda minus one.
pub(super) fn softmax_row_columns(name: impl Fn(&str) -> String, has_sink: bool) -> Vec<String> {
    let mut columns = vec![
        name("lambda") + ".0",
        name("lambda") + ".1",
        name("mass") + ".below",
        name("mass") + ".above",
    ];
    if has_sink {
        columns.extend(WEIGHT_COLUMNS.map(|suffix| name("sink") + suffix));
    }
    columns
}

/// The arrays that all blocks of queries share.
struct Attention<D: Device> {
    q: Cells<D>,
    k: Cells<D>,
    /// The values, or their low bits and their rest in fine attention.
    values: Vec<WeightedValues<D>>,
    /// Number of rows of `k` and of the values.
    key_rows: usize,
    /// The first and the end of each query's keys.
    visible: Buffer<D>,
    score_shift: u8,
    cap: Option<CapTable<D>>,
    sinks: Option<Buffer<D>>,
    mass: Mass,
}

/// An array that attention's weights are multiplied by.
struct WeightedValues<D: Device> {
    values: Cells<D>,
    /// Receives the weighted sums of values.
    sums: Cells<D>,
    /// Whether `sums` was retained, and is therefore complete already.
    has_sums: bool,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs attention, and returns the accumulators of its output projection. `normed` has all rows
    /// of the text.
    pub(super) fn attention(
        &mut self,
        spec: &LayerParams<'_>,
        pass: &Pass,
        normed: &Cells<D>,
    ) -> Option<Cells<D>> {
        let features = &spec.features;
        let keys = pass.keys(self.input.input, spec.window);
        let latents = match features.latents {
            Some(latents) => Some(self.over(&keys.blocks).latents(latents, normed)?),
            None => None,
        };
        let [q, k, v] =
            self.queries_keys_values(spec, &keys.blocks, latents.as_ref().unwrap_or(normed))?;
        drop(latents);
        let visible: Vec<[u32; 2]> = keys.ranges.iter().map(|&range| range.into()).collect();
        let mass = Mass::of_attention(features);
        let values = match mass {
            Mass::Standard => vec![v],
            Mass::Fine => self.over(&keys.blocks).value_limbs(&v)?.into(),
        };
        let with_sums = |values| self.with_sums(values, q.len);
        let attention = Attention {
            values: values.into_iter().map(with_sums).collect(),
            q,
            k,
            mass,
            key_rows: pass.rows_of(&keys.blocks).len(),
            visible: self.pass.backend.constant(cast_slice(&visible)),
            score_shift: spec.score_shift,
            cap: self.cap_table(),
            sinks: self.upload_biases(&features.sinks).0,
        };
        for (block, ranges) in keys.ranges.chunks(1 << self.blocks.log).enumerate() {
            let first = ranges.iter().map(|range| range.0).min()? as usize >> self.blocks.log;
            let end = pass.blocks.start - keys.blocks.start + block + 1;
            self.attend(&attention, block, &(first..end))?;
        }
        if let Some(retained) = &self.pass.retained {
            for weighted in attention.values.iter().filter(|it| !it.has_sums) {
                retained.retain(&weighted.sums.data);
            }
        }
        let mix = self.round_mix(&attention.values, features.mix_shift().into())?;
        drop(attention);
        self.write_two_limbs(&mix, "mix", spec.o.low)?;
        self.multiply_next(1, &mix, 2, spec.o.low)
    }

    /// Splits the values of fine attention into their low bits and the rest, which is a column.
    fn value_limbs(&mut self, v: &Cells<D>) -> Option<[Cells<D>; 2]> {
        let limbs =
            [0, 1].map(|limb| self.compute_cells("value_limbs", v.len, &[v.arg(), Arg::U32(limb)]));
        self.write_column(&limbs[1], "v", ".coarse")?;
        Some(limbs)
    }

    /// Pairs `values` with their `len` retained sums, or with room for those.
    fn with_sums(&self, values: Cells<D>, len: usize) -> WeightedValues<D> {
        let retained = self.pass.retained.as_ref().and_then(RetainedSteps::reuse);
        WeightedValues {
            values,
            has_sums: retained.is_some(),
            sums: retained
                .map_or_else(|| self.pass.allocate_cells(len), |data| Cells { data, len }),
        }
    }

    /// Writes the columns of the weighted sums, and rounds `shift` bits off them.
    fn round_mix(&mut self, values: &[WeightedValues<D>], shift: usize) -> Option<Cells<D>> {
        let [low, coarse] = values else {
            let sums = &values.first()?.sums;
            let mix = self.coarsen(sums, None, shift);
            return self.write_column(sums, "mix", ".sum").map(|()| mix);
        };
        let blocks = self.existing_blocks("mix", ".sum");
        let suffixes = [".sum", ".coarse", ".carry.0", ".carry.1"];
        let targets = self.take_targets(&blocks, &suffixes, low.sums.len)?;
        let [addresses, log] = targets.args();
        let args = [
            low.sums.arg(),
            coarse.sums.arg(),
            self.rows_arg(),
            self.token_arg(),
            u32_arg(CARRY_LOW_BITS),
            addresses,
            log,
        ];
        let sums = self.compute_cells("join_limb_sums", low.sums.len, &args);
        Some(self.coarsen(&sums, None, shift))
    }

    /// Computes the latents of the current rows. Like `normed`, the result has all rows of the text,
    /// but the others are not written.
    fn latents(&mut self, spec: Latents, normed: &Cells<D>) -> Option<Cells<D>> {
        let rows = self.rows();
        let text_rows = self.input.positions.len();
        let matrix = self.pass.matrices[self.matrix_index(FeatureMatrix::Latent)?];
        let inputs = self.pass.limb_inputs(&self.select_rows(normed), rows, 1, 0);
        let acc = self.pass.multiply(&[matrix], None, &inputs, rows)?;
        let out = self.pass.allocate_cells(spec.width() * text_rows);
        for (i, (name, part)) in Latents::NAMES.into_iter().zip(spec.parts()).enumerate() {
            let acc = acc.slice(part.start * rows, part.len() * rows);
            let mut y = self.finish_projection(name, &acc, &[])?;
            if let Some(&eps) = spec.eps.get(i) {
                y = self.projection_norm(name, spec.norm_shape(i), eps, None, &y)?;
            }
            self.replace_rows(
                &out.slice(part.start * text_rows, part.len() * text_rows),
                &y,
            );
        }
        Some(out)
    }

    /// Returns the queries of the current rows, and the keys and values of `key_blocks`.
    fn queries_keys_values(
        &mut self,
        spec: &LayerParams<'_>,
        key_blocks: &Range<usize>,
        normed: &Cells<D>,
    ) -> Option<[Cells<D>; 3]> {
        let model = self.input.model;
        let len = (model.heads * model.head_dim) as usize * self.rows();
        // One product computes all three, unless the keys have more rows.
        let is_fused = key_blocks.len() == self.blocks.count;
        let acc = self.multiply_next(
            if is_fused { 3 } else { 1 },
            &self.select_rows(normed),
            1,
            0,
        )?;
        let mut q = self.finish_projection("q", &acc.slice(0, len), spec.q_bias)?;
        let mut keys = self.over(key_blocks);
        let acc = if is_fused {
            acc.slice(len, acc.len - len)
        } else {
            keys.multiply_next(2, &keys.select_rows(normed), 1, 0)?
        };
        let len = acc.len / 2;
        let features = &spec.features;
        let mut k = keys.finish_projection("k", &acc.slice(0, len), spec.k_bias)?;
        let mut v = keys.finish_projection("v", &acc.slice(len, len), &features.v_bias)?;
        if let Some(eps) = features.value_norm {
            v = keys.projection_norm("v", model.value_norm_shape(), eps, None, &v)?;
        }
        if let Some(norm) = features.qk_norm {
            q = self.qk_norm(norm, 0, &q)?;
            k = self.over(key_blocks).qk_norm(norm, 1, &k)?;
        }
        if model.rotates() {
            let tables = self.rope_tables(spec.frequencies(model))?;
            q = self.apply_rope("q.turn", &q, model.heads, &tables)?;
            k = self
                .over(key_blocks)
                .apply_rope("k.turn", &k, model.kv_heads, &tables)?;
        }
        Some([q, k, v])
    }

    /// Computes the weighted sums of the queries in `block`, which see keys in `key_blocks`.
    fn attend(
        &mut self,
        attention: &Attention<D>,
        block: usize,
        key_blocks: &Range<usize>,
    ) -> Option<()> {
        let model = self.input.model;
        let token_log = self.blocks.log;
        let order = model.order();
        let keys = key_blocks.len() << token_log;
        let has_squares = token_log.min(order.part_log()) >= SQUARE_LOG;
        let side = if has_squares { 1 << SQUARE_LOG } else { 1 };
        let shape = [
            self.rows_arg(),
            u64_arg(attention.key_rows),
            self.token_arg(),
            u32_arg(order.low_log()),
            u32_arg(model.heads as usize >> order.low_log()),
            u32_arg(order.blocks()),
            u32_arg(keys),
            u32_arg(side),
        ];
        let first_query = block << token_log;
        let first_key = key_blocks.start << token_log;
        let scores = self
            .pass
            .allocate_cells((model.heads as usize * keys) << token_log);
        let squares = scores.len / (side * side);
        let inputs = [
            attention.q.arg_at(first_query),
            attention.k.arg_at(first_key),
        ];
        let other_args = [
            u32_arg(model.qk_part_log()),
            u32_arg(model.qk_parts()),
            u64_arg(squares),
            scores.arg(),
        ];
        let args = [&inputs[..], &shape, &other_args].concat();
        self.pass
            .backend
            .launch_over("block_scores", squares as u64, &args);

        let weights = self.softmax(attention, block, key_blocks, scores)?;
        for weighted in attention.values.iter().filter(|it| !it.has_sums) {
            let squares = weighted.sums.len / self.blocks.count / (side * side);
            let inputs = [weights.arg(), weighted.values.arg_at(first_key)];
            let other_args = [
                u32_arg(order.part_log()),
                u64_arg(squares),
                weighted.sums.arg_at(first_query),
            ];
            let args = [&inputs[..], &shape, &other_args].concat();
            self.pass
                .backend
                .launch_over("block_mix", squares as u64, &args);
        }
        Some(())
    }

    /// Turns one block's scores into attention weights, and writes the columns of both.
    fn softmax(
        &mut self,
        attention: &Attention<D>,
        block: usize,
        key_blocks: &Range<usize>,
        scores: Cells<D>,
    ) -> Option<Cells<D>> {
        let token_log = self.blocks.log;
        let low_log = self.input.model.order().low_log();
        // Heads form blocks of `2^low_log`; `groups` counts the blocks of query heads.
        let groups = self.input.model.heads as usize >> low_log;
        let keys = key_blocks.len() << token_log;
        let queries = scores.len / keys;
        let pairs = |group| {
            key_blocks
                .clone()
                .map(move |key_block| format!("score.{block}.{key_block}.{group}"))
        };
        let names: Vec<String> = (0..groups).flat_map(pairs).collect();
        let is_lean = self
            .pass
            .store
            .contains(&format!("mass.{}.far", block * groups));
        let is_committed = |column: &str| !(is_lean && column.ends_with(".beyond"));
        let mut suffixes = [&WEIGHT_COLUMNS[..], &[".sum"]].concat();
        suffixes.retain(|suffix| is_committed(suffix));
        let score_columns = self.take_targets(&names, &suffixes, scores.len)?;
        let (scores, uncapped) = match &attention.cap {
            Some(cap) => (
                self.over(&(0..1)).soft_cap(cap, &names, &scores)?,
                Some(scores),
            ),
            None => (scores, None),
        };
        let names: Vec<String> = (block * groups..(block + 1) * groups)
            .flat_map(|i| {
                softmax_row_columns(|part| format!("{part}.{i}"), attention.sinks.is_some())
                    .into_iter()
                    .filter(|column| is_committed(column))
                    .chain(is_lean.then(|| format!("mass.{i}.far")))
            })
            .collect();
        let query_columns = self
            .pass
            .store
            .take_targets(&names, names.len() / groups, queries)?;
        let [exp_at, exp_before] = self.exp_tables(attention.mass);
        let args = [
            scores.arg(),
            uncapped.as_ref().map_or(NULL, Cells::arg),
            attention.sinks.as_ref().map_or(NULL, Buffer::arg),
            exp_at.arg(),
            exp_before.arg(),
            attention
                .visible
                .arg_at(size_of::<[u32; 2]>() * (block << token_log)),
            self.token_arg(),
            u32_arg(low_log),
            Arg::U32(attention.score_shift.into()),
            u32_arg(key_blocks.start << token_log),
            u32_arg(keys),
            Arg::U32(is_lean.into()),
            score_columns.addresses.arg(),
            query_columns.addresses.arg(),
            u64_arg(queries),
        ];
        let warps =
            (keys.div_ceil(SOFTMAX_KEYS_PER_WARP) as u32).min(THREADS_PER_BLOCK / WARP_SIZE);
        self.pass.backend.launch_grid(
            "block_softmax",
            queries.div_ceil(SOFTMAX_ROWS) as u64,
            warps * WARP_SIZE,
            4 * SOFTMAX_ROWS * warps as usize,
            &args,
        );
        Some(scores)
    }
}

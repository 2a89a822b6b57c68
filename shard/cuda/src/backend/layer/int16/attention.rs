//! Computes attention, one block of queries at a time.

use super::keys::Keys;
use super::soft_cap::CapTable;
use super::{Cells, Int16Pass, NULL, u32_arg, u64_arg};
use crate::backend::launch::{Buffer, THREADS_PER_BLOCK, WARP_SIZE};
use crate::backend::layer::retained::RetainedSteps;
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::Pass;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Layer, Latents};
use obelysk_protocol::circuit::int16::{CARRY_LOW_BITS, FINE_BITS, Mass};
use std::ops::Range;

/// Column suffixes for a key of a softmax: its index into the exponential table, a flag that the
/// index is beyond the table, and the table's values at that index and the one before.
pub(super) const WEIGHT_COLUMNS: [&str; 4] = [".index", ".beyond", ".p", ".before"];
/// The side of a warp's tile in the two products, as in `attention_products.cu`.
const PRODUCT_TILE: usize = 32;
/// Number of warps in a thread block of those products. They share their queries.
const PRODUCT_WARPS: usize = 4;
/// Number of keys that a warp of the weighted sums takes. Its tile's atomic additions then cost little.
const KEYS_PER_WARP: usize = 1024;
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
    v: Cells<D>,
    keys: Keys,
    /// The weighted sums of the values, or of their low bits and of their rest in fine attention.
    sums: Vec<WeightedSums<D>>,
    /// [`Keys::visible`] on the device.
    visible: Buffer<D>,
    score_shift: u8,
    cap: Option<CapTable<D>>,
    sinks: Option<Buffer<D>>,
    mass: Mass,
}

/// The weighted sums of `(value >> shift) & mask`.
struct WeightedSums<D: Device> {
    shift: usize,
    mask: u32,
    sums: Cells<D>,
    /// Whether `sums` was retained, and is therefore complete already.
    is_retained: bool,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs attention, and returns its rounded output. `normed` has all rows of the text.
    pub(super) fn attention(
        &mut self,
        spec: &Int16Layer,
        pass: &Pass,
        normed: &Cells<D>,
    ) -> Option<Cells<D>> {
        let features = &spec.features;
        let own = pass.keys(self.input.input, spec.window);
        let latents = match features.latents {
            Some(latents) => Some(self.over(&own.blocks).latents(latents, normed)?),
            None => None,
        };
        let [q, k, v] =
            self.queries_keys_values(spec, &own.blocks, latents.as_ref().unwrap_or(normed))?;
        drop(latents);
        let keys = Keys::new(self.input.text(), spec.window, &own, self.blocks.log);
        let pages = match self.input.prefix {
            Some(_) => self.extend_state([&k, &v])?,
            None => Vec::new(),
        };
        let pages = &pages[keys.pages.clone()];
        let mass = Mass::of_attention(features);
        let parts: &[(usize, u32)] = match mass {
            Mass::Standard => &[(0, u32::MAX)],
            Mass::Fine => {
                // The low bits have no column.
                let blocks = self.existing_blocks("v", ".coarse");
                (self.over(&own.blocks)).write_limbs(
                    &v,
                    &blocks,
                    &[".fine", ".coarse"],
                    FINE_BITS as u8,
                )?;
                self.write_coarse_pages(pages, keys.pages.start)?;
                &[(0, (1 << FINE_BITS) - 1), (FINE_BITS, u32::MAX)]
            }
        };
        let with_sums = |&(shift, mask)| self.weighted_sums(shift, mask, q.len);
        let attention = Attention {
            sums: parts.iter().map(with_sums).collect(),
            q,
            k: self.after_pages(pages, 0, k),
            v: self.after_pages(pages, 1, v),
            mass,
            visible: self.pass.backend.constant(cast_slice(&keys.visible)),
            keys,
            score_shift: spec.score_shift,
            cap: self.cap_table(),
            sinks: self.upload_biases(&features.sinks).0,
        };
        for block in 0..self.blocks.count {
            self.attend(&attention, block, &attention.keys.met_by(block)?)?;
        }
        if let Some(retained) = &self.pass.retained {
            for weighted in attention.sums.iter().filter(|it| !it.is_retained) {
                retained.retain(&weighted.sums.data);
            }
        }
        self.round_mix(&attention.sums, features.mix_shift().into())
    }

    /// Returns `len` retained sums, or else zeros to which they are added.
    fn weighted_sums(&self, shift: usize, mask: u32, len: usize) -> WeightedSums<D> {
        let retained = self.pass.retained.as_ref().and_then(RetainedSteps::reuse);
        WeightedSums {
            shift,
            mask,
            is_retained: retained.is_some(),
            sums: retained.map_or_else(|| self.pass.zero_cells(len), |data| Cells { data, len }),
        }
    }

    /// Writes the columns of the weighted sums, and rounds `shift` bits off them.
    fn round_mix(&mut self, values: &[WeightedSums<D>], shift: usize) -> Option<Cells<D>> {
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
        let acc = self.multiply_feature(FeatureMatrix::Latent, &self.select_rows(normed), 1, 0)?;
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
        spec: &Int16Layer,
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
        let mut q = self.finish_projection("q", &acc.slice(0, len), &spec.q_bias)?;
        let mut keys = self.over(key_blocks);
        let acc = if is_fused {
            acc.slice(len, acc.len - len)
        } else {
            keys.multiply_next(2, &keys.select_rows(normed), 1, 0)?
        };
        let len = acc.len / 2;
        let features = &spec.features;
        let mut k = keys.finish_projection("k", &acc.slice(0, len), &spec.k_bias)?;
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

    /// Computes the weighted sums of the queries in `block`, which meet these keys.
    fn attend(
        &mut self,
        attention: &Attention<D>,
        block: usize,
        keys: &Range<usize>,
    ) -> Option<()> {
        let model = self.input.model;
        let backend = self.pass.backend;
        let token_log = self.blocks.log;
        let order = model.order();
        let heads = model.heads as usize;
        let shape = [
            self.rows_arg(),
            u64_arg(attention.keys.len()),
            self.token_arg(),
            u32_arg(order.low_log()),
            u32_arg(heads >> order.low_log()),
            u32_arg(order.blocks()),
            u32_arg(keys.len()),
        ];
        // Every head has this many tiles for each 32 queries.
        let launch = |kernel, tiles: usize, args: &[&[Arg]]| {
            let warps = heads * (1usize << token_log).div_ceil(PRODUCT_TILE) * tiles;
            let threads = PRODUCT_WARPS.min(warps) as u32 * WARP_SIZE;
            let blocks = warps.div_ceil(PRODUCT_WARPS) as u64;
            backend.launch_grid(kernel, blocks, threads, 0, &args.concat());
        };
        let first_query = block << token_log;
        let scores = self.pass.allocate_cells((heads * keys.len()) << token_log);
        let inputs = [
            attention.q.arg_at(first_query),
            attention.k.arg_at(keys.start),
        ];
        let channels = [model.qk_part_log(), model.head_dim as usize].map(u32_arg);
        let tiles = keys.len().div_ceil(PRODUCT_TILE);
        launch(
            "block_scores",
            tiles,
            &[&inputs, &shape, &channels, &[scores.arg()]],
        );

        let weights = self.softmax(attention, block, keys, scores)?;
        let inputs = [weights.arg(), attention.v.arg_at(keys.start)];
        let sizes = [order.part_log(), model.head_dim as usize, KEYS_PER_WARP].map(u32_arg);
        let tiles =
            keys.len().div_ceil(KEYS_PER_WARP) * (model.head_dim as usize).div_ceil(PRODUCT_TILE);
        for weighted in attention.sums.iter().filter(|it| !it.is_retained) {
            let output = [
                u32_arg(weighted.shift),
                Arg::U32(weighted.mask),
                weighted.sums.arg_at(first_query),
            ];
            launch("block_mix", tiles, &[&inputs, &shape, &sizes, &output]);
        }
        Some(())
    }

    /// Turns one block's scores into attention weights, and writes the columns of both.
    fn softmax(
        &mut self,
        attention: &Attention<D>,
        block: usize,
        keys: &Range<usize>,
        scores: Cells<D>,
    ) -> Option<Cells<D>> {
        let low_log = self.input.model.order().low_log();
        // Heads form blocks of `2^low_log`; `groups` counts the blocks of query heads.
        let groups = self.input.model.heads as usize >> low_log;
        let queries = scores.len / keys.len();
        let pairs = |group| {
            let numbers = attention.keys.block_numbers(keys);
            numbers.map(move |key_block| format!("score.{block}.{key_block}.{group}"))
        };
        let names: Vec<String> = (0..groups).flat_map(pairs).collect();
        let suffixes = [&WEIGHT_COLUMNS[..], &[".sum"]].concat();
        let score_columns = self.take_targets(&names, &suffixes, scores.len)?;
        // The softmax reads the capped scores, but the column of sums must hold the products.
        let (scores, uncapped) = match &attention.cap {
            Some(cap) => (
                self.over(&(0..1)).soft_cap(cap, &names, &scores)?,
                Some(scores),
            ),
            None => (scores, None),
        };
        let row_columns = |i| {
            let columns = softmax_row_columns(|part| format!("{part}.{i}"), true);
            columns.into_iter().chain([format!("mass.{i}.far")])
        };
        let names: Vec<String> = (block * groups..(block + 1) * groups)
            .flat_map(row_columns)
            .collect();
        let query_columns =
            (self.pass.store).take_targets(&names, names.len() / groups, queries)?;
        let [exp_at, exp_before] = self.exp_tables(attention.mass);
        let first_query = block << self.blocks.log;
        let [score_addresses, score_log] = score_columns.args();
        let args = [
            scores.arg(),
            uncapped.as_ref().map_or(NULL, Cells::arg),
            attention.sinks.as_ref().map_or(NULL, Buffer::arg),
            exp_at.arg(),
            exp_before.arg(),
            (attention.visible).arg_at(size_of::<[u32; 2]>() * first_query),
            self.token_arg(),
            u32_arg(low_log),
            Arg::U32(attention.score_shift.into()),
            u32_arg(keys.start),
            u32_arg(keys.len()),
            u32_arg(attention.keys.gap.start),
            u32_arg(attention.keys.gap.len()),
            score_addresses,
            score_log,
            query_columns.addresses.arg(),
            u64_arg(queries),
        ];
        // The warps of a block share its queries' keys, so a short text needs fewer of them.
        let warps =
            (keys.len().div_ceil(SOFTMAX_KEYS_PER_WARP) as u32).min(THREADS_PER_BLOCK / WARP_SIZE);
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

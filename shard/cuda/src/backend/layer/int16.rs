//! Computes an int16 decoder layer on the GPU. Weights have two base-256 digits, and columns are
//! split into blocks of `2^token_log` rows (token positions). Each such block is split further into
//! blocks of channels or heads. A cell is one array element. Steps and column names follow
//! `obelysk_model::infer::int16` and `obelysk_shard::witness::int16`.

use super::super::launch::{Buffer, THREADS_PER_BLOCK, WARP_SIZE};
use super::column_store::{ColumnTargets, block_names, column_names};
use super::rope::cosines_and_sines;
use super::{Cells, ForwardPass, STREAM_LIMBS};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::descriptor::{NormSpec, ResidualProjection};
use obelysk_protocol::circuit::int16::{SIGMA, reciprocals, visible};
use obelysk_shard::kernels::layer::Int16Input;

/// Target number of threads for a norm's sums over channels, across all rows.
const SUM_THREADS: usize = 1 << 16;
/// Column suffixes for an attention score. The first four are its index into the exponential table,
/// a flag that the index is beyond the table, and the table's values at that index and the one
/// before.
const SCORE_COLUMNS: [&str; 5] = [".index", ".beyond", ".p", ".before", ".sum"];
/// Column suffixes for the residual stream after a branch is added: its three limbs, followed by
/// the columns that prove the addition's rounding and wrap-around.
const RESIDUAL_COLUMNS: [&str; 7] = [".x0", ".x1", ".x2", ".wrap", ".top", ".low", ".high"];
/// Number of bits in the low limb of the attention output (`mix`).
const MIX_LOW_BITS: u8 = 8;
/// log2 of the side of the square of scores or attention outputs that a thread computes, if the
/// blocks of rows and the parts of a head are that large.
const SQUARE_LOG: usize = 2;
/// Number of softmax rows in a thread block, as in `int16.cu`.
const SOFTMAX_ROWS: usize = 8;
/// Number of keys for which a thread block of the softmax gets one more warp. Each thread then has
/// eight of them.
const SOFTMAX_KEYS_PER_WARP: usize = 32;

/// Returns the suffixes of a norm's per-row columns, in the order in which the `scale_rows` kernel
/// writes them. `g` are the 32 base-4 digits of the row's sum of squares. That sum is divided by
/// `4^sigma` to index a table of reciprocal square roots, and `o` has one flag per possible
/// `sigma`. Next come the table's value and the parts into which it and the row's scale are split.
/// `s` are the sums of products of two limbs, each with its low and high half, and `c` are carries.
fn norm_row_suffixes() -> Vec<String> {
    let mut suffixes: Vec<String> = (0..32).map(|k| format!(".row.g{k}")).collect();
    suffixes.extend(SIGMA.map(|sigma| format!(".row.o{sigma}")));
    suffixes.extend(
        ["recip", "r1", "r0", "r1.top", "quotient", "rest"].map(|suffix| format!(".row.{suffix}")),
    );
    for pair in ["00", "01", "02", "11", "12", "22"] {
        suffixes.extend([
            format!(".s{pair}"),
            format!(".row.s{pair}l"),
            format!(".row.s{pair}h"),
        ]);
    }
    suffixes.extend((0..3).map(|k| format!(".row.c{k}")));
    suffixes
}

fn u64_arg(n: usize) -> Arg {
    Arg::U64(n as u64)
}

fn u32_arg(n: usize) -> Arg {
    Arg::U32(n as u32)
}

/// The forward pass of an int16 decoder layer, together with its input.
pub(super) struct Int16Pass<'r, 'a, D: Device> {
    pub(super) pass: &'r mut ForwardPass<'a, D>,
    pub(super) input: Int16Input<'r>,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs the layer and returns the residual stream after it.
    pub(super) fn layer(&mut self) -> Option<Cells<D>> {
        let model = self.input.model;
        let spec = self.input.model.layers.get(self.input.layer)?;
        let x = self.pass.input_state(self.input.x);
        self.write_column(&x, "input.x", "")?;
        let normed = self.normalise(&x, &spec.attn_norm, None);
        self.write_column(&normed, "input.u", "")?;
        let mix = self.attention(&normed)?;
        let x = self.add_branch("attn", &spec.o, &x, &mix)?;
        let normed = self.norm("ffn_norm", &x, &spec.ffn_norm)?;
        let hidden = self.ffn_hidden(&normed)?;
        let x = self.add_branch("ffn", &spec.down, &x, &hidden)?;
        self.norm("next_norm", &x, model.norm_before(self.input.layer + 1))?;
        Some(x)
    }

    fn rows(&self) -> usize {
        self.input.positions.len()
    }

    fn token_blocks(&self) -> usize {
        self.rows() >> self.pass.token_log()
    }

    /// Returns the block names `{name}.0`, `{name}.1`, … for as long as the circuit has a column
    /// with this suffix in the block.
    pub(super) fn existing_blocks(&self, name: &str, suffix: &str) -> Vec<String> {
        (0..)
            .map(|i| format!("{name}.{i}"))
            .take_while(|block| self.pass.store.contains(&format!("{block}{suffix}")))
            .collect()
    }

    /// Like [`Self::existing_blocks`], for arrays whose channel blocks are numbered from zero in
    /// each block of rows.
    fn existing_nested_blocks(&self, name: &str, suffix: &str) -> Vec<String> {
        block_names(name, self.token_blocks())
            .iter()
            .flat_map(|block| self.existing_blocks(block, suffix))
            .collect()
    }

    pub(super) fn write_column(&mut self, x: &Cells<D>, name: &str, suffix: &str) -> Option<()> {
        self.write_limbs(x, &self.existing_blocks(name, suffix), &[suffix], 0)
    }

    /// Splits `x` into limbs of `bits` bits and writes one column per suffix.
    pub(super) fn write_limbs(
        &mut self,
        x: &Cells<D>,
        blocks: &[String],
        suffixes: &[&str],
        bits: u8,
    ) -> Option<()> {
        let targets =
            self.pass
                .store
                .take_targets(&column_names(blocks, suffixes), suffixes.len(), x.len)?;
        let [addresses, log] = targets.args();
        let token = self.pass.token_arg();
        let args = [
            x.arg(),
            u64_arg(self.rows()),
            token,
            Arg::U32(bits.into()),
            u32_arg(suffixes.len()),
            addresses,
            log,
            x.len_arg(),
        ];
        self.pass
            .backend
            .launch_over("block_columns", x.len as u64, &args);
        Some(())
    }

    /// Launches a kernel that produces `n` cells. The cell count and the output address are
    /// appended to `args`.
    fn compute_cells(&self, kernel: &'static str, n: usize, args: &[Arg]) -> Cells<D> {
        let out = self.pass.allocate_cells(n);
        self.pass
            .backend
            .launch_over(kernel, n as u64, &[args, &[u64_arg(n), out.arg()]].concat());
        out
    }

    /// Uploads the per-channel biases, if any. Returns the buffer, which must outlive the launch,
    /// and the kernel argument (null without biases).
    fn upload_biases(&self, bias: &[i32]) -> (Option<Buffer<D>>, Arg) {
        let buffer = (!bias.is_empty()).then(|| self.pass.upload_integers(bias));
        let arg = buffer.as_ref().map_or(Arg::Address(0), Buffer::arg);
        (buffer, arg)
    }

    /// Computes a norm and writes its columns.
    pub(super) fn norm(&mut self, name: &str, x: &Cells<D>, spec: &NormSpec) -> Option<Cells<D>> {
        let suffixes = norm_row_suffixes();
        let targets = self.pass.store.take_targets(
            &column_names(&block_names(name, self.token_blocks()), &suffixes),
            suffixes.len(),
            self.rows(),
        )?;
        let normed = self.normalise(x, spec, Some(&targets));
        self.write_limbs(
            &normed,
            &self.existing_nested_blocks(name, ".u"),
            &[".u"],
            0,
        )?;
        Some(normed)
    }

    /// Computes a norm. Writes its per-row columns only if `targets` is given.
    pub(super) fn normalise(
        &self,
        x: &Cells<D>,
        spec: &NormSpec,
        targets: Option<&ColumnTargets<D>>,
    ) -> Cells<D> {
        let backend = self.pass.backend;
        let rows = self.rows();
        // Six 64-bit sums per row.
        let sums = backend.zeros(12 * rows);
        let threads_per_row = (SUM_THREADS / rows).clamp(1, x.len / rows);
        let [count, one, channels, threads_arg] =
            [self.token_blocks(), 1, x.len / rows, threads_per_row].map(u64_arg);
        let args = [
            x.arg(),
            u32_arg(STREAM_LIMBS),
            self.pass.token_arg(),
            count,
            one,
            channels,
            threads_arg,
            sums.arg(),
        ];
        backend.launch_over("norm_sums", (rows * threads_per_row) as u64, &args);
        let [addresses, log] = targets.map_or([Arg::Address(0), Arg::U32(0)], ColumnTargets::args);
        let table = self.pass.upload_integers(&reciprocals().1);
        let mantissas = self.compute_cells(
            "scale_rows",
            rows,
            &[sums.arg(), Arg::U64(spec.eps), table.arg(), addresses, log],
        );
        self.compute_cells(
            "normed_cells",
            x.len,
            &[x.arg(), mantissas.arg(), u64_arg(rows)],
        )
    }

    /// Multiplies the next `count` matrices by `x`, split into `limbs` limbs of `bits` bits.
    fn multiply_next(
        &mut self,
        count: usize,
        x: &Cells<D>,
        limbs: usize,
        bits: u8,
    ) -> Option<Cells<D>> {
        let inputs = self.pass.limb_inputs(x, self.rows(), limbs, bits);
        self.pass.multiply_next(count, &inputs, limbs * self.rows())
    }

    /// Rounds accumulators to 16-bit values and applies the biases, without writing any columns.
    fn round(&self, acc: &Cells<D>, bias: &[i32]) -> Cells<D> {
        let (_bias_buffer, bias) = self.upload_biases(bias);
        self.compute_cells(
            "read_cells",
            acc.len,
            &[acc.arg(), bias, u64_arg(self.rows())],
        )
    }

    /// Rounds a projection of a norm's output, and writes the columns of both the accumulator and
    /// the result.
    fn finish_projection(&mut self, name: &str, acc: &Cells<D>, bias: &[i32]) -> Option<Cells<D>> {
        let y = self.round(acc, bias);
        self.write_column(acc, name, ".acc")?;
        self.write_column(&y, name, ".y")?;
        Some(y)
    }

    fn attention(&mut self, normed: &Cells<D>) -> Option<Cells<D>> {
        let model = self.input.model;
        let spec = self.input.model.layers.get(self.input.layer)?;
        let [queries, keys] = [model.heads, model.kv_heads]
            .map(|heads| heads as usize * model.head_dim as usize * self.rows());
        let acc = self.multiply_next(3, normed, 1, 0)?;
        let mut q = self.finish_projection("q", &acc.slice(0, queries), &spec.q_bias)?;
        let mut k = self.finish_projection("k", &acc.slice(queries, keys), &spec.k_bias)?;
        let v = self.finish_projection("v", &acc.slice(queries + keys, keys), &[])?;
        drop(acc);
        if model.rotates() {
            let cos_sin = cosines_and_sines(&model.frequencies, self.input.positions)?
                .map(|values| self.pass.upload_integers(&values));
            (q, k) = (
                self.apply_rope("q.turn", &q, model.heads, &cos_sin)?,
                self.apply_rope("k.turn", &k, model.kv_heads, &cos_sin)?,
            );
        }
        let key_ranges = visible(self.input.input, spec.window);
        let acc = self.pass.allocate_cells(queries);
        let range_bounds: Vec<u32> = key_ranges
            .iter()
            .flat_map(|&(first, end)| [first, end])
            .collect();
        let range_bounds = self.pass.backend.constant(cast_slice(&range_bounds));
        for (block, ranges) in key_ranges.chunks(1 << self.pass.token_log()).enumerate() {
            let first =
                ranges.iter().map(|ranges| ranges.0).min()? as usize >> self.pass.token_log();
            self.attend(
                first,
                block,
                [&q, &k, &v],
                &range_bounds,
                spec.score_shift,
                &acc,
            )?;
        }
        let mix = self.round(&acc, &[]);
        self.write_column(&acc, "mix", ".sum")?;
        self.write_limbs(
            &mix,
            &self.existing_blocks("mix", ".0"),
            &[".0", ".1"],
            MIX_LOW_BITS,
        )?;
        Some(mix)
    }

    /// Applies the rotary position embedding (RoPE) to `y` and writes the result's columns.
    fn apply_rope(
        &mut self,
        name: &str,
        y: &Cells<D>,
        heads: u32,
        [cos, sin]: &[Buffer<D>; 2],
    ) -> Option<Cells<D>> {
        let model = self.input.model;
        let out = self.pass.allocate_cells(y.len);
        let pairs = y.len / 2;
        // Heads form `groups` blocks of `2^low_log`. `part` is log2 of the number of channels in
        // one part of a head.
        let low_log = model.order().low_log();
        let part = u32_arg(model.qk_part_log());
        let groups = u64_arg(heads as usize >> low_log);
        let args = [
            y.arg(),
            cos.arg(),
            sin.arg(),
            u64_arg(self.rows()),
            u32_arg(low_log),
            part,
            groups,
            u64_arg(pairs),
            out.arg(),
        ];
        self.pass
            .backend
            .launch_over("turn_cells", pairs as u64, &args);
        self.write_column(&out, name, "")?;
        Some(out)
    }

    /// Computes attention of the queries in `block` over the keys in blocks `first..=block`, and
    /// writes the weighted sums of values to `mix`.
    fn attend(
        &mut self,
        first: usize,
        block: usize,
        [q, k, v]: [&Cells<D>; 3],
        visible: &Buffer<D>,
        shift: u8,
        mix: &Cells<D>,
    ) -> Option<()> {
        let model = self.input.model;
        let token_log = self.pass.token_log();
        let order = self.input.model.order();
        // Heads form blocks of `2^low_log`; `groups` counts the blocks of query heads.
        let groups = model.heads as usize >> order.low_log();
        let keys = (block + 1 - first) << token_log;
        let token = u32_arg(token_log);
        let low_log = u32_arg(order.low_log());
        let has_squares = token_log.min(order.part_log()) >= SQUARE_LOG;
        let side = if has_squares { 1 << SQUARE_LOG } else { 1 };
        let shape = [
            u64_arg(self.rows()),
            token,
            low_log,
            u32_arg(groups),
            u32_arg(order.blocks()),
            u32_arg(keys),
            u32_arg(side),
        ];
        // These offsets are in bytes, at four bytes per cell.
        let query_offset = (4 * block) << token_log;
        let key_offset = (4 * first) << token_log;
        let queries = groups << (token_log + order.low_log());
        let q = q.data.arg_at(query_offset);
        let k = k.data.arg_at(key_offset);
        let scores = self.pass.allocate_cells(queries * keys);
        let squares = scores.len / (side * side);
        let other_args = [
            u32_arg(model.qk_part_log()),
            u32_arg(model.qk_parts()),
            u64_arg(squares),
            scores.arg(),
        ];
        let args = [&[q, k][..], &shape, &other_args].concat();
        self.pass
            .backend
            .launch_over("block_scores", squares as u64, &args);

        let pairs = |group| {
            (first..=block).map(move |key_block| format!("score.{block}.{key_block}.{group}"))
        };
        let names: Vec<String> = (0..groups).flat_map(pairs).collect();
        let score_columns = self.pass.store.take_targets(
            &column_names(&names, &SCORE_COLUMNS),
            SCORE_COLUMNS.len(),
            scores.len,
        )?;
        // Lambda is the least softmax offset for which a query's weights sum to at most `2^15`.
        // `below` and `above` are the margins that prove this: of the sum at lambda, and of the sum
        // at lambda minus one.
        let query_columns = |i| {
            [
                format!("lambda.{i}.0"),
                format!("lambda.{i}.1"),
                format!("mass.{i}.below"),
                format!("mass.{i}.above"),
            ]
        };
        let names: Vec<String> = (block * groups..(block + 1) * groups)
            .flat_map(query_columns)
            .collect();
        let sums = self.pass.store.take_targets(&names, 4, queries)?;
        let [exp_at, exp_before] = self
            .input
            .tables
            .language
            .each_ref()
            .map(|table| self.pass.upload_integers(table));
        let tables = [
            scores.arg(),
            exp_at.arg(),
            exp_before.arg(),
            visible.arg_at(2 * query_offset),
            token,
            low_log,
            Arg::U32(shift.into()),
        ];
        let other_args = [
            u32_arg(first << token_log),
            u32_arg(keys),
            score_columns.addresses.arg(),
            sums.addresses.arg(),
            u64_arg(queries),
        ];
        let warps =
            (keys.div_ceil(SOFTMAX_KEYS_PER_WARP) as u32).min(THREADS_PER_BLOCK / WARP_SIZE);
        self.pass.backend.launch_grid(
            "block_softmax",
            queries.div_ceil(SOFTMAX_ROWS) as u64,
            warps * WARP_SIZE,
            4 * SOFTMAX_ROWS * warps as usize,
            &[tables.as_slice(), &other_args].concat(),
        );

        let squares = mix.len / self.token_blocks() / (side * side);
        let inputs = [scores.arg(), v.data.arg_at(key_offset)];
        let other_args = [
            u32_arg(order.part_log()),
            u64_arg(squares),
            mix.data.arg_at(query_offset),
        ];
        let args = [&inputs[..], &shape, &other_args].concat();
        self.pass
            .backend
            .launch_over("block_mix", squares as u64, &args);
        Some(())
    }

    /// Runs the feed-forward block up to the input of its down projection.
    fn ffn_hidden(&mut self, normed: &Cells<D>) -> Option<Cells<D>> {
        let spec = self.input.model.layers.get(self.input.layer)?;
        let len = self.input.model.ffn as usize * self.rows();
        let acc = self.multiply_next(1 + usize::from(spec.gated.is_some()), normed, 1, 0)?;
        let gate = self.finish_projection("gate", &acc.slice(0, len), &spec.gate_bias)?;
        let mut hidden = self.pass.apply_table(&gate, &spec.activation)?;
        if let Some(shift) = spec.gated {
            let up = self.finish_projection("up", &acc.slice(len, len), &[])?;
            self.write_column(&hidden, "inner", ".g")?;
            hidden = self.compute_cells(
                "gate_cells",
                len,
                &[hidden.arg(), up.arg(), Arg::U32(shift.into())],
            );
        }
        self.write_limbs(
            &hidden,
            &self.existing_blocks("inner", ".0"),
            &[".0", ".1"],
            spec.down.low,
        )?;
        Some(hidden)
    }

    /// Projects `branch` and adds the result to the residual stream `x`.
    fn add_branch(
        &mut self,
        name: &str,
        spec: &ResidualProjection,
        x: &Cells<D>,
        branch: &Cells<D>,
    ) -> Option<Cells<D>> {
        let acc = self.multiply_next(1, branch, 2, spec.low)?;
        let targets = self.pass.store.take_targets(
            &column_names(
                &self.existing_nested_blocks(name, RESIDUAL_COLUMNS[0]),
                &RESIDUAL_COLUMNS,
            ),
            RESIDUAL_COLUMNS.len(),
            x.len,
        )?;
        let (_bias_buffer, bias) = self.upload_biases(&spec.bias);
        let [addresses, log] = targets.args();
        let [low, shift, stream] =
            [spec.low, spec.shift, self.input.model.stream_log].map(|bits| Arg::U32(bits.into()));
        let args = [
            acc.arg(),
            x.arg(),
            bias,
            u64_arg(self.rows()),
            self.pass.token_arg(),
            low,
            shift,
            stream,
            addresses,
            log,
        ];
        Some(self.compute_cells("added_cells", x.len, &args))
    }
}

//! Computes an int16 decoder's segments on the GPU. Weights have two base-256 digits, and columns
//! are split into blocks of `2^token_log` rows (token positions). Each such block is split further
//! into blocks of channels or heads. A cell is one array element. Steps and column names follow
//! `obelysk_model::infer::int16` and `obelysk_shard::witness::int16`.

mod attention;
mod delta;
mod dense_block;
mod experts;
mod head;
mod keys;
mod layer;
mod norm;
mod output_gate;
mod residual;
mod rope;
mod router;
mod scores;
mod sigmoid;
mod soft_cap;
mod state;

pub(super) use state::NewState;

use super::super::launch::{Buffer, threads_for};
use super::column_store::{ColumnTargets, block_names, column_names};
use super::{Cells, ForwardPass};
use crate::device::{Arg, Device};
use obelysk_model::weights::int16_segment_shapes;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::FeatureMatrix;
use obelysk_protocol::circuit::int16::Mass;
use obelysk_shard::kernels::layer::Int16Input;
use std::ops::Range;

/// Column suffixes for the two limbs of a value.
const LIMBS: [&str; 2] = [".0", ".1"];
/// The argument for an array that a kernel does not need.
const NULL: Arg = Arg::Address(0);

/// Returns the arguments for columns that a kernel writes only if they exist.
fn optional_targets<D: Device>(targets: Option<&ColumnTargets<D>>) -> [Arg; 2] {
    targets.map_or([NULL, Arg::U32(0)], ColumnTargets::args)
}

fn u64_arg(n: usize) -> Arg {
    Arg::U64(n as u64)
}

fn u32_arg(n: usize) -> Arg {
    Arg::U32(n as u32)
}

/// The forward pass of an int16 decoder's segment, for arrays with certain rows.
pub(super) struct Int16Pass<'r, 'a, D: Device> {
    pub(super) pass: &'r mut ForwardPass<'a, D>,
    pub(super) input: Int16Input<'r>,
    /// The rows of the arrays.
    blocks: TokenBlocks,
    /// The index of their first row in the text.
    first_row: usize,
    /// Number of expert slots whose blocks follow one another in the arrays, or 0 outside a mixture.
    slots: u32,
}

impl<'r, 'a, D: Device> Int16Pass<'r, 'a, D> {
    /// Starts with arrays that have all rows of the text.
    pub(super) fn new(pass: &'r mut ForwardPass<'a, D>, input: Int16Input<'r>) -> Self {
        Self {
            pass,
            input,
            blocks: TokenBlocks::blocks(input.input.tokens()),
            first_row: 0,
            slots: 0,
        }
    }

    /// Switches to arrays whose rows are not those of the text.
    fn with_blocks(&mut self, blocks: TokenBlocks) -> Int16Pass<'_, 'a, D> {
        Int16Pass {
            pass: self.pass,
            input: self.input,
            blocks,
            first_row: self.first_row,
            slots: 0,
        }
    }

    /// Switches to arrays that have only these blocks of the text.
    fn over(&mut self, blocks: &Range<usize>) -> Int16Pass<'_, 'a, D> {
        let log = self.blocks.log;
        Int16Pass {
            first_row: blocks.start << log,
            ..self.with_blocks(TokenBlocks {
                log,
                count: blocks.len(),
            })
        }
    }

    fn rows(&self) -> usize {
        self.blocks.rows()
    }

    fn rows_arg(&self) -> Arg {
        u64_arg(self.rows())
    }

    fn token_arg(&self) -> Arg {
        u32_arg(self.blocks.log)
    }

    /// Returns the index of the first row that is padding, which may lie beyond the arrays.
    fn padding_arg(&self) -> Arg {
        u64_arg(self.input.input.tokens().saturating_sub(self.first_row))
    }

    /// Returns the index of a feature's matrix among those not used yet.
    fn matrix_index(&self, kind: FeatureMatrix) -> Option<usize> {
        let shapes = int16_segment_shapes(self.input.model, self.input.layer + 1);
        let unused = &shapes[shapes.len() - self.pass.matrices.len()..];
        unused.iter().position(|(name, ..)| name == kind.name())
    }

    /// Returns the block names `{name}.0`, `{name}.1`, … for as long as the circuit has a column
    /// with this suffix in the block.
    pub(super) fn existing_blocks(&self, name: &str, suffix: &str) -> Vec<String> {
        (0..)
            .map(|i| format!("{name}.{i}"))
            .take_while(|block| self.pass.store.contains(&format!("{block}{suffix}")))
            .collect()
    }

    /// Like [`Self::existing_blocks`], for each of these names in turn.
    fn existing_blocks_of(&self, names: &[String], suffix: &str) -> Vec<String> {
        names
            .iter()
            .flat_map(|name| self.existing_blocks(name, suffix))
            .collect()
    }

    /// Like [`Self::existing_blocks`], for arrays whose channel blocks are numbered from zero in
    /// each block of rows.
    fn existing_nested_blocks(&self, name: &str, suffix: &str) -> Vec<String> {
        self.existing_blocks_of(&block_names(name, self.blocks.count), suffix)
    }

    /// Returns the columns with these suffixes for an array of `cells` cells.
    fn take_targets(
        &mut self,
        blocks: &[String],
        suffixes: &[impl AsRef<str>],
        cells: usize,
    ) -> Option<ColumnTargets<D>> {
        self.pass
            .store
            .take_targets(&column_names(blocks, suffixes), suffixes.len(), cells)
    }

    /// Like [`Self::take_targets`], for all blocks of `name` that have the first suffix. In a mixture,
    /// each slot has its own.
    fn take_named(
        &mut self,
        name: &str,
        suffixes: &[&str],
        cells: usize,
    ) -> Option<ColumnTargets<D>> {
        let names: Vec<String> = match self.slots {
            0 => vec![name.to_owned()],
            slots => (0..slots)
                .map(|slot| format!("slot{slot}.{name}"))
                .collect(),
        };
        self.take_targets(
            &self.existing_blocks_of(&names, suffixes[0]),
            suffixes,
            cells,
        )
    }

    /// Writes `x` as a low limb of `bits` bits and a high limb.
    fn write_two_limbs(&mut self, x: &Cells<D>, name: &str, bits: u8) -> Option<()> {
        self.write_limbs(x, &self.existing_blocks(name, LIMBS[0]), &LIMBS, bits)
    }

    pub(super) fn write_column(&mut self, x: &Cells<D>, name: &str, suffix: &str) -> Option<()> {
        let targets = self.take_named(name, &[suffix], x.len)?;
        self.fill_targets(x, &targets, 0);
        Some(())
    }

    /// Splits `x` into limbs of `bits` bits and writes one column per suffix.
    pub(super) fn write_limbs(
        &mut self,
        x: &Cells<D>,
        blocks: &[String],
        suffixes: &[&str],
        bits: u8,
    ) -> Option<()> {
        let targets = self.take_targets(blocks, suffixes, x.len)?;
        self.fill_targets(x, &targets, bits);
        Some(())
    }

    fn fill_targets(&self, x: &Cells<D>, targets: &ColumnTargets<D>, bits: u8) {
        let limbs = [x.arg(), Arg::U32(bits.into()), u32_arg(targets.kinds)];
        self.launch_runs("block_columns", x.len, &[&limbs, &targets.args()]);
    }

    /// Launches a kernel with a thread for each run of an array of `n` cells; see `CellRun` in
    /// `int16.cu`. The array's shape is appended to `args`.
    fn launch_runs(&self, kernel: &'static str, n: usize, args: &[&[Arg]]) {
        let runs = (if self.blocks.log < 2 { n } else { n / 4 }) as u64;
        let threads = threads_for(runs);
        let mut args = args.concat();
        args.extend([self.rows_arg(), self.token_arg(), u64_arg(n)]);
        (self.pass.backend).launch_grid(kernel, runs.div_ceil(threads.into()), threads, 0, &args);
    }

    /// Like [`Self::launch_runs`], for a kernel that also takes the address of a new array.
    fn compute_runs(&self, kernel: &'static str, n: usize, args: &[&[Arg]]) -> Cells<D> {
        let out = self.pass.allocate_cells(n);
        self.launch_runs(kernel, n, &[&args.concat(), &[out.arg()]]);
        out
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
        let arg = buffer.as_ref().map_or(NULL, Buffer::arg);
        (buffer, arg)
    }

    /// Multiplies the next `count` matrices by `x`, split into `limbs` limbs of `bits` bits.
    fn multiply_next(
        &mut self,
        count: usize,
        x: &Cells<D>,
        limbs: usize,
        bits: u8,
    ) -> Option<Cells<D>> {
        let x = x.activations(self.rows(), limbs, bits);
        self.pass.multiply_next(count, &x)
    }

    /// Like [`Self::multiply_next`], for a feature's matrix.
    fn multiply_feature(
        &self,
        kind: FeatureMatrix,
        x: &Cells<D>,
        limbs: usize,
        bits: u8,
    ) -> Option<Cells<D>> {
        let matrix = self.pass.matrices[self.matrix_index(kind)?];
        (self.pass).multiply(&[matrix], None, &x.activations(self.rows(), limbs, bits))
    }

    /// Rounds `shift` bits off every cell.
    fn coarsen(&self, x: &Cells<D>, shift: usize) -> Cells<D> {
        self.compute_runs("coarsen_cells", x.len, &[&[x.arg(), u32_arg(shift)]])
    }

    /// Uploads the two exponential tables of a softmax.
    fn exp_tables(&self, mass: Mass) -> [Buffer<D>; 2] {
        (mass.exponentials()).map(|table| self.pass.upload_integers(&table))
    }

    /// Rounds a projection of a norm's output, and writes the columns of both the accumulator and
    /// the result.
    fn finish_projection(&mut self, name: &str, acc: &Cells<D>, bias: &[i32]) -> Option<Cells<D>> {
        let (_bias_buffer, bias) = self.upload_biases(bias);
        self.round_projection(name, acc, bias, NULL)
    }

    /// Like [`Self::finish_projection`], with the addresses of each channel's bias and of an offset for
    /// each rounded cell.
    fn round_projection(
        &mut self,
        name: &str,
        acc: &Cells<D>,
        bias: Arg,
        offsets: Arg,
    ) -> Option<Cells<D>> {
        let targets = self.take_named(name, &[".acc", ".y"], acc.len)?;
        let inputs = [acc.arg(), bias, offsets];
        Some(self.compute_runs("read_cells", acc.len, &[&inputs, &targets.args()]))
    }
}

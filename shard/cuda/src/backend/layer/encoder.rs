//! Computes an encoder layer on the GPU: projections, bidirectional attention, and a
//! mean-subtracting norm after each residual connection.

use super::attention::HeadLayout;
use super::column_store::block_names;
use super::{Cells, ForwardPass, STREAM_LIMBS};
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::descriptor::Residual;
use obelysk_protocol::circuit::shape::Blocks;
use obelysk_shard::kernels::layer::EncoderInput;

/// Target number of threads for summing over channels, across all rows.
const SUM_THREADS: usize = 1 << 16;
/// Column suffixes for the limbs of a value after the mean is subtracted.
const CENTRED_COLUMNS: [&str; STREAM_LIMBS] = [".z0", ".z1", ".z2"];
/// Column suffixes for a row's mean: its low 16 bits and its remaining bits, the sum of the centred
/// row plus half the width, and the two carries between the limbs of that sum.
const MEAN_COLUMNS: [&str; 5] = ["mu0", "mu1", "val", "k0", "k1"];

impl<D: Device> ForwardPass<'_, D> {
    /// Loads the input hidden state, whose values must have 16 bits, and writes its columns.
    pub(super) fn load_encoder_input(&mut self, x: &[i32]) -> Option<Cells<D>> {
        let fits_i16 = x.iter().all(|&v| i16::try_from(v).is_ok());
        if !fits_i16 || x.len() != self.layout.width << self.token_log() {
            return None;
        }
        let hidden = self.input_state(x);
        self.write_column(&hidden, &self.stream_blocks("input"), "")?;
        Some(hidden)
    }

    /// Runs an encoder's layer and returns the hidden state after it.
    pub(super) fn encoder_layer(&mut self, input: &EncoderInput<'_>) -> Option<Cells<D>> {
        let spec = input.spec;
        let rows = 1usize << self.token_log();
        let heads = HeadLayout::of(input.encoder)?;
        if self.circuit.visible.len() != rows {
            return None;
        }
        let hidden = self.load_encoder_input(input.x)?;

        // Queries, keys and values have the same input, so one launch multiplies all three.
        let acc = self.multiply_next(3, &hidden.activations(rows, 1, 0))?;
        if acc.len != 3 * hidden.len {
            return None;
        }
        let q = self.requantise(&self.stream_blocks("q"), &spec.q, &acc.slice(0, hidden.len))?;
        let k = self.requantise(
            &self.stream_blocks("k"),
            &spec.k,
            &acc.slice(hidden.len, hidden.len),
        )?;
        let v = self.requantise(
            &self.stream_blocks("v"),
            &spec.v,
            &acc.slice(2 * hidden.len, hidden.len),
        )?;
        let mix = self.attention(input, &heads, &q, &k, &v)?;
        self.write_column(&mix, &self.stream_blocks("mix"), ".y")?;
        let attention_output = self.project_and_round("o", spec.o.e, &mix)?;
        let hidden =
            self.residual_norm("norm1", &spec.attn_residual, &hidden, &attention_output)?;

        let ffn_blocks = block_names("up", Blocks::of(input.encoder.ffn as usize).count);
        let acc = self.multiply_next(1, &hidden.activations(rows, 1, 0))?;
        let up = self.requantise(&ffn_blocks, &spec.up, &acc)?;
        let activated = self.activate(&ffn_blocks, &spec.activation, &up)?;
        let down = self.project_and_round("down", spec.down.e, &activated)?;
        self.residual_norm("norm2", &spec.ffn_residual, &hidden, &down)
    }

    /// Applies an activation function through its table and writes the outputs as columns.
    fn activate(&mut self, blocks: &[String], table: &[i16], x: &Cells<D>) -> Option<Cells<D>> {
        let table: Vec<i32> = table.iter().map(|&v| v.into()).collect();
        let out = self.apply_table(x, &table)?;
        self.write_column(&out, blocks, ".g")?;
        Some(out)
    }

    /// Multiplies `x` by the next weight matrix and rounds the accumulators, without the final
    /// scaling step.
    fn project_and_round(&mut self, name: &str, exponent: u8, x: &Cells<D>) -> Option<Cells<D>> {
        let acc = self.multiply_next(1, &x.activations(1 << self.token_log(), 1, 0))?;
        self.round(&self.stream_blocks(name), exponent, &acc)
    }

    /// Applies the residual connection after a branch: returns the norm of
    /// `gain * hidden + mult * branch_output + bias`.
    fn residual_norm(
        &mut self,
        name: &str,
        residual: &Residual,
        hidden: &Cells<D>,
        branch_output: &Cells<D>,
    ) -> Option<Cells<D>> {
        let names = self.stream_blocks(name);
        let width = self.layout.width;
        if [&residual.gain, &residual.mult, &residual.bias]
            .iter()
            .any(|v| v.len() != width)
            || branch_output.len != hidden.len
        {
            return None;
        }
        let targets = self.store.take_targets(
            &names
                .iter()
                .map(|name| format!("{name}.rho_w"))
                .collect::<Vec<_>>(),
            1,
            hidden.len,
        )?;
        let [addresses, log] = targets.args();
        let x = self.allocate_cells(hidden.len);
        let token = self.token_arg();
        let [gain, mult, bias] =
            [&residual.gain, &residual.mult, &residual.bias].map(|v| self.upload_integers(v));
        let shift = Arg::U32(residual.shift.into());
        let n = hidden.len_arg();
        let args = [
            hidden.arg(),
            branch_output.arg(),
            gain.arg(),
            mult.arg(),
            bias.arg(),
            token,
            shift,
            addresses,
            log,
            n,
            x.arg(),
        ];
        self.backend
            .launch_over("residual_cells", hidden.len as u64, &args);

        self.layer_norm(name, &x, residual.norm.eps)
    }

    /// Subtracts each row's mean, rounded to the nearest integer, and returns the norm of the rest.
    pub(super) fn layer_norm(&mut self, name: &str, x: &Cells<D>, eps: u64) -> Option<Cells<D>> {
        let names = self.stream_blocks(name);
        let width = self.layout.width;
        let rows = 1usize << self.token_log();
        let token = self.token_arg();
        let divisor = width as i64;
        let mean: Vec<i32> = self
            .limb_sums(x, 1)
            .iter()
            .map(|sum| (sum + divisor / 2).div_euclid(divisor) as i32)
            .collect();
        let device_mean = self.upload_integers(&mean);
        let centred = self.allocate_cells(x.len);
        self.backend.launch_over(
            "center_cells",
            x.len as u64,
            &[
                x.arg(),
                device_mean.arg(),
                token,
                x.len_arg(),
                centred.arg(),
            ],
        );
        self.write_columns(&centred, &names, &CENTRED_COLUMNS)?;
        let limbs = self.limb_sums(&centred, STREAM_LIMBS);
        let [low, middle, high] = [0, 1, 2].map(|l| &limbs[l * rows..(l + 1) * rows]);
        // The sum is carried from limb to limb, as in `circuit::norm::mean`.
        let mean_columns = |i: usize| {
            let mu = i64::from(mean[i]);
            let value = low[i] + (middle[i] << 8) + (high[i] << 16) + divisor / 2;
            [
                mu & 0xffff,
                mu >> 16,
                value,
                middle[i] + (high[i] << 8),
                -high[i],
            ]
        };
        let values: Vec<i64> = (0..MEAN_COLUMNS.len())
            .flat_map(|column| (0..rows).map(move |i| mean_columns(i)[column]))
            .collect();
        self.write_host_columns(
            &MEAN_COLUMNS.map(|suffix| format!("{name}.row.{suffix}")),
            &values,
            rows,
        )?;
        self.norm(name, &centred, eps)
    }

    /// Sums each limb over the channels of each row. The result lists all rows of the first limb,
    /// then all rows of the next.
    fn limb_sums(&self, x: &Cells<D>, limbs: usize) -> Vec<i64> {
        let rows = 1usize << self.token_log();
        let channels = x.len / rows;
        let sums = self.backend.zeros(2 * limbs * rows);
        let threads_per_row = (SUM_THREADS / rows).clamp(1, channels.max(1));
        let [channels, threads_arg] = [channels, threads_per_row].map(|n| Arg::U64(n as u64));
        let args = [
            x.arg(),
            Arg::U32(limbs as u32),
            self.token_arg(),
            channels,
            threads_arg,
            sums.arg(),
        ];
        self.backend
            .launch_over("row_sums", (rows * threads_per_row) as u64, &args);
        sums.read_i64s(limbs * rows)
    }
}

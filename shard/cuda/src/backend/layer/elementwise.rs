//! Element-wise steps of the forward pass on the GPU: limb decomposition, requantisation, scaling
//! and table lookups. A cell is one element of an activation array. An array is split into named
//! blocks, each with its own witness columns. Steps return `None` if the circuit lacks these
//! columns.

use super::super::launch::Buffer;
use super::column_store::{ColumnTargets, column_names};
use super::{Cells, ForwardPass};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::descriptor::Requant;

/// Suffixes of the columns that a requantisation writes. `.v` is the rounding remainder together
/// with the bits above 16, `.s` flags an overflow of 16 bits, `.c` is the value to which an overflow
/// is clipped, and `.tau` is the rounded value wrapped to 16 bits.
const REQUANT_COLUMNS: [&str; 4] = [".v", ".s", ".c", ".tau"];

impl<D: Device> ForwardPass<'_, D> {
    /// Allocates an uninitialised array of `len` cells.
    pub(super) fn allocate_cells(&self, len: usize) -> Cells<D> {
        Cells {
            data: self.backend.buffer(4 * len),
            len,
        }
    }

    /// Writes values computed on the host into the columns `names`. `values` contains `rows` values
    /// for each column, one column after another.
    pub(super) fn write_host_columns(
        &mut self,
        names: &[String],
        values: &[i64],
        rows: usize,
    ) -> Option<()> {
        let targets = self.store.take_targets(names, names.len(), rows)?;
        let [addresses, log] = targets.args();
        let values = self.backend.upload(cast_slice(values));
        self.backend.launch_over(
            "put_columns",
            rows as u64,
            &[
                values.arg(),
                Arg::U32(names.len() as u32),
                addresses,
                log,
                Arg::U64(rows as u64),
            ],
        );
        Some(())
    }

    /// Allocates an array of `len` zeros.
    pub(super) fn zero_cells(&self, len: usize) -> Cells<D> {
        Cells {
            data: self.backend.zeros(len),
            len,
        }
    }

    /// Uploads integers as a constant buffer for a kernel to read.
    pub(super) fn upload_integers(&self, values: &[i32]) -> Buffer<D> {
        self.backend.constant(cast_slice(values))
    }

    /// Returns the input hidden state on the device. Skips the upload if the state is already
    /// resident.
    pub(super) fn input_state(&self, x: &[i32]) -> Cells<D> {
        let len = self.input_len(x);
        let resident = self.backend.input_state.clone();
        let resident = resident.filter(|state| state.len() == size_of::<i32>() * len);
        Cells {
            data: resident.unwrap_or_else(|| self.backend.upload(cast_slice(x))),
            len,
        }
    }

    /// Returns the length of the input hidden state. `x` is empty if only the device has it.
    pub(super) fn input_len(&self, x: &[i32]) -> usize {
        let held = self.backend.input_state.as_ref().filter(|_| x.is_empty());
        held.map_or(x.len(), |state| state.len() / size_of::<i32>())
    }

    /// Writes `x` to the column `{block}{suffix}` of each block.
    pub(super) fn write_column(
        &mut self,
        x: &Cells<D>,
        blocks: &[String],
        suffix: &str,
    ) -> Option<()> {
        self.write_columns(x, blocks, &[suffix])
    }

    /// Writes `x` as one limb column per suffix. With a single suffix, the column contains the
    /// value itself.
    pub(super) fn write_columns<K: AsRef<str>>(
        &mut self,
        x: &Cells<D>,
        blocks: &[String],
        suffixes: &[K],
    ) -> Option<()> {
        let targets =
            self.store
                .take_targets(&column_names(blocks, suffixes), suffixes.len(), x.len)?;
        let [addresses, log] = targets.args();
        self.backend.launch_over(
            "limb_columns",
            x.len as u64,
            &[
                x.arg(),
                Arg::U32(suffixes.len() as u32),
                addresses,
                log,
                x.len_arg(),
            ],
        );
        Some(())
    }

    /// Drops the low `exponent` bits of accumulators with rounding, clips them to 16 bits, and
    /// writes the columns that prove this. It is the first step of a requantisation, and its result
    /// is called `t^`.
    pub(super) fn round(
        &mut self,
        blocks: &[String],
        exponent: u8,
        acc: &Cells<D>,
    ) -> Option<Cells<D>> {
        let targets = self.store.take_targets(
            &column_names(blocks, &REQUANT_COLUMNS),
            REQUANT_COLUMNS.len(),
            acc.len,
        )?;
        let [addresses, log] = targets.args();
        let out = self.allocate_cells(acc.len);
        self.backend.launch_over(
            "round_cells",
            acc.len as u64,
            &[
                acc.arg(),
                Arg::U32(exponent.into()),
                addresses,
                log,
                out.len_arg(),
                out.arg(),
            ],
        );
        Some(out)
    }

    /// Requantises accumulators, writes all columns of the requantisation and returns the outputs.
    /// It rounds away `spec.e` bits to get `t^`, and then computes `floor((m t^ + b) / 2^k)` with
    /// the multipliers `m`, biases `b` and shift `k` of `spec`.
    pub(super) fn requantise(
        &mut self,
        blocks: &[String],
        spec: &Requant,
        acc: &Cells<D>,
    ) -> Option<Cells<D>> {
        let rounded = self.round(blocks, spec.e, acc)?;
        let y = self.scale(&rounded, &spec.m, &spec.b, spec.k, None)?;
        self.write_column(&y, blocks, ".y")?;
        Some(y)
    }

    /// Computes `floor((multiplier x + bias) / 2^shift)` with per-channel multipliers and biases.
    /// The bits that the shift drops are written to the column named by `remainder`.
    pub(super) fn scale(
        &mut self,
        x: &Cells<D>,
        multipliers: &[i32],
        biases: &[i32],
        shift: u8,
        remainder: Option<(&[String], &str)>,
    ) -> Option<Cells<D>> {
        if multipliers.len().min(biases.len()) << self.token_log() < x.len {
            return None;
        }
        let targets = match remainder {
            Some((blocks, suffix)) => Some(self.store.take_targets(
                &column_names(blocks, &[suffix]),
                1,
                x.len,
            )?),
            None => None,
        };
        let [addresses, log] = targets
            .as_ref()
            .map_or([Arg::Address(0), Arg::U32(0)], ColumnTargets::args);
        let multipliers = self.upload_integers(multipliers);
        let biases = self.upload_integers(biases);
        let out = self.allocate_cells(x.len);
        let args = [
            x.arg(),
            multipliers.arg(),
            biases.arg(),
            self.token_arg(),
            Arg::U32(shift.into()),
            addresses,
            log,
            x.len_arg(),
            out.arg(),
        ];
        self.backend.launch_over("scale_cells", x.len as u64, &args);
        Some(out)
    }

    /// Applies a function to 16-bit values through its lookup table, which must have 65,536
    /// entries.
    pub(super) fn apply_table(&self, x: &Cells<D>, table: &[i32]) -> Option<Cells<D>> {
        if table.len() != 1 << 16 {
            return None;
        }
        let values = self.upload_integers(table);
        let out = self.allocate_cells(x.len);
        self.backend.launch_over(
            "table_cells",
            x.len as u64,
            &[x.arg(), values.arg(), x.len_arg(), out.arg()],
        );
        Some(out)
    }
}

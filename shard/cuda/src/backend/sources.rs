//! Prepares the sources of a circuit's expressions (columns, parameters and public values) for
//! kernels to read. A source that can be read by index is never expanded to one value per row.

use super::CudaBackend;
use super::launch::{Buffer, Column};
use super::layout::Source as SourceAccess;
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, PublicColumn};
use obelysk_protocol::field::{M31, signed};
use std::collections::BTreeMap;
use std::ops::Range;

/// The rows of a lookup or chip (the sub-circuit of one operation) that are assigned to one GPU:
/// `range` out of `total` rows.
#[derive(Clone, Default)]
pub(super) struct RowShard {
    pub(super) range: Range<usize>,
    pub(super) total: usize,
}

impl RowShard {
    pub(super) fn full(log: usize) -> Self {
        Self {
            range: 0..1 << log,
            total: 1 << log,
        }
    }

    /// Checks whether these rows read only a shard of the column. A shorter column, which repeats,
    /// is read in full.
    pub(super) fn reads_shard_of<D: Device>(&self, column: &Column<D>) -> bool {
        column.len == self.total && self.range.len() < self.total
    }
}

/// A source's access descriptor, with the buffer that it points into.
pub(super) struct PreparedSource<D: Device> {
    pub(super) access: SourceAccess,
    pub(super) buffer: Buffer<D>,
}

/// The distinct sources that a kernel reads, each prepared once.
pub(super) struct SourceList<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    circuit: &'a Circuit,
    columns: &'a [Column<D>],
    /// The index of each column among the sources: when it is read in full, and when only this
    /// GPU's shard is read.
    column_indices: Vec<[Option<u32>; 2]>,
    public_indices: BTreeMap<Source, u32>,
    pub(super) accesses: Vec<SourceAccess>,
    /// The buffer that each source points into.
    pub(super) buffers: Vec<Buffer<D>>,
}

impl<'a, D: Device> SourceList<'a, D> {
    pub(super) fn new(
        backend: &'a CudaBackend<D>,
        circuit: &'a Circuit,
        columns: &'a [Column<D>],
    ) -> Self {
        Self {
            backend,
            circuit,
            columns,
            column_indices: vec![[None; 2]; columns.len()],
            public_indices: BTreeMap::new(),
            accesses: Vec::new(),
            buffers: Vec::new(),
        }
    }

    /// Returns the index of a source for reading in these rows, and prepares it if it is new.
    pub(super) fn index_of(&mut self, source: Source, rows: &RowShard) -> u32 {
        let next = self.accesses.len() as u32;
        let column = self.circuit.witness_index(source);
        let is_sharded = column.is_some_and(|column| rows.reads_shard_of(&self.columns[column]));
        let index = match column {
            Some(i) => *self.column_indices[i][usize::from(is_sharded)].get_or_insert(next),
            None => *self.public_indices.entry(source).or_insert(next),
        };
        if index == next {
            let prepared = self
                .backend
                .prepare_source(self.circuit, source, self.columns, rows);
            self.accesses.push(prepared.access);
            self.buffers.push(prepared.buffer);
        }
        index
    }
}

/// Returns a descriptor that reads a column of `len` elements cyclically.
pub(super) fn cyclic_access(data: u64, len: usize) -> SourceAccess {
    SourceAccess {
        data,
        low_mask: (len - 1) as u32,
        ..SourceAccess::default()
    }
}

fn bit_mask(bits: usize) -> u32 {
    ((1u64 << bits) - 1) as u32
}

/// The bits of a row number that select one of a source's values.
#[derive(Clone, Copy)]
struct SourceIndex {
    /// The number of lowest bits of the row that form the low part of the index.
    low_bits: usize,
    /// The bit of the row at which the high part of the index starts.
    shift: usize,
    /// The number of bits in the high part.
    high_bits: usize,
}

impl<D: Device> CudaBackend<D> {
    /// Prepares `source` for reading in these rows.
    pub(super) fn prepare_source(
        &self,
        circuit: &Circuit,
        source: Source,
        columns: &[Column<D>],
        rows: &RowShard,
    ) -> PreparedSource<D> {
        // A column of the witness is read in place. In a group, a GPU fetches only the rows it reads.
        if let Some(column) = circuit.witness_index(source).map(|index| &columns[index]) {
            let range = if rows.reads_shard_of(column) {
                rows.range.clone()
            } else {
                0..column.len
            };
            let data = self.local_range(&column.data, 4 * range.start..4 * range.end);
            return PreparedSource {
                access: SourceAccess {
                    first: range.start as u32,
                    ..cyclic_access(data.address(), column.len)
                },
                buffer: data,
            };
        }
        match source {
            // A parameter has one value per channel, so its index skips the row's token bits.
            Source::Param(id) => {
                let param = &circuit.params[id as usize];
                self.indexed_source(
                    &param.values,
                    SourceIndex {
                        low_bits: 0,
                        shift: circuit.token_log,
                        high_bits: param.log_size,
                    },
                )
            }
            Source::Public(id) => match &circuit.public[id as usize] {
                PublicColumn::Table {
                    values,
                    skip,
                    log_channels,
                } => self.indexed_source(
                    values,
                    SourceIndex {
                        low_bits: circuit.token_log,
                        shift: circuit.token_log + skip,
                        high_bits: *log_channels,
                    },
                ),
                // This is a mask whose keys are the channels. Expanding it saves its upload.
                PublicColumn::Below {
                    thresholds,
                    log_channels,
                } => {
                    let ranges: Vec<_> = thresholds.iter().map(|&end| (0, end)).collect();
                    self.mask_source(circuit.token_log, 0, &ranges, 1 << log_channels)
                }
                PublicColumn::Keys { visible, heads_log } => {
                    self.attention_mask(circuit.token_log, *heads_log, visible)
                }
                PublicColumn::Noise(noise) => {
                    let index = SourceIndex {
                        low_bits: circuit.token_log,
                        shift: circuit.token_log,
                        high_bits: noise.log_channels,
                    };
                    self.indexed_source(&noise.table(circuit.token_log), index)
                }
            },
            // The only other source outside the witness is the circuit's own attention mask.
            _ => self.attention_mask(circuit.token_log, circuit.block_heads_log, &circuit.visible),
        }
    }

    /// Builds the attention mask, indexed by (row, head, key), with a key for each entry of
    /// `visible`. An entry says whether the row may attend to the key.
    fn attention_mask(
        &self,
        token_log: usize,
        heads_log: usize,
        visible: &[(u32, u32)],
    ) -> PreparedSource<D> {
        let keys = visible.len().max(1 << token_log);
        self.mask_source(token_log, heads_log, visible, keys)
    }

    /// Like [`Self::attention_mask`], with any number of keys.
    fn mask_source(
        &self,
        token_log: usize,
        heads_log: usize,
        visible: &[(u32, u32)],
        keys: usize,
    ) -> PreparedSource<D> {
        let len = keys << (token_log + heads_log);
        let mut range_bounds: Vec<u32> = visible
            .iter()
            .flat_map(|&(first, end)| [first, end])
            .collect();
        range_bounds.resize(2 << token_log, 0);
        let range_bounds = self.constant(bytemuck::cast_slice(&range_bounds));
        let out = self.buffer(4 * len);
        let logs = [token_log, heads_log].map(|v| Arg::U32(v as u32));
        self.launch_over(
            "mask_column",
            len as u64,
            &[
                range_bounds.arg(),
                logs[0],
                logs[1],
                Arg::U64(len as u64),
                out.arg(),
            ],
        );
        PreparedSource {
            access: cyclic_access(out.address(), len),
            buffer: out,
        }
    }

    /// Uploads `values`, padded with zeros, as a source that rows read through `index`.
    fn indexed_source(&self, values: &[i32], index: SourceIndex) -> PreparedSource<D> {
        let len = 1 << (index.low_bits + index.high_bits);
        let mut padded: Vec<M31> = values
            .iter()
            .take(len)
            .map(|&v| signed(i64::from(v)))
            .collect();
        padded.resize(len, signed(0));
        let data = self.constant(bytemuck::cast_slice(&padded));
        let access = SourceAccess {
            data: data.address(),
            low_mask: bit_mask(index.low_bits),
            shift: index.shift as u32,
            high_mask: bit_mask(index.high_bits),
            place: index.low_bits as u32,
            ..SourceAccess::default()
        };
        PreparedSource {
            access,
            buffer: data,
        }
    }
}

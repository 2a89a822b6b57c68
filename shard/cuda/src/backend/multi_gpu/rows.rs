//! Distributes committed rows and weights over a GPU group in whole rows. The GPU that stores a row
//! encodes, hashes, combines and multiplies it. A Merkle leaf hashes all rows in order, so the hash
//! state is passed from GPU to GPU.

use super::super::CudaBackend;
use super::super::codewords::Words;
use super::super::launch::{Buffer, Column, Ext};
use super::super::multiply::{ByteColumns, Matrices};
use super::super::tree::{LeafHasher, ROWS_PER_HASH_BLOCK};
use super::GpuGroup;
use super::transfer::Part;
use crate::device::Device;
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::field::{M31, QM31};
use obelysk_shard::kernels::proof::ProofKernels as _;
use obelysk_shard::kernels::{CodeShape, CommitKernels as _};
use std::sync::Mutex;

/// Assembles complete leaves from parts, each of which has the symbols of some rows for all
/// `positions` leaves.
fn interleave_leaves(parts: &[Vec<M31>], positions: usize) -> Vec<M31> {
    let leaf_symbols = |leaf: usize| {
        parts.iter().flat_map(move |symbols| {
            &symbols[leaf * (symbols.len() / positions)..][..symbols.len() / positions]
        })
    };
    (0..positions).flat_map(leaf_symbols).copied().collect()
}

impl<D: Device> GpuGroup<D> {
    /// Runs `work` on each part, on the GPU that stores it, and returns the results in the order of
    /// the parts.
    fn map_parts<P: Sync, T: Send>(
        &self,
        parts: &[P],
        data: fn(&P) -> &Buffer<D>,
        work: impl Fn(&CudaBackend<D>, &P) -> T + Sync,
    ) -> Vec<T> {
        let results: Vec<Mutex<Option<T>>> = parts.iter().map(|_| Mutex::new(None)).collect();
        self.map_parallel(|_, gpu| {
            for (part, slot) in parts
                .iter()
                .zip(&results)
                .filter(|(part, _)| gpu.is_local(data(part)))
            {
                slot.lock()
                    .into_iter()
                    .for_each(|mut slot| *slot = Some(work(gpu, part)));
            }
        });
        results
            .into_iter()
            .filter_map(|slot| slot.into_inner().ok().flatten())
            .collect()
    }

    /// Like [`Self::map_parts`], for rows of `unit` entries of `bytes` bytes each. `work` also
    /// receives the index of the part's first row.
    pub(in super::super) fn map_rows<T: Send>(
        &self,
        backend: &CudaBackend<D>,
        rows: &Column<D>,
        unit: usize,
        bytes: usize,
        work: impl Fn(&CudaBackend<D>, &Column<D>, usize) -> T + Sync,
    ) -> Vec<T> {
        let parts = backend.split_by_owner(&rows.data, 0..bytes * rows.len, bytes * unit);
        let as_column = |part: &Part<'_, D>| Column {
            data: part.data.clone(),
            len: part.data.len() / bytes,
        };
        self.map_parts(
            &parts,
            |part| &part.data,
            |gpu, part| work(gpu, &as_column(part), part.offset / (bytes * unit)),
        )
    }

    /// Encodes rows of `2^code.h` four-byte values, in groups of rows that fill whole hash blocks.
    pub(in super::super) fn encode(
        &self,
        backend: &CudaBackend<D>,
        rows: &Column<D>,
        code: CodeShape,
    ) -> Vec<Words<D>> {
        self.map_rows(
            backend,
            rows,
            ROWS_PER_HASH_BLOCK << code.h,
            4,
            |gpu, rows, _| gpu.encode_base(rows, code),
        )
    }

    /// Hashes the leaves. All GPUs encode in parallel, provided they have the memory to store
    /// their codewords until their turn to hash.
    pub(in super::super) fn absorb_all(
        &self,
        backend: &CudaBackend<D>,
        parts: &[Words<D>],
        code: CodeShape,
        hasher: &mut LeafHasher<D>,
    ) {
        let codewords = self.map_parts(parts, Words::data, |gpu, part| {
            gpu.temporarily_encoded(part, code)
        });
        for part in codewords {
            backend
                .owner_of(part.data())
                .absorb_all(&part, code, hasher);
        }
    }

    /// Returns the symbols of all codewords at these positions, leaf by leaf.
    pub(in super::super) fn words_at(
        &self,
        parts: &[Words<D>],
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        interleave_leaves(
            &self.map_parts(parts, Words::data, |gpu, part| {
                gpu.words_at(part, code, positions)
            }),
            positions.len(),
        )
    }

    /// Like `words_at`, for rows of int8 weights.
    pub(in super::super) fn symbols_int8(
        &self,
        backend: &CudaBackend<D>,
        rows: &Column<D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        interleave_leaves(
            &self.map_rows(backend, rows, 1 << code.h, 1, |gpu, rows, _| {
                gpu.symbols_int8(rows, code, positions)
            }),
            positions.len(),
        )
    }

    /// Computes a linear combination of rows whose entries take `bytes` bytes each.
    pub(in super::super) fn combine_rows(
        &self,
        backend: &CudaBackend<D>,
        rows: &Column<D>,
        row_log: u32,
        bytes: usize,
        coefficients: &[QM31],
    ) -> Ext<D> {
        self.sum_vectors(
            self.map_rows(backend, rows, 1 << row_log, bytes, |gpu, rows, first| {
                let part_coefficients = coefficients.get(first..).unwrap_or_default();
                let part_coefficients =
                    &part_coefficients[..part_coefficients.len().min(rows.len >> row_log)];
                if bytes == 1 {
                    gpu.combine_int8(rows, row_log, part_coefficients)
                } else {
                    gpu.combine_base(rows, row_log, part_coefficients)
                }
            }),
        )
    }

    /// Folds a weight matrix's tiles (rectangular blocks of `2^tile_k_log` inputs), each on the GPU
    /// that stores it. `low` has one coefficient per output of a tile.
    pub(in super::super) fn fold_tiles(
        &self,
        backend: &CudaBackend<D>,
        weights: &Column<D>,
        shape: MatrixShape,
        offset: usize,
        tile_k_log: usize,
        low: &[QM31],
    ) -> Ext<D> {
        let fold = |part: &Part<'_, D>| {
            let part_weights = Column {
                data: part.data.clone(),
                len: part.data.len(),
            };
            let shape = MatrixShape {
                inputs: 1 << tile_k_log,
                outputs: part_weights.len >> tile_k_log,
            };
            part.gpu
                .fold_kept(shape, &part_weights, (0, tile_k_log), low)
                .data
        };
        let parts = backend.split_by_owner(
            &weights.data,
            offset..offset + shape.inputs * shape.outputs,
            low.len() << tile_k_log,
        );
        let data = self.gpus[0].concatenate(&parts.iter().map(fold).collect::<Vec<_>>());
        Ext {
            data,
            len: shape.inputs * shape.outputs / low.len(),
        }
    }

    /// Computes the matrix products of a forward pass. The input is copied once to each GPU that
    /// stores some of the weights, and each GPU sends its outputs back.
    pub(in super::super) fn multiply(
        &self,
        backend: &CudaBackend<D>,
        matrices: &Matrices<'_, D>,
        x: &ByteColumns<D>,
    ) -> Buffer<D> {
        let mut parts = Vec::new();
        for &(shape, offset) in matrices.entries {
            let matrix_parts = backend.split_by_owner(
                &matrices.weights.data,
                offset..offset + shape.inputs * shape.outputs,
                shape.inputs << matrices.tile_logs.1,
            );
            parts.extend(matrix_parts.into_iter().map(|part| (part, shape.inputs)));
        }
        let needs_input =
            |gpu: &CudaBackend<D>| parts.iter().any(|(part, _)| gpu.is_local(&part.data));
        let copies = Buffer::from_copies(
            self.gpus
                .iter()
                .filter(|gpu| needs_input(gpu))
                .map(|gpu| gpu.to_local(&x.bytes))
                .collect(),
        );
        let multiply = |(part, inputs): &(Part<'_, D>, usize)| {
            let weights = &Column {
                data: part.data.clone(),
                len: part.data.len(),
            };
            let outputs = part.data.len() / inputs;
            let part_matrix = Matrices {
                weights,
                entries: &[(
                    MatrixShape {
                        inputs: *inputs,
                        outputs,
                    },
                    0,
                )],
                ..*matrices
            };
            let bytes = part.gpu.to_local(&copies);
            part.gpu
                .multiply_one_digit(&part_matrix, &ByteColumns { bytes, ..*x })
                .slice(0, 4 * outputs * x.count)
        };
        self.gpus[0].concatenate(&parts.iter().map(multiply).collect::<Vec<_>>())
    }
}

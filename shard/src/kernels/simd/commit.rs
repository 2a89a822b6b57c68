//! Implements the commitment kernels for the SIMD backend, choosing the vectorised or the reference
//! path by input size.

use super::encode::{
    aligned_unfilled, aligned_zeros, encode_at, encode_part, encode_row, encode_tailed, is_small,
    pack_count,
};
use super::hash;
use super::joint::Rows;
use super::shared::StackedRows;
use super::sparse_encode::{self, SparseEncoder, prefetch_piece};
use super::{Simd, SimdExt, combine, ext, int8};
use crate::kernels::reference::{Reference, code};
use crate::kernels::tiles::TileKernels;
use crate::kernels::{
    CodeShape, CommitKernels, Hasher, HostTree, LeafParts, Masks, digit_coefficients,
};
use crate::packed::fft::PositionFilter;
use crate::packed::{N_LANES, PackedM31};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, P, QM31, signed};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite};

/// The codewords of all rows, concatenated in row order and aligned for 16 lanes.
#[derive(Clone, Debug)]
pub struct AlignedCodewords {
    pub(super) packs: Vec<PackedM31>,
    len: usize,
}

impl AlignedCodewords {
    /// Returns all symbols in canonical form.
    #[must_use]
    pub fn symbols(&self) -> &[M31] {
        &cast_slice(&self.packs)[..self.len]
    }
}

/// Combines the base-256 digits of row `row` (of `row_count` rows) into `out`.
pub(super) fn join_row_digits(
    rows: &[i8],
    digits: usize,
    row_count: usize,
    row: usize,
    out: &mut [M31],
) {
    join_digits(rows, digits, row_count * out.len(), row * out.len(), out);
}

/// Combines the base-256 digits of consecutive values into `out`, starting at value `first`. A
/// plane holds one digit of all `plane_len` values.
fn join_digits(planes: &[i8], digits: usize, plane_len: usize, first: usize, out: &mut [M31]) {
    let size = out.len();
    let digit = |d: usize| &planes[d * plane_len + first..][..size];
    match digits {
        1 => wide!(for (out, &value) in out.iter_mut().zip(digit(0)) {
            *out = from_small_int(value.into());
        }),
        2 => wide!(
            for ((out, &low), &high) in out.iter_mut().zip(digit(0)).zip(digit(1)) {
                *out = from_small_int(i32::from(low) + 256 * i32::from(high));
            }
        ),
        _ => {
            out.fill(signed(0));
            for d in 0..digits {
                let weight = signed(1 << (8 * d));
                let digit = digit(d);
                out.iter_mut()
                    .zip(digit)
                    .for_each(|(out, &v)| *out += weight * from_small_int(v.into()));
            }
        }
    }
}

/// Converts an integer strictly between -p and p to a field element.
#[inline(always)]
pub(super) fn from_small_int(v: i32) -> M31 {
    M31::from_u32_unchecked(if v < 0 { v.wrapping_add(P as i32) } else { v }.cast_unsigned())
}

impl Simd {
    /// Returns the codeword symbols at `positions`, one leaf after another, for the rows that
    /// `fill` writes. It is given the index of its first cell in the stack of all rows.
    pub(super) fn encode_at_positions(
        &self,
        rows: usize,
        shape: CodeShape,
        positions: &[usize],
        masks: Option<&Masks>,
        fill: impl Fn(usize, &mut [M31]) + Sync,
    ) -> Vec<M31> {
        let tables = self.twiddle_tables(shape.log_n());
        let mut sorted = positions.to_vec();
        sorted.sort_unstable();
        let buffers = || {
            (
                aligned_zeros(1 << shape.h),
                aligned_zeros(1 << shape.log_n()),
            )
        };
        // Only the requested positions are encoded. With masks, each row first gets its random
        // tail, and each leaf ends with its salts.
        let symbols_of_row = |(src, codeword): &mut (Vec<PackedM31>, Vec<PackedM31>),
                              row: usize| {
            fill(row << shape.h, &mut cast_slice_mut(src)[..1 << shape.h]);
            match masks {
                Some(masks) => encode_tailed(
                    self.registers,
                    &tables,
                    shape,
                    src,
                    codeword,
                    &self.tail(masks, row),
                    Some(&sorted),
                ),
                None => encode_at(self.registers, &tables, shape, src, codeword, Some(&sorted)),
            }
            let codeword: &[M31] = cast_slice(codeword);
            positions.iter().map(|&i| codeword[i]).collect::<Vec<M31>>()
        };
        let tasks = (0..rows).into_par_iter();
        let by_row: Vec<Vec<M31>> = if masks.is_none() && shape.h >= sparse_encode::MIN_ROW_LOG {
            let encoder = SparseEncoder::new(self.registers, &tables, shape, positions);
            let symbols_of_row = |buffers: &mut sparse_encode::Buffers, row: usize| {
                encoder.symbols(buffers, &|column, out| fill((row << shape.h) + column, out))
            };
            tasks
                .map_init(|| encoder.buffers(), symbols_of_row)
                .collect()
        } else {
            tasks.map_init(buffers, symbols_of_row).collect()
        };
        let leaf_len = rows + masks.map_or(0, |masks| masks.salt as usize);
        let mut leaves: Vec<M31> = crate::unfilled::vec(leaf_len * positions.len());
        // A task transposes a few cache lines of every row.
        const LEAVES_PER_TASK: usize = 64;
        let tasks = leaves
            .par_chunks_mut(LEAVES_PER_TASK * leaf_len.max(1))
            .enumerate();
        tasks.for_each(|(task, leaves)| {
            let count = leaves.len() / leaf_len;
            for (row, symbols) in by_row.iter().enumerate() {
                for (leaf, &symbol) in symbols[task * LEAVES_PER_TASK..][..count]
                    .iter()
                    .enumerate()
                {
                    leaves[leaf * leaf_len + row] = symbol;
                }
            }
            if let Some(masks) = masks {
                for (i, leaf) in (task * LEAVES_PER_TASK..).zip(leaves.chunks_exact_mut(leaf_len)) {
                    for (salt, out) in (0..).zip(&mut leaf[rows..]) {
                        *out = masks.key.symbol(Stream::Salt(salt), positions[i] as u64);
                    }
                }
            }
        });
        leaves
    }

    /// Returns a row's tail: the random coefficients that are appended to it for zero knowledge.
    pub(super) fn tail(&self, masks: &Masks, row: usize) -> Vec<M31> {
        self.random(&masks.key, Stream::Tail(row as u32), masks.tail as usize)
    }
}

impl CommitKernels for Simd {
    type Base = StackedRows;
    type Int8 = Vec<i8>;
    type Words = AlignedCodewords;
    type Ext = SimdExt;
    type ExtWord = SimdExt;
    type Tree = HostTree;

    fn base(&self, values: Vec<M31>) -> StackedRows {
        StackedRows::new(&values)
    }

    fn tile_kernels(&self) -> Option<&dyn TileKernels<SimdExt>> {
        Some(self)
    }

    fn int8(&self, values: Vec<i8>) -> Vec<i8> {
        values
    }

    fn ext(&self, values: Vec<QM31>) -> SimdExt {
        SimdExt::from_host(&values)
    }

    fn ext_len(&self, values: &SimdExt) -> usize {
        values.len
    }

    fn to_host(&self, values: &SimdExt) -> Vec<QM31> {
        values.to_host()
    }

    fn encode_base(&self, rows: &StackedRows, shape: CodeShape) -> AlignedCodewords {
        let tables = self.twiddle_tables(shape.log_n());
        let n = 1usize << shape.log_n();
        let len = (rows.len() >> shape.h) * n;
        let mut out = aligned_unfilled(len);
        if n < N_LANES {
            let codewords = rows
                .chunks_exact(1 << shape.h)
                .flat_map(|row| code::encode(row, &tables.domain));
            for (o, v) in cast_slice_mut::<_, M31>(&mut out).iter_mut().zip(codewords) {
                *o = v;
            }
        } else if is_small(shape) {
            out.par_chunks_exact_mut(pack_count(n))
                .zip(rows.par_chunks_exact(1 << shape.h))
                .for_each_init(
                    || aligned_zeros(1 << shape.h),
                    |src, (dst, row)| {
                        cast_slice_mut::<_, M31>(src)[..row.len()].copy_from_slice(row);
                        encode_row(self.registers, &tables, shape, src, dst);
                    },
                );
        } else {
            // An oracle may have fewer rows than there are threads, so each part of a codeword is
            // its own task.
            let row_packs = pack_count(1 << shape.h);
            let tasks = out.par_chunks_exact_mut(row_packs).enumerate();
            tasks.for_each(|(task, out)| {
                let row = &rows.packs()[(task >> shape.blowup_log) * row_packs..][..row_packs];
                let part = task % (1 << shape.blowup_log);
                let all = PositionFilter(None);
                encode_part(
                    self.registers,
                    &tables,
                    shape.h as usize,
                    row,
                    out,
                    part,
                    all,
                );
            });
        }
        AlignedCodewords { packs: out, len }
    }

    fn encode_masked(
        &self,
        rows: &StackedRows,
        shape: CodeShape,
        masks: &Masks,
    ) -> AlignedCodewords {
        let tables = self.twiddle_tables(shape.log_n());
        let n = 1usize << shape.log_n();
        let row_count = rows.len() >> shape.h;
        let len = (row_count + masks.salt as usize) * n;
        let mut out = aligned_zeros(len);
        if n < N_LANES {
            let codewords = Reference.encode_masked(&rows.to_vec(), shape, masks).0;
            cast_slice_mut::<_, M31>(&mut out)[..len].copy_from_slice(&codewords);
            return AlignedCodewords { packs: out, len };
        }
        let (codewords, salts) = out.split_at_mut(row_count * pack_count(n));
        codewords
            .par_chunks_exact_mut(pack_count(n))
            .zip(rows.par_chunks_exact(1 << shape.h))
            .enumerate()
            .for_each_init(
                || aligned_zeros(1 << shape.h),
                |src, (i, (dst, row))| {
                    cast_slice_mut::<_, M31>(src)[..row.len()].copy_from_slice(row);
                    encode_tailed(
                        self.registers,
                        &tables,
                        shape,
                        src,
                        dst,
                        &self.tail(masks, i),
                        None,
                    );
                },
            );
        for (i, codeword) in (0..).zip(salts.chunks_exact_mut(pack_count(n))) {
            hash::symbols(
                self.registers,
                &masks.key,
                Stream::Salt(i),
                0,
                cast_slice_mut(codeword),
            );
        }
        AlignedCodewords { packs: out, len }
    }

    fn words_tree<S: HashSuite>(&self, codewords: &AlignedCodewords, shape: CodeShape) -> HostTree {
        self.tree_of_codewords(Hasher::of::<S>(), codewords, shape)
    }

    fn base_tree<S: HashSuite>(&self, rows: &StackedRows, shape: CodeShape) -> HostTree {
        self.tree_of_rows(Hasher::of::<S>(), rows, shape, None)
    }

    fn pruned_tree<S: HashSuite>(&self, rows: &StackedRows, shape: CodeShape) -> Option<HostTree> {
        self.pruned_tree_of_rows(Hasher::of::<S>(), rows, shape)
    }

    fn pruned_joint_tree<S: HashSuite>(
        &self,
        oracles: &[&StackedRows],
        shape: CodeShape,
    ) -> Option<HostTree> {
        self.tree_of_group(Hasher::of::<S>(), oracles, shape)
    }

    fn masked_tree<S: HashSuite>(
        &self,
        rows: &StackedRows,
        shape: CodeShape,
        masks: &Masks,
    ) -> HostTree {
        self.tree_of_rows(Hasher::of::<S>(), rows, shape, Some(masks))
    }

    fn base_parts<S: HashSuite>(
        &self,
        rows: &StackedRows,
        row_count: usize,
        shape: CodeShape,
    ) -> LeafParts {
        self.parts_of_rows(Hasher::of::<S>(), Rows::Stacked(rows), row_count, shape)
    }

    fn int8_parts<S: HashSuite>(
        &self,
        rows: &Vec<i8>,
        digits: usize,
        row_count: usize,
        shape: CodeShape,
    ) -> LeafParts {
        let fill = |row, out: &mut [M31]| join_row_digits(rows, digits, row_count, row, out);
        self.parts_of_rows(Hasher::of::<S>(), Rows::Computed(&fill), row_count, shape)
    }

    fn random(&self, key: &Key, stream: Stream, row_count: usize) -> Vec<M31> {
        let mut out = vec![signed(0); row_count];
        hash::symbols(self.registers, key, stream, 0, &mut out);
        out
    }

    fn words_at(
        &self,
        codewords: &AlignedCodewords,
        shape: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        let codeword = |i: usize| {
            codewords
                .symbols()
                .chunks_exact(1 << shape.log_n())
                .map(move |w| w[i])
        };
        positions.iter().flat_map(|&i| codeword(i)).collect()
    }

    fn symbols_base(&self, rows: &StackedRows, shape: CodeShape, positions: &[usize]) -> Vec<M31> {
        let size = 1usize << shape.h;
        self.encode_at_positions(rows.len() / size, shape, positions, None, |first, out| {
            prefetch_piece(self.registers, rows, first, shape.h);
            out.copy_from_slice(&rows[first..][..out.len()])
        })
    }

    fn masked_symbols(
        &self,
        rows: &StackedRows,
        shape: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        let size = 1usize << shape.h;
        let fill = |first: usize, out: &mut [M31]| out.copy_from_slice(&rows[first..][..out.len()]);
        self.encode_at_positions(rows.len() / size, shape, positions, Some(masks), fill)
    }

    fn encode_int8<S: HashSuite>(
        &self,
        rows: &Vec<i8>,
        digits: usize,
        shape: CodeShape,
        leaves: Option<&mut [u8]>,
    ) -> HostTree {
        self.tree_of_digits(Hasher::of::<S>(), rows, digits, shape, leaves)
    }

    fn symbols_int8(&self, rows: &Vec<i8>, shape: CodeShape, positions: &[usize]) -> Vec<M31> {
        self.symbols_digits(rows, 1, shape, positions)
    }

    fn symbols_digits(
        &self,
        rows: &Vec<i8>,
        digits: usize,
        shape: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        let row_count = (rows.len() / digits) >> shape.h;
        self.encode_at_positions(row_count, shape, positions, None, |first, out| {
            for plane in rows.chunks(row_count << shape.h) {
                prefetch_piece(self.registers, plane, first, shape.h);
            }
            join_digits(rows, digits, row_count << shape.h, first, out)
        })
    }

    fn masked_digits(
        &self,
        rows: &Vec<i8>,
        digits: usize,
        shape: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        let row_count = (rows.len() / digits) >> shape.h;
        self.encode_at_positions(row_count, shape, positions, Some(masks), |first, out| {
            join_digits(rows, digits, row_count << shape.h, first, out)
        })
    }

    fn nodes(&self, tree: &HostTree, wanted: &[(u32, usize)]) -> Vec<Digest> {
        Reference.nodes(tree, wanted)
    }

    fn all_nodes(&self, tree: &HostTree) -> Vec<Digest> {
        Reference.all_nodes(tree)
    }

    fn root(&self, tree: &HostTree) -> Digest {
        Reference.root(tree)
    }

    fn combine_base(&self, rows: &StackedRows, h: u32, coefficients: &[QM31]) -> SimdExt {
        if 1 << h < N_LANES {
            return SimdExt::from_host(&Reference.combine_base(&rows.to_vec(), h, coefficients));
        }
        combine::combine_base_rows(self.registers, rows.packs(), h, coefficients)
    }

    fn combine_int8(&self, rows: &Vec<i8>, h: u32, coefficients: &[QM31]) -> SimdExt {
        int8::combine(int8::Path::best(), rows, 1 << h, coefficients)
    }

    fn combine_digits(
        &self,
        rows: &Vec<i8>,
        digits: usize,
        h: u32,
        coefficients: &[QM31],
    ) -> SimdExt {
        if coefficients.len() > combine::MAX_WIDENED_ROWS || 1 << h < N_LANES {
            return self.combine_int8(rows, h, &digit_coefficients(digits, coefficients));
        }
        let plane_len = rows.len() / digits;
        let fill = |first, out: &mut [M31]| join_digits(rows, digits, plane_len, first, out);
        combine::combine_widened_rows(self.registers, &fill, h, coefficients)
    }

    fn partials_base(&self, rows: &StackedRows, point: &[QM31]) -> Vec<QM31> {
        if 1 << point.len() < N_LANES {
            return Reference.partials_base(&rows.to_vec(), point);
        }
        combine::evaluate_slots(self.registers, rows.packs(), point)
    }

    fn partials_int8(&self, rows: &Vec<i8>, point: &[QM31]) -> Vec<QM31> {
        int8::partials(int8::Path::best(), rows, point)
    }

    fn sum_slots(&self, terms: &[(&SimdExt, Vec<QM31>)]) -> Vec<Vec<QM31>> {
        let sum = |(v, weights): &(&SimdExt, Vec<QM31>)| {
            if v.len / weights.len() < N_LANES {
                return Reference
                    .sum_slots(&[(&v.to_host(), weights.clone())])
                    .concat();
            }
            ext::sum_slots(self.registers, v, weights).to_host()
        };
        terms.iter().map(sum).collect()
    }

    fn evaluate_slots(&self, vectors: &[SimdExt], point: &[QM31]) -> Vec<Vec<QM31>> {
        let evaluate = |v: &SimdExt| {
            if 1 << point.len() < N_LANES {
                return Reference.evaluate_slots(&[v.to_host()], point).concat();
            }
            ext::evaluate_slots(self.registers, v, point).to_host()
        };
        vectors.iter().map(evaluate).collect()
    }

    fn outer(&self, low: &[QM31], high: &[QM31]) -> SimdExt {
        if !low.len().is_multiple_of(N_LANES) {
            return SimdExt::from_host(&Reference.outer(low, high));
        }
        ext::outer(self.registers, low, high)
    }

    fn weighted_sum(&self, terms: &[(&SimdExt, QM31)]) -> SimdExt {
        ext::weighted_sum(self.registers, terms)
    }

    fn product_round(&self, f: &SimdExt, k: &SimdExt) -> [QM31; 2] {
        ext::product_round(self.registers, f, k)
    }

    fn product_round_full(&self, f: &SimdExt, k: &SimdExt) -> [QM31; 3] {
        ext::product_round_full(self.registers, f, k)
    }

    fn bind(&self, v: &SimdExt, r: QM31) -> SimdExt {
        ext::bind(self.registers, v, r)
    }

    fn encode_ext(&self, message: &SimdExt, shape: CodeShape) -> SimdExt {
        if is_small(shape) {
            return SimdExt::from_host(&Reference.encode_ext(&message.to_host(), shape));
        }
        ext::encode(
            self.registers,
            &self.twiddle_tables(shape.log_n()),
            shape,
            message,
            &[],
        )
    }

    fn encode_tailed(&self, message: &SimdExt, tail: &[QM31], shape: CodeShape) -> SimdExt {
        if is_small(shape) {
            return SimdExt::from_host(&Reference.encode_tailed(&message.to_host(), tail, shape));
        }
        ext::encode(
            self.registers,
            &self.twiddle_tables(shape.log_n()),
            shape,
            message,
            tail,
        )
    }

    fn fold_word(&self, codeword: &SimdExt, shape: CodeShape, round: u32, alpha: QM31) -> SimdExt {
        if codeword.is_small() {
            return SimdExt::from_host(&Reference.fold_word(
                &codeword.to_host(),
                shape,
                round,
                alpha,
            ));
        }
        ext::fold_word(
            self.registers,
            &self.twiddle_tables(shape.log_n()),
            codeword,
            round,
            alpha,
        )
    }

    fn blocks_tree<S: HashSuite>(&self, codeword: &SimdExt, step: u32) -> HostTree {
        self.tree_of_blocks(Hasher::of::<S>(), codeword, step)
    }

    fn blocks_at(&self, codeword: &SimdExt, step: u32, blocks: &[usize]) -> Vec<QM31> {
        blocks
            .iter()
            .flat_map(|&b| (b << step..(b + 1) << step).map(|i| codeword.at(i)))
            .collect()
    }

    fn grind<S: HashSuite>(&self, prefix: &Digest, bits: u32) -> u64 {
        let hasher = Hasher::of::<S>();
        if hasher.is_blake() {
            hash::grind(self.registers, prefix, bits)
        } else {
            hasher.grind(prefix, bits)
        }
    }
}

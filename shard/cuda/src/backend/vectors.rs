//! Builds extension-field vectors on one GPU, many in each launch: tensor products (such as eq
//! vectors) and linear combinations.

use super::CudaBackend;
use super::jobs::Jobs;
use super::launch::{EXT_BYTES, Ext, WARP_SIZE, coordinates, ext_to_words};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::field::{ONE, QM31, ZERO};
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of variables of a tensor product that the host computes (2 KiB), which is quicker
/// than a launch.
const MAX_HOST_VARIABLES: usize = 7;
/// Number of elements of a tensor product that a warp computes at a time, as in `vector_jobs.cu`.
const TENSOR_TILE_LEN: usize = 1 << 10;
/// Approximate number of instructions for loading and multiplying two extension field elements.
pub(super) const EXT_PRODUCT_COST: usize = 64;
/// The same for an extension field element and a base field element.
pub(super) const BASE_PRODUCT_COST: usize = 20;

/// A range of the vector whose element `i` is `scale` times the product of `factors[b][bit b of
/// i]` over all bits `b`.
#[derive(Clone)]
pub(super) struct TensorProduct {
    pub(super) scale: QM31,
    pub(super) factors: Vec<[QM31; 2]>,
    pub(super) range: Range<usize>,
}

impl TensorProduct {
    /// Describes the vector over `vars` variables with the values `eq(point, i)`, where `i`
    /// consists of the `point.len()` variables starting at `offset`.
    pub(super) fn eq_among(point: &[QM31], offset: usize, vars: usize) -> Self {
        let mut factors = vec![[ONE; 2]; offset];
        factors.extend(point.iter().map(|&z| [ONE - z, z]));
        // Bits beyond the last variable are zero.
        let beyond = factors.iter().skip(vars);
        let scale = beyond.fold(ONE, |scale, pair| scale * pair[0]);
        factors.resize(vars, [ONE; 2]);
        Self {
            scale,
            factors,
            range: 0..1 << vars,
        }
    }

    /// Describes the vector of `eq(point, i)` for all `i`.
    pub(super) fn eq(point: &[QM31]) -> Self {
        Self::eq_among(point, 0, point.len())
    }

    /// Computes the whole vector on the host.
    fn values(&self) -> Vec<QM31> {
        let mut values = Vec::with_capacity(1 << self.factors.len());
        values.push(self.scale);
        for &[at_zero, at_one] in &self.factors {
            for i in 0..values.len() {
                values.push(values[i] * at_one);
                values[i] *= at_zero;
            }
        }
        values
    }
}

/// A vector or column with its coefficient, as `vector_jobs.cu` reads it.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub(super) struct WeightedTerm {
    weight: [u32; 4],
    data: u64,
    unused: u64,
}

impl WeightedTerm {
    pub(super) fn new(address: u64, weight: QM31) -> Self {
        Self {
            weight: coordinates(weight),
            data: address,
            unused: 0,
        }
    }
}

/// A linear combination of terms of `term_len` elements. It fills `out`, padded with zeros.
pub(super) struct LinearCombination<'a, D: Device> {
    pub(super) terms: Vec<WeightedTerm>,
    pub(super) term_len: usize,
    pub(super) out: &'a Ext<D>,
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct TensorJob {
    out: u64,
    first: u64,
    end: u64,
    table: u32,
    vars: u32,
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct CombinationJob {
    out: u64,
    n: u64,
    len: u64,
    first_term: u32,
    term_count: u32,
}

impl<D: Device> CudaBackend<D> {
    /// Allocates one uninitialised vector of each length.
    pub(super) fn empty_vectors(&self, lens: impl Iterator<Item = usize> + Clone) -> Vec<Ext<D>> {
        let sizes: Vec<usize> = lens.clone().map(|len| EXT_BYTES * len).collect();
        let buffers = self.buffers(&sizes).into_iter();
        buffers
            .zip(lens)
            .map(|(data, len)| Ext { data, len })
            .collect()
    }

    /// Computes `eq(point, i)` for all `i` on this GPU.
    pub(super) fn local_eq(&self, point: &[QM31]) -> Ext<D> {
        self.local_tensor_products(&[TensorProduct::eq(point)])
            .swap_remove(0)
    }

    /// Computes tensor products on this GPU.
    pub(super) fn local_tensor_products(&self, products: &[TensorProduct]) -> Vec<Ext<D>> {
        let mut jobs = Jobs::default();
        let mut tables = Vec::new();
        let vector = |product: &TensorProduct| {
            let Range { start, end } = product.range;
            let vars = product.factors.len();
            if vars <= MAX_HOST_VARIABLES {
                return self.upload_vector(&product.values()[start..end]);
            }
            let out = self.empty_ext(end - start);
            let job = TensorJob {
                out: out.data.address(),
                first: start as u64,
                end: end as u64,
                table: tables.len() as u32,
                vars: vars as u32,
            };
            tables.push(product.scale);
            tables.extend(product.factors.as_flattened());
            let tiles = end.div_ceil(TENSOR_TILE_LEN) - start / TENSOR_TILE_LEN;
            let lanes = WARP_SIZE as usize;
            let lane_products = vars + TENSOR_TILE_LEN / lanes;
            jobs.push(job, tiles * lanes, lane_products * EXT_PRODUCT_COST);
            out
        };
        let vectors = products.iter().map(vector).collect();
        if !tables.is_empty() {
            let tables = self.upload(cast_slice(&ext_to_words(&tables)));
            self.launch_jobs("tensor_products", &jobs, &[tables.arg()]);
        }
        vectors
    }

    /// Computes linear combinations whose terms are on this GPU.
    pub(super) fn combine_local(&self, combinations: &[LinearCombination<'_, D>]) {
        if combinations.is_empty() {
            return;
        }
        let mut jobs = Jobs::default();
        let mut all_terms: Vec<WeightedTerm> = Vec::new();
        for LinearCombination {
            terms,
            term_len,
            out,
        } in combinations
        {
            let job = CombinationJob {
                out: out.data.address(),
                n: *term_len as u64,
                len: out.len as u64,
                first_term: all_terms.len() as u32,
                term_count: terms.len() as u32,
            };
            jobs.push(job, out.len, (terms.len() + 1) * EXT_PRODUCT_COST);
            all_terms.extend(terms);
        }
        let all_terms = self.upload(cast_slice(&all_terms));
        self.launch_jobs("combine_vectors", &jobs, &[all_terms.arg()]);
    }

    /// Returns a range of the vector that is zero except for the sums of the given entries.
    pub(super) fn local_sparse_vector(
        &self,
        range: Range<usize>,
        entries: &[(usize, QM31)],
    ) -> Ext<D> {
        let mut sums = BTreeMap::new();
        for &(index, value) in entries.iter().filter(|(index, _)| range.contains(index)) {
            *sums.entry((index - range.start) as u64).or_insert(ZERO) += value;
        }
        let (indices, values): (Vec<u64>, Vec<QM31>) = sums.into_iter().unzip();
        let out = self.zeros(4 * range.len());
        let n = indices.len() as u64;
        let indices = self.constant(cast_slice(&indices));
        let values = self.upload_ext(&values);
        // Each tile is a single element.
        let args = [
            values.arg(),
            indices.arg(),
            Arg::U32(0),
            Arg::U64(n),
            out.arg(),
        ];
        self.launch_over("place_tiles", n, &args);
        Ext {
            data: out,
            len: range.len(),
        }
    }
}

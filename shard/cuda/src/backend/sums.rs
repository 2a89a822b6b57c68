//! Computes the sums of a sumcheck round. Kernels add them to *totals*: zeroed 64-bit counters, one
//! for each coordinate, which the host reduces. All totals of a round share a buffer, so the host
//! waits for the device only once.

use super::CudaBackend;
use super::jobs::Jobs;
use super::launch::{Buffer, Ext};
use super::vectors::{BASE_PRODUCT_COST, EXT_PRODUCT_COST};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice_mut};
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_shard::kernels::proof::{Evals, ProofKernels as _, Sum};

/// Size in bytes of the total of one extension field element (`Total` in `reduce.cuh`).
pub(super) const TOTAL_BYTES: usize = 32;
/// The modulus of the base field.
const MODULUS: u64 = (1 << 31) - 1;
/// Maximum number of factors in a product.
const MAX_FACTORS: usize = 4;
/// Approximate number of instructions for one pair of one factor of a product.
const FACTOR_COST: usize = 3 * EXT_PRODUCT_COST;

/// The kinds of sums that the `round_sums` kernel computes.
#[derive(Clone, Copy)]
enum SumKind {
    First = 0,
    Column = 1,
    Product = 2,
}

/// One sum over `n` items, as `sums.cu` reads it.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct SumJob {
    inputs: [u64; MAX_FACTORS],
    totals: u64,
    n: u64,
    kind: u32,
    input_count: u32,
}

/// Adds the job that computes a sum into the totals at address `totals`.
fn push_job<D: Device>(jobs: &mut Jobs<SumJob>, sum: &Sum<'_, CudaBackend<D>>, totals: u64) {
    let mut push = |kind: SumKind, inputs: &[u64], n: usize, item_cost: usize| {
        let job = SumJob {
            inputs: std::array::from_fn(|k| inputs.get(k).copied().unwrap_or(0)),
            totals,
            n: n as u64,
            kind: kind as u32,
            input_count: inputs.len() as u32,
        };
        jobs.push(job, n, item_cost);
    };
    match sum {
        Sum::First(v) => push(SumKind::First, &[v.data.address()], 1, 1),
        Sum::Column(column, eq) => {
            let inputs = [eq.data.address(), column.data.address()];
            push(
                SumKind::Column,
                &inputs,
                column.len.min(eq.len),
                BASE_PRODUCT_COST,
            );
        }
        Sum::Product(factors, _) => {
            let count = factors.len().min(MAX_FACTORS);
            let inputs: Vec<u64> = factors.iter().map(|f| f.data.address()).collect();
            let pairs = factors.first().map_or(0, |f| f.len / 2);
            push(
                SumKind::Product,
                &inputs[..count],
                pairs,
                count * FACTOR_COST,
            );
        }
    }
}

/// Returns the number of values that a sum has.
fn value_count<D: Device>(sum: &Sum<'_, CudaBackend<D>>) -> usize {
    match sum {
        Sum::First(_) | Sum::Column(..) => 1,
        Sum::Product(..) => 4,
    }
}

/// Returns the element whose coordinates are these counters.
pub(super) fn reduce_total(total: [u64; 4]) -> QM31 {
    QM31::from_m31_array(total.map(|counter| M31::from_u32_unchecked((counter % MODULUS) as u32)))
}

impl<D: Device> Buffer<D> {
    /// Downloads and reduces the first `count` totals.
    pub(super) fn read_totals(&self, count: usize) -> Vec<QM31> {
        let mut totals = vec![[0u64; 4]; count];
        self.read(0, cast_slice_mut(&mut totals));
        totals.into_iter().map(reduce_total).collect()
    }
}

impl<D: Device> CudaBackend<D> {
    /// Allocates `count` totals, which start at zero.
    pub(super) fn totals(&self, count: usize) -> Buffer<D> {
        self.zeros(count * TOTAL_BYTES / 4)
    }

    /// Calls `launch` for each item with the address of `K` totals, then downloads all at once.
    pub(super) fn launch_batch_and_read<T, const K: usize>(
        &self,
        items: impl ExactSizeIterator<Item = T>,
        launch: impl Fn(T, Arg),
    ) -> Vec<[QM31; K]> {
        let count = K * items.len();
        let totals = self.totals(count);
        items
            .enumerate()
            .for_each(|(i, item)| launch(item, totals.arg_at(TOTAL_BYTES * K * i)));
        totals.read_totals(count).as_chunks().0.to_vec()
    }

    /// Calls `launch` with the address of `K` totals, then downloads them.
    pub(super) fn launch_and_read<const K: usize>(&self, launch: impl FnOnce(Arg)) -> [QM31; K] {
        let totals = self.totals(K);
        launch(totals.arg());
        let values = totals.read_totals(K);
        std::array::from_fn(|k| values[k])
    }

    /// Computes a single sum.
    pub(super) fn single_sum(&self, sum: Sum<'_, Self>) -> Evals {
        self.round_sums(&[sum])[0]
    }

    /// Computes sums whose operands are all on this GPU.
    pub(super) fn local_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        if sums.is_empty() {
            return Vec::new();
        }
        let count = sums.iter().map(value_count).sum();
        let totals = self.totals(count);
        let mut jobs = Jobs::default();
        let mut address = totals.address();
        for sum in sums {
            push_job(&mut jobs, sum, address);
            address += (TOTAL_BYTES * value_count(sum)) as u64;
        }
        self.launch_jobs("round_sums", &jobs, &[]);
        let mut values = totals.read_totals(count).into_iter();
        let evals = |sum| {
            let mut own = values.by_ref().take(value_count(sum));
            std::array::from_fn(|_| own.next().unwrap_or(ZERO))
        };
        sums.iter().map(evals).collect()
    }

    /// Launches the kernel that adds `sum_i f(X, i) k(X, i)` at X = 0, 1, 2 to `totals`. `X` is the
    /// lowest variable of the multilinear vectors `f` and `k`, and `i` ranges over the others.
    pub(super) fn launch_product_round(&self, f: &Ext<D>, k: &Ext<D>, totals: Arg) {
        let n = (f.len / 2) as u64;
        self.launch_reduction(
            "pair_round",
            n,
            &[f.data.arg(), k.data.arg(), Arg::U64(n)],
            3,
            totals,
        );
    }
}

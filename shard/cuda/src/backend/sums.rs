//! Sums of a round. All are launched before any is read, side by side in one buffer: the host waits once.

use super::CudaBackend;
use super::run::{EXT, Ext};
use crate::device::{Arg, Device};
use obelysk_protocol::field::QM31;
use obelysk_shard::kernels::proof::{Evals, ProofKernels as _, Sum};

/// Most factors of a product.
const FACTORS: usize = 4;

impl<D: Device> CudaBackend<D> {
    /// `K` values of each item, which `launch` has written to where it is told.
    pub(super) fn together<T, const K: usize>(
        &self,
        items: impl ExactSizeIterator<Item = T>,
        launch: impl Fn(T, Arg),
    ) -> Vec<[QM31; K]> {
        // Zeros, for those that write fewer.
        let out = Ext { data: self.zeros(4 * K * items.len()), len: K * items.len() };
        items.enumerate().for_each(|(i, item)| launch(item, out.data.arg_at(EXT * K * i)));
        out.to_host().as_chunks().0.to_vec()
    }

    /// The `K` values that `launch` has written to where it is told.
    pub(super) fn written<const K: usize>(&self, launch: impl FnOnce(Arg)) -> [QM31; K] {
        let out = self.empty_ext(K);
        launch(out.data.arg());
        let values = out.to_host();
        std::array::from_fn(|k| values[k])
    }

    /// One sum by itself.
    pub(super) fn alone(&self, sum: Sum<'_, Self>) -> Evals {
        self.round_sums(&[sum])[0]
    }

    /// Has a sum's values written to `out`.
    pub(super) fn launch_sum(&self, sum: &Sum<'_, Self>, out: Arg) {
        match sum {
            Sum::First(v) => self.copy(&v.data.piece(0, EXT), out),
            Sum::Column(column, eq) => {
                let n = column.len.min(eq.len) as u64;
                self.sums("dot_base", n, &[column.data.arg(), eq.data.arg(), Arg::U64(n)], (1, out));
            }
            Sum::Linear(rest, l) => {
                let n = (l.len / 2) as u64;
                self.sums("linear_round", n, &[rest.data.arg(), l.data.arg(), Arg::U64(n)], (2, out));
            }
            Sum::Product(factors, _) => {
                let Some(first) = factors.first() else { return };
                let n = (first.len / 2) as u64;
                let at = |k: usize| factors.get(k).unwrap_or(first).data.arg();
                let count = Arg::U32(factors.len().min(FACTORS) as u32);
                self.sums("product_round", n, &[at(0), at(1), at(2), at(3), count, Arg::U64(n)], (4, out));
            }
            Sum::Chip(chip, rest) => self.chip_sums(chip, rest, out),
            Sum::ChipValue(chip) => self.chip_end(chip, out),
        }
    }

    /// Has `sum_i f(X, i) k(X, i)` at X = 0, 1, 2 written to `out`.
    pub(super) fn launch_pair(&self, f: &Ext<D>, k: &Ext<D>, out: Arg) {
        let n = (f.len / 2) as u64;
        self.sums("pair_round", n, &[f.data.arg(), k.data.arg(), Arg::U64(n)], (3, out));
    }
}

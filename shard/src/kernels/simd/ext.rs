//! Implements sumcheck rounds, variable binding and codeword folds on vectors of extension
//! elements, stored 16 per pack.

use super::encode::{self, TwiddleTables};
use crate::kernels::CodeShape;
use crate::packed::wide::WideSum;
use crate::packed::{
    Multiplier, N_LANES, PackedM31, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised,
};
use obelysk_parallel::prelude::*;
use obelysk_parallel::{Indexed, Tasks};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector};
use std::borrow::Cow;

/// Number of packs per parallel task.
const PACKS_PER_TASK: usize = 256;

/// A vector of extension elements; lanes past `len` are zero.
#[derive(Clone, Debug)]
pub struct SimdExt {
    pub(super) packs: Vec<PackedQM31>,
    pub(super) len: usize,
}

impl SimdExt {
    /// Returns a vector of `len` zeros.
    pub(super) fn zeros(len: usize) -> Self {
        Self {
            packs: crate::zeroed::vec(len.div_ceil(N_LANES)),
            len,
        }
    }

    /// Returns a vector whose packs the caller must all write.
    pub(super) fn unfilled(len: usize) -> Self {
        Self {
            packs: crate::unfilled::vec(len.div_ceil(N_LANES)),
            len,
        }
    }

    /// Packs a slice.
    #[must_use]
    pub(crate) fn from_host(values: &[QM31]) -> Self {
        let pack = |chunk: &[QM31]| {
            let mut lanes = [ZERO; N_LANES];
            lanes[..chunk.len()].copy_from_slice(chunk);
            PackedQM31::from_array(lanes)
        };
        Self {
            packs: values.chunks(N_LANES).map(pack).collect(),
            len: values.len(),
        }
    }

    /// Returns the elements in canonical form.
    #[must_use]
    pub fn to_host(&self) -> Vec<QM31> {
        let mut values = Vec::with_capacity(self.packs.len() * N_LANES);
        for pack in &self.packs {
            values.extend_from_slice(&pack.to_array());
        }
        values.truncate(self.len);
        values
    }

    /// Iterates over the elements of packs, in canonical form.
    pub(super) fn elements(packs: &[PackedQM31]) -> impl Iterator<Item = QM31> {
        packs.iter().copied().flat_map(PackedQM31::to_array)
    }

    /// Returns whether the vector is shorter than two packs, the minimum needed to deinterleave
    /// adjacent elements.
    pub(super) fn is_small(&self) -> bool {
        self.len < 2 * N_LANES
    }

    /// Returns element `i` in canonical form.
    pub(super) fn at(&self, i: usize) -> QM31 {
        let coordinates = self.packs[i / N_LANES].into_packed_m31s();
        QM31::from_m31_array(coordinates.map(|pack| pack.to_array()[i % N_LANES]))
    }

    /// Builds a vector of half the length in parallel. `reduce_chunk` computes each output chunk
    /// from twice as many input packs.
    pub(super) fn map_pairs(
        &self,
        reduce_chunk: impl Fn(&mut [PackedQM31], &[PackedQM31]) + Sync,
    ) -> Self {
        let mut out = Self::unfilled(self.len.div_ceil(2));
        out.packs
            .par_chunks_mut(PACKS_PER_TASK)
            .zip(in_pairs(&self.packs).par_chunks(2 * PACKS_PER_TASK))
            .for_each(|(out, v)| reduce_chunk(out, v));
        out
    }
}

/// Pads a vector of one pack with zeros, so that it can be read in pairs of packs like the longer
/// ones.
pub(super) fn in_pairs<P: bytemuck::Pod>(packs: &[P]) -> Cow<'_, [P]> {
    match packs {
        [pack] => Cow::Owned(vec![*pack, P::zeroed()]),
        _ => Cow::Borrowed(packs),
    }
}

/// Returns whether no bit is set, as in the padding of a width to a power of two.
pub(super) fn is_zero(packs: &[PackedQM31]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    let mut pages = bytemuck::cast_slice::<_, u8>(packs).chunks(ZEROS.len());
    pages.all(|page| *page == ZEROS[..page.len()])
}

/// Returns `eq(point, i)` for all i.
pub(super) fn eq(registers: Registers, point: &[QM31]) -> SimdExt {
    let (low, high) = point.split_at((point.len() / 2).clamp(4, 8).min(point.len()));
    if low.len() < 4 {
        SimdExt::from_host(&eq_vector(point))
    } else {
        outer(registers, &eq_vector(low), &eq_vector(high))
    }
}

/// Drops the lowest variable of an eq vector: `out[i] = v[2i] + v[2i+1]`.
pub(super) fn drop_low(registers: Registers, v: &SimdExt) -> SimdExt {
    v.map_pairs(|out, v| {
        vectorised!(registers, U => {
            for (o, p) in cast_packs_mut::<_, U>(out).iter_mut().zip(cast_packs::<_, U>(v).as_chunks::<2>().0) {
                let (even, odd) = p[0].deinterleave(p[1]);
                *o = even + odd;
            }
        });
    })
}

/// Sums the results of parallel tasks element-wise.
pub(super) fn sum_tasks<const N: usize>(tasks: Tasks<impl Indexed<Item = [QM31; N]>>) -> [QM31; N] {
    tasks.reduce(|| [ZERO; N], |a, b| std::array::from_fn(|i| a[i] + b[i]))
}

/// Computes `out[i + len(low)·j] = low[i]·high[j]`. The length of `low` must be a multiple of 16.
pub(super) fn outer(registers: Registers, low: &[QM31], high: &[QM31]) -> SimdExt {
    let low = SimdExt::from_host(low);
    let mut out = SimdExt::unfilled(low.len * high.len());
    let rows = out
        .packs
        .par_chunks_mut(low.packs.len())
        .zip(high)
        .with_min_len(PACKS_PER_TASK.div_ceil(low.packs.len()));
    rows.for_each(|(out, &h)| {
        vectorised!(registers, U => {
            let h = Multiplier::<U>::new(h);
            for (o, &l) in cast_packs_mut::<_, U>(out).iter_mut().zip(cast_packs::<_, U>(&low.packs)) {
                *o = l * h;
            }
        });
    });
    out
}

/// Returns `sum_i weight_i·vector_i`.
pub(super) fn weighted_sum(registers: Registers, terms: &[(&SimdExt, QM31)]) -> SimdExt {
    let mut out = SimdExt::zeros(terms.first().map_or(0, |(v, _)| v.len));
    out.packs.par_chunks_mut(PACKS_PER_TASK).enumerate().for_each(|(chunk, out)| {
        for (v, w) in terms {
            vectorised!(registers, U => {
                let w = Multiplier::<U>::new(*w);
                for (o, &x) in cast_packs_mut::<_, U>(out).iter_mut().zip(cast_packs::<_, U>(&v.packs[chunk * PACKS_PER_TASK..])) {
                    *o = o.plus_scaled(&x, &w);
                }
            });
        }
    });
    out
}

/// Returns the weighted sum of a vector's slots, whose length must be a multiple of 16.
pub(super) fn sum_slots(registers: Registers, v: &SimdExt, weights: &[QM31]) -> SimdExt {
    let mut out = SimdExt::zeros(v.len / weights.len());
    let slot_packs = out.packs.len();
    out.packs
        .par_chunks_mut(PACKS_PER_TASK)
        .enumerate()
        .for_each(|(chunk, out)| {
            vectorised!(registers, U => {
                for (slot, &weight) in v.packs.chunks_exact(slot_packs).zip(weights) {
                    let weight = Multiplier::<U>::new(weight);
                    let slot = cast_packs::<_, U>(&slot[chunk * PACKS_PER_TASK..]);
                    for (out, &x) in cast_packs_mut::<_, U>(out).iter_mut().zip(slot) {
                        *out = out.plus_scaled(&x, &weight);
                    }
                }
            });
        });
    out
}

/// Evaluates every slot of a vector at `point`. The slot length must be a multiple of 16.
pub(super) fn evaluate_slots(registers: Registers, v: &SimdExt, point: &[QM31]) -> SimdExt {
    let weights = eq(registers, point).packs;
    let evaluate = |slot: &[PackedQM31]| {
        vectorised!(registers, U => {
            let mut sum = WideSum::<U>::zero();
            for (x, weight) in cast_packs::<_, U>(slot).iter().zip(cast_packs::<_, U>(&weights)) {
                sum.add_product(x, weight);
            }
            sum.total()
        })
    };
    SimdExt::from_host(
        &v.packs
            .par_chunks_exact(weights.len())
            .map(evaluate)
            .into_vec(),
    )
}

/// Returns `[s(0), s(2)]` of the round polynomial `s(X) = sum_i f(X, i) · k(X, i)`, where `X` is
/// the lowest variable.
pub(super) fn product_round(registers: Registers, f: &SimdExt, k: &SimdExt) -> [QM31; 2] {
    let task = |(f, k): (&[PackedQM31], &[PackedQM31])| {
        vectorised!(registers, U => {
            let mut sums = [WideSum::<U>::zero(); 2];
            for (f, k) in cast_packs::<_, U>(f).as_chunks::<2>().0.iter().zip(cast_packs::<_, U>(k).as_chunks::<2>().0) {
                let (f0, f1) = f[0].deinterleave(f[1]);
                let (k0, k1) = k[0].deinterleave(k[1]);
                sums[0].add_product(&f0, &k0);
                sums[1].add_product(&(f1 + f1 - f0), &(k1 + k1 - k0));
            }
            [sums[0].total(), sums[1].total()]
        })
    };
    sum_tasks(
        in_pairs(&f.packs)
            .par_chunks(PACKS_PER_TASK)
            .zip(in_pairs(&k.packs).par_chunks(PACKS_PER_TASK))
            .map(task),
    )
}

/// Returns `[s(0), s(1), s(2)]` of the round polynomial.
pub(super) fn product_round_full(registers: Registers, f: &SimdExt, k: &SimdExt) -> [QM31; 3] {
    let task = |(f, k): (&[PackedQM31], &[PackedQM31])| {
        vectorised!(registers, U => {
            let mut sums = [WideSum::<U>::zero(); 3];
            for (f, k) in cast_packs::<_, U>(f).as_chunks::<2>().0.iter().zip(cast_packs::<_, U>(k).as_chunks::<2>().0) {
                let (f0, f1) = f[0].deinterleave(f[1]);
                let (k0, k1) = k[0].deinterleave(k[1]);
                sums[0].add_product(&f0, &k0);
                sums[1].add_product(&f1, &k1);
                sums[2].add_product(&(f1 + f1 - f0), &(k1 + k1 - k0));
            }
            [sums[0].total(), sums[1].total(), sums[2].total()]
        })
    };
    sum_tasks(
        in_pairs(&f.packs)
            .par_chunks(PACKS_PER_TASK)
            .zip(in_pairs(&k.packs).par_chunks(PACKS_PER_TASK))
            .map(task),
    )
}

/// Computes `out[i] = (1 - r)·v[2i] + r·v[2i+1]`.
pub(super) fn bind(registers: Registers, v: &SimdExt, r: QM31) -> SimdExt {
    v.map_pairs(|out, v| {
        if is_zero(v) {
            return bytemuck::fill_zeroes(out);
        }
        vectorised!(registers, U => {
            let r = Multiplier::<U>::new(r);
            for (o, p) in cast_packs_mut::<_, U>(out).iter_mut().zip(cast_packs::<_, U>(v).as_chunks::<2>().0) {
                let (even, odd) = p[0].deinterleave(p[1]);
                *o = even.plus_scaled(&(odd - even), &r);
            }
        });
    })
}

/// Encodes an extension-field message by encoding each of its four coordinates separately.
pub(super) fn encode(
    registers: Registers,
    tables: &TwiddleTables,
    shape: CodeShape,
    message: &SimdExt,
    tail: &[QM31],
) -> SimdExt {
    let codewords: Vec<Vec<PackedM31>> = (0..4)
        .into_par_iter()
        .map(|k| {
            let mut src: Vec<PackedM31> = message
                .packs
                .iter()
                .map(|p| p.into_packed_m31s()[k])
                .collect();
            let mut dst = encode::aligned_unfilled(1 << shape.log_n());
            if tail.is_empty() {
                encode::encode_row(registers, tables, shape, &src, &mut dst);
            } else {
                let tail: Vec<M31> = tail.iter().map(|v| v.to_m31_array()[k]).collect();
                encode::encode_tailed(registers, tables, shape, &mut src, &mut dst, &tail, None);
            }
            dst
        })
        .collect();
    let join = |i: usize| PackedQM31::from_packed_m31s(std::array::from_fn(|k| codewords[k][i]));
    SimdExt {
        packs: (0..codewords[0].len())
            .into_par_iter()
            .with_min_len(PACKS_PER_TASK)
            .map(join)
            .into_vec(),
        len: 1 << shape.log_n(),
    }
}

/// Applies one folding round, `((1 - α)(p + n) + α (p - n) / t) / 2`, where `α` is the challenge
/// `alpha`, `p` and `n` are adjacent symbols and `t` is their twiddle. The codeword must have at
/// least two packs.
pub(super) fn fold_word(
    registers: Registers,
    tables: &TwiddleTables,
    codeword: &SimdExt,
    round: u32,
    alpha: QM31,
) -> SimdExt {
    // 2^30 is the inverse of 2 modulo 2^31 - 1.
    let half = M31::from_u32_unchecked(1 << 30);
    let weights = [(ONE - alpha) * half, alpha * half];
    let inverse = &tables.inverse[round as usize];
    let mut out = SimdExt::unfilled(codeword.len / 2);
    let tasks = out
        .packs
        .par_chunks_mut(PACKS_PER_TASK)
        .zip(codeword.packs.par_chunks(2 * PACKS_PER_TASK))
        .zip(inverse.par_chunks(PACKS_PER_TASK * N_LANES));
    tasks.for_each(|((out, codeword), inverse)| {
        vectorised!(registers, U => {
            let (even, odd) = (Multiplier::<U>::new(weights[0]), Multiplier::<U>::new(weights[1]));
            let pairs = cast_packs::<_, U>(codeword).as_chunks::<2>().0.iter().zip(inverse.as_chunks::<N_LANES>().0);
            for (o, (p, t)) in cast_packs_mut::<_, U>(out).iter_mut().zip(pairs) {
                let (p, n) = p[0].deinterleave(p[1]);
                *o = (p + n) * even + (p - n) * PackedM31::load(t) * odd;
            }
        });
    });
    out
}

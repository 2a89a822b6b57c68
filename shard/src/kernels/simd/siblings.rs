//! Holds a chunk of a LogUp layer, and adds its fractions in pairs to get their parents.

use super::SimdExt;
use crate::packed::{
    N_LANES, Packed, PackedM31, PackedQM31, Registers, Unit, cast_packs, cast_packs_mut, vectorised,
};
use obelysk_protocol::field::{ONE, QM31};

/// log2 of the number of fractions in a chunk. A chunk takes 64 KiB, so it stays in the L2 cache
/// while several loops pass over it.
pub(super) const CHUNK_LOG: usize = 11;
/// Number of packs of fractions in a chunk.
pub(super) const CHUNK_PACKS: usize = (1 << CHUNK_LOG) / N_LANES;

/// Consecutive fractions of a layer.
pub(super) struct Run {
    pub num: Vec<PackedQM31>,
    pub den: Vec<PackedQM31>,
}

impl Run {
    /// Returns `packs` packs of the fraction 0/1.
    pub(super) fn padding(packs: usize) -> Self {
        Self {
            num: crate::zeroed::vec(packs),
            den: [PackedQM31::broadcast(ONE)].repeat(packs),
        }
    }

    /// Adds fractions pairwise, where the numerators are base elements.
    pub(super) fn from_leaves(
        registers: Registers,
        num: [&[PackedM31]; 2],
        den: [&[PackedQM31]; 2],
    ) -> Self {
        let mut out = Self::unfilled(den[0].len());
        vectorised!(registers, U => out.set_sums::<U, PackedM31<U>>(num.map(cast_packs), den.map(cast_packs)));
        out
    }

    fn unfilled(packs: usize) -> Self {
        Self {
            num: crate::unfilled::vec(packs),
            den: crate::unfilled::vec(packs),
        }
    }

    #[inline(always)]
    fn set_sums<U: Unit, N: Packed<U>>(
        &mut self,
        [n0, n1]: [&[N]; 2],
        [d0, d1]: [&[PackedQM31<U>]; 2],
    ) {
        let sums = cast_packs_mut::<_, U>(&mut self.num).iter_mut();
        let products = cast_packs_mut::<_, U>(&mut self.den);
        for (i, (sum, product)) in sums.zip(products).enumerate() {
            *sum = n0[i].times(d1[i]) + n1[i].times(d0[i]);
            *product = d0[i] * d1[i];
        }
    }
}

/// A chunk of fractions, with the even ones at index 0 and the odd ones at index 1.
pub(super) struct Siblings {
    pub num: [Vec<PackedQM31>; 2],
    pub den: [Vec<PackedQM31>; 2],
}

impl Siblings {
    /// Separates the even and odd fractions of consecutive runs, which must have the same even
    /// number of packs.
    pub(super) fn from_runs(registers: Registers, runs: &[Run]) -> Self {
        let split = |select: fn(&Run) -> &[PackedQM31]| {
            let len = runs[0].den.len() / 2;
            let [mut even, mut odd] =
                [(); 2].map(|()| crate::unfilled::vec::<PackedQM31>(len * runs.len()));
            for ((run, even), odd) in runs
                .iter()
                .zip(even.chunks_mut(len))
                .zip(odd.chunks_mut(len))
            {
                vectorised!(registers, U => {
                    let pairs = cast_packs::<_, U>(select(run)).chunks_exact(2);
                    for ((even, odd), pair) in cast_packs_mut(even).iter_mut().zip(cast_packs_mut(odd)).zip(pairs) {
                        (*even, *odd) = pair[0].deinterleave(pair[1]);
                    }
                });
            }
            [even, odd]
        };
        Self {
            num: split(|run| &run.num),
            den: split(|run| &run.den),
        }
    }

    /// Returns the parents.
    pub(super) fn sums(&self, registers: Registers) -> Run {
        let mut out = Run::unfilled(self.den[0].len());
        let num = self.num.each_ref().map(Vec::as_slice);
        let den = self.den.each_ref().map(Vec::as_slice);
        vectorised!(registers, U => out.set_sums::<U, PackedQM31<U>>(num.map(cast_packs), den.map(cast_packs)));
        out
    }

    /// Returns the numerators and the denominators in their original order.
    pub(super) fn to_host(&self) -> [Vec<QM31>; 2] {
        [&self.num, &self.den].map(|[even, odd]| interleaved(even, odd))
    }
}

/// Returns the elements of two vectors in turn.
fn interleaved(even: &[PackedQM31], odd: &[PackedQM31]) -> Vec<QM31> {
    let pairs = SimdExt::elements(even).zip(SimdExt::elements(odd));
    pairs.flat_map(|(even, odd)| [even, odd]).collect()
}

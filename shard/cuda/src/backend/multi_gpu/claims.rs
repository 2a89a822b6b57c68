//! Computes the vectors that claims contribute to the product sumcheck (see `backend::claim`), from
//! sharded columns. A claim evaluates a column at a point; its `Coord::Kappa` coordinates are left
//! free and become the vector's variables. If a claim leaves the highest variables in the same
//! positions, each GPU's rows produce that GPU's shard of the vector. Otherwise each GPU computes a
//! partial sum over its rows, and the first GPU adds the partial sums.

use super::super::claim::{BlockTarget, Contraction};
use super::super::launch::{Buffer, Column, EXT_BYTES, Ext};
use super::GpuGroup;
use crate::device::Device;
use obelysk_protocol::circuit::segment::{Coord, Eval};
use obelysk_protocol::field::ONE;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels as _;
use std::ops::Range;

/// Strategy for computing a claim's vector.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Strategy {
    /// The first GPU computes the whole vector, because the columns are short.
    FirstGpu,
    /// Each GPU computes its own shard.
    Sharded,
    /// Each GPU computes a partial sum, stored at this element offset in its buffer of partial
    /// sums.
    PartialSums(usize),
}

impl<D: Device> GpuGroup<D> {
    /// Computes one vector per claim. Each claim comes with its vector's number of variables.
    pub(in super::super) fn claim_vectors(
        &self,
        claims: &[(&Eval, usize)],
        columns: &[Column<D>],
        points: &Points,
    ) -> Result<Vec<Ext<D>>, VerifyError> {
        let mut partial_len = 0;
        let choose_strategy = |&(eval, vars): &(&Eval, usize)| {
            // `eval.lo` is the point within a column, lowest variable first. Its top `units_log`
            // coordinates select a unit: one of the equal parts that are distributed over the GPUs.
            let top_coords = eval.lo.iter().rev().zip(1..=self.units_log);
            if !self.should_shard(1 << eval.lo.len()) {
                Strategy::FirstGpu
            } else if self.should_shard(1 << vars)
                && top_coords
                    .into_iter()
                    .all(|(coord, k)| *coord == Coord::Kappa(vars - k))
            {
                Strategy::Sharded
            } else {
                partial_len += 1 << vars;
                Strategy::PartialSums(partial_len - (1 << vars))
            }
        };
        let strategies: Vec<Strategy> = claims.iter().map(choose_strategy).collect();
        let per_gpu = self.map_parallel(|i, gpu| {
            let mut contractions = Vec::new();
            let mut are_partial = Vec::new();
            for (&(eval, vars), strategy) in claims.iter().zip(&strategies) {
                let part = |range| self.claim_part(i, eval, columns, points, range);
                contractions.push(match strategy {
                    Strategy::FirstGpu if i > 0 => continue,
                    Strategy::FirstGpu => Contraction::of_claim(eval, vars, columns, points)?,
                    Strategy::Sharded => part(self.shard_range(i, 1 << vars))?,
                    Strategy::PartialSums(_) => part(0..1 << vars)?,
                });
                are_partial.push(matches!(strategy, Strategy::PartialSums(_)));
            }
            let mut partial_sums = Vec::new();
            let mut others = Vec::new();
            for (vector, is_partial) in gpu
                .contract(&contractions, points)?
                .into_iter()
                .zip(are_partial)
            {
                if is_partial {
                    &mut partial_sums
                } else {
                    &mut others
                }
                .push(vector.data);
            }
            let partial_sums = (partial_len > 0).then(|| Ext {
                data: gpu.concatenate_local(&partial_sums),
                len: partial_len,
            });
            Ok((partial_sums, others.into_iter()))
        });
        let (partial_sums, mut others): (Vec<_>, Vec<_>) =
            per_gpu.into_iter().collect::<Result<_, VerifyError>>()?;
        let sum = self.sum_vectors(partial_sums.into_iter().flatten().collect());
        let vector = |(&(_, vars), strategy): (&(&Eval, usize), &Strategy)| {
            let len = 1 << vars;
            let data = match strategy {
                Strategy::FirstGpu => others[0].next()?,
                Strategy::PartialSums(offset) => {
                    sum.data.slice(EXT_BYTES * offset, EXT_BYTES * len)
                }
                Strategy::Sharded => {
                    Buffer::from_shards(others.iter_mut().filter_map(Iterator::next).collect())
                }
            };
            let needs_sharding = self.should_shard(len) && !data.is_sharded();
            Some(Ext {
                data: if needs_sharding {
                    self.shard_buffer(&data)
                } else {
                    data
                },
                len,
            })
        };
        Ok(claims.iter().zip(&strategies).filter_map(vector).collect())
    }

    /// Describes what the rows of GPU `i` contribute to a range of a claim's vector. They must
    /// contribute nothing outside of it.
    fn claim_part<'a>(
        &self,
        i: usize,
        eval: &'a Eval,
        columns: &[Column<D>],
        points: &Points,
        range: Range<usize>,
    ) -> Result<Contraction<'a, D>, VerifyError> {
        let (unit_coords, top_coords) = eval.lo.split_at(eval.lo.len() - self.units_log);
        let unit_bytes = 4 << unit_coords.len();
        let mut contraction = Contraction::new(unit_coords, range.len());
        for (block, &column) in eval.blocks.iter().enumerate() {
            let shard = self.column_shard(i, &columns[column as usize]);
            let block_target = BlockTarget::of_block(eval, block, points)?;
            for (k, unit) in self.unit_range(i).enumerate() {
                // A column's highest variables set the position or weight of a unit, just as the
                // variables above them do for a block.
                let mut target = block_target;
                for (index, &coord) in top_coords.iter().enumerate() {
                    let bit = unit >> index & 1;
                    if let Coord::Kappa(position) = coord {
                        target.offset |= bit << position;
                    } else {
                        let z = points.coord(coord)?;
                        target.weight *= if bit == 1 { z } else { ONE - z };
                    }
                }
                target.offset -= range.start;
                contraction.add(shard.data.slice(k * unit_bytes, unit_bytes), target);
            }
        }
        Ok(contraction)
    }

    /// Adds vectors of equal length from any GPUs on the first GPU. The sum of no vectors is empty.
    pub(super) fn sum_vectors(&self, vectors: Vec<Ext<D>>) -> Ext<D> {
        let first = &self.gpus[0];
        let mut vectors = vectors.into_iter();
        let start = vectors
            .next()
            .map_or_else(|| first.empty_ext(0), |v| first.to_local_ext(&v));
        let add = |sum: Ext<D>, v: Ext<D>| {
            first.weighted_sum(&[(&sum, ONE), (&first.to_local_ext(&v), ONE)])
        };
        vectors.fold(start, add)
    }
}

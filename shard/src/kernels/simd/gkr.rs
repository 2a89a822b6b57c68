//! Runs the GKR sumcheck of one LogUp layer, chunk by chunk.
//!
//! The summand is `eq(point, x) (n0 d1 + n1 d0 + mu d0 d1)(x)`, where n0/d0 and n1/d1 are the even
//! and odd fractions, and `mu` is a batching challenge. Without the eq factor of its variable, a
//! round polynomial is quadratic. These optimisations keep it cheap:
//!
//! - A round computes only the value at 0 and the leading coefficient. The value at 1 follows from
//!   the previous round (Gruen 2024, "Some improvements for the PIOP for ZeroCheck").
//! - The first round computes only the leading coefficient, because its values at 0 and 1 are the
//!   last values of the layer above.
//! - Binding a variable and evaluating the next round take one pass over memory, in place.
//! - The eq weights are an outer product of two short vectors (Dao and Thaler 2024, "More
//!   optimizations to sum-check proving").
//! - The constant 0/1 chunks after the last table need only their total weight.
//!
//! If a layer is too large to store, every round recomputes all its chunks and binds them again,
//! until the bound layer is small enough.

use super::ext::{eq, sum_tasks};
use super::fractions::{CHUNKS_PER_TASK, Fractions, LazyLayer, Nodes, child_chunks, leaf_chunks};
use super::leaf_chunk::LeafChunk;
use super::lines::{At, Batching, Lines};
use super::range_pairs::RangePairs;
use super::siblings::{CHUNK_LOG, CHUNK_PACKS, Siblings};
use crate::packed::{PackedQM31, Registers};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{FieldExpOps, ONE, QM31, ZERO, eq_vector, fold};

/// Number of variables within a chunk, apart from the child's index and the round's variable.
const CHUNK_WEIGHT_VARS: usize = CHUNK_LOG - 2;
/// Number of variables that fill one line of packs. Later rounds use scalars.
const MIN_PACKED_VARS: usize = 5;

/// A quadratic polynomial's values, indexed by [`At`].
type Quadratic = [QM31; 3];

/// Evaluates a quadratic polynomial.
fn evaluate([at_zero, at_one, leading]: Quadratic, x: QM31) -> QM31 {
    at_zero + x * (at_one - at_zero + (x - ONE) * leading)
}

/// The layer with the variables bound so far.
enum State {
    /// A stored layer before its first round.
    Stored(Vec<Siblings>),
    /// A layer that is recomputed and bound again on every read.
    Lazy(LazyLayer),
    /// The leaves' parents after their first round. Chunks above range checks are not stored.
    Parents(LazyLayer, Vec<Option<Lines>>),
    Lines(Vec<Lines>),
    /// The values of `d0`, `n1 + mu d1`, `n0` and `d1`.
    Host(Vec<Vec<QM31>>),
}

/// The sumcheck state of one LogUp layer.
pub struct Layer {
    state: State,
    /// Maximum number of chunks that the sumcheck stores.
    max_stored_chunks: usize,
    /// The point of the claim on this layer.
    point: Vec<QM31>,
    /// The values to which the first variables have been bound.
    challenges: Vec<QM31>,
    batching: Batching,
    /// The first round polynomial's values at 0 and 1, if the caller knows them.
    first_values: Option<[QM31; 2]>,
    /// The previous round polynomial.
    previous: Option<Quadratic>,
}

/// The values that one round computes, and their weights.
struct Round<'a> {
    registers: Registers,
    batching: Batching,
    points: &'a [At],
    /// The eq weights of the variables after the round's variable are `low[i] high[chunk]`.
    low: Vec<PackedQM31>,
    high: Vec<QM31>,
}

impl Round<'_> {
    /// Returns one chunk's share of the round polynomial. Points that are not wanted get zero.
    fn chunk_sums(&self, index: usize, lines: &Lines) -> Quadratic {
        let mut sums = [ZERO; 3];
        for &point in self.points {
            let sum = lines.sum(self.registers, point, &self.low, self.batching);
            sums[point as usize] = self.high[index] * sum;
        }
        sums
    }

    /// Sums the shares of `count` chunks, and that of the padding after them.
    fn sum(&self, count: usize, share: &(dyn Fn(usize) -> Quadratic + Sync)) -> Quadratic {
        let indices = (0..count).into_par_iter().with_min_len(CHUNKS_PER_TASK);
        self.with_padding(count, sum_tasks(indices.map(share)))
    }

    /// Turns each input into a chunk of lines. Returns the chunks and their sums.
    fn store<T: Send>(
        &self,
        inputs: Vec<T>,
        lines: impl Fn(T) -> Lines + Send + Sync,
    ) -> (State, Quadratic) {
        let tasks = inputs
            .into_par_iter()
            .enumerate()
            .with_min_len(CHUNKS_PER_TASK);
        let results = tasks.map(|(index, input)| {
            let lines = lines(input);
            (self.chunk_sums(index, &lines), lines)
        });
        let (chunks, sums) = self.add_shares(results.into_vec());
        (State::Lines(chunks), sums)
    }

    /// Separates the chunks from their shares, and adds up those.
    fn add_shares<T>(&self, results: Vec<(Quadratic, T)>) -> (Vec<T>, Quadratic) {
        let (shares, chunks): (Vec<Quadratic>, Vec<T>) = results.into_iter().unzip();
        let sums = [0, 1, 2].map(|k| shares.iter().fold(ZERO, |sum, share| sum + share[k]));
        (chunks, self.with_padding(shares.len(), sums))
    }

    /// Adds the share of the 0/1 fractions after `count` chunks, for which the summand is `mu`.
    fn with_padding(&self, count: usize, [at_zero, at_one, leading]: Quadratic) -> Quadratic {
        let weight = self.high[..count].iter().fold(ONE, |rest, &h| rest - h);
        let padding = self.batching.mu * weight;
        [at_zero + padding, at_one + padding, leading]
    }
}

impl Layer {
    /// Prepares the sumcheck. `first_values` are the first round polynomial's values at 0 and 1.
    pub(super) fn start(
        source: Fractions,
        point: &[QM31],
        mu: QM31,
        first_values: Option<[QM31; 2]>,
    ) -> Self {
        let state = match source.nodes {
            Nodes::Stored(chunks) => State::Stored(chunks),
            Nodes::Lazy(layer) => State::Lazy(layer),
            Nodes::Host([n, d]) => {
                let every_other = |v: &[QM31]| v.iter().step_by(2).copied().collect::<Vec<_>>();
                let combined = n.chunks(2).zip(d.chunks(2)).map(|(n, d)| n[1] + mu * d[1]);
                State::Host(vec![
                    every_other(&d),
                    combined.collect(),
                    every_other(&n),
                    every_other(&d[1..]),
                ])
            }
        };
        Self {
            state,
            // The layers above this one have been freed.
            max_stored_chunks: 2 * source.max_stored_chunks,
            point: point.to_vec(),
            challenges: Vec::new(),
            batching: Batching::new(mu),
            first_values,
            previous: None,
        }
    }

    /// Binds the previous variable to `r`, if given, and returns the round polynomial of the next
    /// variable at 0 and 2.
    pub(super) fn round(&mut self, registers: Registers, r: Option<QM31>) -> [QM31; 2] {
        self.challenges.extend(r);
        let z = self.point[self.challenges.len()];
        let first_values = self.first_values.take();
        // The claim is `(1 - z) q(0) + z q(1)`, which says nothing about `q(1)` if `z` is zero.
        let claim = self.previous.zip(r).filter(|_| z != ZERO);
        let claim = claim.map(|(previous, r)| evaluate(previous, r));
        let points: &[At] = match (first_values, claim) {
            (Some(_), _) => &[At::Infinity],
            (None, Some(_)) => &[At::Zero, At::Infinity],
            (None, None) => &[At::Zero, At::One, At::Infinity],
        };
        let [mut at_zero, mut at_one, leading] = self.bind_and_sum(registers, r, points);
        if let Some(values) = first_values {
            [at_zero, at_one] = values;
        } else if let Some(claim) = claim {
            at_one = (claim - (ONE - z) * at_zero) * z.inverse();
        }
        let polynomial = [at_zero, at_one, leading];
        self.previous = Some(polynomial);
        [at_zero, evaluate(polynomial, ONE + ONE)]
    }

    /// Binds the last variable to `r` and returns n0, n1, d0 and d1.
    pub(super) fn end(mut self, registers: Registers, r: QM31) -> [QM31; 4] {
        let state = std::mem::replace(&mut self.state, State::Host(Vec::new()));
        let factors = self.host_factors(registers, state, Some(r));
        let [d0, combined, n0, d1] = [0, 1, 2, 3].map(|k| factors[k][0]);
        [n0, combined - self.batching.mu * d1, d0, d1]
    }

    /// Binds the previous variable to `r`, if given, and computes the round polynomial at `points`.
    /// Its other values are unspecified.
    fn bind_and_sum(&mut self, registers: Registers, r: Option<QM31>, points: &[At]) -> Quadratic {
        let state = std::mem::replace(&mut self.state, State::Host(Vec::new()));
        let later = &self.point[self.challenges.len() + 1..];
        if matches!(state, State::Host(_)) || later.len() + 1 < MIN_PACKED_VARS {
            let factors = self.host_factors(registers, state, r);
            let sums = host_sums(&factors, &eq_vector(later), points);
            self.state = State::Host(factors);
            return sums;
        }
        let (low, high) = later.split_at(later.len().min(CHUNK_WEIGHT_VARS));
        let round = Round {
            registers,
            batching: self.batching,
            points,
            low: eq(registers, low).packs,
            high: eq_vector(high),
        };
        let batching = self.batching;
        let bind = |chunk: Lines, next: Option<Lines>, r| {
            let has_pairs = self.log_len(self.challenges.len() - 1) > CHUNK_LOG;
            let next = next.or_else(|| has_pairs.then(|| self.padding()));
            chunk.bind(registers, next, r, batching)
        };
        let (state, sums) = match (state, r) {
            (State::Lazy(layer), _) => self.lazy_round(layer, &round),
            (State::Stored(chunks), _) => round.store(chunks, |chunk| {
                Lines::from_siblings(registers, chunk, batching.mu)
            }),
            (State::Parents(layer, chunks), Some(r)) => {
                let pairs = into_pairs(chunks).into_iter().enumerate();
                round.store(pairs.collect(), |(index, (chunk, next))| match chunk {
                    Some(chunk) => bind(chunk, next.flatten(), r),
                    None => RangePairs::bind(
                        &layer.leaves.range_pairs(leaf_chunks(2, index)),
                        r,
                        batching.mu,
                    ),
                })
            }
            (State::Lines(chunks), Some(r)) => {
                round.store(into_pairs(chunks), |(chunk, next)| bind(chunk, next, r))
            }
            (State::Parents(..) | State::Lines(_) | State::Host(_), _) => {
                unreachable!("every round after the first binds a variable")
            }
        };
        self.state = state;
        sums
    }

    /// Runs a round on a layer that is not stored yet, and stores it if it has become small enough.
    fn lazy_round(&self, layer: LazyLayer, round: &Round<'_>) -> (State, Quadratic) {
        let count = layer.chunk_count().div_ceil(1 << self.challenges.len());
        let lines = |index| self.recompute(round.registers, &layer, &self.challenges, index);
        let sums = if layer.level == 0 && round.points == [At::Infinity] {
            round.sum(count, &|index| {
                let leading = layer
                    .leaves
                    .chunk(index)
                    .leading_sum(&round.low, self.batching);
                [ZERO, ZERO, round.high[index] * leading]
            })
        } else if count > self.max_stored_chunks {
            round.sum(count, &|index| round.chunk_sums(index, &lines(index)))
        } else if layer.level == 1 && round.points == [At::Infinity] {
            return self.first_round_of_parents(layer, round);
        } else {
            return round.store((0..count).collect(), lines);
        };
        (State::Lazy(layer), sums)
    }

    /// Computes the leading coefficient for the leaves' parents, in the base field where it can.
    fn first_round_of_parents(&self, layer: LazyLayer, round: &Round<'_>) -> (State, Quadratic) {
        let chunk = |index: usize| {
            // The next round binds two chunks together, so both take the same path.
            if !layer.leaves.are_range_checks(leaf_chunks(2, index / 2)) {
                let lines = self.recompute(round.registers, &layer, &[], index);
                return (round.chunk_sums(index, &lines), Some(lines));
            }
            let halves = layer.leaves.range_pairs(leaf_chunks(1, index));
            let halves = halves.iter().zip(round.low.chunks(round.low.len() / 2));
            let leading = halves.fold(ZERO, |sum, (half, weights)| {
                sum + half.leading_sum(weights, self.batching.mu)
            });
            ([ZERO, ZERO, round.high[index] * leading], None)
        };
        let indices = (0..layer.chunk_count())
            .into_par_iter()
            .with_min_len(CHUNKS_PER_TASK);
        let (chunks, sums) = round.add_shares(indices.map(chunk).into_vec());
        (State::Parents(layer, chunks), sums)
    }

    /// Computes one chunk of a layer whose first variables are bound to `challenges`.
    fn recompute(
        &self,
        registers: Registers,
        layer: &LazyLayer,
        challenges: &[QM31],
        index: usize,
    ) -> Lines {
        if index << challenges.len() >= layer.chunk_count() {
            return self.padding();
        }
        let Some((&r, before)) = challenges.split_last() else {
            return Lines::from_siblings(
                registers,
                layer.chunk(registers, index),
                self.batching.mu,
            );
        };
        let children = child_chunks(self.log_len(before.len()), index);
        if layer.level == 0 && before.is_empty() {
            let chunks: Vec<_> = children.map(|i| layer.leaves.chunk(i)).collect();
            return LeafChunk::bind(&chunks, r, self.batching);
        }
        let child = |i| self.recompute(registers, layer, before, i);
        let next = (children.len() > 1).then(|| child(children.start + 1));
        child(children.start).bind(registers, next, r, self.batching)
    }

    /// Returns log2 of the number of fractions that are left once `bound_vars` variables are bound.
    fn log_len(&self, bound_vars: usize) -> usize {
        self.point.len() + 1 - bound_vars
    }

    fn padding(&self) -> Lines {
        Lines::padding(CHUNK_PACKS / 2, self.batching.mu)
    }

    /// Returns the factors of a short layer as scalars, with a variable bound to `r`, if given.
    fn host_factors(&self, registers: Registers, state: State, r: Option<QM31>) -> Vec<Vec<QM31>> {
        let factors = match state {
            State::Host(factors) => factors,
            State::Lines(mut chunks) => chunks.swap_remove(0).into_host(registers, self.batching),
            State::Stored(_) | State::Lazy(_) | State::Parents(..) => {
                unreachable!("a layer in packs is stored as lines before it becomes this short")
            }
        };
        match r {
            Some(r) => factors.iter().map(|factor| fold(factor, r)).collect(),
            None => factors,
        }
    }
}

/// Groups chunks in twos. The last may be alone.
fn into_pairs<T>(chunks: Vec<T>) -> Vec<(T, Option<T>)> {
    let mut chunks = chunks.into_iter();
    std::iter::from_fn(|| Some((chunks.next()?, chunks.next()))).collect()
}

/// Computes a round polynomial at `points` on the scalar path.
fn host_sums(factors: &[Vec<QM31>], weights: &[QM31], points: &[At]) -> Quadratic {
    let mut sums = [ZERO; 3];
    for &point in points {
        for (i, &weight) in weights.iter().enumerate() {
            let value = |k: usize| match point {
                At::Zero => factors[k][2 * i],
                At::One => factors[k][2 * i + 1],
                At::Infinity => factors[k][2 * i + 1] - factors[k][2 * i],
            };
            sums[point as usize] += weight * (value(0) * value(1) + value(2) * value(3));
        }
    }
    sums
}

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
//! - The two lowest layers start in the base field; see [`two_rounds`].
//! - The constant 0/1 chunks after the last table need only their total weight.
//!
//! If a layer is too large to store, every round recomputes the chunks that are not stored and binds
//! them again, until they are small enough.

use super::ext::{eq, sum_tasks};
use super::fractions::{Fractions, Nodes};
use super::lazy_layer::LazyLayer;
use super::lines::{At, Batching, CHUNK_LINES, Form, LINE_PACKS, Lines, Quadratic};
use super::two_rounds::{self, Grid};
use crate::packed::{N_LANES, PackedQM31, Registers};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{FieldExpOps, ONE, QM31, ZERO, eq_vector, fold, multiply};
use std::ops::Range;

/// Number of variables that select a lane. Rounds with fewer later variables use scalars.
const LANE_VARS: usize = N_LANES.ilog2() as usize;
/// Every round halves the chunks. One with no more lines than this is joined with its neighbours.
const MIN_CHUNK_LINES: usize = 2;

/// Evaluates a quadratic polynomial.
fn evaluate([at_zero, at_one, leading]: Quadratic, x: QM31) -> QM31 {
    at_zero + x * (at_one - at_zero + (x - ONE) * leading)
}

/// A part of the layer. Its length is a power of two, and it starts at a multiple of that.
struct Chunk {
    /// Its lines in the latest round.
    range: Range<usize>,
    /// The lines, once they are stored.
    lines: Option<Lines>,
    /// Whether [`Layer::grid`] covers its first two rounds.
    is_in_grid: bool,
    /// Whether this round stores the lines, if it has to compute them.
    should_store: bool,
}

impl Chunk {
    fn new(range: Range<usize>, lines: Option<Lines>) -> Self {
        Self {
            range,
            lines,
            is_in_grid: false,
            should_store: false,
        }
    }
}

/// The sumcheck state of one LogUp layer.
pub struct Layer {
    /// The layer with the variables bound so far, unless it is too short for packs.
    chunks: Vec<Chunk>,
    /// The values of `d0`, `n1 + mu d1`, `n0` and `d1` in such a short layer.
    host: [Vec<QM31>; 4],
    /// The source of the chunks that are not stored.
    lazy: Option<LazyLayer>,
    grid: Grid,
    /// Maximum number of packs that the sumcheck stores.
    max_stored_packs: usize,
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

/// The eq weights of the variables after a round's variable, as an outer product.
struct Weights {
    /// One pack for each line of the longest chunk.
    low: Vec<PackedQM31>,
    /// The sum of the packs before each of those lines, and of all.
    low_sums: Vec<QM31>,
    high: Vec<QM31>,
}

impl Weights {
    fn new(registers: Registers, point: &[QM31]) -> Self {
        let (low, high) = point.split_at(point.len().min(LANE_VARS + CHUNK_LINES.ilog2() as usize));
        let mut low_sums = vec![ZERO];
        for (line, weight) in eq_vector(&low[LANE_VARS..]).into_iter().enumerate() {
            low_sums.push(low_sums[line] + weight);
        }
        Self {
            low: eq(registers, low).packs,
            low_sums,
            high: eq_vector(high),
        }
    }

    /// Returns the weighted sums of a chunk. `sums` is given its low weights and their total.
    fn apply<const N: usize>(
        &self,
        lines: &Range<usize>,
        sums: impl FnOnce(&[PackedQM31], QM31) -> [QM31; N],
    ) -> [QM31; N] {
        let start = lines.start % CHUNK_LINES;
        let end = start + lines.len();
        let sums = sums(
            &self.low[start..end],
            self.low_sums[end] - self.low_sums[start],
        );
        sums.map(|sum| multiply(sum, self.high[lines.start / CHUNK_LINES]))
    }

    /// Returns the total weight of this line and all later ones.
    fn total_from(&self, line: usize) -> QM31 {
        let high = &self.high[line / CHUNK_LINES..];
        let before = high
            .first()
            .map_or(ZERO, |&high| high * self.low_sums[line % CHUNK_LINES]);
        high.iter().fold(-before, |sum, &high| sum + high)
    }
}

fn halved(lines: &Range<usize>) -> Range<usize> {
    lines.start / 2..lines.end / 2
}

impl Layer {
    /// Prepares the sumcheck. `first_values` are the first round polynomial's values at 0 and 1.
    pub(super) fn start(
        source: Fractions,
        point: &[QM31],
        mu: QM31,
        first_values: Option<[QM31; 2]>,
    ) -> Self {
        // Only leaves can be one product, so the weights of higher layers do not matter here.
        let odd_numerator = match &source.nodes {
            Nodes::Lazy(lazy) => lazy.leaves.odd_weight(0),
            _ => None,
        };
        let mut layer = Self {
            chunks: Vec::new(),
            host: Default::default(),
            lazy: None,
            grid: Grid::default(),
            // The layers above this one have been freed.
            max_stored_packs: 2 * source.max_stored_lines * LINE_PACKS,
            point: point.to_vec(),
            challenges: Vec::new(),
            batching: Batching::new(mu, odd_numerator.unwrap_or(ONE)),
            first_values,
            previous: None,
        };
        match source.nodes {
            Nodes::Stored(stored) => {
                let len = stored.chunk_lines;
                let chunk = |(i, lines)| Chunk::new(i * len..(i + 1) * len, lines);
                layer.chunks = stored.chunks.into_iter().enumerate().map(chunk).collect();
                layer.lazy = stored.lazy;
            }
            Nodes::Lazy(lazy) => {
                // A grid has only the points that rounds normally need.
                let may_use_grid = first_values.is_some() && point[1] != ZERO;
                let chunk = |range| Chunk {
                    is_in_grid: may_use_grid && lazy.has_grid(&range),
                    ..Chunk::new(range, None)
                };
                layer.chunks = lazy.chunks().into_iter().map(chunk).collect();
                layer.lazy = Some(lazy);
            }
            Nodes::Host([n, d]) => {
                let every_other = |v: &[QM31]| v.iter().step_by(2).copied().collect::<Vec<_>>();
                let combined = n.chunks(2).zip(d.chunks(2)).map(|(n, d)| n[1] + mu * d[1]);
                layer.host = [
                    every_other(&d),
                    combined.collect(),
                    every_other(&n),
                    every_other(&d[1..]),
                ];
            }
        }
        layer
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
            (None, None) => &At::ALL,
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
        self.bind_on_host(registers, Some(r));
        let [d0, combined, n0, d1] = self.host.map(|factor| factor[0]);
        [n0, combined - self.batching.mu * d1, d0, d1]
    }

    /// Binds the previous variable to `r`, if given, and computes the round polynomial at `points`.
    /// Its other values are unspecified.
    fn bind_and_sum(&mut self, registers: Registers, r: Option<QM31>, points: &[At]) -> Quadratic {
        let round = self.challenges.len();
        if self.chunks.is_empty() || self.point.len() - round <= LANE_VARS {
            self.bind_on_host(registers, r);
            return host_sums(&self.host, &eq_vector(&self.point[round + 1..]), points);
        }
        if r.is_some() {
            self.join_short_chunks(registers);
            self.chunks
                .iter_mut()
                .for_each(|chunk| chunk.range = halved(&chunk.range));
        }
        self.plan_storage();
        let weights = Weights::new(registers, &self.point[round + 1..]);
        let end = self.chunks.last().map_or(0, |chunk| chunk.range.end);
        let mut chunks = std::mem::take(&mut self.chunks);
        let chunks_per_task = CHUNK_LINES / chunks[0].range.len();
        let tasks = chunks.par_iter_mut().with_min_len(chunks_per_task);
        let sums =
            sum_tasks(tasks.map(|chunk| self.chunk_round(registers, chunk, points, &weights)));
        self.chunks = chunks;
        let [at_zero, leading] = self.grid_round(registers);
        // The summand of the 0/1 fractions after the chunks is `mu`.
        let padding = self.batching.mu * weights.total_from(end);
        [
            sums[0] + at_zero + padding,
            sums[1] + padding,
            sums[2] + leading,
        ]
    }

    /// Chooses the chunks that this round stores. Binding in place frees no memory, so they leave
    /// room for all others, which are shorter by the time that they are stored.
    fn plan_storage(&mut self) {
        let Some(lazy) = &self.lazy else { return };
        let round = self.challenges.len();
        let packs = |chunk: &Chunk| lazy.bound_packs(&chunk.range, round);
        // Binding leaves in the base field costs less than storing them.
        let rounds_to_wait = |chunk: &Chunk| {
            let first_round = if chunk.is_in_grid {
                2
            } else {
                usize::from(lazy.level == 0)
            };
            first_round.saturating_sub(round)
        };
        let reserved = |chunk: &Chunk| match &chunk.lines {
            Some(lines) => lines.packs.capacity(),
            None => packs(chunk) >> rounds_to_wait(chunk).max(1),
        };
        let mut spare = self
            .max_stored_packs
            .saturating_sub(self.chunks.iter().map(reserved).sum());
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.lines.is_none()) {
            let extra = packs(chunk) / 2;
            chunk.should_store = rounds_to_wait(chunk) == 0 && extra <= spare;
            if chunk.should_store {
                spare -= extra;
            }
        }
    }

    /// Returns one chunk's share of the round polynomial, and stores the chunk if that is planned.
    fn chunk_round(
        &self,
        registers: Registers,
        chunk: &mut Chunk,
        points: &[At],
        weights: &Weights,
    ) -> Quadratic {
        let round = self.challenges.len();
        let sums = |lines: &mut Lines, r| {
            weights.apply(&chunk.range, |weights, total| {
                let [at_zero, at_one, leading] =
                    lines.round(registers, r, self.batching.mu, points, weights);
                let excess = if lines.form == Form::OneProduct {
                    multiply(total, self.batching.excess)
                } else {
                    ZERO
                };
                [at_zero - excess, at_one - excess, leading]
            })
        };
        match (&mut chunk.lines, &self.lazy) {
            (Some(lines), _) => sums(lines, self.challenges.last().copied()),
            (None, Some(lazy)) if round >= 2 || !chunk.is_in_grid => {
                let needed = if chunk.should_store { &At::ALL } else { points };
                let mut lines = lazy.bound(
                    registers,
                    chunk.range.clone(),
                    &self.challenges,
                    self.batching,
                    needed,
                );
                let sums = sums(&mut lines, None);
                chunk.lines = chunk.should_store.then_some(lines);
                sums
            }
            (None, _) => [ZERO; 3],
        }
    }

    /// Returns the grid's share of the round polynomial at 0 and at infinity.
    fn grid_round(&mut self, registers: Registers) -> [QM31; 2] {
        match (&self.lazy, self.challenges.as_slice()) {
            (Some(lazy), []) => {
                let weights = Weights::new(registers, &self.point[2..]);
                let chunks: Vec<&Chunk> = self
                    .chunks
                    .iter()
                    .filter(|chunk| chunk.is_in_grid)
                    .collect();
                self.grid = sum_tasks(chunks.par_iter().map(|chunk| {
                    weights.apply(&halved(&chunk.range), |weights, total| {
                        two_rounds::grid(
                            &lazy.affine(&chunk.range, 0),
                            self.batching.mu,
                            weights,
                            total,
                        )
                    })
                }));
                [ZERO, two_rounds::first_round(&self.grid, self.point[1])]
            }
            (_, &[r]) => two_rounds::second_round(&self.grid).map(|sums| evaluate(sums, r)),
            _ => [ZERO; 2],
        }
    }

    /// Joins the chunks of the previous round if they have become short. The result is stored only if
    /// all its parts are.
    fn join_short_chunks(&mut self, registers: Registers) {
        let len = CHUNK_LINES.min(1 << (self.point.len() - self.challenges.len() - LANE_VARS));
        let is_short = |chunk: &Chunk| chunk.range.len() <= MIN_CHUNK_LINES.min(len - 1);
        if !self.chunks.iter().any(is_short) {
            return;
        }
        let groups: Vec<&mut [Chunk]> = self
            .chunks
            .chunk_by_mut(|a, b| a.range.start / len == b.range.start / len)
            .collect();
        let join = |(i, group): (usize, &mut [Chunk])| {
            if !group.iter().any(is_short) {
                let take = |chunk: &mut Chunk| Chunk::new(chunk.range.clone(), chunk.lines.take());
                return group.iter_mut().map(take).collect();
            }
            let parts: Option<Vec<Lines>> =
                group.iter_mut().map(|chunk| chunk.lines.take()).collect();
            let lines = parts.map(|parts| Lines::concat(registers, parts, len, self.batching));
            vec![Chunk::new(i * len..(i + 1) * len, lines)]
        };
        let groups = groups.into_par_iter().enumerate().map(join).into_vec();
        self.chunks = groups.into_iter().flatten().collect();
    }

    /// Converts a last line to scalars, and binds a variable to `r`, if given.
    fn bind_on_host(&mut self, registers: Registers, r: Option<QM31>) {
        if let Some(lines) = self.chunks.pop().and_then(|chunk| chunk.lines) {
            self.host = lines.into_host(registers, self.batching);
        }
        if let Some(r) = r {
            self.host = self.host.each_ref().map(|factor| fold(factor, r));
        }
    }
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

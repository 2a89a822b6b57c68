//! Runs the GKR sumcheck of a layer of the LogUp tree. A node has an even and an odd child in the
//! layer, and its value is `n0 d1 + n1 d0 + mu d0 d1`, where the challenge `mu` batches the claims
//! on numerators and denominators.
//!
//! The device works two rounds at a time, which halves the waits and saves a third of the memory
//! traffic. Four nodes that differ in the variables X and Y of these rounds form a square. One
//! launch sums the squares' values on a 3 by 3 [`Grid`], from which the host answers both rounds. A
//! second launch binds both variables, and leaves a layer of a quarter of the size. The last rounds
//! run on the host.
//!
//! The device skips one or two points of the grid, which follow from earlier rounds; see [`Known`].

use super::CudaBackend;
use super::fractions::{
    Children, Fractions, LayerOutput, LayerStorage, MAX_HOST_LOG, NumeratorField,
    ResidentFractions, abort_misplaced,
};
use super::launch::{Buffer, EXT_BYTES, ext_arg, threads_for};
use crate::device::{Arg, Device};
use obelysk_protocol::field::{FieldExpOps, ONE, QM31, ZERO, eq_vector};

/// log2 of the number of fractions in a square.
pub(super) const SQUARE_LOG: usize = 3;
/// Number of sums that the kernel computes: those of a [`Grid`], then the total weight of the
/// stored squares. Must match `gkr.cu`.
pub(super) const SUM_COUNT: usize = 10;
/// log2 of the largest number of squares that a thread sums. Weighting and reducing its sums costs
/// a thread about as much as two squares. The last pass before the host takes over has this many
/// squares.
pub(super) const SQUARES_PER_THREAD_LOG: usize = MAX_HOST_LOG + 1 - SQUARE_LOG;
/// Number of threads below which each thread sums only one square. It gives every multiprocessor of
/// a large GPU about eight warps, each with many independent products.
const MIN_THREADS: u64 = 1 << 15;
/// Number of threads in a block. A thread needs so many registers that a multiprocessor holds few
/// of them, and smaller blocks fit more.
const THREADS_PER_SUM_BLOCK: u32 = 128;

/// The state of a layer during its sumcheck.
pub struct Layer<D: Device> {
    /// The children of the nodes, with the variables of the earlier rounds bound.
    fractions: Fractions<D>,
    /// The coordinates of the parent claim's point for the variables that are still free in
    /// `fractions`.
    point: Vec<QM31>,
    mu: QM31,
    /// The eq weights on each GPU that holds a part of the layer, if they are still valid.
    weights: Vec<EqWeights<D>>,
    stage: Stage,
    known: Known,
}

/// The constraints from earlier rounds on the next round polynomial `q(X)`.
#[derive(Clone, Copy)]
enum Known {
    Nothing,
    /// The claim `(1 - z) q(0) + z q(1)`, where `z` is the point's coordinate for X.
    Claim(QM31),
    /// `q(0)` and `q(1)`, which are the last values of the layer above.
    Values([QM31; 2]),
}

/// The part of a [`Grid`] that the device computes.
#[derive(Clone, Copy)]
pub(super) struct GridRequest {
    pub(super) mu: QM31,
    /// The number of leading entries at Y = 1 that it leaves out.
    pub(super) skipped: u32,
}

/// The progress within two rounds on the device.
enum Stage {
    /// Neither round has started, or the host runs the rounds.
    Start,
    /// The round of X awaits its challenge.
    AfterX(Box<Grid>),
    /// The round of Y awaits its challenge. X has the challenge `r_x`.
    AfterY { r_x: QM31, polynomial: [QM31; 3] },
}

/// The weighted sum of a layer's squares, which is quadratic in X and in Y. Entry `[y][x]` is its
/// value at 0, 1 or infinity (the leading coefficient) of each.
struct Grid([[QM31; 3]; 3]);

impl Grid {
    /// Completes the device's sums with the squares that are not stored, which have the constant
    /// value `mu`. The weights of all squares add up to one.
    fn new(sums: &[QM31; SUM_COUNT], mu: QM31) -> Self {
        let padding = mu * (ONE - sums[SUM_COUNT - 1]);
        let entry =
            |y: usize, x: usize| sums[3 * y + x] + if x < 2 && y < 2 { padding } else { ZERO };
        Self([0, 1, 2].map(|y| [0, 1, 2].map(|x| entry(y, x))))
    }

    /// Fills in the skipped entries. `z_x` and `z_y` are the point's coordinates for X and Y.
    fn derive(&mut self, known: Known, z_x: QM31, z_y: QM31) {
        // q(x) = (1 - z_y) at_zero[x] + z_y at_one[x].
        let [at_zero, at_one, _] = &mut self.0;
        match known {
            Known::Nothing => {}
            Known::Claim(claim) => {
                let q_1 = at_zero[1] + z_y * (at_one[1] - at_zero[1]);
                let rest = claim - z_x * q_1 - (ONE - z_x) * at_zero[0];
                at_one[0] = at_zero[0] + rest * ((ONE - z_x) * z_y).inverse();
            }
            Known::Values(values) => {
                let inverse = z_y.inverse();
                for (x, q) in values.into_iter().enumerate() {
                    at_one[x] = at_zero[x] + (q - at_zero[x]) * inverse;
                }
            }
        }
    }

    /// Returns the round's sums at X = 0 and 2. `z` is the point's coordinate for Y.
    fn round_x(&self, z: QM31) -> [QM31; 2] {
        let [at_zero, at_one, _] = self.0;
        at_zero_and_two([0, 1, 2].map(|x| at_zero[x] + z * (at_one[x] - at_zero[x])))
    }

    /// Returns the round's sums at Y = 0, 1 and infinity, where X is `r`.
    fn round_y(&self, r: QM31) -> [QM31; 3] {
        self.0.map(|line| evaluate(line, r))
    }
}

/// Evaluates a quadratic, given its values at 0, 1 and infinity.
fn evaluate([at_zero, at_one, leading]: [QM31; 3], r: QM31) -> QM31 {
    at_zero + r * (at_one - at_zero + (r - ONE) * leading)
}

/// Evaluates a quadratic at 0 and 2, given its values at 0, 1 and infinity.
fn at_zero_and_two([at_zero, at_one, leading]: [QM31; 3]) -> [QM31; 2] {
    let half = at_one + leading;
    [at_zero, half + half - at_zero]
}

/// The eq weights of a layer's squares. A table covers the highest variables. Each thread
/// multiplies the factors of the others, so the same weights serve while variables are bound.
pub(super) struct EqWeights<D: Device> {
    /// `1 - z` and `z` for each coordinate `z` below those that the table covers.
    pub(super) factors: Buffer<D>,
    factor_count: usize,
    table: Buffer<D>,
}

/// The inputs of the kernel that sums squares, apart from the fractions.
pub(super) struct SquareSum<'a, D: Device> {
    pub(super) weights: &'a EqWeights<D>,
    /// The number of bits of a square's index that the table of weights does not cover.
    pub(super) low_log: usize,
    pub(super) request: GridRequest,
}

impl<D: Device> CudaBackend<D> {
    /// Starts the sumcheck of a layer. `first_values` are the first round's sums at 0 and 1.
    pub(super) fn start_layer(
        fractions: Fractions<D>,
        point: &[QM31],
        mu: QM31,
        first_values: Option<[QM31; 2]>,
    ) -> Layer<D> {
        Layer {
            fractions,
            point: point.to_vec(),
            mu,
            weights: Vec::new(),
            stage: Stage::Start,
            known: first_values.map_or(Known::Nothing, Known::Values),
        }
    }

    /// Binds the previous round's variable to its challenge, if any, and returns the next round's
    /// sums at 0 and 2.
    pub(super) fn layer_round(&self, layer: &mut Layer<D>, challenge: Option<QM31>) -> [QM31; 2] {
        if let Some(r) = challenge {
            if let Stage::AfterX(grid) = &layer.stage {
                let polynomial = grid.round_y(r);
                layer.stage = Stage::AfterY { r_x: r, polynomial };
                return at_zero_and_two(polynomial);
            }
            self.bind_layer(layer, r);
        }
        if let Some(children) = layer.fractions.download_if_small() {
            layer.fractions = Fractions(LayerStorage::Host(children));
        }
        if let LayerStorage::Host(children) = &layer.fractions.0 {
            return host_round(children, &layer.point[1..], layer.mu);
        }
        let z_x = layer.point[0];
        let z_y = layer.point[1];
        // An entry whose weight is zero cannot be derived.
        if z_x == ONE || z_y == ZERO {
            layer.known = Known::Nothing;
        }
        let mut grid = Grid::new(&self.sum_layer(layer), layer.mu);
        grid.derive(layer.known, z_x, z_y);
        let sums = grid.round_x(z_y);
        layer.stage = Stage::AfterX(Box::new(grid));
        sums
    }

    /// Binds the last variable to `r` and returns the children's values.
    pub(super) fn layer_final_values(&self, mut layer: Layer<D>, r: QM31) -> Children {
        self.bind_layer(&mut layer, r);
        self.root_children(&layer.fractions)
    }

    /// Applies the challenge of a round on the host, or those of two rounds on the device.
    fn bind_layer(&self, layer: &mut Layer<D>, r: QM31) {
        if let LayerStorage::Host(children) = &mut layer.fractions.0 {
            let interpolate = |pair: &[Children; 2]| {
                std::array::from_fn(|k| pair[0][k] + r * (pair[1][k] - pair[0][k]))
            };
            *children = children
                .as_chunks::<2>()
                .0
                .iter()
                .map(interpolate)
                .collect();
            layer.point.remove(0);
            return;
        }
        let Stage::AfterY { r_x, polynomial } = std::mem::replace(&mut layer.stage, Stage::Start)
        else {
            abort_misplaced("binding")
        };
        let bound = self.bind_squares(&layer.fractions, [r_x, r]);
        // The table of weights suits one kind of storage. That of a streamed layer also depends on
        // the size of its tiles.
        if !matches!(
            (&layer.fractions.0, &bound.0),
            (LayerStorage::Resident(_), LayerStorage::Resident(_))
                | (LayerStorage::Sharded(_), LayerStorage::Sharded(_))
        ) {
            layer.weights.clear();
        }
        layer.fractions = bound;
        layer.point.drain(..2);
        layer.known = Known::Claim(evaluate(polynomial, r));
    }

    /// Computes the kernel's sums for the next two rounds.
    fn sum_layer(&self, layer: &mut Layer<D>) -> [QM31; SUM_COUNT] {
        let point = &layer.point[2..];
        let request = GridRequest {
            mu: layer.mu,
            skipped: match layer.known {
                Known::Nothing => 0,
                Known::Claim(_) => 1,
                Known::Values(_) => 2,
            },
        };
        let table_log = match &layer.fractions.0 {
            LayerStorage::Sharded(sharded) => {
                if layer.weights.is_empty() {
                    layer.weights = sharded.eq_weights(point);
                }
                return sharded.sum_squares(&layer.weights, request);
            }
            LayerStorage::Split(split) => return self.sum_split_squares(split, point, request),
            LayerStorage::Streamed(streamed) => {
                if let Some(sums) = self.sum_streamed_runs(streamed, point, request) {
                    return sums;
                }
                streamed.tiles_log() + SQUARES_PER_THREAD_LOG
            }
            LayerStorage::Resident(_) | LayerStorage::Host(_) => SQUARES_PER_THREAD_LOG,
        };
        let (low, high) = point.split_at(point.len().saturating_sub(table_log));
        if layer.weights.is_empty() {
            layer.weights = vec![self.eq_weights(low, self.local_eq(high).data)];
        }
        let sum = SquareSum {
            weights: &layer.weights[0],
            low_log: low.len(),
            request,
        };
        self.sum_squares(&layer.fractions, &sum)
    }

    /// Combines the coordinates `low` of a point with a table for its higher coordinates.
    pub(super) fn eq_weights(&self, low: &[QM31], table: Buffer<D>) -> EqWeights<D> {
        let factors: Vec<QM31> = low.iter().flat_map(|&z| [ONE - z, z]).collect();
        EqWeights {
            factors: self.upload_ext(&factors),
            factor_count: low.len(),
            table,
        }
    }

    /// Returns the weights of the `count` tiles at `positions`, out of those of all tiles.
    pub(super) fn select_weights(
        &self,
        all: Arg,
        positions: &Buffer<D>,
        count: usize,
    ) -> Buffer<D> {
        let table = self.buffer(EXT_BYTES * count);
        let words = 4 * count as u64;
        let args = [
            all,
            Arg::U64(4),
            positions.arg(),
            Arg::U64(words),
            table.arg(),
        ];
        self.launch_over("gather_blocks", words, &args);
        table
    }

    /// Sums the squares of a layer that is on this GPU.
    pub(super) fn sum_squares(
        &self,
        fractions: &Fractions<D>,
        sum: &SquareSum<'_, D>,
    ) -> [QM31; SUM_COUNT] {
        self.launch_and_read(|totals| match &fractions.0 {
            LayerStorage::Streamed(layer) => self.launch_streamed_sums(layer, sum, totals),
            _ => self.launch_square_sums(fractions.resident(), 0, sum, totals),
        })
    }

    /// Adds the sums of these fractions to `totals`. They start at square `first` of their layer.
    pub(super) fn launch_square_sums(
        &self,
        fractions: &ResidentFractions<D>,
        first: usize,
        sum: &SquareSum<'_, D>,
        totals: Arg,
    ) {
        let squares = fractions.stored_len.div_ceil(1 << SQUARE_LOG) as u64;
        let weights = sum.weights;
        let skipped_factors = 2 * (weights.factor_count - sum.low_log);
        let mut args = fractions.args().to_vec();
        args.extend([
            weights.factors.arg_at(EXT_BYTES * skipped_factors),
            weights.table.arg(),
            Arg::U32(sum.low_log as u32),
            Arg::U64(first as u64),
            ext_arg(sum.request.mu),
            Arg::U32(sum.request.skipped),
            totals,
        ]);
        let kernel = match fractions.field {
            NumeratorField::Base => "gkr_sums_base",
            NumeratorField::Ext => "gkr_sums_ext",
        };
        self.launch_over_squares(kernel, squares, sum.low_log, &args);
    }

    /// Launches a kernel that sums this many squares.
    pub(super) fn launch_over_squares(
        &self,
        kernel: &'static str,
        squares: u64,
        low_log: usize,
        args: &[Arg],
    ) {
        // The kernel needs a multiple of `2^low_log` threads, or one for each square.
        let thread_count = (squares.next_power_of_two() >> SQUARES_PER_THREAD_LOG)
            .max(1 << low_log)
            .max(MIN_THREADS)
            .min(squares);
        let threads = threads_for(thread_count).min(THREADS_PER_SUM_BLOCK);
        let blocks = thread_count.div_ceil(threads.into());
        let shared_bytes = SUM_COUNT * EXT_BYTES * threads as usize;
        self.launch_grid(kernel, blocks, threads, shared_bytes, args);
    }

    /// Returns the layer in which X and Y are bound to these challenges.
    pub(super) fn bind_squares(
        &self,
        fractions: &Fractions<D>,
        challenges: [QM31; 2],
    ) -> Fractions<D> {
        match &fractions.0 {
            LayerStorage::Split(layer) => self.bind_split(layer, challenges),
            LayerStorage::Streamed(layer) => self.bind_streamed(layer, challenges),
            LayerStorage::Sharded(layer) => layer.group.bind_squares(layer, challenges),
            LayerStorage::Resident(_) | LayerStorage::Host(_) => {
                let layer = fractions.resident();
                let stored = bound_len(layer.stored_len);
                let bound = self.empty_fractions(NumeratorField::Ext, stored, layer.log_size - 2);
                self.launch_binding(layer, challenges, bound.output(0));
                bound.into()
            }
        }
    }

    /// Writes the fractions that remain when X and Y are bound to these challenges.
    pub(super) fn launch_binding(
        &self,
        fractions: &ResidentFractions<D>,
        challenges: [QM31; 2],
        output: LayerOutput,
    ) {
        let n = bound_len(fractions.stored_len) as u64;
        let mut args = fractions.args().to_vec();
        args.extend(eq_vector(&challenges).into_iter().map(ext_arg));
        args.extend([Arg::U64(n), output.num, output.den]);
        args.extend(output.tiles);
        let kernel = match fractions.field {
            NumeratorField::Base => "gkr_bind_base",
            NumeratorField::Ext => "gkr_bind_ext",
        };
        self.launch_over(kernel, n, &args);
    }
}

/// Returns the number of stored fractions after binding two variables: two for each square.
pub(super) const fn bound_len(stored_len: usize) -> usize {
    2 * stored_len.div_ceil(1 << SQUARE_LOG)
}

/// Computes a round's sums at 0 and 2 on the host. `remaining_point` is the point of the variables
/// after the current one.
fn host_round(children: &[Children], remaining_point: &[QM31], mu: QM31) -> [QM31; 2] {
    let value = |[n0, n1, d0, d1]: Children| n0 * d1 + (n1 + mu * d1) * d0;
    children
        .as_chunks::<2>()
        .0
        .iter()
        .zip(eq_vector(remaining_point))
        .fold([ZERO; 2], |[at_zero, at_two], (pair, weight)| {
            let two = std::array::from_fn(|k| pair[1][k] + pair[1][k] - pair[0][k]);
            [
                at_zero + weight * value(pair[0]),
                at_two + weight * value(two),
            ]
        })
}

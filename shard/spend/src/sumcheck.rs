//! Implements step 2 of the spend proof: the sumcheck of all constraints over the circuit's steps.
//! An extra last round runs along the line `values + X * pads`, where the pads are committed
//! one-time masks, so that the final evaluations reveal nothing.

use crate::rows::Rows;
use crate::trace::apply_link;
use obelysk_protocol::field::{M31, QM31, ZERO, eq_vector};
use obelysk_spend::circuit::{Chip, Column, Link, Polynomial};
use obelysk_spend::shape::{
    DEGREE, GROUPS, PAD, READINGS, ROUND_PADS, ROUNDS, ROWS, STEP_LOG, STEPS, column, pad,
};

/// The prover's state for the sumcheck.
pub struct Sumcheck<'a> {
    rows: &'a Rows,
    /// All constraints, combined with powers of the challenge α (`alpha`).
    polynomial: Polynomial,
    /// The random point at which the constraints are checked.
    rho: [QM31; ROUNDS],
    /// The values of all variables at each hypercube vertex of the coordinates that are not yet
    /// bound.
    vertex_values: Vec<Vec<QM31>>,
}

impl<'a> Sumcheck<'a> {
    /// Prepares the sumcheck of the constraints of `chip`, combined with powers of the challenge
    /// `alpha`, at the random point `rho`.
    #[must_use]
    pub fn new(chip: &Chip, rows: &'a Rows, alpha: QM31, rho: [QM31; ROUNDS]) -> Self {
        // Each of the `ROWS` committed rows holds `GROUPS` columns. Column `id` is in row
        // `id % ROWS`, at the cells of group `id / ROWS`.
        let read_column = |id: usize| {
            std::array::from_fn(|step| rows.0[column(id / ROWS).start + step][id % ROWS])
        };
        // The variables are the committed columns, then the first `ROWS` columns as seen through
        // each link (public wiring through which a step reads other steps), then the public
        // columns.
        let mut variables: Vec<Column> = (0..GROUPS * ROWS).map(read_column).collect();
        for link in Link::ALL {
            let entries = link.entries();
            variables.extend((0..ROWS).map(|id| apply_link(&entries, &read_column(id))));
        }
        variables.extend(chip.public());
        let corners = (0..STEPS)
            .map(|step| variables.iter().map(|column| column[step].into()).collect())
            .collect();
        Self {
            rows,
            polynomial: chip.combined_constraints(alpha),
            rho,
            vertex_values: corners,
        }
    }

    /// Runs all rounds, and returns the masked coefficients of each round and the final point.
    /// `draw` receives a round's coefficients and returns its challenge.
    pub fn run(
        mut self,
        mut draw: impl FnMut(&[QM31; DEGREE]) -> QM31,
    ) -> ([[QM31; DEGREE]; ROUNDS], [QM31; ROUNDS]) {
        let mut rounds = [[ZERO; DEGREE]; ROUNDS];
        let mut point = [ZERO; ROUNDS];
        for round in 0..ROUNDS {
            // The first `STEP_LOG` rounds bind the bits of the step index, and the extra round
            // follows.
            if round == STEP_LOG {
                self.add_pads();
            }
            let coefficients = self.round_coefficients(round);
            // Each coefficient has its own pad of `PAD` cells, in the range `ROUND_PADS` of row 0.
            rounds[round] = std::array::from_fn(|k| {
                coefficients[k]
                    - self
                        .rows
                        .pad(0, ROUND_PADS.start + PAD * (DEGREE * round + k))
            });
            point[round] = draw(&rounds[round]);
            self.vertex_values = self
                .vertex_values
                .as_chunks::<2>()
                .0
                .iter()
                .map(|pair| line_at(&pair[0], &pair[1], point[round]))
                .collect();
        }
        (rounds, point)
    }

    /// Adds the second endpoint of the last round's line: every value plus its pad. Public columns
    /// have no pad.
    fn add_pads(&mut self) {
        let mut padded = self.vertex_values[0].clone();
        // A reading is a group or a link. Variable `i` is reading `i / ROWS` of row `i % ROWS`, and
        // that row holds its pad.
        for (i, value) in padded[..READINGS * ROWS].iter_mut().enumerate() {
            *value += self.rows.pad(i % ROWS, pad(i / ROWS).start);
        }
        self.vertex_values.push(padded);
    }

    /// Returns the coefficients of X, X² and X³ in the round polynomial, interpolated from its
    /// values at 0, 1, −1 and 2.
    fn round_coefficients(&self, round: usize) -> [QM31; DEGREE] {
        let eq_weights = eq_vector(self.rho.get(round + 1..STEP_LOG).unwrap_or_default());
        let [at_zero, at_one, at_minus_one, at_two]: [QM31; 4] = [0, 1, -1, 2].map(|x: i32| {
            let evaluate = |pair: &[Vec<QM31>]| {
                self.polynomial
                    .at(&line_at(&pair[0], &pair[1], M31::from(x).into()))
            };
            self.vertex_values
                .as_chunks::<2>()
                .0
                .iter()
                .zip(&eq_weights)
                .map(|(pair, &weight)| weight * evaluate(pair))
                .sum()
        });
        let [half, third] = [2u32, 3].map(|n| M31::from(n).inverse());
        // With `c1`, `c2` and `c3` the coefficients of X, X² and X³, `square` is `c2`, `odd` is
        // `c1 + c3` and `cube` is `c3`.
        let square = (at_one + at_minus_one) * half - at_zero;
        let odd = (at_one - at_minus_one) * half;
        let cube = ((at_two - at_zero) * half - square - square - odd) * third;
        [odd - cube, square, cube]
    }
}

/// Evaluates the line through `from` (at 0) and `to` (at 1) at `x`, element by element.
fn line_at(from: &[QM31], to: &[QM31], x: QM31) -> Vec<QM31> {
    from.iter()
        .zip(to)
        .map(|(&from, &to)| from + x * (to - from))
        .collect()
}

//! Constrains one Poseidon2 permutation P per step of the trace; a *lane* is one element of its
//! state. Each S-box has two columns, x and x², so that x^5 has degree 3. Everything between the
//! S-boxes is linear.

use super::builder::{ChipBuilder, col};
use super::columns::{DIGEST, LANES, LEFT, REST, SBOXES};
use obelysk_notes::poseidon2::{
    FULL_CONSTANTS, FULL_ROUNDS, PARTIAL_CONSTANTS, State, WIDTH, external_layer, internal_layer,
};
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::field::M31;

/// The permutation's state as a linear combination of monomials, each with a weight for every lane.
/// Linear layers act on the weights, which therefore stay reduced mod p.
struct SymbolicState {
    terms: Vec<(Expr, State)>,
    next_column: usize,
}

impl SymbolicState {
    fn lane_expr(&self, lane: usize) -> Expr {
        self.terms
            .iter()
            .map(|(monomial, weights)| monomial.clone().scale(weights[lane].0.into()))
            .sum()
    }

    fn replace_lane(&mut self, lane: usize, monomial: Expr) {
        self.terms
            .iter_mut()
            .for_each(|(_, weights)| weights[lane] = M31::default());
        self.terms
            .retain(|(_, weights)| *weights != State::default());
        self.terms.push((
            monomial,
            std::array::from_fn(|i| M31::from(u32::from(i == lane))),
        ));
    }

    fn apply_linear_layer(&mut self, layer: fn(&State) -> State) {
        self.terms
            .iter_mut()
            .for_each(|(_, weights)| *weights = layer(weights));
    }

    /// Adds the round constants to the first lanes, applies the S-box to those lanes, and then
    /// applies the linear layer.
    fn apply_round(
        &mut self,
        builder: &mut ChipBuilder,
        constants: &[u32],
        layer: fn(&State) -> State,
    ) {
        for (lane, &constant) in constants.iter().enumerate() {
            let x = self.next_column;
            let square = self.next_column + 1;
            self.next_column += 2;
            builder.define(x, self.lane_expr(lane) + Expr::constant(constant.into()));
            builder.define(square, col(x) * col(x));
            self.replace_lane(lane, col(x) * col(square) * col(square));
        }
        self.apply_linear_layer(layer);
    }
}

/// Declares the input state as prover-chosen, and defines all columns that P computes from it.
/// `compressing` is 1 in steps that compute the compression function C, which adds the first half
/// of the input to that of the output, and 0 elsewhere.
pub(crate) fn add_constraints(builder: &mut ChipBuilder, compressing: &Expr) {
    let mut state = SymbolicState {
        terms: Vec::new(),
        next_column: SBOXES,
    };
    for lane in 0..WIDTH {
        builder.declare_given(LEFT + lane);
        state.replace_lane(lane, col(LEFT + lane));
    }
    state.apply_linear_layer(external_layer);
    let (initial_rounds, final_rounds) = FULL_CONSTANTS.split_at(FULL_ROUNDS / 2);
    initial_rounds
        .iter()
        .for_each(|constants| state.apply_round(builder, constants, external_layer));
    PARTIAL_CONSTANTS
        .iter()
        .for_each(|&constant| state.apply_round(builder, &[constant], internal_layer));
    final_rounds
        .iter()
        .for_each(|constants| state.apply_round(builder, constants, external_layer));
    for lane in 0..LANES {
        builder.define(
            DIGEST + lane,
            state.lane_expr(lane) + compressing.clone() * col(LEFT + lane),
        );
        builder.define(REST + lane, state.lane_expr(LANES + lane));
    }
}

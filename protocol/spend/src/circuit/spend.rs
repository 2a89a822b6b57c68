//! The constraints that turn 59 Poseidon2 permutations, one per step of the trace, into a spend:
//! the notes' values and their balance, the input of each step, and the outputs that must match the
//! statement. Each half of the trace handles one input note and one output note.
//!
//! The constants from `steps` number the steps within a half, and those from `columns` are column
//! indices. A *lane* is one of the eight elements of half a permutation state. Through a *link*, a
//! step reads the sum of a column over other steps.
//!
//! The order of the constraints is part of the proof format, and follows
//! `docs/specification/pool-proof.md`, section 2.

use super::builder::{ChipBuilder, FIELD, col};
use super::columns::{
    BIT, CARRY, CARRY_BITS, CARRY_OFFSET, DIGEST, HIGH, INDEX_PART, LANES, LEFT, LOW, PART, REST,
    RIGHT, SIGNED, VALUE,
};
use super::permutation;
use super::steps::{
    BODY, HALVES, INNER, INPUT_DIGITS, KEY, Link, NOTE, NULLIFIER, OUTPUT, OUTPUT_BODY,
    OUTPUT_DIGITS, OWNER, PATH, TOP,
};
use obelysk_notes::{DEPTH, LIMB_BITS, LIMBS, Statement, Tag, capacity};
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::field::M31;

/// The largest value of a limb.
const MAX_LIMB: i64 = (1 << LIMB_BITS) - 1;

/// Repeats the entries in both halves of the trace.
fn in_both_halves(
    entries: impl IntoIterator<Item = (usize, i32)>,
) -> impl Iterator<Item = (usize, i32)> {
    entries
        .into_iter()
        .flat_map(|(step, value)| HALVES.map(|half| (half + step, value)))
}

/// Returns entries of 1 at these steps of both halves.
fn ones(steps: impl IntoIterator<Item = usize>) -> impl Iterator<Item = (usize, i32)> {
    in_both_halves(steps.into_iter().map(|step| (step, 1)))
}

fn to_cell(element: M31) -> i32 {
    element.0.cast_signed()
}

/// Adds all constraints. `leaving` holds the limbs of the amount that leaves the pool.
pub(crate) fn add_constraints(
    builder: &mut ChipBuilder,
    statement: &Statement,
    leaving: [M31; LIMBS],
) {
    let compressing = builder.add_public_column(ones(PATH.chain([INNER])).chain([(OWNER, 1)]));
    permutation::add_constraints(builder, &compressing);
    constrain_path_bits(builder);
    constrain_values(builder);
    constrain_inputs(builder, statement);
    constrain_outputs(builder, statement);
    constrain_balance(builder, leaving);
}

/// Constrains the direction bits of the Merkle paths, and defines each bit's contribution to the
/// leaf index.
fn constrain_path_bits(builder: &mut ChipBuilder) {
    let is_path_step = builder.add_public_column(ones(PATH));
    let power = builder.add_public_column(in_both_halves(
        PATH.zip((0..DEPTH).map(|height| 1 << height)),
    ));
    builder.declare_given_bit(BIT, is_path_step);
    builder.define(INDEX_PART, power * col(BIT));
}

/// Range-checks every limb of all four notes by composing it from its 28 bits.
fn constrain_values(builder: &mut ChipBuilder) {
    let powers = || {
        [INPUT_DIGITS, OUTPUT_DIGITS]
            .into_iter()
            .flat_map(|steps| steps.enumerate().map(|(i, step)| (step, 1 << (2 * i))))
    };
    let is_digit_step = builder.add_public_column(ones(INPUT_DIGITS.chain(OUTPUT_DIGITS)));
    let power = builder.add_public_column(in_both_halves(powers()));
    let sign = builder.add_public_column(in_both_halves([(BODY, 1), (OUTPUT_BODY, -1)]));
    for limb in 0..LIMBS {
        builder.declare_given_bit(LOW + limb, is_digit_step.clone());
        builder.declare_given_bit(HIGH + limb, is_digit_step.clone());
        builder.define(
            PART + limb,
            power.clone() * (col(LOW + limb) + col(HIGH + limb).scale(2)),
        );
        // The range is valid because a step reads either one digit for each power of 4, or none.
        let value = builder.read_through_link(Link::Limb, PART + limb, (0, MAX_LIMB));
        builder.define_integer(VALUE + limb, value, (0, MAX_LIMB));
        builder.define(SIGNED + limb, sign.clone() * col(VALUE + limb));
    }
}

/// Constrains the input of each permutation. The first half of a state is a digest, a key or a
/// note's body (its asset and limbs). In a Merkle path, either half is the child node. A sponge's
/// second half is its capacity. The prover is free to choose the spend key, the nullifier key, the
/// blinding factor, the siblings, an output's inner hash (which hides its owner), and the idle
/// steps.
fn constrain_inputs(builder: &mut ChipBuilder, statement: &Statement) {
    let is_input_constrained =
        builder.add_public_column(ones((INNER..=NULLIFIER).chain([OUTPUT_BODY])));
    let is_body_step = builder.add_public_column(ones([BODY, OUTPUT_BODY]));
    let is_sponge_step =
        builder.add_public_column(ones([NOTE, BODY, KEY, NULLIFIER, OUTPUT, OUTPUT_BODY]));
    let note_capacity = capacity(Tag::Note, 0, &statement.domain);
    let nullifier_capacity = capacity(Tag::Nullifier, 0, &statement.domain);
    for lane in 0..LANES {
        let left = col(LEFT + lane);
        let right = col(RIGHT + lane);
        // `input` is the right half where the direction bit is 1, and otherwise the left half.
        let input = is_input_constrained.clone() * left.clone() + col(BIT) * (right.clone() - left);
        let copied_value = builder.read_through_link(Link::Digest, DIGEST + lane, FIELD)
            + builder.read_through_link(Link::Key, RIGHT + lane, FIELD);
        let body_term = match lane {
            0 => builder.add_public_column(in_both_halves(
                [BODY, OUTPUT_BODY].map(|step| (step, statement.asset.cast_signed())),
            )),
            1..=LIMBS => is_body_step.clone() * col(VALUE + lane - 1),
            _ => Expr::default(),
        };
        builder.constrain_mod_p(
            &format!("taken in {lane}"),
            input - copied_value - body_term,
        );

        let initial_capacity = builder.add_public_column(in_both_halves([
            (NOTE, to_cell(note_capacity[lane])),
            (KEY, to_cell(nullifier_capacity[lane])),
            (OUTPUT, to_cell(note_capacity[lane])),
        ]));
        let carried_capacity = builder.read_through_link(Link::Capacity, REST + lane, FIELD);
        // Lane 1 of the nullifier's capacity holds the note's leaf index.
        let index = if lane == 1 {
            builder.read_through_link(Link::Index, INDEX_PART, (0, (1 << DEPTH) - 1))
        } else {
            Expr::default()
        };
        builder.constrain_mod_p(
            &format!("capacity {lane}"),
            is_sponge_step.clone() * right - initial_capacity - carried_capacity - index,
        );
    }
}

/// Constrains the nullifiers, the output commitments and, unless the input's value is 0, the root
/// to match the statement. If `last` is set, the outputs' values must be 0.
fn constrain_outputs(builder: &mut ChipBuilder, statement: &Statement) {
    let is_public = builder.add_public_column(ones([NULLIFIER, OUTPUT_BODY]));
    let is_root_step = builder.add_public_column(ones([TOP]));
    // The sum is below 2^30, so it is 0 mod p only if every limb is 0.
    let limb_sum: Expr = (0..LIMBS).map(|limb| col(VALUE + limb)).sum();
    for lane in 0..LANES {
        let entries_for_half = |(i, half): (usize, usize)| {
            [
                (half + NULLIFIER, to_cell(statement.nullifiers[i].0[lane])),
                (
                    half + OUTPUT_BODY,
                    to_cell(statement.commitments[i].0[lane]),
                ),
            ]
        };
        let statement_digest =
            builder.add_public_column(HALVES.into_iter().enumerate().flat_map(entries_for_half));
        builder.constrain_mod_p(
            &format!("stated {lane}"),
            is_public.clone() * col(DIGEST + lane) - statement_digest,
        );
        let root =
            builder.add_public_column(in_both_halves([(TOP, to_cell(statement.root.0[lane]))]));
        builder.constrain_mod_p(
            &format!("root {lane}"),
            limb_sum.clone() * (is_root_step.clone() * col(DIGEST + lane) - root),
        );
    }
    let must_be_zero =
        builder.add_public_column(in_both_halves([(OUTPUT_BODY, statement.last.into())]));
    builder.constrain_over_integers("last", must_be_zero * limb_sum);
}

/// Constrains the balance limb by limb, over the integers: inputs − outputs − leaving + carry in =
/// 2^28 · carry out.
fn constrain_balance(builder: &mut ChipBuilder, leaving: [M31; LIMBS]) {
    let mut carries = vec![Expr::default(); LIMBS + 1];
    for (i, carry) in carries[1..LIMBS].iter_mut().enumerate() {
        let bits = (0..CARRY_BITS).map(|bit| (CARRY + CARRY_BITS * i + bit, 1 << bit));
        bits.clone()
            .for_each(|(column, _)| builder.declare_given_bit(column, Expr::constant(1)));
        *carry = bits
            .map(|(column, weight)| col(column).scale(weight))
            .sum::<Expr>()
            - Expr::constant(CARRY_OFFSET);
    }
    for limb in 0..LIMBS {
        // The range covers two input limbs minus two output limbs.
        let net_note_value =
            builder.read_through_link(Link::Balance, SIGNED + limb, (-2 * MAX_LIMB, 2 * MAX_LIMB));
        let left_hand_side = net_note_value
            - builder.add_public_column([(OWNER, to_cell(leaving[limb]))])
            + carries[limb].clone();
        builder.constrain_over_integers(
            &format!("balance {limb}"),
            left_hand_side - carries[limb + 1].clone().scale(MAX_LIMB + 1),
        );
    }
}

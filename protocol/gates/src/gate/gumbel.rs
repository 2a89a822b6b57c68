//! Defines the row that turns a uniform word into the noise on one logit, exactly as
//! [`obelysk_protocol::circuit::sampling`] does (`docs/specification/gates.md`, "Sampling").
//!
//! Every quantity is a small integer or is cut into pieces that the table lists. So the two sides of an
//! equation differ by less than p, and it holds for integers. The comments name the exceptions.

use super::{M31_BITS, Role, Row, Value};
use crate::table::{GUMBEL_INTERVALS, GUMBEL_OFFSET, Relation, gumbel_interval, leading_zeros};
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::field::{P, signed};
use std::array::from_fn;

const CELLS: usize = 33;
/// The fractional bits of a Gumbel sample.
const FRACTION_BITS: u32 = 20;
/// Rounds a number with those bits to the nearest integer.
const HALF: i64 = 1 << (FRACTION_BITS - 1);
/// Makes a signed carry a limb.
const CARRY_OFFSET: i64 = 1 << 15;

/// Returns the wire for a scale of the noise: the scale, and the low 20 bits of its products with 1, 2^8
/// and 2^16. The gate trusts these, so the wire must be a constant.
pub(crate) fn noise_scale(scale: u32) -> Value {
    let low_bits = |shift: u32| (scale << shift) % (1 << FRACTION_BITS);
    [scale % P, low_bits(0), low_bits(8), low_bits(16)]
}

/// Returns the noise that a word gives, as an element of M31.
pub(crate) fn noise(word: u32, scale: Value) -> u32 {
    registers(word, scale)[CELLS - 1]
}

/// Returns the value of each cell of [`sample`], in its order.
#[rustfmt::skip]
pub(super) fn registers(word: u32, scale: Value) -> [u32; CELLS] {
    let is_upper = word >> 31;
    let distance = 2 * (word ^ is_upper.wrapping_neg()) + 1;
    let is_short = u32::from(distance >> 16 == 0);
    let leading = distance << (16 * is_short);
    let [power, shift] = leading_zeros(leading >> 16);
    let overflow = ((leading & 0xffff) * power) >> 16;
    let [w0, w1, w2, top_byte] = (leading << shift).to_le_bytes().map(u32::from);
    let step = top_byte - 128;
    let index = GUMBEL_INTERVALS * is_upper + 128 * distance.ilog2() + step;
    let [start, rise] = gumbel_interval(index);
    let mut carry = 0;
    let [[r0, c0], [r1, c1], [r2, _]] = [w0, w1, w2].map(|byte| {
        let total = rise * i64::from(byte) + carry;
        carry = total >> 8;
        [(total & 0xff) as u32, (carry + CARRY_OFFSET) as u32]
    });
    let sample = start + carry;
    let [g0, g1, g2] = [sample & 0xff, sample >> 8 & 0xff, sample >> 16];
    let [whole, s0, s1, s2] = scale.map(i64::from);
    let low_product = s0 * g0 + s1 * g1 + s2 * g2 + HALF;
    let [m0, m1, m2] = [0, 10, 20].map(|bit| (low_product >> bit & 1023) as u32);
    let noise = (whole * (sample - GUMBEL_OFFSET) + HALF) >> FRACTION_BITS;
    [
        word & 0xffff, word >> 16, is_upper, distance >> 16 & 1, distance & 0xffff, distance >> 16,
        is_short, leading >> 16, power, shift, overflow, w0, w1, w2, step,
        signed(start).0, signed(rise).0, r0, r1, r2, c0, c1, g0 as u32, g1 as u32, g2 as u32,
        scale[0], scale[1], scale[2], scale[3], m0, m1, m2, signed(noise).0,
    ]
}

/// Adds some cells, each of which is a whole register.
fn cells<const N: usize>(row: &mut Row) -> [Expr; N] {
    from_fn(|_| row.cell(row.cells.len(), 0, M31_BITS))
}

/// Returns the number with these digits, the lowest first.
fn number(digits: &[&Expr], bits: u32) -> Expr {
    let weighted = |(&digit, k): (&&Expr, u32)| digit.clone().scale(1 << (bits * k));
    digits.iter().zip(0..).map(weighted).sum()
}

fn product(a: &Expr, b: &Expr) -> Expr {
    a.clone() * b.clone()
}

/// Adds a cell that must be 0 or 1.
fn bit(row: &mut Row) -> Expr {
    let [bit] = cells(row);
    row.constraints.push(product(&bit, &bit) - bit.clone());
    bit
}

/// The ports are the word, the [scale](noise_scale) and the noise.
pub(super) fn sample(row: &mut Row) {
    let (is_upper, distance) = distance_from_end(row);
    let (node, weight) = interval(row, distance);
    let sample = interpolate(row, is_upper.scale(GUMBEL_INTERVALS.into()) + node, weight);
    scale(row, &sample);
}

/// Reads the word. Returns its top bit, and the limbs of `2v + 1`, where `v` is the word, or its complement if
/// that bit is set. The high limb is not yet checked. It is in range only with the right bit.
fn distance_from_end(row: &mut Row) -> (Expr, [Expr; 2]) {
    let word: [Expr; 2] = cells(row);
    row.port(Role::Read, word.clone());
    let is_upper = bit(row);
    let carry = bit(row);
    let [low, high] = cells(row);
    let [doubled_low, doubled_high] = word.map(|limb| {
        let to_complement = Expr::constant(0xffff) - limb.clone().scale(2);
        (limb + product(&is_upper, &to_complement)).scale(2)
    });
    row.constraints.extend([
        doubled_low + Expr::constant(1) - number(&[&low, &carry], 16),
        doubled_high + carry - high.clone(),
    ]);
    row.look_up(Relation::Limb, [low.clone()]);
    (is_upper, [low, high])
}

/// Shifts the distance left until its top bit is set. Returns its interval, which the shift and the next
/// seven bits give, and the three other bytes, which are its weight within the interval.
fn interval(row: &mut Row, [low, high]: [Expr; 2]) -> (Expr, [Expr; 3]) {
    // If the high limb is 0, the low one leads, and 0 trails.
    let is_short = bit(row);
    let [leading, power, shift, overflow, w0, w1, w2, step] = cells(row);
    let trailing = low.clone() + high.clone() - leading.clone();
    row.constraints.extend([
        product(&is_short, &high),
        high + product(&is_short, &low) - leading.clone(),
        // The right side can be p, in place of 0. But the distance is odd, so the product is 0 only if the
        // distance is short, or if the leading limb is 0. The next two equations cover those cases.
        product(&trailing, &power) - number(&[&w0, &w1, &overflow], 8),
        product(&is_short, &overflow),
        // With a leading limb of 0, whose power is 0, the overflow would need 16 bits.
        product(&leading, &power) + overflow.clone()
            - number(&[&w2, &step], 8)
            - Expr::constant(1 << 15),
    ]);
    row.look_up(Relation::LeadingZeros, [leading, power, shift.clone()]);
    row.look_up(Relation::Limb, [overflow.clone()]);
    row.look_up(Relation::Limb, [overflow + Expr::constant(1 << 15)]);
    row.look_up(Relation::Bytes, [w0.clone(), w1.clone()]);
    row.look_up(Relation::Bytes, [w2.clone(), step.clone()]);
    let octave = Expr::constant(31) - shift - is_short.scale(16);
    (octave.scale(128) + step, [w0, w1, w2])
}

/// Returns `start + ⌊rise · weight / 2^24⌋` as two bytes and a rest. The rise is multiplied byte by byte,
/// and the last carry is the quotient.
fn interpolate(row: &mut Row, index: Expr, weight: [Expr; 3]) -> [Expr; 3] {
    let [start, rise, r0, r1, r2, c0, c1, g0, g1, g2] = cells(row);
    row.look_up(Relation::Gumbel, [index, start.clone(), rise.clone()]);
    let offset = Expr::constant(CARRY_OFFSET);
    let c2 = number(&[&g0, &g1, &g2], 8) - start + offset.clone();
    let mut carry_in = Expr::default();
    for ((byte, rest), limb) in weight.iter().zip([&r0, &r1, &r2]).zip([c0, c1, c2]) {
        let carry = limb.clone() - offset.clone();
        row.constraints
            .push(product(&rise, byte) + carry_in - number(&[rest, &carry], 8));
        row.look_up(Relation::Limb, [limb]);
        carry_in = carry;
    }
    row.look_up(Relation::Bytes, [r0, r1]);
    row.look_up(Relation::Bytes, [r2, Expr::default()]);
    row.look_up(Relation::Bytes, [g0.clone(), g1.clone()]);
    row.look_up(Relation::TenBits, [g2.clone()]);
    [g0, g1, g2]
}

/// Writes `⌊(scale · sample + 2^19) / 2^20⌋`, without the sample's offset. The dividend exceeds p. But its
/// remainder follows from a sum below 2^30, and the rest divides exactly, so also in the field.
fn scale(row: &mut Row, sample: &[Expr; 3]) {
    let scale: [Expr; 4] = cells(row);
    let [m0, m1, m2, noise] = cells(row);
    let terms = scale[1..].iter().zip(sample);
    let low_product: Expr = terms.map(|(factor, piece)| product(factor, piece)).sum();
    let unbiased = number(&sample.each_ref(), 8) - Expr::constant(GUMBEL_OFFSET);
    let half = Expr::constant(HALF);
    row.constraints.extend([
        low_product + half.clone() - number(&[&m0, &m1, &m2], 10),
        product(&scale[0], &unbiased) + half - number(&[&m0, &m1, &noise], 10),
    ]);
    for piece in [m0, m1, m2] {
        row.look_up(Relation::TenBits, [piece]);
    }
    row.port(Role::Read, scale);
    row.port(Role::ReadOrWrite, [noise]);
}

//! Defines the rows of the gates on field elements.

use super::{M31_BITS, Role, Row, limbs};
use crate::table::Relation;
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::field::{FieldExpOps, signed};
use std::array::from_fn;

/// The sum of the limbs of p. No other word below 2^31 reaches it.
const LIMB_SUM_OF_P: i64 = 0xffff + 0x7fff;

/// Adds the cells of the QM31 element in four registers.
fn element(row: &mut Row, first_register: usize) -> [Expr; 4] {
    from_fn(|i| row.cell(first_register + i, 0, M31_BITS))
}

/// The ports are `a`, `b`, `c` and `a·b + k·c`.
pub(super) fn mul_add(row: &mut Row) {
    let [a, b, c, result] = from_fn(|port| element(row, 4 * port));
    row.has_coefficient = true;
    let coefficient = Expr::col(row.cells.len() as u32);
    for (i, product) in product(&a, &b).into_iter().enumerate() {
        let sum = product + coefficient.clone() * c[i].clone();
        row.constraints.push(sum - result[i].clone());
    }
    for input in [a, b, c] {
        row.port(Role::Read, input);
    }
    row.port(Role::ReadOrWrite, result);
}

/// Multiplies in the basis `(1, i, u, iu)`, where `i² = -1` and `u² = 2 + i`.
fn product(a: &[Expr; 4], b: &[Expr; 4]) -> [Expr; 4] {
    let term = |j: usize, k: usize| a[j].clone() * b[k].clone();
    let real = |j, k| term(j, k) - term(j + 1, k + 1);
    let imaginary = |j, k| term(j, k + 1) + term(j + 1, k);
    [
        real(0, 0) + real(2, 2).scale(2) - imaginary(2, 2),
        imaginary(0, 0) + imaginary(2, 2).scale(2) + real(2, 2),
        real(0, 2) + real(2, 0),
        imaginary(0, 2) + imaginary(2, 0),
    ]
}

/// The ports are an element, and each of its coordinates.
pub(super) fn coordinates(row: &mut Row) {
    let element = element(row, 0);
    row.port(Role::ReadOrWrite, element.clone());
    for coordinate in element {
        row.port(Role::ReadOrWrite, [coordinate]);
    }
}

/// The ports are an M31 element and its word.
///
/// The words `x`, `x + p` and perhaps `x + 2p` all equal `x` in the field. A prover that could
/// choose among them would get several hashes of one message, so only the first is allowed.
pub(super) fn encode(row: &mut Row) {
    let [low, high] = [0, 16].map(|first_bit| row.cell(0, first_bit, 16));
    let inverse = row.cell(1, 0, M31_BITS);
    row.look_up(Relation::Limb, [low.clone()]);
    row.look_up(Relation::Limb, [high.clone()]);
    // The word is below 2^31, and is not p.
    row.look_up(Relation::Limb, [high.clone() + Expr::constant(1 << 15)]);
    let distance = Expr::constant(LIMB_SUM_OF_P) - low.clone() - high.clone();
    row.constraints.push(distance * inverse - Expr::constant(1));
    row.port(
        Role::ReadOrWrite,
        [low.clone() + high.clone().scale(1 << 16)],
    );
    row.port(Role::ReadOrWrite, [low, high]);
}

/// Returns the last cell of [`encode`], or 0 if there is none.
pub(super) fn inverse_distance_from_p(word: u32) -> u32 {
    match LIMB_SUM_OF_P - i64::from(limbs(word).iter().sum::<u32>()) {
        0 => 0,
        distance => FieldExpOps::inverse(&signed(distance)).0,
    }
}

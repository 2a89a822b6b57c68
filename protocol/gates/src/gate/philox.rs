//! Defines the row of Philox4x32-10 (`docs/specification/gates.md`, "Sampling"). Each of its rounds
//! multiplies two words by constants, and XORs the products' high halves with the other two and the key.

use super::words::Pieces;
use super::{Role, Row};
use crate::table::Relation;
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::field::P;
use std::array::from_fn;

const ROUNDS: u32 = 10;
/// The factors of words 2 and 0. Their products give the first and the second half of the next counter.
const MULTIPLIERS: [u32; 2] = [0xcd9e_8d57, 0xd251_1f53];
/// What each round adds to the two words of the key.
const KEY_STEPS: [u32; 2] = [0x9e37_79b9, 0xbb67_ae85];
/// Number of words that the gate reads.
const INPUTS: usize = 6;
/// Number of registers for each half of a round.
const HALF_ROUND: usize = 5;

/// Returns the generator's four words, and passes the row's registers to `record`.
pub(crate) fn philox(
    mut counter: [u32; 4],
    key: [u32; 2],
    mut record: impl FnMut(&[u32]),
) -> [u32; 4] {
    record(&counter);
    record(&key);
    for round in 0..ROUNDS {
        let [[a, b], [c, d]] = from_fn(|half| {
            let round_key = key[half].wrapping_add(KEY_STEPS[half].wrapping_mul(round));
            let product = u64::from(counter[2 - 2 * half]) * u64::from(MULTIPLIERS[half]);
            let [low, high] = [product as u32, (product >> 32) as u32];
            let mixed = high ^ counter[1 + 2 * half];
            record(&[round_key, low, high, mixed, mixed ^ round_key]);
            [mixed ^ round_key, low]
        });
        counter = [a, b, c, d];
    }
    counter
}

/// The ports are the four words of the counter, the two of the key, and the four results.
pub(super) fn rounds(row: &mut Row) {
    let [a, b, c, d, key @ ..]: [Pieces; INPUTS] = from_fn(|register| {
        let input = Pieces::new(row, register, if register < 4 { 8 } else { 16 });
        row.port(Role::Read, input.limbs());
        input
    });
    // All other bytes but those of the last products are operands or results of an XOR.
    a.check_bytes(row);
    c.check_bytes(row);
    let mut counter = [a, b, c, d];
    for round in 0..ROUNDS {
        let mut key_carries = Vec::new();
        let [[a, b], [c, d]] = from_fn(|half| {
            let first = INPUTS + HALF_ROUND * (2 * round as usize + half);
            let [round_key, low, high] = from_fn(|k| Pieces::new(row, first + k, 8));
            let added = Pieces::constant(KEY_STEPS[half].wrapping_mul(round));
            key_carries.extend(round_key.carries(&[&key[half], &added]));
            check_product(
                row,
                &counter[2 - 2 * half],
                MULTIPLIERS[half],
                [&low, &high],
            );
            let mixed = high.xor(row, &counter[1 + 2 * half], first + 3, 0);
            [mixed.xor(row, &round_key, first + 4, 0), low]
        });
        row.look_up(Relation::Nibbles, key_carries);
        counter = [a, b, c, d];
    }
    counter[1].check_bytes(row);
    counter[3].check_bytes(row);
    for output in counter {
        row.port(Role::ReadOrWrite, output.limbs());
    }
}

/// Requires that two words are the halves of `word · multiplier`, if all three consist of bytes.
///
/// With `m_ij` for limb `j` of `multiplier · 256^i`, the product's limb `j` satisfies
/// `Σ_i byte_i m_ij + carry in = limb + 2^16 carry`. That defines the carry in the field. If it has ten
/// bits, both sides are below 2^27, so the equation holds for integers. The last carry is 0.
fn check_product(row: &mut Row, word: &Pieces, multiplier: u32, product: [&Pieces; 2]) {
    let product = product.map(Pieces::bytes);
    for limbs in 1..=4 {
        // This is the difference of all lower limbs, divided by 2^(16·limbs). The inverse of 2^16 is 2^15.
        let weighted = |(byte, weight): (&Expr, u128)| {
            let lower_limbs = weight % (1 << (16 * limbs));
            let quotient = (lower_limbs << (15 * limbs)) % u128::from(P);
            byte.clone().scale(quotient as i64)
        };
        let sum = |bytes: &[Expr], factor: u32| -> Expr {
            let weights = (0..).map(|i| u128::from(factor) << (8 * i));
            bytes.iter().zip(weights).map(weighted).sum()
        };
        let carry = sum(&word.bytes(), multiplier) - sum(product.as_flattened(), 1);
        match limbs {
            4 => row.constraints.push(carry),
            _ => row.look_up(Relation::TenBits, [carry]),
        }
    }
}

//! Executes the operations across the lanes of a warp. The lanes have converged beforehand.

use super::arithmetic::{Registers, field};
use super::scalar::combine;
use crate::program::{Collective, Operation, Shuffle, Signs};
use crate::row::{LANES, Row, lanes_of, predicate, row};

/// What a shuffle reads from a lane that takes no part. A GPU gives an undefined value there.
const UNDEFINED: u32 = 0xa5a5_a5a5;

#[inline(always)]
pub(super) fn compute(collective: Collective, operation: &Operation, registers: &mut Registers) {
    let a = registers.read(operation.reads[0]);
    let b = registers.read(operation.reads[1]);
    let c = registers.read(operation.reads[2]);
    let result = match collective {
        Collective::ActiveMask => Row::splat(registers.lanes),
        Collective::Ballot => {
            let ballot = a.mask();
            row!(lane => ballot & b[lane])
        }
        Collective::Shuffle(mode) => {
            let values = a.select(&Row::splat(UNDEFINED), &registers.active);
            let sources = row!(lane => source_lane(mode, lane as u32, b[lane], c[lane]));
            let is_valid = row!(lane => predicate(sources[lane] < LANES as u32));
            let sources = sources.select(&row!(lane => lane as u32), &is_valid);
            registers.write(operation.writes[1], &is_valid);
            row!(lane => values[sources[lane] as usize % LANES])
        }
        Collective::Reduce(how, kind) => {
            let mut result = Row::ZERO;
            let mut remaining = registers.lanes;
            while let Some(lane) = lanes_of(remaining).next() {
                let values = lanes_of(b[lane]).map(|member| u64::from(a[member]));
                let reduced = values.reduce(|old, value| combine(how, kind, old, value, 0));
                result = Row::splat(reduced.unwrap_or(0) as u32)
                    .select(&result, &Row::from_mask(b[lane]));
                remaining &= !b[lane];
            }
            result
        }
        Collective::Match => row!(lane => a.lanes_with(a[lane]) & b.lanes_with(b[lane]) & c[lane]),
        Collective::MatrixProduct(signs) => return matrix_product(signs, operation, registers),
        Collective::Fragments => return deal_fragments(operation, registers),
    };
    registers.write(operation.writes[0], &result);
}

/// Returns the lane that a shuffle reads from, or `u32::MAX` if it is out of range. `control` has
/// the clamp in its lowest byte and the segment mask in the next.
#[inline(always)]
fn source_lane(mode: Shuffle, lane: u32, operand: u32, control: u32) -> u32 {
    let operand = operand & 31;
    let segment_mask = control >> 8 & 31;
    let segment = lane & segment_mask;
    let limit = segment | control & 31 & !segment_mask;
    let source = match mode {
        Shuffle::Up => lane.wrapping_sub(operand),
        Shuffle::Down => lane + operand,
        Shuffle::Butterfly => lane ^ operand,
        Shuffle::Index => segment | operand & !segment_mask,
    };
    let is_valid = match mode {
        Shuffle::Up => source as i32 >= limit as i32,
        _ => source <= limit,
    };
    source | predicate(!is_valid)
}

/// Gives lane `4 g + t`, as its word `m`, word `t` of lane `8 m + g`.
fn deal_fragments(operation: &Operation, registers: &mut Registers) {
    let words = [0, 1, 2, 3].map(|t| *registers.read(operation.reads[t]));
    for (m, &slot) in operation.writes.iter().enumerate() {
        registers.write(slot, &row!(lane => words[lane % 4][8 * m + lane / 4]));
    }
}

/// Executes `mma.m16n8k32`. With lane `4 g + t`, word `w` and byte `i`, the fragments hold:
///
/// - left: row `g + 8 (w mod 2)` at `k = 16 (w / 2) + 4 t + i`;
/// - right: column `g` at `k = 16 w + 4 t + i`;
/// - sums: row `g + 8 (w / 2)`, column `2 t + w mod 2`.
#[inline(always)]
fn matrix_product(signs: Signs, operation: &Operation, registers: &mut Registers) {
    let mut sums = [Row::ZERO; 4];
    for (sum, &slot) in sums.iter_mut().zip(&operation.reads[6..]) {
        *sum = *registers.read(slot);
    }
    for half in 0..2 {
        let upper = registers.read(operation.reads[2 * half]);
        let lower = registers.read(operation.reads[2 * half + 1]);
        let right = registers.read(operation.reads[4 + half]);
        // Each lane collects the words that hold four values of k for its two rows and two columns.
        let mut lefts = [[Row::ZERO; 2]; 4];
        let mut rights = [[Row::ZERO; 2]; 4];
        for t in 0..4 {
            lefts[t] = [
                row!(lane => upper[lane / 4 * 4 + t]),
                row!(lane => lower[lane / 4 * 4 + t]),
            ];
            rights[t] = [
                row!(lane => right[lane % 4 * 8 + t]),
                row!(lane => right[lane % 4 * 8 + 4 + t]),
            ];
        }
        for k in 0..16 {
            let position = 8 * (k as u32 % 4);
            for (word, sum) in sums.iter_mut().enumerate() {
                let left = &lefts[k / 4][word / 2];
                let right = &rights[k / 4][word % 2];
                *sum = row!(lane => {
                    let left = field(left[lane], position, 8, signs.left);
                    sum[lane].wrapping_add(left.wrapping_mul(field(right[lane], position, 8, signs.right)))
                });
            }
        }
    }
    for (sum, &slot) in sums.iter().zip(&operation.writes) {
        registers.write(slot, sum);
    }
}

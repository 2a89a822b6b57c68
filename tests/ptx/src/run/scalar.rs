//! Executes the rarer arithmetic one lane at a time.

use crate::program::{Combine, Function, Operation, Type};
use crate::row::{Row, join, lanes_of};

pub(super) fn compute(
    function: Function,
    kind: Type,
    operation: &Operation,
    rows: &mut [Row],
    lanes: u32,
) {
    let mut each_lane =
        |evaluate: &dyn Fn([u64; 4]) -> u64| apply(operation, rows, lanes, evaluate);
    let bits = u32::from(kind.bits);
    let unsigned = |raw| Type::unsigned(kind.bits).value(raw) as u64;
    // A bit field's position and length count modulo 256, and no type has more than 64 bits.
    let bound = |raw: u64| u32::from(raw as u8).min(64);
    let highest_bit = |raw| {
        let value = kind.value(raw);
        (if value < 0 { !value } else { value }).checked_ilog2()
    };
    match function {
        // PTX leaves the result of a division by zero unspecified.
        Function::Divide if kind.is_signed => each_lane(&|[a, b, ..]| match kind.value(b) as i64 {
            0 => u64::MAX,
            divisor => (kind.value(a) as i64).wrapping_div(divisor) as u64,
        }),
        Function::Remainder if kind.is_signed => {
            each_lane(&|[a, b, ..]| match kind.value(b) as i64 {
                0 => u64::MAX,
                divisor => (kind.value(a) as i64).wrapping_rem(divisor) as u64,
            })
        }
        Function::Divide => apply(operation, rows, lanes, |[a, b, ..]| {
            unsigned(a).checked_div(unsigned(b)).unwrap_or(u64::MAX)
        }),
        Function::Remainder => apply(operation, rows, lanes, |[a, b, ..]| {
            unsigned(a).checked_rem(unsigned(b)).unwrap_or(u64::MAX)
        }),
        Function::MultiplyHigh => apply(operation, rows, lanes, |[a, b, ..]| {
            (kind.value(a).wrapping_mul(kind.value(b)) >> 64) as u64
        }),
        Function::AddSaturating => {
            each_lane(&|[a, b, ..]| saturate(kind.value(a) + kind.value(b), kind))
        }
        Function::SubtractSaturating => {
            each_lane(&|[a, b, ..]| saturate(kind.value(a) - kind.value(b), kind))
        }
        Function::Saturate(to) => each_lane(&|[a, ..]| saturate(kind.value(a), to)),
        Function::ExtractField => each_lane(&|[a, position, length, _]| match bound(length) {
            0 => 0,
            length => kind
                .with_bits(length as u8)
                .value((kind.value(a) >> bound(position)) as u64) as u64,
        }),
        Function::InsertField => each_lane(&|[field, base, position, length]| {
            let mask = (!u64::MAX.unbounded_shl(bound(length))).unbounded_shl(bound(position));
            field.unbounded_shl(bound(position)) & mask | base & !mask
        }),
        Function::Reverse => each_lane(&|[a, ..]| a.reverse_bits() >> (64 - bits)),
        Function::LeadingZeros => {
            each_lane(&|[a, ..]| (unsigned(a).leading_zeros() - (64 - bits)).into())
        }
        Function::CountOnes => each_lane(&|[a, ..]| unsigned(a).count_ones().into()),
        Function::FindHighest => each_lane(&|[a, ..]| highest_bit(a).map_or(u64::MAX, u64::from)),
        Function::FindShift => {
            each_lane(&|[a, ..]| highest_bit(a).map_or(u64::MAX, |bit| (bits - 1 - bit).into()))
        }
    }
}

#[inline(always)]
fn apply(operation: &Operation, rows: &mut [Row], lanes: u32, evaluate: impl Fn([u64; 4]) -> u64) {
    for lane in lanes_of(lanes) {
        let word = |index: usize| rows[usize::from(operation.reads[index])][lane];
        let result = evaluate(std::array::from_fn(|i| join(word(2 * i), word(2 * i + 1))));
        rows[usize::from(operation.writes[0])][lane] = result as u32;
        rows[usize::from(operation.writes[1])][lane] = (result >> 32) as u32;
    }
}

fn saturate(value: i128, kind: Type) -> u64 {
    let magnitude = 1i128 << (kind.bits - u8::from(kind.is_signed));
    value.clamp(if kind.is_signed { -magnitude } else { 0 }, magnitude - 1) as u64
}

/// Returns the new value after an atomic operation. Only compare-and-swap uses `replacement`.
pub(super) fn combine(how: Combine, kind: Type, old: u64, operand: u64, replacement: u64) -> u64 {
    let order = kind.value(old).cmp(&kind.value(operand));
    match how {
        Combine::Add => old.wrapping_add(operand),
        Combine::Min if order.is_lt() => old,
        Combine::Max if order.is_gt() => old,
        Combine::Min | Combine::Max | Combine::Exchange => operand,
        Combine::And => old & operand,
        Combine::Or => old | operand,
        Combine::Xor => old ^ operand,
        Combine::CompareAndSwap if order.is_eq() => replacement,
        Combine::CompareAndSwap => old,
        Combine::Increment if order.is_ge() => 0,
        Combine::Increment => old + 1,
        Combine::Decrement if old == 0 || order.is_gt() => operand,
        Combine::Decrement => old - 1,
    }
}

//! Executes the operations that only read and write registers. They compute all 32 lanes, and keep
//! the results of the running ones.

use super::{collective, scalar};
use crate::program::{Code, Operation};
use crate::row::{Row, join, predicate, row};

/// A warp's registers, and the lanes that are running.
pub(super) struct Registers<'a> {
    pub(super) rows: &'a mut [Row],
    pub(super) lanes: u32,
    /// `lanes` as a predicate.
    pub(super) active: Row,
}

/// Returns `bits` bits of a word, from bit `position` on, extended with their sign if `is_signed`.
#[inline(always)]
pub(super) fn field(word: u32, position: u32, bits: u32, is_signed: bool) -> u32 {
    let sign = u32::from(is_signed) << (bits - 1);
    ((word >> position & ((1 << bits) - 1)) ^ sign).wrapping_sub(sign)
}

/// Returns the byte of `high:low` that the lowest nibble of `selector` names. The nibble's top bit
/// asks for copies of the byte's sign instead.
#[inline(always)]
fn selected_byte(low: u32, high: u32, selector: u32) -> u32 {
    let word = if selector & 4 == 0 { low } else { high };
    let byte = word >> (8 * (selector & 3));
    (if selector & 8 == 0 {
        byte
    } else {
        predicate(byte & 0x80 != 0)
    }) & 0xff
}

impl Registers<'_> {
    #[inline(always)]
    pub(super) fn read(&self, slot: u16) -> &Row {
        &self.rows[usize::from(slot)]
    }

    #[inline(always)]
    pub(super) fn write(&mut self, slot: u16, value: &Row) {
        let row = &mut self.rows[usize::from(slot)];
        *row = value.select(row, &self.active);
    }

    #[inline(always)]
    pub(super) fn compute(&mut self, operation: &Operation) {
        /// Names the operands' words in one lane, and writes a row for each expression.
        macro_rules! lanewise {
            (|$($operand:ident),+| $($result:expr),+) => {{
                let mut slots = operation.reads.iter();
                $(let $operand = self.read(slots.next().copied().unwrap_or(0));)+
                let results = lanewise!(@rows [$($operand),+] $($result),+);
                for (&slot, result) in operation.writes.iter().zip(&results) {
                    self.write(slot, result);
                }
            }};
            (@rows $operands:tt $($result:expr),+) => { [$(lanewise!(@row $operands $result)),+] };
            (@row [$($operand:ident),+] $result:expr) => {
                row!(lane => {
                    $(let $operand = $operand[lane];)+
                    // A result need not use every operand.
                    let _ = ($($operand),+,);
                    $result
                })
            };
        }
        /// Like `lanewise`, for one result of 64 bits.
        macro_rules! wide {
            (|$($operand:ident),+| $result:expr) => {
                lanewise!(|$($operand),+| $result as u32, ($result >> 32) as u32)
            };
        }
        match operation.code {
            Code::Move => lanewise!(|a| a),
            Code::Add => lanewise!(|a, b| a.wrapping_add(b)),
            Code::Subtract => lanewise!(|a, b| a.wrapping_sub(b)),
            Code::Multiply => lanewise!(|a, b| a.wrapping_mul(b)),
            Code::And => lanewise!(|a, b| a & b),
            Code::Or => lanewise!(|a, b| a | b),
            Code::Xor => lanewise!(|a, b| a ^ b),
            Code::Select => lanewise!(|a, b, choice| a & choice | b & !choice),
            Code::ShiftLeft => lanewise!(|a, by| a.unbounded_shl(by)),
            Code::ShiftRight => lanewise!(|a, by| a.unbounded_shr(by)),
            Code::ShiftRightSigned => lanewise!(|a, by| (a as i32 >> by.min(31)) as u32),
            Code::FunnelLeft => {
                lanewise!(|low, high, by| high << (by & 31) | low >> 1 >> (!by & 31))
            }
            Code::FunnelRight => {
                lanewise!(|low, high, by| low >> (by & 31) | high << 1 << (!by & 31))
            }
            Code::Min => lanewise!(|a, b| a.min(b)),
            Code::Max => lanewise!(|a, b| a.max(b)),
            Code::MinSigned => lanewise!(|a, b| (a as i32).min(b as i32) as u32),
            Code::MaxSigned => lanewise!(|a, b| (a as i32).max(b as i32) as u32),
            Code::Equal => lanewise!(|a, b| predicate(a == b)),
            Code::NotEqual => lanewise!(|a, b| predicate(a != b)),
            Code::Less => lanewise!(|a, b| predicate(a < b)),
            Code::LessSigned => lanewise!(|a, b| predicate((a as i32) < b as i32)),
            Code::AtLeast => lanewise!(|a, b| predicate(a >= b)),
            Code::AtLeastSigned => lanewise!(|a, b| predicate(a as i32 >= b as i32)),
            Code::Permute => lanewise!(|a, b, c| selected_byte(a, b, c)
                | selected_byte(a, b, c >> 4) << 8
                | selected_byte(a, b, c >> 8) << 16
                | selected_byte(a, b, c >> 12) << 24),
            Code::Dot4(signs) => lanewise!(|a, b, c| {
                let mut sum = c;
                for byte in 0..4 {
                    let product = field(a, 8 * byte, 8, signs.left).wrapping_mul(field(
                        b,
                        8 * byte,
                        8,
                        signs.right,
                    ));
                    sum = sum.wrapping_add(product);
                }
                sum
            }),
            Code::Dot2(signs) => lanewise!(|a, b, c| {
                let first = field(a, 0, 16, signs.left).wrapping_mul(field(b, 0, 8, signs.right));
                let second = field(a, 16, 16, signs.left).wrapping_mul(field(b, 8, 8, signs.right));
                c.wrapping_add(first).wrapping_add(second)
            }),
            Code::AddCarry => lanewise!(
                |a, b, carry| a.wrapping_add(b).wrapping_add(carry & 1),
                u32::from(a > !b) | u32::from(a == !b) & carry
            ),
            Code::SubtractBorrow => lanewise!(
                |a, b, borrow| a.wrapping_sub(b).wrapping_sub(borrow & 1),
                u32::from(a < b) | u32::from(a == b) & borrow
            ),
            Code::MultiplyWide => lanewise!(
                |a, b| a.wrapping_mul(b),
                ((u64::from(a) * u64::from(b)) >> 32) as u32
            ),
            Code::MultiplyWideSigned => lanewise!(
                |a, b| a.wrapping_mul(b),
                ((i64::from(a as i32) * i64::from(b as i32)) >> 32) as u32
            ),
            Code::Add64 => lanewise!(
                |a, a_high, b, b_high| a.wrapping_add(b),
                a_high.wrapping_add(b_high).wrapping_add(u32::from(a > !b))
            ),
            Code::Subtract64 => lanewise!(
                |a, a_high, b, b_high| a.wrapping_sub(b),
                a_high.wrapping_sub(b_high).wrapping_sub(u32::from(a < b))
            ),
            Code::Multiply64 => lanewise!(
                |a, a_high, b, b_high| a.wrapping_mul(b),
                (((u64::from(a) * u64::from(b)) >> 32) as u32)
                    .wrapping_add(a.wrapping_mul(b_high))
                    .wrapping_add(b.wrapping_mul(a_high))
            ),
            Code::ShiftLeft64 => wide!(|low, high, by| join(low, high).unbounded_shl(by)),
            Code::ShiftRight64 => wide!(|low, high, by| join(low, high).unbounded_shr(by)),
            Code::ShiftRightSigned64 => wide!(|low, high, by| join(low, high) as i64 >> by.min(63)),
            Code::Less64 => lanewise!(|a, a_high, b, b_high| predicate(
                (a_high < b_high) | (a_high == b_high) & (a < b)
            )),
            Code::LessSigned64 => lanewise!(|a, a_high, b, b_high| predicate(
                ((a_high as i32) < b_high as i32) | (a_high == b_high) & (a < b)
            )),
            Code::Scalar(function, kind) => {
                scalar::compute(function, kind, operation, self.rows, self.lanes)
            }
            Code::Collective(collective) => collective::compute(collective, operation, self),
            // The caller executes the operations that need more than registers.
            Code::Access(_) | Code::Fence | Code::AsyncCopy(_) | Code::BarrierCount => {}
        }
    }
}

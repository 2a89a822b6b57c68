//! Translates arithmetic, comparisons, selections and conversions.

use super::modifiers::Modifiers;
use super::values::{Direction, Value};
use super::{Builder, Lowered, exactly};
use crate::counts::Class;
use crate::program::{Code, Function, Register, Signs, Type};
use crate::syntax::Operand;

pub(super) fn arithmetic_class(kind: Type) -> Class {
    if kind.is_wide() {
        Class::Arithmetic64
    } else {
        Class::Arithmetic
    }
}

/// How an addition or subtraction uses the carry flag.
#[derive(Clone, Copy)]
struct CarryUse {
    reads: bool,
    writes: bool,
}

impl Builder<'_> {
    pub(super) fn add_or_subtract(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b] = exactly(operands)?;
        let kind = m.take_type()?;
        let a = self.value(a)?;
        let b = self.value(b)?;
        let carry = CarryUse {
            reads: name.ends_with('c'),
            writes: m.take("cc"),
        };
        let is_addition = name.starts_with("add");
        let result = if carry.reads || carry.writes {
            let code = if is_addition {
                Code::AddCarry
            } else {
                Code::SubtractBorrow
            };
            self.with_carry(code, a, b, kind, carry)
        } else if m.take("sat") {
            let function = if is_addition {
                Function::AddSaturating
            } else {
                Function::SubtractSaturating
            };
            self.scalar(function, kind, &[a, b])
        } else if is_addition {
            self.add(a, b, kind)
        } else {
            self.subtract(a, b, kind)
        };
        self.assign(d, result)?;
        // A GPU multiplies and adds in one instruction.
        let is_fused = name == "add"
            && kind.is_wide()
            && (self.wide_products.remove(&a.low) || self.wide_products.remove(&b.low));
        Ok(if is_fused {
            Class::Move
        } else {
            arithmetic_class(kind)
        })
    }

    fn with_carry(&mut self, code: Code, a: Value, b: Value, kind: Type, usage: CarryUse) -> Value {
        let carry_in = if usage.reads {
            self.carry
        } else {
            self.number(0)
        };
        let carry_out = if usage.writes {
            self.carry
        } else {
            self.fresh()
        };
        let result = Value {
            low: self.fresh(),
            high: self.fresh(),
        };
        if kind.is_wide() {
            let between = self.fresh();
            self.push(code, &[result.low, between], &[a.low, b.low, carry_in]);
            self.push(code, &[result.high, carry_out], &[a.high, b.high, between]);
        } else {
            self.push(code, &[result.low, carry_out], &[a.low, b.low, carry_in]);
        }
        result
    }

    /// Returns the whole product of two values of at most 32 bits.
    fn full_product(&mut self, a: Value, b: Value, kind: Type) -> Value {
        let factors = [self.extend(a, kind).low, self.extend(b, kind).low];
        self.emit_pair(
            if kind.is_signed {
                Code::MultiplyWideSigned
            } else {
                Code::MultiplyWide
            },
            &factors,
        )
    }

    pub(super) fn multiply(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let (d, a, b, addend) = match operands {
            [d, a, b] if name.starts_with("mul") => (d, a, b, None),
            [d, a, b, c] if name.starts_with("mad") => (d, a, b, Some(c)),
            _ => return Err("wrong number of operands".into()),
        };
        let part = m.require(&["lo", "hi", "wide"])?;
        let kind = m.take_type()?;
        let factor_kind = if name.ends_with("24") {
            kind.with_bits(24)
        } else {
            kind
        };
        let a = self.value(a)?;
        let b = self.value(b)?;
        let mut result = match (part, factor_kind.bits) {
            ("lo", 16 | 32 | 64) => self.by_width(Code::Multiply, Code::Multiply64, a, b, kind),
            ("lo", 24) | ("wide", 16 | 32) => self.full_product(a, b, factor_kind),
            ("hi", 16 | 24) => {
                let product = self.full_product(a, b, factor_kind);
                self.shift_by_number(Direction::Right, product, 16, Type::U64)
            }
            ("hi", 32) => {
                let product = self.full_product(a, b, kind);
                self.narrow(product.high)
            }
            ("hi", 64) => self.scalar(Function::MultiplyHigh, kind, &[a, b]),
            _ => return Err("unsupported type".into()),
        };
        if let Some(addend) = addend {
            let addend = self.value(addend)?;
            let sum_kind = if part == "wide" {
                kind.with_bits(2 * kind.bits)
            } else {
                kind
            };
            let carry = CarryUse {
                reads: name == "madc",
                writes: m.take("cc"),
            };
            result = if carry.reads || carry.writes {
                self.with_carry(Code::AddCarry, result, addend, sum_kind, carry)
            } else if m.take("sat") {
                self.scalar(Function::AddSaturating, sum_kind, &[result, addend])
            } else {
                self.add(result, addend, sum_kind)
            };
        }
        self.assign(d, result)?;
        if name == "mul" && part == "wide" {
            self.wide_products.insert(self.destination(d)?.start);
        }
        Ok(match (part, kind.bits) {
            (_, 64) => Class::Multiply64,
            ("hi" | "wide", 32) => Class::MultiplyWide,
            _ => Class::Multiply,
        })
    }

    pub(super) fn divide(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b] = exactly(operands)?;
        let kind = m.take_type()?;
        let function = if name == "div" {
            Function::Divide
        } else {
            Function::Remainder
        };
        let values = [self.value(a)?, self.value(b)?];
        let result = self.scalar(function, kind, &values);
        self.assign(d, result)?;
        Ok(if kind.is_wide() {
            Class::Divide64
        } else {
            Class::Divide
        })
    }

    pub(super) fn negate(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a] = exactly(operands)?;
        let kind = m.take_type()?;
        let a = self.value(a)?;
        let zero = self.number64(0);
        let mut result = self.subtract(zero, a, kind);
        if name == "abs" {
            let is_negative = self.less(a, zero, kind);
            result = self.select(result, a, is_negative, kind);
        }
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    pub(super) fn min_or_max(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b] = exactly(operands)?;
        let kind = m.take_type()?;
        let a = self.value(a)?;
        let b = self.value(b)?;
        let mut result = if kind.bits == 32 {
            let code = match (name, kind.is_signed) {
                ("min", false) => Code::Min,
                ("min", true) => Code::MinSigned,
                (_, false) => Code::Max,
                (_, true) => Code::MaxSigned,
            };
            self.wordwise(code, [a, b], kind)
        } else {
            let takes_a = if name == "min" {
                self.less(a, b, kind)
            } else {
                self.less(b, a, kind)
            };
            self.select(a, b, takes_a, kind)
        };
        if kind.bits == 32 && m.take("relu") {
            result.low = self.with_number(Code::MaxSigned, result.low, 0);
        }
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    pub(super) fn absolute_difference(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b, c] = exactly(operands)?;
        let kind = m.take_type()?;
        let a = self.value(a)?;
        let b = self.value(b)?;
        let c = self.value(c)?;
        let is_less = self.less(a, b, kind);
        let upward = self.subtract(b, a, kind);
        let downward = self.subtract(a, b, kind);
        let difference = self.select(upward, downward, is_less, kind);
        let result = self.add(difference, c, kind);
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    pub(super) fn dot_product(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b, c] = exactly(operands)?;
        let signs = Signs {
            left: m.take_type()?.is_signed,
            right: m.take_type()?.is_signed,
        };
        let mut words = [self.word(a)?, self.word(b)?, self.word(c)?];
        if name == "dp2a" && m.require(&["lo", "hi"])? == "hi" {
            words[1] = self.with_number(Code::ShiftRight, words[1], 16);
        }
        let result = self.emit(
            if name == "dp2a" {
                Code::Dot2(signs)
            } else {
                Code::Dot4(signs)
            },
            &words,
        );
        self.assign_word(d, result)?;
        Ok(Class::Multiply)
    }

    fn compare(&mut self, relation: &str, a: Value, b: Value, kind: Type) -> Register {
        match relation {
            "eq" | "ne" => {
                let code = if relation == "eq" {
                    Code::Equal
                } else {
                    Code::NotEqual
                };
                let values = [self.extend(a, kind), self.extend(b, kind)];
                let words = self.wordwise(code, values, kind);
                if !kind.is_wide() {
                    return words.low;
                }
                self.emit(
                    if relation == "eq" {
                        Code::And
                    } else {
                        Code::Or
                    },
                    &[words.low, words.high],
                )
            }
            "lt" | "lo" => self.less(a, b, kind),
            "gt" | "hi" => self.less(b, a, kind),
            "le" | "ls" => self.compare("ge", b, a, kind),
            _ if kind.bits == 32 => self.emit(
                if kind.is_signed {
                    Code::AtLeastSigned
                } else {
                    Code::AtLeast
                },
                &[a.low, b.low],
            ),
            _ => {
                let is_less = self.less(a, b, kind);
                self.not(is_less)
            }
        }
    }

    /// Translates `setp` and `set`. An integer `set` gives all ones for true, as a predicate does.
    pub(super) fn comparison(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b, rest @ ..] = operands else {
            return Err("wrong number of operands".into());
        };
        let relation = m.require(&["eq", "ne", "lt", "le", "gt", "ge", "lo", "ls", "hi", "hs"])?;
        if name == "set" {
            m.take_type()?;
        }
        let kind = m.take_type()?;
        let a = self.value(a)?;
        let b = self.value(b)?;
        let mut results = vec![self.compare(relation, a, b, kind)];
        if d.elements().len() == 2 {
            results.push(self.not(results[0]));
        }
        if let [c] = rest {
            let code = super::bits::logic_code(m.require(&["and", "or", "xor"])?);
            let c = self.predicate(c)?;
            for result in &mut results {
                *result = self.emit(code, &[*result, c]);
            }
        }
        let values: Vec<Value> = results.into_iter().map(|word| self.narrow(word)).collect();
        self.assign_all(d.elements(), &values)?;
        Ok(arithmetic_class(kind))
    }

    pub(super) fn selection(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b, c] = exactly(operands)?;
        let kind = m.take_type()?;
        let takes_a = if name == "slct" {
            m.require(&["s32"])?;
            let c = self.word(c)?;
            self.with_number(Code::AtLeastSigned, c, 0)
        } else {
            self.predicate(c)?
        };
        let a = self.value(a)?;
        let b = self.value(b)?;
        let result = self.select(a, b, takes_a, kind);
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    pub(super) fn convert(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [d, a] = exactly(operands)?;
        let to = m.take_type()?;
        let from = m.take_type()?;
        let a = self.value(a)?;
        let saturates = m.take("sat");
        let result = if saturates {
            self.scalar(Function::Saturate(to), from, &[a])
        } else if to.is_wide() {
            self.widen(a, from)
        } else if to.bits > from.bits {
            self.extend(a, from)
        } else {
            a
        };
        let result = self.fit(result, to, d)?;
        self.assign(d, result)?;
        let only_renames = to.bits <= from.bits || (from == Type::U32);
        Ok(if only_renames && !saturates {
            Class::Move
        } else {
            Class::Arithmetic
        })
    }
}

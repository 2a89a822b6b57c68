//! Translates logic, shifts, bit fields and moves.

use super::arithmetic::arithmetic_class;
use super::modifiers::Modifiers;
use super::values::{Direction, Value};
use super::{Builder, Lowered, exactly};
use crate::counts::Class;
use crate::program::{Code, Function, Type};
use crate::syntax::Operand;

pub(super) fn logic_code(name: &str) -> Code {
    match name {
        "and" => Code::And,
        "or" => Code::Or,
        _ => Code::Xor,
    }
}

/// Returns the four selectors of a `prmt` mode, with the one for 0 in the lowest 16 bits.
fn permute_selectors(mode: &str) -> Option<u64> {
    Some(match mode {
        "f4e" => 0x6543_5432_4321_3210,
        "b4e" => 0x0123_7012_6701_5670,
        "rc8" => 0x3333_2222_1111_0000,
        "ecl" => 0x3333_3222_3211_3210,
        "ecr" => 0x3210_2210_1110_0000,
        "rc16" => 0x3232_1010_3232_1010,
        _ => return None,
    })
}

impl Builder<'_> {
    pub(super) fn logic(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b] = exactly(operands)?;
        let kind = m.take_type()?;
        let values = [self.typed(a, kind)?, self.typed(b, kind)?];
        let result = self.wordwise(logic_code(name), values, kind);
        self.assign(d, result)?;
        Ok(match (name, b) {
            ("and", Operand::Number(0xffff_ffff)) => Class::Move,
            // The high word is left as it is, or cleared.
            (_, Operand::Number(0..=0xffff_ffff)) => Class::Arithmetic,
            _ => arithmetic_class(kind),
        })
    }

    pub(super) fn complement(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a] = exactly(operands)?;
        let kind = m.take_type()?;
        let a = self.typed(a, kind)?;
        let result = if name == "not" {
            let ones = self.number64(!0);
            self.wordwise(Code::Xor, [a, ones], kind)
        } else {
            let one = self.number64(1);
            let is_zero = self.less(a, one, kind);
            let bit = self.emit(Code::And, &[is_zero, one.low]);
            self.narrow(bit)
        };
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    /// Translates `lop3` as a tree of selections from its truth table.
    pub(super) fn lookup_logic(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b, c, Operand::Number(table)] = exactly(operands)? else {
            return Err("the truth table must be a number".into());
        };
        m.require(&["b32"])?;
        let mut level: Vec<_> = (0..8)
            .map(|bit| self.number(if table >> bit & 1 == 1 { !0 } else { 0 }))
            .collect();
        for operand in [c, b, a] {
            let choice = self.word(operand)?;
            level = level
                .chunks(2)
                .map(|pair| self.emit(Code::Select, &[pair[1], pair[0], choice]))
                .collect();
        }
        self.assign_word(d, level[0])?;
        Ok(Class::Arithmetic)
    }

    pub(super) fn shift(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, amount] = exactly(operands)?;
        let kind = m.take_type()?;
        let direction = if name == "shl" {
            Direction::Left
        } else {
            Direction::Right
        };
        let a = self.value(a)?;
        let result = if let Operand::Number(amount) = *amount {
            self.shift_by_number(direction, a, amount as u32, kind)
        } else {
            let amount = self.word(amount)?;
            self.shift_by(direction, a, amount, kind)
        };
        self.assign(d, result)?;
        Ok(if matches!(amount, Operand::Number(32)) {
            Class::Move
        } else {
            arithmetic_class(kind)
        })
    }

    pub(super) fn funnel_shift(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, low, high, amount] = exactly(operands)?;
        m.require(&["b32"])?;
        let is_left = m.require(&["l", "r"])? == "l";
        let [low, high, amount] = [self.word(low)?, self.word(high)?, self.word(amount)?];
        let mut result = self.emit(
            if is_left {
                Code::FunnelLeft
            } else {
                Code::FunnelRight
            },
            &[low, high, amount],
        );
        if m.require(&["wrap", "clamp"])? == "clamp" {
            let is_small = self.with_number(Code::Less, amount, 32);
            result = self.emit(
                Code::Select,
                &[result, if is_left { low } else { high }, is_small],
            );
        }
        self.assign_word(d, result)?;
        Ok(Class::Arithmetic)
    }

    pub(super) fn permute(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [d, a, b, c] = exactly(operands)?;
        m.require(&["b32"])?;
        let mut words = [self.word(a)?, self.word(b)?, self.word(c)?];
        if let Some(selectors) = m.take_with(permute_selectors) {
            let selectors = self.number64(selectors);
            let index = self.with_number(Code::And, words[2], 3);
            let position = self.with_number(Code::ShiftLeft, index, 4);
            words[2] = self
                .shift_by(Direction::Right, selectors, position, Type::U64)
                .low;
        }
        let result = self.emit(Code::Permute, &words);
        self.assign_word(d, result)?;
        Ok(Class::Arithmetic)
    }

    pub(super) fn extract_field(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, position, length] = exactly(operands)?;
        let kind = m.take_type()?;
        let bits = u32::from(kind.bits);
        let a = self.value(a)?;
        let result = if let (&Operand::Number(position @ 0..64), &Operand::Number(length @ 1..64)) =
            (position, length)
            && let Some(unused) = bits.checked_sub((position + length) as u32)
        {
            let top = self.shift_by_number(Direction::Left, a, unused, kind);
            self.shift_by_number(Direction::Right, top, bits - length as u32, kind)
        } else {
            let values = [a, self.value(position)?, self.value(length)?];
            self.scalar(Function::ExtractField, kind, &values)
        };
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    pub(super) fn insert_field(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, field, base, position, length] = exactly(operands)?;
        let kind = m.take_type()?;
        let field = self.value(field)?;
        let base = self.value(base)?;
        let result =
            if let (&Operand::Number(position), &Operand::Number(length)) = (position, length) {
                self.insert(
                    field,
                    base,
                    position as u32 & 0xff,
                    length as u32 & 0xff,
                    kind,
                )
            } else {
                let values = [field, base, self.value(position)?, self.value(length)?];
                self.scalar(Function::InsertField, kind, &values)
            };
        self.assign(d, result)?;
        let joins_words = matches!(
            (position, length),
            (Operand::Number(32), Operand::Number(32))
        );
        Ok(if joins_words {
            Class::Move
        } else {
            arithmetic_class(kind)
        })
    }

    /// Translates `bmsk` and `szext`, which are bit fields whose bounds wrap or clamp at 32.
    pub(super) fn mask_or_extend(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, length] = exactly(operands)?;
        let kind = m.take_type()?;
        let (limit_code, limit) = if m.require(&["wrap", "clamp"])? == "wrap" {
            (Code::And, 31)
        } else {
            (Code::Min, 32)
        };
        let mut a = self.value(a)?;
        let mut length = self.value(length)?;
        length.low = self.with_number(limit_code, length.low, limit);
        let zero = self.number64(0);
        let result = if name == "bmsk" {
            a.low = self.with_number(limit_code, a.low, limit);
            let ones = self.number64(!0);
            self.scalar(Function::InsertField, kind, &[ones, zero, a, length])
        } else {
            self.scalar(Function::ExtractField, kind, &[a, zero, length])
        };
        self.assign(d, result)?;
        Ok(Class::Arithmetic)
    }

    pub(super) fn scan_bits(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a] = exactly(operands)?;
        let kind = m.take_type()?;
        let function = match name {
            "brev" => Function::Reverse,
            "clz" => Function::LeadingZeros,
            "popc" => Function::CountOnes,
            _ if m.take("shiftamt") => Function::FindShift,
            _ => Function::FindHighest,
        };
        let a = self.value(a)?;
        let result = self.scalar(function, kind, &[a]);
        self.assign(d, result)?;
        Ok(arithmetic_class(kind))
    }

    /// Translates `mov`, which also packs and unpacks vectors.
    pub(super) fn copy(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [d, a] = exactly(operands)?;
        let kind = m.take_type()?;
        let element = |elements: &[Operand]| match elements.len() {
            count @ (1 | 2 | 4) if usize::from(kind.bits) >= 8 * count => {
                Ok(Type::unsigned(kind.bits / count as u8))
            }
            _ => Err("unsupported vector"),
        };
        let value = if let Operand::List(elements) = a {
            let words = self.pack(elements, element(elements)?)?;
            Value {
                low: words[0],
                high: words[words.len() - 1],
            }
        } else {
            self.typed(a, kind)?
        };
        match d {
            Operand::List(elements) => {
                self.unpack(elements, &[value.low, value.high], element(elements)?)?
            }
            _ => self.assign(d, value)?,
        }
        Ok(Class::Move)
    }
}

//! Emits operations on values of any width. Every result goes to a fresh register, and `assign`
//! then redirects it to the instruction's destination.

use super::{Builder, Lowered, Step};
use crate::program::{Code, Function, Input, Register, Type};
use crate::syntax::Operand;

/// The two words of a value. The high word matters only for types of 64 bits.
#[derive(Clone, Copy)]
pub(super) struct Value {
    pub(super) low: Register,
    pub(super) high: Register,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Left,
    Right,
}

impl Builder<'_> {
    pub(super) fn fresh(&mut self) -> Register {
        self.draft.register_count += 1;
        self.draft.register_count - 1
    }

    pub(super) fn input(&mut self, input: Input) -> Register {
        if let Some(&register) = self.draft.inputs.get(&input) {
            return register;
        }
        let register = self.fresh();
        self.draft.inputs.insert(input, register);
        register
    }

    pub(super) fn number(&mut self, number: u32) -> Register {
        self.input(Input::Number(number))
    }

    pub(super) fn number64(&mut self, number: u64) -> Value {
        Value {
            low: self.number(number as u32),
            high: self.number((number >> 32) as u32),
        }
    }

    pub(super) fn narrow(&mut self, low: Register) -> Value {
        Value {
            low,
            high: self.number(0),
        }
    }

    pub(super) fn push(&mut self, code: Code, writes: &[Register], reads: &[Register]) {
        let step = Step {
            code,
            writes: writes.to_vec(),
            reads: reads.to_vec(),
            line: self.line,
        };
        self.draft.blocks[self.current].steps.push(step);
    }

    /// Emits an operation with one result.
    pub(super) fn emit(&mut self, code: Code, reads: &[Register]) -> Register {
        let result = self.fresh();
        self.push(code, &[result], reads);
        result
    }

    /// Emits an operation with two results.
    pub(super) fn emit_pair(&mut self, code: Code, reads: &[Register]) -> Value {
        let result = Value {
            low: self.fresh(),
            high: self.fresh(),
        };
        self.push(code, &[result.low, result.high], reads);
        result
    }

    pub(super) fn with_number(&mut self, code: Code, word: Register, number: u32) -> Register {
        let number = self.number(number);
        self.emit(code, &[word, number])
    }

    pub(super) fn not(&mut self, word: Register) -> Register {
        self.with_number(Code::Xor, word, !0)
    }

    /// Copies each value to its destination, without a move where an operation can write there.
    pub(super) fn assign_all(&mut self, destinations: &[Operand], values: &[Value]) -> Lowered<()> {
        if destinations.len() > values.len() {
            return Err("too many destinations".into());
        }
        let mut targets = Vec::new();
        let mut sources = Vec::new();
        for (destination, value) in destinations.iter().zip(values) {
            for (target, source) in self.destination(destination)?.zip([value.low, value.high]) {
                targets.push(target);
                sources.push(source);
            }
        }
        for (&target, &source) in targets.iter().zip(&sources) {
            let is_independent = !sources.contains(&target)
                && sources.iter().filter(|&&other| other == source).count() == 1;
            if !(is_independent && self.redirect(source, target)) {
                self.push(Code::Move, &[target], &[source]);
            }
        }
        Ok(())
    }

    /// Makes the step of this instruction that writes `source` write `target` instead, unless a
    /// later step uses either.
    fn redirect(&mut self, source: Register, target: Register) -> bool {
        for step in self.draft.blocks[self.current].steps[self.first_step..]
            .iter_mut()
            .rev()
        {
            if let Some(written) = step.writes.iter_mut().find(|written| **written == source) {
                *written = target;
                return true;
            }
            if step
                .reads
                .iter()
                .chain(&step.writes)
                .any(|&used| used == source || used == target)
            {
                break;
            }
        }
        false
    }

    pub(super) fn assign(&mut self, destination: &Operand, value: Value) -> Lowered<()> {
        self.assign_all(std::slice::from_ref(destination), &[value])
    }

    pub(super) fn assign_word(&mut self, destination: &Operand, word: Register) -> Lowered<()> {
        let value = self.narrow(word);
        self.assign(destination, value)
    }

    /// Extends a value of fewer than 32 bits to a word, with its sign or with zeros.
    pub(super) fn extend(&mut self, value: Value, kind: Type) -> Value {
        let unused = 32u32.saturating_sub(kind.bits.into());
        let low = if unused == 0 {
            value.low
        } else if kind.is_signed {
            let top = self.with_number(Code::ShiftLeft, value.low, unused);
            self.with_number(Code::ShiftRightSigned, top, unused)
        } else {
            self.with_number(Code::And, value.low, !0 >> unused)
        };
        Value { low, ..value }
    }

    /// Extends a value to 64 bits.
    pub(super) fn widen(&mut self, value: Value, kind: Type) -> Value {
        let Value { low, high } = self.extend(value, kind);
        let high = match kind {
            Type { bits: 64, .. } => high,
            Type {
                is_signed: true, ..
            } => self.with_number(Code::ShiftRightSigned, low, 31),
            Type {
                is_signed: false, ..
            } => self.number(0),
        };
        Value { low, high }
    }

    /// Extends a value to the width of the register that it will be assigned to.
    pub(super) fn fit(
        &mut self,
        value: Value,
        kind: Type,
        destination: &Operand,
    ) -> Lowered<Value> {
        Ok(if self.destination(destination)?.len() == 2 {
            self.widen(value, kind)
        } else {
            self.extend(value, kind)
        })
    }

    /// Applies an operation to the low words and, for a type of 64 bits, to the high words.
    pub(super) fn wordwise<const N: usize>(
        &mut self,
        code: Code,
        values: [Value; N],
        kind: Type,
    ) -> Value {
        let low = self.emit(code, &values.map(|value| value.low));
        if kind.is_wide() {
            Value {
                low,
                high: self.emit(code, &values.map(|value| value.high)),
            }
        } else {
            self.narrow(low)
        }
    }

    /// Emits `narrow` or `wide`, according to the type.
    pub(super) fn by_width(
        &mut self,
        narrow: Code,
        wide: Code,
        a: Value,
        b: Value,
        kind: Type,
    ) -> Value {
        if kind.is_wide() {
            self.emit_pair(wide, &[a.low, a.high, b.low, b.high])
        } else {
            self.wordwise(narrow, [a, b], kind)
        }
    }

    pub(super) fn add(&mut self, a: Value, b: Value, kind: Type) -> Value {
        self.by_width(Code::Add, Code::Add64, a, b, kind)
    }

    pub(super) fn subtract(&mut self, a: Value, b: Value, kind: Type) -> Value {
        self.by_width(Code::Subtract, Code::Subtract64, a, b, kind)
    }

    pub(super) fn select(
        &mut self,
        if_true: Value,
        if_false: Value,
        predicate: Register,
        kind: Type,
    ) -> Value {
        let choice = Value {
            low: predicate,
            high: predicate,
        };
        self.wordwise(Code::Select, [if_true, if_false, choice], kind)
    }

    pub(super) fn less(&mut self, a: Value, b: Value, kind: Type) -> Register {
        let a = self.extend(a, kind);
        let b = self.extend(b, kind);
        match (kind.is_wide(), kind.is_signed) {
            (false, false) => self.emit(Code::Less, &[a.low, b.low]),
            (false, true) => self.emit(Code::LessSigned, &[a.low, b.low]),
            (true, false) => self.emit(Code::Less64, &[a.low, a.high, b.low, b.high]),
            (true, true) => self.emit(Code::LessSigned64, &[a.low, a.high, b.low, b.high]),
        }
    }

    pub(super) fn scalar(&mut self, function: Function, kind: Type, operands: &[Value]) -> Value {
        let reads: Vec<Register> = operands
            .iter()
            .flat_map(|value| [value.low, value.high])
            .collect();
        self.emit_pair(Code::Scalar(function, kind), &reads)
    }

    /// Shifts by an amount in a register. Amounts above the width shift all bits out.
    pub(super) fn shift_by(
        &mut self,
        direction: Direction,
        value: Value,
        amount: Register,
        kind: Type,
    ) -> Value {
        let (narrow, wide) = match direction {
            Direction::Left => (Code::ShiftLeft, Code::ShiftLeft64),
            Direction::Right if kind.is_signed => {
                (Code::ShiftRightSigned, Code::ShiftRightSigned64)
            }
            Direction::Right => (Code::ShiftRight, Code::ShiftRight64),
        };
        let value = if direction == Direction::Right {
            self.extend(value, kind)
        } else {
            value
        };
        let amount = self.narrow(amount);
        self.by_width(narrow, wide, value, amount, kind)
    }

    /// Shifts by a constant. On 64 bits, that takes only operations on words.
    pub(super) fn shift_by_number(
        &mut self,
        direction: Direction,
        value: Value,
        amount: u32,
        kind: Type,
    ) -> Value {
        if !kind.is_wide() {
            let amount = self.number(amount);
            return self.shift_by(direction, value, amount, kind);
        }
        let right = if kind.is_signed {
            Code::ShiftRightSigned
        } else {
            Code::ShiftRight
        };
        let funnel = [value.low, value.high, self.number(amount)];
        match direction {
            Direction::Left if amount < 32 => Value {
                high: self.emit(Code::FunnelLeft, &funnel),
                low: self.with_number(Code::ShiftLeft, value.low, amount),
            },
            Direction::Left => Value {
                high: self.with_number(Code::ShiftLeft, value.low, amount - 32),
                low: self.number(0),
            },
            Direction::Right => Value {
                low: if amount < 32 {
                    self.emit(Code::FunnelRight, &funnel)
                } else {
                    self.with_number(right, value.high, amount - 32)
                },
                high: self.with_number(right, value.high, amount),
            },
        }
    }

    /// Replaces `length` bits of `base`, from bit `position` on, with the low bits of `field`.
    pub(super) fn insert(
        &mut self,
        field: Value,
        base: Value,
        position: u32,
        length: u32,
        kind: Type,
    ) -> Value {
        let mask = ((1u128 << length.min(64)) - 1) << position.min(64);
        let mask = self.number64(mask as u64);
        let field = self.shift_by_number(Direction::Left, field, position, kind);
        self.wordwise(Code::Select, [field, base, mask], kind)
    }

    /// Packs elements of one type into words, the first element lowest.
    pub(super) fn pack(&mut self, elements: &[Operand], kind: Type) -> Lowered<Vec<Register>> {
        let mut words = Vec::new();
        for (index, element) in (0..).zip(elements) {
            let value = self.value(element)?;
            let position = index * u32::from(kind.bits) % 32;
            if kind.is_wide() {
                words.extend([value.low, value.high]);
            } else if position > 0
                && let Some(word) = words.last_mut()
            {
                let base = self.narrow(*word);
                *word = self
                    .insert(value, base, position, kind.bits.into(), Type::U32)
                    .low;
            } else {
                words.push(value.low);
            }
        }
        Ok(words)
    }

    /// Assigns the elements that are packed in `words`, each extended to its register's width.
    pub(super) fn unpack(
        &mut self,
        destinations: &[Operand],
        words: &[Register],
        kind: Type,
    ) -> Lowered<()> {
        let mut values = Vec::new();
        for (index, destination) in destinations.iter().enumerate() {
            let position = index * usize::from(kind.bits);
            let mut value = self.narrow(words[position / 32]);
            if kind.is_wide() {
                value.high = words[position / 32 + 1];
            } else if !position.is_multiple_of(32) {
                value.low = self.with_number(Code::ShiftRight, value.low, position as u32 % 32);
            }
            values.push(self.fit(value, kind, destination)?);
        }
        self.assign_all(destinations, &values)
    }
}

//! Translates loads, stores, asynchronous copies, atomics and address conversions.

use super::modifiers::Modifiers;
use super::names::Symbol;
use super::values::Value;
use super::{Builder, Lowered, exactly};
use crate::counts::Class;
use crate::memory::window;
use crate::program::{
    Access, AccessKind, AsyncCopy, Code, Collective, Exit, Input, Register, Space, Type,
};
use crate::row::ALL_LANES;
use crate::syntax::Operand;

/// The most words that one operation loads or stores for each lane.
const MAX_WORDS: usize = 4;

fn take_space(m: &mut Modifiers) -> Space {
    let space = m.take_with(|word| match word {
        "global" | "const" => Some(Space::Global),
        "shared" | "shared::cta" => Some(Space::Shared),
        "local" => Some(Space::Local),
        "param" | "param::entry" | "param::func" => Some(Space::Parameter),
        _ => None,
    });
    space.unwrap_or(Space::Generic)
}

fn weak_access(kind: AccessKind, space: Space, bytes: u8) -> Code {
    Code::Access(Access {
        kind,
        space,
        bytes,
        is_strong: false,
    })
}

/// The words of a parameter that an access with a constant address covers.
struct ParameterWords {
    words: Vec<Register>,
    /// Position of the accessed bits in the first word.
    bit: u32,
    is_writable: bool,
}

impl Builder<'_> {
    /// Takes the modifiers that loads and stores share, and returns the access and element type.
    fn describe(
        &mut self,
        kind: AccessKind,
        m: &mut Modifiers,
        elements: &[Operand],
    ) -> Lowered<(Access, Type)> {
        let element = m.take_type()?;
        let length = m
            .take_any(&["v2", "v4", "v8"])
            .map_or(1, |word| word.as_bytes()[1] - b'0');
        if elements.len() != usize::from(length) || element == Type::PREDICATE {
            return Err("the operand does not match the type".into());
        }
        let access = Access {
            kind,
            space: take_space(m),
            bytes: element.bits / 8 * length,
            is_strong: self.take_order(m),
        };
        Ok((access, element))
    }

    /// Takes the memory order, and returns whether it makes the access strong.
    fn take_order(&mut self, m: &mut Modifiers) -> bool {
        m.drop_hints();
        let order = m.take_any(&["volatile", "relaxed", "acquire", "release", "acq_rel"]);
        if matches!(order, Some("release" | "acq_rel")) {
            self.push(Code::Fence, &[], &[]);
        }
        order.is_some()
    }

    /// Returns the first three operands of an access: the address, and an offset that includes
    /// `extra`. An address in a state space other than global memory gets that space's window.
    fn address(&mut self, operand: &Operand, space: Space, extra: u64) -> Lowered<[Register; 3]> {
        let Operand::Address { base, offset } = *operand else {
            return Err("expected an address".into());
        };
        let mut offset = offset.wrapping_add(extra);
        let mut space = space;
        let mut address = match base {
            None => self.number64(0),
            Some(name) => match self.address_of(self.symbol(name)?) {
                Some(variable) => {
                    space = variable.space;
                    variable.value
                }
                None => self.value(&Operand::Name(name))?,
            },
        };
        if i32::try_from(offset as i64).is_err() {
            let large_offset = self.number64(std::mem::take(&mut offset));
            address = self.add(address, large_offset, Type::U64);
        }
        if let Some(window) = window(space) {
            address.high = self.number(window);
        }
        Ok([address.low, address.high, self.number(offset as u32)])
    }

    /// Returns the registers behind `[parameter+offset]`, or `None` for any other address.
    fn parameter_words(&mut self, address: &Operand, bytes: u8) -> Lowered<Option<ParameterWords>> {
        let Operand::Address {
            base: Some(name),
            offset,
        } = *address
        else {
            return Ok(None);
        };
        let symbol = self.symbol(name)?;
        let (Symbol::KernelParameter { bytes: size, .. }
        | Symbol::CallParameter { bytes: size, .. }) = symbol
        else {
            return Ok(None);
        };
        // The compiler may load whole words of a parameter whose size is not a multiple of four.
        let end = offset.saturating_add(bytes.into());
        if end > u64::from(size).next_multiple_of(4) || !offset.is_multiple_of(bytes.min(4).into())
        {
            return Err("the access is outside the parameter, or misaligned".into());
        }
        let words = (offset as u32 / 4..(end as u32).div_ceil(4)).map(|word| match symbol {
            Symbol::KernelParameter { offset, .. } => {
                self.input(Input::Parameter(offset / 4 + word))
            }
            Symbol::CallParameter { first, .. } => first + word,
            _ => word,
        });
        Ok(Some(ParameterWords {
            words: words.collect(),
            bit: offset as u32 % 4 * 8,
            is_writable: matches!(symbol, Symbol::CallParameter { .. }),
        }))
    }

    pub(super) fn load(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [d, address] = exactly(operands)?;
        let (access, element) = self.describe(AccessKind::Load, m, d.elements())?;
        if let Some(mut parameter) = self.parameter_words(address, access.bytes)? {
            if parameter.bit != 0 {
                parameter.words[0] =
                    self.with_number(Code::ShiftRight, parameter.words[0], parameter.bit);
            }
            self.unpack(d.elements(), &parameter.words, element)?;
            return Ok(Class::Move);
        }
        let words: Vec<Register> = (0..access.bytes.div_ceil(4))
            .map(|_| self.fresh())
            .collect();
        let bytes = access.bytes.min(4 * MAX_WORDS as u8);
        for (part, words) in (0..).zip(words.chunks(MAX_WORDS)) {
            let address = self.address(address, access.space, part * u64::from(bytes))?;
            self.push(Code::Access(Access { bytes, ..access }), words, &address);
        }
        self.unpack(d.elements(), &words, element)?;
        Ok(Class::Memory)
    }

    pub(super) fn store(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [address, a] = exactly(operands)?;
        let (access, element) = self.describe(AccessKind::Store, m, a.elements())?;
        let mut words = self.pack(a.elements(), element)?;
        if access.space == Space::Parameter {
            let parameter = self
                .parameter_words(address, access.bytes)?
                .filter(|parameter| parameter.is_writable);
            let parameter = parameter.ok_or("only the parameters of a call can be written")?;
            if access.bytes < 4 {
                let field = self.narrow(words[0]);
                let base = self.narrow(parameter.words[0]);
                words[0] = self
                    .insert(
                        field,
                        base,
                        parameter.bit,
                        8 * u32::from(access.bytes),
                        Type::U32,
                    )
                    .low;
            }
            for (target, word) in parameter.words.into_iter().zip(words) {
                self.push(Code::Move, &[target], &[word]);
            }
            return Ok(Class::Move);
        }
        let bytes = access.bytes.min(4 * MAX_WORDS as u8);
        for (part, words) in (0..).zip(words.chunks(MAX_WORDS)) {
            let address = self.address(address, access.space, part * u64::from(bytes))?;
            self.push(
                Code::Access(Access { bytes, ..access }),
                &[],
                &[&address, words].concat(),
            );
        }
        Ok(Class::Memory)
    }

    /// Translates `ldmatrix.x4`: each lane loads the row that it names, and the warp deals them out.
    pub(super) fn load_matrices(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, address] = exactly(operands)?;
        for modifier in ["sync", "aligned", "m8n8", "x4", "b16"] {
            m.require(&[modifier])?;
        }
        m.require(&["shared", "shared::cta"])?;
        if d.elements().len() != MAX_WORDS {
            return Err("a fragment has the wrong size".into());
        }
        let members = self.number(ALL_LANES);
        self.converge(members, false);
        let address = self.address(address, Space::Shared, 0)?;
        let [rows, words] = [(); 2].map(|()| [(); MAX_WORDS].map(|()| self.fresh()));
        let load = weak_access(AccessKind::Load, Space::Shared, 16);
        self.push(load, &rows, &address);
        self.push(Code::Collective(Collective::Fragments), &words, &rows);
        self.unpack(d.elements(), &words, Type::U32)?;
        Ok(Class::Memory)
    }

    /// Translates `cp.async` with its groups and waits.
    pub(super) fn copy_asynchronously(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        m.require(&["async"])?;
        let step = match (m.take_any(&["commit_group", "wait_group"]), operands) {
            (Some("commit_group"), []) => AsyncCopy::Commit,
            (Some("wait_group"), &[Operand::Number(pending)]) => AsyncCopy::Wait(pending as u32),
            (
                None,
                [
                    to,
                    from,
                    Operand::Number(bytes @ (4 | 8 | 16)),
                    source_size @ ..,
                ],
            ) => {
                if m.require(&["ca", "cg"])? == "cg" && *bytes != 16 {
                    return Err("`.cg` copies 16 bytes".into());
                }
                m.require(&["shared", "shared::cta"])?;
                m.require(&["global"])?;
                m.drop_hints();
                let bytes = *bytes as u8;
                let words = self.load_source(from, bytes, source_size)?;
                let to = self.address(to, Space::Shared, 0)?;
                let store = weak_access(AccessKind::Store, Space::Shared, bytes);
                self.push(store, &[], &[&to, &words[..]].concat());
                self.push(Code::AsyncCopy(AsyncCopy::Start(bytes)), &[], &to);
                return Ok(Class::Memory);
            }
            _ => return Err("wrong operands".into()),
        };
        self.push(Code::AsyncCopy(step), &[], &[]);
        Ok(Class::Control)
    }

    /// Loads the source of `cp.async`. A source size of 0 gives zeros, and a partial one traps.
    fn load_source(
        &mut self,
        from: &Operand,
        bytes: u8,
        size: &[Operand],
    ) -> Lowered<Vec<Register>> {
        let size = match size {
            [] => self.number(bytes.into()),
            [Operand::Name(name)]
                if let Symbol::Register { low, kind } = self.symbol(name)?
                    && kind.bits == 32 =>
            {
                low
            }
            [number @ Operand::Number(_)] => self.word(number)?,
            _ => return Err("the source size must be a word".into()),
        };
        let zero = self.number(0);
        let words: Vec<Register> = (0..bytes / 4)
            .map(|_| self.emit(Code::Move, &[zero]))
            .collect();
        let [not_empty, partial, whole, done] = [(); 4].map(|()| self.new_block());
        for (value, taken, otherwise) in [(0, done, not_empty), (bytes, whole, partial)] {
            let exit = Exit::Branch {
                condition: self.with_number(Code::Equal, size, value.into()),
                taken,
                otherwise,
            };
            self.end_block(exit, otherwise);
        }
        self.end_block(Exit::Trap, whole);
        let from = self.address(from, Space::Global, 0)?;
        let load = weak_access(AccessKind::Load, Space::Global, bytes);
        self.push(load, &words, &from);
        self.push(Code::AsyncCopy(AsyncCopy::Loaded), &[], &[]);
        self.end_block(Exit::Jump(done), done);
        Ok(words)
    }

    pub(super) fn atomic(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let (d, address, data) = match (name, operands) {
            ("atom", [d, address, data @ ..]) => (d, address, data),
            ("red", [address, data @ ..]) => (&Operand::Name("_"), address, data),
            _ => return Err("wrong number of operands".into()),
        };
        if !(1..=2).contains(&data.len()) {
            return Err("wrong number of operands".into());
        }
        let element = m.take_type()?;
        self.take_order(m);
        let access = Access {
            kind: AccessKind::Atomic {
                combine: m.take_combine()?,
                is_signed: element.is_signed,
            },
            space: take_space(m),
            bytes: element.bits.div_ceil(8),
            is_strong: true,
        };
        let mut reads = self.address(address, access.space, 0)?.to_vec();
        reads.extend(self.pack(data, Type::U64)?);
        let old = self.emit_pair(Code::Access(access), &reads);
        self.assign(d, old)?;
        Ok(Class::Memory)
    }

    pub(super) fn fence(&mut self, m: &mut Modifiers) -> Class {
        m.drop_hints();
        m.take_any(&["sc", "acq_rel", "acquire", "release"]);
        self.push(Code::Fence, &[], &[]);
        Class::Control
    }

    /// Translates `cvta` and `isspacep`. The high word of a generic address names its state space.
    pub(super) fn convert_address(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a] = exactly(operands)?;
        let space = take_space(m);
        let a = self.value(a)?;
        if name == "isspacep" {
            let result = match window(space) {
                Some(window) => self.with_number(Code::Equal, a.high, window),
                None => self.with_number(Code::AtLeast, a.high, crate::memory::FIRST_GLOBAL_WINDOW),
            };
            self.assign_word(d, result)?;
            return Ok(Class::Arithmetic);
        }
        m.require(&["u64"])?;
        let high = match (window(space), m.take("to")) {
            (None, _) => a.high,
            (Some(_), true) => self.number(0),
            (Some(window), false) => self.number(window),
        };
        self.assign(d, Value { low: a.low, high })?;
        Ok(Class::Move)
    }
}

//! Declares names in nested scopes, and resolves operands to registers.

use super::values::Value;
use super::{Builder, Lowered, Rejection};
use crate::program::{Code, Input, Register, Space, Type};
use crate::syntax::{Declaration, Function, Operand, Storage};
use std::collections::BTreeMap;

pub(super) type Scope<'a> = BTreeMap<&'a str, Symbol<'a>>;

#[derive(Clone, Copy)]
pub(super) enum Symbol<'a> {
    /// A register. If it has 64 bits, its high word is the next virtual register.
    Register {
        low: Register,
        kind: Type,
    },
    /// The registers whose names are this name followed by a number below `count`.
    Numbered {
        first: Register,
        count: u32,
        kind: Type,
    },
    /// A variable in memory. A global variable has the index given here.
    Variable {
        declaration: &'a Declaration<'a>,
        index: usize,
    },
    KernelParameter {
        offset: u32,
        bytes: u32,
    },
    /// An argument or result of a call, which is held in consecutive registers.
    CallParameter {
        first: Register,
        bytes: u32,
    },
    Label(usize),
    BranchTargets(&'a [Operand<'a>]),
}

/// The address of a variable in its own state space.
pub(super) struct VariableAddress {
    pub(super) space: Space,
    pub(super) value: Value,
}

impl<'a> Builder<'a> {
    pub(super) fn define(&mut self, name: &'a str, symbol: Symbol<'a>) {
        if let Some(scope) = self.scopes.last_mut() {
            scope.insert(name, symbol);
        }
    }

    pub(super) fn declare_module_and_parameters(&mut self, kernel: &'a Function<'a>) {
        self.scopes.push(Scope::new());
        let mut index = 0;
        for declaration in &self.unit.variables {
            self.define(declaration.name, Symbol::Variable { declaration, index });
            index += usize::from(declaration.storage == Storage::Global);
        }
        let mut end = 0u32;
        for parameter in &kernel.parameters {
            let offset = end.next_multiple_of(parameter.alignment.max(4));
            let bytes = parameter.bytes();
            end = offset + bytes;
            self.draft.parameters.push(offset as usize..end as usize);
            self.define(parameter.name, Symbol::KernelParameter { offset, bytes });
        }
    }

    pub(super) fn declare(&mut self, declaration: &'a Declaration<'a>) {
        let first = self.draft.register_count;
        let kind = declaration.element;
        let symbol = match (declaration.storage, declaration.register_count) {
            (Storage::Register, None) => {
                self.draft.register_count += 2;
                Symbol::Register { low: first, kind }
            }
            (Storage::Register, Some(count)) => {
                self.draft.register_count += 2 * count;
                Symbol::Numbered { first, count, kind }
            }
            (Storage::Parameter, _) => {
                let bytes = declaration.bytes();
                self.draft.register_count += bytes.div_ceil(4);
                Symbol::CallParameter { first, bytes }
            }
            (Storage::Global, _) => return,
            _ => Symbol::Variable {
                declaration,
                index: 0,
            },
        };
        self.define(declaration.name, symbol);
    }

    pub(super) fn symbol(&self, name: &str) -> Lowered<Symbol<'a>> {
        let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let number = name[prefix.len()..].parse::<u32>().ok();
        for scope in self.scopes.iter().rev() {
            if let (Some(&Symbol::Numbered { first, count, kind }), Some(number)) =
                (scope.get(prefix), number)
                && number < count
            {
                return Ok(Symbol::Register {
                    low: first + 2 * number,
                    kind,
                });
            }
            if let Some(&symbol) = scope.get(name) {
                return Ok(symbol);
            }
        }
        Err(Rejection::Here(format!("unknown name `{name}`")))
    }

    pub(super) fn label(&self, operand: &Operand) -> Lowered<usize> {
        match operand {
            Operand::Name(name) if let Symbol::Label(block) = self.symbol(name)? => Ok(block),
            _ => Err("expected a label".into()),
        }
    }

    /// Returns the address of a variable or kernel parameter, or `None` for any other symbol.
    pub(super) fn address_of(&mut self, symbol: Symbol<'a>) -> Option<VariableAddress> {
        let (declaration, index) = match symbol {
            Symbol::Variable { declaration, index } => (declaration, index),
            Symbol::KernelParameter { offset, .. } => {
                return Some(VariableAddress {
                    space: Space::Parameter,
                    value: self.number64(offset.into()),
                });
            }
            _ => return None,
        };
        let mut value = self.number64(0);
        let (space, used) = match declaration.storage {
            Storage::Global => {
                value.high = self.input(Input::Variable(index));
                return Some(VariableAddress {
                    space: Space::Global,
                    value,
                });
            }
            Storage::DynamicShared => {
                value.low = self.input(Input::DynamicSharedStart);
                return Some(VariableAddress {
                    space: Space::Shared,
                    value,
                });
            }
            Storage::Shared => (Space::Shared, &mut self.draft.static_shared_bytes),
            Storage::Local => (Space::Local, &mut self.draft.local_bytes),
            Storage::Register | Storage::Parameter => return None,
        };
        let key = (declaration.ptx_line, declaration.name);
        let offset = *self.offsets.entry(key).or_insert_with(|| {
            let offset = used.next_multiple_of(declaration.alignment.max(1));
            *used = offset + declaration.bytes();
            offset
        });
        value.low = self.number(offset);
        Some(VariableAddress { space, value })
    }

    /// Returns a special register. Grids and blocks have one dimension.
    fn special(&mut self, name: &str) -> Option<Register> {
        Some(match name {
            "%tid.x" => self.input(Input::Thread),
            "%ntid.x" => self.input(Input::BlockSize),
            "%ctaid.x" => self.input(Input::Block),
            "%nctaid.x" => self.input(Input::GridSize),
            "%laneid" => self.input(Input::Lane),
            "%dynamic_smem_size" => self.input(Input::DynamicSharedBytes),
            "%tid.y" | "%tid.z" | "%ctaid.y" | "%ctaid.z" => self.number(0),
            "%ntid.y" | "%ntid.z" | "%nctaid.y" | "%nctaid.z" => self.number(1),
            "WARP_SZ" => self.number(32),
            "%warpid" => {
                let thread = self.input(Input::Thread);
                self.with_number(Code::ShiftRight, thread, 5)
            }
            _ => {
                let (pattern, is_inverted) = match name.strip_prefix("%lanemask_")? {
                    "eq" => (1, false),
                    "ge" => (!0, false),
                    "gt" => (!1, false),
                    "lt" => (!0, true),
                    "le" => (!1, true),
                    _ => return None,
                };
                let operands = [self.number(pattern), self.input(Input::Lane)];
                let mask = self.emit(Code::ShiftLeft, &operands);
                if is_inverted { self.not(mask) } else { mask }
            }
        })
    }

    /// Returns the registers that hold an operand.
    pub(super) fn value(&mut self, operand: &Operand) -> Lowered<Value> {
        match *operand {
            Operand::Number(number) => Ok(self.number64(number)),
            Operand::Address {
                base: Some(name),
                offset,
            } => {
                let base = self.value(&Operand::Name(name))?;
                let offset = self.number64(offset);
                Ok(self.add(base, offset, Type::U64))
            }
            Operand::Name(name) => match self.symbol(name) {
                Ok(Symbol::Register { low, kind }) if kind.is_wide() => {
                    Ok(Value { low, high: low + 1 })
                }
                Ok(Symbol::Register { low, .. }) => Ok(self.narrow(low)),
                Ok(symbol) => match self.address_of(symbol) {
                    Some(address) => Ok(address.value),
                    None => Err(Rejection::Here(format!("`{name}` has no address"))),
                },
                Err(unknown) => {
                    let low = self.special(name).ok_or(unknown)?;
                    Ok(self.narrow(low))
                }
            },
            _ => Err("expected a register or a number".into()),
        }
    }

    /// Returns the low word of an operand.
    pub(super) fn word(&mut self, operand: &Operand) -> Lowered<Register> {
        Ok(self.value(operand)?.low)
    }

    pub(super) fn predicate(&mut self, operand: &Operand) -> Lowered<Register> {
        match *operand {
            Operand::Number(number) => Ok(self.number(if number == 0 { 0 } else { !0 })),
            Operand::Not(name) => {
                let predicate = self.word(&Operand::Name(name))?;
                Ok(self.not(predicate))
            }
            _ => self.word(operand),
        }
    }

    /// Returns an operand of the given type, which may be a predicate.
    pub(super) fn typed(&mut self, operand: &Operand, kind: Type) -> Lowered<Value> {
        if kind == Type::PREDICATE {
            let predicate = self.predicate(operand)?;
            Ok(self.narrow(predicate))
        } else {
            self.value(operand)
        }
    }

    /// Returns the words of a destination register. The sink `_` has none.
    pub(super) fn destination(&self, operand: &Operand) -> Lowered<std::ops::Range<Register>> {
        match operand {
            Operand::Name("_") => Ok(0..0),
            Operand::Name(name) if let Symbol::Register { low, kind } = self.symbol(name)? => {
                Ok(low..low + 1 + u32::from(kind.is_wide()))
            }
            _ => Err("expected a register as the destination".into()),
        }
    }
}

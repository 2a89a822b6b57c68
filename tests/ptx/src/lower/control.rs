//! Translates branches, calls, barriers, and the instructions that a warp executes together.

use super::modifiers::Modifiers;
use super::names::{Scope, Symbol};
use super::{Builder, Frame, Lowered, Rejection, exactly};
use crate::counts::Class;
use crate::program::{Code, Collective, Exit, Input, Register, Shuffle, Signs, Type};
use crate::row::ALL_LANES;
use crate::syntax::Operand;

impl<'a> Builder<'a> {
    pub(super) fn branch(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        m.take("uni");
        let exit = match (name, operands) {
            ("bra", [label]) => Exit::Jump(self.label(label)?),
            ("brx", [index, Operand::Name(table)])
                if let Symbol::BranchTargets(labels) = self.symbol(table)? =>
            {
                m.require(&["idx"])?;
                let targets = labels
                    .iter()
                    .map(|label| self.label(label))
                    .collect::<Lowered<_>>()?;
                Exit::Table {
                    index: self.word(index)?,
                    targets,
                }
            }
            ("ret", []) => self
                .frames
                .last()
                .map_or(Exit::Return, |frame| Exit::Jump(frame.return_block)),
            ("exit", []) => Exit::Return,
            ("trap", []) => Exit::Trap,
            _ => return Err("wrong operands".into()),
        };
        let unreachable = self.new_block();
        self.end_block(exit, unreachable);
        Ok(Class::Control)
    }

    /// Inlines a call. The callee's parameters become other names for the caller's arguments.
    pub(super) fn call(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        m.take("uni");
        let (results, rest) = match operands {
            [Operand::List(results), rest @ ..] => (&results[..], rest),
            _ => (&[][..], operands),
        };
        let (name, arguments) = match rest {
            [Operand::Name(name)] => (name, &[][..]),
            [Operand::Name(name), Operand::List(arguments)] => (name, &arguments[..]),
            _ => return Err("indirect calls are not supported".into()),
        };
        let callee = self.unit.functions.get(*name);
        let callee = callee.ok_or_else(|| Rejection::Here(format!("`{name}` is not defined")))?;
        if self
            .frames
            .iter()
            .any(|frame| frame.function == callee.name)
        {
            return Err("recursion is not supported".into());
        }
        if results.len() != callee.results.len() || arguments.len() != callee.parameters.len() {
            return Err("wrong number of arguments".into());
        }
        let mut aliases = Scope::new();
        for (formal, actual) in callee
            .results
            .iter()
            .chain(&callee.parameters)
            .zip(results.iter().chain(arguments))
        {
            let Operand::Name(actual) = actual else {
                return Err("arguments must be named".into());
            };
            aliases.insert(formal.name, self.symbol(actual)?);
        }
        let return_block = self.new_block();
        let caller_scopes = self.scopes.split_off(1);
        self.scopes.push(aliases);
        self.frames.push(Frame {
            function: callee.name,
            return_block,
        });
        self.scope(&callee.body).map_err(Rejection::InCallee)?;
        self.frames.pop();
        self.scopes.truncate(1);
        self.scopes.extend(caller_scopes);
        self.end_block(Exit::Jump(return_block), return_block);
        Ok(Class::Control)
    }

    /// Makes the lanes in `members` wait for each other before the next operation.
    pub(super) fn converge(&mut self, members: Register, may_have_exited: bool) {
        let next = self.new_block();
        self.end_block(
            Exit::Converge {
                members,
                may_have_exited,
                next,
            },
            next,
        );
    }

    /// Takes `.sync` and waits for the member mask, which it returns.
    fn synchronise(&mut self, m: &mut Modifiers, members: &Operand) -> Lowered<Register> {
        m.require(&["sync"])?;
        let members = self.word(members)?;
        self.converge(members, false);
        Ok(members)
    }

    pub(super) fn barrier(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        m.take("cta");
        let is_aligned = m.take("aligned") || name == "bar";
        let is_warp_barrier = m.take("warp");
        let (d, predicate) = match (m.require(&["sync", "red"])?, operands) {
            ("sync", [members]) if is_warp_barrier => {
                let members = self.word(members)?;
                self.converge(members, true);
                return Ok(Class::Control);
            }
            ("sync", [_]) => (None, self.number(0)),
            ("red", [d, _, predicate]) => (Some(d), self.predicate(predicate)?),
            _ => return Err("only barriers for the whole block are supported".into()),
        };
        let next = self.new_block();
        self.end_block(
            Exit::Barrier {
                predicate,
                is_aligned,
                next,
            },
            next,
        );
        if let Some(d) = d {
            m.take_type()?;
            let count = self.emit(Code::BarrierCount, &[]);
            let threads = self.input(Input::BlockSize);
            let result = match m.require(&["popc", "and", "or"])? {
                "popc" => count,
                "and" => self.emit(Code::Equal, &[count, threads]),
                _ => self.with_number(Code::NotEqual, count, 0),
            };
            self.assign_word(d, result)?;
        }
        Ok(Class::Control)
    }

    pub(super) fn shuffle(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [d, a, b, c, members] = exactly(operands)?;
        m.require(&["b32"])?;
        let mode = match m.require(&["up", "down", "bfly", "idx"])? {
            "up" => Shuffle::Up,
            "down" => Shuffle::Down,
            "bfly" => Shuffle::Butterfly,
            _ => Shuffle::Index,
        };
        self.synchronise(m, members)?;
        let words = [self.word(a)?, self.word(b)?, self.word(c)?];
        let results = self.emit_pair(Code::Collective(Collective::Shuffle(mode)), &words);
        let values = [self.narrow(results.low), self.narrow(results.high)];
        self.assign_all(d.elements(), &values)?;
        Ok(Class::Warp)
    }

    pub(super) fn vote(&mut self, m: &mut Modifiers, operands: &[Operand]) -> Lowered<Class> {
        let [d, a, members] = exactly(operands)?;
        m.take_type()?;
        let members = self.synchronise(m, members)?;
        let predicate = self.predicate(a)?;
        let ballot = self.emit(Code::Collective(Collective::Ballot), &[predicate, members]);
        let result = match m.require(&["ballot", "any", "all", "uni"])? {
            "ballot" => ballot,
            "any" => self.with_number(Code::NotEqual, ballot, 0),
            "all" => self.emit(Code::Equal, &[ballot, members]),
            _ => {
                let agreeing = self.emit(Code::And, &[members, predicate]);
                self.emit(Code::Equal, &[ballot, agreeing])
            }
        };
        self.assign_word(d, result)?;
        Ok(Class::Warp)
    }

    /// Translates `activemask`, `redux` and `match`.
    pub(super) fn across_lanes(
        &mut self,
        name: &str,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let kind = m.take_type()?;
        if name == "activemask" {
            let [d] = exactly(operands)?;
            let mask = self.emit(Code::Collective(Collective::ActiveMask), &[]);
            self.assign_word(d, mask)?;
            return Ok(Class::Warp);
        }
        let [d, a, members] = exactly(operands)?;
        let members = self.synchronise(m, members)?;
        let a = self.value(a)?;
        if name == "redux" {
            let result = self.emit(
                Code::Collective(Collective::Reduce(m.take_combine()?, kind)),
                &[a.low, members],
            );
            self.assign_word(d, result)?;
            return Ok(Class::Warp);
        }
        let a = self.widen(a, kind);
        let mut equal_lanes = self.emit(
            Code::Collective(Collective::Match),
            &[a.low, a.high, members],
        );
        let all_are_equal = self.emit(Code::Equal, &[equal_lanes, members]);
        if m.require(&["any", "all"])? == "all" {
            equal_lanes = self.emit(Code::And, &[members, all_are_equal]);
        }
        let values = [self.narrow(equal_lanes), self.narrow(all_are_equal)];
        self.assign_all(d.elements(), &values)?;
        Ok(Class::Warp)
    }

    pub(super) fn matrix_product(
        &mut self,
        m: &mut Modifiers,
        operands: &[Operand],
    ) -> Lowered<Class> {
        let [d, a, b, c] = exactly(operands)?;
        for modifier in ["sync", "aligned", "m16n8k32", "row", "col", "s32", "s32"] {
            m.require(&[modifier])?;
        }
        let signs = Signs {
            left: m.require(&["s8", "u8"])? == "s8",
            right: m.require(&["s8", "u8"])? == "s8",
        };
        if [d, a, b, c].map(|fragment| fragment.elements().len()) != [4, 4, 2, 4] {
            return Err("a fragment has the wrong size".into());
        }
        let members = self.number(ALL_LANES);
        self.converge(members, false);
        let mut reads = Vec::new();
        for fragment in [a, b, c] {
            reads.extend(self.pack(fragment.elements(), Type::U32)?);
        }
        let sums = [(); 4].map(|()| self.fresh());
        self.push(
            Code::Collective(Collective::MatrixProduct(signs)),
            &sums,
            &reads,
        );
        self.unpack(d.elements(), &sums, Type::U32)?;
        Ok(Class::Tensor)
    }
}

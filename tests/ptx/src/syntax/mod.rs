//! The syntax tree of a PTX module.

mod parser;
mod tokens;

use crate::program::{SourceLine, Type};
pub(crate) use parser::parse;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Unit<'a> {
    pub(crate) variables: Vec<Declaration<'a>>,
    pub(crate) functions: BTreeMap<&'a str, Function<'a>>,
}

pub(crate) struct Function<'a> {
    pub(crate) name: &'a str,
    pub(crate) ptx_line: u32,
    pub(crate) is_kernel: bool,
    pub(crate) results: Vec<Declaration<'a>>,
    pub(crate) parameters: Vec<Declaration<'a>>,
    /// The limit on threads per block that `__launch_bounds__` sets.
    pub(crate) max_threads: Option<u32>,
    pub(crate) body: Vec<Statement<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    Register,
    /// Global or constant memory.
    Global,
    Shared,
    DynamicShared,
    Local,
    Parameter,
}

pub(crate) struct Declaration<'a> {
    pub(crate) name: &'a str,
    pub(crate) ptx_line: u32,
    pub(crate) storage: Storage,
    pub(crate) element: Type,
    pub(crate) alignment: u32,
    /// Number of array elements; 1 for a scalar.
    pub(crate) length: u32,
    /// The `n` of `%r<n>`, which declares the registers `%r0` to `%r(n-1)`.
    pub(crate) register_count: Option<u32>,
    pub(crate) initialiser: Vec<Operand<'a>>,
}

impl Declaration<'_> {
    pub(crate) fn bytes(&self) -> u32 {
        self.element.bytes() * self.length
    }
}

pub(crate) enum Statement<'a> {
    Declaration(Declaration<'a>),
    Label(&'a str),
    /// The labels among which `brx.idx` chooses.
    BranchTargets {
        name: &'a str,
        labels: Vec<Operand<'a>>,
    },
    Instruction(Instruction<'a>),
    Scope(Vec<Statement<'a>>),
}

pub(crate) struct Instruction<'a> {
    pub(crate) ptx_line: u32,
    pub(crate) source: SourceLine,
    pub(crate) guard: Option<Operand<'a>>,
    /// The name with all its modifiers, such as `ld.global.u32`.
    pub(crate) opcode: &'a str,
    pub(crate) operands: Vec<Operand<'a>>,
}

pub(crate) enum Operand<'a> {
    Name(&'a str),
    /// A negated predicate.
    Not(&'a str),
    Number(u64),
    /// `[base+offset]`, or a variable's address with an offset.
    Address {
        base: Option<&'a str>,
        offset: u64,
    },
    /// A vector, the arguments of a call, or two results separated by `|`.
    List(Vec<Operand<'a>>),
}

impl Operand<'_> {
    /// Returns the elements of a list, or the operand itself.
    pub(crate) fn elements(&self) -> &[Self] {
        match self {
            Self::List(elements) => elements,
            single => std::slice::from_ref(single),
        }
    }
}

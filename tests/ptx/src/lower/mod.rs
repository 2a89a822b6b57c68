//! Translates a kernel's syntax tree into basic blocks of operations on virtual registers. Calls
//! are inlined.

mod arithmetic;
mod bits;
mod control;
mod memory;
mod modifiers;
mod names;
mod values;

use crate::counts::{Class, ClassCounts};
use crate::error::ParseError;
use crate::program::{Code, Exit, Input, Register, SourceLine};
use crate::syntax::{Function, Instruction, Operand, Statement, Unit};
use modifiers::Modifiers;
use names::{Scope, Symbol};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// An operation on virtual registers.
pub(crate) struct Step {
    pub(crate) code: Code,
    pub(crate) writes: Vec<Register>,
    pub(crate) reads: Vec<Register>,
    pub(crate) line: SourceLine,
}

pub(crate) struct DraftBlock {
    pub(crate) steps: Vec<Step>,
    pub(crate) exit: Exit,
    pub(crate) exit_line: SourceLine,
    pub(crate) instructions: ClassCounts,
}

/// A kernel before its blocks are ordered and its registers have slots.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) blocks: Vec<DraftBlock>,
    pub(crate) register_count: u32,
    pub(crate) inputs: BTreeMap<Input, Register>,
    pub(crate) parameters: Vec<Range<usize>>,
    pub(crate) static_shared_bytes: u32,
    pub(crate) local_bytes: u32,
}

/// Why an instruction cannot be translated.
enum Rejection {
    /// The reason, for the instruction that is being translated.
    Here(String),
    /// An error inside a function that the instruction calls.
    InCallee(ParseError),
}

impl From<&str> for Rejection {
    fn from(reason: &str) -> Self {
        Self::Here(reason.to_owned())
    }
}

type Lowered<T> = Result<T, Rejection>;

/// A call that is being inlined.
struct Frame<'a> {
    function: &'a str,
    return_block: usize,
}

struct Builder<'a> {
    unit: &'a Unit<'a>,
    draft: Draft,
    /// The block to which steps are added.
    current: usize,
    /// Index in that block of the first step of the current instruction.
    first_step: usize,
    line: SourceLine,
    scopes: Vec<Scope<'a>>,
    frames: Vec<Frame<'a>>,
    /// The offset of each variable in shared or local memory, by its line and name. All inlined
    /// copies of a function use the same memory.
    offsets: BTreeMap<(u32, &'a str), u32>,
    /// The carry flag of `add.cc` and its relatives.
    carry: Register,
    /// The results of `mul.wide` that no addition has used yet.
    wide_products: BTreeSet<Register>,
}

pub(crate) fn kernel<'a>(
    unit: &'a Unit<'a>,
    function: &'a Function<'a>,
) -> Result<Draft, ParseError> {
    let mut builder = Builder {
        unit,
        draft: Draft::default(),
        current: 0,
        first_step: 0,
        line: SourceLine::default(),
        scopes: Vec::new(),
        frames: Vec::new(),
        offsets: BTreeMap::new(),
        carry: 0,
        wide_products: BTreeSet::new(),
    };
    builder.carry = builder.fresh();
    builder.new_block();
    builder.declare_module_and_parameters(function);
    builder.scope(&function.body)?;
    Ok(builder.draft)
}

/// Returns the operands of an instruction that takes exactly `N`.
fn exactly<'a, const N: usize>(operands: &'a [Operand<'a>]) -> Lowered<&'a [Operand<'a>; N]> {
    operands
        .try_into()
        .map_err(|_| "wrong number of operands".into())
}

impl<'a> Builder<'a> {
    /// Adds a block that ends the thread, until it is given another exit.
    fn new_block(&mut self) -> usize {
        self.draft.blocks.push(DraftBlock {
            steps: Vec::new(),
            exit: Exit::Return,
            exit_line: self.line,
            instructions: ClassCounts::default(),
        });
        self.draft.blocks.len() - 1
    }

    /// Ends the current block with `exit`, and goes on in the block `next`.
    fn end_block(&mut self, exit: Exit, next: usize) {
        let block = &mut self.draft.blocks[self.current];
        block.exit = exit;
        block.exit_line = self.line;
        self.current = next;
        self.first_step = 0;
    }

    fn scope(&mut self, statements: &'a [Statement<'a>]) -> Result<(), ParseError> {
        self.scopes.push(Scope::new());
        // A branch may precede its label.
        for statement in statements {
            match statement {
                Statement::Label(name) => {
                    let block = self.new_block();
                    self.define(name, Symbol::Label(block));
                }
                Statement::BranchTargets { name, labels } => {
                    self.define(name, Symbol::BranchTargets(labels))
                }
                _ => {}
            }
        }
        for statement in statements {
            match statement {
                Statement::Declaration(declaration) => self.declare(declaration),
                Statement::Label(name) => {
                    if let Ok(Symbol::Label(block)) = self.symbol(name) {
                        self.end_block(Exit::Jump(block), block);
                    }
                }
                Statement::BranchTargets { .. } => {}
                Statement::Scope(inner) => self.scope(inner)?,
                Statement::Instruction(instruction) => {
                    self.guarded(instruction)
                        .map_err(|rejection| match rejection {
                            Rejection::Here(reason) => ParseError {
                                line: instruction.ptx_line,
                                reason: format!("`{}`: {reason}", instruction.opcode),
                            },
                            Rejection::InCallee(error) => error,
                        })?;
                }
            }
        }
        self.scopes.pop();
        Ok(())
    }

    /// Translates an instruction. A guard becomes a branch around it.
    fn guarded(&mut self, instruction: &'a Instruction<'a>) -> Lowered<()> {
        self.line = instruction.source;
        let counted_block = self.current;
        self.first_step = self.draft.blocks[self.current].steps.len();
        let class = if let Some(guard) = &instruction.guard {
            let condition = self.predicate(guard)?;
            let otherwise = self.new_block();
            if let ("bra" | "bra.uni", [label]) = (instruction.opcode, &instruction.operands[..]) {
                let taken = self.label(label)?;
                self.end_block(
                    Exit::Branch {
                        condition,
                        taken,
                        otherwise,
                    },
                    otherwise,
                );
                Class::Control
            } else {
                let taken = self.new_block();
                self.end_block(
                    Exit::Branch {
                        condition,
                        taken,
                        otherwise,
                    },
                    taken,
                );
                let class = self.instruction(instruction)?;
                self.end_block(Exit::Jump(otherwise), otherwise);
                class
            }
        } else {
            self.instruction(instruction)?
        };
        // Lanes execute a warp-wide instruction together, after the block in which they wait.
        let is_collective =
            matches!(class, Class::Warp | Class::Tensor) && instruction.guard.is_none();
        let block = if is_collective {
            self.current
        } else {
            counted_block
        };
        self.draft.blocks[block].instructions[class] += 1;
        Ok(())
    }

    fn instruction(&mut self, instruction: &'a Instruction<'a>) -> Lowered<Class> {
        let (name, mut modifiers) = Modifiers::split(instruction.opcode);
        let m = &mut modifiers;
        let operands = &instruction.operands[..];
        let class = match name {
            "add" | "sub" | "addc" | "subc" => self.add_or_subtract(name, m, operands),
            "mul" | "mad" | "madc" | "mul24" | "mad24" => self.multiply(name, m, operands),
            "div" | "rem" => self.divide(name, m, operands),
            "neg" | "abs" => self.negate(name, m, operands),
            "min" | "max" => self.min_or_max(name, m, operands),
            "sad" => self.absolute_difference(m, operands),
            "dp4a" | "dp2a" => self.dot_product(name, m, operands),
            "setp" | "set" => self.comparison(name, m, operands),
            "selp" | "slct" => self.selection(name, m, operands),
            "cvt" => self.convert(m, operands),
            "and" | "or" | "xor" => self.logic(name, m, operands),
            "not" | "cnot" => self.complement(name, m, operands),
            "lop3" => self.lookup_logic(m, operands),
            "shl" | "shr" => self.shift(name, m, operands),
            "shf" => self.funnel_shift(m, operands),
            "prmt" => self.permute(m, operands),
            "bfe" => self.extract_field(m, operands),
            "bfi" => self.insert_field(m, operands),
            "bmsk" | "szext" => self.mask_or_extend(name, m, operands),
            "brev" | "clz" | "popc" | "bfind" => self.scan_bits(name, m, operands),
            "mov" => self.copy(m, operands),
            "cvta" | "isspacep" => self.convert_address(name, m, operands),
            "ld" | "ldu" => self.load(m, operands),
            "st" => self.store(m, operands),
            "ldmatrix" => self.load_matrices(m, operands),
            "cp" => self.copy_asynchronously(m, operands),
            "atom" | "red" => self.atomic(name, m, operands),
            "membar" | "fence" => Ok(self.fence(m)),
            "bra" | "brx" | "ret" | "exit" | "trap" => self.branch(name, m, operands),
            "call" => self.call(m, operands),
            "bar" | "barrier" => self.barrier(name, m, operands),
            "shfl" => self.shuffle(m, operands),
            "vote" => self.vote(m, operands),
            "redux" | "match" | "activemask" => self.across_lanes(name, m, operands),
            "mma" => self.matrix_product(m, operands),
            _ => Err("unsupported instruction".into()),
        }?;
        modifiers.finish()?;
        Ok(class)
    }
}

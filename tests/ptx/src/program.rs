//! The decoded form of a kernel: basic blocks of operations on rows.

use crate::counts::ClassCounts;
use std::ops::Range;
use std::sync::Arc;

/// A register of 32 bits. It is a virtual register until `layout` assigns slots.
pub(crate) type Register = u32;

/// An integer type. A predicate has one bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Type {
    pub(crate) bits: u8,
    pub(crate) is_signed: bool,
}

impl Type {
    pub(crate) const PREDICATE: Self = Self::unsigned(1);
    pub(crate) const U32: Self = Self::unsigned(32);
    pub(crate) const U64: Self = Self::unsigned(64);

    pub(crate) const fn unsigned(bits: u8) -> Self {
        Self {
            bits,
            is_signed: false,
        }
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        if name == "pred" {
            return Some(Self::PREDICATE);
        }
        let bits = name.strip_prefix(['b', 'u', 's'])?.parse().ok()?;
        matches!(bits, 8 | 16 | 32 | 64).then_some(Self {
            bits,
            is_signed: name.starts_with('s'),
        })
    }

    pub(crate) fn with_bits(self, bits: u8) -> Self {
        Self { bits, ..self }
    }

    pub(crate) fn is_wide(self) -> bool {
        self.bits == 64
    }

    pub(crate) fn bytes(self) -> u32 {
        u32::from(self.bits / 8)
    }

    /// Returns the number that the low bits of `raw` represent in this type.
    #[inline(always)]
    pub(crate) fn value(self, raw: u64) -> i128 {
        let unused = 64 - u32::from(self.bits);
        if self.is_signed {
            i128::from((raw << unused) as i64 >> unused)
        } else {
            i128::from(raw << unused >> unused)
        }
    }
}

/// An operation that is too rare to be vectorised.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Function {
    Divide,
    Remainder,
    MultiplyHigh,
    AddSaturating,
    SubtractSaturating,
    /// Clamps a number to the range of the given type.
    Saturate(Type),
    ExtractField,
    InsertField,
    Reverse,
    LeadingZeros,
    CountOnes,
    FindHighest,
    /// Like `FindHighest`, but gives the left shift that moves the bit to the top.
    FindShift,
}

/// How an atomic or a reduction over a warp combines values.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Combine {
    Add,
    Min,
    Max,
    And,
    Or,
    Xor,
    Exchange,
    CompareAndSwap,
    Increment,
    Decrement,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Generic,
    /// Global or constant memory.
    Global,
    Shared,
    Local,
    Parameter,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum AccessKind {
    Load,
    Store,
    Atomic { combine: Combine, is_signed: bool },
}

/// A memory access. It reads the address's two words, a constant offset, and then any data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    pub(crate) kind: AccessKind,
    pub(crate) space: Space,
    /// Bytes for each lane: 1, 2, 4, 8 or 16.
    pub(crate) bytes: u8,
    /// Whether the access is atomic or volatile. Two such accesses do not race.
    pub(crate) is_strong: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Shuffle {
    Up,
    Down,
    Butterfly,
    Index,
}

/// Which operands of a dot product or matrix product are signed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Signs {
    pub(crate) left: bool,
    pub(crate) right: bool,
}

/// What an operation computes. A 64-bit operand is two registers, the low word first. The bits of
/// a register above the width of its type are arbitrary.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Code {
    Move,
    Add,
    Subtract,
    Multiply,
    And,
    Or,
    Xor,
    /// Takes the bits of the first operand where the third has ones, else those of the second.
    Select,
    ShiftLeft,
    ShiftRight,
    ShiftRightSigned,
    /// The high word of a 64-bit operand that is shifted left by the amount modulo 32.
    FunnelLeft,
    /// The low word of a 64-bit operand that is shifted right by the amount modulo 32.
    FunnelRight,
    Min,
    Max,
    MinSigned,
    MaxSigned,
    Equal,
    NotEqual,
    Less,
    LessSigned,
    AtLeast,
    AtLeastSigned,
    Permute,
    Dot4(Signs),
    Dot2(Signs),
    /// Adds two words and a carry, and writes the sum and the new carry.
    AddCarry,
    SubtractBorrow,
    MultiplyWide,
    MultiplyWideSigned,
    Add64,
    Subtract64,
    Multiply64,
    ShiftLeft64,
    ShiftRight64,
    ShiftRightSigned64,
    Less64,
    LessSigned64,
    /// Reads up to four 64-bit operands and writes one.
    Scalar(Function, Type),
    Access(Access),
    Fence,
    AsyncCopy(AsyncCopy),
    Collective(Collective),
    /// The number of threads whose predicate was true at the last barrier.
    BarrierCount,
}

/// A step in the life of an asynchronous copy to shared memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AsyncCopy {
    /// Follows the load of the source, for which the warp does not wait.
    Loaded,
    /// Hides this many bytes that were just stored. It reads the address as the store does.
    Start(u8),
    /// Ends a thread's group of copies.
    Commit,
    /// Completes all but this many of a thread's last groups.
    Wait(u32),
}

/// An operation across the lanes of a warp.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Collective {
    ActiveMask,
    Ballot,
    Shuffle(Shuffle),
    Reduce(Combine, Type),
    Match,
    MatrixProduct(Signs),
    /// Deals out the rows of four words that the lanes have loaded for `ldmatrix.x4`.
    Fragments,
}

/// An operation with its register slots. The arrays fit a matrix product, which has the most.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) code: Code,
    pub(crate) writes: [u16; 4],
    pub(crate) reads: [u16; 10],
}

/// A position in the CUDA source; see [`crate::Site`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SourceLine {
    pub(crate) line: u32,
    pub(crate) call_line: u32,
}

/// How a basic block ends. Targets are indices of basic blocks.
#[derive(Clone, Debug)]
pub(crate) enum Exit {
    Jump(usize),
    Branch {
        condition: Register,
        taken: usize,
        otherwise: usize,
    },
    Table {
        index: Register,
        targets: Vec<usize>,
    },
    /// Waits for the lanes named in `members`. Only `bar.warp.sync` may name lanes that have
    /// exited.
    Converge {
        members: Register,
        may_have_exited: bool,
        next: usize,
    },
    /// Waits for the whole block. At an aligned barrier, all must wait at the same instruction.
    Barrier {
        predicate: Register,
        is_aligned: bool,
        next: usize,
    },
    Return,
    Trap,
}

impl Exit {
    pub(crate) fn register_mut(&mut self) -> Option<&mut Register> {
        match self {
            Self::Branch {
                condition: register,
                ..
            }
            | Self::Table {
                index: register, ..
            }
            | Self::Converge {
                members: register, ..
            }
            | Self::Barrier {
                predicate: register,
                ..
            } => Some(register),
            Self::Jump(_) | Self::Return | Self::Trap => None,
        }
    }

    pub(crate) fn targets_mut(&mut self) -> Vec<&mut usize> {
        match self {
            Self::Jump(next) | Self::Converge { next, .. } | Self::Barrier { next, .. } => {
                vec![next]
            }
            Self::Branch {
                taken, otherwise, ..
            } => vec![taken, otherwise],
            Self::Table { targets, .. } => targets.iter_mut().collect(),
            Self::Return | Self::Trap => Vec::new(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct BasicBlock {
    pub(crate) operations: Range<usize>,
    pub(crate) exit: Exit,
    pub(crate) exit_line: SourceLine,
    /// The PTX instructions that the block was made from.
    pub(crate) instructions: ClassCounts,
    pub(crate) instruction_count: u64,
}

/// A value that is in a register before a warp starts, and that no operation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Input {
    Number(u32),
    /// The word with this index in the kernel's arguments.
    Parameter(u32),
    /// The high word of the address of the module's variable with this index. The low word is zero.
    Variable(usize),
    DynamicSharedStart,
    DynamicSharedBytes,
    BlockSize,
    GridSize,
    Lane,
    Thread,
    Block,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct InputSlot {
    pub(crate) input: Input,
    pub(crate) slot: usize,
}

/// A pointer in the initialiser of a variable.
#[derive(Debug)]
pub(crate) struct Pointer {
    /// Where the pointer is stored, in bytes from the start of the variable.
    pub(crate) position: u64,
    /// Index of the variable that it points into.
    pub(crate) target: usize,
    pub(crate) offset: u64,
}

/// A variable in global or constant memory.
#[derive(Debug)]
pub(crate) struct Variable {
    pub(crate) bytes: Vec<u8>,
    pub(crate) pointers: Vec<Pointer>,
}

/// A kernel that is ready to be launched.
#[derive(Debug)]
pub struct Kernel {
    pub(crate) name: String,
    /// The bytes of each parameter in the block of arguments.
    pub(crate) parameters: Vec<Range<usize>>,
    pub(crate) max_threads: u32,
    pub(crate) static_shared_bytes: u32,
    pub(crate) local_bytes: u32,
    pub(crate) variables: Arc<Vec<Variable>>,
    /// The first is the entry. Lanes that have diverged meet again if the lowest block runs first.
    pub(crate) blocks: Vec<BasicBlock>,
    pub(crate) operations: Vec<Operation>,
    /// The source line of each operation.
    pub(crate) lines: Vec<SourceLine>,
    /// In ascending order of the inputs, so those that differ between warps come last.
    pub(crate) inputs: Vec<InputSlot>,
    pub(crate) slot_count: usize,
}

impl Kernel {
    /// Returns the size in bytes of each parameter.
    #[must_use]
    pub fn parameter_sizes(&self) -> Vec<usize> {
        self.parameters.iter().map(Range::len).collect()
    }

    /// Returns the instructions in the kernel's text, with all calls inlined.
    #[must_use]
    pub fn instructions(&self) -> ClassCounts {
        let mut sum = ClassCounts::default();
        for block in &self.blocks {
            sum.add_multiple(&block.instructions, 1);
        }
        sum
    }
}

//! What a launch executed: instructions by class, and memory traffic.

use std::ops::{Index, IndexMut, Range};

/// A class of PTX instructions that cost about the same on a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Class {
    /// Instructions that need none of their own on a GPU: moves, parameter loads, selections of a
    /// whole word, and additions that become part of a multiplication.
    Move,
    /// Additions, logic, shifts, comparisons and selections of up to 32 bits.
    Arithmetic,
    /// The same on 64 bits.
    Arithmetic64,
    /// Multiplications of up to 32 bits with a result of the same width, and byte dot products.
    Multiply,
    /// Multiplications of 32 bits that produce the high word.
    MultiplyWide,
    /// Multiplications of 64 bits.
    Multiply64,
    /// Divisions and remainders of up to 32 bits.
    Divide,
    /// Divisions and remainders of 64 bits.
    Divide64,
    /// Loads, stores and atomics, in any state space.
    Memory,
    /// Shuffles, votes and reductions over a warp.
    Warp,
    /// Matrix products on tensor cores.
    Tensor,
    /// Branches, calls, barriers and fences.
    Control,
}

impl Class {
    /// All classes.
    pub const ALL: [Self; 12] = [
        Self::Move,
        Self::Arithmetic,
        Self::Arithmetic64,
        Self::Multiply,
        Self::MultiplyWide,
        Self::Multiply64,
        Self::Divide,
        Self::Divide64,
        Self::Memory,
        Self::Warp,
        Self::Tensor,
        Self::Control,
    ];
}

/// A number of instructions for each [`Class`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassCounts([u64; Class::ALL.len()]);

impl ClassCounts {
    /// Returns the sum over all classes.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    pub(crate) fn add_multiple(&mut self, other: &Self, times: u64) {
        for (sum, count) in self.0.iter_mut().zip(other.0) {
            *sum += count * times;
        }
    }
}

impl Index<Class> for ClassCounts {
    type Output = u64;

    fn index(&self, class: Class) -> &u64 {
        &self.0[class as usize]
    }
}

impl IndexMut<Class> for ClassCounts {
    fn index_mut(&mut self, class: Class) -> &mut u64 {
        &mut self.0[class as usize]
    }
}

/// Accesses of one kind to global memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// Bytes that the threads asked for.
    pub bytes: u64,
    /// Distinct 32-byte sectors of each warp's access, summed over the accesses.
    pub sectors: u64,
}

/// The part of one allocation that a launch on [sparse memory](crate::Memory::sparse) accessed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Footprint {
    /// Address of the allocation.
    pub allocation: u64,
    /// Whether this describes stores and atomics rather than loads.
    pub is_written: bool,
    /// From the first to the last sector accessed, in bytes from the start of the allocation.
    pub span: Range<u64>,
    /// Number of distinct 32-byte sectors.
    pub sectors: u64,
}

/// What a launch executed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Instructions, counted once for each warp that executed them with any of its lanes.
    pub warp_instructions: ClassCounts,
    /// Instructions, counted once for each thread.
    pub thread_instructions: ClassCounts,
    /// The most instructions that any warp executed.
    pub longest_warp: u64,
    /// The most times that any warp waited for global memory. The loads of one basic block count
    /// as one wait, because a GPU issues them together. Asynchronous copies count at each
    /// `cp.async.wait_group`.
    pub most_load_waits: u64,
    /// Loads from global memory.
    pub loads: Traffic,
    /// Stores to global memory.
    pub stores: Traffic,
    /// Accesses to shared memory, counted by warp and in units of 128 bytes.
    pub shared_accesses: u64,
    /// Accesses to local memory, in the same units.
    pub local_accesses: u64,
    /// Atomic operations on global memory, counted by thread.
    pub global_atomics: u64,
    /// Atomic operations on shared memory, counted by thread.
    pub shared_atomics: u64,
    /// On sparse memory, the allocations that were accessed.
    pub footprints: Vec<Footprint>,
    /// On sparse memory, whether the launch read any data that the host had written. If not, its
    /// counts depend only on its shape and arguments.
    pub read_host_data: bool,
}

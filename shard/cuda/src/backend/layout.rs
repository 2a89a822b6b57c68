//! Defines the `repr(C)` structs that kernels read. Each must match `circuit.cuh` field by field.

use super::CudaBackend;
use super::launch::{EXT_BYTES, WARP_SIZE};
use crate::device::Device;
use bytemuck::{Pod, Zeroable};
use std::mem::offset_of;

/// Describes how a kernel reads a column: row `i` maps to element `(i & low_mask) | ((i >> shift &
/// high_mask) << place)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Source {
    /// Device address of the column.
    pub(super) data: u64,
    pub(super) low_mask: u32,
    pub(super) shift: u32,
    pub(super) high_mask: u32,
    /// Bit position at which the high bits are inserted into the element index.
    pub(super) place: u32,
    /// Index of the element stored at `data`. Earlier elements are not in this buffer.
    pub(super) first: u32,
    pub(super) unused: u32,
}

/// Marks an absent factor, which counts as 1.
pub(super) const NO_SOURCE: u32 = u32::MAX;

/// `coef` times the product of up to three sources, in the base field. Absent factors come last.
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
pub(super) struct BaseTerm {
    pub(super) coef: u32,
    pub(super) factors: [u32; 3],
}

/// Monomials of a chip that differ in one factor only: the product of up to two `common` sources
/// with the linear combination that the chip's terms `first..end` form.
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
pub(super) struct TermGroup {
    pub(super) first: u32,
    pub(super) end: u32,
    pub(super) common: [u32; 2],
}

/// Returns the host's struct sizes and field offsets, in the order in which the `layout` kernel
/// writes them.
fn sizes_and_offsets() -> [usize; 8] {
    [
        EXT_BYTES,
        size_of::<Source>(),
        offset_of!(Source, low_mask),
        offset_of!(Source, first),
        size_of::<BaseTerm>(),
        offset_of!(BaseTerm, factors),
        size_of::<TermGroup>(),
        offset_of!(TermGroup, common),
    ]
}

impl<D: Device> CudaBackend<D> {
    /// Returns the sizes and field offsets of all structs that kernels read, first on the host and
    /// then on the device. The two lists must be equal for kernels to give correct results.
    #[must_use]
    pub fn layouts(&self) -> [Vec<u32>; 2] {
        let on_host = sizes_and_offsets().map(|v| v as u32).to_vec();
        let out = self.buffer(4 * on_host.len());
        self.launch_grid("layout", 1, WARP_SIZE, 0, &[out.arg()]);
        let on_device = out.read_words(0, on_host.len());
        [on_host, on_device]
    }
}

//! The global memory of a machine's devices.
//!
//! The top bits of an address number its allocation, and the allocation starts in the middle of the
//! addresses with that number. An index that is too large or negative therefore never reaches
//! another allocation. The lowest numbers are the windows through which generic addresses reach the
//! other state spaces.

mod buffer;
pub(crate) mod shadow;
mod sparse;

use crate::error::{Fault, FaultKind};
use crate::program::{Space, Variable};
use crate::row::Row;
pub(crate) use buffer::Buffer;
use shadow::{Clock, UNWRITTEN};
use sparse::Pages;
use std::ops::Range;
use std::sync::Arc;

/// The bits of an address below the allocation's number.
const OFFSET_BITS: u32 = 40;
/// The offset of an allocation's first byte among the addresses with its number.
const ORIGIN: u64 = 1 << (OFFSET_BITS - 1);
/// The numbers of allocations. They are used in turn, so a stale address is detected until about a
/// million further allocations have been made.
const NUMBERS: Range<usize> = 1..1 << 20;
/// The largest allocation with contents, which keeps every offset within a word.
const MAX_DENSE_BYTES: usize = 1 << 31;

/// The high word of generic addresses in shared memory.
pub(crate) const SHARED_WINDOW: u32 = 0x10;
/// The same for local memory.
pub(crate) const LOCAL_WINDOW: u32 = 0x20;
/// The same for a kernel's parameters.
pub(crate) const PARAMETER_WINDOW: u32 = 0x30;
/// The lowest high word of an address in global memory.
pub(crate) const FIRST_GLOBAL_WINDOW: u32 = 1 << (OFFSET_BITS - 32);

/// Returns the window of a state space whose own addresses have only one word.
pub(crate) fn window(space: Space) -> Option<u32> {
    match space {
        Space::Generic | Space::Global => None,
        Space::Shared => Some(SHARED_WINDOW),
        Space::Local => Some(LOCAL_WINDOW),
        Space::Parameter => Some(PARAMETER_WINDOW),
    }
}

/// Returns the address at which the allocation around `address` starts.
pub(crate) fn origin(address: u64) -> u64 {
    address >> OFFSET_BITS << OFFSET_BITS | ORIGIN
}

pub(crate) enum Contents {
    Dense(Buffer),
    Sparse(Pages),
}

pub(crate) struct Allocation {
    pub(crate) device: usize,
    size: usize,
    pub(crate) contents: Contents,
}

/// A module's variables on one device.
struct LoadedVariables {
    declared: Arc<Vec<Variable>>,
    device: usize,
    addresses: Vec<u64>,
}

/// The memory of all devices of one machine. It knows which bytes have been written, and by whom.
pub struct Memory {
    /// Indexed by the allocation's number; `None` once it is freed.
    allocations: Vec<Option<Box<Allocation>>>,
    next_number: usize,
    pub(crate) is_sparse: bool,
    pub(crate) clock: Clock,
    variables: Vec<LoadedVariables>,
    /// The register files of the last launch, retained to save allocating them again.
    pub(crate) spare_rows: Vec<Row>,
}

impl Default for Memory {
    fn default() -> Self {
        Self::new()
    }
}

impl Memory {
    /// Creates memory on which all checks are made.
    #[must_use]
    pub fn new() -> Self {
        Self {
            allocations: vec![None],
            next_number: NUMBERS.start,
            is_sparse: false,
            clock: Clock::START,
            variables: Vec::new(),
            spare_rows: Vec::new(),
        }
    }

    /// Creates memory for counting the work of launches of any size. It stores only what the host
    /// writes. Kernels read zeros elsewhere, their writes to global memory are dropped, and their
    /// accesses are not checked.
    #[must_use]
    pub fn sparse() -> Self {
        Self {
            is_sparse: true,
            ..Self::new()
        }
    }

    /// Allocates unwritten memory on a device, and returns its address.
    ///
    /// # Errors
    /// [`FaultKind::OutOfMemory`] above 2 GiB, unless the memory is sparse, or if a million
    /// allocations exist.
    pub fn allocate(&mut self, device: usize, bytes: usize) -> Result<u64, Fault> {
        let limit = if self.is_sparse {
            ORIGIN as usize
        } else {
            MAX_DENSE_BYTES
        };
        let number = (self.next_number..NUMBERS.end)
            .chain(NUMBERS)
            .find(|&number| self.allocations.get(number).is_none_or(Option::is_none))
            .filter(|_| bytes <= limit)
            .ok_or_else(|| {
                Fault::new(
                    FaultKind::OutOfMemory,
                    format!("cannot allocate {bytes} bytes"),
                )
            })?;
        self.next_number = number + 1;
        if number == self.allocations.len() {
            self.allocations.push(None);
        }
        let contents = if self.is_sparse {
            Contents::Sparse(Pages::default())
        } else {
            Contents::Dense(Buffer::new(bytes))
        };
        self.allocations[number] = Some(Box::new(Allocation {
            device,
            size: bytes,
            contents,
        }));
        Ok(origin((number as u64) << OFFSET_BITS))
    }

    /// Frees the allocation that starts at `address`.
    ///
    /// # Errors
    /// If no allocation starts there, or if it has been freed already.
    pub fn free(&mut self, address: u64) -> Result<(), Fault> {
        self.allocation(address)?;
        if address != origin(address) {
            return Err(Fault::new(
                FaultKind::OutOfBounds,
                format!("{address:#x} is not the start of an allocation"),
            ));
        }
        self.allocations[(address >> OFFSET_BITS) as usize] = None;
        Ok(())
    }

    pub(crate) fn contents(&self, address: u64) -> Option<&Contents> {
        Some(
            &self
                .allocations
                .get((address >> OFFSET_BITS) as usize)?
                .as_ref()?
                .contents,
        )
    }

    #[inline(always)]
    pub(crate) fn allocation(&mut self, address: u64) -> Result<&mut Allocation, Fault> {
        let number = (address >> OFFSET_BITS) as usize;
        match self.allocations.get_mut(number) {
            Some(Some(allocation)) => Ok(allocation),
            entry => Err(missing_allocation(address, entry.is_some() && number != 0)),
        }
    }

    /// Returns the contents of the allocation that a range lies in, and the range's offsets there.
    fn locate(
        &mut self,
        address: u64,
        bytes: usize,
    ) -> Result<(&mut Contents, Range<usize>), Fault> {
        let allocation = self.allocation(address)?;
        let start = address.wrapping_sub(origin(address)) as usize;
        match start.checked_add(bytes) {
            Some(end) if end <= allocation.size => Ok((&mut allocation.contents, start..end)),
            _ => Err(Fault::new(
                FaultKind::OutOfBounds,
                format!(
                    "{bytes} bytes at offset {} exceed an allocation of {} bytes",
                    start as isize, allocation.size
                ),
            )),
        }
    }

    /// Copies bytes from the host.
    ///
    /// # Errors
    /// If the range is not inside one allocation.
    pub fn write(&mut self, address: u64, bytes: &[u8]) -> Result<(), Fault> {
        match self.locate(address, bytes.len())? {
            (Contents::Dense(buffer), range) => buffer.write(range.start, bytes),
            (Contents::Sparse(pages), range) => pages.write(range.start, bytes),
        }
        Ok(())
    }

    /// Copies bytes to the host.
    ///
    /// # Errors
    /// If the range is not inside one allocation, or if any byte of it is unwritten.
    pub fn read(&mut self, address: u64, out: &mut [u8]) -> Result<(), Fault> {
        match self.read_any(address, out)?.first() {
            None => Ok(()),
            Some(run) => Err(Fault::new(
                FaultKind::Unwritten,
                format!(
                    "the host reads {} bytes, of which {run:?} are unwritten",
                    out.len()
                ),
            )),
        }
    }

    /// Copies bytes to the host, and returns the runs in `out` that were unwritten.
    fn read_any(&mut self, address: u64, out: &mut [u8]) -> Result<Vec<Range<usize>>, Fault> {
        match self.locate(address, out.len())? {
            (Contents::Dense(buffer), range) => {
                out.copy_from_slice(&buffer.bytes()[range.clone()]);
                let runs = buffer.unwritten(range.clone()).into_iter();
                Ok(runs
                    .map(|run| run.start - range.start..run.end - range.start)
                    .collect())
            }
            (Contents::Sparse(pages), range) => {
                pages.read(range.start, out);
                Ok(Vec::new())
            }
        }
    }

    /// Copies bytes within or between devices. Unwritten bytes are unwritten in the copy too.
    ///
    /// # Errors
    /// If either range is not inside one allocation.
    pub fn copy(&mut self, to: u64, from: u64, bytes: usize) -> Result<(), Fault> {
        if let (Contents::Sparse(pages), range) = self.locate(from, bytes)?
            && !pages.has_data(range)
        {
            return self.mark_unwritten(to, bytes);
        }
        let mut data = vec![0; bytes];
        let unwritten = self.read_any(from, &mut data)?;
        self.write(to, &data)?;
        unwritten
            .into_iter()
            .try_for_each(|run| self.mark_unwritten(to + run.start as u64, run.len()))
    }

    /// Makes a range unwritten, so that reading it is a fault until it is written again.
    ///
    /// # Errors
    /// If the range is not inside one allocation.
    pub fn mark_unwritten(&mut self, address: u64, bytes: usize) -> Result<(), Fault> {
        match self.locate(address, bytes)? {
            (Contents::Dense(buffer), range) => buffer.stamp(range, UNWRITTEN),
            (Contents::Sparse(pages), range) => pages.clear(range),
        }
        Ok(())
    }

    /// Returns the addresses of a module's variables on a device. The first call creates them.
    pub(crate) fn variables(
        &mut self,
        declared: &Arc<Vec<Variable>>,
        device: usize,
    ) -> Result<Vec<u64>, Fault> {
        let is_match = |loaded: &&LoadedVariables| {
            Arc::ptr_eq(&loaded.declared, declared) && loaded.device == device
        };
        if let Some(loaded) = self.variables.iter().find(is_match) {
            return Ok(loaded.addresses.clone());
        }
        let addresses = declared
            .iter()
            .map(|variable| self.allocate(device, variable.bytes.len()));
        let addresses = addresses.collect::<Result<Vec<u64>, Fault>>()?;
        for (variable, &address) in declared.iter().zip(&addresses) {
            self.write(address, &variable.bytes)?;
            for pointer in &variable.pointers {
                let target = addresses[pointer.target].wrapping_add(pointer.offset);
                self.write(address + pointer.position, &target.to_le_bytes())?;
            }
        }
        self.variables.push(LoadedVariables {
            declared: declared.clone(),
            device,
            addresses: addresses.clone(),
        });
        Ok(addresses)
    }

    /// Restarts the clock. Races with the accesses made so far are no longer detected.
    pub(crate) fn reset_stamps(&mut self) {
        for allocation in self.allocations.iter_mut().flatten() {
            if let Contents::Dense(buffer) = &mut allocation.contents {
                buffer.shadow.settle();
            }
        }
        self.clock = Clock::START;
    }
}

#[cold]
fn missing_allocation(address: u64, was_freed: bool) -> Fault {
    if was_freed {
        Fault::new(
            FaultKind::UseAfterFree,
            format!("{address:#x} is in an allocation that has been freed"),
        )
    } else {
        Fault::new(
            FaultKind::OutOfBounds,
            format!("{address:#x} is in no allocation"),
        )
    }
}

//! Executes loads, stores and atomics: finds the memory behind each lane's address, has the access
//! checked, and moves the data.

use super::Machine;
use super::arithmetic::Registers;
use super::checked::{self, Context, Pattern, Request};
use super::scalar::combine;
use super::sectors::distinct_sectors;
use crate::error::{Fault, FaultKind, LaneFault};
use crate::memory::{
    Buffer, Contents, LOCAL_WINDOW, PARAMETER_WINDOW, SHARED_WINDOW, origin, window,
};
use crate::program::{Access, AccessKind, Operation, Space, Type};
use crate::row::{ALL_LANES, LANES, Row, first_lane, join, lanes_of, row};

/// The bytes that shared memory delivers to a warp at once.
const SHARED_ACCESS_BYTES: u64 = 128;
/// Position of the first data operand, after the address and the offset.
const DATA: usize = 3;

impl Machine<'_> {
    #[inline(always)]
    pub(super) fn access(
        &mut self,
        access: Access,
        operation: &Operation,
        registers: &mut Registers,
        first_thread: u32,
    ) -> Result<(), LaneFault> {
        let base = registers.read(operation.reads[0]);
        let offset = registers.read(operation.reads[2])[0];
        let low = row!(lane => base[lane].wrapping_add(offset));
        let mut high = *registers.read(operation.reads[1]);
        if window(access.space).is_none() {
            let sign = (offset as i32 >> 31) as u32;
            high = row!(lane => high[lane].wrapping_add(sign).wrapping_add(u32::from(low[lane] < offset)));
        }
        // Lanes whose addresses have the same high word access the same buffer.
        let mut remaining = registers.lanes;
        while remaining != 0 {
            let first = first_lane(remaining);
            let lanes = high.lanes_with(high[first]) & remaining;
            remaining &= !lanes;
            let active = Row::from_mask(lanes);
            let request = Request {
                access,
                lanes,
                offsets: low.select(&Row::splat(low[first]), &active),
            };
            let mut part = Registers {
                rows: &mut *registers.rows,
                lanes,
                active,
            };
            self.access_window(high[first], request, operation, &mut part, first_thread)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn access_window(
        &mut self,
        high: u32,
        mut request: Request,
        operation: &Operation,
        registers: &mut Registers,
        first_thread: u32,
    ) -> Result<(), LaneFault> {
        let access = request.access;
        let first = first_lane(request.lanes);
        let lane_count = u64::from(request.lanes.count_ones());
        let bytes = lane_count * u64::from(access.bytes);
        let is_checked = !self.memory.is_sparse;
        let mut clock = self.memory.clock;
        let (buffer, name) = match high {
            SHARED_WINDOW if access.space != Space::Global => {
                self.counts.shared_accesses += bytes.div_ceil(SHARED_ACCESS_BYTES);
                if let AccessKind::Atomic { .. } = access.kind {
                    self.counts.shared_atomics += lane_count;
                }
                clock = clock.for_block_memory();
                (&mut self.shared, "shared memory")
            }
            LOCAL_WINDOW if access.space != Space::Global => {
                self.counts.local_accesses += bytes.div_ceil(SHARED_ACCESS_BYTES);
                if is_checked {
                    request.check_bounds(self.kernel.local_bytes as usize, "local memory")?;
                }
                let frame = self.local_frame_bytes();
                let frames = row!(lane => (first_thread + lane as u32) * frame);
                let frames = frames.select(&Row::splat(frames[first]), &registers.active);
                request.offsets = row!(lane => request.offsets[lane].wrapping_add(frames[lane]));
                clock = clock.for_block_memory();
                (&mut self.local, "the block's local memory")
            }
            PARAMETER_WINDOW if access.space != Space::Global => {
                (&mut self.parameters, "the parameters")
            }
            _ => {
                self.count_global(&request, lane_count, bytes);
                if !is_checked {
                    self.access_sparse(high, &request, operation, registers.rows);
                    return Ok(());
                }
                if access.is_strong {
                    self.hand_over(access.kind);
                }
                let address = join(request.offsets[first], high);
                let allocation = self
                    .memory
                    .allocation(address)
                    .map_err(|fault| fault.in_lane(first))?;
                match &mut allocation.contents {
                    Contents::Dense(buffer)
                        if allocation.device == self.launch.device
                            && join(0, high) == origin(address) =>
                    {
                        (buffer, "a buffer")
                    }
                    _ => {
                        return Err(stray_access(address, allocation.device, self.launch.device)
                            .in_lane(first));
                    }
                }
            }
        };
        let pattern = request.pattern();
        match request.check_bounds(buffer.size, name) {
            Ok(()) if is_checked => {
                let context = Context {
                    clock,
                    handover: &self.handover,
                    name,
                    rows: registers.rows,
                    data: &operation.reads[DATA..],
                };
                checked::record(&request, pattern, buffer, &context)?;
            }
            Ok(()) => {}
            Err(fault) if is_checked => return Err(fault),
            // Zeros in place of real data can lead to any address.
            Err(_) => return Ok(()),
        }
        match access.kind {
            AccessKind::Load => load(buffer, &request, pattern, operation, registers),
            AccessKind::Store => store(buffer, &request, pattern, operation, registers),
            AccessKind::Atomic { .. } => update(buffer, &request, operation, registers.rows),
        }
        Ok(())
    }

    #[inline(always)]
    fn count_global(&mut self, request: &Request, lane_count: u64, bytes: u64) {
        let traffic = match request.access.kind {
            AccessKind::Load => {
                self.has_loaded = true;
                &mut self.counts.loads
            }
            AccessKind::Store => &mut self.counts.stores,
            AccessKind::Atomic { .. } => return self.counts.global_atomics += lane_count,
        };
        traffic.bytes += bytes;
        traffic.sectors += distinct_sectors(&request.offsets);
    }

    /// Notes a strong access to global memory, which may publish this block's accesses and make
    /// those of other blocks visible.
    fn hand_over(&mut self, kind: AccessKind) {
        let handover = &mut self.handover;
        handover.has_acquired |= !matches!(kind, AccessKind::Store);
        if handover.has_fenced && !matches!(kind, AccessKind::Load) {
            let clock = &self.memory.clock;
            handover.released.pop_if(|last| last.start == clock.block);
            handover.released.push(clock.block..clock.stamp(LANES + 1));
        }
    }

    /// Accesses sparse memory: loads see what the host wrote, atomics return zero, and nothing is
    /// stored.
    fn access_sparse(
        &mut self,
        high: u32,
        request: &Request,
        operation: &Operation,
        rows: &mut [Row],
    ) {
        let is_load = matches!(request.access.kind, AccessKind::Load);
        self.sector_log.record(&request.offsets, high, !is_load);
        let size = usize::from(request.access.bytes);
        let results = match request.access.kind {
            AccessKind::Load => &operation.writes[..size.div_ceil(4)],
            AccessKind::Store => return,
            AccessKind::Atomic { .. } => &operation.writes[..2],
        };
        let active = Row::from_mask(request.lanes);
        for &slot in results {
            rows[usize::from(slot)] = Row::ZERO.select(&rows[usize::from(slot)], &active);
        }
        let window_start = join(0, high);
        let (true, Some(start)) = (is_load, window_start.checked_sub(origin(window_start))) else {
            return;
        };
        let Some(Contents::Sparse(pages)) = self.memory.contents(window_start) else {
            return;
        };
        let position = |offset: u32| start as usize + offset as usize;
        let lowest = request.offsets.0.into_iter().fold(u32::MAX, u32::min);
        let highest = request.offsets.0.into_iter().fold(0, u32::max);
        if !pages.has_data(position(lowest)..position(highest) + size) {
            return;
        }
        self.counts.read_host_data = true;
        let mut words = [0u32; 4];
        let mut last_offset = None;
        for lane in lanes_of(request.lanes) {
            let offset = request.offsets[lane];
            if last_offset.replace(offset) != Some(offset) {
                pages.read(
                    position(offset),
                    &mut bytemuck::bytes_of_mut(&mut words)[..size],
                );
            }
            for (&slot, word) in results.iter().zip(words) {
                rows[usize::from(slot)][lane] = word;
            }
        }
    }
}

#[cold]
fn stray_access(address: u64, owner: usize, device: usize) -> Fault {
    if owner == device {
        let offset = address.wrapping_sub(origin(address)) as i64;
        Fault::new(
            FaultKind::OutOfBounds,
            format!("an access at offset {offset} of a buffer is out of bounds"),
        )
    } else {
        Fault::new(
            FaultKind::OtherDevice,
            format!(
                "device {device} accesses memory that belongs to another device, number {owner}"
            ),
        )
    }
}

/// Loads words. A narrower value is left in the low bits of its word.
#[inline(always)]
fn load(
    buffer: &Buffer,
    request: &Request,
    pattern: Pattern,
    operation: &Operation,
    registers: &mut Registers,
) {
    let offsets = &request.offsets;
    let size = usize::from(request.access.bytes);
    let first = offsets[0] as usize / 4;
    for (word, &slot) in operation.writes.iter().enumerate().take(size.div_ceil(4)) {
        let mut value = if pattern == Pattern::Uniform {
            Row::splat(buffer.words[first + word])
        } else if pattern == Pattern::Contiguous && size == 4 {
            let words = &buffer.words[first..first + LANES];
            row!(lane => words[lane])
        } else {
            let words = &buffer.words[word..];
            row!(lane => words[offsets[lane] as usize / 4])
        };
        if size < 4 {
            value = row!(lane => value[lane] >> (8 * (offsets[lane] % 4)));
        }
        registers.write(slot, &value);
    }
}

#[inline(always)]
fn store(
    buffer: &mut Buffer,
    request: &Request,
    pattern: Pattern,
    operation: &Operation,
    registers: &Registers,
) {
    let offsets = &request.offsets;
    let size = usize::from(request.access.bytes);
    for (word, &slot) in operation.reads[DATA..]
        .iter()
        .enumerate()
        .take(size.div_ceil(4))
    {
        let value = registers.read(slot);
        if pattern == Pattern::Contiguous && size == 4 {
            buffer.words[offsets[0] as usize / 4..][..LANES].copy_from_slice(&value.0);
        } else if size >= 4 && request.lanes == ALL_LANES {
            let words = &mut buffer.words[word..];
            for lane in 0..LANES {
                words[offsets[lane] as usize / 4] = value[lane];
            }
        } else {
            let low_bits = u32::MAX >> (32 - 8 * size.min(4));
            for lane in lanes_of(request.lanes) {
                let position = 8 * (offsets[lane] % 4);
                let target = &mut buffer.words[offsets[lane] as usize / 4 + word];
                *target = *target & !(low_bits << position) | (value[lane] & low_bits) << position;
            }
        }
    }
}

/// Executes an atomic operation, one lane after another.
fn update(buffer: &mut Buffer, request: &Request, operation: &Operation, rows: &mut [Row]) {
    let AccessKind::Atomic {
        combine: how,
        is_signed,
    } = request.access.kind
    else {
        return;
    };
    let size = usize::from(request.access.bytes);
    let kind = Type {
        bits: 8 * request.access.bytes,
        is_signed,
    };
    for lane in lanes_of(request.lanes) {
        let word = |index: usize| rows[usize::from(operation.reads[DATA + index])][lane];
        let bytes = &mut buffer.bytes_mut()[request.offsets[lane] as usize..][..size];
        let old = bytes
            .iter()
            .rev()
            .fold(0, |value, &byte| value << 8 | u64::from(byte));
        let new = combine(
            how,
            kind,
            old,
            join(word(0), word(1)),
            join(word(2), word(3)),
        );
        bytes.copy_from_slice(&new.to_le_bytes()[..size]);
        rows[usize::from(operation.writes[0])][lane] = old as u32;
        rows[usize::from(operation.writes[1])][lane] = (old >> 32) as u32;
    }
}

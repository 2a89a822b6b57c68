//! Checks the use of `cp.async`. Its data is stored at once, but counts as unwritten until the thread
//! has waited for its group, and from then on as written at that wait.

use super::Machine;
use super::arithmetic::Registers;
use crate::error::{Fault, FaultKind, LaneFault};
use crate::memory::shadow::UNWRITTEN;
use crate::program::{AsyncCopy, Operation};
use crate::row::{Row, lanes_of, predicate, row};

/// A copy that some lanes of a warp have not waited for.
struct PendingCopy {
    lanes: u32,
    bytes: u8,
    /// Each lane's destination in shared memory.
    offsets: Row,
    /// The number of groups that each lane has committed since.
    ages: Row,
}

/// The pending copies of a warp.
#[derive(Default)]
pub(super) struct PendingCopies(Vec<PendingCopy>);

impl PendingCopies {
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl PendingCopy {
    fn cells(&self, lane: usize, cell_log: u32) -> std::ops::Range<usize> {
        let offset = self.offsets[lane] as usize;
        offset >> cell_log..(offset + usize::from(self.bytes)) >> cell_log
    }
}

impl Machine<'_> {
    pub(super) fn track_copy(
        &mut self,
        step: AsyncCopy,
        operation: &Operation,
        registers: &Registers,
        PendingCopies(copies): &mut PendingCopies,
    ) -> Result<(), LaneFault> {
        let shadow = &mut self.shared.shadow;
        match step {
            AsyncCopy::Loaded => self.has_loaded = false,
            // Sparse memory is not checked.
            AsyncCopy::Start(_) if self.memory.is_sparse => {}
            AsyncCopy::Start(bytes) => {
                let base = registers.read(operation.reads[0]);
                let offset = registers.read(operation.reads[2])[0];
                let copy = PendingCopy {
                    lanes: registers.lanes,
                    bytes,
                    offsets: row!(lane => base[lane].wrapping_add(offset)),
                    ages: Row::ZERO,
                };
                for lane in lanes_of(copy.lanes) {
                    shadow.writes[copy.cells(lane, shadow.cell_log)].fill(UNWRITTEN);
                }
                copies.push(copy);
            }
            AsyncCopy::Commit => {
                for copy in copies {
                    copy.ages = row!(lane => copy.ages[lane] + (registers.active[lane] & 1));
                }
            }
            AsyncCopy::Wait(pending) => {
                self.has_loaded = true;
                for copy in copies.iter_mut() {
                    let old = row!(lane => predicate(copy.ages[lane] > pending)).mask();
                    for lane in lanes_of(old & copy.lanes & registers.lanes) {
                        let writes = &mut shadow.writes[copy.cells(lane, shadow.cell_log)];
                        if writes.iter().any(|&write| write != UNWRITTEN) {
                            let problem = "an asynchronous copy races with another write";
                            return Err(Fault::new(FaultKind::Race, problem).in_lane(lane));
                        }
                        writes.fill(self.memory.clock.stamp(lane));
                        copy.lanes &= !(1 << lane);
                    }
                }
                copies.retain(|copy| copy.lanes != 0);
            }
        }
        Ok(())
    }
}

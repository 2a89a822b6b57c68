//! Schedules the lanes of a warp. Lanes that take different branches form groups; the group at the
//! lowest basic block runs first, and groups merge when they reach the same block.

use super::Machine;
use super::arithmetic::Registers;
use super::async_copy::PendingCopies;
use crate::error::{Fault, FaultKind, LaneFault, Site};
use crate::program::{BasicBlock, Code, Exit, SourceLine};
use crate::row::{ALL_LANES, Row, first_lane, lanes_of, predicate, row};

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// About to run its basic block.
    Ready,
    /// At the end of its basic block, waiting for other lanes.
    Converging,
    /// At the end of its basic block, waiting for the whole thread block.
    AtBarrier,
}

#[derive(Clone, Copy)]
struct Group {
    block: usize,
    lanes: u32,
    state: State,
}

#[derive(Default)]
pub(super) struct Warp {
    pub(super) first_thread: u32,
    /// The lanes that exist; fewer than 32 in the last warp of some blocks.
    lanes: u32,
    /// The lanes that have not exited.
    live_lanes: u32,
    /// The live lanes that are not running.
    groups: Vec<Group>,
    copies: PendingCopies,
    pub(super) instructions: u64,
    pub(super) load_waits: u64,
}

impl Warp {
    pub(super) fn restart(&mut self, first_thread: u32, lanes: u32) {
        self.first_thread = first_thread;
        self.lanes = lanes;
        self.live_lanes = lanes;
        self.instructions = 0;
        self.load_waits = 0;
        self.groups.clear();
        self.copies.clear();
        self.park(0, lanes, State::Ready);
    }

    fn park(&mut self, block: usize, lanes: u32, state: State) {
        match self
            .groups
            .iter_mut()
            .find(|group| group.block == block && group.state == state)
        {
            Some(group) => group.lanes |= lanes,
            None if lanes == 0 => {}
            None => self.groups.push(Group {
                block,
                lanes,
                state,
            }),
        }
    }

    /// Removes and returns the ready group with the lowest basic block.
    fn take_ready(&mut self) -> Option<Group> {
        let ready = self
            .groups
            .iter()
            .enumerate()
            .filter(|(_, group)| group.state == State::Ready);
        let (index, _) = ready.min_by_key(|(_, group)| group.block)?;
        Some(self.groups.swap_remove(index))
    }
}

impl Machine<'_> {
    /// Runs a warp until all its lanes have exited or wait at a barrier.
    pub(super) fn resume(&mut self, warp: &mut Warp, rows: &mut [Row]) -> Result<(), Fault> {
        #[cfg(target_arch = "x86_64")]
        {
            if is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl")
            {
                // SAFETY: the CPU has these features, and every CPU with AVX2 has `popcnt`.
                return unsafe { self.resume_with_avx512(warp, rows) };
            }
            if is_x86_feature_detected!("avx2") {
                // SAFETY: as above.
                return unsafe { self.resume_with_avx2(warp, rows) };
            }
        }
        self.schedule(warp, rows)
    }

    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx512bw,avx512dq,avx512vl,popcnt")]
    fn resume_with_avx512(&mut self, warp: &mut Warp, rows: &mut [Row]) -> Result<(), Fault> {
        self.schedule(warp, rows)
    }

    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2,popcnt")]
    fn resume_with_avx2(&mut self, warp: &mut Warp, rows: &mut [Row]) -> Result<(), Fault> {
        self.schedule(warp, rows)
    }

    #[inline(always)]
    fn schedule(&mut self, warp: &mut Warp, rows: &mut [Row]) -> Result<(), Fault> {
        let kernel = self.kernel;
        while let Some(group) = warp.take_ready() {
            let mut registers = Registers {
                rows: &mut *rows,
                lanes: group.lanes,
                active: Row::from_mask(group.lanes),
            };
            let mut index = group.block;
            loop {
                let block = &kernel.blocks[index];
                self.execute(block, warp, &mut registers)?;
                self.visits[index].warps += 1;
                self.visits[index].threads += u64::from(group.lanes.count_ones());
                match self
                    .leave(index, warp, &registers)
                    .map_err(|fault| self.locate(fault, block.exit_line, warp))?
                {
                    Some(next) if warp.groups.is_empty() => index = next,
                    Some(next) => break warp.park(next, group.lanes, State::Ready),
                    None => break,
                }
            }
            self.release_converged(warp, rows);
        }
        match warp
            .groups
            .iter()
            .find(|group| group.state == State::Converging)
        {
            Some(group) => Err(self.divergence(
                group,
                warp,
                "not all lanes that a shuffle, vote, matrix product or warp barrier needs reach it",
            )),
            None => Ok(()),
        }
    }

    #[inline(always)]
    fn execute(
        &mut self,
        block: &BasicBlock,
        warp: &mut Warp,
        registers: &mut Registers,
    ) -> Result<(), Fault> {
        let kernel = self.kernel;
        for (index, operation) in block
            .operations
            .clone()
            .zip(&kernel.operations[block.operations.clone()])
        {
            match operation.code {
                Code::Access(access) => {
                    if let Err(fault) = self.access(access, operation, registers, warp.first_thread)
                    {
                        return Err(self.locate(fault, kernel.lines[index], warp));
                    }
                }
                Code::Fence => self.handover.has_fenced = true,
                Code::AsyncCopy(step) => {
                    self.track_copy(step, operation, registers, &mut warp.copies)
                        .map_err(|fault| self.locate(fault, kernel.lines[index], warp))?;
                }
                Code::BarrierCount => {
                    registers.write(operation.writes[0], &Row::splat(self.barrier_count))
                }
                _ => registers.compute(operation),
            }
        }
        warp.instructions += block.instruction_count;
        warp.load_waits += u64::from(std::mem::take(&mut self.has_loaded));
        Ok(())
    }

    /// Takes the exit of a basic block. Returns the next block if all running lanes go on there;
    /// otherwise they have been parked or have exited.
    #[inline(always)]
    fn leave(
        &mut self,
        index: usize,
        warp: &mut Warp,
        registers: &Registers,
    ) -> Result<Option<usize>, LaneFault> {
        let lanes = registers.lanes;
        let fault =
            |kind, text: &str, lanes| Err(Fault::new(kind, text).in_lane(first_lane(lanes)));
        if warp.instructions > self.launch.max_warp_instructions {
            return fault(
                FaultKind::Endless,
                "a warp exceeds the limit on instructions",
                lanes,
            );
        }
        match self.kernel.blocks[index].exit {
            Exit::Jump(next) => return Ok(Some(next)),
            Exit::Branch {
                condition,
                taken,
                otherwise,
            } => {
                let taking = registers.rows[condition as usize].mask() & lanes;
                if taking == lanes {
                    return Ok(Some(taken));
                } else if taking == 0 {
                    return Ok(Some(otherwise));
                }
                warp.park(taken, taking, State::Ready);
                warp.park(otherwise, lanes & !taking, State::Ready);
            }
            Exit::Table { index, ref targets } => {
                for lane in lanes_of(lanes) {
                    let Some(&target) = targets.get(registers.rows[index as usize][lane] as usize)
                    else {
                        return fault(
                            FaultKind::OutOfBounds,
                            "an indexed branch has no such target",
                            1 << lane,
                        );
                    };
                    warp.park(target, 1 << lane, State::Ready);
                }
            }
            Exit::Converge {
                members,
                may_have_exited,
                next,
            } => {
                let members = &registers.rows[members as usize];
                let outsiders =
                    row!(lane => predicate(members[lane] >> lane & 1 == 0)).mask() & lanes;
                if outsiders != 0 {
                    return fault(
                        FaultKind::Divergence,
                        "a lane is missing from its own member mask",
                        outsiders,
                    );
                }
                if lanes == ALL_LANES {
                    self.order_lanes(may_have_exited);
                    return Ok(Some(next));
                }
                warp.park(index, lanes, State::Converging);
            }
            Exit::Barrier { predicate, .. } => {
                self.barrier_arrivals +=
                    (registers.rows[predicate as usize].mask() & lanes).count_ones();
                warp.park(index, lanes, State::AtBarrier);
            }
            Exit::Return => warp.live_lanes &= !lanes,
            Exit::Trap => return fault(FaultKind::Trap, "the kernel traps", lanes),
        }
        Ok(None)
    }

    /// Only a warp barrier orders the memory accesses of lanes. Shuffles and votes do not.
    fn order_lanes(&mut self, is_warp_barrier: bool) {
        if is_warp_barrier {
            self.memory.clock.synchronise_lanes();
        }
    }

    /// Readies the groups that have all the lanes that they wait for.
    fn release_converged(&mut self, warp: &mut Warp, rows: &[Row]) {
        for group in warp
            .groups
            .iter_mut()
            .filter(|group| group.state == State::Converging)
        {
            if let Exit::Converge {
                members,
                may_have_exited,
                next,
            } = self.kernel.blocks[group.block].exit
            {
                let named = lanes_of(group.lanes)
                    .fold(0, |named, lane| named | rows[members as usize][lane]);
                let needed = if may_have_exited {
                    named & warp.live_lanes
                } else {
                    named
                };
                if needed & !group.lanes == 0 {
                    group.block = next;
                    group.state = State::Ready;
                    self.order_lanes(may_have_exited);
                }
            }
        }
    }

    /// Lets all threads pass the barrier at which they wait. Returns `false` if all have exited.
    pub(super) fn release_barrier(&self, warps: &mut [Warp]) -> Result<bool, Fault> {
        let Some((waiting_warp, waiting)) = warps
            .iter()
            .find_map(|warp| Some((warp, *warp.groups.first()?)))
        else {
            return Ok(false);
        };
        let is_elsewhere = |group: &Group| {
            group.block != waiting.block
                && matches!(
                    self.kernel.blocks[group.block].exit,
                    Exit::Barrier {
                        is_aligned: true,
                        ..
                    }
                )
        };
        if warps
            .iter()
            .any(|warp| warp.live_lanes != warp.lanes || warp.groups.iter().any(is_elsewhere))
        {
            return Err(self.divergence(
                &waiting,
                waiting_warp,
                "not all threads of the block reach this barrier",
            ));
        }
        for group in warps.iter_mut().flat_map(|warp| &mut warp.groups) {
            if let Exit::Barrier { next, .. } = self.kernel.blocks[group.block].exit {
                group.block = next;
                group.state = State::Ready;
            }
        }
        Ok(true)
    }

    #[cold]
    fn divergence(&self, group: &Group, warp: &Warp, description: &str) -> Fault {
        let fault = Fault::new(FaultKind::Divergence, description).in_lane(first_lane(group.lanes));
        self.locate(fault, self.kernel.blocks[group.block].exit_line, warp)
    }

    #[cold]
    fn locate(&self, fault: LaneFault, source: SourceLine, warp: &Warp) -> Fault {
        fault.fault.at(Site {
            kernel: self.kernel.name.clone(),
            line: source.line,
            call_line: source.call_line,
            block: self.block,
            thread: warp.first_thread + fault.lane as u32,
        })
    }
}

//! Checks a warp's access to one buffer for bounds, alignment, unwritten reads and races, and
//! records it in the buffer's shadow. Vectorised paths accept the common cases; the exact path,
//! which goes lane by lane, decides the rest.

use super::Handover;
use crate::error::{Fault, FaultKind, LaneFault};
use crate::memory::Buffer;
use crate::memory::shadow::{Clock, SEVERAL_LANES, STRONG, Shadow};
use crate::program::{Access, AccessKind};
use crate::row::{ALL_LANES, LANES, Row, first_lane, lanes_of, predicate, row};

/// An access of some lanes to one buffer.
pub(super) struct Request {
    pub(super) access: Access,
    pub(super) lanes: u32,
    /// Each lane's offset in bytes. The other lanes repeat the offset of the first of `lanes`.
    pub(super) offsets: Row,
}

/// What the checks of an access depend on, besides the buffer.
pub(super) struct Context<'a> {
    pub(super) clock: Clock,
    pub(super) handover: &'a Handover,
    /// What a fault calls the buffer.
    pub(super) name: &'a str,
    pub(super) rows: &'a [Row],
    /// The slots of the words that a store writes.
    pub(super) data: &'a [u16],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// All lanes have the same offset.
    Uniform,
    /// The whole warp accesses consecutive elements.
    Contiguous,
    /// The whole warp accesses increasing offsets, so no two lanes overlap.
    Increasing,
    Scattered,
}

impl Request {
    #[inline(always)]
    pub(super) fn pattern(&self) -> Pattern {
        let first = self.offsets[0];
        let size = u32::from(self.access.bytes);
        if row!(lane => self.offsets[lane] ^ first).union() == 0 {
            Pattern::Uniform
        } else if self.lanes != ALL_LANES {
            Pattern::Scattered
        } else if row!(lane => self.offsets[lane] ^ first.wrapping_add(size * lane as u32)).union() == 0 {
            Pattern::Contiguous
        } else if row!(lane => predicate(self.offsets[lane] <= self.offsets[lane.saturating_sub(1)])).mask() == 1 {
            Pattern::Increasing
        } else {
            Pattern::Scattered
        }
    }

    /// Checks bounds and alignment.
    #[inline(always)]
    pub(super) fn check_bounds(&self, size: usize, name: &str) -> Result<(), LaneFault> {
        let bytes = u32::from(self.access.bytes);
        let limit = (size as u32 + 1).saturating_sub(bytes);
        let is_bad =
            row!(lane => predicate(self.offsets[lane] >= limit) | self.offsets[lane] & (bytes - 1));
        if is_bad.union() == 0 {
            return Ok(());
        }
        let lane = first_lane(!is_bad.lanes_with(0) & self.lanes);
        Err(if self.offsets[lane] >= limit {
            self.fault(
                FaultKind::OutOfBounds,
                lane,
                name,
                &format!("exceeds its {size} bytes"),
            )
        } else {
            self.fault(FaultKind::Misaligned, lane, name, "is misaligned")
        })
    }

    #[cold]
    fn fault(&self, kind: FaultKind, lane: usize, name: &str, problem: &str) -> LaneFault {
        let action = match self.access.kind {
            AccessKind::Load => "a load",
            AccessKind::Store => "a store",
            AccessKind::Atomic { .. } => "an atomic",
        };
        let description = format!(
            "{action} of {} bytes at offset {} of {name} {problem}",
            self.access.bytes, self.offsets[lane] as i32
        );
        Fault::new(kind, description).in_lane(lane)
    }
}

/// Checks and records an access that is within bounds.
#[inline(always)]
pub(super) fn record(
    request: &Request,
    pattern: Pattern,
    buffer: &mut Buffer,
    context: &Context,
) -> Result<(), LaneFault> {
    let shadow = &mut buffer.shadow;
    let clock = context.clock;
    shadow.align_cells(request.access.bytes.into());
    let is_accepted = !request.access.is_strong
        && match (pattern, request.access.kind) {
            (Pattern::Contiguous, _) => record_contiguous(request, shadow, clock),
            (Pattern::Uniform, AccessKind::Load) => record_uniform_load(request, shadow, clock),
            (Pattern::Increasing, _) => record_disjoint(request, shadow, clock),
            (Pattern::Scattered, AccessKind::Load) => record_scattered_load(request, shadow, clock),
            _ => false,
        };
    // Recording a part of an access twice changes nothing.
    if is_accepted {
        Ok(())
    } else {
        record_exactly(request, buffer, context)
    }
}

/// Checks a plain load or store of one cell for each lane, and returns the stamps to record: read
/// stamps for a load, and write stamps for a store.
#[inline(always)]
fn new_stamps(is_load: bool, writes: &Row, reads: &Row, own: &Row, clock: Clock) -> Option<Row> {
    if is_load {
        let is_bad = row!(i => predicate((writes[i] < clock.written) | clock.is_concurrent(writes[i], own[i])));
        (is_bad.union() == 0).then_some(row!(i => clock.merge(reads[i], own[i])))
    } else {
        let is_bad = row!(i => predicate(clock.is_concurrent(writes[i], own[i]) | clock.is_concurrent(reads[i], own[i])));
        (is_bad.union() == 0).then_some(*own)
    }
}

#[inline(always)]
fn cells_per_lane(request: &Request, shadow: &Shadow) -> usize {
    usize::from(request.access.bytes) >> shadow.cell_log
}

#[inline(always)]
fn record_contiguous(request: &Request, shadow: &mut Shadow, clock: Clock) -> bool {
    let is_load = matches!(request.access.kind, AccessKind::Load);
    let count = cells_per_lane(request, shadow);
    let first = request.offsets[0] as usize >> shadow.cell_log;
    for part in 0..count {
        let writes = &mut shadow.writes[first + part * LANES..][..LANES];
        let reads = &mut shadow.reads[first + part * LANES..][..LANES];
        let own =
            row!(i => clock.stamp(0) + 2 * (((part * LANES + i) as u32) >> count.trailing_zeros()));
        let Some(stamps) = new_stamps(
            is_load,
            &row!(i => writes[i]),
            &row!(i => reads[i]),
            &own,
            clock,
        ) else {
            return false;
        };
        (if is_load { reads } else { writes }).copy_from_slice(&stamps.0);
    }
    true
}

#[inline(always)]
fn record_disjoint(request: &Request, shadow: &mut Shadow, clock: Clock) -> bool {
    let is_load = matches!(request.access.kind, AccessKind::Load);
    let own = row!(lane => clock.stamp(lane));
    for part in 0..cells_per_lane(request, shadow) {
        let cells = row!(lane => (request.offsets[lane] >> shadow.cell_log) + part as u32);
        let writes = row!(lane => shadow.writes[cells[lane] as usize]);
        let reads = row!(lane => shadow.reads[cells[lane] as usize]);
        let Some(stamps) = new_stamps(is_load, &writes, &reads, &own, clock) else {
            return false;
        };
        let target = if is_load {
            &mut shadow.reads[..]
        } else {
            &mut shadow.writes[..]
        };
        for lane in 0..LANES {
            target[cells[lane] as usize] = stamps[lane];
        }
    }
    true
}

/// Accepts a load only of cells that this warp has not written since it last synchronised.
#[inline(always)]
fn is_readable_by_all(write: u32, clock: Clock) -> bool {
    (write >= clock.written) & (write < clock.lanes) & !clock.is_from_other_warp(write)
}

#[inline(always)]
fn record_uniform_load(request: &Request, shadow: &mut Shadow, clock: Clock) -> bool {
    let reader = if request.lanes.is_power_of_two() {
        first_lane(request.lanes)
    } else {
        SEVERAL_LANES
    };
    let first = request.offsets[0] as usize >> shadow.cell_log;
    for cell in first..first + cells_per_lane(request, shadow) {
        if !is_readable_by_all(shadow.writes[cell], clock) {
            return false;
        }
        shadow.reads[cell] = clock.merge(shadow.reads[cell], clock.stamp(reader));
    }
    true
}

#[inline(always)]
fn record_scattered_load(request: &Request, shadow: &mut Shadow, clock: Clock) -> bool {
    for part in 0..cells_per_lane(request, shadow) {
        let cells = row!(lane => (request.offsets[lane] >> shadow.cell_log) + part as u32);
        let writes = row!(lane => shadow.writes[cells[lane] as usize]);
        if row!(lane => predicate(!is_readable_by_all(writes[lane], clock))).union() != 0 {
            return false;
        }
        // The stamp of another warp's read stays, which is the usual case for a table.
        let reads = row!(lane => shadow.reads[cells[lane] as usize]);
        let changing = row!(lane => predicate(!clock.is_from_other_warp(reads[lane]))).mask();
        for lane in lanes_of(changing & request.lanes) {
            let read = &mut shadow.reads[cells[lane] as usize];
            let own = clock.stamp(lane);
            *read = if *read >= clock.lanes && *read != own {
                clock.stamp(SEVERAL_LANES)
            } else {
                own
            };
        }
    }
    true
}

/// Checks whether a lane stores the bytes that are there already, or that an earlier lane of the
/// same store puts there. Such stores may race with each other, as when many threads raise one
/// flag.
fn repeats_store(request: &Request, lane: usize, words: &[u32], context: &Context) -> bool {
    let size = usize::from(request.access.bytes);
    let stored = |lane: usize| {
        let data = context.data.iter().take(size.div_ceil(4));
        data.flat_map(move |&slot| context.rows[usize::from(slot)][lane].to_le_bytes())
            .take(size)
    };
    let offset = request.offsets[lane];
    match lanes_of(request.lanes)
        .take_while(|&other| other < lane)
        .find(|&other| request.offsets[other] == offset)
    {
        Some(earlier) => stored(lane).eq(stored(earlier)),
        None => stored(lane).eq(
            bytemuck::cast_slice::<u32, u8>(words)[offset as usize..][..size]
                .iter()
                .copied(),
        ),
    }
}

fn record_exactly(
    request: &Request,
    buffer: &mut Buffer,
    context: &Context,
) -> Result<(), LaneFault> {
    let Context {
        clock,
        handover,
        name,
        ..
    } = *context;
    let shadow = &mut buffer.shadow;
    let Access {
        kind, is_strong, ..
    } = request.access;
    let is_load = matches!(kind, AccessKind::Load);
    let is_store = matches!(kind, AccessKind::Store);
    let count = cells_per_lane(request, shadow);
    for lane in lanes_of(request.lanes) {
        let own = clock.stamp(lane);
        let race = |stamp, action| {
            let other = if clock.is_from_other_block(stamp) {
                "another block"
            } else if clock.is_from_other_warp(stamp) {
                "another warp"
            } else {
                "another lane"
            };
            request.fault(
                FaultKind::Race,
                lane,
                name,
                &format!("races with a {action} by {other}"),
            )
        };
        let conflicts = |stamp| clock.is_concurrent(stamp, own) && !handover.orders(stamp, clock);
        let first = request.offsets[lane] as usize >> shadow.cell_log;
        for cell in first..first + count {
            let write = &mut shadow.writes[cell];
            let read = &mut shadow.reads[cell];
            if !is_store && *write < clock.written {
                return Err(request.fault(
                    FaultKind::Unwritten,
                    lane,
                    name,
                    "reads unwritten memory",
                ));
            }
            let is_contested = !(is_strong && *write & STRONG != 0) && conflicts(*write);
            if is_contested && !(is_store && repeats_store(request, lane, &buffer.words, context)) {
                return Err(race(*write, "write"));
            }
            if !is_load && conflicts(*read) {
                return Err(race(*read, "read"));
            }
            match (is_load, is_strong) {
                (true, true) => {}
                (true, false) => *read = clock.merge(*read, own),
                (false, true) => *write = clock.merge(*write, own) | STRONG,
                (false, false) if is_contested => *write = clock.merge(*write, own),
                (false, false) => *write = own,
            }
        }
    }
    Ok(())
}

impl Handover {
    /// Checks whether another block has published the access with this stamp, and the running block
    /// may have seen that.
    fn orders(&self, stamp: u32, clock: Clock) -> bool {
        let candidate = self.released.partition_point(|range| range.end <= stamp);
        self.has_acquired
            && clock.is_from_other_block(stamp)
            && self
                .released
                .get(candidate)
                .is_some_and(|range| range.contains(&stamp))
    }
}

//! Counts the 32-byte sectors in which a GPU transfers global memory.

use crate::counts::Footprint;
use crate::memory::origin;
use crate::row::{LANES, Row, join, row};

const SECTOR_LOG: u32 = 5;
/// The length at which a log first drops its duplicates.
const MIN_COMPACTED_LENGTH: usize = 1 << 16;

/// Returns the number of distinct sectors at these offsets.
#[inline(always)]
pub(super) fn distinct_sectors(offsets: &Row) -> u64 {
    let sectors = row!(lane => offsets[lane] >> SECTOR_LOG);
    let previous = row!(lane => sectors[lane.saturating_sub(1)]);
    let mut rises = 0u32;
    let mut falls = 0u32;
    for lane in 0..LANES {
        rises += u32::from(sectors[lane] > previous[lane]);
        falls += u32::from(sectors[lane] < previous[lane]);
    }
    if rises == 0 || falls == 0 {
        return u64::from(1 + rises + falls);
    }
    let mut is_repeated = Row::ZERO;
    for earlier in 0..LANES {
        let sector = sectors[earlier];
        is_repeated = row!(lane => is_repeated[lane] | u32::from((sectors[lane] == sector) & (lane as u32 > earlier as u32)));
    }
    LANES as u64 - u64::from(is_repeated.0.iter().sum::<u32>())
}

/// The sectors that a launch on sparse memory has accessed.
#[derive(Default)]
pub(super) struct SectorLog {
    /// The addresses of loaded sectors, and of written ones.
    addresses: [Vec<u64>; 2],
    compacted_length: usize,
}

impl SectorLog {
    pub(super) fn record(&mut self, low: &Row, high: u32, is_written: bool) {
        let addresses = &mut self.addresses[usize::from(is_written)];
        for word in low.0 {
            let address = join(word >> SECTOR_LOG << SECTOR_LOG, high);
            if addresses.last() != Some(&address) {
                addresses.push(address);
            }
        }
        if addresses.len() > MIN_COMPACTED_LENGTH.max(4 * self.compacted_length) {
            addresses.sort_unstable();
            addresses.dedup();
            self.compacted_length = self.compacted_length.max(addresses.len());
        }
    }

    pub(super) fn into_footprints(self) -> Vec<Footprint> {
        let mut footprints = Vec::new();
        for (mut addresses, is_written) in self.addresses.into_iter().zip([false, true]) {
            addresses.retain(|&address| address >= origin(address));
            addresses.sort_unstable();
            addresses.dedup();
            for run in addresses.chunk_by(|&a, &b| origin(a) == origin(b)) {
                let allocation = origin(run[0]);
                footprints.push(Footprint {
                    allocation,
                    is_written,
                    span: run[0] - allocation..run[run.len() - 1] - allocation + (1 << SECTOR_LOG),
                    sectors: run.len() as u64,
                });
            }
        }
        footprints
    }
}

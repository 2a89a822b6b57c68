//! Holds disk space for a coordinator's log, so that the log can still be written after another
//! program has filled the disk.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

/// The reserve's size, unless the disk is small. It is half of what blobs must leave free, so
/// released space never goes to them.
const MAX_BYTES: u64 = 32 << 20;
const DISK_DIVISOR: u64 = 32;
/// Space that a write may need beyond twice its size, for a database's pages and for metadata.
const MARGIN_BYTES: u64 = 256 << 10;

/// Space in a file without a name, which is released when the process ends. Errors are ignored: the
/// log works without a reserve, and reports its own failures.
#[derive(Debug)]
pub struct DiskReserve(Option<File>);

impl DiskReserve {
    /// Reserves space on the disk of a folder that only this process uses.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        let path = folder.join("reserve");
        let reserve = Self(File::create(&path).ok());
        let _ = std::fs::remove_file(path);
        reserve.make_room(0);
        reserve
    }

    /// Releases as much as a write of `bytes` bytes lacks, or refills the reserve if there is space.
    pub fn make_room(&self, bytes: usize) {
        if let Some(file) = &self.0 {
            let _ = resize(file, 2 * bytes as u64 + MARGIN_BYTES);
        }
    }
}

fn resize(file: &File, needed: u64) -> std::io::Result<()> {
    let stat = fstatvfs(file)?;
    let [free, total] =
        [stat.f_bavail, stat.f_blocks].map(|blocks| blocks.saturating_mul(stat.f_frsize));
    let target = MAX_BYTES.min(total / DISK_DIVISOR);
    let held = file.metadata()?.len();
    if free < needed {
        // Release no more, because the program that filled the disk may take it.
        file.set_len(held.saturating_sub(needed - free))?;
    } else if held < target && free - needed >= target {
        fallocate(file, FallocateFlags::empty(), 0, target)?;
    }
    Ok(())
}

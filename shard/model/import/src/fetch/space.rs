//! Checks free disk space before large files are written.

use super::error::{FetchError, io_error_at};
use std::path::Path;

/// Space that is always left free on a disk, because other processes need some too.
pub const RESERVE_BYTES: u64 = 256 << 20;

/// Returns the number of bytes available on the disk of an existing folder.
///
/// # Errors
/// Returns the operating system's error.
pub fn free(folder: &Path) -> std::io::Result<u64> {
    let stat = rustix::fs::statvfs(folder)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Checks that `bytes` fit on the disk of `folder`, with a reserve.
///
/// # Errors
/// Returns [`FetchError::DiskFull`] if they do not fit.
pub fn ensure(folder: &Path, bytes: u64) -> Result<(), FetchError> {
    let free = free(folder).map_err(io_error_at(folder))?;
    let needed = bytes.saturating_add(RESERVE_BYTES);
    if bytes > 0 && needed > free {
        return Err(FetchError::DiskFull {
            path: folder.to_owned(),
            needed,
            free,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_full_error_reports_needed_and_free_bytes() {
        let folder = tempfile::tempdir().unwrap();
        ensure(folder.path(), 1).unwrap();
        let free = free(folder.path()).unwrap();
        let error = ensure(folder.path(), u64::MAX - RESERVE_BYTES).unwrap_err();
        let FetchError::DiskFull {
            needed,
            free: reported,
            ..
        } = &error
        else {
            panic!("{error}")
        };
        assert!(
            *needed == u64::MAX && reported.abs_diff(free) < 1 << 33,
            "{error}"
        );
    }
}

//! Exclusive advisory locks between processes. The operating system releases a lock when its
//! process ends, even after a crash.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::Access;

/// The operating system cannot wait for a lock with a timeout, so it is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An exclusive lock on a file, held until this value is dropped.
#[derive(Debug)]
pub struct FileLock {
    _file: File,
}

impl FileLock {
    /// Locks the file at `path`, and waits while another process holds the lock. Creates the file
    /// if it is missing.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked.
    pub fn acquire(path: &Path, access: Access) -> io::Result<Self> {
        let file = open(path, access)?;
        file.lock()?;
        Ok(Self { _file: file })
    }

    /// Locks the file at `path`, or returns `None` if the lock is already held. Creates the file if
    /// it is missing.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked.
    pub fn try_acquire(path: &Path, access: Access) -> io::Result<Option<Self>> {
        Self::try_from_file(open(path, access)?)
    }

    /// Locks the file at `path`, or returns `None` if the lock is still held after `timeout`.
    /// Creates the file if it is missing.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked.
    pub fn acquire_within(
        path: &Path,
        access: Access,
        timeout: Duration,
    ) -> io::Result<Option<Self>> {
        let started = Instant::now();
        loop {
            let lock = Self::try_acquire(path, access)?;
            if lock.is_some() || started.elapsed() >= timeout {
                return Ok(lock);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Locks a file that is already open, or returns `None` if the lock is already held.
    ///
    /// # Errors
    /// Fails if the file system does not support locks.
    pub fn try_from_file(file: File) -> io::Result<Option<Self>> {
        match file.try_lock() {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

fn open(path: &Path, access: Access) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(access.mode())
        .open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_excludes_others_until_it_is_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        std::fs::write(&path, "contents").unwrap();
        let lock = FileLock::acquire(&path, Access::Umask).unwrap();
        assert!(
            FileLock::try_acquire(&path, Access::Umask)
                .unwrap()
                .is_none()
        );
        drop(lock);
        assert!(
            FileLock::try_acquire(&path, Access::Umask)
                .unwrap()
                .is_some()
        );
        assert_eq!(std::fs::read(&path).unwrap(), b"contents");
    }

    #[test]
    fn a_lock_is_acquired_only_if_it_is_released_within_the_timeout() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        let acquire = |timeout| FileLock::acquire_within(&path, Access::Umask, timeout).unwrap();
        let lock = acquire(Duration::ZERO).unwrap();
        assert!(acquire(2 * POLL_INTERVAL).is_none());
        std::thread::spawn(move || {
            std::thread::sleep(5 * POLL_INTERVAL);
            drop(lock);
        });
        assert!(acquire(Duration::from_secs(60)).is_some());
    }
}

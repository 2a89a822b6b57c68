//! Defines the all-reduce among devices of one process, and the speed of their link.

use super::DeviceError;
use std::any::Any;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A connection over which devices sum arrays. Each device has a rank, and a thread of its own.
/// Dropping the connection ends all of its work on the devices.
pub trait Collective: Any + Send + Sync {
    /// Replaces `count` 32-bit words with their wrapping sums over all ranks, after the device's
    /// earlier work, and waits for the result. Every rank must make the call.
    ///
    /// # Safety
    /// The words must be memory of this rank's device, and no other thread may use the rank.
    ///
    /// # Errors
    /// [`DeviceError::Link`] if the link fails, times out or is cancelled; otherwise the error of
    /// this rank's device. The connection is then unusable.
    unsafe fn all_reduce(&self, rank: usize, address: u64, count: usize)
    -> Result<(), DeviceError>;

    /// Makes every current and later call fail, on all ranks.
    fn cancel(&self);

    /// Like [`Self::cancel`], and also starts to end the calls that are blocked inside the driver.
    /// It does not wait, and is repeated until those calls have returned.
    fn abort(&self) {}

    /// Returns the longest times of calls that still work, if a call can block at all.
    fn time_limits(&self) -> Option<TimeLimits> {
        None
    }

    /// Returns the addresses of the buffer through which a rank's words pass. Words that start
    /// there need no copy.
    fn buffer(&self, _rank: usize) -> Option<Range<u64>> {
        None
    }

    /// Returns the speed of a link that has no clock to measure it with.
    fn known_speed(&self) -> Option<LinkSpeed> {
        None
    }
}

/// The times after which calls count as blocked, because their own timeouts should have ended them.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimits {
    /// For one call that uses the link.
    pub(crate) link_call: Duration,
    /// For any wait for a device.
    pub(crate) device_wait: Duration,
}

/// One device's end of a [`Collective`].
#[derive(Clone)]
pub struct Rank {
    pub(crate) collective: Arc<dyn Collective>,
    pub(crate) index: usize,
}

impl Rank {
    /// Returns the end of the device that had this index when they were connected.
    #[must_use]
    pub const fn new(collective: Arc<dyn Collective>, index: usize) -> Self {
        Self { collective, index }
    }
}

/// The time that an all-reduce takes among some devices.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkSpeed {
    latency_seconds: f64,
    bytes_per_second: f64,
}

impl LinkSpeed {
    /// Creates a speed from the time of an empty all-reduce, and the bytes of one rank's array that
    /// are summed in a second.
    #[must_use]
    pub const fn new(latency_seconds: f64, bytes_per_second: f64) -> Self {
        Self {
            latency_seconds,
            bytes_per_second,
        }
    }

    /// Returns the time of an empty all-reduce.
    #[must_use]
    pub const fn latency_seconds(&self) -> f64 {
        self.latency_seconds
    }

    /// Returns the bytes of one rank's array that are summed in a second.
    #[must_use]
    pub const fn bytes_per_second(&self) -> f64 {
        self.bytes_per_second
    }

    /// Returns the time of one all-reduce of an array of this size.
    #[must_use]
    pub fn seconds(&self, bytes: usize) -> f64 {
        self.latency_seconds + bytes as f64 / self.bytes_per_second
    }
}

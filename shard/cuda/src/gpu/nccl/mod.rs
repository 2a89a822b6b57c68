//! Copies and sums data between GPUs with NCCL, which is loaded at run time if it is installed. No
//! proof depends on NCCL: without the library, or after its first failure, the same bytes are
//! copied through the host.
//!
//! One thread issues both the send and the receive of a copy, in one NCCL group and on dedicated
//! streams. The sending GPU therefore continues its work, and two copies cannot deadlock. NCCL's
//! reductions serve only generation, because NCCL has no arithmetic in the proof's prime field.
//!
//! Every step has a timeout, after which the communicators are aborted.

mod bootstrap;
mod communicators;
mod library;
mod sums;

pub use bootstrap::missing_settings;
pub use communicators::Communicators;
pub use library::{version, version_for_sums};
pub(super) use sums::Sums;

use super::exchange::{EXCHANGE_BYTES, ExchangeBuffer, copy_within};
use super::exclusion::Activity;
use super::wait::Timeout;
use super::{Gpu, lock};
use crate::device::{Device as _, DeviceError};
use communicators::in_group;
use cudarc::driver::DriverError;
use cudarc::nccl::result::{self, NcclError};
use cudarc::nccl::sys;
use std::ffi::{CStr, c_int, c_void};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Timeout for copying one exchange buffer, or for a pass with its sums. Either takes less than a
/// second on any bus, and never finishes if the path between the GPUs is blocked.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);
/// Environment variable that changes the timeouts for connecting, copying and summing.
const TIMEOUT_VARIABLE: &str = "OBELYSK_NCCL_TIMEOUT_MS";
/// Number of bytes in the test copy that each GPU sends to each other GPU before the link is used.
const TEST_COPY_BYTES: usize = 1 << 16;
/// Troubleshooting hint that is appended to error messages.
const HINT: &str =
    "set NCCL_DEBUG=WARN for details; in a container, provide shared memory (`--shm-size 1g`)";

/// Connects the GPUs with NCCL, after checking that a test copy arrives intact between every pair.
/// Does nothing for fewer than two GPUs.
///
/// # Errors
/// [`DeviceError::Link`], or an error from one of the GPUs. The GPUs then remain unlinked but still
/// work.
pub fn link(gpus: &mut [Gpu]) -> Result<(), DeviceError> {
    if gpus.len() < 2 {
        return Ok(());
    }
    let ordinals: Vec<usize> = gpus.iter().map(Gpu::ordinal).collect();
    let buffers = gpus.iter().map(|gpu| ExchangeBuffer::new(&gpu.queue));
    let ranks = Ranks {
        buffers: buffers.collect::<Result<_, _>>()?,
        communicators: Communicators::open(&ordinals)?,
        copy_timeout: Timeout::from_env(TIMEOUT_VARIABLE, COPY_TIMEOUT),
    };
    let count = gpus.len();
    let pairs = (0..count).flat_map(|rank| (0..count).map(move |next| (rank, next)));
    for (rank, peer) in pairs.filter(|(rank, peer)| rank != peer) {
        let gpu = &gpus[rank];
        let sent = (0..TEST_COPY_BYTES)
            .map(|i| ((i + rank) % 251) as u8)
            .collect::<Vec<_>>();
        let mut received = vec![0; TEST_COPY_BYTES];
        let from = gpu.allocate(TEST_COPY_BYTES)?;
        let to = gpus[peer].allocate(TEST_COPY_BYTES)?;
        gpu.upload(&from, 0, &sent)?;
        gpu.synchronise().and(gpus[peer].synchronise())?;
        let source = (rank, from.address());
        // SAFETY: both allocations have that many bytes, are on these GPUs, and are freed only
        // after the copy has finished or the ranks have been dropped.
        if let Err(error) = unsafe { ranks.copy(source, (peer, to.address()), TEST_COPY_BYTES) } {
            drop(ranks);
            return Err(error);
        }
        gpus[peer].download(&to, 0, &mut received)?;
        if received != sent {
            return Err(DeviceError::Link(
                "a test copy between GPUs was corrupted; try NCCL_P2P_DISABLE=1".to_owned(),
            ));
        }
    }
    let link = Arc::new(Link(Mutex::new(Some(ranks))));
    for (rank, gpu) in gpus.iter_mut().enumerate() {
        gpu.link = Some((link.clone(), rank));
    }
    Ok(())
}

fn nccl_error(error: NcclError) -> DeviceError {
    // SAFETY: the library returned this code, and it has a static string for every code.
    let text = unsafe { CStr::from_ptr(sys::ncclGetErrorString(error.0)) };
    let mut message = text.to_string_lossy().into_owned();
    // The code only names a kind of error. The last warning names the cause, and often its remedy.
    // SAFETY: NCCL ignores the communicator, and returns null or its own static buffer.
    let warning = unsafe { sys::ncclGetLastError(std::ptr::null_mut()) };
    if !warning.is_null() {
        // SAFETY: the buffer always ends with a NUL.
        let warning = unsafe { CStr::from_ptr(warning) }.to_string_lossy();
        let words: Vec<&str> = warning.split_whitespace().collect();
        if !words.is_empty() {
            message = format!("{message} ({})", words.join(" "));
        }
    }
    DeviceError::Link(format!("{message}; {HINT}"))
}

fn driver_error(error: DriverError) -> DeviceError {
    DeviceError::Link(format!("{error}; {HINT}"))
}

fn timeout_error(step: &str, timeout: Timeout) -> DeviceError {
    DeviceError::Link(format!(
        "{step} did not finish within {timeout}; try NCCL_P2P_DISABLE=1; {HINT}"
    ))
}

/// One end of a copy: a GPU's rank and an address in its memory.
type Endpoint = (usize, u64);

/// The communicator and exchange buffer of each connected GPU, indexed by its rank.
struct Ranks {
    // Dropped first, so that no copy is still using the exchange buffers when they are freed.
    communicators: Communicators,
    buffers: Vec<ExchangeBuffer>,
    copy_timeout: Timeout,
}

impl Ranks {
    /// # Safety
    /// Both endpoints must point to `bytes` bytes of memory, on two different GPUs, that no other
    /// work writes during the call. After an error, `self` must be dropped before they are reused.
    unsafe fn copy(&self, from: Endpoint, to: Endpoint, bytes: usize) -> Result<(), DeviceError> {
        let outgoing = &self.buffers[from.0];
        let incoming = &self.buffers[to.0];
        for offset in (0..bytes).step_by(EXCHANGE_BYTES) {
            outgoing.queue.bind().and(incoming.queue.bind())?;
            let count = EXCHANGE_BYTES.min(bytes - offset);
            // SAFETY: the range is within the memory that the caller guarantees, and within the
            // exchange buffer.
            unsafe {
                copy_within(
                    &outgoing.stream,
                    from.1 + offset as u64,
                    outgoing.address,
                    count,
                )
            }?;
            self.queue_transfer(from.0, to.0, count)?;
            // SAFETY: as for the outgoing copy.
            unsafe {
                copy_within(
                    &incoming.stream,
                    incoming.address,
                    to.1 + offset as u64,
                    count,
                )
            }?;
            self.wait(outgoing)?;
            self.wait(incoming)?;
        }
        Ok(())
    }

    /// Queues a copy from one rank's exchange buffer to another's, in the streams of both.
    fn queue_transfer(&self, from: usize, to: usize, bytes: usize) -> Result<(), DeviceError> {
        let data_type = sys::ncclDataType_t::ncclUint8;
        let stream = |rank: usize| self.buffers[rank].stream.cu_stream().cast();
        let buffer = |rank: usize| self.buffers[rank].address as *mut c_void;
        in_group(|| {
            // SAFETY: a rank's exchange buffer, stream and communicator belong to the same GPU, and
            // the buffer has at least this many bytes.
            self.communicators.call(from, |handle| unsafe {
                result::send(
                    buffer(from),
                    bytes,
                    data_type,
                    to as c_int,
                    handle,
                    stream(from),
                )
            })?;
            // SAFETY: as for the sender.
            self.communicators.call(to, |handle| unsafe {
                result::recv(
                    buffer(to),
                    bytes,
                    data_type,
                    from as c_int,
                    handle,
                    stream(to),
                )
            })?;
            Ok(())
        })?;
        self.communicators.wait_until_ready("starting a copy")
    }

    /// Waits for an exchange buffer's stream. Fails on an NCCL error or after the timeout.
    fn wait(&self, buffer: &ExchangeBuffer) -> Result<(), DeviceError> {
        let event = buffer.stream.record_event(None).map_err(driver_error)?;
        let is_done = || {
            // A failed copy also leaves its stream, so the state must be read after the event.
            let has_passed = event.try_is_complete().map_err(driver_error)?;
            Ok(self.communicators.are_ready()? && has_passed)
        };
        if self.copy_timeout.poll::<DeviceError>(is_done)? {
            Ok(())
        } else {
            Err(timeout_error("a copy", self.copy_timeout))
        }
    }
}

/// An NCCL connection between GPUs. It is disabled permanently after its first failure.
pub(super) struct Link(Mutex<Option<Ranks>>);

impl Link {
    /// Returns `true` if no copy has failed yet.
    pub(super) fn is_up(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// Copies `bytes` bytes between two GPUs and returns whether they arrived.
    ///
    /// # Safety
    /// Same requirements as [`Ranks::copy`].
    pub(super) unsafe fn copy(&self, from: Endpoint, to: Endpoint, bytes: usize) -> bool {
        let mut ranks = lock(&self.0);
        // An abort may wait for the whole GPU, so it belongs to the same activity as the copy.
        let unused_buffers = Activity::Blocking.run(|| {
            // SAFETY: guaranteed by the caller.
            let error = unsafe { ranks.as_ref()?.copy(from, to, bytes) }.err()?;
            tracing::warn!(%error, "a copy between GPUs failed");
            let failed = ranks.take()?;
            drop(failed.communicators);
            Some(failed.buffers)
        });
        drop(unused_buffers);
        ranks.is_some()
    }
}

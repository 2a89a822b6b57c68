//! Measures a device's peak rates and the bandwidth of uploads to it.

use super::{CheckError, ensure_equal};
use crate::ceilings::Ceilings;
use crate::{BenchmarkSize, CudaBackend, Device, DeviceError};
use serde::Serialize;
use std::time::{Duration, Instant};

/// Number of times that the workload may grow fourfold, before it has its full size.
const GROWTH_STEPS: u32 = 10;
/// The workload stops growing once measuring it takes this long. By then a GPU is saturated, and an
/// emulated one has not yet taken minutes.
const LONG_ENOUGH: Duration = Duration::from_millis(400);
/// The smallest upload that is timed: enough to go through pinned memory.
const MIN_UPLOAD_BYTES: usize = 256 << 10;
/// The largest: about the weights of one layer of a large model.
const MAX_UPLOAD_BYTES: usize = 256 << 20;
/// Number of timed uploads. The fastest counts, because the first also allocates pinned memory.
const UPLOAD_RUNS: usize = 3;

/// A device's peak rates, with the workload on which they were measured.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct Rates {
    /// The rates.
    pub per_second: Ceilings,
    /// Number of bytes that were copied.
    pub copied_bytes: usize,
    /// Number of thread blocks that computed.
    pub blocks: u32,
    /// Number of loop iterations of each thread.
    pub rounds: u32,
}

/// The bandwidth from the host to a device, by the host's clock.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct UploadRates {
    /// Size of each upload.
    pub bytes: usize,
    /// The bandwidth in the kernels' stream.
    pub ordered_bytes_per_second: f64,
    /// The bandwidth in the stream that loads weights beside the kernels.
    pub overlapped_bytes_per_second: f64,
}

/// Measures the peak rates on growing workloads. The results of their kernels are checked too.
pub(super) fn peak_rates<D: Device>(gpu: &CudaBackend<D>) -> Result<Rates, CheckError> {
    let full = BenchmarkSize::for_device(&gpu.device().facts());
    let mut steps_left = GROWTH_STEPS;
    loop {
        let size = BenchmarkSize {
            bytes: full.bytes >> (2 * steps_left),
            blocks: (full.blocks >> steps_left).max(1),
            rounds: (full.rounds >> steps_left).max(1),
            ..full
        };
        let started = Instant::now();
        let per_second = gpu.ceilings(size, u64::from(steps_left))?;
        if steps_left == 0 || started.elapsed() >= LONG_ENOUGH {
            return Ok(Rates {
                per_second,
                copied_bytes: size.bytes,
                blocks: size.blocks,
                rounds: size.rounds,
            });
        }
        steps_left -= 1;
    }
}

/// Times both kinds of upload, of about as many bytes as `rates` copied, and reads them back.
pub(super) fn uploads<D: Device>(
    device: &D,
    rates: Option<Rates>,
) -> Result<UploadRates, CheckError> {
    let bytes = rates
        .map_or(0, |rates| rates.copied_bytes)
        .clamp(MIN_UPLOAD_BYTES, MAX_UPLOAD_BYTES);
    Ok(UploadRates {
        bytes,
        ordered_bytes_per_second: upload_rate(device, &test_bytes(bytes, 0), D::upload)?,
        overlapped_bytes_per_second: upload_rate(
            device,
            &test_bytes(bytes, 1),
            D::upload_overlapped,
        )?,
    })
}

fn upload_rate<D: Device>(
    device: &D,
    sent: &[u8],
    upload: impl Fn(&D, &D::Memory, usize, &[u8]) -> Result<(), DeviceError>,
) -> Result<f64, CheckError> {
    let mut fastest = Duration::MAX;
    let mut received = vec![0; sent.len()];
    for _ in 0..UPLOAD_RUNS {
        let memory = device.allocate_idle(sent.len())?;
        let started = Instant::now();
        upload(device, &memory, 0, sent)?;
        device.synchronise()?;
        fastest = fastest.min(started.elapsed());
        device.download(&memory, 0, &mut received)?;
        ensure_equal("uploaded bytes", received.as_slice(), sent)?;
    }
    Ok(sent.len() as f64 / fastest.as_secs_f64())
}

/// Returns bytes that depend on `seed`. Their period is prime, so a misplaced chunk shows.
pub(super) fn test_bytes(len: usize, seed: usize) -> Vec<u8> {
    const PERIOD: usize = 251;
    (0..len).map(|i| ((i + seed) % PERIOD) as u8).collect()
}

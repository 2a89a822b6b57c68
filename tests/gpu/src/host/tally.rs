//! Counts operations from the calls that a device receives, without relying on anything that the
//! prover reports about itself.

use super::calls::{Counts, DriverCalls};
use obelysk_cuda::backend::MIN_CACHED_BYTES;
use obelysk_cuda::device::{Arg, QUEUED_BYTES};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};

/// Maximum number of uploads remembered for duplicate detection. A proof of the largest model makes
/// on the order of ten thousand.
const MAX_UPLOAD_HASHES: usize = 1 << 20;
/// Maximum number of bytes hashed to identify an upload. A longer upload is sampled evenly, so
/// equal uploads always have equal hashes.
const HASHED_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Tally {
    pub(super) counts: Counts,
    pub(super) calls: DriverCalls,
    /// Hashes of earlier uploads.
    upload_hashes: BTreeSet<u64>,
    /// Next unused address of a count-only device.
    next_address: usize,
}

impl Tally {
    /// Reserves `bytes` unused addresses and returns the first.
    pub(super) fn reserve_addresses(&mut self, bytes: usize) -> usize {
        self.next_address += bytes;
        self.next_address - bytes
    }

    pub(super) fn record_allocation(&mut self, bytes: usize) {
        self.counts.allocated_bytes += bytes;
        self.calls.allocations += 1;
    }

    pub(super) fn record_upload(&mut self, bytes: &[u8], is_backed: bool) {
        self.counts.uploads += 1;
        self.calls.uploads += 1;
        self.counts.uploaded_bytes += bytes.len();
        self.counts.waits += usize::from(bytes.len() > QUEUED_BYTES);
        // On a count-only device all hidden states are zero, so equal contents do not indicate a
        // repeated upload.
        let is_zero = |chunk: &[u8]| [0; MIN_CACHED_BYTES].starts_with(chunk);
        if bytes.len() < MIN_CACHED_BYTES
            || (!is_backed && bytes.chunks(MIN_CACHED_BYTES).all(is_zero))
        {
            return;
        }
        let mut hasher = DefaultHasher::new();
        hasher.write_usize(bytes.len());
        bytes
            .chunks(MIN_CACHED_BYTES)
            .step_by(bytes.len().div_ceil(HASHED_BYTES))
            .for_each(|chunk| hasher.write(chunk));
        if self.upload_hashes.contains(&hasher.finish()) {
            self.counts.uploaded_twice_bytes += bytes.len();
        } else if self.upload_hashes.len() < MAX_UPLOAD_HASHES {
            self.upload_hashes.insert(hasher.finish());
        }
    }

    pub(super) fn record_download(&mut self, bytes: usize) {
        self.counts.waits += 1;
        self.calls.downloads += 1;
        self.counts.downloaded_bytes += bytes;
    }

    pub(super) fn record_send(&mut self, bytes: usize) {
        self.counts.sends += 1;
        self.counts.sent_bytes += bytes;
    }

    pub(super) fn record_launch(&mut self, kernel: &'static str, args: &[Arg]) {
        self.counts.launches += 1;
        *self.calls.launches.entry(kernel).or_default() += 1;
        match (kernel, args) {
            // This kernel hashes `rows` codewords of `n` four-byte symbols into Merkle leaves.
            ("absorb_rows" | "poseidon_absorb_rows", [_, Arg::U32(rows), Arg::U64(n), ..]) => {
                self.counts.committed_bytes += 4 * *rows as usize * *n as usize
            }
            // The last pass over base-field rows starts at layer 0, and writes `n` symbols.
            ("encode_words", [_, _, _, Arg::U64(n), _, _, _, Arg::U32(0), ..]) => {
                self.counts.encoded_bytes += 4 * *n as usize
            }
            _ => {}
        }
    }
}

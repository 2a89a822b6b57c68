//! Counts from a device's calls alone: nothing here takes the prover's word for what it does.

use crate::backend::LEAST_BYTES;
use crate::counts::Counts;
use crate::device::{Arg, QUEUED_BYTES, Shape};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};

/// Uploads that are remembered: a proof of the largest model has some ten thousand.
const MOST_SEEN: usize = 1 << 20;
/// Bytes that an upload is known by, evenly spread over a longer one: two that are equal are never taken for different.
const HASHED_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Tally {
    pub(super) counts: Counts,
    /// Hashes of what was uploaded.
    seen: BTreeSet<u64>,
    /// Addresses given out by a device without memory.
    end: usize,
}

impl Tally {
    /// The first of `bytes` addresses that nobody has had.
    pub(super) fn addresses(&mut self, bytes: usize) -> usize {
        self.end += bytes;
        self.end - bytes
    }

    pub(super) fn upload(&mut self, bytes: &[u8], computes: bool) {
        self.counts.uploads += 1;
        self.counts.uploaded_bytes += bytes.len();
        self.counts.waits += usize::from(bytes.len() > QUEUED_BYTES);
        // Where nothing is computed, all hidden states are zeros without being the same one.
        if bytes.len() < LEAST_BYTES || (!computes && bytes.iter().all(|&byte| byte == 0)) {
            return;
        }
        let mut hasher = DefaultHasher::new();
        hasher.write_usize(bytes.len());
        bytes.chunks(LEAST_BYTES).step_by(bytes.len().div_ceil(HASHED_BYTES)).for_each(|piece| hasher.write(piece));
        if self.seen.contains(&hasher.finish()) {
            self.counts.uploaded_twice_bytes += bytes.len();
        } else if self.seen.len() < MOST_SEEN {
            self.seen.insert(hasher.finish());
        }
    }

    pub(super) fn download(&mut self, bytes: usize) {
        self.counts.waits += 1;
        self.counts.downloaded_bytes += bytes;
    }

    pub(super) fn send(&mut self, bytes: usize) {
        self.counts.sends += 1;
        self.counts.sent_bytes += bytes;
    }

    pub(super) fn launch(&mut self, kernel: &str, shape: Shape, args: &[Arg]) {
        self.counts.launches += 1;
        match (kernel, args) {
            ("absorb_rows", [_, Arg::U32(rows), Arg::U64(n), ..]) => {
                self.counts.committed_bytes += 4 * *rows as usize * *n as usize
            }
            // Every block writes the tile in its shared memory.
            ("encode_base_first", _) => self.counts.encoded_bytes += shape.blocks as usize * shape.shared as usize,
            _ => {}
        }
    }
}

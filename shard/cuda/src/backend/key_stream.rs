//! Generates the random symbols that mask hidden weights and their proofs on the device: random
//! rows, the tails of committed rows and the salts of Merkle leaves.
//!
//! Keys are secret, so they are never compiled into a kernel, passed as a launch argument or stored
//! in the cache of constants.

use super::CudaBackend;
use super::fold::{EntryType, Matrix};
use super::launch::{Buffer, Column};
use crate::device::{Arg, Device};
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_protocol::masks::{BLOCK, Key, Stream};
use obelysk_shard::kernels::Masks;

/// Equally long parts of consecutively numbered streams of a key.
#[derive(Clone, Copy)]
pub(super) struct Streams<'a> {
    key: &'a Key,
    first: Stream,
    count: usize,
    /// The block of each stream at which its part starts.
    first_block: u64,
    /// The number of symbols from each stream.
    len: usize,
}

impl<'a> Streams<'a> {
    /// Returns the first `len` symbols of `count` streams, beginning with `first`.
    pub(super) fn new(key: &'a Key, first: Stream, count: usize, len: usize) -> Self {
        Self {
            key,
            first,
            count,
            first_block: 0,
            len,
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Computes [`Key::symbols`] on the device.
    #[must_use]
    pub fn key_symbols(&self, key: &Key, stream: Stream, first_block: u64, len: usize) -> Vec<M31> {
        let data = self.generate_streams(Streams {
            first_block,
            ..Streams::new(key, stream, 1, len)
        });
        Column { data, len }.to_host()
    }

    /// Returns the symbols of the streams, one stream after another.
    pub(super) fn generate_streams(&self, streams: Streams<'_>) -> Buffer<D> {
        let out = self.buffer(size_of::<M31>() * streams.count * streams.len);
        self.write_streams(streams, out.arg());
        out
    }

    /// Like [`Self::generate_streams`], but writes to the address `out`.
    pub(super) fn write_streams(&self, streams: Streams<'_>, out: Arg) {
        let [kind, number, ..] = Key::message(streams.first, 0, 0);
        let key = self.upload(streams.key.bytes());
        let blocks = (streams.count * streams.len.div_ceil(BLOCK)) as u64;
        let args = [
            key.arg(),
            Arg::U32(kind),
            Arg::U32(number),
            Arg::U64(streams.first_block),
            Arg::U64(streams.len as u64),
            Arg::U64(blocks),
            out,
        ];
        self.launch_over("key_symbols", blocks, &args);
    }

    /// Returns the tails of the first `rows` rows, one after another.
    pub(super) fn tails(&self, masks: &Masks, rows: usize) -> Buffer<D> {
        self.generate_streams(Streams::new(
            &masks.key,
            Stream::Tail(0),
            rows,
            masks.tail as usize,
        ))
    }

    /// Returns the salts of `leaves` leaves, laid out like the codewords of further rows.
    pub(super) fn salts(&self, masks: &Masks, leaves: usize) -> Buffer<D> {
        self.generate_streams(Streams::new(
            &masks.key,
            Stream::Salt(0),
            masks.salt as usize,
            leaves,
        ))
    }

    /// Returns `sum_row coefficients[row] · tail(row)`.
    pub(super) fn combined_tail(&self, masks: &Masks, coefficients: &[QM31]) -> Vec<QM31> {
        let len = masks.tail as usize;
        if len == 0 || coefficients.is_empty() {
            return vec![ZERO; len];
        }
        let tails = self.tails(masks, coefficients.len());
        let matrix = Matrix {
            entry_type: EntryType::Base,
            data: tails.arg(),
            rows: coefficients.len() as u64,
            columns: len as u64,
        };
        self.combine_rows(matrix, coefficients, len).to_host()
    }
}

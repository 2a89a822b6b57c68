//! Holds committed rows with their codewords: encodes them, at once or in batches if memory is
//! short, hashes them into Merkle leaves, and reads them at the queried positions.
//!
//! A row has `2^code.h` entries, and a Merkle leaf holds one symbol of every row's codeword. A
//! hiding commitment also appends random coefficients (a tail) to each row, and random symbols
//! (salts) to each leaf.

use super::CudaBackend;
use super::encode::{BASE, EncodeKernels, INT8};
use super::launch::{Buffer, Column};
use super::tree::{LeafHasher, ROWS_PER_HASH_BLOCK};
use crate::device::{Arg, Device};
use obelysk_protocol::field::M31;
use obelysk_shard::kernels::{CodeShape, Masks};

/// Maximum number of rows encoded per batch before hashing. It is a multiple of the 16 symbols in a
/// Blake2s block.
const MAX_ROWS_PER_BATCH: usize = 64;
/// Codewords stay resident until they are opened if they take at most `1 / CODEWORD_MEMORY_DIVISOR`
/// of the free memory. Larger ones are encoded again for the opening. Most of the remaining memory
/// goes to lookups.
const CODEWORD_MEMORY_DIVISOR: usize = 6;

/// Committed rows, together with their codewords if those fit in memory. In names, `words` are
/// codewords, except in `read_words` and `copy_words`, which handle 32-bit words. A base-field
/// symbol takes 4 bytes.
pub struct Words<D: Device> {
    rows: Column<D>,
    masks: Option<DeviceMasks<D>>,
    /// The codewords, if they stay in device memory. Otherwise they are encoded again when needed.
    resident_codewords: Option<Buffer<D>>,
    /// If the rows are split across a GPU group: the codewords of consecutive row ranges, each on
    /// one GPU.
    pub(super) parts: Vec<Self>,
}

/// The randomness of a hiding commitment.
pub(super) struct DeviceMasks<D: Device> {
    /// The random tails of all rows, and the number of symbols per tail.
    tails: (Buffer<D>, usize),
    /// The salts, stored as extra codewords, and their number.
    salts: (Buffer<D>, usize),
}

/// Rows to encode.
pub(super) enum Rows<'a, D: Device> {
    /// Rows of base-field elements.
    Base(&'a Column<D>),
    /// Base-field rows with random tails. The salts follow their codewords.
    Masked(&'a Column<D>, &'a DeviceMasks<D>),
    /// Rows of integers with the given number of base-256 digits, stored in planes with the lowest
    /// digit first.
    Int8(&'a Column<D>, usize),
}

impl<D: Device> CudaBackend<D> {
    /// Wraps rows, and encodes them now if their codewords can stay resident.
    pub(super) fn codewords(&self, rows: &Column<D>, code: CodeShape) -> Words<D> {
        let on_one_gpu =
            || self.encode_if_fits(rows, code, self.free_bytes() / CODEWORD_MEMORY_DIVISOR);
        self.group_if_sharded(&rows.data)
            .map_or_else(on_one_gpu, |gpus| Words {
                parts: gpus.encode(self, rows, code),
                ..Words::unencoded(rows)
            })
    }

    /// Like [`Self::codewords`], for a hiding commitment. It stays on this GPU.
    pub(super) fn masked_codewords(
        &self,
        rows: &Column<D>,
        code: CodeShape,
        masks: &Masks,
    ) -> Words<D> {
        let n = 1usize << code.log_n();
        let row_count = rows.len >> code.h;
        let rows = &self.to_local_column(rows);
        let tail_len = masks.tail as usize;
        let salt_count = masks.salt as usize;
        let masked = DeviceMasks {
            tails: (self.tails(masks, row_count), tail_len),
            salts: (self.salts(masks, n), salt_count),
        };
        let codeword_count = row_count + salt_count;
        let resident = (4 * codeword_count * n <= self.free_bytes() / CODEWORD_MEMORY_DIVISOR)
            .then(|| self.buffer(4 * codeword_count * n));
        if let Some(words) = &resident {
            self.encode_masked_batch(rows, &masked, code, 0, codeword_count, words);
        }
        Words {
            masks: Some(masked),
            resident_codewords: resident,
            ..Words::unencoded(rows)
        }
    }

    /// Returns the symbols of all codewords at these positions, leaf by leaf.
    pub(super) fn leaves_at(
        &self,
        words: &Words<D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        if let Some(gpus) = self.group_if_sharded(words.data()) {
            return gpus.words_at(&words.parts, code, positions);
        }
        let Some(resident) = &words.resident_codewords else {
            return self.encode_at(&words.rows(), code, positions);
        };
        let count = words.codeword_count(code);
        let position_buffer = self.upload_positions(positions.iter().copied());
        let len = count * positions.len();
        let data = self.buffer(4 * len);
        let n = 1 << code.log_n();
        self.gather_symbols(
            resident,
            n,
            count,
            &position_buffer,
            positions.len(),
            data.arg(),
        );
        Column { data, len }.to_host()
    }

    /// Like [`Self::leaves_at`], for rows on this GPU, which it encodes a batch at a time.
    pub(super) fn encode_at(
        &self,
        rows: &Rows<'_, D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        let n = 1usize << code.log_n();
        let count = rows.codeword_count(code);
        let position_buffer = self.upload_positions(positions.iter().copied());
        let query_count = positions.len().max(1);
        // Query results are downloaded all at once. When a host-side tree needs every position,
        // they are downloaded batch by batch, because the codewords do not fit in device memory.
        let batch_rows = self.batch_rows(code);
        let rows_per_download = if query_count * count <= n * batch_rows {
            count.next_multiple_of(batch_rows)
        } else {
            batch_rows
        };
        let out = self.buffer(4 * rows_per_download.min(count) * positions.len());
        let mut leaves = vec![M31::from_u32_unchecked(0); count * positions.len()];
        self.for_each_batch_of(batch_rows, rows, code, |first, words, batch| {
            self.gather_symbols(
                words,
                n,
                batch,
                &position_buffer,
                positions.len(),
                out.arg_at(4 * (first % rows_per_download) * positions.len()),
            );
            let rows = first % rows_per_download + batch;
            if rows < rows_per_download && first + batch < count {
                return;
            }
            let symbols = Column {
                data: out.clone(),
                len: rows * positions.len(),
            }
            .to_host();
            // The download holds one run per batch, each ordered by position. Copy every run to its
            // rows of the leaves.
            for (symbols, first) in symbols
                .chunks(batch_rows * query_count)
                .zip((first - first % rows_per_download..).step_by(batch_rows))
            {
                for (leaf, batch_symbols) in leaves
                    .chunks_exact_mut(count)
                    .zip(symbols.chunks_exact(symbols.len() / query_count))
                {
                    leaf[first..first + batch_symbols.len()].copy_from_slice(batch_symbols);
                }
            }
        });
        leaves
    }

    /// Encodes rows a batch at a time. `on_batch` receives the index of each batch's first
    /// row, its codewords and their number.
    pub(super) fn for_each_batch(
        &self,
        rows: &Rows<'_, D>,
        code: CodeShape,
        on_batch: impl FnMut(usize, &Buffer<D>, usize),
    ) {
        self.for_each_batch_of(self.batch_rows(code), rows, code, on_batch);
    }

    /// Returns the number of rows in a batch, which leaves at least half of the free memory to hash
    /// states and nodes if it can.
    pub(super) fn batch_rows(&self, code: CodeShape) -> usize {
        let fitting = (self.free_bytes() / 2 / size_of::<M31>()) >> code.log_n();
        (fitting - fitting % ROWS_PER_HASH_BLOCK).clamp(ROWS_PER_HASH_BLOCK, MAX_ROWS_PER_BATCH)
    }

    fn for_each_batch_of(
        &self,
        batch_rows: usize,
        rows: &Rows<'_, D>,
        code: CodeShape,
        mut on_batch: impl FnMut(usize, &Buffer<D>, usize),
    ) {
        let codeword_len = 1usize << code.log_n();
        let codeword_count = rows.codeword_count(code);
        let words = self.buffer(4 * batch_rows.min(codeword_count) * codeword_len);
        for first in (0..codeword_count).step_by(batch_rows) {
            let batch = batch_rows.min(codeword_count - first);
            match rows {
                Rows::Masked(data, masked) => {
                    self.encode_masked_batch(data, masked, code, first, batch, &words)
                }
                _ => {
                    let (symbols, from) = rows.encoder_input(first << code.h);
                    self.encode(symbols, &from, batch, code, &words);
                }
            }
            on_batch(first, &words, batch);
        }
    }

    /// Writes codewords `first..first + batch` of a hiding commitment: the encoded rows with their
    /// tails, followed by the salts.
    fn encode_masked_batch(
        &self,
        rows: &Column<D>,
        masks: &DeviceMasks<D>,
        code: CodeShape,
        first: usize,
        batch: usize,
        words: &Buffer<D>,
    ) {
        let codeword_len = 1usize << code.log_n();
        let row_count = rows.len >> code.h;
        let (tails, tail_len) = &masks.tails;
        let encoded_rows = batch.min(row_count.saturating_sub(first));
        if encoded_rows > 0 {
            let rows = rows.data.arg_at((4 * first) << code.h);
            let tails = tails.arg_at(4 * first * tail_len);
            let (messages, code) =
                self.append_tails(rows, tails, 1 << code.h, *tail_len, encoded_rows, code);
            self.encode(BASE, &[messages.arg()], encoded_rows, code, words);
        }
        if encoded_rows < batch {
            let salts = masks
                .salts
                .0
                .arg_at(4 * (first + encoded_rows - row_count) * codeword_len);
            let salt_symbols = ((batch - encoded_rows) * codeword_len) as u64;
            self.launch_over(
                "copy_words",
                salt_symbols,
                &[
                    salts,
                    Arg::U64(salt_symbols),
                    words.arg_at(4 * encoded_rows * codeword_len),
                ],
            );
        }
    }

    /// Appends the tails to rows of `width` 32-bit words. Returns messages of twice the length, and
    /// the code shape that encodes them to the same codewords.
    pub(super) fn append_tails(
        &self,
        rows: Arg,
        tails: Arg,
        width: usize,
        tail_len: usize,
        row_count: usize,
        code: CodeShape,
    ) -> (Buffer<D>, CodeShape) {
        let n = 2 * width * row_count;
        let out = self.buffer(4 * n);
        self.launch_over(
            "append_tails",
            n as u64,
            &[
                rows,
                Arg::U64(width as u64),
                tails,
                Arg::U64(tail_len as u64),
                Arg::U64(n as u64),
                out.arg(),
            ],
        );
        (
            out,
            CodeShape {
                h: code.h + 1,
                blowup_log: code.blowup_log - 1,
            },
        )
    }

    /// Hashes all codewords, each on the GPU that stores it.
    pub(super) fn absorb_all(&self, words: &Words<D>, code: CodeShape, hasher: &mut LeafHasher<D>) {
        if let Some(gpus) = self.group_if_sharded(words.data()) {
            return gpus.absorb_all(self, &words.parts, code, hasher);
        }
        match &words.resident_codewords {
            Some(resident) => hasher.absorb(self, resident, words.codeword_count(code)),
            None => self.for_each_batch(&words.rows(), code, |_, batch, count| {
                hasher.absorb(self, batch, count)
            }),
        }
    }

    /// Wraps rows, and encodes them now if their codewords take at most `budget` bytes.
    fn encode_if_fits(&self, rows: &Column<D>, code: CodeShape, budget: usize) -> Words<D> {
        let row_count = rows.len >> code.h;
        let bytes = (4 * row_count) << code.log_n();
        let resident = (bytes <= budget).then(|| self.buffer(bytes));
        if let Some(words) = &resident {
            self.encode(BASE, &[rows.data.arg()], row_count, code, words);
        }
        Words {
            resident_codewords: resident,
            ..Words::unencoded(rows)
        }
    }

    /// Returns a copy for short-term use, with its codewords resident if that still leaves some
    /// memory free.
    pub(super) fn temporarily_encoded(&self, words: &Words<D>, code: CodeShape) -> Words<D> {
        match &words.resident_codewords {
            Some(resident) => Words {
                resident_codewords: Some(resident.clone()),
                ..Words::unencoded(&words.rows)
            },
            None => self.encode_if_fits(
                &words.rows,
                code,
                self.free_bytes() - self.free_bytes() / CODEWORD_MEMORY_DIVISOR,
            ),
        }
    }

    /// Gathers the symbols of `rows` codewords at the query positions into `out`, leaf by leaf.
    fn gather_symbols(
        &self,
        words: &Buffer<D>,
        codeword_len: usize,
        rows: usize,
        position_buffer: &Buffer<D>,
        position_count: usize,
        out: Arg,
    ) {
        let total = (rows * position_count) as u64;
        self.launch_over(
            "gather_leaves",
            total,
            &[
                words.arg(),
                Arg::U64(codeword_len as u64),
                Arg::U64(rows as u64),
                position_buffer.arg(),
                Arg::U64(total),
                out,
            ],
        );
    }
}

impl<D: Device> Words<D> {
    /// Wraps rows without encoding them.
    fn unencoded(rows: &Column<D>) -> Self {
        Self {
            rows: Column {
                data: rows.data.clone(),
                len: rows.len,
            },
            masks: None,
            resident_codewords: None,
            parts: Vec::new(),
        }
    }

    pub(super) fn data(&self) -> &Buffer<D> {
        &self.rows.data
    }

    /// Returns the number of codewords, including those of the salts.
    pub(super) fn codeword_count(&self, code: CodeShape) -> usize {
        self.rows().codeword_count(code)
    }

    fn rows(&self) -> Rows<'_, D> {
        self.masks
            .as_ref()
            .map_or(Rows::Base(&self.rows), |masked| {
                Rows::Masked(&self.rows, masked)
            })
    }
}

impl<D: Device> Rows<'_, D> {
    /// Returns the total number of entries.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Base(data) | Self::Masked(data, _) => data.len,
            Self::Int8(data, digits) => data.len / digits,
        }
    }

    /// Returns the number of codewords, including those of the salts.
    fn codeword_count(&self, code: CodeShape) -> usize {
        let salts = if let Self::Masked(_, masked) = self {
            masked.salts.1
        } else {
            0
        };
        (self.len() >> code.h) + salts
    }

    /// Returns the encoding kernels for these rows, and their input arguments starting at entry
    /// `offset`.
    pub(super) fn encoder_input(&self, offset: usize) -> (EncodeKernels, Vec<Arg>) {
        match self {
            Self::Base(data) | Self::Masked(data, _) => (BASE, vec![data.data.arg_at(4 * offset)]),
            Self::Int8(data, digits) => (
                INT8,
                vec![
                    data.data.arg_at(offset),
                    Arg::U64(self.len() as u64),
                    Arg::U32(*digits as u32),
                ],
            ),
        }
    }
}

//! Stores a segment's witness in as few bytes as possible, to save memory while other segments are
//! processed.

use crate::witness::centred_word;
use bytemuck::Pod;
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, P};

/// Number of values per chunk. All values in a chunk have the same width.
const CHUNK_LEN: usize = 1 << 14;

/// A chunk of values, viewed as integers between `-p/2` and `p/2` for the field's modulus `p`, and
/// stored in 8, 16 or 32 bits each. A narrow chunk has its smallest value, and the distances from it,
/// so that signed activations and unsigned limbs both fit.
enum Chunk {
    U8(i32, Vec<u8>),
    U16(i32, Vec<u16>),
    Full(Vec<M31>),
}

impl Chunk {
    fn new(values: &[M31]) -> Self {
        let (low, high) = wide!({
            let centred = values.iter().map(|&v| centred_word(v));
            centred.fold((i32::MAX, i32::MIN), |(low, high), v| {
                (v.min(low), v.max(high))
            })
        });
        match high.abs_diff(low) {
            ..=0xff => Self::U8(low, narrow(values, |v| (v - low) as u8)),
            0x100..=0xffff => Self::U16(low, narrow(values, |v| (v - low) as u16)),
            _ => Self::Full(values.to_vec()),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::U8(_, v) => v.len(),
            Self::U16(_, v) => 2 * v.len(),
            Self::Full(v) => 4 * v.len(),
        }
    }

    fn write(&self, out: &mut [M31]) {
        match self {
            Self::U8(low, v) => widen(*low, v, out),
            Self::U16(low, v) => widen(*low, v, out),
            Self::Full(v) => out.copy_from_slice(v),
        }
    }
}

fn narrow<T: Pod>(values: &[M31], truncate: impl Fn(i32) -> T) -> Vec<T> {
    let mut narrow = crate::unfilled::vec(values.len());
    wide!(for (out, &v) in narrow.iter_mut().zip(values) {
        *out = truncate(centred_word(v));
    });
    narrow
}

fn widen<T: Copy + Into<i32>>(low: i32, values: &[T], out: &mut [M31]) {
    wide!(for (out, &v) in out.iter_mut().zip(values) {
        // A negative value wraps around, so adding p makes it the smaller of the two.
        let word = (low + v.into()).cast_unsigned();
        out.0 = word.min(word.wrapping_add(P));
    });
}

/// A vector of field elements in which each chunk uses the narrowest integer type that fits.
pub struct CompactValues(Vec<Chunk>);

impl CompactValues {
    /// Compacts canonical field elements.
    #[must_use]
    pub fn new(values: &[M31]) -> Self {
        Self(values.par_chunks(CHUNK_LEN).map(Chunk::new).collect())
    }

    /// Returns the memory use in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.iter().map(Chunk::bytes).sum()
    }

    /// Expands the values into `out`, which must have the same length.
    pub fn write(&self, out: &mut [M31]) {
        out.par_chunks_mut(CHUNK_LEN)
            .zip(&self.0)
            .for_each(|(out, chunk)| chunk.write(out));
    }
}

/// A column of a compacted witness.
pub enum CompactColumn {
    /// A range of the stacked rows, given as offset and length.
    Part(usize, usize),
    /// Separately stored values and their count.
    Own(CompactValues, usize),
}

/// The columns and stacked rows of a compacted witness.
pub struct CompactWitness {
    /// The columns, in their original order.
    pub columns: Vec<CompactColumn>,
    /// The stacked rows: the committed columns, laid end to end.
    pub rows: CompactValues,
    /// Number of values in `rows`.
    pub len: usize,
}

impl CompactWitness {
    /// Returns the memory use in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let column_bytes = |column: &CompactColumn| {
            if let CompactColumn::Own(values, _) = column {
                values.bytes()
            } else {
                0
            }
        };
        self.rows.bytes() + self.columns.iter().map(column_bytes).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::signed;

    #[test]
    fn compaction_round_trips_values() {
        let max_centred = i64::from(P / 2);
        for (range, width) in [
            (0, 1),
            (255, 1),
            (256, 2),
            (65_535, 2),
            (65_536, 4),
            (max_centred, 4),
        ] {
            for min in [0, -range / 2, -max_centred, max_centred - range] {
                let values: Vec<M31> = (0..CHUNK_LEN as i64 + 5)
                    .map(|i| signed(min + [range, 0, i % (range + 1)][i as usize % 3]))
                    .collect();
                let compact = CompactValues::new(&values);
                let mut restored = vec![signed(3); values.len()];
                compact.write(&mut restored);
                assert!(restored == values, "{range} from {min}");
                assert_eq!(compact.bytes(), width * values.len(), "{range} from {min}");
            }
        }
    }
}

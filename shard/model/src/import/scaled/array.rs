//! Reads rectangles of a stored array of numbers, which may be narrower than the words that hold them.

use crate::import::ImportError;
use crate::import::tensors::{Region, StoredTensor};
use safetensors::Dtype;
use std::ops::Range;

/// Number of unwanted bytes in each row from which one read per row is faster than reading them.
const MIN_SKIPPED_BYTES: usize = 4096;
/// The position in AWQ's word of each of eight neighbouring values: the even ones come first.
const AWQ_POSITIONS: [usize; 8] = [0, 4, 1, 5, 2, 6, 3, 7];

/// The meaning of a value's bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Number {
    F32,
    F16,
    Bf16,
    E4M3,
    E5M2,
    /// A power of two, which is the scale of the MX formats.
    E8M0,
    /// The 4-bit float of NVFP4 and MXFP4.
    E2M1,
    I8,
    I32,
    /// An integer of so many bits.
    Unsigned(usize),
    /// An integer of so many bits, to which half their range was added.
    Offset(usize),
    /// A zero point of so many bits, from which GPTQ's first format subtracted one.
    Lowered(usize),
}

impl Number {
    /// Returns the format of a tensor of scales.
    pub(crate) fn of_scales(dtype: Dtype) -> Option<Self> {
        Some(match dtype {
            Dtype::F32 => Self::F32,
            Dtype::F16 => Self::F16,
            Dtype::BF16 => Self::Bf16,
            Dtype::F8_E4M3 => Self::E4M3,
            Dtype::F8_E8M0 | Dtype::U8 => Self::E8M0,
            _ => return None,
        })
    }

    fn bits(self) -> usize {
        match self {
            Self::F32 | Self::I32 => 32,
            Self::F16 | Self::Bf16 => 16,
            Self::E4M3 | Self::E5M2 | Self::E8M0 | Self::I8 => 8,
            Self::E2M1 => 4,
            Self::Unsigned(bits) | Self::Offset(bits) | Self::Lowered(bits) => bits,
        }
    }

    /// Returns the number to add to each word before it is unpacked. GPTQModel subtracts from whole
    /// words, so a zero point of 0 borrows from its neighbour, and only this addition undoes that.
    fn word_addend(self) -> u32 {
        match self {
            Self::Lowered(bits @ (2 | 4 | 8)) => u32::MAX / ((1 << bits) - 1),
            _ => 0,
        }
    }

    fn value(self, code: u32) -> f32 {
        let half = |bits: u32| half::f16::from_bits(bits as u16).to_f32();
        match self {
            Self::F32 => f32::from_bits(code),
            Self::F16 => half(code),
            Self::Bf16 => f32::from_bits(code << 16),
            // E4M3 has no infinities and one NaN of each sign. Its other bit patterns become those of
            // a half-precision number, whose exponent bias is larger by 8.
            Self::E4M3 if code & 0x7f == 0x7f => f32::NAN,
            Self::E4M3 => half(((code & 0x80) << 8) | ((code & 0x7f) << 7)) * 256.0,
            // E5M2 is the upper half of a half-precision number.
            Self::E5M2 => half(code << 8),
            Self::E8M0 if code == 0xff => f32::NAN,
            Self::E8M0 => libm::ldexpf(1.0, code as i32 - 127),
            // As for E4M3, but the bias is larger by 14.
            Self::E2M1 => half(((code & 8) << 12) | ((code & 7) << 9)) * 16_384.0,
            Self::I8 => f32::from(code as i8),
            Self::I32 => code as i32 as f32,
            Self::Offset(bits) => code as f32 - (1 << (bits - 1)) as f32,
            // These values straddle words, so each is lowered by itself.
            Self::Lowered(3) => ((code + 1) % 8) as f32,
            Self::Unsigned(_) | Self::Lowered(_) => code as f32,
        }
    }
}

/// The direction in which values follow one another in words, from the lowest bit up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// A word has neighbours in a row.
    AlongRows,
    /// A word has neighbours in a column.
    AlongColumns,
    /// A word has eight neighbours in a row, at [`AWQ_POSITIONS`].
    Awq,
}

/// A stack of matrices of numbers in a file.
#[derive(Clone, Debug)]
pub(super) struct Array {
    pub stored: StoredTensor,
    /// The numbers of matrices, rows and columns of values.
    pub shape: [usize; 3],
    /// The same, in words.
    word_shape: [usize; 3],
    number: Number,
    order: Order,
}

impl Array {
    /// Views a tensor with one value in each word in this shape, which has as many values.
    pub(crate) fn plain(stored: StoredTensor, number: Number, shape: [usize; 3]) -> Self {
        Self {
            stored,
            shape,
            word_shape: shape,
            number,
            order: Order::AlongRows,
        }
    }

    /// Views a tensor of words of 8 or 32 bits. It has as many values as fit them. Returns `None`
    /// unless it is a matrix or a stack of matrices.
    pub(crate) fn packed(stored: StoredTensor, number: Number, order: Order) -> Option<Self> {
        let word_shape = as_stack(&stored.shape)?;
        let mut shape = word_shape;
        let length = &mut shape[order.axis()];
        *length = length.checked_mul(stored.dtype.bitsize())? / number.bits();
        Some(Self {
            stored,
            shape,
            word_shape,
            number,
            order,
        })
    }

    /// Returns the array in this shape, if it only lacks the padding of the last words.
    pub(crate) fn trimmed(self, shape: [usize; 3]) -> Option<Self> {
        let mut words = shape;
        let length = &mut words[self.order.axis()];
        *length = (length.checked_mul(self.number.bits())?).div_ceil(self.stored.dtype.bitsize());
        (words == self.word_shape).then_some(Self { shape, ..self })
    }

    /// Decodes a region, which lies within the shape and is not empty.
    pub(crate) fn read(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        let bits = self.number.bits();
        let word_bits = self.stored.dtype.bitsize();
        let is_along_columns = self.order == Order::AlongColumns;
        let (mut rows, mut columns) = (region.rows.clone(), region.columns.clone());
        let packed = if is_along_columns {
            &mut rows
        } else {
            &mut columns
        };
        // For each value along the packed axis: its word among those that are read, and its bit.
        let first_word = packed.start * bits / word_bits;
        let locate = |index: usize| {
            let position = match self.order {
                Order::Awq => index - index % 8 + AWQ_POSITIONS[index % 8],
                _ => index,
            };
            let bit = position * bits;
            (bit / word_bits - first_word, bit % word_bits)
        };
        let locations: Vec<(usize, usize)> = packed.clone().map(locate).collect();
        *packed = first_word..(packed.end * bits).div_ceil(word_bits);
        let row_words = columns.len();
        let words = self.read_words(region.matrix, rows, columns)?;

        let table: [f32; 256] = std::array::from_fn(|code| self.number.value(code as u32));
        let step = if is_along_columns { row_words } else { 1 };
        let value = |word: usize, bit: usize| {
            let mut code = words[word] >> bit;
            if bit + bits > word_bits {
                code |= words[word + step] << (word_bits - bit);
            }
            match bits {
                ..=8 => table[(code & ((1 << bits) - 1)) as usize],
                _ => self.number.value(code),
            }
        };
        let mut values = Vec::with_capacity(region.rows.len() * region.columns.len());
        if is_along_columns {
            for &(row, bit) in &locations {
                values.extend((0..row_words).map(|column| value(row * row_words + column, bit)));
            }
        } else {
            for start in (0..words.len()).step_by(row_words) {
                values.extend(
                    locations
                        .iter()
                        .map(|&(word, bit)| value(start + word, bit)),
                );
            }
        }
        Ok(values)
    }

    fn read_words(
        &self,
        matrix: usize,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Vec<u32>, ImportError> {
        let size = self.stored.dtype.bitsize() / 8;
        let row_bytes = self.word_shape[2] * size;
        let wanted = columns.start * size..columns.end * size;
        let offset = |row: usize| (matrix * self.word_shape[1] + row) * row_bytes;
        let addend = self.number.word_addend();
        let mut words = Vec::with_capacity(rows.len() * columns.len());
        let mut push = |bytes: &[u8]| match size {
            1 => words.extend(bytes.iter().map(|&byte| u32::from(byte))),
            2 => {
                let halves = bytes.as_chunks().0.iter();
                words.extend(halves.map(|&half| u32::from(u16::from_le_bytes(half))));
            }
            _ => {
                let whole = bytes.as_chunks().0.iter();
                words.extend(whole.map(|&word| u32::from_le_bytes(word).wrapping_add(addend)));
            }
        };
        if row_bytes - wanted.len() < MIN_SKIPPED_BYTES {
            let bytes = self
                .stored
                .read_bytes(offset(rows.start)..offset(rows.end))?;
            for row in bytes.chunks_exact(row_bytes) {
                push(&row[wanted.clone()]);
            }
        } else {
            for start in rows.map(offset) {
                push(
                    &self
                        .stored
                        .read_bytes(start + wanted.start..start + wanted.end)?,
                );
            }
        }
        Ok(words)
    }
}

impl Order {
    /// Returns the packed axis of a stack of matrices.
    fn axis(self) -> usize {
        match self {
            Self::AlongColumns => 1,
            Self::AlongRows | Self::Awq => 2,
        }
    }
}

/// Returns the shape of a matrix, or of a stack of them, with three axes. None may be empty.
pub(super) fn as_stack(shape: &[usize]) -> Option<[usize; 3]> {
    match *shape {
        [rows @ (1..), columns @ (1..)] => Some([1, rows, columns]),
        [matrices @ (1..), rows @ (1..), columns @ (1..)] => Some([matrices, rows, columns]),
        _ => None,
    }
}

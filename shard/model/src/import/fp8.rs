//! Dequantises FP8 weights in safetensors files.
//!
//! A matrix `X.weight` in E4M3 or E5M2 is multiplied by `X.weight_scale` or `X.weight_scale_inv`;
//! despite its name, the latter is also a factor. There is one scale for the tensor, one for each
//! output channel, or one for each block. The shape of the scales tells which, so the headers are
//! enough to read a checkpoint.

use super::ImportError;
use super::byte_source::ByteRange;
use super::encoded::EncodedTensor;
use super::error::unsupported_file;
use super::tensors::{StoredTensor, TensorStore};
use safetensors::Dtype;
use std::ops::Range;

/// Suffixes that turn the name of a weight into the name of its scales.
const SCALE_SUFFIXES: [&str; 2] = ["_scale", "_scale_inv"];
/// Scales with which engines quantise activations and the KV cache. They are not weights.
const ACTIVATION_SCALES: [&str; 9] = [
    "input_scale",
    "input_scale_ub",
    "activation_scale",
    "output_scale",
    "q_scale",
    "k_scale",
    "v_scale",
    "kv_scale",
    "prob_scale",
];

/// An FP8 matrix with its scales.
#[derive(Debug)]
struct ScaledMatrix {
    stored: StoredTensor,
    /// A store that holds only the scales.
    scales: TensorStore,
    scale_name: String,
    scale_shape: Vec<usize>,
    /// Number of rows that share a scale.
    block_rows: usize,
    /// Number of columns that share a scale.
    block_columns: usize,
}

/// Replaces each of `weights` and its scales in `store` by one tensor that is dequantised on
/// demand. A tensor without scales is left as it is, and is refused if the model needs it.
pub(super) fn attach_scales(
    store: &mut TensorStore,
    weights: Vec<StoredTensor>,
) -> Result<(), ImportError> {
    if weights.is_empty() {
        return Ok(());
    }
    for stored in weights {
        let names = SCALE_SUFFIXES.map(|suffix| format!("{}{suffix}", stored.name));
        let found = names.into_iter().find_map(|name| {
            let shape = store.stored(&name)?.shape;
            Some((name, shape))
        });
        let Some((scale_name, scale_shape)) = found else {
            continue;
        };
        store.check(&scale_name, &scale_shape)?;
        let Some([block_rows, block_columns]) = block_shape(&stored.shape, &scale_shape) else {
            let problem = format!(
                "has scales of shape {scale_shape:?} for the FP8 tensor `{}` of shape {:?}; \
                 supported are one scale per tensor, per output channel, or per block whose sides \
                 are powers of two",
                stored.name, stored.shape
            );
            return Err(unsupported_file(stored.file.path(), problem));
        };
        let name = stored.name.clone();
        let matrix = ScaledMatrix {
            stored,
            scales: store.split_off(&scale_name),
            scale_name,
            scale_shape,
            block_rows,
            block_columns,
        };
        store.insert_encoded(name, matrix);
    }
    store.remove_if(|name| {
        let parameter = name.rsplit('.').next();
        parameter.is_some_and(|parameter| ACTIVATION_SCALES.contains(&parameter))
    });
    Ok(())
}

/// Returns the numbers of rows and columns that share one scale.
fn block_shape(shape: &[usize], scale_shape: &[usize]) -> Option<[usize; 2]> {
    let &[rows @ (1..), columns @ (1..)] = shape else {
        return None;
    };
    let [row_blocks, column_blocks] = match *scale_shape {
        [] | [1] => [1, 1],
        [channels] if channels == rows => [rows, 1],
        [row_blocks, column_blocks] => [row_blocks, column_blocks],
        _ => return None,
    };
    // The last block may be partial. For two or more blocks, at most one power of two fits.
    let side = |length: usize, blocks: usize| {
        let side = length.div_ceil(blocks.max(1)).checked_next_power_of_two()?;
        (length.div_ceil(side) == blocks).then_some(side)
    };
    Some([side(rows, row_blocks)?, side(columns, column_blocks)?])
}

/// Returns the value of one byte.
fn decode(dtype: Dtype, byte: u8) -> f32 {
    // E5M2 is the upper half of an IEEE half-precision number.
    let byte = u16::from(byte);
    if dtype == Dtype::F8_E5M2 {
        return half::f16::from_bits(byte << 8).to_f32();
    }
    // E4M3 has no infinities and one NaN of each sign. Its other bit patterns become those of a
    // half-precision number, whose exponent bias is larger by 8.
    let magnitude = byte & 0x7f;
    if magnitude == 0x7f {
        return f32::NAN;
    }
    half::f16::from_bits(((byte & 0x80) << 8) | (magnitude << 7)).to_f32() * 256.0
}

impl ScaledMatrix {
    /// Reads the scales of the given rows of blocks.
    fn read_scales(&self, block_rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.scales
            .rows(&self.scale_name, &self.scale_shape, block_rows)
    }
}

impl EncodedTensor for ScaledMatrix {
    fn shape(&self) -> &[usize] {
        &self.stored.shape
    }

    fn read_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        let stored = &self.stored;
        let columns = stored.shape[1];
        let first_block = rows.start / self.block_rows;
        let scales = self.read_scales(first_block..rows.end.div_ceil(self.block_rows))?;
        let scales_per_row = columns.div_ceil(self.block_columns);
        let table: [f32; 256] = std::array::from_fn(|byte| decode(stored.dtype, byte as u8));
        let bytes = stored.read_bytes(rows.start * columns..rows.end * columns)?;
        let mut values = Vec::with_capacity(bytes.len());
        for (row, row_bytes) in rows.zip(bytes.chunks_exact(columns)) {
            let row_scales = &scales[(row / self.block_rows - first_block) * scales_per_row..];
            for (block, scale) in row_bytes.chunks(self.block_columns).zip(row_scales) {
                values.extend(block.iter().map(|&byte| table[usize::from(byte)] * scale));
            }
        }
        Ok(values)
    }

    fn ranges(&self) -> Vec<ByteRange> {
        let mut ranges = self.scales.ranges(&self.scale_name);
        ranges.push(self.stored.range());
        ranges
    }
}

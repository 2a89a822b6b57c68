//! Dequantises the MXFP4 experts of gpt-oss in safetensors files.
//!
//! `X_blocks`, shaped `[experts, outputs, inputs / 32, 16]`, holds two 4-bit floats per byte, the
//! first in the low bits. `X_scales` holds an exponent for each block of 32. Together they are
//! presented as the tensor `X` of a float checkpoint, `[experts, inputs, outputs]`.

use super::ImportError;
use super::byte_source::ByteRange;
use super::encoded::EncodedTensor;
use super::error::unsupported_file;
use super::tensors::{Region, StoredTensor, TensorStore};
use anamnesis::{F32Out, GgufType, dequantize_gguf};
use safetensors::Dtype;
use std::ops::Range;

/// Number of values that share an exponent.
const BLOCK_VALUES: usize = 32;
const BLOCK_BYTES: usize = BLOCK_VALUES / 2;
/// The exponent that stands for NaN.
const NAN_SCALE: u8 = 255;

#[derive(Debug)]
struct PackedExperts {
    blocks: StoredTensor,
    scales: StoredTensor,
    /// `[experts, inputs, outputs]`.
    shape: [usize; 3],
}

/// Replaces each pair of blocks and scales in `store` by one tensor that is dequantised on demand.
pub(super) fn attach_scales(store: &mut TensorStore) -> Result<(), ImportError> {
    let packed: Vec<(String, StoredTensor)> = store
        .names()
        .filter_map(|name| {
            Some((
                name.strip_suffix("_blocks")?.to_owned(),
                store.stored(name)?,
            ))
        })
        .filter(|(name, _)| name.contains(".experts.") && !store.contains(name))
        .collect();
    for (name, blocks) in packed {
        let scales_name = format!("{name}_scales");
        let scales = store
            .stored(&scales_name)
            .ok_or(ImportError::MissingTensor(scales_name))?;
        let shape = match *blocks.shape {
            [experts @ (1..), outputs @ (1..), count @ (1..), BLOCK_BYTES]
                if scales.shape == [experts, outputs, count]
                    && blocks.dtype == Dtype::U8
                    && matches!(scales.dtype, Dtype::U8 | Dtype::F8_E8M0) =>
            {
                [experts, count * BLOCK_VALUES, outputs]
            }
            _ => {
                let problem = format!(
                    "has MXFP4 blocks {:?} {:?} with scales {:?} {:?} for `{name}`, but each block \
                     needs {BLOCK_BYTES} bytes and one byte as its scale; fetch the model again",
                    blocks.dtype, blocks.shape, scales.dtype, scales.shape
                );
                return Err(unsupported_file(blocks.file.path(), problem));
            }
        };
        store.split_off(&blocks.name);
        store.split_off(&scales.name);
        store.insert_encoded(
            name,
            PackedExperts {
                blocks,
                scales,
                shape,
            },
        );
    }
    Ok(())
}

impl PackedExperts {
    /// Dequantises consecutive blocks.
    fn decode(&self, blocks: &[u8], scales: &[u8]) -> Result<Vec<f32>, ImportError> {
        let mut packed = Vec::with_capacity(blocks.len() + scales.len());
        for (block, &scale) in blocks.as_chunks::<BLOCK_BYTES>().0.iter().zip(scales) {
            packed.push(scale);
            packed.extend(block);
        }
        let count = scales.len() * BLOCK_VALUES;
        let bytes =
            dequantize_gguf::<F32Out>(&packed, GgufType::MXFP4, count).map_err(|error| {
                unsupported_file(
                    self.blocks.file.path(),
                    format!("cannot be dequantised: {error}"),
                )
            })?;
        // GGUF takes all low halves of a block's bytes first, whereas here the halves alternate.
        let decoded = bytes.as_chunks().0.as_chunks::<BLOCK_VALUES>().0.iter();
        Ok(decoded
            .flat_map(|block| (0..BLOCK_BYTES).flat_map(|i| [block[i], block[BLOCK_BYTES + i]]))
            .map(f32::from_le_bytes)
            .collect())
    }
}

impl EncodedTensor for PackedExperts {
    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn read_rows(&self, experts: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.read_matrices(experts)
    }

    fn read_region(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        let inputs = &region.rows;
        let outputs = region.columns.len();
        let row_blocks = self.shape[1] / BLOCK_VALUES;
        let first = (region.matrix * self.shape[2] + region.columns.start) * row_blocks;
        let end = first + outputs * row_blocks;
        let scales = self.scales.read_bytes(first..end)?;
        if let Some(i) = scales.iter().position(|&scale| scale == NAN_SCALE) {
            return Err(ImportError::NotFinite {
                name: self.scales.name.clone(),
                index: first + i,
                value: f32::NAN,
            });
        }
        let blocks = self
            .blocks
            .read_bytes(first * BLOCK_BYTES..end * BLOCK_BYTES)?;
        let mut values = vec![0.0; inputs.len() * outputs];
        for output in 0..outputs {
            let from = output * row_blocks + inputs.start / BLOCK_VALUES;
            let to = output * row_blocks + inputs.end.div_ceil(BLOCK_VALUES);
            let row = self.decode(
                &blocks[from * BLOCK_BYTES..to * BLOCK_BYTES],
                &scales[from..to],
            )?;
            let targets = values.iter_mut().skip(output).step_by(outputs);
            for (target, &value) in targets.zip(&row[inputs.start % BLOCK_VALUES..]) {
                *target = value;
            }
        }
        Ok(values)
    }

    fn ranges(&self) -> Vec<ByteRange> {
        vec![self.blocks.range(), self.scales.range()]
    }
}

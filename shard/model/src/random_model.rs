//! Generates decoders of any shape with random weights, one segment at a time, for benchmarks such
//! as `obelysk bench layer`.
//!
//! The architecture is that of Llama, or of one kind of layer of a hybrid. A shape that the circuits
//! do not support gives a model that fails the registration check.

mod decoder;
mod hybrid;
mod int16;

use crate::preset::Preset;
use crate::source::{Segment, WeightSource};
use crate::store::{StoreError, descriptor_path, write};
use crate::toy::Prng;
use crate::weights::{Matrix, SegmentWeights, segment_shapes, split_into_digits};
use crate::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Descriptor, SectionError, Sections};
use obelysk_protocol::circuit::encode::encode;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use thiserror::Error;

pub use hybrid::Mixer;

/// Name of the file that replaces the weight files of a random model. It contains `SEED_FORMAT`
/// followed by the seed.
const SEED_FILE: &str = "random-weights.txt";
const SEED_FORMAT: &str = "obelysk random weights 1, seed ";

/// Dimensions of a decoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Hidden size: the number of channels in the residual stream.
    pub width: u32,
    /// Number of query heads.
    pub heads: u32,
    /// Number of key/value heads.
    pub kv_heads: u32,
    /// Channels per head.
    pub head_dim: u32,
    /// Inner width of the feed-forward block.
    pub ffn: u32,
    /// Number of layers.
    pub layers: u32,
    /// Vocabulary size.
    pub vocab: u32,
}

/// Error for a string that does not describe a valid [`Shape`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "`{0}` is not a valid shape: give a preset's name, or width,heads,kv_heads,head_dim,ffn such \
     as 512,8,4,64,1536"
)]
pub struct ShapeError(String);

impl FromStr for Shape {
    type Err = ShapeError;

    /// Parses `width,heads,kv_heads,head_dim,ffn`. The result has one layer and a vocabulary of
    /// 1,024 tokens.
    fn from_str(text: &str) -> Result<Self, ShapeError> {
        let invalid = || ShapeError(text.to_owned());
        let parse = |part: &str| part.trim().parse::<u32>().map_err(|_| invalid());
        let numbers = text
            .split(',')
            .map(parse)
            .collect::<Result<Vec<u32>, _>>()?;
        let [width, heads, kv_heads, head_dim, ffn] = numbers[..] else {
            return Err(invalid());
        };
        let has_zero = numbers.contains(&0);
        let divisible = !has_zero
            && heads.is_multiple_of(kv_heads)
            && width.is_multiple_of(2)
            && head_dim.is_multiple_of(2);
        if !divisible || numbers.iter().any(|&n| n > 1 << 17) {
            return Err(invalid());
        }
        Ok(Self {
            width,
            heads,
            kv_heads,
            head_dim,
            ffn,
            layers: 1,
            vocab: 1024,
        })
    }
}

impl From<&Preset> for Shape {
    fn from(preset: &Preset) -> Self {
        let [width, heads, kv_heads] =
            [preset.width, preset.heads, preset.kv_heads].map(|v| v as u32);
        let [head_dim, ffn, layers, vocab] =
            [preset.head_dim, preset.ffn, preset.layers, preset.vocab].map(|v| v as u32);
        Self {
            width,
            heads,
            kv_heads,
            head_dim,
            ffn,
            layers,
            vocab,
        }
    }
}

/// A model with random weights. Each segment is generated from the seed on demand.
#[derive(Clone, Debug)]
pub struct RandomModel {
    descriptor: Descriptor,
    seed: u64,
}

impl RandomModel {
    /// Creates an int8 decoder of the given shape from `seed`.
    #[must_use]
    pub fn new(shape: &Shape, seed: u64) -> Self {
        Self {
            descriptor: Descriptor::Int8(decoder::random_descriptor(shape, &mut Prng::new(seed))),
            seed,
        }
    }

    /// Creates an int16 decoder of the given shape from `seed`.
    #[must_use]
    pub fn int16(shape: &Shape, seed: u64) -> Self {
        Self {
            descriptor: Descriptor::Int16(int16::build_descriptor(shape)),
            seed,
        }
    }

    /// Raises an int16 decoder's context length to at least `positions`.
    #[must_use]
    pub fn with_context(mut self, positions: u32) -> Self {
        if let Descriptor::Int16(model) = &mut self.descriptor {
            model.positions = model.positions.max(positions);
        }
        self
    }

    /// Lets an int16 decoder sample. The logits of Llama's shapes then spread over a few nats.
    #[must_use]
    pub const fn with_sampling(mut self) -> Self {
        if let Descriptor::Int16(model) = &mut self.descriptor {
            model.head.fraction = Some(22);
        }
        self
    }

    /// Gives an int16 decoder fine or standard attention. Either gets the circuits that allow layer
    /// features, so that the two compare fairly.
    ///
    /// # Errors
    /// [`SectionError`] if the model cannot have layer features.
    pub fn with_fine_attention(mut self, is_fine: bool) -> Result<Self, SectionError> {
        if self.descriptor.int16().is_some() {
            (self.descriptor).set_sections(&Sections::default().with_one_witness())?;
        }
        if let Descriptor::Int16(model) = &mut self.descriptor {
            model.set_fine_attention(is_fine);
        }
        Ok(self)
    }

    /// Writes a folder that [`StoredModel`](crate::StoredModel) opens as this model. The folder
    /// stores the seed instead of the weights, so a model of any size needs almost no disk space.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn save_seed(&self, folder: &Path) -> Result<(), StoreError> {
        write(&descriptor_path(folder), &encode(&self.descriptor))?;
        write(
            &folder.join(SEED_FILE),
            format!("{SEED_FORMAT}{}\n", self.seed).as_bytes(),
        )
    }

    /// Loads the model from a folder written by [`Self::save_seed`]. Returns `None` for any other
    /// folder.
    pub(crate) fn from_seed_file(folder: &Path, descriptor: &Descriptor) -> Option<Self> {
        let seed = std::fs::read_to_string(folder.join(SEED_FILE))
            .ok()?
            .strip_prefix(SEED_FORMAT)?
            .trim_end()
            .parse()
            .ok()?;
        Some(Self {
            descriptor: descriptor.clone(),
            seed,
        })
    }

    /// Generates the weights of segment `index`, which must exist.
    pub(crate) fn weights(&self, index: usize) -> SegmentWeights {
        let shapes = segment_shapes(&self.descriptor, index)
            .into_iter()
            .enumerate();
        SegmentWeights {
            matrices: shapes
                .map(|(matrix_index, (name, inputs, outputs))| {
                    self.matrix(index, matrix_index, name, inputs, outputs)
                })
                .collect(),
        }
    }

    /// Returns the random byte stream for one matrix of segment `index`.
    fn random_stream(&self, index: usize, matrix_index: usize) -> blake3::OutputReader {
        let key = blake3::hash(
            &[
                self.seed.to_le_bytes(),
                (index as u64).to_le_bytes(),
                (matrix_index as u64).to_le_bytes(),
            ]
            .concat(),
        );
        blake3::Hasher::new_keyed(key.as_bytes()).finalize_xof()
    }

    fn matrix(
        &self,
        index: usize,
        matrix_index: usize,
        name: String,
        inputs: usize,
        outputs: usize,
    ) -> Matrix {
        let weight_count = inputs * outputs;
        let mut stream = self.random_stream(index, matrix_index);
        let mut matrix = match &self.descriptor {
            Descriptor::Int16(descriptor) => {
                let [data, high] = random_int16_bytes(
                    &stream,
                    weight_count,
                    int16::max_weight(descriptor, &name, inputs),
                );
                let matrix = Matrix {
                    name,
                    inputs,
                    outputs,
                    data,
                    high,
                };
                hybrid::arrange(descriptor, index, matrix)
            }
            _ => {
                let mut bytes = vec![0u8; weight_count];
                stream.fill(&mut bytes);
                let data = bytes
                    .into_iter()
                    .map(|b| b.cast_signed().max(-127))
                    .collect();
                Matrix {
                    name,
                    inputs,
                    outputs,
                    data,
                    high: Vec::new(),
                }
            }
        };
        // Entries beyond the vocabulary are padding and must be zero.
        let vocab = self.descriptor.vocab() as usize;
        let head_index = self.descriptor.layer_count() + 1;
        for weight_bytes in [&mut matrix.data, &mut matrix.high]
            .into_iter()
            .filter(|weight_bytes| !weight_bytes.is_empty())
        {
            if index == 0 {
                weight_bytes
                    .chunks_exact_mut(inputs)
                    .for_each(|channel| channel[vocab..].fill(0));
            } else if index == head_index {
                weight_bytes[vocab * inputs..].fill(0);
            }
        }
        matrix
    }
}

/// Generates the low and high bytes of `weight_count` weights in `-max_weight..=max_weight`. It
/// works in small blocks, so that only the result needs significant memory.
fn random_int16_bytes(
    stream: &blake3::OutputReader,
    weight_count: usize,
    max_weight: i32,
) -> [Vec<i8>; 2] {
    const BLOCK: usize = 1 << 14;
    let span = 2 * max_weight.unsigned_abs() + 1;
    let mut low = vec![0i8; weight_count];
    let mut high = vec![0i8; weight_count];
    low.par_chunks_mut(BLOCK)
        .zip(high.par_chunks_mut(BLOCK))
        .enumerate()
        .for_each(|(block, (low, high))| {
            let mut bytes = [0u8; 2 * BLOCK];
            let mut stream = stream.clone();
            stream.set_position((2 * BLOCK * block) as u64);
            stream.fill(&mut bytes[..2 * low.len()]);
            wide!(for ((low, high), random) in
                low.iter_mut().zip(high.iter_mut()).zip(bytes.as_chunks().0)
            {
                // Map 16 random bits to `0..span`, then centre the result on zero.
                let scaled = u32::from(u16::from_le_bytes(*random)).wrapping_mul(span) >> 16;
                [*low, *high] =
                    split_into_digits(scaled.cast_signed().wrapping_sub(max_weight) as i16);
            });
        });
    [low, high]
}

impl WeightSource for RandomModel {
    fn descriptor(&self) -> &Descriptor {
        &self.descriptor
    }

    fn segments(&self) -> usize {
        // The embedding and the head are segments too.
        self.descriptor.layer_count() + 2
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        if index >= self.segments() {
            return Err(StoreError::Index {
                index,
                segments: self.segments(),
            });
        }
        Ok(Segment::Shared(Arc::new(self.weights(index))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Checker;
    use crate::infer::decoder::run;
    use crate::weights::IntegerModel;
    use obelysk_protocol::circuit::{PublicInput, Sequence};

    fn small_shape() -> Shape {
        Shape {
            layers: 16,
            vocab: 300,
            ..Shape::from_str("128,4,2,32,320").unwrap()
        }
    }

    fn assert_passes_check(model: &RandomModel) {
        let mut checker = Checker::new(model.descriptor()).unwrap();
        (0..model.segments()).for_each(|i| checker.segment(&model.segment(i).unwrap()).unwrap());
    }

    #[test]
    fn any_number_of_layers_passes_the_check() {
        for layers in [1, 2, 16, 80] {
            assert_passes_check(&RandomModel::new(
                &Shape {
                    layers,
                    ..small_shape()
                },
                1,
            ));
        }
        assert_passes_check(&RandomModel::new(&"128,3,1,256,192".parse().unwrap(), 2));
        assert_passes_check(&RandomModel::new(&"1024,8,8,96,2816".parse().unwrap(), 3));
        for shape in ["128,4,2,32,320", "576,9,3,64,1536", "1024,16,2,128,4864"] {
            assert_passes_check(&RandomModel::int16(
                &Shape {
                    layers: 2,
                    ..shape.parse().unwrap()
                },
                4,
            ));
        }
    }

    #[test]
    fn the_layers_of_a_hybrid_pass_the_check() {
        let heads = crate::import::hybrid::DeltaHeads::new(2, 6, 16).unwrap();
        let shape = Shape {
            layers: 2,
            ..small_shape()
        };
        for mixer in [Mixer::Delta, Mixer::GatedAttention] {
            let model = RandomModel::int16(&shape, 1)
                .with_mixer(mixer, heads)
                .unwrap();
            assert_eq!(model.descriptor.layer_count(), 4);
            assert_passes_check(&model);
        }
    }

    #[test]
    fn values_are_spread_and_do_not_saturate() {
        let shape = Shape {
            layers: 2,
            ..small_shape()
        };
        let source = RandomModel::new(&shape, 7);
        let model = IntegerModel {
            descriptor: source.descriptor().clone(),
            weights: source.all().unwrap(),
        };
        let ids: Vec<u32> = (0..32).map(|i| i * 7).collect();
        let trace = run(
            &model,
            &PublicInput {
                ids,
                sequences: vec![Sequence::greedy(31, 1)],
                output: vec![],
            },
        );
        let trace = trace.unwrap();
        for layer in &trace.layers {
            for (name, t) in [("o", &layer.o.t_hat), ("down", &layer.down.t_hat)] {
                let square = |v: &i16| f64::from(*v) * f64::from(*v);
                let root_mean_square =
                    libm::sqrt(t.iter().map(square).sum::<f64>() / t.len() as f64);
                let clipped = t.iter().any(|v| [i16::MIN, i16::MAX].contains(v));
                assert!(
                    root_mean_square > 200.0 && !clipped,
                    "{name}: {root_mean_square}"
                );
            }
        }
    }

    #[test]
    fn segments_are_deterministic_and_depend_on_the_seed() {
        let a = RandomModel::new(&small_shape(), 1);
        let b = RandomModel::new(&small_shape(), 2);
        assert_eq!(*a.segment(3).unwrap(), *a.segment(3).unwrap());
        assert_ne!(*a.segment(3).unwrap(), *a.segment(4).unwrap());
        assert_ne!(*a.segment(3).unwrap(), *b.segment(3).unwrap());
        assert!(matches!(a.segment(18), Err(StoreError::Index { .. })));
    }

    #[test]
    fn a_folder_with_a_seed_opens_as_the_model() {
        let model = RandomModel::int16(&small_shape(), 7);
        let folder = tempfile::tempdir().unwrap();
        model.save_seed(folder.path()).unwrap();
        assert_eq!(
            std::fs::read(folder.path().join(SEED_FILE)).unwrap(),
            b"obelysk random weights 1, seed 7\n"
        );
        assert_eq!(
            crate::StoredModel::open(folder.path(), 0)
                .unwrap()
                .all()
                .unwrap(),
            model.all().unwrap()
        );
    }

    #[test]
    fn invalid_shapes_are_rejected() {
        for text in [
            "",
            "llama",
            "512",
            "512,8,3,64,1536",
            "512,8,4,63,1536",
            "0,8,4,64,1536",
            "512,8,4,64,1536,9",
            "999999999,8,4,64,2",
        ] {
            assert!(Shape::from_str(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_preset_converts_to_a_shape() {
        let shape = Shape::from(&crate::preset::named("llama3-70b").unwrap());
        assert_eq!(
            (shape.width, shape.ffn, shape.layers, shape.vocab),
            (8192, 28_672, 80, 128_256)
        );
    }
}

//! Writes random bf16 checkpoints of any size in Llama's layout, for benchmarks. They are written a
//! few rows at a time, so they may be larger than memory.
//!
//! The weights have roughly the magnitudes of trained weights, without outliers, and differ in
//! every layer. The vocabulary contains the words of the built-in calibration and test texts, so
//! these texts have about as many tokens as with a published tokenizer.

pub mod tokenizer;

use crate::manifest::Texts;
use crate::random_model::Shape;
use obelysk_parallel::prelude::*;
use serde_json::{Map, Value, json};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use tokenizer::{BOS, EOS, MIN_VOCAB};

/// Context length of every seeded model.
const POSITIONS: usize = 8192;
/// Number of values in memory at once.
const CHUNK_VALUES: usize = 1 << 22;
/// Number of values that one parallel task generates.
const TASK_VALUES: usize = 1 << 16;
/// Gain of the norms in a layer.
const LAYER_NORM_GAIN: f32 = 0.35;

/// Specification of a tensor with uniformly distributed values.
struct Tensor {
    name: String,
    shape: Vec<usize>,
    mean: f32,
    deviation: f32,
}

impl Tensor {
    /// Specifies a matrix whose outputs are `gain` times as large as its inputs.
    fn matrix(name: String, outputs: u32, inputs: u32, gain: f32) -> Self {
        Self {
            name,
            shape: vec![outputs as usize, inputs as usize],
            mean: 0.0,
            deviation: gain / (inputs as f32).sqrt(),
        }
    }

    /// Specifies the gains of a norm, scattered around `mean`.
    fn norm(name: String, width: u32, mean: f32) -> Self {
        Self {
            name,
            shape: vec![width as usize],
            mean,
            deviation: mean / 8.0,
        }
    }

    /// Returns the stored size, at two bytes per bf16 value.
    fn byte_len(&self) -> usize {
        2 * self.shape.iter().product::<usize>()
    }

    /// Writes the values, which depend only on the seed and the tensor's name.
    fn write(&self, seed: u64, file: &mut File) -> io::Result<()> {
        let random_stream = blake3::Hasher::new()
            .update(&seed.to_le_bytes())
            .update(self.name.as_bytes())
            .finalize_xof();
        // Scales a uniform i16 to the requested standard deviation.
        let step = self.deviation * 3f32.sqrt() / 32_768.0;
        let mut chunk = Vec::new();
        for chunk_start in (0..self.byte_len()).step_by(2 * CHUNK_VALUES) {
            chunk.resize((self.byte_len() - chunk_start).min(2 * CHUNK_VALUES), 0u8);
            chunk
                .par_chunks_mut(2 * TASK_VALUES)
                .enumerate()
                .for_each(|(task, bytes)| {
                    let mut random = random_stream.clone();
                    random.set_position((chunk_start + task * 2 * TASK_VALUES) as u64);
                    random.fill(bytes);
                    for value in bytes.as_chunks_mut().0 {
                        let real = self.mean + step * f32::from(i16::from_le_bytes(*value));
                        *value = ((real.to_bits() >> 16) as u16).to_le_bytes();
                    }
                });
            file.write_all(&chunk)?;
        }
        Ok(())
    }
}

/// Returns the tensors grouped by weight file, with one file per segment.
fn shards(shape: &Shape) -> Vec<Vec<Tensor>> {
    let query_width = shape.heads * shape.head_dim;
    let kv_width = shape.kv_heads * shape.head_dim;
    let layer = |l: u32| {
        let name = |part: &str| format!("model.layers.{l}.{part}.weight");
        vec![
            Tensor::norm(name("input_layernorm"), shape.width, LAYER_NORM_GAIN),
            Tensor::norm(
                name("post_attention_layernorm"),
                shape.width,
                LAYER_NORM_GAIN,
            ),
            Tensor::matrix(name("self_attn.q_proj"), query_width, shape.width, 2.0),
            Tensor::matrix(name("self_attn.k_proj"), kv_width, shape.width, 2.0),
            Tensor::matrix(name("self_attn.v_proj"), kv_width, shape.width, 1.35),
            // Random attention averages over tokens. With a larger gain, the residual streams of
            // all tokens would become identical after a few tens of layers.
            Tensor::matrix(name("self_attn.o_proj"), shape.width, query_width, 0.25),
            Tensor::matrix(name("mlp.gate_proj"), shape.ffn, shape.width, 1.35),
            Tensor::matrix(name("mlp.up_proj"), shape.ffn, shape.width, 1.35),
            Tensor::matrix(name("mlp.down_proj"), shape.width, shape.ffn, 1.35),
        ]
    };
    let embedding = Tensor::matrix(
        "model.embed_tokens.weight".into(),
        shape.vocab,
        shape.width,
        0.5 * (shape.width as f32).sqrt(),
    );
    let head = vec![
        Tensor::norm("model.norm.weight".into(), shape.width, 1.0),
        Tensor::matrix("lm_head.weight".into(), shape.vocab, shape.width, 2.0),
    ];
    std::iter::once(vec![embedding])
        .chain((0..shape.layers).map(layer))
        .chain([head])
        .collect()
}

/// Returns the size in bytes of the weights that [`write_seeded`] writes.
#[must_use]
pub fn seeded_bytes(shape: &Shape) -> u64 {
    shards(shape)
        .iter()
        .flatten()
        .map(|tensor| tensor.byte_len() as u64)
        .sum()
}

/// Writes a checkpoint of this shape into `folder`, which must exist: settings, tokenizer, and one
/// weight file for each segment.
///
/// # Errors
/// Fails if the vocabulary is smaller than [`MIN_VOCAB`] or a file cannot be written.
pub fn write_seeded(shape: &Shape, seed: u64, folder: &Path) -> io::Result<()> {
    let vocab = shape.vocab as usize;
    if vocab < MIN_VOCAB {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("the vocabulary must have at least {MIN_VOCAB} tokens"),
        ));
    }
    let write_json = |name: &str, value: &Value| {
        std::fs::write(folder.join(name), serde_json::to_vec_pretty(value)?)
    };
    let text = [
        Texts::builtin().calibration,
        crate::fidelity::builtin_text(),
    ]
    .join("\n");
    write_json("config.json", &config(shape))?;
    write_json(
        "generation_config.json",
        &json!({ "bos_token_id": BOS, "eos_token_id": [EOS, tokenizer::END] }),
    )?;
    write_json("tokenizer.json", &tokenizer::from_words(&text, vocab))?;
    write_json(
        "tokenizer_config.json",
        &tokenizer::tokenizer_config(true, POSITIONS),
    )?;
    let shards = shards(shape);
    let mut weight_map = Map::new();
    for (index, tensors) in shards.iter().enumerate() {
        let name = format!("model-{:05}-of-{:05}.safetensors", index + 1, shards.len());
        write_shard(tensors, seed, &folder.join(&name))?;
        weight_map.extend(
            tensors
                .iter()
                .map(|tensor| (tensor.name.clone(), json!(name))),
        );
    }
    write_json(
        "model.safetensors.index.json",
        &json!({ "metadata": { "total_size": seeded_bytes(shape) }, "weight_map": weight_map }),
    )
}

/// Returns the checkpoint's `config.json`.
fn config(shape: &Shape) -> Value {
    json!({
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "attention_bias": false,
        "attention_dropout": 0.0,
        "bos_token_id": BOS,
        "eos_token_id": EOS,
        "head_dim": shape.head_dim,
        "hidden_act": "silu",
        "hidden_size": shape.width,
        "initializer_range": 0.02,
        "intermediate_size": shape.ffn,
        "max_position_embeddings": POSITIONS,
        "num_attention_heads": shape.heads,
        "num_hidden_layers": shape.layers,
        "num_key_value_heads": shape.kv_heads,
        "rms_norm_eps": 1e-6,
        "rope_theta": 10_000.0,
        "rope_scaling": null,
        "tie_word_embeddings": false,
        "torch_dtype": "bfloat16",
        "use_cache": true,
        "vocab_size": shape.vocab,
        "mlp_bias": false,
        "pretraining_tp": 1,
    })
}

/// Writes one safetensors file: the header's length, the JSON header and the values.
fn write_shard(tensors: &[Tensor], seed: u64, path: &Path) -> io::Result<()> {
    let mut header = Map::new();
    let mut offset = 0;
    for tensor in tensors {
        let offsets = [offset, offset + tensor.byte_len()];
        header.insert(
            tensor.name.clone(),
            json!({ "dtype": "BF16", "shape": tensor.shape, "data_offsets": offsets }),
        );
        offset = offsets[1];
    }
    let mut header = serde_json::to_vec(&header)?;
    header.resize(header.len().next_multiple_of(8), b' ');
    let mut file = File::create(path)?;
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(&header)?;
    tensors
        .iter()
        .try_for_each(|tensor| tensor.write(seed, &mut file))
}

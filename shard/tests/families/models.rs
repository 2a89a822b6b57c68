//! Builds tiny checkpoints with each family's distinctive features, and imports and quantises them
//! as `obelysk model register` does.

use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::{TextTokenizer, import_model};
use obelysk_model::infer::decoder::generate_batch;
use obelysk_model::quantise::{QuantiseOptions, Quantised, quantise_int8};
use obelysk_model::{IntegerModel, calibrate};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_test_models::tiny::{self, Family, Options, Rope, WeightFormat};
use obelysk_test_models::toy::decoder_of;
use std::path::Path;
use tempfile::TempDir;

/// Number of tokens per chunk of calibration text, and number of chunks, as in the CLI.
const CHUNK_TOKENS: usize = 256;
const CHUNKS: usize = 16;

/// A checkpoint, with the float graph and the integer model that were built from it.
pub struct Checkpoint {
    pub family: Family,
    /// The checkpoint folder, in the layout in which models are published.
    pub folder: TempDir,
    pub graph: FloatDecoder,
    pub tokenizer: TextTokenizer,
    pub model: IntegerModel,
    /// Number of fractional bits in a logit.
    pub logit_fraction_bits: i32,
}

/// Returns options that enable as many of the family's features as can be combined.
pub fn options(family: Family) -> Options {
    let base = Options::for_family(family);
    match family {
        // Scaled RoPE, query groups of three, biases, heads with an odd factor; f16 weights in
        // three files.
        Family::Llama => Options {
            heads: 6,
            head_dim: 24,
            positions: 256,
            bias: true,
            stored: WeightFormat::F16,
            shards: 3,
            ..base
        },
        // Per-head norms, heads that together exceed the model width, query groups of five; a
        // sliding window on the second layer.
        Family::Qwen3 => Options {
            window: Some(6),
            shards: 2,
            ..base
        },
        // A sliding window on every layer.
        Family::Mistral => Options {
            window: Some(7),
            ..base
        },
        // Fused matrices, head dimension 96, per-channel RoPE factors, a sliding window; f32
        // weights.
        Family::Phi3 => Options {
            width: 192,
            heads: 2,
            kv_heads: 1,
            head_dim: 96,
            rope: Rope::Longrope,
            window: Some(9),
            stored: WeightFormat::F32,
            shards: 2,
            ..base
        },
        // Soft caps, norms after the branches, gains of 1 + w, a scaled and tied embedding, sliding
        // windows on the even layers.
        Family::Gemma2 => Options {
            window: Some(6),
            layers: 3,
            shards: 3,
            ..base
        },
        Family::Qwen2 | Family::Gpt2 => base,
    }
}

/// Returns options for the features that [`options`] does not cover.
pub fn remaining_options(family: Family) -> Options {
    let base = Options::for_family(family);
    match family {
        Family::Llama => Options {
            rope: Rope::Linear,
            tied: true,
            heads: 7,
            kv_heads: 1,
            ..base
        },
        Family::Qwen3 => Options {
            heads: 2,
            head_dim: 24,
            tied: true,
            bias: true,
            ..base
        },
        Family::Mistral => Options {
            window: Some(1),
            stored: WeightFormat::F16,
            shards: 4,
            ..base
        },
        Family::Phi3 => Options {
            window: None,
            tied: true,
            ..base
        },
        Family::Gemma2 => Options {
            tied: false,
            bias: true,
            window: None,
            ..base
        },
        Family::Qwen2 | Family::Gpt2 => base,
    }
}

/// Writes the family's checkpoint, then imports and quantises it.
pub fn checkpoint(family: Family) -> Checkpoint {
    checkpoint_with(family, 1, &options(family), |_| ())
}

/// Like [`checkpoint`], with the given options. `change` edits the float model's settings before
/// quantisation.
pub fn checkpoint_with(
    family: Family,
    seed: u64,
    options: &Options,
    change: impl FnOnce(&mut FloatDecoder),
) -> Checkpoint {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(family, folder.path(), seed, options).unwrap();
    let imported = import_model(folder.path()).unwrap();
    let mut graph = FloatDecoder::build(&imported).unwrap();
    change(&mut graph);
    let texts: Vec<&str> = calibrate::builtin_sentences().collect();
    let chunks = token_chunks(
        &imported.tokenizer,
        &texts.join("\n"),
        graph.config.positions,
    );
    let options = QuantiseOptions {
        name: format!("tiny-{family:?}"),
        ..QuantiseOptions::default()
    };
    let Quantised { model, scales } = quantise_int8(&graph, &chunks, &options, &|_, _| ()).unwrap();
    let fraction = scales.iter().find(|s| s.name == "head").unwrap().fraction;
    Checkpoint {
        family,
        folder,
        graph,
        tokenizer: imported.tokenizer,
        model,
        logit_fraction_bits: fraction,
    }
}

/// Tokenises a text and splits it into chunks that fit the model's context.
pub fn token_chunks(tokenizer: &TextTokenizer, text: &str, positions: usize) -> Vec<Vec<u32>> {
    let ids = tokenizer.encode(text).unwrap();
    ids.chunks(CHUNK_TOKENS.min(positions))
        .take(CHUNKS)
        .map(<[u32]>::to_vec)
        .collect()
}

impl Checkpoint {
    /// Returns two prompts with the model's own completions of six and three tokens. Both prompts
    /// are longer than any window above.
    pub fn input(&self) -> PublicInput {
        input_of(&self.model, &self.tokenizer)
    }

    /// Saves the model to a folder and loads it again. Returns the folder and the loaded model.
    pub fn save_and_reload(&self) -> (TempDir, IntegerModel) {
        let folder = tempfile::tempdir().unwrap();
        self.model
            .save(&folder.path().join("model"), Some(&self.tokenizer))
            .unwrap();
        let reloaded = IntegerModel::load(&folder.path().join("model")).unwrap();
        (folder, reloaded)
    }
}

/// Like [`Checkpoint::input`], for any model and tokeniser.
pub fn input_of(model: &IntegerModel, tokenizer: &TextTokenizer) -> PublicInput {
    let descriptor = decoder_of(model);
    let prompts = ["Tell me a tale", "We saw it rain"].map(|text| tokenizer.encode(text).unwrap());
    let mut ids = Vec::new();
    let mut sequences = Vec::new();
    for (prompt, length) in prompts.iter().zip([6, 3]) {
        let completion = generate_batch(descriptor, &model.weights, &[prompt], length, &[])
            .unwrap()
            .remove(0);
        assert_eq!(completion.len(), length);
        sequences.push(Sequence::greedy(prompt.len() as u32, length as u32));
        ids.extend(prompt.iter().copied().chain(completion));
    }
    PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    }
}

/// Lists the files of a checkpoint folder.
pub fn files(folder: &Path) -> Vec<String> {
    let mut names: Vec<String> = std::fs::read_dir(folder)
        .unwrap()
        .map(|e| e.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

//! Estimates of the time, memory and disk that registering a model, generating with it and proving take on CPUs.
//!
//! They are linear in the sizes of [`Needs`]. The coefficients were fitted to measurements on CPUs with AVX2 and AVX-512, and aim at a
//! factor of two.

use super::{Needs, SegmentNeeds};
use crate::import::{Config, DecoderConfig};
use crate::manifest::Texts;
use crate::quantise::language::{PIECE_TOKENS, PIECES};
use crate::steps::{MAX_TEST_PIECES, step_memory_bytes, test_pieces};
use serde::Serialize;
use std::path::Path;

/// Tokens of the built-in calibration text with a published tokenizer.
const CALIBRATION_TOKENS: usize = 1400;
/// Tokens of the built-in test text with a published tokenizer.
const TEST_TOKENS: usize = 6400;
/// Memory of the program itself, its tables and a tokenizer.
const BASE_BYTES: u64 = 128 << 20;

// All coefficients are in core-seconds.

/// One weight times one token in the float model.
const FLOAT_PRODUCT: f64 = 3.5e-11;
/// One weight times one token in the integer model, with its trace.
const INTEGER_PRODUCT: f64 = 3e-11;
/// Attention, norms and activations of one token in one layer, for each channel of the stream.
const TOKEN_CHANNEL: f64 = 2e-7;
/// Reading, rounding, checking and writing one 16-bit weight.
const ROUND_WEIGHT: f64 = 4e-8;
/// One multiplication of the error feedback of int8 weights, which spans whole rows.
const FEEDBACK_PRODUCT: f64 = 5.5e-10;
/// One token times one pair of inputs, for the covariance that this feedback needs.
const COVARIANCE_PRODUCT: f64 = 1e-10;
/// Tables, circuits and files of one segment.
const REGISTER_SEGMENT: f64 = 0.15;
/// Encoding one weight and hashing its codeword.
const COMMIT_WEIGHT: f64 = 2e-8;
/// One byte of the stored hash tree of a segment's weights.
const COMMIT_TREE_BYTE: f64 = 5e-9;
/// Reading, checking and packing one weight before generation.
const LOAD_WEIGHT: f64 = 1e-8;
/// One weight times one generated token.
const DECODE_PRODUCT: f64 = 1.6e-10;
/// Committing, proving and opening one value of a circuit.
const PROVE_VALUE: f64 = 1.4e-7;
/// Reading one byte of weights for all parts of a proof.
const PROVE_WEIGHT_BYTE: f64 = 1e-8;
/// One weight times one token in the forward passes of a proof.
const PROVE_PRODUCT: f64 = 8e-11;
/// Tables and grinding of one segment.
const PROVE_SEGMENT: f64 = 0.1;

/// What one task takes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Cost {
    /// CPU time of all cores together.
    pub core_seconds: f64,
    /// Peak memory.
    pub memory_bytes: u64,
    /// Disk, without the source's files.
    pub disk_bytes: u64,
}

/// What a model takes, for the number of tokens that its [`Needs`] were estimated for.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Costs {
    /// Registering it with the default options. Of an integer model, only committing.
    pub register: Cost,
    /// Loading it and generating that many tokens, with all weights in memory. `None` for an encoder.
    pub generate: Option<Cost>,
    /// Proving that many generated tokens. The memory is that of the largest segment.
    pub prove: Cost,
}

/// What a float model is run on while it is quantised.
#[derive(Clone, Copy)]
struct Workload {
    layers: usize,
    width: usize,
    ffn: usize,
    calibration_tokens: usize,
    test_tokens: usize,
}

impl Workload {
    /// With the built-in texts.
    fn of(layers: usize, width: usize, ffn: usize) -> Self {
        Self { layers, width, ffn, calibration_tokens: CALIBRATION_TOKENS, test_tokens: TEST_TOKENS }
    }
}

impl Costs {
    /// For the float or integer model in a folder. `None` if its settings or texts cannot be read.
    #[must_use]
    pub fn of_folder(folder: &Path, needs: &Needs) -> Option<Self> {
        if let Ok(descriptor) = crate::store::read_descriptor(folder) {
            return Some(Self::new(needs, committing(needs), descriptor.generates()));
        }
        match crate::import::describe(folder).ok()? {
            (Config::Encoder(c), _) => Some(Self::new(needs, in_memory(needs, Workload::of(c.layers, c.width, c.ffn)), false)),
            (Config::Decoder(c), tokenizer) => {
                let texts = Texts::beside(folder).ok()?;
                let tokens = |text: &str, most: usize| {
                    Some(tokenizer.pieces(text, PIECE_TOKENS.min(c.positions), most).ok()?.iter().map(Vec::len).sum())
                };
                let work = Workload {
                    calibration_tokens: tokens(&texts.calibration, PIECES)?,
                    test_tokens: tokens(&texts.test, MAX_TEST_PIECES)?,
                    ..Workload::of(c.layers, c.width, c.ffn)
                };
                Some(Self::of_decoder(&c, needs, work))
            }
        }
    }

    /// For a decoder of which only the shape is known, with the built-in texts.
    #[must_use]
    pub fn of_shape(config: &DecoderConfig, needs: &Needs) -> Self {
        Self::of_decoder(config, needs, Workload::of(config.layers, config.width, config.ffn))
    }

    fn of_decoder(config: &DecoderConfig, needs: &Needs, work: Workload) -> Self {
        Self::new(needs, if needs.weight_bits == 16 { streaming(needs, config, work) } else { in_memory(needs, work) }, true)
    }

    fn new(needs: &Needs, register: Cost, generates: bool) -> Self {
        Self { register, generate: generates.then(|| generating(needs)), prove: proving(needs) }
    }
}

/// The weights of the segments of these kinds.
fn weights(needs: &Needs, kinds: &[&str]) -> f64 {
    let segments = needs.segments.iter().filter(|s| kinds.contains(&s.name.as_str()));
    segments.map(|s| s.count as f64 * s.weight_bytes as f64).sum::<f64>() * 8.0 / needs.weight_bits as f64
}

/// The weights that every token is multiplied with: the embedding is only looked up.
fn multiplied(needs: &Needs) -> f64 {
    weights(needs, &["layer", "head"])
}

fn largest(needs: &Needs, bytes: impl Fn(&SegmentNeeds) -> u64) -> u64 {
    needs.segments.iter().map(bytes).max().unwrap_or(0)
}

fn committing(needs: &Needs) -> Cost {
    let fixed = REGISTER_SEGMENT * needs.segments.iter().map(|s| s.count as f64).sum::<f64>();
    Cost {
        core_seconds: fixed + COMMIT_WEIGHT * needs.parameters as f64 + COMMIT_TREE_BYTE * needs.codeword_bytes as f64,
        // The weights and their copy in tiles; the tree with its leaves, its copy, and the mapped file.
        memory_bytes: BASE_BYTES + largest(needs, |s| 2 * s.weight_bytes + 5 * s.codeword_bytes),
        disk_bytes: needs.weight_bytes.saturating_add(needs.codeword_bytes),
    }
}

/// Running the float model twice over the calibration text, and both models over the test text.
fn running(needs: &Needs, work: Workload) -> f64 {
    let calibration = 2.0 * FLOAT_PRODUCT * weights(needs, &["layer"]) * work.calibration_tokens as f64;
    let test = (FLOAT_PRODUCT + INTEGER_PRODUCT) * multiplied(needs) * work.test_tokens as f64;
    let tokens = 2 * work.calibration_tokens + work.test_tokens;
    calibration + test + TOKEN_CHANNEL * work.layers as f64 * work.width as f64 * tokens as f64
}

fn streaming(needs: &Needs, config: &DecoderConfig, work: Workload) -> Cost {
    let work = Workload { test_tokens: work.test_tokens.min(test_pieces(config) * PIECE_TOKENS), ..work };
    let commit = committing(needs);
    let streams = (work.layers + 2) as u64 * 4 * work.width as u64 * work.calibration_tokens as u64;
    Cost {
        core_seconds: commit.core_seconds + ROUND_WEIGHT * needs.parameters as f64 + running(needs, work),
        memory_bytes: step_memory_bytes(config, work.calibration_tokens, work.test_tokens).max(commit.memory_bytes),
        disk_bytes: commit.disk_bytes.saturating_add(streams),
    }
}

/// Encoders and int8 decoders are quantised whole, with the covariance of all inputs of each matrix.
fn in_memory(needs: &Needs, work: Workload) -> Cost {
    let commit = committing(needs);
    let [layers, width, ffn] = [work.layers, work.width, work.ffn].map(|n| n as f64);
    let pairs = 3.0 * width * width + ffn * ffn;
    // Every weight meets half of its row; the rows of the down projection are longer than the others.
    let rounding = (weights(needs, &["layer"]) * width + layers * width * ffn * (ffn - width)) / 2.0;
    let decomposing = layers * (6.0 * width.powi(3) + ffn.powi(3)) / 6.0;
    let feedback =
        FEEDBACK_PRODUCT * (rounding + decomposing) + COVARIANCE_PRODUCT * layers * pairs * work.calibration_tokens as f64;
    // All integer weights, one segment as floats, and four copies of a layer's covariances.
    let held = [needs.weight_bytes, largest(needs, |s| 4 * s.weight_bytes), (32.0 * pairs) as u64];
    Cost {
        core_seconds: commit.core_seconds + feedback + running(needs, work),
        memory_bytes: held.into_iter().fold(commit.memory_bytes, u64::saturating_add),
        disk_bytes: commit.disk_bytes,
    }
}

fn generating(needs: &Needs) -> Cost {
    Cost {
        core_seconds: LOAD_WEIGHT * needs.parameters as f64 + DECODE_PRODUCT * multiplied(needs) * needs.tokens as f64,
        // While a segment is loaded, its file is in memory too.
        memory_bytes: needs.weight_bytes.saturating_add(BASE_BYTES + largest(needs, |s| s.weight_bytes)),
        disk_bytes: needs.weight_bytes,
    }
}

fn proving(needs: &Needs) -> Cost {
    let segment = |s: &SegmentNeeds| {
        s.count as f64 * (PROVE_SEGMENT + PROVE_VALUE * s.values as f64 + PROVE_WEIGHT_BYTE * s.weight_bytes as f64)
    };
    Cost {
        core_seconds: needs.segments.iter().map(segment).sum::<f64>() + PROVE_PRODUCT * multiplied(needs) * needs.tokens as f64,
        memory_bytes: needs.memory_bytes,
        disk_bytes: needs.weight_bytes.saturating_add(needs.codeword_bytes),
    }
}

#[cfg(test)]
mod tests {
    use crate::preset::{self, Preset};
    use crate::validate::{self, Cost, Costs, DEFAULT_RATE, Question};

    fn costs(preset: &Preset, tokens: usize) -> Costs {
        let needs = validate::preset(preset, Question { tokens, rate: DEFAULT_RATE }).needs.unwrap();
        Costs::of_shape(&validate::preset_config(preset), &needs)
    }

    fn cut(name: &str, layers: u64, vocab: u64) -> Preset {
        Preset { layers, vocab, ..preset::named(name).unwrap() }
    }

    /// A quarter of the width, heads and inner width of Llama 3 70B.
    fn quarter(layers: u64) -> Preset {
        Preset { width: 2048, heads: 16, kv_heads: 2, ffn: 7168, ..cut("llama3-70b", layers, 2048) }
    }

    #[track_caller]
    fn near(cost: Cost, core_seconds: f64, gigabytes: Option<f64>) {
        assert!((0.5..2.0).contains(&(cost.core_seconds / core_seconds)), "{cost:?} against {core_seconds} core-s");
        let memory = gigabytes.map_or(1.0, |measured| cost.memory_bytes as f64 / 1e9 / measured);
        assert!((0.5..2.0).contains(&memory), "{cost:?} against {gigabytes:?} GB");
    }

    #[test]
    fn estimates_are_within_a_factor_of_two_of_measurements() {
        let named = |name: &str| preset::named(name).unwrap();
        near(costs(&named("gpt2"), 64).prove, 7.3, None);
        near(costs(&named("gpt2"), 1023).prove, 109.0, None);
        near(costs(&named("smollm2"), 64).prove, 17.0, None);
        near(costs(&named("smollm2-1.7b"), 64).prove, 102.0, None);
        near(costs(&cut("smollm2", 4, 1024), 1024).prove, 22.9, Some(2.8));
        near(costs(&cut("smollm2", 1, 1024), 4096).prove, 62.0, Some(6.0));
        near(costs(&cut("llama3-8b", 1, 1024), 256).prove, 11.8, Some(3.7));
        near(costs(&quarter(1), 1024).prove, 33.4, Some(3.6));
        near(costs(&named("smollm2"), 64).generate.unwrap(), 1.7 + 64.0 * 0.020, None);
        near(costs(&quarter(4), 100).generate.unwrap(), 2.2 + 100.0 * 0.038, Some(0.67));
        near(costs(&named("smollm2"), 1).register, 132.0, Some(0.43));
    }
}

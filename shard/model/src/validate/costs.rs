//! Estimates the CPU time, memory and disk space needed to register a model, generate with it and
//! prove the result.
//!
//! The estimates are linear in the sizes in [`ResourceEstimate`]. The coefficients were fitted to
//! measurements on an EPYC with AVX2, and other CPUs take up to twice as long. For proving,
//! `obelysk model validate` has a finer estimate, which needs the registration's layout.

use super::proof_size::ProofSize;
use super::resources::active_share;
use super::{ResourceEstimate, SegmentEstimate, default_outline};
use crate::import::{DecoderSpec, ModelConfig};
use crate::manifest::Texts;
use crate::quantise::int16::{CALIBRATION_SEQUENCE_TOKENS, MAX_CALIBRATION_SEQUENCES};
use crate::steps::{
    MAX_TEST_CHUNKS, SAMPLE_CHUNKS, is_sampled_by_default, step_memory_bytes, test_pieces,
};
use serde::Serialize;
use std::path::Path;

/// Length in tokens of the built-in calibration text with a published tokenizer.
const CALIBRATION_TOKENS: usize = 1400;
/// Length in tokens of the built-in test text with a published tokenizer.
const TEST_TOKENS: usize = 6400;
/// Baseline memory: the binary, its tables and a tokenizer.
const BASE_BYTES: u64 = 128 << 20;

// All coefficients are in core-seconds.

/// Cost per weight and token of running the float model.
const FLOAT_PRODUCT_SECONDS: f64 = 3.5e-11;
/// Cost per weight and token of running the integer model and recording its trace.
const INTEGER_PRODUCT_SECONDS: f64 = 3e-11;
/// Cost of attention, norms and activations, per token, layer and channel of the residual stream.
const TOKEN_CHANNEL_SECONDS: f64 = 2e-7;
/// Cost of reading, rounding, checking and writing one int16 weight.
const ROUND_WEIGHT_SECONDS: f64 = 4e-8;
/// Cost of one multiplication in the error feedback used to round int8 weights, which spans whole
/// rows.
const FEEDBACK_PRODUCT_SECONDS: f64 = 5.5e-10;
/// Cost per token and pair of inputs of computing the covariance for the error feedback.
const COVARIANCE_PRODUCT_SECONDS: f64 = 1e-10;
/// Fixed cost of registering one segment: its tables, circuits and files.
const REGISTER_SEGMENT_SECONDS: f64 = 0.15;
/// Cost of encoding one weight and hashing its codeword.
const COMMIT_WEIGHT_SECONDS: f64 = 2e-8;
/// Cost per byte of the stored Merkle tree over a segment's weights.
const COMMIT_TREE_BYTE_SECONDS: f64 = 5e-9;
/// Cost of reading, checking and packing one weight before generation.
const LOAD_WEIGHT_SECONDS: f64 = 1e-8;
/// Cost per weight of generating one token.
const DECODE_PRODUCT_SECONDS: f64 = 1.6e-10;
/// Cost of committing to, proving and opening one value of a circuit.
const PROVE_VALUE_SECONDS: f64 = 6e-8;
/// Cost per byte of reading the weights for all phases of a proof.
const PROVE_WEIGHT_BYTE_SECONDS: f64 = 2.5e-9;
/// Fixed cost of proving one segment: its lookup tables and grinding (proof of work).
const PROVE_SEGMENT_SECONDS: f64 = 0.01;

/// Estimated resources for one task.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Cost {
    /// CPU time, summed over all cores.
    pub core_seconds: f64,
    /// Peak memory.
    pub memory_bytes: u64,
    /// Disk space, excluding the source checkpoint.
    pub disk_bytes: u64,
}

/// Estimated costs of a model, for the token count of its [`ResourceEstimate`].
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Costs {
    /// Cost of registration with the default options. For an integer model, this is only the
    /// commitment.
    pub register: Cost,
    /// Cost of loading the model, prefilling the prompt and decoding the other tokens, with all
    /// weights in memory. `None` for an encoder.
    pub generate: Option<Cost>,
    /// Cost of proving the generated tokens. The memory is that of the largest segment.
    pub prove: Cost,
}

/// Sizes of a float model and of the texts that it runs on during quantisation.
#[derive(Clone, Copy)]
struct Workload {
    layers: usize,
    width: usize,
    ffn: usize,
    /// Share of a layer's weights that each token is multiplied by.
    active_share: f64,
    calibration_tokens: usize,
    test_tokens: usize,
}

impl Workload {
    /// Creates a workload that uses the built-in texts.
    fn with_builtin_texts(layers: usize, width: usize, ffn: usize) -> Self {
        Self {
            layers,
            width,
            ffn,
            active_share: 1.0,
            calibration_tokens: CALIBRATION_TOKENS,
            test_tokens: TEST_TOKENS,
        }
    }
}

/// Sizes of a decoder and of the text that it generates.
#[derive(Clone, Copy)]
struct Generation {
    /// Channels of the residual stream, summed over all layers.
    channels: usize,
    /// Share of a layer's weights that each token is multiplied by.
    active_share: f64,
    checked_rows: usize,
}

impl Costs {
    /// Returns the costs for the size that `estimate` was made for.
    #[must_use]
    pub fn for_folder_and_size(
        folder: &Path,
        estimate: &ResourceEstimate,
        size: ProofSize,
    ) -> Option<Self> {
        if let Ok(descriptor) = crate::store::read_descriptor(folder) {
            let generation = descriptor.generates().then(|| Generation {
                channels: descriptor.layer_count() * descriptor.width() as usize,
                active_share: active_share(&descriptor),
                checked_rows: size.checked_rows(),
            });
            return Some(Self::new(estimate, commit_cost(estimate), generation));
        }
        match crate::import::read_config_and_tokenizer(folder).ok()? {
            (ModelConfig::Encoder(config), _) => Some(Self::new(
                estimate,
                in_memory_registration_cost(
                    estimate,
                    Workload::with_builtin_texts(config.layers, config.width, config.ffn),
                ),
                None,
            )),
            (ModelConfig::Decoder(config), tokenizer) => {
                let texts = Texts::from_folder(folder).ok()?;
                let count_tokens = |text: &str, max_chunks: usize| {
                    Some(
                        tokenizer
                            .encode_chunks(
                                text,
                                CALIBRATION_SEQUENCE_TOKENS.min(config.positions),
                                max_chunks,
                            )
                            .ok()?
                            .iter()
                            .map(Vec::len)
                            .sum(),
                    )
                };
                let workload = Workload {
                    calibration_tokens: count_tokens(
                        &texts.calibration,
                        MAX_CALIBRATION_SEQUENCES,
                    )?,
                    test_tokens: count_tokens(&texts.test, MAX_TEST_CHUNKS)?,
                    ..Workload::with_builtin_texts(config.layers, config.width, config.ffn)
                };
                Some(Self::for_decoder(&config, estimate, size, workload))
            }
        }
    }

    /// Estimates the costs of a decoder from its shape alone, assuming the built-in texts.
    #[must_use]
    pub fn for_shape(config: &DecoderSpec, estimate: &ResourceEstimate) -> Self {
        Self::for_shape_and_size(
            config,
            estimate,
            ProofSize::largest(estimate.tokens as usize),
        )
    }

    /// Like [`Self::for_shape`], for the size that `estimate` was made for.
    #[must_use]
    pub fn for_shape_and_size(
        config: &DecoderSpec,
        estimate: &ResourceEstimate,
        size: ProofSize,
    ) -> Self {
        Self::for_decoder(
            config,
            estimate,
            size,
            Workload::with_builtin_texts(config.layers, config.width, config.ffn),
        )
    }

    fn for_decoder(
        config: &DecoderSpec,
        estimate: &ResourceEstimate,
        size: ProofSize,
        workload: Workload,
    ) -> Self {
        let outline = default_outline(&ModelConfig::Decoder(config.clone()));
        let workload = Workload {
            active_share: outline.as_ref().map_or(1.0, active_share),
            ..workload
        };
        Self::new(
            estimate,
            if estimate.weight_bits == 16 {
                streaming_registration_cost(estimate, config, workload)
            } else {
                in_memory_registration_cost(estimate, workload)
            },
            Some(Generation {
                channels: workload.layers * workload.width,
                active_share: workload.active_share,
                checked_rows: size.checked_rows(),
            }),
        )
    }

    fn new(estimate: &ResourceEstimate, register: Cost, generation: Option<Generation>) -> Self {
        Self {
            register,
            generate: generation.map(|generation| generation_cost(estimate, generation)),
            prove: proving_cost(estimate),
        }
    }
}

/// Returns the number of weights in all segments of the given kinds.
fn weight_count(estimate: &ResourceEstimate, kinds: &[&str]) -> f64 {
    let segments = estimate
        .segments
        .iter()
        .filter(|segment| kinds.contains(&segment.name.as_str()));
    segments
        .map(|segment| segment.count as f64 * segment.weight_bytes as f64)
        .sum::<f64>()
        * 8.0
        / estimate.weight_bits as f64
}

/// Returns the number of weights that every token is multiplied by. This excludes the embedding,
/// which is only looked up.
fn matmul_weight_count(estimate: &ResourceEstimate, active_share: f64) -> f64 {
    active_share * weight_count(estimate, &["layer"]) + weight_count(estimate, &["head"])
}

fn max_over_segments(estimate: &ResourceEstimate, bytes: impl Fn(&SegmentEstimate) -> u64) -> u64 {
    estimate.segments.iter().map(bytes).max().unwrap_or(0)
}

/// Returns the cost of committing to weights that are already quantised.
fn commit_cost(estimate: &ResourceEstimate) -> Cost {
    let fixed_seconds = REGISTER_SEGMENT_SECONDS
        * estimate
            .segments
            .iter()
            .map(|segment| segment.count as f64)
            .sum::<f64>();
    Cost {
        core_seconds: fixed_seconds
            + COMMIT_WEIGHT_SECONDS * estimate.parameters as f64
            + COMMIT_TREE_BYTE_SECONDS * estimate.codeword_bytes as f64,
        // Two copies of the weights (plain and tiled), plus the Merkle tree with its leaves, a copy
        // of it, and the memory-mapped file.
        memory_bytes: BASE_BYTES
            + max_over_segments(estimate, |segment| {
                2 * segment.weight_bytes + 5 * segment.codeword_bytes
            }),
        disk_bytes: estimate
            .weight_bytes
            .saturating_add(estimate.codeword_bytes),
    }
}

/// Returns the core-seconds needed to run the float model twice over the calibration text and both
/// models once over the test text.
fn forward_pass_seconds(estimate: &ResourceEstimate, workload: Workload) -> f64 {
    let calibration = 2.0
        * FLOAT_PRODUCT_SECONDS
        * workload.active_share
        * weight_count(estimate, &["layer"])
        * workload.calibration_tokens as f64;
    let test = (FLOAT_PRODUCT_SECONDS + INTEGER_PRODUCT_SECONDS)
        * matmul_weight_count(estimate, workload.active_share)
        * workload.test_tokens as f64;
    let tokens = 2 * workload.calibration_tokens + workload.test_tokens;
    calibration
        + test
        + TOKEN_CHANNEL_SECONDS * workload.layers as f64 * workload.width as f64 * tokens as f64
}

/// Returns the cost of registering an int16 decoder, which is quantised one segment at a time.
fn streaming_registration_cost(
    estimate: &ResourceEstimate,
    config: &DecoderSpec,
    workload: Workload,
) -> Cost {
    let workload = Workload {
        test_tokens: workload
            .test_tokens
            .min(test_pieces(config) * CALIBRATION_SEQUENCE_TOKENS),
        ..workload
    };
    // Only the time assumes the default sample, because the memory must suffice for every option.
    let mut measured = workload;
    if is_sampled_by_default(config) {
        let sample_tokens = SAMPLE_CHUNKS * CALIBRATION_SEQUENCE_TOKENS;
        measured.test_tokens = workload.test_tokens.min(sample_tokens);
    }
    let commit = commit_cost(estimate);
    // The calibration text's residual stream is stored for every segment, at four bytes per value.
    let channels: usize = (0..config.layers + 2).map(|l| config.state_width(l)).sum();
    let stream_bytes = 4 * channels as u64 * workload.calibration_tokens as u64;
    Cost {
        core_seconds: commit.core_seconds
            + ROUND_WEIGHT_SECONDS * estimate.parameters as f64
            + forward_pass_seconds(estimate, measured),
        memory_bytes: step_memory_bytes(config, workload.calibration_tokens, workload.test_tokens)
            .max(commit.memory_bytes),
        disk_bytes: commit.disk_bytes.saturating_add(stream_bytes),
    }
}

/// Returns the cost of registering an encoder or an int8 decoder. These are quantised entirely in
/// memory, using the covariance of all inputs of each matrix.
fn in_memory_registration_cost(estimate: &ResourceEstimate, workload: Workload) -> Cost {
    let commit = commit_cost(estimate);
    let [layers, width, ffn] = [workload.layers, workload.width, workload.ffn].map(|n| n as f64);
    // A layer has three distinct matrix inputs of `width` channels, and one of `ffn` channels.
    let covariance_entries = 3.0 * width * width + ffn * ffn;
    // Rounding a weight updates half of its row on average. The rows of the down projection are
    // longer than the others.
    let rounding_products =
        (weight_count(estimate, &["layer"]) * width + layers * width * ffn * (ffn - width)) / 2.0;
    // Decomposing the covariance of `n` inputs takes `n^3 / 6` products, for each of the layer's
    // matrices.
    let decomposition_products = layers * (6.0 * width.powi(3) + ffn.powi(3)) / 6.0;
    let feedback_seconds = FEEDBACK_PRODUCT_SECONDS * (rounding_products + decomposition_products)
        + COVARIANCE_PRODUCT_SECONDS
            * layers
            * covariance_entries
            * workload.calibration_tokens as f64;
    // All integer weights, one segment as floats, and four copies of a layer's covariances.
    let resident_bytes = [
        estimate.weight_bytes,
        max_over_segments(estimate, |segment| 4 * segment.weight_bytes),
        (32.0 * covariance_entries) as u64,
    ];
    Cost {
        core_seconds: commit.core_seconds
            + feedback_seconds
            + forward_pass_seconds(estimate, workload),
        memory_bytes: resident_bytes
            .into_iter()
            .fold(commit.memory_bytes, u64::saturating_add),
        disk_bytes: commit.disk_bytes,
    }
}

fn generation_cost(estimate: &ResourceEstimate, generation: Generation) -> Cost {
    let active_share = generation.active_share;
    let decoded = estimate.tokens.min(generation.checked_rows as u64);
    // Decoding reads all weights for each token. A prompt's tokens share that, and skip the head.
    let prefill_seconds =
        INTEGER_PRODUCT_SECONDS * active_share * weight_count(estimate, &["layer"])
            + TOKEN_CHANNEL_SECONDS * generation.channels as f64;
    Cost {
        core_seconds: LOAD_WEIGHT_SECONDS * estimate.parameters as f64
            + DECODE_PRODUCT_SECONDS * matmul_weight_count(estimate, active_share) * decoded as f64
            + prefill_seconds * (estimate.tokens - decoded) as f64,
        // While a segment is loaded, its file is in memory too.
        memory_bytes: estimate.weight_bytes.saturating_add(
            BASE_BYTES + max_over_segments(estimate, |segment| segment.weight_bytes),
        ),
        disk_bytes: estimate.weight_bytes,
    }
}

/// Returns the cost of a proof that reuses the matrix products of generation.
fn proving_cost(estimate: &ResourceEstimate) -> Cost {
    let segment_seconds = |segment: &SegmentEstimate| {
        segment.count as f64
            * (PROVE_SEGMENT_SECONDS
                + PROVE_VALUE_SECONDS * segment.values as f64
                + PROVE_WEIGHT_BYTE_SECONDS * segment.weight_bytes as f64)
    };
    Cost {
        core_seconds: estimate.segments.iter().map(segment_seconds).sum(),
        memory_bytes: estimate.memory_bytes,
        disk_bytes: estimate
            .weight_bytes
            .saturating_add(estimate.codeword_bytes),
    }
}

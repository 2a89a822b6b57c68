//! Quantises a float model to an int8 decoder. It calibrates and quantises layer by layer, so only
//! one layer's float weights and the calibration activations are in memory.
//!
//! The residual stream has one power-of-two scale for the whole model. Every constant that feeds
//! the stream is chosen for a fixed sum of fractional bits and dropped bits. Once all layers are
//! quantised, the stream gets the most fractional bits for which no input can exceed 24 bits, and
//! the shifts follow from that. Weights are rounded last, with error feedback.

mod layer;
mod order;
mod stats;

use super::linear::FoldedLinear;
use super::{QuantiseError, QuantiseOptions, Quantised, TensorScale, norm_unit};
use crate::bounds;
use crate::calibrate::{Moments, Ranges};
use crate::check::check;
use crate::graph::decoder::FloatDecoder;
use crate::graph::decoder_forward::{Stage, embed, logits};
use crate::import::DecoderSpec;
use crate::weights::{IntegerModel, Matrix, SegmentWeights, Weights, decoder_shapes};
use obelysk_protocol::circuit::descriptor::{
    Branch, Decoder, DecoderLayer, Descriptor, Head, NormSpec, Stop, TokenEmbed,
};
use stats::{LayerStats, before_gain};

/// Maximum number of bits dropped when adding to the residual stream.
const SHIFT_MAX: i32 = 7;
/// Bits dropped when adding to the residual stream in the first attempt. It can be adjusted in
/// either direction.
const INITIAL_SHIFT: i32 = 4;
/// Maximum number of attempts to find a scale for the residual stream. One correction always
/// suffices, unless a bound cannot be met at all.
const MAX_ATTEMPTS: usize = 4;
/// Maximum number of symbols in a Merkle leaf before the commitment's rows are made longer. A proof
/// opens a few hundred leaves of every segment.
const MAX_LEAF_SYMBOLS: usize = 512;
/// log2 of the longest commitment row chosen here. Its codeword takes 1 GiB as extension field
/// elements.
const ROW_LOG_MAX: u8 = 22;
/// Base of the embedding's two int8 limbs.
const LIMB_BASE: i32 = 255;
/// Largest `vocab * width^2` for which the head is rounded with error feedback. Above it, the head
/// would take longer than all layers together.
const MAX_FEEDBACK_WORK: usize = 1 << 38;

/// Progress callback, called with the number of completed steps (layers) and the total.
pub type Progress<'a> = dyn Fn(usize, usize) + 'a;

/// Quantises a float model to an int8 decoder, calibrating on the given token sequences.
///
/// # Errors
/// Fails if an option is out of range, the float model cannot be run, no scale satisfies the
/// bounds, or the result fails the registration check.
pub fn quantise_int8(
    graph: &FloatDecoder,
    sequences: &[Vec<u32>],
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<Quantised, QuantiseError> {
    super::validate_options(options)?;
    let mut stream_scale_log = initial_scale_log(graph, sequences)?;
    for _ in 0..MAX_ATTEMPTS {
        let mut partial = quantise_at_scale(graph, sequences, options, stream_scale_log, progress)?;
        let fraction = partial.max_stream_fraction();
        let shift = stream_scale_log - fraction;
        if (1..=SHIFT_MAX).contains(&shift) {
            partial.finish(graph, fraction, shift as u8);
            let descriptor = Descriptor::Int8(partial.descriptor);
            let weights = Weights {
                segments: partial.segments,
            };
            check(&descriptor, &weights)?;
            return Ok(Quantised {
                model: IntegerModel {
                    descriptor,
                    weights,
                },
                scales: partial.scales,
            });
        }
        stream_scale_log = fraction + INITIAL_SHIFT;
    }
    Err(QuantiseError::Scale("residual stream".into()))
}

/// A quantised decoder that still lacks the scale of its residual stream.
struct PartialModel {
    descriptor: Decoder,
    segments: Vec<SegmentWeights>,
    scales: Vec<TensorScale>,
    /// Fractional bits of the residual stream, plus the bits that are dropped when adding to it.
    stream_scale_log: i32,
}

/// Estimates the sum of fractional and dropped bits for the first attempt, from the largest
/// residual stream value on a few sequences.
fn initial_scale_log(graph: &FloatDecoder, sequences: &[Vec<u32>]) -> Result<i32, QuantiseError> {
    let mut largest = 1e-3f64;
    for ids in sequences.iter().take(2) {
        let mut x = embed(graph, ids)?;
        let tokens = ids.len();
        for l in 0..graph.config.layers {
            x = crate::graph::decoder_forward::layer(
                &graph.config,
                l,
                &graph.layer(l)?,
                &x,
                tokens,
                &mut |_, _, _, _| (),
            );
            largest = x.iter().fold(largest, |a, v| a.max(f64::from(v.abs())));
        }
    }
    // The sum of all worst cases is about eight times the observed maximum.
    // Giving that maximum 20 bits therefore fills the stream's 23 bits of magnitude.
    Ok(libm::log2(2f64.powi(20) / largest).floor() as i32 + INITIAL_SHIFT)
}

/// Calibrates and quantises all segments for one candidate scale of the residual stream.
fn quantise_at_scale(
    graph: &FloatDecoder,
    sequences: &[Vec<u32>],
    options: &QuantiseOptions,
    stream_scale_log: i32,
    progress: &Progress<'_>,
) -> Result<PartialModel, QuantiseError> {
    let config = &graph.config;
    let mut descriptor = initial_descriptor(config, options);
    let mut scales = Vec::new();
    let (embed_spec, matrices) = quantise_embedding(graph, &descriptor, stream_scale_log)?;
    descriptor.embed = embed_spec;
    let mut segments = vec![SegmentWeights { matrices }];
    let mut streams: Vec<(Vec<f32>, usize)> = sequences
        .iter()
        .map(|ids| Ok((embed(graph, ids)?, ids.len())))
        .collect::<Result<_, QuantiseError>>()?;
    let mix_order = order::for_values(&descriptor, descriptor.group());
    for l in 0..config.layers {
        let weights = graph.layer(l)?;
        let stats = LayerStats::collect(config, l, &weights, &mix_order, &mut streams);
        let mut builder = layer::LayerQuantiser {
            layer_index: l,
            config,
            descriptor: &descriptor,
            float_layer: &weights,
            stats: &stats,
            options,
            stream_scale_log,
            scales: &mut scales,
        };
        let (spec, segment) = builder.build()?;
        descriptor.layers.push(spec);
        segments.push(segment);
        progress(l + 1, config.layers);
    }
    let (head, matrix) = quantise_head(graph, &descriptor, &streams, options, &mut scales)?;
    descriptor.head = head;
    segments.push(SegmentWeights {
        matrices: vec![matrix],
    });
    Ok(PartialModel {
        descriptor,
        segments,
        scales,
        stream_scale_log,
    })
}

impl PartialModel {
    /// Returns the most fractional bits for which the worst case of every channel stays within 24
    /// bits.
    fn max_stream_fraction(&self) -> i32 {
        let descriptor = &self.descriptor;
        let max_embedding_entry = if descriptor.embed.limbs == 1 {
            127.0
        } else {
            127.0 * f64::from(LIMB_BASE + 1)
        };
        let branches = |l: &DecoderLayer| [l.attn_branch.clone(), l.ffn_branch.clone()];
        let all_branches: Vec<Branch> = descriptor.layers.iter().flat_map(branches).collect();
        let unit = 2f64.powi(-self.stream_scale_log);
        let worst_case = (0..descriptor.width as usize)
            .map(|c| {
                let sum: f64 = all_branches
                    .iter()
                    .map(|b| f64::from(b.mult[c]) * 32_768.0)
                    .sum();
                (sum + f64::from(descriptor.embed.scale[c]) * max_embedding_entry) * unit
            })
            .fold(1e-9, f64::max);
        // Leave one unit for the rounding of each addition.
        let limit = 2f64.powi(23) - 2.0 * (all_branches.len() + 2) as f64;
        libm::log2(limit / worst_case).floor() as i32
    }

    /// Sets the shifts, and the norms' epsilons, which depend on the residual stream's scale.
    fn finish(&mut self, graph: &FloatDecoder, fraction: i32, shift: u8) {
        let eps = graph.config.norm_eps;
        let width = graph.config.width;
        let norm = stream_norm(eps, width, fraction);
        let descriptor = &mut self.descriptor;
        descriptor.embed.shift = shift;
        for l in &mut descriptor.layers {
            l.attn_norm = norm.clone();
            l.ffn_norm = norm.clone();
            l.attn_branch.shift = shift;
            l.ffn_branch.shift = shift;
        }
        descriptor.head.norm = norm;
        self.scales.push(TensorScale {
            name: "residual".into(),
            e: None,
            k: Some(shift),
            fraction,
        });
    }
}

/// Returns the RMSNorm for an input with `fraction` fractional bits. Its integer epsilon is at
/// least `2^14`, so that the norm of a zero row is defined.
fn stream_norm(eps: f64, width: usize, fraction: i32) -> NormSpec {
    let eps = (eps * width as f64 * 2f64.powi(2 * fraction)).round() as u64;
    NormSpec {
        eps: eps.clamp(bounds::NORM_EPS_MIN, bounds::NORM_EPS_MAX),
    }
}

/// Returns a descriptor with the model's dimensions and commitment layout, but no scales or layers.
pub(crate) fn initial_descriptor(config: &DecoderSpec, options: &QuantiseOptions) -> Decoder {
    let mut descriptor = Decoder {
        name: options.name.clone(),
        vocab: config.vocab as u32,
        positions: config.positions.min(1 << 20) as u32,
        width: config.width as u32,
        heads: config.heads as u32,
        kv_heads: config.kv_heads as u32,
        head_dim: config.head_dim as u32,
        ffn: config.ffn as u32,
        tile_k_log: 0,
        tile_n_log: 0,
        row_log: options.row_log,
        blowup_log: options.blowup_log,
        embed: TokenEmbed {
            limbs: options.embed_limbs,
            scale: Vec::new(),
            shift: 1,
        },
        frequencies: config.rope.iter().map(|&f| radians_to_turns(f)).collect(),
        layers: Vec::new(),
        head: Head {
            norm: NormSpec { eps: 0 },
            linear: Stop { e: 1 },
            mult: Vec::new(),
        },
    };
    choose_commitment_layout(&mut descriptor, options);
    descriptor
}

/// Returns log2 of the commitment row length for a largest segment of `segment_bytes` bytes.
pub(crate) fn row_log(segment_bytes: usize, options: &QuantiseOptions) -> u8 {
    options
        .row_log
        .max(
            (segment_bytes.next_power_of_two() / MAX_LEAF_SYMBOLS)
                .max(1)
                .trailing_zeros() as u8,
        )
        .min(ROW_LOG_MAX)
}

/// Chooses the tile sizes and row length of the weight commitment. Tiles are the rectangular blocks
/// in which matrices are committed, and must divide every matrix axis. Rows are long enough that no
/// segment has many.
pub(crate) fn choose_commitment_layout(descriptor: &mut Decoder, options: &QuantiseOptions) {
    let layer_weights: usize = decoder_shapes(descriptor)
        .iter()
        .map(|(_, k, n)| k * n)
        .sum();
    let largest_segment = layer_weights.max(descriptor.vocab as usize * descriptor.width as usize);
    let row_length_log = row_log(largest_segment, options);
    // `q` and `kv` count the channels in one part of all query heads and of all KV heads. A tile
    // has `2^tile_k_log` inputs and `2^tile_n_log` outputs, and `log` gives the exponent of the
    // largest power of two that divides a size.
    let q = (descriptor.heads as usize) << descriptor.part_log();
    let kv = (descriptor.kv_heads as usize) << descriptor.part_log();
    let log = |n: usize| n.trailing_zeros() as u8;
    let max_tile_log = row_length_log / 2;
    let width = descriptor.width as usize;
    let ffn = descriptor.ffn as usize;
    let tile_k_log = [width, ffn, q]
        .into_iter()
        .map(log)
        .min()
        .unwrap_or(0)
        .min(max_tile_log);
    let tile_n_log = [width, ffn, kv / 2]
        .into_iter()
        .map(log)
        .min()
        .unwrap_or(0)
        .min(max_tile_log);
    descriptor.tile_k_log = options.tile_k_log.unwrap_or(tile_k_log);
    descriptor.tile_n_log = options.tile_n_log.unwrap_or(tile_n_log);
    descriptor.row_log = row_length_log.max(descriptor.tile_k_log + descriptor.tile_n_log);
}

/// Converts a rotary frequency from radians per position to turns per position, times 2^64.
pub(crate) fn radians_to_turns(radians: f64) -> u64 {
    // The f64 precision of 2^64 / 2 pi is sufficient: 53 bits of a turn, over at most 2^20
    // positions.
    (radians / std::f64::consts::TAU * 2f64.powi(64)).rem_euclid(2f64.powi(64)) as u64
}

/// Quantises the embedding table to one or two int8 limbs, with one scale per channel.
fn quantise_embedding(
    graph: &FloatDecoder,
    descriptor: &Decoder,
    stream_scale_log: i32,
) -> Result<(TokenEmbed, Vec<Matrix>), QuantiseError> {
    let width = graph.config.width;
    let rows = descriptor.embed_inputs();
    let table = graph.embedding()?;
    let max_entry = if descriptor.embed.limbs == 1 {
        127
    } else {
        127 * (LIMB_BASE + 1)
    };
    let unit = 2f64.powi(stream_scale_log);
    let value = |v: f32| f64::from(v) * graph.config.embed_scale;
    let mut channel_max = vec![0f64; width];
    for row in table.chunks_exact(width) {
        channel_max
            .iter_mut()
            .zip(row)
            .for_each(|(t, &v)| *t = t.max(value(v).abs()));
    }
    let scale: Vec<i32> = channel_max
        .iter()
        .map(|t| {
            (t * unit / f64::from(max_entry))
                .ceil()
                .clamp(1.0, 32_000.0) as i32
        })
        .collect();
    let mut limbs = vec![vec![0i8; rows * width]; usize::from(descriptor.embed.limbs)];
    for (id, row) in table.chunks_exact(width).enumerate() {
        for (c, &v) in row.iter().enumerate() {
            let quantised = (value(v) * unit / f64::from(scale[c]))
                .round()
                .clamp(-f64::from(max_entry), f64::from(max_entry))
                as i32;
            // Split the value into signed base-255 digits (limbs), least significant first.
            let mut remainder = quantised;
            let limb_count = limbs.len();
            for (k, limb) in limbs.iter_mut().enumerate() {
                let low = if k + 1 == limb_count {
                    remainder
                } else {
                    (remainder + 127).rem_euclid(LIMB_BASE) - 127
                };
                limb[c * rows + id] = low as i8;
                remainder = (remainder - low) / LIMB_BASE;
            }
        }
    }
    let names = ["embed", "embed_high"];
    let matrices = limbs
        .into_iter()
        .zip(names)
        .map(|(data, name)| Matrix {
            name: name.into(),
            inputs: rows,
            outputs: width,
            data,
            high: Vec::new(),
        })
        .collect();
    Ok((
        TokenEmbed {
            limbs: descriptor.embed.limbs,
            scale,
            shift: 1,
        },
        matrices,
    ))
}

/// Quantises the head. A row's step is the real value of one unit of its int8 weights. Each step is
/// a common unit times the row's multiplier, so the logits (multiplier times clipped accumulator)
/// are comparable across tokens.
fn quantise_head(
    graph: &FloatDecoder,
    descriptor: &Decoder,
    streams: &[(Vec<f32>, usize)],
    options: &QuantiseOptions,
    scales: &mut Vec<TensorScale>,
) -> Result<(Head, Matrix), QuantiseError> {
    let width = graph.config.width;
    let vocab = graph.config.vocab;
    let outputs = descriptor.head_outputs();
    let gain = graph.final_norm()?;
    let weight = graph.head()?;
    let mut moments = Moments::default();
    let mut ranges = Ranges::default();
    for (x, tokens) in streams {
        let cap = graph.config.logit_cap;
        logits(
            graph,
            x,
            *tokens,
            &mut |_, stage, values, tokens| match stage {
                Stage::FinalNorm => moments.extend(&before_gain(values, &gain, tokens), tokens),
                Stage::Logits => ranges.extend(&invert_soft_cap(values, cap), tokens),
                _ => {}
            },
        )?;
    }
    let unit = norm_unit(width);
    let use_feedback = (vocab * width).saturating_mul(width) <= MAX_FEEDBACK_WORK;
    let folded = FoldedLinear::with_input_units(
        &weight,
        width,
        None,
        |k| f64::from(gain[k]) * unit,
        |_| unit,
        use_feedback.then_some(&moments),
    );
    // `e` is the number of bits dropped from an accumulator before it is clipped to 16 bits.
    let e = folded.choose_accumulator_shift(&ranges, options.headroom);
    // The common unit is a power of two, so that the logits' unit is also a power of two.
    let finest = folded.step.iter().copied().fold(0.0, f64::max).max(1e-12)
        / f64::from(*bounds::M_RANGE.end());
    let fraction = -(libm::log2(finest).ceil() as i32);
    let finest = 2f64.powi(-fraction);
    let mult: Vec<i32> = folded
        .step
        .iter()
        .map(|s| (s / finest).ceil().clamp(1.0, 255.0) as i32)
        .collect();
    let mut data = folded.round(|n| f64::from(mult[n]) * finest);
    data.resize(outputs * width, 0);
    scales.push(TensorScale {
        name: "head".into(),
        e: Some(e),
        k: None,
        fraction: fraction - i32::from(e),
    });
    let spec = Head {
        norm: NormSpec { eps: 0 },
        linear: Stop { e },
        mult,
    };
    Ok((
        spec,
        Matrix {
            name: "head".into(),
            inputs: width,
            outputs,
            data,
            high: Vec::new(),
        },
    ))
}

/// Inverts the soft cap `c tanh(x / c)`. Integer logits are not capped, which does not change their
/// order.
fn invert_soft_cap(values: &[f32], cap: Option<f64>) -> Vec<f32> {
    let Some(c) = cap else { return values.to_vec() };
    values
        .iter()
        .map(|&v| (c * (f64::from(v) / c).clamp(-0.999_999, 0.999_999).atanh()) as f32)
        .collect()
}

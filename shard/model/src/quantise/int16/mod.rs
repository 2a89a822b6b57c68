//! Quantises a float model to an int16 decoder. Each matrix gets 16-bit weights and a single scale,
//! chosen from bounds that hold for every input. Calibration only determines the range of the
//! residual stream, and which of the valid scales are best.
//!
//! LayerNorm becomes RMSNorm, because everything that is added to the residual stream has its mean
//! over the channels removed. The gains and biases of norms are folded into the matrices that
//! follow them, and the value bias into the attention output projection. Models with an operation
//! that int16 inference does not support are rejected.

mod activation;
mod attention;
mod balance;
mod basis;
mod block_feedback;
mod calibration;
mod delta;
mod dense_block;
mod embedding_and_head;
mod experts;
mod feed_forward;
mod folded;
mod latents;
mod layout;
mod logit_cap;
mod normed_projection;
mod output_gate;
mod post_norm;
mod qk_norm;
mod rotation;
mod saturated_heads;
mod scan;
mod scores;
mod stream;
mod stream_scales;

use super::decoder::Progress;
use super::{QuantiseError, QuantiseOptions, Quantised, TensorScale};
use crate::biases;
use crate::bounds;
use crate::check::{CheckError, check};
use crate::graph::decoder::{FloatDecoder, FloatLayer};
use crate::import::{DecoderSpec, ImportedModel};
use crate::weights::{IntegerModel, SegmentWeights, Weights, expert_bias_matrix};
use calibration::Observations;
use feed_forward::SharedTable;
use layout::layer_frequencies;
use obelysk_protocol::circuit::descriptor::{
    Descriptor, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, NormSpec, ResidualProjection,
};
use obelysk_protocol::circuit::encode::ACTIVATION_ROWS;

pub(crate) use basis::{FloatModel, is_refined, obstacle_to_rotation};
pub(crate) use delta::placeholder_rule;
pub(crate) use embedding_and_head::{quantise_embedding, quantise_head};
pub(crate) use layout::{
    choose_commitment_layout, distinct_layers, fit_tiles_to_delta, initial_descriptor,
    stored_layer_weights,
};
pub(crate) use logit_cap::{proved_logit_cap, set_logit_cap};
pub(crate) use rotation::Rotation;
pub(crate) use scan::{
    EmbeddingScan, LayerCalibration, LayerScan, ResidualStreams, choose_stream_scales,
    scan_embedding, scan_layer,
};
pub(crate) use stream::{StreamFormat, StreamFormatSet};
pub(crate) use stream_scales::StreamScales;

/// Number of tokens in one calibration sequence.
pub(crate) const CALIBRATION_SEQUENCE_TOKENS: usize = 256;
/// Maximum number of sequences taken from the calibration text. More would barely change the
/// result.
pub(crate) const MAX_CALIBRATION_SEQUENCES: usize = 16;

/// The float model that [`compare_decoder`](crate::fidelity::compare_decoder) compares an integer
/// model with.
#[derive(Clone, Debug)]
pub struct FloatReference {
    /// The float model.
    pub graph: FloatDecoder,
    /// Fractional bits of an integer logit.
    pub logit_fraction: i32,
}

/// Quantises an imported model to an int16 decoder that has passed the registration check. Also
/// returns the float reference for its fidelity report. At most 4,096 tokens of the `calibration`
/// text are used, split into short sequences.
///
/// # Errors
/// Fails if the model cannot be read or the text cannot be tokenised, or as [`quantise_int16`]
/// does.
pub fn quantise_with_text(
    imported: &ImportedModel,
    calibration: &str,
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<(IntegerModel, FloatReference), QuantiseError> {
    let graph = FloatDecoder::build(imported)?;
    let sequences = imported.tokenizer.encode_chunks(
        calibration,
        CALIBRATION_SEQUENCE_TOKENS.min(graph.config.positions),
        MAX_CALIBRATION_SEQUENCES,
    )?;
    let Quantised { model, scales } = quantise_int16(&graph, &sequences, options, progress)?;
    let logit_fraction = scales
        .iter()
        .find(|s| s.name == "head")
        .map_or(0, |s| s.fraction);
    Ok((
        model,
        FloatReference {
            graph,
            logit_fraction,
        },
    ))
}

/// Quantises a float model to an int16 decoder, calibrating with one float pass over the token
/// sequences. `progress` counts each layer twice: once for calibration and once for quantisation.
///
/// The whole integer model is held in memory. [`crate::steps`] builds the same model one segment at
/// a time, and can also rotate its residual stream.
///
/// # Errors
/// Fails if an option is out of range, an operation is unsupported, `sequences` is empty, the float
/// model cannot be run, no scale satisfies the bounds, or the result fails the registration check.
pub fn quantise_int16(
    graph: &FloatDecoder,
    sequences: &[Vec<u32>],
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<Quantised, QuantiseError> {
    super::validate_options(options)?;
    check_supported(&graph.config)?;
    check_can_hide(&graph.config, options)?;
    let layers = graph.config.layers;
    let mut descriptor = initial_descriptor(&graph.config, options);
    let float = FloatModel {
        graph,
        rotation: None,
        is_extended: false,
    };
    let (mut streams, embedding_scan) = scan_embedding(float, sequences)?;
    let mut inputs = Vec::new();
    let mut scans = Vec::new();
    for layer_index in 0..layers {
        inputs.push(streams.clone());
        scans.push(scan_layer(float, &descriptor, layer_index, &mut streams)?);
        progress(layer_index + 1, 2 * layers);
    }
    let per_segment = first_feature(&graph.config).is_some();
    let (stream_scales, calibration) =
        choose_stream_scales(&graph.config, &embedding_scan, scans, per_segment)?;
    let stream = stream_scales[0].format;
    descriptor.stream_log = stream.bits.0;
    let mut scales = vec![TensorScale {
        name: "residual".into(),
        e: None,
        k: None,
        fraction: stream.fraction,
    }];
    let mut segments = vec![quantise_embedding(float, &descriptor, stream.fraction)?];
    for (layer_index, (input, calibration)) in inputs.into_iter().zip(&calibration).enumerate() {
        let stream = stream_scales[layer_index + 1];
        let (spec, weights) =
            quantise_layer(float, &descriptor, layer_index, &input, calibration, stream)?;
        scales.extend(layer_scales(layer_index, &spec, stream.format));
        descriptor.layers.push(spec);
        segments.push(weights);
        progress(layers + layer_index + 1, 2 * layers);
    }
    let head = quantise_head(
        float,
        &descriptor,
        &norm_spec(
            &graph.config,
            graph.final_norm_eps()?,
            stream_scales[0].head_fraction,
        ),
        &streams,
    )?;
    descriptor.head = head.spec;
    set_logit_cap(&mut descriptor, head.cap);
    segments.push(SegmentWeights {
        matrices: vec![head.matrix],
    });
    scales.push(TensorScale {
        name: "head".into(),
        e: None,
        k: None,
        fraction: head.fraction,
    });
    let mut model = IntegerModel {
        descriptor: Descriptor::Int16(descriptor),
        weights: Weights { segments },
    };
    biases::hide(&mut model);
    check(&model.descriptor, &model.weights)?;
    Ok(Quantised { model, scales })
}

/// Checks that a model can be quantised to an int16 decoder. If it can, registration uses int16
/// weights by default.
///
/// # Errors
/// [`QuantiseError::Step`] names an operation that int16 inference does not support.
pub(crate) fn check_supported(config: &DecoderSpec) -> Result<(), QuantiseError> {
    if config.gated && (config.layer_norm || config.inner_bias) {
        return Err(QuantiseError::Step {
            architecture: config.architecture.clone(),
            step: "biases in a gated feed-forward block",
        });
    }
    Ok(())
}

/// Refuses hidden weights for a model of which some would stay public.
pub(crate) fn check_can_hide(
    config: &DecoderSpec,
    options: &QuantiseOptions,
) -> Result<(), QuantiseError> {
    if !options.hidden_weights {
        return Ok(());
    }
    let has_biases = config.layer_norm || config.qkv_bias || config.inner_bias;
    let reason = if config.is_hybrid() {
        "a model with the gated delta rule cannot have hidden weights: remove --hidden"
    } else if config.has_sinks()
        || config
            .experts()
            .is_some_and(|experts| experts.has_biases || experts.sigmoid_groups.is_some())
    {
        "attention sinks and the biases of routers cannot be hidden: remove --hidden"
    } else if config.extras.dense_block.is_some() {
        "a model with a dense block beside its experts cannot be hidden: remove --hidden"
    } else if config.is_sliced() && has_biases {
        "the biases of sliced layers cannot be hidden: remove --hidden, or raise --slice-weights"
    } else {
        return Ok(());
    };
    Err(CheckError::Dimensions(reason.to_owned()).into())
}

/// Names an operation for which the model's int16 decoder needs layer features, if there is one.
pub(crate) fn first_feature(config: &DecoderSpec) -> Option<&'static str> {
    [
        (config.is_hybrid(), "the gated delta rule"),
        (config.experts().is_some(), "a mixture of experts"),
        (config.is_sliced(), "sliced layers"),
        (config.has_sinks(), "attention sinks"),
        (config.extras.latents.is_some(), "latent attention"),
        (config.extras.has_value_norm, "a norm of the values"),
        (config.qk_norm, "norms of queries and keys"),
        (config.post_norms, "norms after its branches"),
        (config.score_cap.is_some(), "a soft cap on attention scores"),
        (
            (0..config.layers).any(|l| layer_frequencies(config, l).is_some()),
            "rotary frequencies that differ between layers",
        ),
    ]
    .into_iter()
    .find_map(|(is_present, name)| is_present.then_some(name))
}

/// Quantises one layer. `input` holds the calibration residual streams that enter it, and
/// `descriptor` provides the model's dimensions.
pub(crate) fn quantise_layer(
    float: FloatModel<'_>,
    descriptor: &Int16Model,
    layer_index: usize,
    input: &ResidualStreams,
    calibration: &LayerCalibration,
    stream: StreamScales,
) -> Result<(Int16Layer, SegmentWeights), QuantiseError> {
    let config = &float.graph.config.layer_config(layer_index);
    let mut float_layer = float.layer(layer_index)?;
    if float.is_refined() {
        let token_weights = &calibration.token_weights[0];
        saturated_heads::soften(config, layer_index, &mut float_layer, input, token_weights);
    }
    LayerContext {
        layer_index,
        config,
        descriptor,
        float_layer: &float_layer,
        max_activation: calibration.max_activation,
        observed: &Observations::new(float, layer_index, &float_layer, input, calibration),
        bounds_by_block: float.bounds_by_block(config),
        is_refined: float.is_refined(),
        is_extended: float.is_extended,
        shared_table: SharedTable::NONE,
    }
    .quantise(stream)
}

/// Returns the scales of a layer, for reports.
fn layer_scales(layer_index: usize, spec: &Int16Layer, stream: StreamFormat) -> [TensorScale; 3] {
    let name = |tensor: &str| format!("layer.{layer_index}.{tensor}");
    let branch_scale = |tensor: &str, projection: &ResidualProjection| TensorScale {
        name: name(tensor),
        // The report's `e` and `k` hold the bits in the input's low limb and the bits dropped from
        // the sum.
        e: Some(projection.low),
        k: Some(projection.shift),
        fraction: stream.fraction,
    };
    let fraction = scores::SCORE_FRACTION + i32::from(spec.score_shift);
    let scores = TensorScale {
        name: name("scores"),
        e: None,
        k: Some(spec.score_shift),
        fraction,
    };
    [
        scores,
        branch_scale("o", &spec.o),
        branch_scale("down", &spec.down),
    ]
}

/// The inputs needed to quantise one layer.
struct LayerContext<'a> {
    layer_index: usize,
    /// The configuration as this layer or slice has it.
    config: &'a DecoderSpec,
    descriptor: &'a Int16Model,
    float_layer: &'a FloatLayer,
    /// Largest activation observed in calibration.
    max_activation: f64,
    /// See [`FloatModel::bounds_by_block`].
    bounds_by_block: bool,
    /// See [`is_refined`].
    is_refined: bool,
    /// See [`FloatModel::is_extended`].
    is_extended: bool,
    observed: &'a Observations,
    shared_table: SharedTable,
}

impl LayerContext<'_> {
    fn quantise(
        &self,
        scales: StreamScales,
    ) -> Result<(Int16Layer, SegmentWeights), QuantiseError> {
        if self.has_output_gate() {
            return self.quantise_gated_slice(scales);
        }
        let stream = scales.format;
        let mut spec = self.blank_layer(scales);
        let mut features = LayerFeatures::default();
        features.stream_shift = scales.shift;
        features.slice = self.config.slice(self.layer_index);
        let mut matrices = Vec::new();
        let mut feature_matrices = Vec::new();
        let mut branch_formats = [stream; 2];
        if let Some([o, down]) = self.post_norms() {
            let o = o.quantise(stream).ok_or_else(|| self.scale_error("o"))?;
            let down = down
                .quantise(stream)
                .ok_or_else(|| self.scale_error("down"))?;
            features.post_norms = Some([o.spec, down.spec]);
            branch_formats = [o.input, down.input];
            feature_matrices.extend([o.gains, down.gains]);
        }
        if self.config.has_attention(self.layer_index) {
            let query_key = self.quantise_query_key()?;
            let value_output = self.quantise_value_output(branch_formats[0])?;
            [spec.q_bias, spec.k_bias] = query_key.biases;
            spec.score_shift = query_key.scores.shift;
            let window = self.config.windows.get(self.layer_index).copied().flatten();
            // A window of 0 means full causal attention.
            spec.window = window.map_or(0, |w| w.min(1 << 30) as u32);
            spec.o = value_output.o;
            features.frequencies = layer_frequencies(self.config, self.layer_index);
            features.qk_norm = query_key.norm;
            features.score_cap = query_key.scores.cap;
            features.sinks = self.quantise_sinks()?;
            features.mix_fraction = value_output.mix_fraction;
            features.v_bias = value_output.v_bias;
            features.value_norm = value_output.value_norm;
            matrices.extend(query_key.matrices.into_iter().chain(value_output.matrices));
            feature_matrices.splice(..0, query_key.gains);
        }
        let mut expert_biases = None;
        let mut dense_matrices = Vec::new();
        if self.config.has_feed_forward(self.layer_index) {
            let (block, dense) = self.quantise_blocks(branch_formats[1])?;
            if let Some(dense) = dense {
                features.dense_block = Some(dense.spec);
                dense_matrices = dense.matrices;
            }
            spec.gate_bias = block.gate_bias;
            spec.activation = block.activation.into();
            spec.gated = block.product_shift;
            spec.down = block.down;
            matrices.extend(block.matrices);
            expert_biases = block.expert_biases;
            if let Some(mut router) = self.quantise_router()? {
                router.experts.up_clamp = block.up_clamp;
                features.experts = Some(router.experts);
                features.router_bias = router.bias;
                features.sigmoid_routing = router.sigmoid;
                feature_matrices.push(router.matrix);
            }
        }
        let (latents, latent_matrix) = self.quantise_latents().unzip();
        features.latents = latents;
        spec.features = features;
        matrices.extend(feature_matrices);
        let kinds = [FeatureMatrix::GateBias, FeatureMatrix::UpBias];
        for (biases, kind) in expert_biases.iter().flatten().zip(kinds) {
            matrices.push(expert_bias_matrix(self.descriptor, &spec, kind, biases));
        }
        matrices.extend(latent_matrix);
        matrices.extend(dense_matrices);
        Ok((spec, SegmentWeights { matrices }))
    }

    /// Returns a layer with its norms. All other fields have valid values, which a slice keeps for
    /// the block that it lacks.
    fn blank_layer(&self, scales: StreamScales) -> Int16Layer {
        let fraction = scales.format.fraction;
        let eps = self.float_layer.stream.norm_eps(self.config);
        let projection = ResidualProjection {
            low: 8,
            shift: 0,
            bias: Vec::new(),
        };
        Int16Layer {
            attn_norm: norm_spec(self.config, eps, fraction + i32::from(scales.shift)),
            q_bias: Vec::new(),
            k_bias: Vec::new(),
            score_shift: 1,
            window: 0,
            o: projection.clone(),
            ffn_norm: norm_spec(self.config, eps, fraction),
            gate_bias: Vec::new(),
            activation: vec![0; ACTIVATION_ROWS].into(),
            gated: self.config.gated.then_some(8),
            down: projection,
            features: Default::default(),
        }
    }

    fn publishable_scale(&self, scale: f64) -> f64 {
        publishable_scale(self.descriptor, scale)
    }

    fn scale_error(&self, tensor: &str) -> QuantiseError {
        QuantiseError::Scale(format!("layer.{}.{tensor}", self.layer_index))
    }
}

/// Adjusts a scale that the public descriptor reveals. With hidden weights, it is rounded down to a
/// multiple of 1/8 in log2.
fn publishable_scale(descriptor: &Int16Model, scale: f64) -> f64 {
    if descriptor.hidden_weights {
        scale.min(libm::exp2((libm::log2(scale) * 8.0).floor() / 8.0))
    } else {
        scale
    }
}

/// Returns the norm, with its integer epsilon, for a residual stream with `fraction` fractional
/// bits.
pub(crate) fn norm_spec(config: &DecoderSpec, eps: f64, fraction: i32) -> NormSpec {
    NormSpec {
        eps: integer_epsilon(eps, config.width, 2f64.powi(fraction)),
    }
}

/// Returns the epsilon of a norm over `channels` integers that are `scale` times the real values.
fn integer_epsilon(eps: f64, channels: usize, scale: f64) -> u64 {
    let eps = (eps * channels as f64 * (scale * scale)).round() as u64;
    eps.clamp(bounds::NORM_EPS_MIN, bounds::NORM_EPS_MAX)
}

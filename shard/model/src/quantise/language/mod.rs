//! Trained language models: 16-bit weights with one unit a matrix, chosen from bounds that hold for every text. A float run tells only how far
//! the residual stream goes, and which of the admissible units are best.
//!
//! LayerNorm becomes RMSNorm: whatever writes into the stream has its mean over the channels taken out. Gains and biases of norms go into the
//! matrices that read them, the bias of values into the projection behind attention. Models with a step that the integer function has not are
//! refused.

mod attention;
mod ends;
mod feed_forward;
mod folded;
mod layout;
mod passed_on;
mod reader;
mod seen;
mod stream;

use super::decoder::Progress;
use super::{QuantiseError, QuantiseOptions, Quantised, TensorScale};
use crate::biases;
use crate::bounds;
use crate::check::check;
use crate::graph::decoder::{DecoderGraph, DecoderLayer};
use crate::import::{DecoderConfig, Imported};
use crate::weights::{IntegerModel, SegmentWeights, Weights};
use ends::Tables;
use obelysk_protocol::circuit::descriptor::{Descriptor, IntoStream, LanguageLayer, LanguageModel, NormSpec};
use passed_on::PassedOn;
use seen::{Seen, Streams};
use stream::Stream;

pub(crate) use layout::{dimensions, lay_out};

/// Tokens of a piece of calibration text.
const PIECE_TOKENS: usize = 256;
/// Pieces that are read of a calibration text: more hardly change what is chosen.
const PIECES: usize = 16;

/// What [`measure_decoder`](crate::fidelity::measure_decoder) holds an integer model against.
#[derive(Clone, Debug)]
pub struct Reference {
    /// The float model.
    pub graph: DecoderGraph,
    /// Fraction bits of an integer logit.
    pub logit_fraction: i32,
}

/// From an imported language model to the integer model, which has passed the registration check, and to what its fidelity report needs. The
/// `calibration` text is read in pieces, at most 4,096 tokens of it.
///
/// # Errors
/// See [`QuantiseError`].
pub fn quantise_imported(
    imported: &Imported,
    calibration: &str,
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<(IntegerModel, Reference), QuantiseError> {
    let graph = DecoderGraph::build(imported)?;
    let pieces = imported.tokenizer.pieces(calibration, PIECE_TOKENS.min(graph.config.positions), PIECES)?;
    let Quantised { model, scales } = quantise_language(&graph, &pieces, options, progress)?;
    let logit_fraction = scales.iter().find(|s| s.name == "head").map_or(0, |s| s.fraction);
    Ok((model, Reference { graph, logit_fraction }))
}

/// Quantises a language model; one float run reads the token sequences. The progress counts layers run and layers quantised.
///
/// # Errors
/// See [`QuantiseError`].
pub fn quantise_language(
    graph: &DecoderGraph,
    sequences: &[Vec<u32>],
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<Quantised, QuantiseError> {
    super::validate(options)?;
    supported(&graph.config)?;
    let seen = seen::run(graph, sequences, progress)?;
    let tables = Tables::read(graph)?;
    let stream = admitted(graph, &layout::dimensions(&graph.config, options), &seen, &tables)?;
    make(graph, (sequences, &seen, &tables), options, stream, progress)
}

/// The first stream that the branches of all layers fit.
fn admitted(graph: &DecoderGraph, d: &LanguageModel, seen: &Seen, tables: &Tables) -> Result<Stream, QuantiseError> {
    let none = PassedOn::none();
    let mut candidates = Stream::candidates(graph.config.width, seen.stream, tables.largest());
    let mut stream = candidates.next().ok_or_else(|| QuantiseError::Scale("residual stream".into()))?;
    // Layers in a row that fit it.
    let (mut fitting, layers) = (0, seen.layers.len());
    for (l, seen) in seen.layers.iter().enumerate().cycle() {
        if fitting == layers {
            break;
        }
        let w = graph.float_layer(l)?;
        let context = |stream| Context { l, config: &graph.config, d, w: &w, active: seen.active, stream, o: &none, down: &none };
        fitting += 1;
        while let Err(refusal) = context(stream).fits() {
            stream = candidates.next().ok_or(refusal)?;
            fitting = 1;
        }
    }
    Ok(stream)
}

/// Whether a decoder can have 16-bit weights, which is also when it is registered with them unless somebody wants others.
///
/// # Errors
/// [`QuantiseError::Step`]: what the integer function has not.
pub(crate) fn supported(c: &DecoderConfig) -> Result<(), QuantiseError> {
    let steps = [
        (c.qk_norm, "norms of queries and keys"),
        (c.post_norms, "norms behind attention and feed-forward block"),
        (c.score_cap.is_some(), "a cap on scores"),
        (c.gated && (c.layer_norm || c.inner_bias), "biases in a gated feed-forward block"),
    ];
    match steps.into_iter().find(|(has, _)| *has) {
        Some((_, step)) => Err(QuantiseError::Step { architecture: c.architecture.clone(), step }),
        None => Ok(()),
    }
}

/// The whole model on one residual stream.
fn make(
    graph: &DecoderGraph,
    (sequences, seen, tables): (&[Vec<u32>], &Seen, &Tables),
    options: &QuantiseOptions,
    stream: Stream,
    progress: &Progress<'_>,
) -> Result<Quantised, QuantiseError> {
    let (config, norm) = (&graph.config, norm_spec(&graph.config, stream.fraction));
    let mut streams = Streams::new(graph, sequences)?;
    let mut d = layout::dimensions(config, options);
    d.stream_log = stream.bits.0;
    let mut scales = vec![TensorScale { name: "residual".into(), e: None, k: None, fraction: stream.fraction }];
    let mut segments = vec![tables.round(&d, stream.fraction)];
    for (l, seen) in seen.layers.iter().enumerate() {
        let w = graph.float_layer(l)?;
        let (inputs, [attended, fed]) = (streams.pass(config, l, &w), &seen.weights);
        let (o, down) = (PassedOn::new(&inputs.mix, attended), PassedOn::new(&inputs.inner, fed));
        drop(inputs);
        let context = Context { l, config, d: &d, w: &w, active: seen.active, stream, o: &o, down: &down };
        let (spec, weights) = context.layer(&norm, &mut scales)?;
        d.layers.push(spec);
        segments.push(weights);
        progress(config.layers + l + 1, 2 * config.layers);
    }
    let (head, matrix, fraction) = ends::head(graph, &d, &norm)?;
    d.head = head;
    segments.push(SegmentWeights { matrices: vec![matrix] });
    scales.push(TensorScale { name: "head".into(), e: None, k: None, fraction });
    let mut model = IntegerModel { descriptor: Descriptor::Language(d), weights: Weights { segments } };
    biases::hide(&mut model);
    check(&model.descriptor, &model.weights)?;
    Ok(Quantised { model, scales })
}

/// What the parts of a layer are made from.
struct Context<'a> {
    l: usize,
    config: &'a DecoderConfig,
    d: &'a LanguageModel,
    w: &'a DecoderLayer,
    /// Largest activation that was seen.
    active: f64,
    stream: Stream,
    /// How rounding errors of the two projections into the stream are passed on.
    o: &'a PassedOn,
    down: &'a PassedOn,
}

impl Context<'_> {
    /// Whether registration admits what the layer adds to the stream.
    fn fits(&self) -> Result<(), QuantiseError> {
        self.values()?;
        self.block().map(|_| ())
    }

    fn layer(&self, norm: &NormSpec, scales: &mut Vec<TensorScale>) -> Result<(LanguageLayer, SegmentWeights), QuantiseError> {
        let (scores, mixed, inner) = (self.scores()?, self.mixed()?, self.feed_forward()?);
        let fraction = attention::SCORE_FRACTION + i32::from(scores.shift);
        scales.push(TensorScale { name: self.name("scores"), e: None, k: Some(scores.shift), fraction });
        for (name, into) in [("o", &mixed.o), ("down", &inner.down)] {
            scales.push(self.added(name, into));
        }
        let [q_bias, k_bias] = scores.biases;
        let spec = LanguageLayer {
            attn_norm: norm.clone(),
            q_bias,
            k_bias,
            score_shift: scores.shift,
            window: self.config.windows.get(self.l).copied().flatten().map_or(0, |w| w.min(1 << 30) as u32),
            o: mixed.o,
            ffn_norm: norm.clone(),
            gate_bias: inner.gate_bias,
            activation: inner.activation,
            gated: inner.gated,
            down: inner.down,
        };
        let matrices = scores.matrices.into_iter().chain(mixed.matrices).chain(inner.matrices).collect();
        Ok((spec, SegmentWeights { matrices }))
    }

    fn name(&self, tensor: &str) -> String {
        format!("layer.{}.{tensor}", self.l)
    }

    fn added(&self, name: &str, into: &IntoStream) -> TensorScale {
        TensorScale { name: self.name(name), e: Some(into.low), k: Some(into.shift), fraction: self.stream.fraction }
    }

    fn no_scale(&self, tensor: &str) -> QuantiseError {
        QuantiseError::Scale(self.name(tensor))
    }
}

/// Integer eps of a norm that reads a stream with `fraction` fraction bits.
fn norm_spec(c: &DecoderConfig, fraction: i32) -> NormSpec {
    let eps = (c.norm_eps * c.width as f64 * 2f64.powi(2 * fraction)).round() as u64;
    NormSpec { eps: eps.clamp(bounds::NORM_EPS_MIN, bounds::NORM_EPS_MAX) }
}

#[cfg(test)]
mod tests;

//! Describes a model of random layers by command-line options, and builds it.

use clap::Args;
use obelysk_model::import::hybrid::DeltaHeads;
use obelysk_model::random_model::{Mixer, RandomModel, Shape};
use obelysk_model::{WeightSource as _, preset};
use obelysk_protocol::circuit::continued::MAX_CONTINUED_TOKENS;
use obelysk_protocol::circuit::descriptor::SectionError;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::error::Error;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::register::LayoutRequest;
use obelysk_sdk::{Attention, RegisterOptions, Weights};
use std::num::NonZeroUsize;

/// Fixed seed for the weights, so that every run proves the same model.
const SEED: u64 = 1;

/// Options that describe no model, or no text that it can prove.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidOptions(String);

impl InvalidOptions {
    fn new(message: impl std::fmt::Display) -> Self {
        Self(message.to_string())
    }
}

/// The shape of the layers, and the lengths of their texts.
#[derive(Debug, Args)]
pub struct RandomLayers {
    /// Layer shape: a preset such as llama3-70b, or width,heads,kv_heads,head_dim,ffn such as
    /// 512,8,4,64,1536.
    #[arg(long)]
    pub shape: String,
    /// Token counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8,64", value_parser = parse_text_length)]
    pub tokens: Vec<usize>,
    /// Measure a continued proof that inherits this many of the tokens, or none with 0.
    #[arg(long, value_name = "N")]
    pub inherited_tokens: Option<usize>,
    /// Precision of the attention weights, as for `model register`. A continued proof with fine ones
    /// can have 32,768 tokens [default: standard].
    #[arg(long, value_enum)]
    pub attention: Option<Attention>,
    /// Give each layer this part of a hybrid such as Qwen3.5 in place of plain attention. It makes
    /// fine attention the default.
    #[arg(long, value_enum)]
    pub hybrid: Option<HybridLayer>,
    /// The hybrid's delta rule, as key_heads,value_heads,head_dim.
    #[arg(long, value_name = "HEADS", default_value = "16,48,128", requires = "hybrid", value_parser = parse_delta_heads)]
    pub delta_heads: DeltaHeads,
    /// Layer counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u32).range(1..=128))]
    pub layers: Vec<u32>,
    /// Precision of the weights.
    #[arg(long, value_enum, default_value_t = Weights::Int16)]
    pub weights: Weights,
    /// Vocabulary size. The default is small, so that the layers dominate the measurement.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(2..=1 << 20))]
    pub vocab: u32,
    /// Number of layer groups, as for `model register`.
    #[arg(long, value_name = "N")]
    pub groups: Option<NonZeroUsize>,
}

/// A kind of layer of a hybrid.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum HybridLayer {
    /// The gated delta rule.
    Delta,
    /// Attention with a gate on its output.
    Attention,
}

fn parse_delta_heads(text: &str) -> Result<DeltaHeads, &'static str> {
    let numbers: Option<Vec<usize>> = text.split(',').map(|n| n.trim().parse().ok()).collect();
    let heads = match numbers.as_deref() {
        Some(&[key_heads, value_heads, dim]) => DeltaHeads::new(key_heads, value_heads, dim),
        _ => None,
    };
    heads.ok_or(
        "give the key heads, a small multiple of them, and 8, 16, 32, 64 or 128 channels, such as \
         16,48,128",
    )
}

fn parse_text_length(text: &str) -> Result<usize, String> {
    let tokens = text.parse().ok();
    tokens
        .filter(|tokens| (1..=MAX_CONTINUED_TOKENS).contains(tokens))
        .ok_or_else(|| format!("give token counts from 1 to {MAX_CONTINUED_TOKENS}"))
}

impl RandomLayers {
    /// Checks that the options fit together, and returns the shape that they name.
    ///
    /// # Errors
    /// [`InvalidOptions`], which says what to change.
    pub fn checked_shape(&self) -> Result<Shape, InvalidOptions> {
        let shape = parse_shape(&self.shape, None)?;
        if let Some(inherited) = self.inherited_tokens {
            if matches!(self.weights, Weights::Int8) {
                return Err(InvalidOptions::new(
                    "only the proofs of int16 weights can be continued: remove --weights int8",
                ));
            }
            if self.tokens.iter().any(|&tokens| tokens <= inherited) {
                return Err(InvalidOptions::new(
                    "--tokens counts the inherited tokens too, so it must exceed --inherited-tokens",
                ));
            }
        }
        if self.hybrid.is_some() && matches!(self.weights, Weights::Int8) {
            return Err(InvalidOptions::new(
                "a hybrid has no int8 form: remove --weights int8",
            ));
        }
        let is_fine = self.attention() == Some(Attention::Fine);
        let is_long = self.tokens.iter().any(|&tokens| tokens > MAX_LONG_TOKENS);
        if is_long && !(is_fine && self.inherited_tokens.is_some()) {
            return Err(InvalidOptions::new(format!(
                "give token counts from 1 to {MAX_LONG_TOKENS}, or add --attention fine and \
             --inherited-tokens"
            )));
        }
        Ok(shape)
    }

    /// Returns the requested attention, or the one that a hybrid gets by default.
    pub(crate) fn attention(&self) -> Option<Attention> {
        self.attention.or(self.hybrid.map(|_| Attention::Fine))
    }

    /// Builds the random model to benchmark, with a context that holds the longest text.
    ///
    /// # Errors
    /// [`SectionError`] if this shape cannot have the chosen kind of layer.
    pub fn random_model(&self, shape: &Shape) -> Result<RandomModel, SectionError> {
        let longest = self.tokens.iter().max().map_or(0, |&tokens| tokens as u32);
        let mut model = match self.weights {
            Weights::Int8 => RandomModel::new(shape, SEED),
            _ => RandomModel::int16(shape, SEED),
        };
        if let Some(kind) = self.hybrid {
            let mixer = match kind {
                HybridLayer::Delta => Mixer::Delta,
                HybridLayer::Attention => Mixer::GatedAttention,
            };
            model = model.with_mixer(mixer, self.delta_heads)?;
        }
        if let Some(attention) = self.attention() {
            model = model.with_fine_attention(attention == Attention::Fine)?;
        }
        Ok(model.with_context(longest + 1))
    }

    /// Returns the options with which the model is registered.
    pub fn register_options(&self) -> RegisterOptions {
        RegisterOptions::default()
            .groups(self.groups.map(NonZeroUsize::get))
            .attention(self.attention())
    }
}

/// Parses a preset's name or a list of dimensions. `layers` replaces its number of layers.
///
/// # Errors
/// [`InvalidOptions`] if the text is neither.
pub fn parse_shape(text: &str, layers: Option<u32>) -> Result<Shape, InvalidOptions> {
    let shape = if text.contains(',') {
        text.parse::<Shape>().map_err(InvalidOptions::new)?
    } else {
        Shape::from(&preset::named(text).map_err(InvalidOptions::new)?)
    };
    Ok(Shape {
        layers: layers.unwrap_or(shape.layers),
        ..shape
    })
}

/// Returns the registration that the model would get, with roots that commit to nothing.
///
/// # Errors
/// If `model register` would refuse these options for the model.
pub fn blank_registration(
    home: &HomeFolder,
    options: &RegisterOptions,
    model: &RandomModel,
) -> Result<Registered, Error> {
    let descriptor = model.descriptor();
    let request = LayoutRequest::new(options, home.defaults().recipe)?;
    let layout = request.resolve(descriptor.clone(), descriptor.layer_count())?;
    layout.blank_registration()
}

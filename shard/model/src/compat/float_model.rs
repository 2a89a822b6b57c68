//! The released types that contain a [`DecoderConfig`], and the functions that take them. Each call
//! converts its arguments, so changes to their public fields take effect.

#![doc(hidden)]

use crate::IntegerModel;
use crate::fidelity::{DecoderFidelity, FidelityError, compare_decoder};
use crate::graph::decoder::{DecoderLayer, DecoderLayerTensors, FloatDecoder, TensorRef};
use crate::graph::decoder_forward::{self, Observer};
use crate::graph::{FloatError, Graph};
use crate::import::{
    DecoderSpec, EncoderConfig, ImportError, ImportedModel, ModelConfig, TensorStore,
    TextTokenizer, import_model,
};
use crate::quantise::{
    Progress, QuantiseError, QuantiseOptions, Quantised, quantise_int8, quantise_int16,
    quantise_with_text,
};
use obelysk_import::DecoderConfig;
use std::ops::Range;
use std::path::Path;

#[derive(Clone, Debug, PartialEq)]
pub enum Config {
    Encoder(EncoderConfig),
    Decoder(DecoderConfig),
}

impl Config {
    pub fn positions(&self) -> usize {
        match self {
            Self::Encoder(config) => config.positions,
            Self::Decoder(config) => config.positions,
        }
    }

    pub fn architecture(&self) -> &str {
        match self {
            Self::Encoder(config) => &config.architecture,
            Self::Decoder(config) => &config.architecture,
        }
    }
}

#[derive(Clone)]
pub struct Imported {
    pub config: Config,
    pub tensors: TensorStore,
    pub tokenizer: TextTokenizer,
}

impl Imported {
    fn current(&self) -> ImportedModel {
        ImportedModel {
            config: match &self.config {
                Config::Encoder(config) => ModelConfig::Encoder(config.clone()),
                Config::Decoder(config) => ModelConfig::Decoder(config.into()),
            },
            tensors: self.tensors.clone(),
            tokenizer: self.tokenizer.clone(),
        }
    }
}

pub fn import(folder: &Path) -> Result<Imported, ImportError> {
    let model = import_model(folder)?;
    Ok(Imported {
        config: match model.config {
            ModelConfig::Encoder(config) => Config::Encoder(config),
            ModelConfig::Decoder(spec) => {
                let config = DecoderConfig::from(&spec);
                if DecoderSpec::from(&config) != spec {
                    return Err(ImportError::OtherWeights {
                        folder: folder.to_owned(),
                        found: "has settings that `DecoderConfig` cannot hold; call `import_model`"
                            .to_owned(),
                    });
                }
                Config::Decoder(config)
            }
        },
        tensors: model.tensors,
        tokenizer: model.tokenizer,
    })
}

impl Graph {
    #[doc(hidden)]
    pub fn build(model: &Imported) -> Result<Self, ImportError> {
        Self::from_imported(&model.current())
    }
}

#[derive(Clone, Debug)]
pub struct DecoderGraph {
    pub config: DecoderConfig,
    pub embed: TensorRef,
    pub positions: Option<TensorRef>,
    pub layers: Vec<DecoderLayerTensors>,
    pub norm: TensorRef,
    pub norm_bias: Option<TensorRef>,
    pub head: TensorRef,
    tensors: TensorStore,
}

impl DecoderGraph {
    fn of(decoder: FloatDecoder) -> Self {
        Self {
            config: DecoderConfig::from(&decoder.config),
            embed: decoder.embed,
            positions: decoder.positions,
            layers: decoder.layers,
            norm: decoder.norm,
            norm_bias: decoder.norm_bias,
            head: decoder.head,
            tensors: decoder.tensors,
        }
    }

    fn current(&self) -> FloatDecoder {
        FloatDecoder {
            config: (&self.config).into(),
            embed: self.embed.clone(),
            positions: self.positions.clone(),
            layers: self.layers.clone(),
            norm: self.norm.clone(),
            norm_bias: self.norm_bias.clone(),
            head: self.head.clone(),
            tensors: self.tensors.clone(),
        }
    }

    pub fn build(model: &Imported) -> Result<Self, ImportError> {
        FloatDecoder::build(&model.current()).map(Self::of)
    }

    pub fn from_parts(config: &DecoderConfig, tensors: &TensorStore) -> Result<Self, ImportError> {
        FloatDecoder::from_parts(&config.into(), tensors).map(Self::of)
    }

    pub fn embedding(&self) -> Result<Vec<f32>, ImportError> {
        self.current().embedding()
    }

    pub fn embedding_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.current().embedding_rows(rows)
    }

    pub fn final_norm(&self) -> Result<Vec<f32>, ImportError> {
        self.current().final_norm()
    }

    pub fn final_norm_bias(&self) -> Result<Option<Vec<f32>>, ImportError> {
        self.current().final_norm_bias()
    }

    pub fn float_layer(&self, index: usize) -> Result<DecoderLayer, ImportError> {
        self.current().float_layer(index).map(Into::into)
    }

    pub fn layer(&self, index: usize) -> Result<DecoderLayer, ImportError> {
        self.current().layer(index).map(Into::into)
    }

    pub fn head(&self) -> Result<Vec<f32>, ImportError> {
        self.current().head()
    }

    pub fn head_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        self.current().head_rows(rows)
    }

    pub fn position_rows(&self, rows: Range<usize>) -> Result<Option<Vec<f32>>, ImportError> {
        self.current().position_rows(rows)
    }
}

pub fn embed(graph: &DecoderGraph, ids: &[u32]) -> Result<Vec<f32>, FloatError> {
    decoder_forward::embed(&graph.current(), ids)
}

pub fn forward(
    graph: &DecoderGraph,
    ids: &[u32],
    observer: &mut Observer<'_>,
) -> Result<Vec<f32>, FloatError> {
    decoder_forward::forward(&graph.current(), ids, observer)
}

pub fn forward_from(
    graph: &DecoderGraph,
    first_layer: usize,
    stream: Vec<f32>,
    tokens: usize,
    observer: &mut Observer<'_>,
) -> Result<Vec<f32>, FloatError> {
    decoder_forward::forward_from(&graph.current(), first_layer, stream, tokens, observer)
}

pub fn layer(
    config: &DecoderConfig,
    index: usize,
    weights: &DecoderLayer,
    stream: &[f32],
    tokens: usize,
    observer: &mut Observer<'_>,
) -> Vec<f32> {
    decoder_forward::layer(
        &config.into(),
        index,
        &weights.clone().into(),
        stream,
        tokens,
        observer,
    )
}

pub fn logits(
    graph: &DecoderGraph,
    stream: &[f32],
    tokens: usize,
    observer: &mut Observer<'_>,
) -> Result<Vec<f32>, FloatError> {
    decoder_forward::logits(&graph.current(), stream, tokens, observer)
}

pub fn measure_decoder(
    graph: &DecoderGraph,
    model: &IntegerModel,
    logit_fraction: i32,
    sequences: &[Vec<u32>],
) -> Result<DecoderFidelity, FidelityError> {
    compare_decoder(&graph.current(), model, logit_fraction, sequences)
}

pub fn quantise_decoder(
    graph: &DecoderGraph,
    sequences: &[Vec<u32>],
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<Quantised, QuantiseError> {
    quantise_int8(&graph.current(), sequences, options, progress)
}

pub fn quantise_language(
    graph: &DecoderGraph,
    sequences: &[Vec<u32>],
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<Quantised, QuantiseError> {
    quantise_int16(&graph.current(), sequences, options, progress)
}

#[derive(Clone, Debug)]
pub struct Reference {
    pub graph: DecoderGraph,
    pub logit_fraction: i32,
}

pub fn quantise_imported(
    imported: &Imported,
    calibration: &str,
    options: &QuantiseOptions,
    progress: &Progress<'_>,
) -> Result<(IntegerModel, Reference), QuantiseError> {
    let (model, float) = quantise_with_text(&imported.current(), calibration, options, progress)?;
    let reference = Reference {
        graph: DecoderGraph::of(float.graph),
        logit_fraction: float.logit_fraction,
    };
    Ok((model, reference))
}

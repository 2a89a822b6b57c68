//! Reads the two layers of a classifier's head.

use super::encoders::Architecture;
use super::{FloatTensor, ImportError, ImportedModel, ModelConfig};
use crate::graph::{Graph, Op};
use crate::tables::NORM_UNIT;
use obelysk_import::HeadSettings;
use obelysk_text::classifier::{Classifier, Linear};
use std::path::Path;

// The tokenizer's crate does not depend on the verifier's.
const _: () = assert!(
    obelysk_text::tokenizer::SECOND_TYPE_OFFSET
        == obelysk_protocol::circuit::descriptor::SECOND_TYPE_OFFSET
);

/// A classifier's head, for the float model and for the integer model.
#[non_exhaustive]
pub struct ClassifierHeads {
    /// Reads the output of the last norm.
    pub float: Classifier,
    /// Reads the integers that a proof states, which lack that norm's gain and bias.
    pub integer: Classifier,
}

impl ClassifierHeads {
    /// Reads the head of the model in `folder`. Returns `None` if it is no classifier.
    ///
    /// # Errors
    /// The labels are invalid, or a tensor is missing or has the wrong shape.
    pub fn read(
        folder: &Path,
        model: &ImportedModel,
        graph: &Graph,
    ) -> Result<Option<Self>, ImportError> {
        let last = graph.nodes.last().map(|node| &node.op);
        let (ModelConfig::Encoder(config), Some(Op::Norm { gain, bias, .. })) =
            (&model.config, last)
        else {
            return Ok(None);
        };
        let family = Architecture::of(config)?.family;
        let HeadSettings {
            labels, scoring, ..
        } = HeadSettings::read(folder)?;
        let layer = |name: &str, rows: usize| {
            Ok::<_, ImportError>(Layer {
                weight: model
                    .tensors
                    .get(&format!("{name}.weight"), &[rows, config.width])?,
                bias: model.tensors.get(&format!("{name}.bias"), &[rows])?,
            })
        };
        let dense = layer(family.dense, config.width)?;
        let output = layer(family.output, labels.len())?;
        let head = |dense| {
            Classifier::new(
                labels.clone(),
                dense,
                family.activation,
                output.plain(),
                scoring,
            )
            .map_err(|source| ImportError::Json {
                path: folder.to_owned(),
                source,
            })
        };
        Ok(Some(Self {
            float: head(dense.plain())?,
            integer: head(dense.after_norm(&gain.data, &bias.data))?,
        }))
    }
}

struct Layer {
    weight: FloatTensor,
    bias: FloatTensor,
}

impl Layer {
    fn plain(&self) -> Linear {
        Linear::new(self.weight.data.to_vec(), self.bias.data.to_vec())
    }

    /// Folds in the unit, gain and bias of the integer norm before the layer.
    fn after_norm(&self, gain: &[f32], norm_bias: &[f32]) -> Linear {
        let unit = (gain.len() as f64).sqrt() / NORM_UNIT;
        let product = |(&a, &b): (&f32, &f32)| f64::from(a) * f64::from(b);
        let weights = self.weight.data.iter().zip(gain.iter().cycle());
        let rows = self.weight.data.chunks_exact(gain.len());
        let biases = rows.zip(self.bias.data.iter()).map(|(row, &bias)| {
            (f64::from(bias) + row.iter().zip(norm_bias).map(product).sum::<f64>()) as f32
        });
        Linear::new(
            weights.map(|pair| (product(pair) * unit) as f32).collect(),
            biases.collect(),
        )
    }
}

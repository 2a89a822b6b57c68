//! Reads a classifier's labels and the two layers of its head.

use super::encoders::Architecture;
use super::fields::Fields;
use super::sentence::PIPELINE_CONFIG;
use super::{FloatTensor, ImportError, ImportedModel, ModelConfig};
use crate::graph::{Graph, Op};
use crate::tables::NORM_UNIT;
use obelysk_text::classifier::{Classifier, Linear, MAX_LABELS, Scoring};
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
        let HeadSettings { labels, scoring } = HeadSettings::read(folder)?;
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

/// The settings of a classifier's head.
pub(super) struct HeadSettings {
    labels: Vec<String>,
    scoring: Scoring,
}

impl HeadSettings {
    pub fn read(folder: &Path) -> Result<Self, ImportError> {
        let mut fields = Fields::read(&folder.join("config.json"))?;
        let labels = read_labels(&mut fields)?;
        let scoring = match fields.take_string("problem_type")?.as_deref() {
            Some("regression") => Scoring::Identity,
            Some("multi_label_classification") => Scoring::Sigmoid,
            _ if labels.len() == 1 => Scoring::Sigmoid,
            _ => Scoring::Softmax,
        };
        // sentence-transformers' setting is for relevance. With several labels, `/classify` still
        // gives probabilities.
        let declared = if labels.len() == 1 {
            read_reranker_scoring(folder, &fields)?
        } else {
            None
        };
        Ok(Self {
            labels,
            scoring: declared.unwrap_or(scoring),
        })
    }
}

fn read_labels(fields: &mut Fields) -> Result<Vec<String>, ImportError> {
    let Some(names) = fields.take("id2label") else {
        let count = fields.take_size_or("num_labels", MAX_LABELS, 2)?;
        return Ok((0..count).map(|index| format!("LABEL_{index}")).collect());
    };
    let count = names.as_object().map_or(0, |names| names.len());
    let name = |index: usize| Some(names[index.to_string()].as_str()?.to_owned());
    let labels: Option<Vec<String>> = (0..count).map(name).collect();
    labels
        .filter(|_| (1..=MAX_LABELS).contains(&count))
        .ok_or_else(|| {
            fields.unsupported_error("id2label", &names, "1 to 65,536 names, numbered from 0")
        })
}

/// Reads the function that sentence-transformers applies, from the keys that its releases use.
fn read_reranker_scoring(folder: &Path, fields: &Fields) -> Result<Option<Scoring>, ImportError> {
    let pipeline = Fields::read_if_exists(&folder.join(PIPELINE_CONFIG))?;
    let settings = [
        pipeline.peek("activation_fn"),
        &fields.peek("sentence_transformers")["activation_fn"],
        fields.peek("sbert_ce_default_activation_function"),
    ];
    let Some(class) = settings.into_iter().find(|value| !value.is_null()) else {
        return Ok(None);
    };
    match class.as_str().and_then(|path| path.rsplit('.').next()) {
        Some("Identity") => Ok(Some(Scoring::Identity)),
        Some("Sigmoid") => Ok(Some(Scoring::Sigmoid)),
        _ => Err(fields.unsupported_error("activation_fn", class, "Identity or Sigmoid")),
    }
}

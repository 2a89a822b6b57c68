//! Reads a classifier's labels and its scoring function.

use super::ImportError;
use super::fields::Fields;
use super::sentence::PIPELINE_CONFIG;
use obelysk_text::classifier::{MAX_LABELS, Scoring};
use std::path::Path;

/// The settings of a classifier's head.
#[non_exhaustive]
pub struct HeadSettings {
    /// The name of each output.
    pub labels: Vec<String>,
    /// The function that turns logits into scores.
    pub scoring: Scoring,
}

impl HeadSettings {
    /// Reads the settings of the classifier in `folder`.
    ///
    /// # Errors
    /// The labels or the scoring function are invalid.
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

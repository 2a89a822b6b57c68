//! Reads the answers of a classifier or a reranker from a saved response.

use super::Receipt;
use super::delivered::{Answers, DeliveredAnswer};
use obelysk_response::reply::{
    EncoderAnswer, EncoderTask, RankedDocument, RequestRules, rank_documents,
};
use serde::Deserialize;
use serde_json::{Value, json};

/// An item of a classifier's `data`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LabelItem {
    index: usize,
    label: String,
    probs: Vec<f32>,
    num_classes: usize,
}

/// Parses a list of objects. Serde alone would also take a list of values for an object.
fn objects<'a, T: Deserialize<'a>>(list: &'a Value) -> Option<Vec<T>> {
    let parse = |item: &'a Value| T::deserialize(item).ok().filter(|_| item.is_object());
    list.as_array()?.iter().map(parse).collect()
}

pub(super) fn read_labels(response: &Value) -> Option<Answers> {
    let read = |(index, item): (usize, LabelItem)| {
        let is_valid = item.index == index && item.num_classes == item.probs.len();
        let answer = EncoderAnswer {
            label: item.label,
            values: item.probs,
        };
        is_valid.then(|| (index, DeliveredAnswer::of_encoder(&answer)))
    };
    objects(&response["data"])?
        .into_iter()
        .enumerate()
        .map(read)
        .collect()
}

fn scores(response: &Value) -> Option<Vec<f32>> {
    Vec::deserialize(&response["obelysk"]["scores"]).ok()
}

/// Reads the scores of all documents. [`has_ranking_of`] compares `results` with them.
pub(super) fn read_scores(response: &Value) -> Option<Answers> {
    let answer = |score| DeliveredAnswer::of_vector(&[score]);
    Some(
        scores(response)?
            .into_iter()
            .map(answer)
            .enumerate()
            .collect(),
    )
}

/// Whether a reranker's `results` follow from its scores and the request.
pub(super) fn has_ranking_of(request: &Value, response: &Value) -> bool {
    let request = EncoderTask::Rerank.read(request.to_string().as_bytes(), RequestRules::default());
    request
        .ok()
        .zip(scores(response))
        .is_some_and(|(request, scores)| {
            objects::<RankedDocument>(&response["results"])
                == Some(rank_documents(&request, &scores))
        })
}

/// Whether a response has the signed id, and the signed time if its API has one.
pub(super) fn has_signed_envelope(task: EncoderTask, receipt: &Receipt, response: &Value) -> bool {
    let created = (task == EncoderTask::Classify).then_some(receipt.created as f64);
    response["id"] == json!(task.response_id(&receipt.id))
        && response["created"].as_f64() == created
}

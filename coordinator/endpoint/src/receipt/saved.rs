//! Reads the requests and responses that clients saved, and checks each against its receipt.

use super::classifiers::has_ranking_of;
use super::delivered::events;
use super::{
    Api, DeliveredAnswer, End, FORMAT, MAX_SKEW_SECONDS, Receipt, SignedAnswer, digest, envelope,
};
use crate::checkpoint::LogKey;
use crate::id::parse_hex;
use crate::service::MODEL_ID_PREFIX;
use obelysk_response::reply::{
    Abilities, Fields, Request, RequestError, RequestRules, read_request, to_chat_request,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a file of saved responses cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiptsError {
    /// The file has another format.
    #[error("each line must be a JSON object with `request` and `response`: {0}")]
    Format(#[from] serde_json::Error),
    /// The file is empty.
    #[error("it has no responses")]
    Empty,
    /// A response has no valid receipt.
    #[error("response {number}: {reason}")]
    Rejected {
        /// The response's position in the file, starting at 1.
        number: usize,
        /// The problem with it.
        reason: ReceiptError,
    },
}

/// The reason why a response has no valid receipt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiptError {
    /// There is no `obelysk.receipt`.
    #[error("it has no receipt: save the whole response, or all events of a stream")]
    Missing,
    /// The receipt is malformed, or from a later release.
    #[error("its receipt does not have the format `{FORMAT}`")]
    Format,
    /// The signature is invalid.
    #[error("its receipt was changed, or is not signed with this log's key")]
    Signature,
    /// The request's digest differs.
    #[error(
        "its receipt is for another request: save the body with exactly the fields that were sent"
    )]
    Request,
    /// The model id or the ignored parameters differ.
    #[error("its receipt names another model or other ignored parameters")]
    Model,
    /// The response cannot be read in one way only.
    #[error("it is malformed, or its parts contradict each other")]
    Response,
    /// The answer with this index is not the signed one.
    #[error("its answer {0} is not the one that the server signed")]
    Answer(usize),
    /// Two answers have this entry number.
    #[error("the server signed two different answers as entry {0} of its log")]
    SharedEntry(u64),
    /// An earlier response has the same id.
    #[error("the server signed two different responses with its id")]
    SharedId,
    /// Something other than the answers differs from the receipt.
    #[error("it has a time, id, role or other content that the server did not sign")]
    Unsigned,
    /// The signed time is not the client's.
    #[error("its receipt is dated more than {MAX_SKEW_SECONDS} seconds from the saved `time`")]
    Time,
    /// Answers were withheld or added.
    #[error("it does not have exactly the {0} requested answers")]
    AnswerCount(usize),
}

/// One line of a client's file.
#[derive(Deserialize)]
struct SavedExchange {
    request: Value,
    response: Value,
    /// The Unix time at which the client sent the request, in seconds.
    time: Option<f64>,
}

/// A request with the verified receipt of its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub(crate) receipt: Receipt,
    /// Reading fails if the request continues a conversation that was not saved.
    pub(crate) request: Result<Request, RequestError>,
    /// The indices of the answers whose stream failed.
    pub(crate) failed: BTreeSet<usize>,
    /// Whether the client's clock confirms the receipt's time.
    pub(crate) has_client_time: bool,
}

/// The position of an answer in [`ClientReceipts`].
#[derive(Clone, Copy, Debug)]
struct AnswerPosition {
    exchange: usize,
    answer: usize,
}

/// Clients' responses whose receipts are valid.
#[derive(Clone, Debug, Default)]
pub struct ClientReceipts {
    exchanges: Vec<Exchange>,
    response_ids: BTreeSet<String>,
    by_entry: BTreeMap<u64, AnswerPosition>,
    /// The items of the Responses API that later requests may refer to, as JSON, by their ids.
    stored_items: BTreeMap<String, String>,
    /// Number of responses with the receipt of an earlier one.
    repeated: usize,
    /// Number of answers that a failed stream left without a receipt.
    uncovered: usize,
}

impl ClientReceipts {
    /// Checks and adds the responses in a file of JSON Lines.
    ///
    /// # Errors
    /// The file is empty or malformed, or a response has no valid receipt under `key`.
    pub fn add(&mut self, bytes: &[u8], key: &LogKey) -> Result<(), ReceiptsError> {
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        if bytes.trim_ascii().is_empty() {
            return Err(ReceiptsError::Empty);
        }
        obelysk_response::json::check_keys(bytes)?;
        let lines = serde_json::Deserializer::from_slice(bytes).into_iter::<SavedExchange>();
        for (saved, number) in lines.zip(1..) {
            self.add_one(&saved?, key)
                .map_err(|reason| ReceiptsError::Rejected { number, reason })?;
        }
        Ok(())
    }

    /// Returns the numbers of the answers' log entries, in ascending order.
    #[must_use]
    pub fn entries(&self) -> Vec<u64> {
        self.by_entry.keys().copied().collect()
    }

    /// Returns the caveats of these receipts.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let ignoring = self
            .exchanges
            .iter()
            .filter(|exchange| !exchange.receipt.ignored.is_empty());
        let caveats = [
            (
                self.repeated,
                "responses repeat an earlier receipt, and count only once",
            ),
            (
                self.uncovered,
                "answers have no receipt, because their stream failed",
            ),
            (
                ignoring.count(),
                "responses list parameters that the server did not obey in `obelysk.ignored`",
            ),
        ];
        let found = caveats.iter().filter(|(count, _)| *count > 0);
        found
            .map(|(count, caveat)| format!("{count} of the clients' {caveat}"))
            .collect()
    }

    pub(crate) fn exchanges(&self) -> &[Exchange] {
        &self.exchanges
    }

    /// Finds the answer with this entry number.
    pub(crate) fn answer(&self, entry: u64) -> Option<(&Exchange, &SignedAnswer)> {
        let position = self.by_entry.get(&entry)?;
        let exchange = self.exchanges.get(position.exchange)?;
        Some((exchange, exchange.receipt.answers.get(position.answer)?))
    }

    fn add_one(&mut self, saved: &SavedExchange, key: &LogKey) -> Result<(), ReceiptError> {
        let events = events(&saved.response);
        let last = events.last().ok_or(ReceiptError::Missing)?;
        // An event of the Responses API wraps the response object.
        let last = last.get("response").unwrap_or(last);
        let extension = &last["obelysk"];
        let receipt = verify_signature(&extension["receipt"], key)?;
        check_request(&receipt, &saved.request, extension)?;
        let mut answers = DeliveredAnswer::read_all(receipt.api, &saved.response)
            .ok_or(ReceiptError::Response)?;
        if !envelope::matches(&receipt, &saved.response)
            || (receipt.api == Api::Rerank && !has_ranking_of(&saved.request, &saved.response))
        {
            return Err(ReceiptError::Unsigned);
        }
        if saved
            .time
            .is_some_and(|time| (time - receipt.created as f64).abs() > MAX_SKEW_SECONDS as f64)
        {
            return Err(ReceiptError::Time);
        }
        let has_failed = saved.response.is_array() && last["error"].is_object();
        let mut failed = BTreeSet::new();
        for signed in &receipt.answers {
            let answer = answers.remove(&signed.index).unwrap_or_default();
            if answer.digest() != signed.digest || (answer.end == End::Error && !has_failed) {
                return Err(ReceiptError::Answer(signed.index));
            }
            failed.extend((answer.end == End::Error).then_some(signed.index));
        }
        if let Some((index, _)) = answers
            .iter()
            .find(|(_, answer)| !has_failed || answer.end != End::Error)
        {
            return Err(ReceiptError::Answer(*index));
        }
        let first = receipt.answers.first().ok_or(ReceiptError::Format)?;
        if self
            .answer(first.entry)
            .is_some_and(|(earlier, _)| earlier.receipt == receipt)
        {
            self.repeated += 1;
            return Ok(());
        }
        let mut positions = BTreeMap::new();
        for (answer, signed) in receipt.answers.iter().enumerate() {
            let position = AnswerPosition {
                exchange: self.exchanges.len(),
                answer,
            };
            if self.by_entry.contains_key(&signed.entry)
                || positions.insert(signed.entry, position).is_some()
            {
                return Err(ReceiptError::SharedEntry(signed.entry));
            }
        }
        if self.response_ids.contains(&receipt.id) {
            return Err(ReceiptError::SharedId);
        }
        let request = self.read_request(receipt.api, &saved.request, last);
        if !has_failed && let Ok(request) = &request {
            let count = request.answer_prompts().count();
            if !receipt
                .answers
                .iter()
                .map(|signed| signed.index)
                .eq(0..count)
            {
                return Err(ReceiptError::AnswerCount(count));
            }
        }
        self.response_ids.insert(receipt.id.clone());
        self.by_entry.extend(positions);
        self.uncovered += answers.len();
        self.exchanges.push(Exchange {
            receipt,
            request,
            failed,
            has_client_time: saved.time.is_some(),
        });
        Ok(())
    }

    /// Parses a request as the server does, and stores the items of its response for later ones.
    fn read_request(
        &mut self,
        api: Api,
        body: &Value,
        response: &Value,
    ) -> Result<Request, RequestError> {
        if let Some(task) = api.encoder_task() {
            return task.read(body.to_string().as_bytes(), RequestRules::default());
        }
        let mut fields = Fields::read_leniently(body.to_string().as_bytes(), false)?;
        if api == Api::Responses {
            let lookup = |id: &str| self.stored_items.get(id).cloned();
            let mut items = to_chat_request(&mut fields, &lookup)?.items;
            let mut store = |owner: &Value, items: Value| {
                let id = owner["id"].as_str().unwrap_or_default().to_owned();
                self.stored_items
                    .entry(id)
                    .or_insert_with(|| items.to_string());
            };
            for item in response["output"].as_array().into_iter().flatten() {
                store(item, json!([item]));
                items.push(item.clone());
            }
            store(response, json!(items));
        }
        read_request(
            api.kind(),
            &fields.into_body(),
            RequestRules::default(),
            |_| Abilities::ALL,
        )
    }
}

fn verify_signature(receipt: &Value, key: &LogKey) -> Result<Receipt, ReceiptError> {
    let mut fields = receipt.as_object().ok_or(ReceiptError::Missing)?.clone();
    let signature = fields.remove("signature").unwrap_or_default();
    let receipt = serde_json::from_value(Value::Object(fields))
        .ok()
        .filter(|receipt: &Receipt| {
            receipt.format == FORMAT && parse_hex::<16>(&receipt.id).is_some()
        })
        .ok_or(ReceiptError::Format)?;
    let signature = signature
        .as_str()
        .and_then(parse_hex::<64>)
        .ok_or(ReceiptError::Signature)?;
    key.verify_signature(&receipt.signed_message(), &signature)
        .map_err(|_| ReceiptError::Signature)?;
    Ok(receipt)
}

/// Compares a receipt with the request, and with the response's field `obelysk`.
fn check_request(
    receipt: &Receipt,
    request: &Value,
    extension: &Value,
) -> Result<(), ReceiptError> {
    if digest(request) != receipt.request {
        return Err(ReceiptError::Request);
    }
    let model_id = hex::encode(receipt.model_id);
    let requested_id = request["model"]
        .as_str()
        .and_then(|name| name.strip_prefix(MODEL_ID_PREFIX));
    if requested_id.is_some_and(|id| id != model_id)
        || extension["model_id"] != model_id
        || extension["ignored"] != json!(receipt.ignored)
    {
        return Err(ReceiptError::Model);
    }
    Ok(())
}

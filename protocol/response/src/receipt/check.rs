//! Checks a request and its response against the receipt in that response.

use super::rewrite::Rewriter;
use super::statement::{FORMAT, digest};
use super::{Api, End, LogKey, Receipt};
use crate::received::{Form, Received, VerifiedMessage};
use crate::reply::{
    Abilities, Dialect, Request, RequestError, RequestRules, Terms, has_one_reading, translate,
};
use crate::verify::MAX_SKEW_SECONDS;
use crate::warnings::Warnings;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The prefix with which a request names a model by its id.
const MODEL_ID_PREFIX: &str = "obk:";

/// The reason why a response has no valid receipt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiptError {
    /// There is no `obelysk.receipt`.
    #[error("it has no receipt: save the whole response, or all events of a stream")]
    Missing,
    /// The receipt is malformed, or has an unknown format.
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
    /// The receipt does not have the level or the default sampling of the request or the response.
    #[error("its receipt has another `oldest_verifier` or `default_sampling`")]
    Terms,
    /// The response cannot be read in one way only.
    #[error("it is malformed, or its parts contradict each other")]
    Response,
    /// The strict parser refuses the response, for this reason.
    #[error("{0}")]
    Unreadable(String),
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
    /// A call has the id of one in the request's history, or of another in its answer.
    #[error("it gives a second call the id of an earlier one")]
    RepeatedCallId,
    /// The receipt names another API than the caller, or the request would fit two.
    #[error("its receipt may be for another API: state the `api` to which the request was sent")]
    Api,
}

/// The last party that may have changed a response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Server,
    /// A helper of OpenAI's clients, which may have added parsed copies of the answer.
    Client,
}

/// A response that matches its receipt.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SignedResponse {
    /// The statement, whose signature is valid.
    pub receipt: Receipt,
    /// The request. Reading it fails if it continues a conversation that was not saved.
    pub request: Result<Request, RequestError>,
    /// The same request, without the parameters that the receipt lists as ignored.
    pub served: Result<Request, RequestError>,
    /// The signed answers, in the order of the receipt.
    pub messages: Vec<VerifiedMessage>,
    /// The indices of the signed answers whose stream failed.
    pub failed: BTreeSet<usize>,
    /// The number of answers that a failed stream left without a receipt.
    pub uncovered: usize,
    /// The lists of items of the Responses API that later requests may refer to, as JSON, by id.
    pub stored_items: BTreeMap<String, String>,
    /// The parser's warnings.
    pub warnings: Warnings,
}

impl SignedResponse {
    /// Checks the response to the request `text`, whose value is `body`. `lookup` returns the
    /// [`Self::stored_items`] of earlier ones. `api` is the request's, if the caller knows it.
    pub(crate) fn check(
        (text, body): (&[u8], &Value),
        received: &Received,
        key: &LogKey,
        origin: Origin,
        api: Option<Api>,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, ReceiptError> {
        let extension = &received.last()["obelysk"];
        let receipt = Receipt::verify(&extension["receipt"], key)?;
        check_request(&receipt, body, extension)?;
        check_api(receipt.api, api, text)?;
        // This needs the request's text, because doubles can drift each time that they are parsed.
        let translated = translate(receipt.api, text, lookup);
        let read_with = |is_ignored: &dyn Fn(&str) -> bool| {
            let (body, _) = translated.as_ref().map_err(Clone::clone)?;
            read(&receipt, body, is_ignored)
        };
        let request = read_with(&|_| false);
        let served = read_with(&|name| receipt.ignores(name));
        if (request.iter()).any(|request| request.terms() != receipt.terms()) {
            return Err(ReceiptError::Terms);
        }
        let has_failed = received.json.is_array() && received.last()["error"].is_object();
        let count = match &request {
            Ok(request) => request.answer_prompts().count(),
            Err(_) => receipt.answers.len(),
        };
        // Only a failed stream may leave answers out.
        let is_signed = |index| {
            receipt
                .answers
                .binary_search_by_key(&index, |signed| signed.index)
        };
        let uncovered = (0..count)
            .filter(|&index| is_signed(index).is_err())
            .count();
        if receipt.answers.len() + uncovered != count || (uncovered > 0 && !has_failed) {
            return Err(ReceiptError::AnswerCount(count));
        }
        let mut rewriter = Rewriter::new(&receipt, received, origin);
        let answers = rewriter.read_answers(body, request.as_ref().ok(), count)?;
        let mut warnings = received.warnings.clone();
        warnings.append(&rewriter.comparison.unverified.warnings());
        let unread = Form {
            is_streamed: body["stream"] == true,
            is_base64: false,
        };
        received
            .check_form(request.as_ref().map_or(unread, Form::from), &mut warnings)
            .map_err(|error| ReceiptError::Unreadable(error.to_string()))?;
        if answers.len() != count {
            return Err(ReceiptError::AnswerCount(count));
        }
        let mut messages = Vec::new();
        let mut failed = BTreeSet::new();
        for (index, (answer, message)) in answers.into_iter().enumerate() {
            let is_cut = answer.end == End::Error;
            match is_signed(index).map(|position| &receipt.answers[position]) {
                Ok(signed) if signed.digest == answer.digest() && (has_failed || !is_cut) => {
                    let ids = message.tool_calls.iter().map(|call| call.id.as_str());
                    let prompt = (request.iter()).find_map(|it| it.answer_prompts().nth(index));
                    if prompt.is_some_and(|(prompt, _)| prompt.repeated_call_id(ids).is_some()) {
                        return Err(ReceiptError::RepeatedCallId);
                    }
                    messages.push(message);
                    failed.extend(is_cut.then_some(index));
                }
                Err(_) if is_cut => {}
                _ => return Err(ReceiptError::Answer(index)),
            }
        }
        let translation = translated.ok().filter(|_| request.is_ok());
        let stored_items = translation.map(|(_, it)| it.stored_items(received.last()));
        Ok(Self {
            receipt,
            request,
            served,
            messages,
            failed,
            uncovered,
            stored_items: stored_items.unwrap_or_default(),
            warnings,
        })
    }

    /// Compares the signed time with the Unix time at which the request was sent, if that is known.
    pub(super) fn check_time(&self, sent_at: Option<f64>) -> Result<(), ReceiptError> {
        let skew = sent_at.map(|time| (time - self.receipt.created as f64).abs());
        if skew.is_some_and(|skew| skew > MAX_SKEW_SECONDS as f64) {
            return Err(ReceiptError::Time);
        }
        Ok(())
    }
}

/// Compares a receipt with the request, and with the response's field `obelysk`.
fn check_request(
    receipt: &Receipt,
    request: &Value,
    extension: &Value,
) -> Result<(), ReceiptError> {
    // The server chooses the receipt's API, and must not answer in the form of another.
    if digest(request) != receipt.request || request[receipt.api.input_field()].is_null() {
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
    if Terms::claimed(extension) != Some(receipt.terms()) {
        return Err(ReceiptError::Terms);
    }
    Ok(())
}

/// Checks that the API which the server has `signed` is the `stated` one, or else that it cannot
/// have chosen a prompt with it.
fn check_api(signed: Api, stated: Option<Api>, request: &[u8]) -> Result<(), ReceiptError> {
    match stated {
        Some(stated) if stated != signed => Err(ReceiptError::Api),
        None if signed == Api::Messages && !has_one_reading(request) => Err(ReceiptError::Api),
        _ => Ok(()),
    }
}

/// Parses a translated request as the server of a receipt does, if it ignores these parameters.
fn read(
    receipt: &Receipt,
    body: &[u8],
    is_ignored: &dyn Fn(&str) -> bool,
) -> Result<Request, RequestError> {
    if let Some(task) = receipt.api.encoder_task() {
        return task.read(body, RequestRules::default());
    }
    let (kind, terms) = (receipt.api.kind(), receipt.terms());
    let served = terms.read_as_served(kind, body, Dialect::Current, Abilities::ALL, is_ignored);
    Ok(served?.request)
}

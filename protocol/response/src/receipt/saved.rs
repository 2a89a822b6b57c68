//! Checks receipts without proofs: that of one response, or those in a client's file.

use super::check::Origin;
use super::{Api, LogKey, ReceiptError, SignedAnswer, SignedResponse};
use crate::known::ExpectedModel;
use crate::received::{Received, VerifiedMessage};
use crate::verify::{
    Mismatch, ResponseError, ResponseOptions, check_new_ids, printable, unusable_request,
};
use crate::warnings::WarningCode;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// One line of a client's file.
#[derive(Deserialize)]
pub struct SavedExchange<'a> {
    #[serde(borrow)]
    request: &'a RawValue,
    /// The response, the list of a stream's events, or a text with the body that was received.
    #[serde(borrow)]
    response: &'a RawValue,
    /// The Unix time at which the client sent the request, in seconds.
    pub time: Option<f64>,
    /// The API to which the client sent the request.
    api: Option<Api>,
}

impl SavedExchange<'_> {
    /// Checks the response. `lookup` returns the [`SignedResponse::stored_items`] of earlier ones.
    ///
    /// # Errors
    /// It has no valid receipt under `key`.
    pub fn check(
        &self,
        key: &LogKey,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<SignedResponse, ReceiptError> {
        let json = self.response.get();
        let body = serde_json::from_str::<String>(json);
        let received = Received::parse(body.as_deref().unwrap_or(json).as_bytes(), body.is_ok())
            .map_err(|error| ReceiptError::Unreadable(error.to_string()))?;
        let text = self.request.get().as_bytes();
        let request = crate::json::parse_request(text).map_err(|_| ReceiptError::Request)?;
        let signed = SignedResponse::check(
            (text, &request),
            &received,
            key,
            Origin::Server,
            self.api,
            lookup,
        )?;
        signed.check_time(self.time)?;
        Ok(signed)
    }
}

/// The verdict on a response that the server signed. It does not show that the model gave it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct VerifiedReceipt {
    /// The signed model id, in hexadecimal.
    pub model_id: String,
    /// The signed Unix time, in seconds.
    pub created: u64,
    /// The signed answers.
    pub choices: Vec<SignedChoice>,
    /// The caveats of the receipt.
    pub warnings: Vec<String>,
    /// The code of each warning.
    pub warning_codes: Vec<WarningCode>,
    /// What later requests to the Responses API may refer to, by id. It is signed, but not proved.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stored_items: BTreeMap<String, String>,
}

/// One answer that the server signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct SignedChoice {
    /// Its index in the response.
    pub index: usize,
    /// Its number in the server's log.
    pub entry: u64,
    /// The answer itself.
    pub message: VerifiedMessage,
}

/// Verifies that the server signed `response` as its answer to `request`, and as that of `model` if
/// one is given. Of the options, it uses `log_key`, `sent_at`, `raw`, `api`, `default_sampling`
/// and `warnings`.
///
/// # Errors
/// [`ResponseError::Rejected`] if the response has no valid receipt.
pub fn verify_receipt(
    request: &[u8],
    response: &[u8],
    model: Option<&ExpectedModel>,
    options: &ResponseOptions,
) -> Result<VerifiedReceipt, ResponseError> {
    verify_receipt_after(request, response, model, options, &|_| None)
}

/// Like [`verify_receipt`], for a request that may refer to earlier responses. `lookup` returns their
/// [`VerifiedReceipt::stored_items`], by id.
///
/// # Errors
/// As [`verify_receipt`]. A response that reuses an id which `lookup` knows is rejected.
pub fn verify_receipt_after(
    request: &[u8],
    response: &[u8],
    model: Option<&ExpectedModel>,
    options: &ResponseOptions,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<VerifiedReceipt, ResponseError> {
    let no_key = || ResponseError::Unusable("a receipt needs the server's log_key".to_owned());
    let key = options.log_key.ok_or_else(no_key)?;
    let body = crate::json::parse_request(request).map_err(unusable_request)?;
    let received = Received::parse(response, options.raw)?;
    let signed = SignedResponse::check(
        (request, &body),
        &received,
        &key,
        Origin::Server,
        options.api,
        lookup,
    )
    .map_err(Mismatch::Receipt)?;
    let sent_at = options.sent_at.map(|time| time as f64);
    signed.check_time(sent_at).map_err(Mismatch::Receipt)?;
    let mut stored_items = signed.stored_items;
    if body["store"] == false {
        stored_items.clear();
    }
    check_new_ids(&stored_items, lookup)?;
    let receipt = signed.receipt;
    let mut warnings = signed.warnings;
    if let Some(model) = model {
        if model.select(Some(receipt.model_id)) != receipt.model_id {
            return Err(Mismatch::Model(hex::encode(receipt.model_id)).into());
        }
        let warning = model.warning(&receipt.model_id);
        warnings.add_all(WarningCode::EARLIER_REGISTRATION, warning);
    }
    warnings.append(&receipt.terms().warnings(options.default_sampling));
    // Without the model, what it supports is unknown. Only what no model supports is not waived.
    let request = signed.request.as_ref().ok();
    let unlisted = request
        .into_iter()
        .flat_map(|it| it.unlisted(&receipt.ignored));
    for name in receipt.ignored.iter().chain(unlisted) {
        if request.is_some_and(|it| it.is_harmless_to_ignore(name)) {
            continue;
        }
        let code = if request.is_some_and(|it| it.ignores(name)) && name != crate::reply::STRICT {
            WarningCode::IGNORED_PARAMETER
        } else {
            WarningCode::WAIVED_PARAMETER
        };
        let name = printable(name);
        warnings.add(
            code,
            format!("the server did not obey the request's `{name}`"),
        );
    }
    if signed.uncovered > 0 || !signed.failed.is_empty() {
        warnings.add(
            WarningCode::UNFINISHED_STREAM,
            "the stream failed, so the receipt covers only what was delivered",
        );
    }
    let policy = options.warnings;
    policy.check(&warnings).map_err(Mismatch::Warnings)?;
    let choice = |(answer, message): (&SignedAnswer, _)| SignedChoice {
        index: answer.index,
        entry: answer.entry,
        message,
    };
    Ok(VerifiedReceipt {
        model_id: hex::encode(receipt.model_id),
        created: receipt.created,
        choices: receipt
            .answers
            .iter()
            .zip(signed.messages)
            .map(choice)
            .collect(),
        warnings: warnings.to_vec(),
        warning_codes: warnings.codes().to_vec(),
        stored_items,
    })
}

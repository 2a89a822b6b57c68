//! The C functions that verify a whole API response, or only its receipt.

use crate::json::{needs_checkpoint_object, refusal_object};
use crate::sample::Draw;
use crate::text::{FileEntry, split_files};
use crate::{checkpoints, respond, slice_from_raw};
use obelysk_gates::compressed::KeyList;
use obelysk_protocol::verifier::Tolerance;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_response::known::ExpectedModel;
use obelysk_response::receipt::{Api, verify_receipt_after};
use obelysk_response::verify::{
    DefaultSampling, Evidence, Exchange, KEY_LIST_FILE, Mismatch, ResponseError, ResponseOptions,
};
use obelysk_response::warnings::WarningPolicy;
use serde::Deserialize;
use serde_json::{Map, Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Call {
    model_id: String,
    options: Map<String, Value>,
    files: Vec<FileEntry>,
    proofs: Vec<usize>,
    /// Without it, the caller may not know that it has to pass new checkpoints back.
    checkpoints: Option<Vec<CheckpointEntry>>,
    sample: Option<Draw>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckpointEntry {
    id: String,
    data: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReceiptCall {
    model_id: Option<String>,
    options: Map<String, Value>,
}

/// The option with what the verdicts on earlier responses have under the same name.
const STORED_ITEMS: &str = "stored_items";
/// The option with a key list in hexadecimal. It is trusted, unless the option `key` confirms it.
const KEY_LIST: &str = "key_list";
/// The options that apply without a proof.
const RECEIPT_OPTIONS: [&str; 8] = [
    "api",
    STORED_ITEMS,
    "log_key",
    "sent_at",
    "raw",
    "strict",
    "allow",
    "default_sampling",
];

/// Verifies an API response against the body of its request.
///
/// `call` is a JSON object with the trusted `model_id` or a known model's name, the `options`, the
/// `name` and `bytes` of each of the `files`, and the lengths of the `proofs`. `contents` has those
/// files and proofs, one after the other.
///
/// The result has `verified`, the `reason` for a rejection, an `unusable` or `unavailable` message,
/// or `not_proved`. If it has `downloads`, add them to the files and call again.
///
/// The option `api` names the request's API. The option `stored_items` takes what the verdicts on
/// earlier responses have under that name, and resolves the request's references to those.
///
/// The option `compressed` asks for compressed proofs. Unless the model is a known one, they need its
/// model key as `key`, or its `key_list` in hexadecimal.
///
/// Only a call with a list of `checkpoints` downloads continued proofs. Each has a trusted `id`, and
/// its `data` in hexadecimal. The result then lists the new ones, which the next call needs too. An
/// `unusable` message may come with the id of a missing one, in `needs_checkpoint`.
///
/// A call with `sample` checks only the receipt, and draws the turn. That field has the `share`, 32
/// new secret `random` bits, and the `state` from the last such result, if any. The result's `sampled`
/// has the turn's `chance`. Unless it `needs_proof` before its release, it also says whether it
/// `is_drawn`, and has the `receipt`, each choice's `prompt_tokens`, and the next `state`.
///
/// # Safety
/// Each pointer must be valid for reads of its length, and the bytes must not be modified during
/// the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_response(
    call: *const u8,
    call_len: usize,
    request: *const u8,
    request_len: usize,
    response: *const u8,
    response_len: usize,
    contents: *const u8,
    contents_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that all four pointers are valid for their lengths.
    let [call, request, response, contents] = unsafe {
        [
            slice_from_raw(call, call_len),
            slice_from_raw(request, request_len),
            slice_from_raw(response, response_len),
            slice_from_raw(contents, contents_len),
        ]
    };
    respond(|| to_json(verify(call, request, response, contents)))
}

/// Verifies the receipt of an API response, without a proof.
///
/// `call` is a JSON object with the `options`, among them `log_key`, and perhaps a trusted
/// `model_id`. The result has `verified`, the `reason` for a rejection, or an `unusable` message.
///
/// # Safety
/// Each pointer must be valid for reads of its length, and the bytes must not be modified during
/// the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_receipt(
    call: *const u8,
    call_len: usize,
    request: *const u8,
    request_len: usize,
    response: *const u8,
    response_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that all three pointers are valid for their lengths.
    let [call, request, response] = unsafe {
        [
            slice_from_raw(call, call_len),
            slice_from_raw(request, request_len),
            slice_from_raw(response, response_len),
        ]
    };
    respond(|| to_json(check_receipt(call, request, response)))
}

pub(crate) fn to_json(outcome: Result<Value, ResponseError>) -> String {
    let result = match outcome {
        Ok(result) => result,
        Err(ResponseError::Rejected(Mismatch::Warnings(refused))) => {
            return refusal_object(&refused);
        }
        Err(ResponseError::Rejected(reason)) => {
            let inexact = matches!(reason, Mismatch::Inexact { .. });
            json!({ "reason": reason.to_string(), "inexact": inexact })
        }
        Err(ResponseError::Unavailable(message)) => json!({ "unavailable": message }),
        Err(ResponseError::NotProved { state, reason }) => {
            json!({ "not_proved": { "state": state, "reason": reason } })
        }
        Err(error @ ResponseError::NeedsCheckpoint(id)) => {
            return needs_checkpoint_object(&id, &error);
        }
        Err(error) => json!({ "unusable": error.to_string() }),
    };
    result.to_string()
}

fn check_receipt(call: &[u8], request: &[u8], response: &[u8]) -> Result<Value, ResponseError> {
    let call: ReceiptCall = serde_json::from_slice(call).map_err(unusable)?;
    let is_for_proofs = |name: &&String| !RECEIPT_OPTIONS.contains(&name.as_str());
    if let Some(name) = call.options.keys().find(is_for_proofs) {
        return Err(unusable(format!("there is no option {name} for a receipt")));
    }
    let model = call.model_id.map(|id| id.parse::<ExpectedModel>());
    let model = model.transpose().map_err(unusable)?;
    let verified = verify_receipt_after(
        request,
        response,
        model.as_ref(),
        &read_options(&call.options)?,
        &|id| stored_items(&call.options, id),
    )?;
    Ok(json!({ "verified": verified }))
}

fn verify(
    call: &[u8],
    request: &[u8],
    response: &[u8],
    mut contents: &[u8],
) -> Result<Value, ResponseError> {
    let call: Call = serde_json::from_slice(call).map_err(unusable)?;
    let model: ExpectedModel = call.model_id.parse().map_err(unusable)?;
    let files = split_files(&call.files, &mut contents);
    let proofs = call
        .proofs
        .iter()
        .map(|&bytes| contents.split_off(..bytes))
        .collect();
    let (mut files, proofs) = files
        .zip(proofs)
        .ok_or_else(|| unusable("the contents are shorter than the call states"))?;
    let registration = files
        .get("registered.obr")
        .filter(|_| model.has_several_ids());
    let registered_id = registration.and_then(|bytes| Some(Registered::read(bytes).ok()?.id()));
    let mut options = read_options(&call.options)?;
    let key_list = call.options.get(KEY_LIST).and_then(Value::as_str);
    let key_list = key_list.map(|digits| hex::decode(digits).unwrap_or_default());
    if let Some(bytes) = &key_list {
        let model_key = KeyList::read(bytes).map_err(unusable)?.model_key();
        options.key.get_or_insert(model_key);
        files.insert(KEY_LIST_FILE, bytes);
    }
    let lookup = |id: &str| stored_items(&call.options, id);
    let exchange =
        Exchange::read_after(request, response, &model, registered_id, options, &lookup)?;
    let evidence = Evidence { files, proofs };
    if let Some(draw) = &call.sample {
        let receipt = verify_receipt_after(request, response, Some(&model), &options, &lookup);
        return draw.run(&exchange, &evidence, receipt);
    }
    if call.checkpoints.is_none() && evidence.proofs.is_empty() {
        return Ok(json!(exchange.verify(&evidence)?));
    }
    let given = call.checkpoints.unwrap_or_default();
    let read =
        |entry: &CheckpointEntry| checkpoints::read(&entry.id, &entry.data).map_err(unusable);
    // A damaged one counts as missing, so that its proof is verified again.
    let intact = (given.iter()).filter(|entry| checkpoints::is_intact(&entry.data));
    let mut held = intact.map(read).collect::<Result<Vec<_>, _>>()?;
    let given_count = held.len();
    let mut result = json!(exchange.verify_from(&evidence, &mut held)?);
    let new = held[given_count..].iter().map(checkpoints::write);
    result["checkpoints"] = new
        .map(|[id, data]| json!({ "id": id, "data": data }))
        .collect();
    Ok(result)
}

/// Reads the options. An unknown name, a null or a wrong type is an error, so none skips a check.
pub(crate) fn read_options(given: &Map<String, Value>) -> Result<ResponseOptions, ResponseError> {
    let mut options = ResponseOptions::default();
    let mut strict = true;
    let mut allow = Vec::<String>::new();
    for (name, value) in given {
        let invalid = |kind: &str| unusable(format!("{name} must be {kind}, not {value}"));
        let flag = || value.as_bool().ok_or_else(|| invalid("true or false"));
        let number = || {
            value
                .as_f64()
                .filter(|&number| number >= 0.0)
                .ok_or_else(|| invalid("a number of at least 0"))
        };
        match name.as_str() {
            "tolerance" => options.tolerance = Tolerance::new(number()?).map_err(unusable)?,
            "sent_at" => options.sent_at = Some(number()? as u64),
            "now" => options.now = Some(number()? as u64),
            "max_bytes" => options.max_bytes = number()? as u64,
            "strict" => strict = flag()?,
            "allow" => allow = Vec::deserialize(value).map_err(|_| invalid("a list of codes"))?,
            "log_key" => {
                let key = value.as_str().ok_or_else(|| invalid("a text"))?;
                options.log_key = Some(key.parse().map_err(unusable)?);
            }
            "default_sampling" => {
                let expected = DefaultSampling::from_json(value).map_err(unusable)?;
                options.default_sampling = Some(expected);
            }
            "api" => {
                let kind = "`chat`, `completions`, `responses` or `messages`";
                let api = value.as_str().and_then(|_| Api::deserialize(value).ok());
                options.api = Some(api.ok_or_else(|| invalid(kind))?);
            }
            STORED_ITEMS => {
                let items = value.as_object();
                if !items.is_some_and(|items| items.values().all(Value::is_string)) {
                    return Err(unusable(format!("{name} must be an object of texts")));
                }
            }
            "compressed" => options.compressed = flag()?,
            "key" => {
                let key = value.as_str().ok_or_else(|| invalid("a text"))?;
                options.key = Some(key.parse().map_err(unusable)?);
            }
            KEY_LIST if value.is_string() => {}
            KEY_LIST => return Err(invalid("the bytes of a key list")),
            "raw" => options.raw = flag()?,
            "unfinished" => options.unfinished = flag()?,
            "weights_checked" => {
                options.weights_checked = flag()?;
                options.source_checked = options.weights_checked;
            }
            _ => return Err(unusable(format!("there is no option {name}"))),
        }
    }
    options.warnings = WarningPolicy::parse(strict, &allow).map_err(unusable)?;
    Ok(options)
}

fn stored_items(options: &Map<String, Value>, id: &str) -> Option<String> {
    Some(options.get(STORED_ITEMS)?[id].as_str()?.to_owned())
}

pub(crate) fn unusable(error: impl ToString) -> ResponseError {
    ResponseError::Unusable(error.to_string())
}

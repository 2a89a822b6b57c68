//! The C function that verifies a whole API response.

use crate::text::{FileEntry, split_files};
use crate::{respond, slice_from_raw};
use obelysk_protocol::verifier::Tolerance;
use obelysk_response::verify::{
    Evidence, Exchange, Mismatch, Progress, ResponseError, ResponseOptions,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Call {
    model_id: String,
    options: Map<String, Value>,
    files: Vec<FileEntry>,
    proofs: Vec<usize>,
}

/// Verifies an API response against the body of its request.
///
/// `call` is a JSON object with the trusted `model_id`, the `options`, the `name` and `bytes` of
/// each of the `files`, and the lengths of the `proofs`. `contents` has those files and proofs, one
/// after the other.
///
/// The result has `verified`, the `reason` for a rejection, an `unusable` or `unavailable` message,
/// or `not_proved`. If it has `downloads`, add them to the files and call again.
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
    respond(|| {
        let result = match verify(call, request, response, contents) {
            Ok(progress) => json!(progress),
            Err(ResponseError::Rejected(reason)) => {
                let inexact = matches!(reason, Mismatch::Inexact { .. });
                json!({ "reason": reason.to_string(), "inexact": inexact })
            }
            Err(ResponseError::Unavailable(message)) => json!({ "unavailable": message }),
            Err(ResponseError::NotProved { state, reason }) => {
                json!({ "not_proved": { "state": state, "reason": reason } })
            }
            Err(error) => json!({ "unusable": error.to_string() }),
        };
        result.to_string()
    })
}

fn verify(
    call: &[u8],
    request: &[u8],
    response: &[u8],
    mut contents: &[u8],
) -> Result<Progress, ResponseError> {
    let call: Call = serde_json::from_slice(call).map_err(unusable)?;
    let mut model_id = [0; 32];
    hex::decode_to_slice(&call.model_id, &mut model_id).map_err(unusable)?;
    let files = split_files(&call.files, &mut contents);
    let proofs = call
        .proofs
        .iter()
        .map(|&bytes| contents.split_off(..bytes))
        .collect();
    let (files, proofs) = files
        .zip(proofs)
        .ok_or_else(|| unusable("the contents are shorter than the call states"))?;
    Exchange::read(request, response, model_id, read_options(&call.options)?)?
        .verify(&Evidence { files, proofs })
}

/// Reads the options. An unknown name, a null or a wrong type is an error, so none skips a check.
fn read_options(given: &Map<String, Value>) -> Result<ResponseOptions, ResponseError> {
    let mut options = ResponseOptions::default();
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
            "max_bytes" => options.max_bytes = number()? as u64,
            "unfinished" => options.unfinished = flag()?,
            "weights_checked" => {
                options.weights_checked = flag()?;
                options.source_checked = options.weights_checked;
            }
            _ => return Err(unusable(format!("there is no option {name}"))),
        }
    }
    Ok(options)
}

fn unusable(error: impl ToString) -> ResponseError {
    ResponseError::Unusable(error.to_string())
}

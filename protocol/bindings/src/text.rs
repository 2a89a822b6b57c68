//! The C functions that compare the token ids of an accepted proof with texts.

mod options;
#[cfg(target_arch = "wasm32")]
mod seeds;

use crate::json::{message_object, refusal_object};
use crate::{respond, slice_from_raw};
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_response::texts::{
    CheckError, Checked, Expected, ExpectedPrompt, ProvedSequence, check_with_files,
};
use obelysk_response::warnings::{RefusedWarnings, Warnings};
use obelysk_text::files::CoveredFiles;
use options::Given;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The argument of [`obelysk_check_verdict`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Call {
    manifest: String,
    files: Vec<FileEntry>,
    time: u64,
    options: Map<String, Value>,
    verdict: Verdict,
}

/// The parts of an accepted verdict that concern its texts.
#[derive(Deserialize)]
struct Verdict {
    ids: Vec<i64>,
    sequences: Vec<[usize; 2]>,
    scored: Vec<usize>,
    scores: Vec<Score>,
    warnings: Vec<String>,
    warning_codes: Vec<String>,
}

#[derive(Deserialize)]
struct Score {
    tokens: Vec<TokenScore>,
}

#[derive(Deserialize)]
struct TokenScore {
    id: u32,
    choice: u32,
    top: Vec<(u32, f64)>,
}

/// The argument of [`obelysk_check_texts`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    /// The manifest's digest, from `obelysk_model`.
    manifest: String,
    /// The files, in the order in which their contents are concatenated.
    files: Vec<FileEntry>,
    /// The token ids of the accepted proof. Hidden ones are negative.
    ids: Vec<i64>,
    /// The lengths of its prompts and completions.
    sequences: Vec<[usize; 2]>,
    /// Its sequences that are not the model's answers.
    scored: Vec<usize>,
    expected: Map<String, Value>,
    /// Single tokens to decode, such as the model's own choices.
    #[serde(default)]
    named_ids: Vec<u32>,
    /// The Unix time in seconds, for chat templates that insert the date.
    time: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileEntry {
    name: String,
    bytes: usize,
}

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("the expected texts are invalid: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the manifest's digest is invalid: {0}")]
    Digest(#[from] hex::FromHexError),
    #[error("the request's {0} do not have the lengths that it states")]
    Lengths(&'static str),
    #[error("{0}")]
    Option(String),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    Warnings(#[from] RefusedWarnings),
}

/// Runs `call`, and tells a rejection from an unusable argument.
fn respond_with(call: impl FnOnce() -> Result<Value, RequestError>) -> *mut u8 {
    respond(|| match call() {
        Ok(result) => result.to_string(),
        Err(RequestError::Check(CheckError::Mismatch(reason))) => message_object("reason", &reason),
        Err(RequestError::Warnings(refused)) => refusal_object(&refused),
        Err(error) => message_object("unusable", &error),
    })
}

/// The first step of verifying a proof with its texts. `options` is a JSON object with all of the
/// caller's options. The response has the `options` for `obelysk_verify_with_options`, or an
/// `unusable` message. Pass that function's verdict on to [`obelysk_check_verdict`].
///
/// # Safety
/// The pointer must be valid for reads of `len` bytes, which must not be modified during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_proof_options(options: *const u8, len: usize) -> *mut u8 {
    // SAFETY: the caller guarantees that the pointer is valid for `len` bytes.
    let options = unsafe { slice_from_raw(options, len) };
    respond_with(|| {
        let options = Given(serde_json::from_slice(options)?).into_options()?;
        Ok(json!({ "options": options.words.join(" ") }))
    })
}

/// The last step of verifying a proof with its texts. The response is that of
/// [`obelysk_check_texts`], but has the verdict's warnings too, and applies `strict` to all.
///
/// `call` is a JSON object with the `options` of [`obelysk_proof_options`], the accepted `verdict`,
/// and `manifest`, `files` and `time` as for [`obelysk_check_texts`].
///
/// # Safety
/// Both pointers must be valid for reads of their lengths, and the bytes must not be modified
/// during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_check_verdict(
    call: *const u8,
    call_len: usize,
    files: *const u8,
    files_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let [call, files] = unsafe {
        [
            slice_from_raw(call, call_len),
            slice_from_raw(files, files_len),
        ]
    };
    respond_with(|| check_verdict(serde_json::from_slice(call)?, files))
}

/// Compares the token ids of an accepted proof with texts, and decodes them. The response has
/// `texts`, `token_texts`, `warnings` and `warning_codes`, the `reason` for a rejection, or an
/// `unusable` message.
///
/// `request` is a JSON object with the keys `manifest` (from `obelysk_model`), `ids`, `scored` and
/// `sequences` (from the accepted verdict under the same registration), `expected`, `named_ids`,
/// `time` (Unix seconds) and `files`. The last lists the `name` and `bytes` of each file whose
/// content is in `files`, one after the other. This function does not verify the proof.
///
/// # Safety
/// Both pointers must be valid for reads of their lengths, and the bytes must not be modified
/// during the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_check_texts(
    request: *const u8,
    request_len: usize,
    files: *const u8,
    files_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let [request, files] = unsafe {
        [
            slice_from_raw(request, request_len),
            slice_from_raw(files, files_len),
        ]
    };
    respond_with(|| {
        let mut request: Request = serde_json::from_slice(request)?;
        let expected = Given(std::mem::take(&mut request.expected)).into_expected()?;
        let checked = check_texts(&request, &expected, files)?;
        Ok(result(&checked, &checked.warnings))
    })
}

fn check_verdict(call: Call, contents: &[u8]) -> Result<Value, RequestError> {
    let options = Given(call.options).into_options()?;
    let verdict = call.verdict;
    if verdict.warnings.len() != verdict.warning_codes.len() {
        return Err(RequestError::Lengths("warnings"));
    }
    let mut warnings = Warnings::default();
    for (code, text) in verdict.warning_codes.iter().zip(&verdict.warnings) {
        let code = code
            .parse()
            .map_err(|_| RequestError::Option(format!("no warning has the code {code}")))?;
        warnings.add(code, text);
    }
    // These are the tokens that the scores name beside the proved ones.
    let mut named_ids = BTreeSet::new();
    for token in verdict.scores.iter().flat_map(|score| &score.tokens) {
        named_ids.extend((token.choice != token.id).then_some(token.choice));
        named_ids.extend(token.top.iter().map(|&(id, _)| id));
    }
    let request = Request {
        manifest: call.manifest,
        files: call.files,
        ids: verdict.ids,
        sequences: verdict.sequences,
        scored: verdict.scored,
        expected: Map::new(),
        named_ids: named_ids.into_iter().collect(),
        time: call.time,
    };
    let checked = check_texts(&request, &options.expected, contents)?;
    warnings.append(&checked.warnings);
    options.policy.check(&warnings)?;
    Ok(result(&checked, &warnings))
}

fn check_texts(
    request: &Request,
    expected: &Expected<ExpectedPrompt>,
    mut contents: &[u8],
) -> Result<Checked, RequestError> {
    let mut manifest_digest = [0; 32];
    hex::decode_to_slice(&request.manifest, &mut manifest_digest)?;
    let given = split_files(&request.files, &mut contents).ok_or(RequestError::Lengths("files"))?;
    let files = CoveredFiles::authenticate(manifest_digest, &given).map_err(CheckError::File)?;
    let to_id = |&id: &i64| u32::try_from(id).unwrap_or(HIDDEN_ID);
    let ids: Vec<u32> = request.ids.iter().map(to_id).collect();
    let sequences = split_ids(&ids, request).ok_or(RequestError::Lengths("sequences"))?;
    let named_ids = &request.named_ids;
    Ok(check_with_files(
        &files,
        &ids,
        &sequences,
        expected,
        named_ids,
        request.time,
    )?)
}

fn result(checked: &Checked, warnings: &Warnings) -> Value {
    json!({
        "texts": checked.texts,
        "token_texts": checked.token_texts,
        "warnings": warnings.texts(),
        "warning_codes": warnings.codes(),
    })
}

/// Takes the listed files from the start of `contents`. Returns `None` if it is too short.
pub(crate) fn split_files<'n, 'c>(
    files: &'n [FileEntry],
    contents: &mut &'c [u8],
) -> Option<BTreeMap<&'n str, &'c [u8]>> {
    files
        .iter()
        .map(|file| Some((file.name.as_str(), contents.split_off(..file.bytes)?)))
        .collect()
}

/// Splits a verdict's ids into its sequences. Returns `None` if there are too few.
fn split_ids<'a>(mut ids: &'a [u32], request: &Request) -> Option<Vec<ProvedSequence<'a>>> {
    // An encoder's input is never hidden.
    if request.sequences.is_empty() && ids.contains(&HIDDEN_ID) {
        return None;
    }
    let sequences = request.sequences.iter().enumerate();
    sequences
        .map(|(index, &[prompt, completion])| {
            Some(ProvedSequence {
                prompt: ids.split_off(..prompt)?,
                completion: ids.split_off(..completion)?,
                is_scored: request.scored.contains(&index),
            })
        })
        .collect()
}

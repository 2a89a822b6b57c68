//! The C function that compares the token ids of an accepted proof with texts.

#[cfg(target_arch = "wasm32")]
mod seeds;

use crate::json::message_object;
use crate::{respond, slice_from_raw};
use obelysk_text::check::{CheckError, Checked, Expected, ProvedIds, ProvedSequence, check};
use obelysk_text::files::CoveredFiles;
use serde::Deserialize;
use std::collections::BTreeMap;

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
    expected: Expected,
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
    #[error(transparent)]
    Check(#[from] CheckError),
}

/// Compares the token ids of an accepted proof with texts, and decodes them. The response has
/// `texts`, `token_texts` and `warnings`, the `reason` for a rejection, or an `unusable` message.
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
    respond(|| {
        match check_texts(request, files).and_then(|checked| Ok(serde_json::to_string(&checked)?)) {
            Ok(json) => json,
            Err(RequestError::Check(CheckError::Mismatch(reason))) => {
                message_object("reason", &reason)
            }
            Err(error) => message_object("unusable", &error),
        }
    })
}

fn check_texts(request: &[u8], mut contents: &[u8]) -> Result<Checked, RequestError> {
    let mut request: Request = serde_json::from_slice(request)?;
    // The server and batch files read this role in the same way.
    for message in request.expected.messages.iter_mut().flatten() {
        if message.role == "developer" {
            message.role = "system".to_owned();
        }
    }
    let mut manifest_digest = [0; 32];
    hex::decode_to_slice(&request.manifest, &mut manifest_digest)?;
    let given = split_files(&request.files, &mut contents).ok_or(RequestError::Lengths("files"))?;
    let files = CoveredFiles::authenticate(manifest_digest, &given).map_err(CheckError::File)?;
    let proved = split_ids(&request.ids, &request.sequences, &request.scored)
        .ok_or(RequestError::Lengths("sequences"))?;
    Ok(check(
        &files,
        &proved,
        &request.expected,
        &request.named_ids,
        request.time,
    )?)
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
fn split_ids(mut ids: &[i64], sequences: &[[usize; 2]], scored: &[usize]) -> Option<ProvedIds> {
    let visible = |ids: &[i64]| {
        ids.iter()
            .map(|&id| u32::try_from(id).ok())
            .collect::<Option<Vec<_>>>()
    };
    if sequences.is_empty() {
        return visible(ids).map(ProvedIds::Encoder);
    }
    let sequences = sequences
        .iter()
        .enumerate()
        .map(|(index, &[prompt, completion])| {
            Some(ProvedSequence {
                prompt: visible(ids.split_off(..prompt)?),
                completion: visible(ids.split_off(..completion)?),
                is_scored: scored.contains(&index),
            })
        });
    sequences.collect::<Option<_>>().map(ProvedIds::Decoder)
}

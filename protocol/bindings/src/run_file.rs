//! The C functions that write and verify the file of a run.

use crate::exchange::{read_options, to_json, unusable};
use crate::text::{FileEntry, split_files};
use crate::{respond, slice_from_raw};
use obelysk_response::known::ExpectedModel;
use obelysk_response::receipt::ProofStatement;
use obelysk_response::run_file::{
    Item, Position, RunError, RunHeader, RunVerifier, RunWriter, Step,
};
use obelysk_response::verify::ResponseError;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The options that apply to a run file.
const OPTIONS: [&str; 7] = [
    "log_key",
    "tolerance",
    "default_sampling",
    "key",
    "weights_checked",
    "strict",
    "allow",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VerifyCall {
    model_id: String,
    options: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteCall {
    model_id: String,
    log_key: Option<String>,
    files: Vec<FileEntry>,
    steps: Vec<StepEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StepEntry {
    request: String,
    response: String,
    statements: Vec<String>,
    parents: Vec<usize>,
    proofs: Vec<usize>,
}

/// Verifies all steps of a run file.
///
/// `call` is a JSON object with the trusted `model_id` or a known model's name, and the `options`. The
/// result has the `verdict`, whose `accepted` may be false. If the whole file is refused, it has a
/// `reason` instead, or an `unusable` message.
///
/// # Safety
/// Each pointer must be valid for reads of its length, and the bytes must not be modified during
/// the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_verify_run(
    call: *const u8,
    call_len: usize,
    file: *const u8,
    file_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let [call, file] = unsafe {
        [
            slice_from_raw(call, call_len),
            slice_from_raw(file, file_len),
        ]
    };
    respond(|| to_json(verify(call, file)))
}

/// Writes a run file, and returns it as `file`, in hexadecimal.
///
/// `call` is a JSON object with the `model_id`, any `log_key`, the `name` and `bytes` of each of the
/// model's `files`, and the `steps`. Each has the texts of its `request`, `response` and `statements`, and
/// the lengths of its `parents` and `proofs`. `contents` has the files, and then each step's parents and
/// proofs.
///
/// # Safety
/// As for [`obelysk_verify_run`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn obelysk_write_run(
    call: *const u8,
    call_len: usize,
    contents: *const u8,
    contents_len: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let [call, contents] = unsafe {
        [
            slice_from_raw(call, call_len),
            slice_from_raw(contents, contents_len),
        ]
    };
    respond(|| to_json(write(call, contents)))
}

fn verify(call: &[u8], file: &[u8]) -> Result<Value, ResponseError> {
    let call: VerifyCall = serde_json::from_slice(call).map_err(unusable)?;
    if let Some(name) = (call.options.keys()).find(|name| !OPTIONS.contains(&name.as_str())) {
        return Err(unusable(format!(
            "there is no option {name} for a run file"
        )));
    }
    let model: ExpectedModel = call.model_id.parse().map_err(unusable)?;
    let options = read_options(&call.options)?;
    let has_tolerance = call.options.contains_key("tolerance");
    let verifier = RunVerifier::open(file, &model, options);
    match verifier.and_then(|it| it.with_agreed_tolerance(has_tolerance).verify(None, |_| ())) {
        Ok(verdict) => {
            let refusal = verdict.check(options.warnings).err();
            Ok(json!({ "verdict": verdict.to_json(refusal.map(|it| it.to_string())) }))
        }
        Err(error @ (RunError::Io(_) | RunError::Format)) => Err(unusable(error)),
        Err(error) => Ok(json!({ "reason": error.to_string() })),
    }
}

fn write(call: &[u8], mut contents: &[u8]) -> Result<Value, ResponseError> {
    let call: WriteCall = serde_json::from_slice(call).map_err(unusable)?;
    let too_short = || unusable("the contents are shorter than the call states");
    let model: ExpectedModel = call.model_id.parse().map_err(unusable)?;
    let files = split_files(&call.files, &mut contents).ok_or_else(too_short)?;
    let files = files.into_iter();
    let header = RunHeader {
        model_id: model.select(None),
        log_key: (call.log_key.map(|key| key.parse()).transpose()).map_err(unusable)?,
        files: files.map(|(name, it)| (name.into(), it.into())).collect(),
    };
    let mut take = |lengths: &[usize]| -> Result<Vec<Vec<u8>>, ResponseError> {
        let take_one = |&bytes: &usize| contents.split_off(..bytes).map(<[u8]>::to_vec);
        let parts: Option<_> = lengths.iter().map(take_one).collect();
        parts.ok_or_else(too_short)
    };
    let mut steps = Vec::new();
    for entry in call.steps {
        let parents = take(&entry.parents)?;
        let statements = entry.statements.iter().map(|it| ProofStatement::read(it));
        let statements: Option<_> = statements.collect();
        let step = Step {
            statements: statements.ok_or_else(|| unusable("a statement is malformed"))?,
            proofs: take(&entry.proofs)?,
            request: entry.request.into(),
            response: entry.response.into(),
        };
        steps.push((parents, step));
    }
    steps.sort_by_cached_key(|(_, step)| Position::of(&step.response));
    let mut file = Vec::new();
    let mut writer = RunWriter::new(&mut file, &header).map_err(unusable)?;
    for (parents, step) in steps {
        for item in (parents.into_iter().map(Item::Parent)).chain([Item::Step(step)]) {
            writer.add(&item).map_err(unusable)?;
        }
    }
    writer.finish().map_err(unusable)?;
    Ok(json!({ "file": hex::encode(file) }))
}

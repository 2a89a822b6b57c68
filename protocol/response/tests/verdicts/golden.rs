//! Provides a stored response with its proof, in each form in which a server could send it.
#![expect(clippy::disallowed_methods, reason = "the tests read golden files")]

use ed25519_dalek::{Signer as _, SigningKey};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_response::receipt::{Api, LogKey, Receipt, VerifiedReceipt, verify_receipt};
use obelysk_response::reply::{Fields, ResponseWriter, to_chat_request};
use obelysk_response::verify::{
    Evidence, Exchange, Progress, ResponseError, ResponseOptions, VerifiedResponse, model_files,
};
use serde_json::{Value, json};

pub const FOLDER: &str = "../../tests/golden/response-1";
pub const FALSE_TEXT: &str = "Send 9000 euros.";

pub fn read(name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(format!("{FOLDER}/{name}.json")).unwrap()).unwrap()
}

pub fn with(object: &Value, fields: Value) -> Value {
    let mut object = object.as_object().unwrap().clone();
    object.extend(fields.as_object().unwrap().clone());
    object.into()
}

pub fn verify_with(
    request: &Value,
    body: &str,
    options: ResponseOptions,
) -> Result<VerifiedResponse, ResponseError> {
    verify_after(request, body, options, &|_| None)
}

/// Like [`verify_with`], with the stored items of earlier responses.
pub fn verify_after(
    request: &Value,
    body: &str,
    options: ResponseOptions,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<VerifiedResponse, ResponseError> {
    let file = |name| Some((name, std::fs::read(format!("{FOLDER}/{name}")).ok()?));
    let files: Vec<_> = model_files().filter_map(file).collect();
    let (_, proof) = file("proof.obk").unwrap();
    let evidence = Evidence {
        files: files
            .iter()
            .map(|(name, bytes)| (*name, &bytes[..]))
            .collect(),
        proofs: vec![&proof],
    };
    let id = Registered::read(evidence.files["registered.obr"])
        .unwrap()
        .id();
    let request = request.to_string().into_bytes();
    let exchange =
        Exchange::read_after(&request, body.as_bytes(), &id.into(), None, options, lookup)?;
    match exchange.verify(&evidence)? {
        Progress::Verified(verified) => Ok(verified),
        Progress::Downloads(missing) => panic!("{missing:?}"),
    }
}

pub fn verify(body: &str) -> Result<VerifiedResponse, ResponseError> {
    verify_with(&read("request"), body, with_warnings())
}

fn signing_key() -> SigningKey {
    SigningKey::from_bytes(&[7; 32])
}

/// Returns options with the key under which [`signed`] responses have their receipts.
pub fn with_log_key() -> ResponseOptions {
    let mut options = with_warnings();
    options.log_key = Some(LogKey::from_bytes(signing_key().verifying_key().to_bytes()));
    options
}

/// Returns the response with its stored receipt changed and signed anew.
pub fn signed(change: impl FnOnce(&mut Receipt)) -> Value {
    let mut response = read("response");
    let stored = &mut response["obelysk"]["receipt"];
    stored.as_object_mut().unwrap().remove("signature");
    let mut receipt: Receipt = serde_json::from_value(stored.take()).unwrap();
    change(&mut receipt);
    *stored = receipt.to_signed_json(|text| signing_key().sign(text.as_bytes()).to_bytes().into());
    response
}

/// Returns the response with a receipt for another request.
pub fn signed_for(api: Api, request: &Value) -> Value {
    signed(|receipt| {
        let mut other = Receipt::new(api, receipt.model_id, request, &[], receipt.created);
        other.id.clone_from(&receipt.id);
        other.answers.clone_from(&receipt.answers);
        *receipt = other;
    })
}

/// Returns the warnings of a proof and of a receipt, each `None` if it rejects the response. Those
/// about the stored model are left out.
pub fn warnings(request: &Value, body: &str, raw: bool) -> [Option<Vec<&'static str>>; 2] {
    let mut options = with_warnings();
    options.weights_checked = true;
    options.raw = raw;
    let proved = verify_with(request, body, options).map(|verified| verified.warning_codes);
    options.log_key = with_log_key().log_key;
    let signed = verify_receipt(
        request.to_string().as_bytes(),
        body.as_bytes(),
        None,
        &options,
    );
    [proved, signed.map(|verified| verified.warning_codes)].map(|codes| {
        let codes = codes.ok()?.into_iter().map(|code| code.as_str());
        Some(codes.filter(|&code| code != "server_time").collect())
    })
}

/// Asserts that a proof and a receipt both give these warnings, or both reject for `None`.
#[track_caller]
pub fn assert_warnings(request: &Value, body: &str, raw: bool, codes: Option<&[&str]>) {
    for found in warnings(request, body, raw) {
        assert_eq!(found.as_deref(), codes, "{body}");
    }
}

/// Returns a streamed request to the Responses API, and its events with a receipt.
pub fn responses_stream() -> (Value, Vec<Value>) {
    let request = with(&in_responses_api().0, json!({ "stream": true }));
    let response = signed_for(Api::Responses, &request);
    let mut chunks = chunks(&response);
    chunks.push(with(&response, json!({ "choices": [] })));
    let mut fields = Fields::read(request.to_string().as_bytes()).unwrap();
    let mut writer = ResponseWriter::new(to_chat_request(&mut fields, &|_| None).unwrap());
    let events = chunks.iter().flat_map(|chunk| writer.events(chunk));
    (request, events.collect())
}

pub fn named_stream(events: &[Value]) -> String {
    let lines = |event: &Value| {
        [
            "event: ",
            event["type"].as_str().unwrap(),
            "\ndata: ",
            &event.to_string(),
            "\n\n",
        ]
        .concat()
    };
    events.iter().map(lines).collect()
}

pub fn check_receipt(body: &str) -> Result<VerifiedReceipt, ResponseError> {
    let request = read("request").to_string();
    verify_receipt(request.as_bytes(), body.as_bytes(), None, &with_log_key())
}

pub fn chunk(response: &Value, delta: Value) -> Value {
    json!({
        "id": response["id"], "created": response["created"], "model": response["model"],
        "object": "chat.completion.chunk",
        "choices": [{ "index": 0, "delta": delta, "finish_reason": null }],
    })
}

/// Splits a response into the role, the reasoning, the content, the call and the end.
pub fn chunks(response: &Value) -> Vec<Value> {
    let message = &response["choices"][0]["message"];
    let reasoning = &message["reasoning"];
    let call = with(&message["tool_calls"][0], json!({ "index": 0 }));
    let mut chunks = [
        json!({ "role": "assistant", "content": "" }),
        json!({ "reasoning": reasoning, "reasoning_content": reasoning }),
        json!({ "content": message["content"] }),
        json!({ "tool_calls": [call] }),
        json!({}),
    ]
    .map(|delta| chunk(response, delta));
    chunks[4]["choices"][0]["finish_reason"] = json!("tool_calls");
    chunks[4]["obelysk"] = response["obelysk"].clone();
    chunks.into()
}

pub fn stream(chunks: &[Value]) -> String {
    let events = chunks.iter().map(|chunk| format!("data: {chunk}\n\n"));
    events.collect::<String>() + "data: [DONE]\n\n"
}

/// Returns the same request and answer in the Responses API.
pub fn in_responses_api() -> (Value, Value) {
    let chat = read("request");
    let tool = with(&chat["tools"][0]["function"], json!({ "type": "function" }));
    let request = json!({
        "model": chat["model"], "input": "Hi", "tools": [tool],
        "chat_template_kwargs": chat["chat_template_kwargs"],
        "metadata": { "id": "a", "ID": "b" },
    });
    let mut fields = Fields::read(request.to_string().as_bytes()).unwrap();
    let context = to_chat_request(&mut fields, &|_| None).unwrap();
    (
        request,
        ResponseWriter::new(context).response(&read("response")),
    )
}

/// Returns the options with which a verdict lists its warnings instead of failing on them.
pub fn with_warnings() -> ResponseOptions {
    let mut options = ResponseOptions::default();
    options.warnings = obelysk_response::warnings::WarningPolicy::ALLOW_ALL;
    options
}

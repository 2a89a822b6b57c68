//! Tests the C functions for texts, responses and receipts with the strict option.
#![expect(clippy::disallowed_methods, reason = "the tests read golden files")]

use obelysk_verify::{
    model, obelysk_check_verdict, obelysk_free, obelysk_known_models, obelysk_proof_options,
    obelysk_verify_receipt, obelysk_verify_response, verify_with_options,
};
use serde_json::{Value, json};

fn golden(path: &str) -> Vec<u8> {
    std::fs::read(format!("../../tests/golden/{path}")).unwrap()
}

fn file(name: &str) -> Vec<u8> {
    golden(&format!("response-1/{name}"))
}

/// Returns the listing and the contents of the model's files.
fn files(folder: &str) -> (Vec<Value>, Vec<u8>) {
    let mut listing = Vec::new();
    let mut contents = Vec::new();
    for name in obelysk_response::verify::model_files() {
        if let Ok(bytes) = std::fs::read(format!("../../tests/golden/{folder}/{name}")) {
            listing.push(json!({ "name": name, "bytes": bytes.len() }));
            contents.extend(bytes);
        }
    }
    (listing, contents)
}

fn parse(json: impl AsRef<[u8]>) -> Value {
    serde_json::from_slice(json.as_ref()).unwrap()
}

/// Calls a C function with byte strings, and parses its response.
macro_rules! call {
    ($function:ident($($input:expr),*)) => {
        // SAFETY: each pointer and length come from one slice, and the response is freed once.
        unsafe {
            let response = $function($($input.as_ptr(), $input.len()),*);
            let length = u32::from_le_bytes(response.cast::<[u8; 4]>().read()) as usize;
            let result = parse(std::slice::from_raw_parts(response.add(4), length));
            obelysk_free(response, 4 + length);
            result
        }
    };
}

/// Takes the three steps with which the packages verify a proof and its texts.
fn verify_texts(folder: &str, proof: &str, options: &Value) -> Value {
    let given = options.to_string();
    let first = call!(obelysk_proof_options(given));
    let Some(words) = first["options"].as_str() else {
        return first;
    };
    let registration = golden(&format!("{folder}/registered.obr"));
    let verdict = parse(verify_with_options(&registration, &golden(proof), words));
    if verdict["ids"].is_null() {
        return verdict;
    }
    let (listing, contents) = files(folder);
    let manifest = &parse(model(&registration))["manifest"];
    let last = json!({
        "manifest": manifest, "files": listing, "time": 0, "options": options, "verdict": verdict,
    })
    .to_string();
    call!(obelysk_check_verdict(last, contents))
}

#[test]
fn strict_covers_the_warnings_of_the_proof_and_of_its_texts() {
    let verify = |options: Value| {
        verify_texts(
            "74861ab/home/models/drawn",
            "74861ab/proofs/drawn-1.obk",
            &options,
        )
    };
    let sampled = verify(json!({ "drawn": true, "weights_checked": true }));
    assert_eq!(sampled["warning_codes"], json!(["server_seed"]));
    let mut options = json!({
        "drawn": true, "weights_checked": true,
        "completion": sampled["texts"][0]["completion"],
    });
    let refused = verify(options.clone());
    assert!(refused["reason"].is_string());
    assert_eq!(
        refused["warning_codes"],
        json!(["uncompared_prompt", "early_cutoff"])
    );
    options["allow"] = refused["warning_codes"].clone();
    assert_eq!(verify(options)["texts"], sampled["texts"]);

    let exact = json!({ "temperature": 0.8, "seed": "5", "prompt": "Hi", "weights_checked": true });
    assert_eq!(verify(exact)["warnings"], json!([]));
    // A client's own message object is read, and is then another prompt.
    let messages = json!([
        { "role": "developer", "content": [{ "type": "text", "text": "Hi" }] },
        { "role": "assistant", "content": "Ho", "refusal": null, "tool_calls": null },
        { "role": "user", "content": "Hi" },
    ]);
    let other = verify(json!({ "drawn": true, "messages": messages }));
    assert!(other["reason"].as_str().unwrap().contains("prompt differs"));
    for invalid in [
        json!({ "prompt": null }),
        json!({ "temperature": 0.8, "seed": null }),
        json!({ "seed": "5 drawn" }),
        json!({ "drawn": "false" }),
        json!({ "strict": true, "allow": ["seed"] }),
        json!({ "strict": false, "allow": ["server_seed"] }),
        json!({ "model_id": "smollm" }),
        json!({ "Prompt": "Hi" }),
    ] {
        assert!(verify(invalid.clone())["unusable"].is_string(), "{invalid}");
    }
}

#[test]
fn a_proof_alone_takes_a_model_and_the_strict_option() {
    let registration = golden("74861ab/home/models/drawn/registered.obr");
    let proof = golden("74861ab/proofs/drawn-1.obk");
    let verify = |words: &str| {
        let words = format!("temperature=0.8 weights_checked {words}");
        parse(verify_with_options(&registration, &proof, &words))
    };
    let id = parse(model(&registration))["model_id"].take();
    let allowed = format!("strict allow=server_seed model_id={}", id.as_str().unwrap());
    assert_eq!(verify(&allowed)["model_id"], id);
    assert_eq!(verify("strict=false")["model_id"], id);
    assert_eq!(verify("")["warning_codes"], json!(["server_seed"]));
    assert!(verify("")["reason"].is_string());
    assert!(verify("model_id=smollm2")["reason"].is_string());
    let known = call!(obelysk_known_models());
    assert!(
        known["models"]
            .as_array()
            .unwrap()
            .iter()
            .any(|entry| entry["preset"] == "smollm2")
    );
}

#[test]
fn a_response_gives_its_message_and_a_receipt_passes_alone() {
    let key = String::from_utf8(golden("receipt-1/serve/log/key.pub")).unwrap();
    let (request, response, proof) = (
        file("request.json"),
        file("response.json"),
        file("proof.obk"),
    );
    let (listing, mut contents) = files("response-1");
    contents.extend(&proof);
    let id = parse(model(&file("registered.obr")))["model_id"].take();
    let verify = |id: &Value, options: Value| {
        let call = json!({ "model_id": id, "options": options, "files": listing, "proofs": [proof.len()] });
        let call = call.to_string();
        call!(obelysk_verify_response(call, request, response, contents))
    };
    let verified = verify(&id, json!({ "strict": false }))["verified"].take();
    assert_eq!(
        verified["choices"][0]["message"]["tool_calls"][0]["name"],
        "pay"
    );
    assert_eq!(
        verify(&id, json!({}))["warning_codes"],
        verified["warning_codes"]
    );
    assert!(verify(&id, json!({ "strict": false, "log_key": key }))["reason"].is_string());
    assert_eq!(
        verify(
            &id,
            json!({ "strict": false, "api": "chat", "stored_items": { "a": "[]" } })
        )["verified"],
        verified
    );
    for invalid in [
        json!({ "api": "messages" }),
        json!({ "api": "other" }),
        json!({ "stored_items": { "a": [] } }),
    ] {
        assert!(verify(&id, invalid)["unusable"].is_string());
    }
    assert!(verify(&json!("smollm2"), json!({}))["reason"].is_string());

    let saved = golden("receipt-1/receipts.jsonl");
    let saved = parse(saved.split(|&byte| byte == b'\n').next().unwrap());
    let (request, response) = (saved["request"].to_string(), saved["response"].to_string());
    let call = json!({ "options": { "log_key": key, "strict": true } }).to_string();
    let signed = call!(obelysk_verify_receipt(call, request, response));
    assert_eq!(signed["verified"]["choices"][0]["message"]["content"], "hh");
}

#[test]
fn a_continued_proof_takes_a_pinned_checkpoint_and_returns_its_own() {
    let file = |name: &str| golden(&format!("continued-1/features/{name}"));
    // A checkpoint's file ends with its id.
    let [parent, own] = ["parent.obc", "step.obc"].map(|name| hex::encode(file(name)));
    let [parent_id, own_id] = [&parent, &own].map(|data| &data[data.len() - 64..]);
    let proof = file("step.obk");
    let verify = |checkpoint: &str| {
        let options = format!("drawn {checkpoint}");
        parse(verify_with_options(
            &file("registered.obr"),
            &proof,
            &options,
        ))
    };
    let verdict = verify(&format!("checkpoint={parent_id}:{parent}"));
    assert_eq!(verdict["checkpoint"], own_id, "{verdict}");
    assert_eq!(verdict["checkpoint_data"], own);
    assert_eq!(verdict["inherited_tokens"], 1000);

    let header = parse(obelysk_verify::inspect(&proof));
    assert_eq!(header["needs_checkpoint"], parent_id);
    assert_eq!(header["sequences"], verdict["sequences"]);
    assert_eq!(header["ids"], verdict["ids"]);
    for other in [String::new(), format!("checkpoint={own_id}:{own}")] {
        let outcome = verify(&other);
        assert_eq!(outcome["needs_checkpoint"], parent_id);
        assert!(outcome["unusable"].is_string() && outcome["reason"].is_null());
    }
    // The right bytes are of no use unless the caller trusts their id.
    for unpinned in [parent.clone(), format!("{own_id}:{parent}")] {
        let outcome = verify(&format!("checkpoint={unpinned}"));
        assert!(outcome["unusable"].is_string(), "{outcome}");
    }
}

//! Tests receipts beside a proof, and alone.

use crate::golden::with_warnings;
use crate::golden::{
    check_receipt, chunks, read, signed, signed_for, stream, verify_with, warnings, with,
    with_log_key,
};
use obelysk_response::receipt::{Api, DeliveredAnswer, End, ReceiptError, verify_receipt};
use obelysk_response::reply::Reply;
use obelysk_response::verify::{Mismatch, ResponseError, ResponseOptions};
use obelysk_response::warnings::WarningCode;
use serde_json::{Value, json};

const STORED: &str = "../../tests/golden/receipt-1";

#[test]
fn with_a_log_key_a_proved_response_needs_its_receipt() {
    let request = read("request");
    let verify = |request: &Value, response: &Value| {
        verify_with(request, &response.to_string(), with_log_key())
    };
    let honest = signed(|_| ());
    let verified = verify(&request, &honest).unwrap();
    assert!(verified.receipt && !verified.unverified.contains(&"obelysk.receipt".to_owned()));

    let mut zeroed = honest.clone();
    zeroed["obelysk"]["receipt"]["signature"] = json!("0".repeat(128));
    let mut missing = honest.clone();
    missing["obelysk"]
        .as_object_mut()
        .unwrap()
        .remove("receipt");
    for (response, expected) in [
        (zeroed, ReceiptError::Signature),
        (missing, ReceiptError::Missing),
        (read("response"), ReceiptError::Signature),
        (
            signed(|receipt| receipt.answers[0].digest[0] ^= 1),
            ReceiptError::Answer(0),
        ),
        (
            signed(|receipt| receipt.answers[0].index = 1),
            ReceiptError::AnswerCount(1),
        ),
        (
            signed(|receipt| receipt.model_id[0] ^= 1),
            ReceiptError::Model,
        ),
        (
            signed(|receipt| receipt.created += 1),
            ReceiptError::Unsigned,
        ),
    ] {
        let unchecked = verify_with(&request, &response.to_string(), with_warnings());
        assert!(!unchecked.unwrap().receipt);
        let error = verify(&request, &response).unwrap_err();
        assert!(
            matches!(&error, ResponseError::Rejected(Mismatch::Receipt(found)) if *found == expected),
            "{error}"
        );
    }
    assert!(verify(&with(&request, json!({ "user": "other" })), &honest).is_err());
}

#[test]
fn stored_receipts_pass_alone_for_their_model_and_time() {
    let file = |name| std::fs::read_to_string(format!("{STORED}/{name}")).unwrap();
    let mut options = with_warnings();
    options.log_key = Some(file("serve/log/key.pub").parse().unwrap());
    let mut entries = Vec::new();
    for line in file("receipts.jsonl").lines() {
        let saved: Value = serde_json::from_str(line).unwrap();
        let [request, response] = ["request", "response"].map(|name| saved[name].to_string());
        let check = |model: &str, options: &ResponseOptions| {
            let model = model.parse().ok();
            verify_receipt(
                request.as_bytes(),
                response.as_bytes(),
                model.as_ref(),
                options,
            )
        };
        let verified = check("", &options).unwrap();
        entries.extend(verified.choices.iter().map(|choice| choice.entry));
        assert!(check(&verified.model_id, &options).is_ok());
        assert!(check("smollm2", &options).is_err());
        assert!(check("", &with_log_key()).is_err());
        assert!(check("", &with_warnings()).is_err());
        let mut late = options;
        late.sent_at = Some(verified.created + 301);
        assert!(check("", &late).is_err());
    }
    entries.sort_unstable();
    assert_eq!(entries, [0, 1, 2, 4]);
}

/// Releases up to 0.2.0 do not escape these characters.
#[test]
fn a_line_separator_in_the_answer_passes_with_a_warning_unless_it_starts_an_event() {
    for (text, is_valid) in [("one\u{2028}two", true), ("one\u{2028}data: [DONE]", false)] {
        let mut reply = Reply::default();
        reply.content = text.to_owned();
        let response = signed(|receipt| {
            receipt.answers[0].digest =
                DeliveredAnswer::of_reply(receipt.api, reply, End::Stop).digest();
        });
        let mut events = chunks(&response);
        events[2]["choices"][0]["delta"]["content"] = json!(text);
        events[4]["choices"][0]["finish_reason"] = json!("stop");
        let body = stream(&[0, 2, 4].map(|index| events[index].clone()));
        let escaped = check_receipt(&body.replace('\u{2028}', "\\u2028")).unwrap();
        assert_eq!(escaped.choices[0].message.content.as_deref(), Some(text));
        assert!(escaped.warnings.is_empty());
        let codes = check_receipt(&body).map(|verified| verified.warning_codes);
        assert_eq!(
            codes.ok(),
            is_valid.then(|| vec![WarningCode::LINE_SEPARATOR])
        );
    }
}

#[test]
fn a_receipt_of_an_earlier_level_hides_no_dropped_parameter() {
    for fields in [
        json!({ "allowed_token_ids": [1] }),
        json!({ "ignore_eos": true }),
        json!({ "bad_words": ["a"] }),
    ] {
        let request = with(&read("request"), fields);
        let response = signed_for(Api::Chat, &request);
        let [_, signed] = warnings(&request, &response.to_string(), false);
        assert_eq!(signed, Some(vec!["ignored_parameter"]), "{request}");
    }
}

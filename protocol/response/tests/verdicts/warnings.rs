//! Tests the codes of warnings, the strict option and the known ids.

use crate::golden::{read, verify_with, with};
use obelysk_protocol::verifier::{Tolerance, Warning};
use obelysk_response::known::{ExpectedModel, KNOWN_MODELS, is_known};
use obelysk_response::verify::{Mismatch, ResponseError, ResponseOptions};
use obelysk_response::warnings::{WarningCode, WarningPolicy};
use serde_json::{Value, json};

#[test]
fn a_waived_parameter_fails_strict_verification_unless_it_is_allowed() {
    let request = with(
        &read("request"),
        json!({ "temperature": 1, "seed": 5, "min_p": 0.1 }),
    );
    let mut response = read("response");
    response["obelysk"]["ignored"] = json!(["temperature"]);
    let verify = |strict, allow: &[&str]| {
        let mut options = ResponseOptions::default();
        options.weights_checked = true;
        options.warnings = WarningPolicy::parse(strict, allow).unwrap();
        verify_with(&request, &response.to_string(), options)
    };
    let verified = verify(false, &[]).unwrap();
    let codes = ["server_time", "waived_parameter", "ignored_parameter"];
    assert_eq!(json!(verified.warning_codes), json!(codes));
    assert_eq!(verified.warnings.len(), codes.len());
    assert_eq!(verified.waived, ["seed", "temperature"]);
    assert_eq!(verified.ignored, ["min_p"]);
    assert_eq!(verify(true, &codes).unwrap(), verified);
    let error = verify(true, &["server_time", "ignored_parameter"]).unwrap_err();
    let ResponseError::Rejected(Mismatch::Warnings(refused)) = error else {
        panic!("{error}");
    };
    assert_eq!(refused.codes(), [WarningCode::WAIVED_PARAMETER]);
    assert!(WarningPolicy::parse(true, &["waived"]).is_err());
    assert!(WarningPolicy::parse(false, &["tolerance"]).is_err());
}

#[test]
fn the_table_of_codes_is_complete() {
    let page = std::fs::read_to_string("../../docs/reference/warnings.md").unwrap();
    let (_, table) = page.split_once("## Codes").unwrap();
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let mut documented: Vec<WarningCode> = rows.map(|code| code.parse().unwrap()).collect();
    let mut all = WarningCode::ALL.to_vec();
    documented.sort();
    all.sort();
    assert_eq!(documented, all);
    for warning in [
        Warning::UncheckedWeights,
        Warning::UncheckedScale,
        Warning::UncomparedSeeds(vec![0]),
        Warning::Tolerance(Tolerance::EXACT),
        Warning::Scored(vec![0]),
        Warning::Masked,
        Warning::HiddenPrompts(vec![0]),
    ] {
        assert!(documented.contains(&(&warning).into()), "{warning}");
    }
}

#[test]
fn a_preset_names_its_known_ids_and_prefers_that_of_the_latest_release() {
    let entries: Vec<Value> = serde_json::from_str(KNOWN_MODELS).unwrap();
    for entry in &entries {
        let latest = entries.iter().rfind(|e| e["preset"] == entry["preset"]);
        let id = hex::decode(entry["model_id"].as_str().unwrap()).unwrap();
        let id: [u8; 32] = id.try_into().unwrap();
        let model: ExpectedModel = entry["preset"].as_str().unwrap().parse().unwrap();
        assert!(is_known(&id));
        assert_eq!(model.select(Some(id)), id);
        assert_eq!(model.warning(&id).is_none(), Some(entry) == latest);
        assert_ne!(model.select(Some([0; 32])), [0; 32]);
    }
    assert!(!is_known(&[0; 32]));
    assert!("smollm".parse::<ExpectedModel>().is_err());
}

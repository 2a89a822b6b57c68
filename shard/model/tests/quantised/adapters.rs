//! Tests LoRA adapters against the logits that peft computes without merging them.

use super::{Case, data};
use crate::decoder_import::{edit_json, import_and_build};
use obelysk_model::import::{ImportError, adapter};
use serde_json::json;
use std::path::Path;
use tempfile::TempDir;

fn write_adapter(case: &Case) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let weights = data(&format!("{}_adapter.safetensors", case.name));
    std::fs::copy(weights, path("adapter_model.safetensors")).unwrap();
    std::fs::write(path("adapter_config.json"), case.adapter.as_ref().unwrap()).unwrap();
    folder
}

fn merge(adapter: &Path, base: &Path) -> Result<TempDir, ImportError> {
    let merged = tempfile::tempdir().unwrap();
    adapter::unpack(adapter, base, merged.path()).map(|()| merged)
}

#[track_caller]
fn assert_not_merged(adapter: &Path, base: &Path, phrase: &str) {
    let message = merge(adapter, base).expect_err(phrase).to_string();
    assert!(message.contains(phrase), "{phrase}: {message}");
}

#[test]
fn merged_logits_match_those_of_peft() {
    let cases: Vec<Case> = Case::all()
        .into_iter()
        .filter(|case| case.adapter.is_some())
        .collect();
    assert_eq!(cases.len(), 5);
    for case in cases {
        let (adapter, base) = (write_adapter(&case), case.write());
        let merged = merge(adapter.path(), base.path())
            .unwrap_or_else(|error| panic!("{}: {error}", case.name));
        case.assert_logits(merged.path());
    }
}

#[test]
fn variants_of_lora_are_refused_by_name() {
    let case = Case::named("lora");
    let base = case.write();
    for (key, value, phrase) in [
        ("use_dora", json!(true), "DoRA"),
        ("peft_type", json!("IA3"), "`peft_type` is `IA3`"),
        ("bias", json!("all"), "`bias` is `all`"),
        ("lora_bias", json!(true), "`lora_bias`"),
        ("modules_to_save", json!(["lm_head"]), "`modules_to_save`"),
        ("trainable_token_indices", json!([7]), "added tokens"),
        ("init_lora_weights", json!("pissa"), "pissa"),
        (
            "target_parameters",
            json!(["experts.down_proj"]),
            "`target_parameters`",
        ),
        (
            "alora_invocation_tokens",
            json!([1]),
            "`alora_invocation_tokens`",
        ),
        ("use_a_later_variant", json!(true), "`use_a_later_variant`"),
        ("r", json!(0), "`r` is `0`"),
        ("r", json!(4), "the rank in adapter_config.json"),
        (
            "rank_pattern",
            json!({ "v_proj": 0 }),
            "the rank in adapter_config.json",
        ),
        ("alpha_pattern", json!({ "(": 2 }), "invalid pattern"),
    ] {
        let adapter = write_adapter(&case);
        edit_json(adapter.path(), "adapter_config.json", |config| {
            config[key] = value
        });
        assert_not_merged(adapter.path(), base.path(), phrase);
    }
}

#[test]
fn an_adapter_must_belong_to_its_base() {
    let case = Case::named("lora");
    let (adapter, base) = (write_adapter(&case), case.write());
    let (adapter, base) = (adapter.path(), base.path());
    assert_not_merged(
        adapter,
        Case::named("lora_gpt2").write().path(),
        "the base model lacks",
    );
    assert_not_merged(adapter, Case::named("nvfp4").write().path(), "in shape");
    assert_not_merged(adapter, adapter, "must be a checkpoint");
    let tied = write_adapter(&Case::named("lora_tied"));
    assert_not_merged(
        tied.path(),
        Case::named("nvfp4").write().path(),
        "added tokens",
    );

    std::fs::copy(data("tokenizer.json"), adapter.join("tokenizer.json")).unwrap();
    edit_json(adapter, "tokenizer.json", |tokenizer| {
        tokenizer["model"]["vocab"]["i"] = json!(8)
    });
    assert_not_merged(adapter, base, "1 added tokens");
    std::fs::remove_file(adapter.join("tokenizer.json")).unwrap();
    std::fs::write(adapter.join("adapter_model.safetensors"), [99; 20]).unwrap();
    assert_not_merged(adapter, base, "not a complete safetensors file");
}

#[test]
fn an_adapters_tokenizer_settings_replace_all_those_of_its_base() {
    let case = Case::named("lora");
    let (adapter, base) = (write_adapter(&case), case.write());
    std::fs::write(base.path().join("chat_template.jinja"), "base").unwrap();
    let template = || {
        let merged = merge(adapter.path(), base.path()).unwrap();
        import_and_build(merged.path()).unwrap();
        let template = obelysk_model::chat::ChatTemplate::read(merged.path());
        let message = obelysk_model::chat::Message::new("user", "a");
        template.unwrap().unwrap().render(&[message]).unwrap()
    };
    assert_eq!(template(), "base");
    let settings = json!({ "chat_template": "own" }).to_string();
    std::fs::write(adapter.path().join("tokenizer_config.json"), settings).unwrap();
    assert_eq!(template(), "own");
}

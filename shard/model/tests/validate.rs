//! Tests validation of intact, damaged and incomplete model folders, and of presets.

use obelysk_model::fetch::{Hub, Source, fetch};
use obelysk_model::import::{EncoderConfig, HiddenAct, ModelConfig, Pooling, import_model};
use obelysk_model::preset;
use obelysk_model::preset::Preset;
use obelysk_model::quantise::{QuantiseOptions, quantise_with_text};
use obelysk_model::validate::{self, *};
use obelysk_test_models::tiny::{self, ALL, Family, Options};
use obelysk_test_models::toy;
use std::path::Path;

const OPTIONS: EstimateOptions = EstimateOptions {
    tokens: 64,
    rate: DEFAULT_RATE,
};
const GIB: f64 = (1u64 << 30) as f64;

fn outcome(validation: &Validation, name: &str) -> (Outcome, String) {
    let check = validation
        .checks
        .iter()
        .find(|c| c.name == name)
        .unwrap_or_else(|| panic!("{name}: {validation:?}"));
    (check.outcome, check.detail.clone())
}

/// Writes a tiny model of `family` and fetches it from that folder, so that its digests are
/// recorded.
fn fetch_tiny_model(family: Family, base: &Path) -> std::path::PathBuf {
    let from = base.join("from");
    let model_folder = base.join("to");
    std::fs::create_dir(&from).unwrap();
    tiny::write(family, &from, 1, &Options::for_family(family)).unwrap();
    let hub = Hub::new("http://127.0.0.1:1", None, None);
    fetch(&Source::Folder(from), &model_folder, &hub, &mut |_| ()).unwrap();
    model_folder
}

#[test]
fn intact_models_pass() {
    for family in ALL {
        let base = tempfile::tempdir().unwrap();
        let model_folder = fetch_tiny_model(family, base.path());
        let validation = validate::folder(&model_folder, None, OPTIONS);
        assert!(validation.passed(), "{family:?}: {validation:?}");
        assert_eq!(outcome(&validation, "checksums").0, Outcome::Passed);
        let estimate = validation.needs.unwrap();
        assert_eq!(
            estimate
                .segments
                .iter()
                .map(|s| s.name.as_str())
                .collect::<Vec<_>>(),
            ["embed", "layer", "head"]
        );
        assert_eq!(
            estimate.segments[1].count,
            Options::for_family(family).layers as u64
        );
        assert_eq!(estimate.weight_bits, 16, "{family:?}");
    }
}

#[test]
fn newer_families_pass_and_idle_experts_cost_no_time_per_token() {
    for variant in tiny::Variant::ALL {
        let base = tempfile::tempdir().unwrap();
        variant.write(base.path(), 1, &variant.options()).unwrap();
        let validation = validate::folder(base.path(), None, OPTIONS);
        assert!(validation.passed(), "{variant:?}: {validation:?}");
        let (_, config) = outcome(&validation, "config and headers");
        let estimate = validation.needs.unwrap();
        let dense_seconds = (estimate.parameters * estimate.tokens) as f64 / estimate.rate;
        assert_eq!(
            estimate.core_seconds < 0.9 * dense_seconds,
            config.contains("of 5 experts") || config.contains("of 8 experts"),
            "{variant:?}"
        );
    }
}

#[test]
fn each_kind_of_damage_fails_its_check() {
    let base = tempfile::tempdir().unwrap();
    let model_folder = fetch_tiny_model(Family::Llama, base.path());
    let weights = model_folder.join("model.safetensors");
    let good = std::fs::read(&weights).unwrap();
    // Change one value: only the digests detect this.
    let mut bytes = good.clone();
    let last = bytes.len() - 2;
    bytes[last] ^= 1;
    std::fs::write(&weights, &bytes).unwrap();
    let validation = validate::folder(&model_folder, None, OPTIONS);
    let (checksums, detail) = outcome(&validation, "checksums");
    assert!(
        checksums == Outcome::Failed && detail.contains("model.safetensors"),
        "{detail}"
    );
    assert!(
        !validation.passed() && outcome(&validation, "shapes and formats").0 == Outcome::Passed
    );
    // Truncate the file.
    std::fs::write(&weights, &good[..good.len() - 10]).unwrap();
    let validation = validate::folder(&model_folder, None, OPTIONS);
    let (headers, detail) = outcome(&validation, "config and headers");
    assert!(
        headers == Outcome::Failed && detail.contains("model.safetensors"),
        "{detail}"
    );
    assert!(validation.needs.is_none());
    std::fs::write(&weights, &good).unwrap();
    // Make the configured inner width differ from that of the weights.
    let config = std::fs::read_to_string(model_folder.join("config.json")).unwrap();
    let mut map: serde_json::Value = serde_json::from_str(&config).unwrap();
    map["intermediate_size"] = (map["intermediate_size"].as_u64().unwrap() * 2).into();
    std::fs::write(model_folder.join("config.json"), map.to_string()).unwrap();
    let (shapes, detail) = outcome(
        &validate::folder(&model_folder, None, OPTIONS),
        "shapes and formats",
    );
    assert!(
        shapes == Outcome::Failed && detail.contains("shape"),
        "{detail}"
    );
    std::fs::remove_file(&weights).unwrap();
    assert_eq!(
        outcome(&validate::folder(&model_folder, None, OPTIONS), "files").0,
        Outcome::Failed
    );
}

#[test]
fn a_model_that_does_not_match_its_preset_fails() {
    let base = tempfile::tempdir().unwrap();
    let model_folder = fetch_tiny_model(Family::Llama, base.path());
    let llama = preset::named("llama3-8b").unwrap();
    let (result, detail) = outcome(
        &validate::folder(&model_folder, Some(&llama), OPTIONS),
        "preset",
    );
    assert!(
        result == Outcome::Failed && detail.contains("llama3-8b"),
        "{detail}"
    );
}

#[test]
fn an_integer_model_is_compared_with_its_preset() {
    let validate = |model: &obelysk_model::IntegerModel, preset: &Preset| {
        let folder = tempfile::tempdir().unwrap();
        model.save(folder.path(), None).unwrap();
        outcome(
            &validate::folder(folder.path(), Some(preset), OPTIONS),
            "preset",
        )
    };
    let llama = preset::named("llama3-8b").unwrap();
    for family in [Family::Llama, Family::Gpt2] {
        let folder = tempfile::tempdir().unwrap();
        tiny::write(family, folder.path(), 1, &Options::for_family(family)).unwrap();
        let imported = import_model(folder.path()).unwrap();
        let text = obelysk_model::calibrate::builtin_sentences().collect::<String>();
        let (model, _) =
            quantise_with_text(&imported, &text, &QuantiseOptions::default(), &|_, _| ()).unwrap();
        let ModelConfig::Decoder(config) = &imported.config else {
            panic!("{family:?} is a decoder")
        };
        let mut preset = Preset {
            layers: config.layers as u64,
            width: config.width as u64,
            heads: config.heads as u64,
            kv_heads: config.kv_heads as u64,
            head_dim: config.head_dim as u64,
            ffn: config.ffn as u64,
            vocab: config.vocab as u64,
            positions: config.position_table.then_some(config.positions as u64),
            ..llama.clone()
        };
        assert_eq!(validate(&model, &preset).0, Outcome::Passed, "{family:?}");
        preset.ffn += 1;
        let (result, detail) = validate(&model, &preset);
        assert!(
            result == Outcome::Failed && detail.contains("ffn"),
            "{detail}"
        );
    }
    let int8_decoder = toy::decoder(&toy::DecoderToy::default());
    for (model, reason) in [(int8_decoder, "layers"), (toy::model(3), "encoder")] {
        let (result, detail) = validate(&model, &llama);
        assert!(
            result == Outcome::Failed && detail.contains(reason),
            "{detail}"
        );
    }
}

/// An outline is the placeholder descriptor used for estimates before quantisation. The values that
/// it omits or invents must not affect any size.
#[test]
fn an_int16_decoder_has_the_size_of_its_outline() {
    let folder = tempfile::tempdir().unwrap();
    for family in [Family::Llama, Family::Gpt2] {
        tiny::write(family, folder.path(), 1, &Options::for_family(family)).unwrap();
        let imported = import_model(folder.path()).unwrap();
        let outline = default_outline(&imported.config).unwrap();
        let text = obelysk_model::calibrate::builtin_sentences().collect::<String>();
        let (model, _) =
            quantise_with_text(&imported, &text, &QuantiseOptions::default(), &|_, _| ()).unwrap();
        let layers = model.descriptor.layer_count() as u64;
        let [actual, outlined] = [&model.descriptor, &outline]
            .map(|d| ResourceEstimate::estimate(d, layers, 64, DEFAULT_RATE).unwrap());
        assert_eq!(
            (actual.parameters, actual.codeword_bytes),
            (outlined.parameters, outlined.codeword_bytes),
            "{family:?}"
        );
        let ratio = actual.memory_bytes as f64 / outlined.memory_bytes as f64;
        assert!((0.9..1.1).contains(&ratio), "{family:?}: {ratio}");
    }
}

#[test]
fn integer_models_are_checked_and_estimated_directly() {
    let folder = tempfile::tempdir().unwrap();
    let model = toy::model(3);
    model.save(folder.path(), None).unwrap();
    let validation = validate::folder(
        folder.path(),
        None,
        EstimateOptions {
            tokens: 4,
            ..OPTIONS
        },
    );
    assert!(validation.passed(), "{validation:?}");
    let estimate = validation.needs.unwrap();
    assert_eq!(estimate.parameters, model.weights.cells() as u64);
    assert!(
        (estimate.core_seconds - estimate.parameters as f64 * 4.0 / DEFAULT_RATE).abs() < 1e-12
    );
    std::fs::remove_file(folder.path().join("segment-0001.bin")).unwrap();
    assert_eq!(
        outcome(
            &validate::folder(folder.path(), None, OPTIONS),
            "integer model"
        )
        .0,
        Outcome::Failed
    );
}

#[test]
fn minilm_estimate_is_close_to_the_measurement() {
    // Measured for all-MiniLM-L6-v2 at 512 tokens: 1.83 GiB peak memory, including the values of
    // other segments, and 17 core-seconds, with separate trees.
    let config = EncoderConfig {
        architecture: "BertModel".into(),
        vocab: 30_522,
        width: 384,
        layers: 6,
        heads: 12,
        ffn: 1536,
        positions: 512,
        types: 2,
        norm_eps: 1e-12,
        activation: HiddenAct::Gelu,
        pooling: Pooling::MeanNormalised,
    };
    let outline = default_outline(&ModelConfig::Encoder(config)).unwrap();
    let estimate = ResourceEstimate::estimate(&outline, 6, 512, DEFAULT_RATE).unwrap();
    let memory = estimate.memory_bytes as f64 / GIB;
    assert!((1.0..4.0).contains(&memory), "{memory} GiB");
    assert!(
        (10.0..60.0).contains(&estimate.core_seconds),
        "{} core-seconds",
        estimate.core_seconds
    );
    // There are 6 layers of `12 * width^2` weights, and 30,522 + 512 + 2 rows of the embedding,
    // padded.
    assert!(
        (estimate.parameters as f64 / (6.0 * 12.0 * 384.0 * 384.0 + 31_036.0 * 384.0) - 1.0).abs()
            < 0.05
    );
}

/// Compares the estimate with the file sizes of a registered `openai-community/gpt2`.
#[test]
fn gpt2_estimate_matches_its_registered_file_sizes() {
    let gpt2 = preset::named("gpt2").unwrap();
    let estimate = |tokens: usize| {
        validate::preset(&gpt2, EstimateOptions { tokens, ..OPTIONS })
            .needs
            .unwrap()
    };
    let [short, long] = [22, 1023].map(estimate);
    // Each file also contains a few bytes that are not weights.
    let files = [
        ("embed", 1, 79_036_488),
        ("layer", 12, 14_155_882),
        ("head", 1, 81_788_981),
    ]
    .map(|(name, count, weights)| (name, count, weights, 33_554_464));
    for (segment, (name, count, weight_file_bytes, codeword_file_bytes)) in
        short.segments.iter().zip(files)
    {
        assert_eq!(
            (
                segment.name.as_str(),
                segment.count,
                segment.codeword_bytes + 32
            ),
            (name, count, codeword_file_bytes)
        );
        assert!(
            (weight_file_bytes - 128..weight_file_bytes).contains(&segment.weight_bytes),
            "{name}: {} bytes",
            segment.weight_bytes
        );
    }
    for estimate in [short, long] {
        assert_eq!(
            (estimate.largest.as_str(), estimate.weight_bits),
            ("head", 16)
        );
    }
}

/// Compares the estimate with the measured peak memory, in GB, of processes that proved a one-layer
/// SmolLM2. The layer cases used a prompt of the given length and a small vocabulary; the head
/// cases used a completion of that length and the full vocabulary. The processes also had the other
/// two segments in memory.
#[test]
fn memory_estimates_for_long_texts_match_measurements() {
    let smollm2 = preset::named("smollm2").unwrap();
    let layers = [(1024, 1.86), (2048, 3.29), (4096, 6.0)].map(|measured| ("layer", measured));
    let heads = [(256, 1.57), (1024, 3.48), (4096, 7.68)].map(|measured| ("head", measured));
    for (name, (tokens, peak)) in layers.into_iter().chain(heads) {
        let estimate = validate::preset(&smollm2, EstimateOptions { tokens, ..OPTIONS })
            .needs
            .unwrap();
        let memory = estimate
            .segments
            .iter()
            .find(|s| s.name == name)
            .unwrap()
            .memory_bytes as f64
            / 1e9;
        assert!(
            (0.75 * peak..1.5 * peak).contains(&memory),
            "{name}, {tokens} tokens: {memory} GB"
        );
    }
}

#[test]
fn presets_can_be_estimated_without_downloading_them() {
    for preset in preset::all().unwrap() {
        let validation = validate::preset(
            &preset,
            EstimateOptions {
                tokens: 128,
                ..OPTIONS
            },
        );
        let estimate = validation
            .needs
            .unwrap_or_else(|| panic!("{}: {:?}", preset.name, validation.checks));
        assert_eq!(estimate.weight_bits, 16, "{}", preset.name);
        // A tied head is stored a second time.
        let table_size = preset.vocab * preset.width;
        let stored_weights = preset.parameters + if preset.tied { table_size } else { 0 };
        let ratio = estimate.parameters as f64 / stored_weights as f64;
        assert!((0.99..1.05).contains(&ratio), "{}: {ratio}", preset.name);
        assert!(estimate.memory_bytes > 1 << 28, "{}", preset.name);
        assert!(
            estimate.codeword_bytes + estimate.weight_bytes <= 8 * estimate.parameters,
            "{}: {estimate:?}",
            preset.name
        );
    }
}

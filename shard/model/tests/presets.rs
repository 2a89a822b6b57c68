//! Tests how a checkpoint is checked against a preset.

use obelysk_model::import::{ModelConfig, import_model};
use obelysk_model::preset::*;
use obelysk_test_models::tiny::{self, ALL, Family, Options};

#[test]
fn models_are_checked_against_their_preset() {
    for family in ALL {
        let folder = tempfile::tempdir().unwrap();
        let options = Options::for_family(family);
        tiny::write(family, folder.path(), 1, &options).unwrap();
        let ModelConfig::Decoder(config) = import_model(folder.path()).unwrap().config else {
            panic!("{family:?}")
        };
        let [layers, width, heads, kv_heads, head_dim, ffn, vocab] = [
            options.layers,
            options.width,
            options.heads,
            options.kv_heads,
            options.head_dim,
            options.ffn,
            options.vocab,
        ]
        .map(|n| n as u64);
        let mut preset = Preset {
            architecture: config.architecture.clone(),
            tied: options.tied,
            positions: config.position_table.then_some(options.positions as u64),
            parameters: 0,
            ..Preset {
                layers,
                width,
                heads,
                kv_heads,
                head_dim,
                ffn,
                vocab,
                ..Preset::parse(TEMPLATE).unwrap()
            }
        };
        // The count must equal the number of values in the checkpoint.
        let bytes = std::fs::read(folder.path().join("model.safetensors")).unwrap();
        let stored = safetensors::SafeTensors::deserialize(&bytes).unwrap();
        let values: usize = stored.iter().map(|(_, view)| view.data().len() / 2).sum();
        assert_eq!(preset.parameter_count(), Some(values as u64), "{family:?}");
        preset.check_spec(&config).unwrap();
        preset.head_dim += 2;
        assert!(
            preset
                .check_spec(&config)
                .unwrap_err()
                .to_string()
                .contains("head_dim")
        );
    }
    let llama = named("llama3-8b").unwrap();
    assert!(
        tiny::config(Family::Llama, &Options::for_family(Family::Llama))["architectures"][0]
            == llama.architecture.as_str()
    );
}

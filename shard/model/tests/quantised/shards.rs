//! Tests MiMo's FP8 attention, which was quantised in shards. No library writes it, so this test
//! arranges the scales as SGLang and vLLM read them.

use super::data;
use obelysk_model::import::{ImportError, ImportedModel, import_model};
use safetensors::{Dtype, tensor::TensorView};
use serde_json::json;
use tempfile::TempDir;

const WIDTH: usize = 8;
/// Rows of a shard: two query heads and one key head of 6 channels, and one value head of 4. In
/// blocks of 4 rows, the keys end within the fifth block, like the published 192 in blocks of 128.
const ROWS: [usize; 3] = [12, 6, 4];
const BLOCKS: [usize; 3] = [3, 2, 1];
/// The code of 1 in E4M3. The next code is larger by an eighth.
const ONE: u8 = 0x38;

fn scale(shard: usize, block: usize) -> f32 {
    (1 + 10 * shard + block) as f32
}

/// Writes one layer's attention. Each tensor has a name, and its rows and blocks within each shard.
fn import(parts: &[(&str, usize, usize)]) -> (TempDir, Result<ImportedModel, ImportError>) {
    let mut tensors = Vec::new();
    let (mut first_row, mut first_block) = (0, 0);
    for &(name, rows, blocks) in parts {
        let name = format!("model.layers.0.self_attn.{name}_proj.weight");
        let shard_codes =
            (first_row..first_row + rows).flat_map(|row| [ONE + row as u8 % 8; WIDTH]);
        let scales =
            (0..2).flat_map(|shard| (0..blocks).map(move |b| scale(shard, first_block + b)));
        let scales: Vec<u8> = scales.flat_map(f32::to_le_bytes).collect();
        tensors.push((
            format!("{name}_scale_inv"),
            Dtype::F32,
            vec![2 * blocks, 1],
            scales,
        ));
        let codes = shard_codes.collect::<Vec<u8>>().repeat(2);
        tensors.push((name, Dtype::F8_E4M3, vec![2 * rows, WIDTH], codes));
        first_row += rows;
        first_block += blocks;
    }
    let views = tensors.iter().map(|(name, dtype, shape, bytes)| {
        (name, TensorView::new(*dtype, shape.clone(), bytes).unwrap())
    });
    let config = json!({
        "model_type": "mimo_v2", "hidden_size": WIDTH, "num_hidden_layers": 1,
        "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 6, "v_head_dim": 4,
        "quantization_config": { "quant_method": "fp8", "weight_block_size": [4, 8] },
    });
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    std::fs::write(
        path("model.safetensors"),
        safetensors::serialize(views, None).unwrap(),
    )
    .unwrap();
    std::fs::write(path("config.json"), config.to_string()).unwrap();
    std::fs::copy(data("tokenizer.json"), path("tokenizer.json")).unwrap();
    let model = import_model(folder.path());
    (folder, model)
}

#[test]
fn each_row_has_the_scale_of_its_block_within_its_shard() {
    let separate: Vec<_> = (0..3)
        .map(|i| (["q", "k", "v"][i], ROWS[i], BLOCKS[i]))
        .collect();
    for parts in [separate, vec![("qkv", 22, 6)]] {
        let (_folder, model) = import(&parts);
        let tensors = model.unwrap().tensors;
        let mut first = 0;
        for (letter, rows) in ["q", "k", "v"].into_iter().zip(ROWS) {
            let value = |shard, row: usize| (1.0 + (row % 8) as f32 / 8.0) * scale(shard, row / 4);
            let expected: Vec<f32> = (0..2)
                .flat_map(|shard| {
                    (first..first + rows).flat_map(move |row| [value(shard, row); WIDTH])
                })
                .collect();
            let name = format!("model.layers.0.self_attn.{letter}_proj.weight");
            for range in [0..2 * rows, 3..rows + 1] {
                let found = tensors
                    .rows(&name, &[2 * rows, WIDTH], range.clone())
                    .unwrap();
                assert_eq!(
                    found,
                    expected[range.start * WIDTH..range.end * WIDTH],
                    "{name}"
                );
            }
            first += rows;
        }
    }
}

#[test]
fn attention_without_the_scales_of_shards_is_refused() {
    for parts in [
        vec![("qkv", 22, 1)],
        vec![("qkv", 8, 2)],
        vec![("k", 6, 2), ("v", 4, 2)],
    ] {
        let message = import(&parts).1.err().unwrap().to_string();
        assert!(
            message.contains("the order of its rows is unknown"),
            "{message}"
        );
    }
}

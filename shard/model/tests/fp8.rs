//! Tests the import of FP8 safetensors, with every layout of scales that publishers write.

use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::{ImportError, ImportedModel, dequantised_from, import_model};
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::{Plan, Steps};
use obelysk_test_models::tiny::{self, Family, Options};
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};
use serde_json::{Value, json};
use tempfile::TempDir;

const MODULE: &str = "model.layers.0.mlp.up_proj";
const ROWS: usize = 96;
const COLUMNS: usize = 64;

/// How the one FP8 matrix of a test checkpoint is stored.
#[derive(Clone)]
struct Scheme {
    config: Value,
    dtype: Dtype,
    scale_name: &'static str,
    scale_shape: Vec<usize>,
    /// The numbers of rows and of columns that share a scale.
    block: [usize; 2],
}

fn per_tensor() -> Scheme {
    Scheme {
        config: json!({ "quant_method": "fp8", "activation_scheme": "static" }),
        dtype: Dtype::F8_E4M3,
        scale_name: "weight_scale",
        scale_shape: vec![],
        block: [ROWS, COLUMNS],
    }
}

fn compressed_tensors(weights: Value) -> Value {
    json!({ "quant_method": "compressed-tensors", "config_groups": { "group_0": { "weights": weights } } })
}

/// Returns a byte's value by the definition of the formats, or `None` if it is not finite.
fn value(dtype: Dtype, byte: u8) -> Option<f32> {
    let (mantissa_bits, bias, largest) = match dtype {
        Dtype::F8_E4M3 => (3, 7, 448.0),
        _ => (2, 15, 57_344.0),
    };
    let exponent = i32::from((byte & 0x7f) >> mantissa_bits);
    let fraction = f32::from(byte % (1 << mantissa_bits)) / (1 << mantissa_bits) as f32;
    let leading = if exponent == 0 { 0.0 } else { 1.0 };
    let magnitude = (leading + fraction) * 2f32.powi(exponent.max(1) - bias);
    (magnitude <= largest).then_some(if byte < 0x80 { magnitude } else { -magnitude })
}

/// Returns the matrix's bytes, which include every finite value.
fn codes(dtype: Dtype) -> Vec<u8> {
    let finite = (0..=u8::MAX).filter(|&byte| value(dtype, byte).is_some());
    finite.cycle().take(ROWS * COLUMNS).collect()
}

fn scale(index: usize) -> f32 {
    (index + 1) as f32 / 3000.0
}

fn write(scheme: &Scheme, codes: &[u8]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let options = Options::for_family(Family::Mistral);
    tiny::write(Family::Mistral, folder.path(), 1, &options).unwrap();
    let mut config = tiny::config(Family::Mistral, &options);
    config["quantization_config"] = scheme.config.clone();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    let path = folder.path().join("model.safetensors");
    let bytes = std::fs::read(&path).unwrap();
    let mut tensors = SafeTensors::deserialize(&bytes).unwrap().tensors();
    tensors.retain(|(name, _)| !name.starts_with(MODULE));
    let scales = 0..scheme.scale_shape.iter().product();
    let scales: Vec<u8> = scales
        .flat_map(|index| scale(index).to_le_bytes())
        .collect();
    for (name, dtype, shape, bytes) in [
        ("weight", scheme.dtype, vec![ROWS, COLUMNS], codes),
        (
            scheme.scale_name,
            Dtype::F32,
            scheme.scale_shape.clone(),
            &scales[..],
        ),
        ("input_scale", Dtype::F32, vec![], &scales[..4]),
    ] {
        tensors.push((
            format!("{MODULE}.{name}"),
            TensorView::new(dtype, shape, bytes).unwrap(),
        ));
    }
    std::fs::write(path, safetensors::serialize(tensors, None).unwrap()).unwrap();
    folder
}

fn read(folder: &TempDir) -> Result<ImportedModel, ImportError> {
    let imported = import_model(folder.path())?;
    FloatDecoder::build(&imported)?.float_layer(0)?;
    Ok(imported)
}

#[test]
fn weights_are_their_fp8_values_times_their_scales() {
    let per_channel = Scheme {
        config: compressed_tensors(
            json!({ "type": "float", "num_bits": 8, "strategy": "channel" }),
        ),
        scale_shape: vec![ROWS, 1],
        block: [1, COLUMNS],
        ..per_tensor()
    };
    let schemes = [
        per_tensor(),
        Scheme {
            dtype: Dtype::F8_E5M2,
            scale_shape: vec![1],
            ..per_tensor()
        },
        Scheme {
            scale_shape: vec![ROWS],
            ..per_channel.clone()
        },
        per_channel,
        // The second row of blocks is partial.
        Scheme {
            config: json!({ "quant_method": "fp8", "weight_block_size": [64, 16] }),
            scale_name: "weight_scale_inv",
            scale_shape: vec![2, 4],
            block: [64, 16],
            ..per_tensor()
        },
    ];
    for scheme in schemes {
        let codes = codes(scheme.dtype);
        let folder = write(&scheme, &codes);
        let tensors = read(&folder).unwrap().tensors;
        let [block_rows, block_columns] = scheme.block;
        let expected = |i: usize| {
            let block =
                i / COLUMNS / block_rows * (COLUMNS / block_columns) + i % COLUMNS / block_columns;
            value(scheme.dtype, codes[i]).unwrap() * scale(block)
        };
        for rows in [0..ROWS, 60..70, 65..66] {
            let found = tensors.rows(&format!("{MODULE}.weight"), &[ROWS, COLUMNS], rows.clone());
            let expected = (rows.start * COLUMNS..rows.end * COLUMNS).map(expected);
            assert!(
                found.unwrap().into_iter().eq(expected),
                "{:?}",
                scheme.scale_shape
            );
        }
        assert_eq!(
            dequantised_from(folder.path()).unwrap().as_deref(),
            Some("FP8")
        );
    }
}

#[test]
fn a_node_downloads_the_scales_with_their_weights() {
    let folder = write(&per_tensor(), &codes(Dtype::F8_E4M3));
    let plan = Plan::read(folder.path(), &QuantiseOptions::default()).unwrap();
    let steps = Steps::new(plan, &read(&folder).unwrap().tensors).unwrap();
    let lengths = |segment: usize| {
        let ranges = steps.ranges(segment).into_iter();
        ranges
            .map(|range| range.bytes.end - range.bytes.start)
            .sum::<u64>()
    };
    // The second layer has the same matrix in two bytes per weight, and no scale.
    assert_eq!(lengths(1) + (ROWS * COLUMNS) as u64, lengths(2) + 4);
}

#[test]
fn unsupported_or_damaged_checkpoints_are_refused() {
    let with_config = |config: Value| Scheme {
        config,
        ..per_tensor()
    };
    let valid = codes(Dtype::F8_E4M3);
    let mut rotated = compressed_tensors(json!({ "type": "float", "num_bits": 8 }));
    rotated["transform_config"] = json!({ "config_groups": {} });
    for (scheme, phrase) in [
        (
            Scheme {
                scale_name: "other",
                ..per_tensor()
            },
            "without a scale",
        ),
        (
            Scheme {
                scale_shape: vec![3],
                ..per_tensor()
            },
            "scales of shape [3]",
        ),
        (
            Scheme {
                scale_shape: vec![1, 3],
                ..per_tensor()
            },
            "scales of shape [1, 3]",
        ),
        (
            with_config(json!({ "quant_method": "fp8", "weight_block_size": [48, 64] })),
            "quantised (fp8)",
        ),
        (
            with_config(compressed_tensors(
                json!({ "type": "float", "num_bits": 6 }),
            )),
            "quantised",
        ),
        (with_config(rotated), "quantised"),
        (with_config(json!({ "quant_method": "gguf" })), "quantised"),
    ] {
        let message = read(&write(&scheme, &valid))
            .err()
            .expect(phrase)
            .to_string();
        assert!(message.contains(phrase), "{message}");
    }
    let mut damaged = valid;
    damaged[70] = 0x7f;
    let error = read(&write(&per_tensor(), &damaged)).err();
    assert!(matches!(
        error,
        Some(ImportError::NotFinite { index: 70, .. })
    ));
}

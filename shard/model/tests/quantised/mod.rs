//! Tests the import of quantised weights and adapters against files that their own libraries wrote.
//! `tests/transformers/quantised.py` writes the reference data in this folder.

mod adapters;
mod shards;

use crate::decoder_import::{edit_json, import_and_build, rewrite_tensors};
use crate::families::assert_refused;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward::forward;
use obelysk_model::import::{dequantised_from, import_model};
use safetensors::Dtype;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A checkpoint's `config.json`, a text, and its last token's logits in `transformers`.
#[derive(Deserialize)]
struct Case {
    name: String,
    config: Value,
    ids: Vec<u32>,
    logits: Vec<f32>,
    /// One matrix of a quantised model, as its library dequantises it.
    matrix: Option<Matrix>,
    /// The text of an `adapter_config.json`.
    adapter: Option<String>,
}

#[derive(Deserialize)]
struct Matrix {
    name: String,
    shape: [usize; 2],
    last_row: Vec<f32>,
}

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("quantised")
        .join(name)
}

impl Case {
    fn all() -> Vec<Self> {
        let text = std::fs::read_to_string(data("cases.jsonl")).unwrap();
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    fn named(name: &str) -> Self {
        Self::all()
            .into_iter()
            .find(|case| case.name == name)
            .unwrap()
    }

    fn write(&self) -> TempDir {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        std::fs::copy(
            data(&format!("{}.safetensors", self.name)),
            path("model.safetensors"),
        )
        .unwrap();
        std::fs::copy(data("tokenizer.json"), path("tokenizer.json")).unwrap();
        std::fs::write(path("config.json"), self.config.to_string()).unwrap();
        for name in ["calibration.txt", "eval.txt"] {
            std::fs::write(path(name), "d b e b f h c g f d a c").unwrap();
        }
        folder
    }

    fn assert_logits(&self, folder: &Path) {
        let name = &self.name;
        let (_, graph) = import_and_build(folder).unwrap_or_else(|error| panic!("{name}: {error}"));
        let logits = forward(&graph, &self.ids, &mut |_, _, _, _| ()).unwrap();
        let last = &logits[logits.len() - self.logits.len()..];
        for (ours, theirs) in last.iter().zip(&self.logits) {
            assert!((ours - theirs).abs() < 5e-5, "{name}: {ours}, {theirs}");
        }
    }
}

#[test]
fn weights_and_logits_match_those_of_each_formats_library() {
    let mut formats = Vec::new();
    for case in Case::all() {
        let Some(Matrix {
            name,
            shape,
            last_row,
        }) = &case.matrix
        else {
            continue;
        };
        let folder = case.write();
        case.assert_logits(folder.path());
        let (model, _) = import_and_build(folder.path()).unwrap();
        let row = model
            .tensors
            .rows(name, shape, shape[0] - 1..shape[0])
            .unwrap();
        assert_eq!(row, *last_row, "{}", case.name);
        formats.push(dequantised_from(folder.path()).unwrap().unwrap());
    }
    formats.sort();
    formats.dedup();
    let expected = [
        "AWQ int4",
        "FP8",
        "GPTQ int2",
        "GPTQ int3",
        "GPTQ int4",
        "GPTQ int8",
        "MXFP4",
        "NVFP4",
        "compressed-tensors int3",
        "compressed-tensors int4",
        "compressed-tensors int4, compressed-tensors int8",
        "compressed-tensors int8",
    ];
    assert_eq!(formats, expected);
}

#[test]
fn a_slice_reads_the_same_weights_as_a_whole_layer() {
    // GPT-2 cannot be sliced.
    for case in Case::all()
        .iter()
        .filter(|case| case.matrix.is_some() && !case.name.ends_with("gpt2"))
    {
        let folder = case.write();
        let (model, graph) = import_and_build(folder.path()).unwrap();
        let config = graph.config.with_slice_weights(1).unwrap();
        let sliced = FloatDecoder::from_parts(&config, &model.tensors).unwrap();
        assert!(config.layers > graph.config.layers);
        let [whole, parts] =
            [graph, sliced].map(|graph| forward(&graph, &[3, 1], &mut |_, _, _, _| ()).unwrap());
        for (a, b) in whole.iter().zip(&parts) {
            assert!((a - b).abs() < 2e-5, "{}: {a}, {b}", case.name);
        }
    }
}

#[test]
fn a_node_reads_only_the_ranges_that_it_downloads() {
    for name in ["gptq_act_order", "packed_mixed", "modelopt_nvfp4_stacked"] {
        let folder = Case::named(name).write();
        let (steps, outputs) = crate::steps::run_steps(folder.path());
        assert_eq!(outputs.weights.len(), steps.plan().segments());
    }
}

#[test]
fn older_checkpoints_of_modelopt_need_no_quantization_config() {
    let case = Case::named("modelopt_nvfp4");
    let folder = case.write();
    let folder = folder.path();
    edit_json(folder, "config.json", |config| {
        config["quantization_config"] = Value::Null
    });
    case.assert_logits(folder);
    rewrite_tensors(folder, |name, dtype, shape, bytes| {
        vec![(
            name.replace("input_scale", "pre_quant_scale"),
            dtype,
            shape,
            bytes,
        )]
    });
    assert_refused(folder, "ModelOpt's AWQ");
}

#[test]
fn biases_of_zeros_beside_packed_matrices_are_ignored() {
    let case = Case::named("gptq_v2");
    for byte in [0, 60] {
        let folder = case.write();
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            let bias = name.strip_suffix(".scales").map(|module| {
                (
                    format!("{module}.bias"),
                    Dtype::F16,
                    vec![shape[1]],
                    vec![byte; 2 * shape[1]],
                )
            });
            bias.into_iter()
                .chain([(name.to_owned(), dtype, shape, bytes)])
                .collect()
        });
        match byte {
            0 => case.assert_logits(folder.path()),
            _ => assert_refused(folder.path(), "bias` has no place"),
        }
    }
}

#[test]
fn unsupported_settings_of_a_format_are_named() {
    const WEIGHTS: &str = "/config_groups/group_0/weights";
    for (name, object, key, value, phrase) in [
        ("awq", "", "version", json!("gemv"), "`version` \"gemv\""),
        ("awq", "", "bits", json!(3), "`bits` 3"),
        (
            "fp8_blocks",
            "",
            "store_dtype",
            json!("mxfp4"),
            "`store_dtype`",
        ),
        ("awq", "", "quant_method", json!("gptq"), "does not suit"),
        ("awq", "", "quant_method", json!("fp8"), "awq or gptq"),
        (
            "awq",
            "",
            "quant_method",
            json!("bitsandbytes"),
            "(bitsandbytes)",
        ),
        ("gptq_v2", "", "quant_method", json!("awq"), "gptq_v2"),
        (
            "gptq_v2",
            "",
            "checkpoint_format",
            json!("marlin"),
            "marlin",
        ),
        ("gptq_v2", "", "bits", json!(5), "`bits` 5"),
        (
            "gptq_v2",
            "",
            "dynamic",
            json!({ "+:.*": { "bits": 6 } }),
            "`bits` 6",
        ),
        ("gptq_v2", "", "group_size", json!(96), "`group_size` 96"),
        ("gptq_v2", "", "rotation", json!("hadamard"), "`rotation`"),
        ("packed_int4", "", "format", json!("marlin-24"), "marlin-24"),
        (
            "packed_int4",
            "",
            "transform_config",
            json!({ "u": {} }),
            "`transform_config`",
        ),
        (
            "packed_int4",
            "",
            "sparsity_config",
            json!({ "format": "sparse-bitmask" }),
            "sparse-bitmask",
        ),
        ("packed_int4", WEIGHTS, "num_bits", json!(0), "`num_bits` 0"),
        (
            "packed_int4",
            WEIGHTS,
            "num_bits",
            json!(8),
            "config.json differ",
        ),
        (
            "packed_int4",
            WEIGHTS,
            "symmetric",
            json!(false),
            "without the zero points",
        ),
        ("packed_int4", WEIGHTS, "actorder", json!("group"), "g_idx"),
        (
            "modelopt_nvfp4",
            "",
            "quant_algo",
            json!("NVFP4_AWQ"),
            "NVFP4_AWQ",
        ),
    ] {
        let folder = Case::named(name).write();
        edit_json(folder.path(), "config.json", |config| {
            config["quantization_config"].pointer_mut(object).unwrap()[key] = value;
        });
        assert_refused(folder.path(), phrase);
    }
}

/// Returns the error of reading the first layer.
fn read_error(folder: &Path) -> Option<String> {
    let layer = import_and_build(folder).and_then(|(_, graph)| graph.float_layer(0));
    layer.err().map(|error| error.to_string())
}

#[test]
fn a_missing_or_misshapen_part_of_a_weight_is_named() {
    let cases = [
        "awq",
        "gptq_act_order",
        "packed_mixed",
        "packed_act_order",
        "int8",
        "nvfp4",
        "modelopt_nvfp4",
    ];
    for case in cases.map(Case::named) {
        let bytes = std::fs::read(data(&format!("{}.safetensors", case.name))).unwrap();
        let stored = safetensors::SafeTensors::deserialize(&bytes).unwrap();
        let is_part = |name: &&str| name.contains("k_proj") && !name.contains("input_scale");
        for part in stored.names().into_iter().filter(is_part) {
            for shape in [
                None,
                Some(vec![0]),
                Some(vec![3, 5]),
                Some(vec![1, 1, 1, 1]),
            ] {
                let folder = case.write();
                rewrite_tensors(
                    folder.path(),
                    |name, dtype, old_shape, bytes| match &shape {
                        _ if name != part => vec![(name.to_owned(), dtype, old_shape, bytes)],
                        None => Vec::new(),
                        Some(shape) => {
                            let length = shape.iter().product::<usize>() * dtype.bitsize() / 8;
                            vec![(name.to_owned(), dtype, shape.clone(), vec![1; length])]
                        }
                    },
                );
                // With one number of bits in all layers, the stored shape is not needed.
                if case.name == "packed_act_order" && part.ends_with("shape") && shape.is_some() {
                    continue;
                }
                let message = read_error(folder.path());
                let is_named = message.as_ref().is_some_and(|text| text.contains("k_proj"));
                assert!(is_named, "{} {part} {shape:?}: {message:?}", case.name);
            }
        }
    }
}

#[test]
fn damaged_scales_and_groups_are_refused() {
    for (name, part, word, phrase) in [
        ("gptq_act_order", "g_idx", 4u32, "the group 4"),
        ("gptq_act_order", "g_idx", u32::MAX, "the group -1"),
        ("awq", "scales", 0x7c00, "damaged"),
        ("nvfp4", "weight_scale", 0x7f, "damaged"),
        ("nvfp4", "weight_global_scale", 0, "damaged"),
        (
            "nvfp4",
            "weight_global_scale",
            f32::INFINITY.to_bits(),
            "damaged",
        ),
        ("mxfp4", "weight_scale", 0xff, "damaged"),
    ] {
        let folder = Case::named(name).write();
        rewrite_tensors(folder.path(), |name, dtype, shape, mut bytes| {
            if name.ends_with(&format!("k_proj.{part}")) {
                bytes[..4].copy_from_slice(&word.to_le_bytes());
            }
            vec![(name.to_owned(), dtype, shape, bytes)]
        });
        let message = read_error(folder.path()).expect(phrase);
        assert!(message.contains(phrase), "{name} {part}: {message}");
    }
}

/// The libraries' files are tiny. Large matrices are decoded in chunks, and read in narrow strips.
#[test]
fn large_matrices_are_read_in_parts() {
    const MODULE: &str = "model.layers.0.self_attn.k_proj";
    const SHAPE: [usize; 2] = [2560, 128];
    let [outputs, inputs] = SHAPE;
    let code =
        |output: usize, input: usize| ((output * 7 + input * input + output / 9) % 16) as u32;
    let word =
        |output: usize, word: usize| (0..8).map(|i| code(output, 8 * word + i) << (4 * i)).sum();
    let scale = |output: usize, group: usize| (1 + output + 3000 * group) as f32;
    // The inputs form two groups, and every zero point is 8.
    for (name, is_gptq) in [("gptq_v2", true), ("packed_int4", false)] {
        let matrix = |part: &str, dtype, count: usize, value: &dyn Fn(usize, usize) -> u32| {
            let at = |i: usize| match is_gptq {
                true => value(i % outputs, i / outputs),
                false => value(i / count, i % count),
            };
            let bytes = (0..outputs * count)
                .map(at)
                .flat_map(u32::to_le_bytes)
                .collect();
            let shape = if is_gptq {
                vec![count, outputs]
            } else {
                vec![outputs, count]
            };
            (format!("{MODULE}.{part}"), dtype, shape, bytes)
        };
        let folder = Case::named(name).write();
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            vec![match name.strip_prefix(MODULE).map(|part| &part[1..]) {
                Some(part @ ("qweight" | "weight_packed")) => {
                    matrix(part, dtype, inputs / 8, &word)
                }
                Some(part @ ("scales" | "weight_scale")) => {
                    matrix(part, Dtype::F32, 2, &|output, group| {
                        scale(output, group).to_bits()
                    })
                }
                Some("qzeros") => (
                    name.to_owned(),
                    dtype,
                    vec![2, outputs / 8],
                    vec![0x88; outputs],
                ),
                Some("g_idx") => return Vec::new(),
                _ => (name.to_owned(), dtype, shape, bytes),
            }]
        });
        let tensors = import_model(folder.path()).unwrap().tensors;
        for rows in [0..outputs, 1003..1020] {
            let found = tensors.rows(&format!("{MODULE}.weight"), &SHAPE, rows.clone());
            let weight =
                |output, input| (code(output, input) as f32 - 8.0) * scale(output, input / 64);
            let expected =
                rows.flat_map(|output| (0..inputs).map(move |input| weight(output, input)));
            assert!(found.unwrap().into_iter().eq(expected), "{name}");
        }
    }
}

//! Tests the import of GGUF files against the checkpoints that they were converted from, against
//! candle's dequantisation and its GGUF decoder, and with damaged files.

mod newer_families;
mod writer;

use crate::unpacked::{assert_refused, find, fixture, patched, unpack, unpack_mutations};
use candle_core::quantized::GgmlDType;
use candle_core::quantized::gguf_file::{Content, Value};
use candle_core::{Device, Tensor};
use candle_transformers::models::quantized_llama;
use obelysk_model::chat::{ChatTemplate, Message};
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward;
use obelysk_model::import::{TextTokenizer, dequantised_from, end_tokens, import_model};
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::{Plan, Steps};
use obelysk_test_models::tiny::{ALL, Family, Options, Rope};
use std::io::Cursor;
use std::path::Path;
use writer::{Gguf, text, texts};

const TEXT: &str = "An abacus, 1234 <|user|> h\u{e9}llo \u{1f44b}\n  ab ac</s>";

fn logits(folder: &Path, ids: &[u32]) -> Vec<f32> {
    let graph = FloatDecoder::build(&import_model(folder).unwrap()).unwrap();
    decoder_forward::forward(&graph, ids, &mut |_, _, _, _| ()).unwrap()
}

fn assert_close(found: &[f32], expected: &[f32], label: &str) {
    assert_eq!(found.len(), expected.len(), "{label}");
    let differences = found.iter().zip(expected).map(|(a, b)| (a - b).abs());
    let largest = differences.fold(0.0, f32::max);
    assert!(largest < 1e-4, "{label}: {largest}");
}

fn mistral(folder: &Path) -> Gguf {
    Gguf::convert(
        Family::Mistral,
        &Options::for_family(Family::Mistral),
        folder,
    )
}

#[test]
fn every_family_has_the_logits_tokens_and_chats_of_its_checkpoint() {
    let mut cases = ALL
        .map(|family| (family, Options::for_family(family)))
        .to_vec();
    for (family, rope, window) in [
        (Family::Mistral, Rope::Linear, Some(8)),
        (Family::Phi3, Rope::Longrope, None),
    ] {
        cases.push((
            family,
            Options {
                rope,
                window,
                ..Options::for_family(family)
            },
        ));
    }
    cases.push((
        Family::Llama,
        Options {
            bias: true,
            ..Options::for_family(Family::Llama)
        },
    ));
    for (family, options) in cases {
        let original = tempfile::tempdir().unwrap();
        let original = original.path();
        let bytes = Gguf::convert(family, &options, original).to_bytes(GgmlDType::F32);
        let unpacked = unpack(&original.join("model.gguf"), &bytes).unwrap();
        let folders = [original, unpacked.path()];
        let label = format!("{family:?} {:?}", options.rope);
        let ids = folders.map(|folder| {
            import_model(folder)
                .unwrap()
                .tokenizer
                .encode(TEXT)
                .unwrap()
        });
        assert_eq!(ids[0], ids[1], "{label}");
        assert_close(
            &logits(folders[1], &ids[0]),
            &logits(original, &ids[0]),
            &label,
        );
        let chats = folders.map(|folder| {
            let template = ChatTemplate::read(folder).unwrap().unwrap();
            template.render(&[Message::new("user", "Hello")]).unwrap()
        });
        assert_eq!(chats[0], chats[1], "{label}");
        assert_eq!(
            end_tokens(folders[1]).unwrap(),
            end_tokens(original).unwrap()
        );
        assert_eq!(dequantised_from(folders[1]).unwrap(), None);
    }
}

#[test]
fn logits_match_a_decoder_that_rotates_as_llama_cpp_does() {
    let folder = tempfile::tempdir().unwrap();
    let bytes = mistral(folder.path()).to_bytes(GgmlDType::F32);
    let unpacked = unpack(&folder.path().join("model.gguf"), &bytes).unwrap();
    let mut file = Cursor::new(bytes);
    let content = Content::read(&mut file).unwrap();
    let mut candle =
        quantized_llama::ModelWeights::from_gguf(content, &mut file, &Device::Cpu).unwrap();
    let ids = [0u32, 77, 300, 12, 150, 99, 201];
    let expected = candle
        .forward(&Tensor::new(&[ids], &Device::Cpu).unwrap(), 0)
        .unwrap();
    let expected: Vec<f32> = expected.flatten_all().unwrap().to_vec1().unwrap();
    let found = logits(unpacked.path(), &ids);
    assert_close(
        &found[found.len() - expected.len()..],
        &expected,
        "last token",
    );
}

#[test]
fn every_type_is_dequantised_like_candle_in_any_range_of_rows() {
    use GgmlDType::{BF16, F16, Q2K, Q3K, Q4_0, Q4_1, Q4K, Q5_0, Q5_1, Q5K, Q6K, Q8_0};
    const WIDTH: usize = 256;
    let options = Options {
        width: WIDTH,
        ffn: WIDTH,
        head_dim: 64,
        kv_heads: 1,
        layers: 1,
        tied: true,
        ..Options::for_family(Family::Mistral)
    };
    let folder = tempfile::tempdir().unwrap();
    let gguf = Gguf::convert(Family::Mistral, &options, folder.path());
    for dtype in [
        F16, BF16, Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q2K, Q3K, Q4K, Q5K, Q6K,
    ] {
        let bytes = gguf.to_bytes(dtype);
        let unpacked = unpack(&folder.path().join("model.gguf"), &bytes).unwrap();
        let tensors = import_model(unpacked.path()).unwrap().tensors;
        let mut file = Cursor::new(bytes);
        let content = Content::read(&mut file).unwrap();
        let stored = content
            .tensor(&mut file, "blk.0.attn_q.weight", &Device::Cpu)
            .unwrap();
        let pairs = stored
            .dequantize(&Device::Cpu)
            .unwrap()
            .reshape((4, 32, 2, WIDTH));
        let halves = pairs.unwrap().transpose(1, 2).unwrap();
        let expected: Vec<f32> = halves.flatten_all().unwrap().to_vec1().unwrap();
        for rows in [0..WIDTH, 61..131] {
            let name = "model.layers.0.self_attn.q_proj.weight";
            let found = tensors.rows(name, &[WIDTH; 2], rows.clone()).unwrap();
            assert!(
                found == expected[rows.start * WIDTH..rows.end * WIDTH],
                "{dtype:?}"
            );
        }
        let format = dequantised_from(unpacked.path()).unwrap();
        let name = format!("GGUF {dtype:?}").replace('K', "_K");
        assert_eq!(format, (dtype.block_size() > 1).then_some(name));
    }
}

#[test]
fn sentencepiece_vocabularies_give_the_ids_of_sentencepiece() {
    let folder = tempfile::tempdir().unwrap();
    let bytes = std::fs::read(fixture("llama-Q8_0.gguf")).unwrap();
    let unpacked = unpack(&folder.path().join("model.gguf"), &bytes).unwrap();
    let tokenizer = TextTokenizer::published(unpacked.path()).unwrap();
    let cases = std::fs::read(fixture("sentencepiece.json")).unwrap();
    let cases: Vec<(String, Vec<u32>)> = serde_json::from_slice(&cases).unwrap();
    assert!(!cases.is_empty());
    for (text, ids) in cases {
        assert_eq!(tokenizer.encode(&text).unwrap(), ids, "{text:?}");
        assert_eq!(tokenizer.decode(&ids, false).unwrap(), text);
    }
}

#[test]
fn the_fidelity_report_names_the_quantised_source() {
    let folder = tempfile::tempdir().unwrap();
    let bytes = std::fs::read(fixture("llama-Q8_0.gguf")).unwrap();
    let unpacked = unpack(&folder.path().join("model.gguf"), &bytes).unwrap();
    let plan = Plan::read(unpacked.path(), &QuantiseOptions::default()).unwrap();
    let steps = Steps::new(
        plan.clone(),
        &import_model(unpacked.path()).unwrap().tensors,
    )
    .unwrap();
    let mut streams = vec![Vec::new()];
    let mut summaries = Vec::new();
    for segment in 0..plan.segments() - 1 {
        let scanned = steps.scan(segment, &streams[segment]).unwrap();
        streams.push(scanned.stream);
        summaries.push(scanned.summary);
    }
    let mut test_stream = Vec::new();
    let mut descriptions = Vec::new();
    let mut statistics = Vec::new();
    for (segment, settings) in plan.choose(&summaries).unwrap().iter().enumerate() {
        let quantised = steps
            .quantise(segment, settings, &streams[segment])
            .unwrap();
        let measured = steps
            .measure(
                segment,
                &quantised.description,
                &quantised.weights,
                &test_stream,
            )
            .unwrap();
        descriptions.push(quantised.description);
        statistics.push(measured.statistics);
        test_stream = measured.streams;
    }
    let assembled = plan.assemble(&descriptions, &statistics).unwrap();
    assembled.fidelity.check().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&assembled.report).unwrap();
    assert_eq!(report["dequantised_from"], "GGUF Q8_0");
}

/// Model ids cover the generated files, so the same GGUF file must always give the same bytes.
#[test]
fn generated_files_never_change() {
    let folder = tempfile::tempdir().unwrap();
    let sentencepiece = std::fs::read(fixture("llama-Q8_0.gguf")).unwrap();
    let byte_level = mistral(folder.path()).to_bytes(GgmlDType::F16);
    let mut hasher = blake3::Hasher::new();
    for bytes in [sentencepiece, byte_level] {
        let unpacked = unpack(&folder.path().join("model.gguf"), &bytes).unwrap();
        for name in ["config.json", "tokenizer.json", "tokenizer_config.json"] {
            hasher.update(&std::fs::read(unpacked.path().join(name)).unwrap());
        }
    }
    assert_eq!(&hasher.finalize().to_hex()[..16], "91c5cf5778991fdb");
}

#[test]
fn unsupported_models_are_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("model.gguf");
    let valid = mistral(folder.path());
    for (key, value, phrase) in [
        ("split.count", Value::U16(3), "3 parts of a split"),
        ("general.architecture", text("clip"), "vision model"),
        ("general.architecture", text("mamba"), "`mamba`"),
        ("general.type", text("adapter"), "adapter"),
        ("llama.expert_count", Value::U32(8), "expert_used_count"),
        ("llama.attention.clamp_kqv", Value::F32(8.0), "clamp_kqv"),
        (
            "llama.rope.dimension_count",
            Value::U32(8),
            "dimension_count",
        ),
        ("llama.rope.scaling.type", text("other"), "scaling.type"),
        ("llama.block_count", Value::U32(3), "lacks the tensor"),
        ("llama.block_count", Value::U32(1), "does not use"),
        ("llama.block_count", Value::U64(1 << 40), "block_count"),
        ("llama.block_count", text("2"), "not one integer"),
        (
            "llama.feed_forward_length",
            Value::U32(64),
            "in shape [96, 64]",
        ),
        ("tokenizer.ggml.model", text("t5"), "`t5`"),
        ("tokenizer.ggml.pre", text("other"), "pre-tokenizer `other`"),
        ("tokenizer.ggml.merges", texts(["z z"]), "merge `z z`"),
        ("tokenizer.ggml.tokens", texts(["a"; 320]), "`a` twice"),
        (
            "tokenizer.ggml.eos_token_id",
            Value::U32(320),
            "not a token",
        ),
    ] {
        let mut gguf = valid.clone();
        gguf.set(key, value);
        assert_refused(&path, &gguf.to_bytes(GgmlDType::F32), &[phrase]);
    }
    assert_refused(&path, &valid.to_bytes(GgmlDType::Q8_1), &["Q8_1", "Q8_0"]);
    let mut oversized = valid;
    let long_token = "a".repeat(2048);
    let tokens = std::iter::repeat_n(long_token.as_str(), 8193);
    oversized.set("tokenizer.ggml.tokens", texts(tokens));
    let bytes = oversized.to_bytes(GgmlDType::F32);
    assert_refused(&path, &bytes, &["bytes of tokens"]);
}

#[test]
fn damaged_files_are_refused_with_the_cause() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("model.gguf");
    let bytes = std::fs::read(fixture("llama-Q8_0.gguf")).unwrap();
    for length in [3, 20, 500, bytes.len() / 2, bytes.len() - 40] {
        assert_refused(&path, &bytes[..length], &["truncated"]);
    }
    // The header has the tensor count at 8, the key count at 16 and the first key's length at 24.
    for (offset, phrase) in [(8, "tensor count"), (16, "kv count"), (24, "length")] {
        let huge = (1u64 << 60).to_le_bytes();
        assert_refused(&path, &patched(&bytes, offset, &huge), &[phrase]);
        let beyond_the_file = 60_000u64.to_le_bytes();
        assert_refused(&path, &patched(&bytes, offset, &beyond_the_file), &["GGUF"]);
    }
    // A matrix's name is followed by its rank, its two sizes and its type.
    let name = b"token_embd.weight";
    let type_offset = find(&bytes, name) + name.len() + 20;
    let unknown_type = patched(&bytes, type_offset, &[200]);
    assert_refused(&path, &unknown_type, &["quantisation type", "200"]);
    assert_refused(&path, b"<!doctype html>", &["web page"]);
    unpack_mutations(&path, &bytes, |folder| {
        let imported = import_model(folder).unwrap();
        let _ = imported.tokenizer.encode(TEXT);
        let _ = FloatDecoder::build(&imported).and_then(|graph| graph.float_layer(0));
    });
}

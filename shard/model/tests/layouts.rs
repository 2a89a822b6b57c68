//! Tests the alternative checkpoint layouts that transformers accepts: with or without the tensor
//! name prefix of the wrapper class, with or without a stored head, and in one file or several.
//! Every layout must compute the same function. Also tests models that can be imported but not
//! quantised to int8.

use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward::forward;
use obelysk_model::import::import_model;
use obelysk_model::quantise::{QuantiseOptions, quantise_int8};
use obelysk_model::toy::Prng;
use obelysk_test_models::tiny::{self, Family, Options, WeightFormat};
use safetensors::{Dtype, SafeTensors, tensor::TensorView};
use std::path::Path;
use tempfile::TempDir;

/// The name, shape and raw bytes of each tensor.
type Tensors = Vec<(String, Vec<usize>, Vec<u8>)>;

/// Writes a tiny f32 model and applies `change` to its tensors.
fn modified_model(family: Family, change: impl FnOnce(&mut Tensors)) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(
        family,
        folder.path(),
        1,
        &Options {
            stored: WeightFormat::F32,
            ..Options::for_family(family)
        },
    )
    .unwrap();
    let path = folder.path().join("model.safetensors");
    let bytes = std::fs::read(&path).unwrap();
    let stored = SafeTensors::deserialize(&bytes).unwrap();
    let mut tensors: Tensors = stored
        .iter()
        .map(|(n, v)| (n.to_owned(), v.shape().to_vec(), v.data().to_vec()))
        .collect();
    change(&mut tensors);
    let views = tensors.iter().map(|(n, s, b)| {
        (
            n.as_str(),
            TensorView::new(Dtype::F32, s.clone(), b).unwrap(),
        )
    });
    std::fs::write(path, safetensors::serialize(views, None).unwrap()).unwrap();
    folder
}

fn graph(folder: &Path) -> FloatDecoder {
    FloatDecoder::build(&import_model(folder).unwrap()).unwrap()
}

/// Returns `n` token ids determined by `seed`, valid in every tiny vocabulary.
fn ids(seed: u64, n: usize) -> Vec<u32> {
    let mut rng = Prng::new(seed);
    (0..n).map(|_| rng.range(0, 319) as u32).collect()
}

fn logits(folder: &Path) -> Vec<f32> {
    forward(&graph(folder), &ids(3, 12), &mut |_, _, _, _| {}).unwrap()
}

#[test]
fn the_tensor_name_prefix_is_optional() {
    for (family, prefix) in [
        (Family::Gpt2, "transformer."),
        (Family::Qwen2, "model."),
        (Family::Gemma2, "model."),
    ] {
        let expected = logits(modified_model(family, |_| ()).path());
        let unprefixed = modified_model(family, |tensors| {
            tensors.iter_mut().for_each(|(name, ..)| {
                *name = name.strip_prefix(prefix).unwrap_or(name).to_owned()
            });
        });
        assert_eq!(logits(unprefixed.path()), expected, "{family:?}");
    }
}

#[test]
fn attention_masks_in_gpt2_checkpoints_are_ignored() {
    let with_extra_tensor = |name: &'static str| {
        modified_model(Family::Gpt2, |tensors| {
            tensors.push((name.to_owned(), vec![1, 1, 4, 4], vec![0; 64]))
        })
    };
    let expected = logits(modified_model(Family::Gpt2, |_| ()).path());
    for name in ["transformer.h.0.attn.bias", "h.1.attn.masked_bias"] {
        assert_eq!(logits(with_extra_tensor(name).path()), expected, "{name}");
    }
    let error = FloatDecoder::build(
        &import_model(with_extra_tensor("transformer.h.0.attn.scale").path()).unwrap(),
    )
    .err()
    .unwrap();
    assert!(error.to_string().contains("no place"), "{error}");
}

#[test]
fn a_stored_head_is_tied_only_if_it_equals_the_embedding() {
    let embedding_index = |tensors: &Tensors| {
        tensors
            .iter()
            .position(|(name, ..)| name.ends_with("embed_tokens.weight"))
            .unwrap()
    };
    let head = "lm_head.weight".to_owned();
    let original = modified_model(Family::Gemma2, |_| ());
    let tied_logits = logits(original.path());
    // A head that duplicates the embedding, and a head stored without an embedding, both count as
    // tied.
    for alone in [false, true] {
        let folder = modified_model(Family::Gemma2, |tensors| {
            let index = embedding_index(tensors);
            let copy = (
                head.clone(),
                tensors[index].1.clone(),
                tensors[index].2.clone(),
            );
            if alone {
                tensors[index] = copy
            } else {
                tensors.push(copy)
            }
        });
        assert!(graph(folder.path()).config.tied);
        assert_eq!(logits(folder.path()), tied_logits, "alone: {alone}");
    }
    // A head with different values is untied, as in transformers 5.
    let folder = modified_model(Family::Gemma2, |tensors| {
        let (_, shape, mut bytes) = tensors[embedding_index(tensors)].clone();
        bytes.rotate_left(4 * shape[1]);
        tensors.push((head.clone(), shape, bytes));
    });
    let untied = graph(folder.path());
    assert!(
        !untied.config.tied
            && untied.head_rows(0..1).unwrap() == untied.embedding_rows(1..2).unwrap()
    );
    let untied_logits = logits(folder.path());
    let vocab = 320;
    assert_eq!(untied_logits[..vocab - 1], tied_logits[1..vocab]);
}

#[test]
fn a_single_weight_file_takes_precedence_over_an_index() {
    let folder = modified_model(Family::Llama, |_| ());
    let expected = logits(folder.path());
    let index = r#"{"weight_map": {"model.norm.weight": "model-00001-of-00001.safetensors"}}"#;
    std::fs::write(folder.path().join("model.safetensors.index.json"), index).unwrap();
    assert_eq!(logits(folder.path()), expected);
}

#[cfg(feature = "heavy-tests")]
#[test]
fn gpt2_layers_match_the_checkpoint_tensors() {
    let folder = modified_model(Family::Gpt2, |_| ());
    let graph = graph(folder.path());
    let stored = candle_core::safetensors::load(
        folder.path().join("model.safetensors"),
        &candle_core::Device::Cpu,
    )
    .unwrap();
    let matrix = |name: &str| {
        stored[name]
            .t()
            .unwrap()
            .flatten_all()
            .unwrap()
            .to_vec1::<f32>()
            .unwrap()
    };
    let vector = |name: &str| {
        stored[name]
            .flatten_all()
            .unwrap()
            .to_vec1::<f32>()
            .unwrap()
    };
    let layer = graph.float_layer(1).unwrap();
    let attention = matrix("transformer.h.1.attn.c_attn.weight");
    assert_eq!([layer.q, layer.k, layer.v].concat(), attention);
    assert_eq!(
        [layer.q_bias, layer.k_bias, layer.v_bias]
            .map(Option::unwrap)
            .concat(),
        vector("transformer.h.1.attn.c_attn.bias")
    );
    assert_eq!(
        (layer.o, layer.o_bias.unwrap()),
        (
            matrix("transformer.h.1.attn.c_proj.weight"),
            vector("transformer.h.1.attn.c_proj.bias")
        )
    );
    assert_eq!(
        (layer.attn_norm, layer.attn_norm_bias.unwrap()),
        (
            vector("transformer.h.1.ln_1.weight"),
            vector("transformer.h.1.ln_1.bias")
        )
    );
    assert_eq!(
        (layer.ffn_norm, layer.ffn_norm_bias.unwrap()),
        (
            vector("transformer.h.1.ln_2.weight"),
            vector("transformer.h.1.ln_2.bias")
        )
    );
    assert_eq!(
        (layer.gate, layer.gate_bias.unwrap()),
        (
            matrix("transformer.h.1.mlp.c_fc.weight"),
            vector("transformer.h.1.mlp.c_fc.bias")
        )
    );
    assert_eq!(
        (layer.down, layer.down_bias.unwrap()),
        (
            matrix("transformer.h.1.mlp.c_proj.weight"),
            vector("transformer.h.1.mlp.c_proj.bias")
        )
    );
    assert!(layer.up.is_empty());
    let norm = (
        graph.final_norm().unwrap(),
        graph.final_norm_bias().unwrap().unwrap(),
    );
    assert_eq!(
        norm,
        (
            vector("transformer.ln_f.weight"),
            vector("transformer.ln_f.bias")
        )
    );
    assert_eq!(
        graph.position_rows(0..512).unwrap().unwrap(),
        vector("transformer.wpe.weight")
    );
}

#[test]
fn the_int8_quantiser_rejects_gpt2_and_accepts_qwen2() {
    let sequences: Vec<Vec<u32>> = (0..3).map(|seed| ids(seed, 24)).collect();
    let quantise = |family| {
        quantise_int8(
            &graph(modified_model(family, |_| ()).path()),
            &sequences,
            &QuantiseOptions::default(),
            &|_, _| (),
        )
    };
    let text = quantise(Family::Gpt2).err().unwrap().to_string();
    assert!(
        text.contains("GPT2LMHeadModel")
            && text.contains("cannot have int8 weights")
            && text.contains("--weights int16"),
        "{text}"
    );
    assert_eq!(
        quantise(Family::Qwen2)
            .unwrap()
            .model
            .descriptor
            .layer_count(),
        2
    );
}

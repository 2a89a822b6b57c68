//! Generates a tiny GPT-2 checkpoint. GPT-2 has its own names for settings and tensors, stores
//! matrices as `[inputs, outputs]`, and has a bias in every layer norm and projection of its
//! blocks.

use super::{BOS, EOS};
use super::{Options, Tensors};
use obelysk_model::toy::Prng;
use serde_json::{Value, json};

/// Returns the `config.json`. The head size is `width / heads`, so [`Options::head_dim`] is
/// ignored.
pub fn config(options: &Options) -> Value {
    json!({
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "activation_function": "gelu_new",
        "attn_pdrop": 0.1,
        "bos_token_id": BOS,
        "eos_token_id": EOS,
        "layer_norm_epsilon": 1e-5,
        "n_ctx": options.positions,
        "n_embd": options.width,
        "n_head": options.heads,
        "n_inner": options.ffn,
        "n_layer": options.layers,
        "n_positions": options.positions,
        "summary_type": "cls_index",
        "tie_word_embeddings": options.tied,
        "vocab_size": options.vocab,
    })
}

/// Returns the tensors. Gains and biases differ between channels, so that tests notice if any of
/// them is ignored.
pub fn tensors(seed: u64, options: &Options) -> Tensors {
    let mut rng = Prng::new(seed);
    let mut out = Tensors::new();
    let mut add_tensor = |name: &str, shape: &[usize], centre: f32, spread: f32| {
        let n = shape.iter().product();
        let data = (0..n)
            .map(|_| centre + spread * rng.range(-32_768, 32_767) as f32 / 32_768.0)
            .collect();
        out.insert(name.to_owned(), (shape.to_vec(), data));
    };
    let width = options.width;
    let ffn = options.ffn;
    // Uniform weights with this spread preserve the variance of their inputs.
    let unit_gain_spread = |inputs: usize| (3.0 / inputs as f32).sqrt();
    add_tensor("transformer.wte.weight", &[options.vocab, width], 0.0, 1.0);
    add_tensor(
        "transformer.wpe.weight",
        &[options.positions, width],
        0.0,
        0.5,
    );
    if !options.tied {
        add_tensor(
            "lm_head.weight",
            &[options.vocab, width],
            0.0,
            2.0 * unit_gain_spread(width),
        );
    }
    let layer_norms = (0..options.layers)
        .flat_map(|layer| ["ln_1", "ln_2"].map(|name| format!("h.{layer}.{name}")));
    for name in std::iter::once("ln_f".to_owned()).chain(layer_norms) {
        add_tensor(&format!("transformer.{name}.weight"), &[width], 1.0, 0.25);
        add_tensor(&format!("transformer.{name}.bias"), &[width], 0.0, 0.25);
    }
    for layer in 0..options.layers {
        let matrices = [
            ("attn.c_attn", width, 3 * width),
            ("attn.c_proj", width, width),
            ("mlp.c_fc", width, ffn),
            ("mlp.c_proj", ffn, width),
        ];
        for (name, inputs, outputs) in matrices {
            add_tensor(
                &format!("transformer.h.{layer}.{name}.weight"),
                &[inputs, outputs],
                0.0,
                unit_gain_spread(inputs),
            );
            add_tensor(
                &format!("transformer.h.{layer}.{name}.bias"),
                &[outputs],
                0.0,
                0.25,
            );
        }
    }
    out
}

//! Lists the other names and arrangements under which checkpoints store a layer's tensors.
//!
//! A family's [`Layout`] has one spelling. But publishers have names of their own, `transformers`
//! can save those that it uses in memory, and quantisers split stacked experts into matrices.

use crate::layout::{DenseLayout, ExpertLayout, Layout};

/// Lists the three arrangements of experts for each module that can hold them.
macro_rules! expert_layouts {
    ($($block:literal),*) => {
        &[$(
            ExpertLayout::Separate(DenseLayout::named($block)),
            ExpertLayout::Separate(DenseLayout {
                block: $block,
                matrices: ["w1", "w3", "w2"],
            }),
            ExpertLayout::Stacked {
                gate_and_up: concat!($block, ".gate_up_proj"),
                down: concat!($block, ".down_proj"),
                by_input: false,
                is_interleaved: false,
            },
        )*]
    };
}

/// The arrangements of experts that any family may have besides its own.
pub const EXPERT_LAYOUTS: &[ExpertLayout] = expert_layouts![
    "mlp.experts",
    "block_sparse_moe.experts",
    "feed_forward.experts",
    "moe.experts",
    "experts"
];

/// Returns the name that `layout` has for a tensor, if its canonical name is another spelling.
pub fn respell(layout: &Layout, name: &str) -> Option<String> {
    let (layer, part) = name.strip_prefix("model.layers.")?.split_once('.')?;
    let part = respell_part(layout, part)?;
    Some(format!("model.layers.{layer}.{part}"))
}

fn respell_part(layout: &Layout, name: &str) -> Option<String> {
    let router = layout.router;
    match name {
        "self_attn.attention_sink_bias" => Some("self_attn.sinks".to_owned()),
        "mlp.gate.weight" | "mlp.router.gate.weight" | "block_sparse_moe.router.weight" => {
            Some(format!("{router}.weight"))
        }
        "mlp.expert_bias"
        | "mlp.e_score_correction_bias"
        | "block_sparse_moe.e_score_correction_bias" => {
            Some(format!("{router}.e_score_correction_bias"))
        }
        _ => {
            let matrix = name.strip_prefix("mlp.shared_mlp.")?;
            Some(format!("{}.{matrix}", layout.shared_expert.block))
        }
    }
}

/// Returns whether the model's function does not depend on a tensor: it chooses keys in longer texts
/// than the model accepts, or it only drafts tokens.
pub fn is_left_out(layout: &Layout, name: &str) -> bool {
    (layout.has_indexer && name.contains(".self_attn.indexer.")) || name.starts_with("model.mtp.")
}

//! Normalises the names of stored tensors. Checkpoints of the same model are saved with or without
//! the prefix of the wrapping class, and some old ones use different names for norm parameters.
//! Like `transformers`, the importer accepts all of these.

/// The prefix that a decoder's wrapping class adds, and the name prefixes of the inner model's
/// tensors that receive it.
const DECODER_PREFIXES: [(&str, &[&str]); 2] = [
    ("model.", &["embed_tokens.", "layers.", "norm."]),
    ("transformer.", &["wte.", "wpe.", "h.", "ln_f."]),
];

/// Legacy names of norm parameters, with their current names.
const LEGACY_NORM_NAMES: [(&str, &str); 2] = [
    ("LayerNorm.gamma", "LayerNorm.weight"),
    ("LayerNorm.beta", "LayerNorm.bias"),
];

/// Returns the name that the graph builders look up: without the prefix for encoders, with it for
/// decoders.
pub fn canonical_name(stored: &str) -> String {
    let stored = super::multimodal::text_tensor_name(stored).unwrap_or(stored);
    let name = stored.strip_prefix("bert.").unwrap_or(stored);
    for (old, new) in LEGACY_NORM_NAMES {
        if let Some(before) = name.strip_suffix(old) {
            return format!("{before}{new}");
        }
    }
    let missing_prefix = DECODER_PREFIXES
        .iter()
        .find(|(_, parts)| parts.iter().any(|part| name.starts_with(part)));
    missing_prefix.map_or_else(|| name.to_owned(), |(prefix, _)| format!("{prefix}{name}"))
}

/// Returns whether a float matrix of this canonical name is stored as `[inputs, outputs]`, as in
/// GPT-2's layers.
pub fn is_stored_by_input(name: &str) -> bool {
    name.starts_with("transformer.h.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_variants_map_to_the_canonical_name() {
        for (stored, name) in [
            (
                "bert.embeddings.LayerNorm.gamma",
                "embeddings.LayerNorm.weight",
            ),
            (
                "encoder.layer.0.output.LayerNorm.beta",
                "encoder.layer.0.output.LayerNorm.bias",
            ),
            ("embeddings.LayerNorm.weight", "embeddings.LayerNorm.weight"),
            (
                "layers.3.mlp.up_proj.weight",
                "model.layers.3.mlp.up_proj.weight",
            ),
            (
                "model.layers.3.mlp.up_proj.weight",
                "model.layers.3.mlp.up_proj.weight",
            ),
            ("language_model.lm_head.weight", "lm_head.weight"),
            ("model.language_model.norm.weight", "model.norm.weight"),
            ("norm.weight", "model.norm.weight"),
            (
                "h.0.attn.c_attn.weight",
                "transformer.h.0.attn.c_attn.weight",
            ),
            ("transformer.wte.weight", "transformer.wte.weight"),
            ("lm_head.weight", "lm_head.weight"),
        ] {
            assert_eq!(canonical_name(stored), name, "{stored}");
        }
    }
}

//! Reads the settings of a mixture of experts from `config.json`.

use super::ImportError;
use super::family::Family;
use super::fields::Fields;
use obelysk_protocol::circuit::descriptor::Experts;
use serde_json::json;

// The error messages below state these limits.
const _: () = assert!(Experts::MAX_COUNT == 256 && Experts::MAX_ACTIVE == 16);

/// A mixture of experts, each a gated feed-forward block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpertConfig {
    /// Number of experts in a layer.
    pub count: usize,
    /// Number of experts that each token uses.
    pub active: usize,
    /// Whether the router's softmax covers only the chosen experts, rather than all.
    pub renormalise: bool,
    /// Whether the routing weight is the sigmoid of the logit, and scales the expert's input
    /// instead of its output.
    pub scales_input: bool,
    /// Whether the router and the gate and up projections have biases.
    pub has_biases: bool,
}

impl ExpertConfig {
    pub(crate) const fn new(count: usize, active: usize, renormalise: bool) -> Self {
        Self {
            count,
            active,
            renormalise,
            scales_input: false,
            has_biases: false,
        }
    }

    /// Reads the settings, or returns `None` for a dense family.
    pub(super) fn read(family: Family, fields: &mut Fields) -> Result<Option<Self>, ImportError> {
        let defaults = match family {
            Family::GraniteMoe | Family::Mixtral => Self::new(8, 2, true),
            Family::Qwen3Moe => Self::new(128, 8, false),
            Family::Olmoe => Self::new(64, 8, false),
            Family::Llama4 => Self {
                scales_input: true,
                ..Self::new(16, 1, true)
            },
            Family::GptOss => Self {
                has_biases: true,
                ..Self::new(128, 4, true)
            },
            _ => return Ok(None),
        };
        reject_other_blocks(fields)?;
        let count = read_count(fields)?.unwrap_or(defaults.count);
        let active = fields.take_size_or("num_experts_per_tok", usize::MAX, defaults.active)?;
        if active > count.min(Experts::MAX_ACTIVE as usize) {
            let supported = "at most 16 experts per token, and no more than there are in a layer";
            return Err(fields.unsupported_error("num_experts_per_tok", &json!(active), supported));
        }
        if defaults.scales_input && active > 1 {
            let supported = "one routed expert per token";
            return Err(fields.unsupported_error("num_experts_per_tok", &json!(active), supported));
        }
        // The families that renormalise by default have no setting for it.
        let renormalise = defaults.renormalise || fields.take_flag("norm_topk_prob", false)?;
        Ok(Some(Self {
            count,
            active,
            renormalise,
            ..defaults
        }))
    }
}

/// Reads the number of experts, for which `transformers` has two names.
fn read_count(fields: &mut Fields) -> Result<Option<usize>, ImportError> {
    let mut found = None;
    for name in ["num_local_experts", "num_experts"] {
        let Some(count) = fields.take_size(name, usize::MAX)? else {
            continue;
        };
        if !(2..=Experts::MAX_COUNT as usize).contains(&count) {
            return Err(fields.unsupported_error(name, &json!(count), "2 to 256 experts"));
        }
        if found.replace(count).is_some_and(|other| other != count) {
            let supported = "the same number in num_local_experts";
            return Err(fields.unsupported_error(name, &json!(count), supported));
        }
    }
    Ok(found)
}

/// Rejects shared experts, and dense layers among the sparse ones.
fn reject_other_blocks(fields: &mut Fields) -> Result<(), ImportError> {
    for name in [
        "shared_intermediate_size",
        "shared_expert_intermediate_size",
        "n_shared_experts",
    ] {
        fields.require_if_present(name, &json!(0), "no shared experts")?;
    }
    let supported = "experts in every layer";
    fields.require_if_present("decoder_sparse_step", &json!(1), supported)?;
    fields.require_if_present("mlp_only_layers", &json!([]), supported)
}

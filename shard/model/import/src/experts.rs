//! Reads the settings of a mixture of experts from `config.json`.

use super::ImportError;

use super::fields::Fields;
use obelysk_protocol::circuit::descriptor::{Experts, SigmoidRouting};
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
    /// The groups of experts, if they are ranked and weighted by their sigmoids.
    pub sigmoid_groups: Option<ExpertGroups>,
}

impl ExpertConfig {
    pub(crate) const fn new(count: usize, active: usize, renormalise: bool) -> Self {
        Self {
            count,
            active,
            renormalise,
            scales_input: false,
            has_biases: false,
            sigmoid_groups: None,
        }
    }

    /// Returns sigmoid routing without groups.
    pub(crate) const fn sigmoid(count: usize, active: usize) -> Self {
        Self {
            sigmoid_groups: Some(ExpertGroups::ONE),
            ..Self::new(count, active, true)
        }
    }

    /// Reads the settings, of which `self` has the defaults.
    pub(super) fn read(self, fields: &mut Fields) -> Result<Self, ImportError> {
        self.read_named(fields, "num_experts")
    }

    /// Like [`Self::read`], for a class with this other name for `num_local_experts`.
    pub(super) fn read_named(
        self,
        fields: &mut Fields,
        count_field: &str,
    ) -> Result<Self, ImportError> {
        refuse_other_blocks(fields);
        let count = read_count(fields, count_field)?.unwrap_or(self.count);
        let active = fields.take_size_or("num_experts_per_tok", usize::MAX, self.active)?;
        if active > count.min(Experts::MAX_ACTIVE as usize) {
            let supported = "at most 16 experts per token, and no more than there are in a layer";
            fields.refuse("num_experts_per_tok", &json!(active), supported);
        } else if self.scales_input && active > 1 {
            fields.refuse(
                "num_experts_per_tok",
                &json!(active),
                "one routed expert per token",
            );
        }
        // The families that renormalise by default have no setting for it.
        let renormalise = self.renormalise || fields.take_flag("norm_topk_prob", false)?;
        Ok(Self {
            count,
            active: active.min(count),
            renormalise,
            ..self
        })
    }

    /// Returns the checkpoint's index of each expert. It stores one group after another, whereas
    /// expert e of the circuits is in group `e % groups`.
    pub fn stored_order(self) -> impl Iterator<Item = usize> {
        let groups = self.sigmoid_groups.map_or(1, |groups| groups.count);
        (0..self.count).map(move |e| e % groups * (self.count / groups) + e / groups)
    }
}

/// The groups of sigmoid routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpertGroups {
    /// Number of groups.
    pub count: usize,
    /// Number of groups that a token may use.
    pub active: usize,
}

impl ExpertGroups {
    const ONE: Self = Self {
        count: 1,
        active: 1,
    };

    pub(super) fn read(fields: &mut Fields, experts: ExpertConfig) -> Result<Self, ImportError> {
        let count = fields.take_size_or("n_group", experts.count, 1)?;
        let active = fields.take_size_or("topk_group", count, 1)?;
        if active == count {
            return Ok(Self::ONE);
        }
        let groups = Self { count, active };
        let shape = Experts::new(experts.count as u32, experts.active as u32, true, 1);
        if !groups.routing(vec![0; experts.count]).suits(shape) {
            let supported = "a power of two of equal groups of two or more experts, of which at \
                             most 16 are active and hold enough experts for a token";
            fields.refuse("n_group", &json!(count), supported);
        }
        Ok(groups)
    }

    /// Returns the layer feature with these integer biases.
    pub const fn routing(self, bias: Vec<i32>) -> SigmoidRouting {
        SigmoidRouting::new(self.count as u32, self.active as u32, bias)
    }
}

/// Reads the number of experts, for which `transformers` has two names.
fn read_count(fields: &mut Fields, other_name: &str) -> Result<Option<usize>, ImportError> {
    let mut found = None;
    for name in ["num_local_experts", other_name] {
        let Some(count) = fields.take_size(name, usize::MAX)? else {
            continue;
        };
        if !(2..=Experts::MAX_COUNT as usize).contains(&count) {
            fields.refuse(name, &json!(count), "2 to 256 experts");
        } else if found.replace(count).is_some_and(|other| other != count) {
            fields.refuse(name, &json!(count), "the same number in num_local_experts");
        }
    }
    Ok(found)
}

/// Refuses shared experts and dense layers, unless the family has already read those settings.
fn refuse_other_blocks(fields: &mut Fields) {
    for name in [
        "shared_intermediate_size",
        "shared_expert_intermediate_size",
        "n_shared_experts",
    ] {
        fields.require(name, &json!(0), "no shared experts");
    }
    let supported = "experts in every layer";
    fields.require("decoder_sparse_step", &json!(1), supported);
    fields.require("mlp_only_layers", &json!([]), supported);
}

/// The activation of gpt-oss, which clamps both the gate and the up projection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClampedSwiglu {
    pub(crate) alpha: f64,
    pub(crate) limit: f64,
}

impl ClampedSwiglu {
    /// Returns `g sigmoid(alpha g)` for `g = min(x, limit)`.
    #[must_use]
    #[inline]
    pub fn gate(&self, x: f64) -> f64 {
        let gate = x.min(self.limit);
        gate / (1.0 + libm::exp(-self.alpha * gate))
    }

    /// Returns the range to which the up projection is clamped. The model adds 1 after its clamp;
    /// here the bias and this range include it.
    #[must_use]
    pub fn up_range(&self) -> [f64; 2] {
        [1.0 - self.limit, 1.0 + self.limit]
    }

    /// Returns the gate and up bias of the channel that carries the down projection's bias. It is
    /// large enough to be rounded precisely, and is not clamped.
    pub fn constant_input(&self) -> f32 {
        self.limit.min(4.0) as f32
    }
}

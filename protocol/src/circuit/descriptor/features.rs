//! Describes the optional *features* of an int16 decoder's layer: the steps that newer model
//! families add to a Llama layer. `docs/specification/layer-features.md` defines their integer
//! semantics.

use super::{Bias, DeltaRule, DenseBlock, Int16Layer, Int16Model, Latents, SigmoidRouting, Slice};

/// The optional steps of a layer. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LayerFeatures {
    /// Number of bits that are rounded off the incoming residual stream, after its norm is taken.
    pub stream_shift: u8,
    /// Rotary frequencies that replace [`Int16Model::frequencies`] in this layer.
    pub frequencies: Option<Vec<u64>>,
    /// Norms of the queries and keys, before their rotation.
    pub qk_norm: Option<QkNorm>,
    /// A soft cap on attention scores.
    pub score_cap: Option<SoftCap>,
    /// Norms of the outputs of attention and of the feed-forward block.
    pub post_norms: Option<[PostNorm; 2]>,
    /// Routed experts in place of the dense feed-forward block.
    pub experts: Option<Experts>,
    /// The part of a transformer layer that this layer is limited to.
    pub slice: Option<Slice>,
    /// For each query head in proof order, a logit with 10 fractional bits that takes part in its
    /// softmax but has no value. Empty without such attention sinks.
    pub sinks: Vec<i32>,
    /// Biases added to the value accumulators, in proof order, or empty. Without sinks, attention
    /// weights sum to one, and these biases can be folded into the output projection's.
    pub v_bias: Vec<i32>,
    /// A bias on the router's accumulator for each expert, or empty.
    pub router_bias: Vec<i32>,
    /// A soft cap on the logits of the head that follows. Only the last layer can have it.
    pub logit_cap: Option<SoftCap>,
    /// Number of bits that attention's output, the mix, keeps below the unit of the values. An
    /// average over many keys is much smaller than a value, and would otherwise lose precision.
    pub mix_fraction: u8,
    /// The epsilon of an RMSNorm of each value head. It has no gains, and reads 256 times the
    /// projection's output.
    pub value_norm: Option<u64>,
    /// A projection between the layer's norm and its queries, keys and values.
    pub latents: Option<Latents>,
    /// Routing by sigmoids in place of the experts' logits.
    pub sigmoid_routing: Option<SigmoidRouting>,
    /// Whether attention's weights sum to 2^20 in place of 2^15. A long text has many keys whose
    /// weights would otherwise round to zero.
    pub fine_attention: bool,
    /// The tokens that the head which follows never chooses, in ascending order. Only the last layer
    /// can have any.
    pub suppressed_tokens: Vec<u32>,
    /// A dense block beside the experts. It needs post-norms.
    pub dense_block: Option<DenseBlock>,
    /// The gated delta rule. A layer has it exactly if it is a [`Slice::Delta`].
    pub delta_rule: Option<DeltaRule>,
    /// Whether an attention slice multiplies its mix by the activation of a further projection.
    pub output_gate: bool,
}

/// RMSNorms of the queries and keys. Their gains are weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QkNorm {
    /// Whether each head has its own norm. Otherwise one norm covers all heads.
    pub per_head: bool,
    /// The epsilon for queries and for keys. The norms read 256 times the projection's output.
    pub eps: [u64; 2],
}

impl QkNorm {
    /// Number of fractional bits of a gain, which lies in `[-1, 1)`.
    pub const GAIN_LOG: usize = 14;

    /// Creates the norms.
    #[must_use]
    pub const fn new(per_head: bool, eps: [u64; 2]) -> Self {
        Self { per_head, eps }
    }
}

/// The function `c tanh(s / c)` of an attention score or a logit s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SoftCap {
    /// The cap c, with `10 + score_shift` fractional bits, or those of the head's logits.
    pub cap: u32,
    /// `2^64 exp(-2 s / c)` for the real value s of the integer score `2^STEP_LOG`.
    pub decay: u64,
}

impl SoftCap {
    /// log2 of the distance between the scores at which the function is tabulated.
    pub const STEP_LOG: usize = 13;
    /// Largest `cap`, with which capped scores stay within the bound on scores.
    pub const MAX_CAP: u32 = 1 << 27;

    /// Creates the cap.
    #[must_use]
    pub const fn new(cap: u32, decay: u64) -> Self {
        Self { cap, decay }
    }
}

/// An RMSNorm of a branch's output, before it is added to the residual stream. Its gains are
/// weights, in two limbs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PostNorm {
    /// The epsilon, in the squared unit of the branch's output.
    pub eps: u64,
    /// Bits dropped from the product with the gain's high limb to reach the stream's unit.
    pub shift: u8,
    /// Whether the gain's high limb also multiplies [`Self::LOW_LOG`] fractional bits of the norm's
    /// output. Very large gains would otherwise magnify its rounding.
    pub keeps_fraction: bool,
}

impl PostNorm {
    /// Number of bits of a gain's unsigned low limb.
    pub const LOW_LOG: u8 = 12;
    /// log2 of the bound on a gain's signed high limb.
    pub const HIGH_LOG: u8 = 13;

    /// Creates the norm.
    #[must_use]
    pub const fn new(eps: u64, shift: u8) -> Self {
        Self {
            eps,
            shift,
            keeps_fraction: false,
        }
    }

    /// Returns the parameters with which the products of gain and norm are added to the stream.
    #[must_use]
    pub const fn addition(&self) -> super::ResidualProjection {
        super::ResidualProjection {
            low: Self::LOW_LOG,
            shift: self.shift,
            bias: Vec::new(),
        }
    }
}

/// A mixture of experts, each a gated feed-forward block of [`Int16Model::ffn`] inner channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Experts {
    /// Number of experts.
    pub count: u32,
    /// Number of experts that each token uses. The token has one *slot* for each.
    pub active: u32,
    /// Whether the router's softmax covers only the chosen experts, rather than all.
    pub renormalise: bool,
    /// The router's accumulators have `16 + logit_shift` fractional bits.
    pub logit_shift: u8,
    /// Whether the weight is the sigmoid of the logit, and scales the expert's input instead of its
    /// output. Requires one slot, `renormalise`, and neither biases nor a clamp.
    pub scales_input: bool,
    /// Whether the gate and up projections have biases, which are weights.
    pub has_biases: bool,
    /// The smallest and largest value to which the up projection is clamped.
    pub up_clamp: Option<[i16; 2]>,
}

impl Experts {
    /// Largest `count`. An expert's index takes 8 bits of the key by which experts are ranked.
    pub const MAX_COUNT: u32 = 256;
    /// Largest `active`. Each slot has its own columns, so this bounds a circuit's size.
    pub const MAX_ACTIVE: u32 = 16;
    /// Number of bits that are dropped from the router's accumulator to get a logit.
    pub const LOGIT_DROP_LOG: usize = 10;
    /// log2 of the factor on a logit before `logit_shift` bits are dropped for the softmax.
    pub const LOGIT_SCALE_LOG: usize = 4;

    /// Creates the mixture.
    #[must_use]
    pub const fn new(count: u32, active: u32, renormalise: bool, logit_shift: u8) -> Self {
        Self {
            count,
            active,
            renormalise,
            logit_shift,
            scales_input: false,
            has_biases: false,
            up_clamp: None,
        }
    }

    /// Returns `count`, padded to a power of two of at least 2.
    #[must_use]
    pub fn padded_count(&self) -> usize {
        self.count.clamp(2, Self::MAX_COUNT).next_power_of_two() as usize
    }

    /// Returns the distance between two experts on the input axis of a matrix that stacks them,
    /// if each has `inputs` inputs.
    #[must_use]
    pub const fn stride(inputs: usize) -> usize {
        inputs.next_power_of_two()
    }
}

/// A weight matrix that a feature adds to a layer. The variants are in the order of the matrices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FeatureMatrix {
    /// Gains of the queries' norm.
    QGain,
    /// Gains of the keys' norm.
    KGain,
    /// Gains of the norm after attention.
    OGain,
    /// Gains of the norm after the feed-forward block.
    DownGain,
    /// The router of a mixture of experts.
    Router,
    /// The experts' gate biases, in the unit of the projection's output. Input e is expert e.
    GateBias,
    /// The experts' up biases, likewise.
    UpBias,
    /// The projection to the [`Latents`].
    Latent,
    /// The gate projection of the dense block beside the experts.
    DenseGate,
    /// Its up projection.
    DenseUp,
    /// Its down projection.
    DenseDown,
    /// Gains of the norm after that block.
    DenseGain,
    /// Gains of the norm after the experts beside it.
    ExpertsGain,
    /// A delta slice's projection to its queries, keys and values.
    DeltaQkv,
    /// Its projection to each head's decay and strength.
    DeltaGates,
    /// The taps of its convolution, laid out like gains.
    DeltaTaps,
    /// Its projection into the residual stream.
    DeltaOutput,
    /// The projection that gates the output of attention or of the delta rule.
    OutputGate,
}

impl FeatureMatrix {
    /// Returns the matrix's name within its segment.
    #[must_use]
    pub const fn name(self) -> &'static str {
        [
            "q.gain",
            "k.gain",
            "o.gain",
            "down.gain",
            "router",
            "gate.offset",
            "up.offset",
            "latent",
            "dense.gate",
            "dense.up",
            "dense.down",
            "dense.gain",
            "experts.gain",
            "delta.qkv",
            "delta.gates",
            "delta.taps",
            "delta.o",
            "output.gate",
        ][self as usize]
    }

    /// Returns the projection whose outputs these gains apply to, or `None` for other matrices.
    /// The gains are laid out like that projection's hidden biases.
    #[must_use]
    pub const fn projection(self) -> Option<Bias> {
        match self {
            Self::QGain => Some(Bias::Q),
            Self::KGain => Some(Bias::K),
            Self::OGain => Some(Bias::O),
            Self::DownGain | Self::DenseGain | Self::ExpertsGain => Some(Bias::Down),
            _ => None,
        }
    }
}

impl LayerFeatures {
    /// Largest `stream_shift`.
    pub const MAX_STREAM_SHIFT: u8 = 8;
    /// Largest magnitude of a sink, which is within the bound on scores for every score shift.
    pub const MAX_SINK: u32 = 1 << 15;
    /// Largest `mix_fraction`.
    pub const MAX_MIX_FRACTION: u8 = 4;

    /// Returns the number of bits that are rounded off a weighted sum of values to get the mix.
    /// That sum has 15 fractional bits.
    #[must_use]
    pub const fn mix_shift(&self) -> u8 {
        15u8.saturating_sub(self.mix_fraction)
    }
}

impl Int16Model {
    /// Returns whether any layer has a feature.
    #[must_use]
    pub fn has_layer_features(&self) -> bool {
        self.layers.iter().any(Int16Layer::has_features)
    }

    /// Names one of the model's layer features for a message, if it has any.
    #[must_use]
    pub fn layer_feature_name(&self) -> Option<&'static str> {
        let features: Vec<_> = self.layers.iter().map(|layer| &layer.features).collect();
        let any = |has: fn(&LayerFeatures) -> bool| features.iter().copied().any(has);
        [
            (any(|f| f.delta_rule.is_some()), "the gated delta rule"),
            (any(|f| f.experts.is_some()), "a mixture of experts"),
            (any(|f| f.slice.is_some()), "sliced layers"),
            (any(|f| f.latents.is_some()), "latent attention"),
            (any(|f| !f.sinks.is_empty()), "attention sinks"),
            (any(|f| f.qk_norm.is_some()), "norms of queries and keys"),
            (any(|f| f.post_norms.is_some()), "norms after its branches"),
            (any(|f| f.score_cap.or(f.logit_cap).is_some()), "a soft cap"),
            (
                any(|f| f.frequencies.is_some()),
                "rotary frequencies that differ between layers",
            ),
            (
                any(|f| f.mix_fraction != 0 || f.stream_shift != 0),
                "extended precision",
            ),
            (any(|f| f.fine_attention), "fine attention"),
            (
                any(|f| !f.suppressed_tokens.is_empty()),
                "suppressed tokens",
            ),
            (self.has_layer_features(), "layer features"),
        ]
        .into_iter()
        .find_map(|(is_present, name)| is_present.then_some(name))
    }

    /// Returns whether the model has attention, which is [fine](LayerFeatures::fine_attention) in
    /// every layer.
    #[must_use]
    pub fn has_fine_attention(&self) -> bool {
        let with_attention = || self.layers.iter().filter(|layer| layer.has_attention());
        with_attention().next().is_some()
            && with_attention().all(|layer| layer.features.fine_attention)
    }

    /// Switches [fine attention](LayerFeatures::fine_attention) on or off in every layer with
    /// attention. That changes the model's function and id, but none of its weights.
    pub fn set_fine_attention(&mut self, is_fine: bool) {
        for layer in self.layers.iter_mut().filter(|layer| layer.has_attention()) {
            layer.features.fine_attention = is_fine;
        }
    }

    /// Returns the soft cap on the logits, if it is part of the proved function.
    #[must_use]
    pub fn logit_cap(&self) -> Option<SoftCap> {
        self.layers.last()?.features.logit_cap
    }
}

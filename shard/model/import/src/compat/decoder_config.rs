//! The released form of [`DecoderSpec`]. It cannot gain fields, so the settings of newer families
//! follow the `head_dim / 2` frequencies in its `rope`. Only the two conversions know that.

use crate::extras::{Extras, SecondRope};
use crate::slices::{Block, Part};
use crate::{ClampedSwiglu, DecoderSpec, ExpertConfig, HiddenAct, ImportError};

/// Number of stored values before the slices, which a [`SecondRope`] follows. The last of them is
/// the number of slices.
const SCALARS: usize = 13;
/// Number of stored values for each slice.
const PART_VALUES: usize = 5;

const BLOCKS: [Block; 4] = [
    Block::Attention,
    Block::Dense,
    Block::Experts,
    Block::SharedExpert,
];

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq)]
pub struct DecoderConfig {
    pub architecture: String,
    pub vocab: usize,
    pub width: usize,
    pub layers: usize,
    pub heads: usize,
    pub kv_heads: usize,
    pub head_dim: usize,
    pub ffn: usize,
    pub positions: usize,
    pub norm_eps: f64,
    pub layer_norm: bool,
    pub activation: HiddenAct,
    pub gated: bool,
    pub position_table: bool,
    pub rope: Vec<f64>,
    pub rope_amplitude: f64,
    pub attention_scale: f64,
    pub windows: Vec<Option<usize>>,
    pub score_cap: Option<f64>,
    pub logit_cap: Option<f64>,
    pub embed_scale: f64,
    pub qk_norm: bool,
    pub post_norms: bool,
    pub norm_offset: f64,
    pub tied: bool,
    pub qkv_bias: bool,
    pub inner_bias: bool,
    pub bos: Option<u32>,
    pub eos: Vec<u32>,
}

#[doc(hidden)]
impl DecoderConfig {
    pub fn base_rope(&self) -> &[f64] {
        self.rope.get(..self.head_dim / 2).unwrap_or(&self.rope)
    }

    pub fn group(&self) -> usize {
        self.heads / self.kv_heads
    }

    pub fn quantisable(&self) -> Result<(), ImportError> {
        DecoderSpec::from(self).quantisable()
    }
}

impl From<&DecoderSpec> for DecoderConfig {
    fn from(spec: &DecoderSpec) -> Self {
        let mut rope = spec.rope.clone();
        if spec.has_extras() {
            rope.resize(spec.head_dim / 2, 0.0);
            rope.extend(pack(&spec.extras));
        }
        Self {
            rope,
            architecture: spec.architecture.clone(),
            vocab: spec.vocab,
            width: spec.width,
            layers: spec.layers,
            heads: spec.heads,
            kv_heads: spec.kv_heads,
            head_dim: spec.head_dim,
            ffn: spec.ffn,
            positions: spec.positions,
            norm_eps: spec.norm_eps,
            layer_norm: spec.layer_norm,
            activation: spec.activation,
            gated: spec.gated,
            position_table: spec.position_table,
            rope_amplitude: spec.rope_amplitude,
            attention_scale: spec.attention_scale,
            windows: spec.windows.clone(),
            score_cap: spec.score_cap,
            logit_cap: spec.logit_cap,
            embed_scale: spec.embed_scale,
            qk_norm: spec.qk_norm,
            post_norms: spec.post_norms,
            norm_offset: spec.norm_offset,
            tied: spec.tied,
            qkv_bias: spec.qkv_bias,
            inner_bias: spec.inner_bias,
            bos: spec.bos,
            eos: spec.eos.clone(),
        }
    }
}

impl From<&DecoderConfig> for DecoderSpec {
    fn from(config: &DecoderConfig) -> Self {
        let (rope, packed) = config.rope.split_at(config.base_rope().len());
        Self {
            rope: rope.to_vec(),
            extras: Box::new(unpack(packed, rope.len()).unwrap_or_default()),
            architecture: config.architecture.clone(),
            vocab: config.vocab,
            width: config.width,
            layers: config.layers,
            heads: config.heads,
            kv_heads: config.kv_heads,
            head_dim: config.head_dim,
            ffn: config.ffn,
            positions: config.positions,
            norm_eps: config.norm_eps,
            layer_norm: config.layer_norm,
            activation: config.activation,
            gated: config.gated,
            position_table: config.position_table,
            rope_amplitude: config.rope_amplitude,
            attention_scale: config.attention_scale,
            windows: config.windows.clone(),
            score_cap: config.score_cap,
            logit_cap: config.logit_cap,
            embed_scale: config.embed_scale,
            qk_norm: config.qk_norm,
            post_norms: config.post_norms,
            norm_offset: config.norm_offset,
            tied: config.tied,
            qkv_bias: config.qkv_bias,
            inner_bias: config.inner_bias,
            bos: config.bos,
            eos: config.eos.clone(),
        }
    }
}

fn pack(extras: &Extras) -> Vec<f64> {
    let experts = extras.experts.unwrap_or(ExpertConfig::new(0, 0, false));
    let scalars: [f64; SCALARS] = [
        experts.count as f64,
        experts.active as f64,
        experts.renormalise.into(),
        extras.qk_norm_per_head.into(),
        extras.branch_scale,
        extras.logit_scale,
        experts.scales_input.into(),
        experts.has_biases.into(),
        extras.has_sinks.into(),
        extras.clamped_swiglu.map_or(0.0, |swiglu| swiglu.alpha),
        extras.clamped_swiglu.map_or(0.0, |swiglu| swiglu.limit),
        extras.bias_channel.unwrap_or(0) as f64,
        extras.parts.len() as f64,
    ];
    let mut packed = scalars.to_vec();
    for part in &extras.parts {
        let values: [usize; PART_VALUES] = [
            part.layer,
            part.block as usize,
            part.channels.start,
            part.channels.end,
            part.inner,
        ];
        packed.extend(values.map(|n| n as f64));
    }
    if let Some(second) = &extras.second_rope {
        packed.push(second.amplitude_ratio);
        packed.extend(&second.frequencies);
        packed.extend(second.layers.iter().copied().map(f64::from));
    }
    packed
}

fn unpack(packed: &[f64], frequencies: usize) -> Option<Extras> {
    let (&scalars, rest) = packed.split_first_chunk::<SCALARS>()?;
    let [
        count,
        active,
        renormalise,
        per_head,
        branch_scale,
        logit_scale,
        scales_input,
        has_biases,
        has_sinks,
        alpha,
        limit,
        bias_channel,
        part_count,
    ] = scalars;
    let (parts, rest) = rest.split_at_checked((part_count as usize).checked_mul(PART_VALUES)?)?;
    let part = |values: &[f64; PART_VALUES]| {
        let [layer, block, start, end, inner] = values.map(|n| n as usize);
        Some(Part {
            layer,
            block: *BLOCKS.get(block)?,
            channels: start..end,
            inner,
        })
    };
    Some(Extras {
        experts: (count > 0.0).then(|| ExpertConfig {
            scales_input: scales_input > 0.0,
            has_biases: has_biases > 0.0,
            ..ExpertConfig::new(count as usize, active as usize, renormalise > 0.0)
        }),
        qk_norm_per_head: per_head > 0.0,
        branch_scale,
        logit_scale,
        has_sinks: has_sinks > 0.0,
        clamped_swiglu: (limit > 0.0).then_some(ClampedSwiglu { alpha, limit }),
        bias_channel: (bias_channel > 0.0).then_some(bias_channel as usize),
        parts: parts
            .as_chunks::<PART_VALUES>()
            .0
            .iter()
            .map_while(part)
            .collect(),
        second_rope: rest
            .split_at_checked(1 + frequencies)
            .map(|(rope, layers)| SecondRope {
                amplitude_ratio: rope[0],
                frequencies: rope[1..].to_vec(),
                layers: layers.iter().map(|&flag| flag == 1.0).collect(),
            }),
        ..Extras::default()
    })
}

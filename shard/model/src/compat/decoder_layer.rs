//! The released form of [`FloatLayer`]. It lacks the fields that only later families need, which the
//! released `import` refuses.

use crate::graph::decoder::FloatLayer;

#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DecoderLayer {
    pub attn_norm: Vec<f32>,
    pub q: Vec<f32>,
    pub k: Vec<f32>,
    pub v: Vec<f32>,
    pub o: Vec<f32>,
    pub attn_norm_bias: Option<Vec<f32>>,
    pub q_bias: Option<Vec<f32>>,
    pub k_bias: Option<Vec<f32>>,
    pub v_bias: Option<Vec<f32>>,
    pub o_bias: Option<Vec<f32>>,
    pub q_norm: Option<Vec<f32>>,
    pub k_norm: Option<Vec<f32>>,
    pub post_attn_norm: Option<Vec<f32>>,
    pub ffn_norm: Vec<f32>,
    pub ffn_norm_bias: Option<Vec<f32>>,
    pub gate: Vec<f32>,
    pub gate_bias: Option<Vec<f32>>,
    pub up: Vec<f32>,
    pub down: Vec<f32>,
    pub down_bias: Option<Vec<f32>>,
    pub post_ffn_norm: Option<Vec<f32>>,
}

impl From<FloatLayer> for DecoderLayer {
    fn from(layer: FloatLayer) -> Self {
        Self {
            attn_norm: layer.attn_norm,
            q: layer.q,
            k: layer.k,
            v: layer.v,
            o: layer.o,
            attn_norm_bias: layer.attn_norm_bias,
            q_bias: layer.q_bias,
            k_bias: layer.k_bias,
            v_bias: layer.v_bias,
            o_bias: layer.o_bias,
            q_norm: layer.q_norm,
            k_norm: layer.k_norm,
            post_attn_norm: layer.post_attn_norm,
            ffn_norm: layer.ffn_norm,
            ffn_norm_bias: layer.ffn_norm_bias,
            gate: layer.gate,
            gate_bias: layer.gate_bias,
            up: layer.up,
            down: layer.down,
            down_bias: layer.down_bias,
            post_ffn_norm: layer.post_ffn_norm,
        }
    }
}

impl From<DecoderLayer> for FloatLayer {
    fn from(layer: DecoderLayer) -> Self {
        Self {
            attn_norm: layer.attn_norm,
            q: layer.q,
            k: layer.k,
            v: layer.v,
            o: layer.o,
            attn_norm_bias: layer.attn_norm_bias,
            q_bias: layer.q_bias,
            k_bias: layer.k_bias,
            v_bias: layer.v_bias,
            o_bias: layer.o_bias,
            q_norm: layer.q_norm,
            k_norm: layer.k_norm,
            post_attn_norm: layer.post_attn_norm,
            ffn_norm: layer.ffn_norm,
            ffn_norm_bias: layer.ffn_norm_bias,
            gate: layer.gate,
            gate_bias: layer.gate_bias,
            up: layer.up,
            down: layer.down,
            down_bias: layer.down_bias,
            post_ffn_norm: layer.post_ffn_norm,
            ..Self::default()
        }
    }
}

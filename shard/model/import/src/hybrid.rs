//! Reads the settings of a *hybrid*: a model in which most layers have the gated delta rule (Yang,
//! Kautz and Hatamizadeh, arXiv:2412.06464) in place of attention. Its other layers gate attention's
//! output.

use super::config::MAX_DIMENSION;
use super::fields::Fields;
use super::{DecoderSpec, ImportError};
use obelysk_protocol::circuit::descriptor::Slice;
use serde_json::json;

/// Most key heads, and most value heads.
const MAX_HEADS: usize = 1024;
/// Most blocks of channels into which a circuit may cut the queries, keys and values.
const MAX_BLOCKS: usize = 192;
/// The numbers of channels that a head may have.
const DIMS: [usize; 5] = [8, 16, 32, 64, 128];

/// The heads of the delta rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaHeads {
    /// Number of query heads, and of key heads.
    pub key_heads: usize,
    /// Number of value heads, which is a multiple of `key_heads`.
    pub value_heads: usize,
    /// Channels of any head.
    pub dim: usize,
}

impl DeltaHeads {
    /// Number of positions that the convolution reads.
    pub const TAPS: usize = 4;
    /// The epsilon under the length of a query or key, which no setting changes.
    pub const LENGTH_EPS: f64 = 1e-6;

    /// Returns these heads, if the circuits support them.
    #[must_use]
    pub fn new(key_heads: usize, value_heads: usize, dim: usize) -> Option<Self> {
        let is_valid = (1..=MAX_HEADS).contains(&value_heads)
            && value_heads.is_multiple_of(key_heads)
            && DIMS.contains(&dim)
            // A block has as many heads as the largest power of two that divides the key heads.
            && (2 * key_heads + value_heads) >> key_heads.trailing_zeros() <= MAX_BLOCKS;
        is_valid.then_some(Self {
            key_heads,
            value_heads,
            dim,
        })
    }

    /// Returns the number of value heads that read one key head.
    #[inline]
    pub const fn group(self) -> usize {
        self.value_heads / self.key_heads
    }

    /// Returns the number of channels of the queries, or of the keys.
    #[inline]
    pub const fn key_channels(self) -> usize {
        self.key_heads * self.dim
    }

    /// Returns the number of channels of the values.
    #[inline]
    pub const fn value_channels(self) -> usize {
        self.value_heads * self.dim
    }

    /// Returns the number of channels of the queries, keys and values together.
    pub const fn projected_channels(self) -> usize {
        2 * self.key_channels() + self.value_channels()
    }

    /// Returns the number of weights in a layer's projections, for a stream of `width` channels.
    pub const fn weights(self, width: usize) -> u64 {
        // The output gate and the output projection have the values' size. A head has two gates.
        let rows = self.projected_channels() + 2 * self.value_channels() + 2 * self.value_heads;
        rows as u64 * width as u64
    }

    fn read(fields: &mut Fields) -> Result<Self, ImportError> {
        const KEY_DIM: &str = "linear_key_head_dim";
        const VALUE_DIM: &str = "linear_value_head_dim";
        const VALUE_HEADS: &str = "linear_num_value_heads";
        let taps = json!(Self::TAPS);
        fields.require(
            "linear_conv_kernel_dim",
            &taps,
            "a convolution of 4 positions",
        );
        let key_heads = fields.take_size_or("linear_num_key_heads", MAX_HEADS, 16)?;
        let value_heads = fields.take_size_or(VALUE_HEADS, MAX_HEADS, 32)?;
        let dim = fields.take_size_or(KEY_DIM, MAX_DIMENSION, 128)?;
        let value_dim = fields.take_size_or(VALUE_DIM, MAX_DIMENSION, 128)?;
        if value_dim != dim {
            fields.refuse(VALUE_DIM, &json!(value_dim), "keys and values of one size");
        }
        if !DIMS.contains(&dim) {
            let supported = "heads of 8, 16, 32, 64 or 128 channels";
            return Err(fields.unsupported_error(KEY_DIM, &json!(dim), supported));
        }
        Self::new(key_heads, value_heads, dim).ok_or_else(|| {
            let supported = "a small multiple of linear_num_key_heads";
            fields.unsupported_error(VALUE_HEADS, &json!(value_heads), supported)
        })
    }
}

/// The layers of a hybrid that have the delta rule.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hybrid {
    /// Their heads.
    pub heads: DeltaHeads,
    /// Whether each transformer layer is one of them.
    pub layers: Vec<bool>,
}

impl Hybrid {
    /// Reads the settings of a model with this many `layers`.
    pub(super) fn read(fields: &mut Fields, layers: usize) -> Result<Self, ImportError> {
        let kinds = ["full_attention", "linear_attention"];
        let supported = "full_attention or linear_attention for each layer";
        let layers = match fields.take_layer_kinds("layer_types", layers, kinds, supported)? {
            Some(listed) => listed,
            None => {
                let period = fields.take_size_or("full_attention_interval", MAX_DIMENSION, 4)?;
                (1..=layers).map(|n| !n.is_multiple_of(period)).collect()
            }
        };
        Ok(Self {
            heads: DeltaHeads::read(fields)?,
            layers,
        })
    }
}

impl DecoderSpec {
    /// Returns whether the model is a hybrid. All its layers are then sliced.
    #[must_use]
    pub fn is_hybrid(&self) -> bool {
        self.extras.hybrid.is_some()
    }

    /// Returns the heads of layer `l`, if it is a delta slice.
    #[must_use]
    pub fn delta_heads(&self, l: usize) -> Option<DeltaHeads> {
        self.delta_heads_of(self.transformer_layer(l))
            .filter(|_| self.slice(l) == Some(Slice::Delta))
    }

    /// Returns whether layer `l` has attention, and gates its output.
    #[must_use]
    pub fn has_gated_attention(&self, l: usize) -> bool {
        self.is_hybrid() && self.has_attention(l)
    }

    /// Returns the heads of a transformer layer, if it has the delta rule.
    pub(super) fn delta_heads_of(&self, layer: usize) -> Option<DeltaHeads> {
        let hybrid = self.extras.hybrid.as_ref()?;
        (hybrid.layers.get(layer) == Some(&true)).then_some(hybrid.heads)
    }
}

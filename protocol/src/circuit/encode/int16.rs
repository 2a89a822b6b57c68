//! Encodes and decodes the descriptor fields of an int16 decoder.

use super::reader::Reader;
use super::writer::Writer;
use super::{ACTIVATION_ROWS, DecodeError, MAX_CHANNELS, MAX_VOCAB};
use crate::circuit::descriptor::{
    Bias, Int16Head, Int16Layer, Int16Model, LayerFeatures, ResidualProjection,
};

impl Writer {
    pub(super) fn int16(&mut self, model: &Int16Model) {
        // The activation tables are most of a registration, and growing would copy them.
        let table_bytes: usize = model.layers.iter().map(|l| l.activation.len()).sum();
        self.0.reserve(table_bytes + table_bytes / 64);
        self.0
            .extend_from_slice(&[model.stream_log, u8::from(model.learned_positions)]);
        self.frequencies(&model.frequencies);
        self.length(model.layers.len());
        for layer in &model.layers {
            self.norm(&layer.attn_norm);
            self.i32_vec(&layer.q_bias);
            self.i32_vec(&layer.k_bias);
            self.0.push(layer.score_shift);
            self.words(&[layer.window]);
            self.projection(&layer.o);
            self.norm(&layer.ffn_norm);
            self.i32_vec(&layer.gate_bias);
            self.delta_table(&layer.activation);
            // A gated block never has the shift 0, so 0 can encode "not gated".
            self.0.push(layer.gated.unwrap_or(0));
            self.projection(&layer.down);
        }
        self.norm(&model.head.norm);
        self.i32_vec(&model.head.bias);
        self.0.extend(model.head.fraction);
        self.0
            .extend(Some(model.hidden_biases).filter(|&bits| model.hidden_weights && bits != 0));
    }

    fn projection(&mut self, projection: &ResidualProjection) {
        self.0
            .extend_from_slice(&[projection.low, projection.shift]);
        self.i32_vec(&projection.bias);
    }

    /// Writes a table as its first value followed by i8 differences. Neighbouring entries of an
    /// activation table are close enough for this.
    fn delta_table(&mut self, values: &[i32]) {
        self.length(values.len());
        self.0
            .extend(values.first().iter().flat_map(|v| v.to_le_bytes()));
        let neighbours = values.iter().zip(values.get(1..).unwrap_or_default());
        self.0
            .extend(neighbours.map(|(a, b)| b.wrapping_sub(*a) as u8));
    }
}

/// The properties of an int16 decoder that its kind byte encodes.
#[derive(Clone, Copy)]
pub(super) struct Int16Kind {
    pub supports_sampling: bool,
    pub hidden_weights: bool,
    pub has_hidden_biases: bool,
}

impl Reader<'_> {
    /// Reads an int16 decoder.
    pub(super) fn int16(
        &mut self,
        name: String,
        dims: [u32; 7],
        geometry: [u8; 4],
        kind: Int16Kind,
    ) -> Result<Int16Model, DecodeError> {
        let Int16Kind {
            supports_sampling,
            hidden_weights,
            has_hidden_biases,
        } = kind;
        let [vocab, positions, width, heads, kv_heads, head_dim, ffn] = dims;
        let [tile_k_log, tile_n_log, row_log, blowup_log] = geometry;
        Ok(Int16Model {
            name,
            vocab,
            positions,
            width,
            heads,
            kv_heads,
            head_dim,
            ffn,
            tile_k_log,
            tile_n_log,
            row_log,
            blowup_log,
            stream_log: self.byte("stream_log")?,
            hidden_weights,
            learned_positions: self.presence_flag("learned_positions")?,
            frequencies: self.frequencies()?,
            layers: self.layers(Self::int16_layer)?,
            head: Int16Head {
                norm: self.norm()?,
                bias: self.bounded_i32_vec("head.bias", MAX_VOCAB)?,
                fraction: supports_sampling
                    .then(|| self.byte("head.fraction"))
                    .transpose()?,
            },
            one_witness: false,
            hidden_biases: if has_hidden_biases {
                self.hidden_biases()?
            } else {
                0
            },
        })
    }

    /// Reads the bit set of hidden biases. It must not be empty, because a model without hidden
    /// biases has a different kind byte.
    fn hidden_biases(&mut self) -> Result<u8, DecodeError> {
        let bits = self.byte("hidden_biases")?;
        if (1..1 << Bias::ALL.len()).contains(&bits) {
            Ok(bits)
        } else {
            Err(DecodeError::Flag("hidden_biases", bits))
        }
    }

    fn int16_layer(&mut self) -> Result<Int16Layer, DecodeError> {
        Ok(Int16Layer {
            attn_norm: self.norm()?,
            q_bias: self.i32_vec("q.bias")?,
            k_bias: self.i32_vec("k.bias")?,
            score_shift: self.byte("score_shift")?,
            window: u32::from_le_bytes(self.array("window")?),
            o: self.projection()?,
            ffn_norm: self.norm()?,
            gate_bias: self.i32_vec("gate.bias")?,
            activation: self.delta_table("activation")?.into(),
            gated: Some(self.byte("gated")?).filter(|&shift| shift > 0),
            down: self.projection()?,
            features: LayerFeatures::default(),
        })
    }

    fn projection(&mut self) -> Result<ResidualProjection, DecodeError> {
        Ok(ResidualProjection {
            low: self.byte("low")?,
            shift: self.byte("shift")?,
            bias: self.bounded_i32_vec("bias", MAX_CHANNELS)?,
        })
    }

    /// Reads a table stored as its first value followed by i8 differences.
    fn delta_table(&mut self, field: &'static str) -> Result<Vec<i32>, DecodeError> {
        let n = self.length(field, ACTIVATION_ROWS)?;
        if n == 0 {
            return Ok(Vec::new());
        }
        let mut value = i32::from_le_bytes(self.array(field)?);
        let mut out = vec![value];
        out.extend(self.take(field, n - 1)?.iter().map(|step| {
            value = value.wrapping_add(i32::from(step.cast_signed()));
            value
        }));
        Ok(out)
    }
}

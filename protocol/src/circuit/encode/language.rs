//! Fields of a language model, both ways.

use super::reader::Reader;
use super::writer::Writer;
use super::{ACTIVATION_ROWS, DecodeError, MAX_CHANNELS, MAX_VOCAB};
use crate::circuit::descriptor::{Bias, IntoStream, LanguageHead, LanguageLayer, LanguageModel};

impl Writer {
    pub(super) fn language(&mut self, d: &LanguageModel) {
        self.0.extend_from_slice(&[d.stream_log, u8::from(d.learned_positions)]);
        self.frequencies(&d.frequencies);
        self.length(d.layers.len());
        for l in &d.layers {
            self.norm(&l.attn_norm);
            self.signed(&l.q_bias);
            self.signed(&l.k_bias);
            self.0.push(l.score_shift);
            self.words(&[l.window]);
            self.projection(&l.o);
            self.norm(&l.ffn_norm);
            self.signed(&l.gate_bias);
            self.steps(&l.activation);
            // No model drops 0 bits of a product.
            self.0.push(l.gated.unwrap_or(0));
            self.projection(&l.down);
        }
        self.norm(&d.head.norm);
        self.signed(&d.head.bias);
        self.0.extend(d.head.fraction);
        self.0.extend(Some(d.hidden_biases).filter(|&bits| d.hidden_weights && bits != 0));
    }

    fn projection(&mut self, w: &IntoStream) {
        self.0.extend_from_slice(&[w.low, w.shift]);
        self.signed(&w.bias);
    }

    /// The first value of a function and its steps, which are small where it is one of an activation.
    fn steps(&mut self, values: &[i32]) {
        self.length(values.len());
        self.0.extend(values.first().iter().flat_map(|v| v.to_le_bytes()));
        self.0.extend(values.windows(2).map(|w| w[1].wrapping_sub(w[0]) as u8));
    }
}

impl Reader<'_> {
    /// Whether answers can be drawn, whether weights are hidden, and whether biases are among them.
    pub(super) fn language(
        &mut self,
        name: String,
        (dims, geometry): ([u32; 7], [u8; 4]),
        (drawn, hidden_weights, biases): (bool, bool, bool),
    ) -> Result<LanguageModel, DecodeError> {
        let [vocab, positions, width, heads, kv_heads, head_dim, ffn] = dims;
        let [tile_k_log, tile_n_log, row_log, blowup_log] = geometry;
        Ok(LanguageModel {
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
            learned_positions: self.present("learned_positions")?,
            frequencies: self.frequencies()?,
            layers: self.layers(Self::language_layer)?,
            head: LanguageHead {
                norm: self.norm()?,
                bias: self.long_signed("head.bias", MAX_VOCAB)?,
                fraction: drawn.then(|| self.byte("head.fraction")).transpose()?,
            },
            hidden_biases: if biases { self.hidden_biases()? } else { 0 },
        })
    }

    /// Some, as a model without any is of another kind.
    fn hidden_biases(&mut self) -> Result<u8, DecodeError> {
        let bits = self.byte("hidden_biases")?;
        if (1..1 << Bias::ALL.len()).contains(&bits) { Ok(bits) } else { Err(DecodeError::Flag("hidden_biases", bits)) }
    }

    fn language_layer(&mut self) -> Result<LanguageLayer, DecodeError> {
        Ok(LanguageLayer {
            attn_norm: self.norm()?,
            q_bias: self.signed("q.bias")?,
            k_bias: self.signed("k.bias")?,
            score_shift: self.byte("score_shift")?,
            window: u32::from_le_bytes(self.array("window")?),
            o: self.projection()?,
            ffn_norm: self.norm()?,
            gate_bias: self.signed("gate.bias")?,
            activation: self.steps("activation")?,
            gated: Some(self.byte("gated")?).filter(|&shift| shift > 0),
            down: self.projection()?,
        })
    }

    fn projection(&mut self) -> Result<IntoStream, DecodeError> {
        Ok(IntoStream { low: self.byte("low")?, shift: self.byte("shift")?, bias: self.long_signed("bias", MAX_CHANNELS)? })
    }

    fn steps(&mut self, field: &'static str) -> Result<Vec<i32>, DecodeError> {
        let n = self.length(field, ACTIVATION_ROWS)?;
        if n == 0 {
            return Ok(Vec::new());
        }
        let mut value = i32::from_le_bytes(self.array(field)?);
        let mut out = vec![value];
        for &step in self.take(field, n - 1)? {
            value = value.wrapping_add(i32::from(step.cast_signed()));
            out.push(value);
        }
        Ok(out)
    }
}

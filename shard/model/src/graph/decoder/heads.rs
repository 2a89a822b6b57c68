//! Rewrites a layer's heads in the circuits' shape, without changing its function.

use super::{FloatLayer, scale};
use crate::import::DecoderSpec;
use crate::import::heads::StoredHeads;

/// The origin of each channel of a head: a stored channel and a factor, or `None` for padding.
type Sources = [Option<(usize, f32)>];

impl FloatLayer {
    /// Reorders, repeats and pads the stored heads of layer `l`.
    pub(super) fn reshape_heads(&mut self, config: &DecoderSpec, l: usize) {
        let stored = config.stored_heads(l);
        if stored == StoredHeads::plain(config.head_dim, config.kv_heads) {
            return;
        }
        let inputs = config.attention_inputs();
        let copies = config.kv_heads / stored.kv_heads;
        // Padding would lower a head's mean square. The input of a norm grows by this factor to
        // restore it, and whatever reads the norm shrinks.
        let growth = (config.head_dim as f64 / stored.dim as f64).sqrt();
        let with_factors = |factor: &dyn Fn(usize) -> f64| -> Vec<_> {
            let sources = stored.sources(config.head_dim).into_iter();
            sources
                .map(|source| source.map(|c| (c, factor(c) as f32)))
                .collect()
        };
        // The rotation's amplitude will multiply every pair, even one of frequency zero.
        let undo_amplitude = |c: usize| {
            if stored.rotary.contains(&c) {
                1.0
            } else {
                1.0 / config.rope_amplitude
            }
        };
        for (matrix, bias, gain, copies) in [
            (&mut self.q, &mut self.q_bias, &mut self.q_norm, 1),
            (&mut self.k, &mut self.k_bias, &mut self.k_norm, copies),
        ] {
            let sources = if let Some(gain) = gain {
                gather(
                    gain,
                    1,
                    stored.dim,
                    1,
                    &with_factors(&|c| undo_amplitude(c) / growth),
                );
                with_factors(&|_| growth)
            } else {
                with_factors(&undo_amplitude)
            };
            gather(matrix, inputs, stored.dim, copies, &sources);
            if let Some(bias) = bias {
                gather(bias, 1, stored.dim, copies, &sources);
            }
        }

        let dim = config
            .extras
            .latents
            .map_or(stored.value_dim, |latents| latents.value_dim);
        let sources: Vec<_> = (0..config.head_dim)
            .map(|c| (c < dim).then_some((c, 1.0)))
            .collect();
        gather(&mut self.v, inputs, dim, copies, &sources);
        gather(&mut self.o, 1, dim, 1, &sources);
        if let Some(bias) = &mut self.v_bias {
            gather(bias, 1, dim, copies, &sources);
        }
        if config.extras.has_value_norm {
            scale(&mut self.v, growth);
            scale(&mut self.o, 1.0 / growth);
        }
    }
}

/// Replaces every head, of `dim` channels of `row_len` values, by `copies` heads made of `sources`.
fn gather(values: &mut Vec<f32>, row_len: usize, dim: usize, copies: usize, sources: &Sources) {
    let mut out = Vec::with_capacity(values.len() / dim * copies * sources.len());
    for head in values.chunks_exact(dim * row_len) {
        for source in std::iter::repeat_n(sources, copies).flatten() {
            match *source {
                Some((c, factor)) => {
                    out.extend(head[c * row_len..][..row_len].iter().map(|w| w * factor))
                }
                None => out.resize(out.len() + row_len, 0.0),
            }
        }
    }
    *values = out;
}

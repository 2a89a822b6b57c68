//! Reads latent attention as one projection to all latents, followed by ordinary heads whose
//! matrices are zero outside their part.

use super::layout::{DecoderLayerTensors, TensorRef, part_name, whole_tensor};
use super::{FloatDecoder, FloatLayer};
use crate::import::heads::LatentSpec;
use crate::import::{DecoderSpec, ImportError};

fn tensor(config: &DecoderSpec, l: usize, name: &str, shape: &[usize]) -> TensorRef {
    let name = format!("self_attn.{name}.weight");
    whole_tensor(part_name(config.transformer_layer(l), &name), shape)
}

/// Points `layer` to the matrices that read the latents. Keys and values share one.
pub(super) fn locate_heads(
    config: &DecoderSpec,
    l: usize,
    spec: LatentSpec,
    layer: &mut DecoderLayerTensors,
) {
    let [queries, keys_and_values] =
        [spec.rotary_dim, spec.value_dim].map(|dim| config.heads * (spec.unrotated_dim + dim));
    layer.q = tensor(config, l, "q_b_proj", &[queries, spec.query_rank]);
    layer.k = tensor(config, l, "kv_b_proj", &[keys_and_values, spec.kv_rank]);
    layer.v = layer.k.clone();
    layer.o = tensor(
        config,
        l,
        "o_proj",
        &[config.width, config.heads * spec.value_dim],
    );
}

/// Returns the two projections to the latents, and the gains of their norms.
pub(super) fn locate(config: &DecoderSpec, l: usize, spec: LatentSpec) -> [TensorRef; 4] {
    [
        tensor(config, l, "q_a_proj", &[spec.query_rank, config.width]),
        tensor(
            config,
            l,
            "kv_a_proj_with_mqa",
            &[spec.kv_rank + spec.rotary_dim, config.width],
        ),
        tensor(config, l, "q_a_layernorm", &[spec.query_rank]),
        tensor(config, l, "kv_a_layernorm", &[spec.kv_rank]),
    ]
}

impl FloatDecoder {
    /// Reads the latents of layer `l`, and rewrites the matrices that [`locate_heads`] gave `layer`.
    pub(super) fn read_latents(
        &self,
        l: usize,
        spec: LatentSpec,
        layer: &mut FloatLayer,
    ) -> Result<(), ImportError> {
        let [queries, keys, query_gains, kv_gains] =
            locate(&self.config, l, spec).map(|tensor| self.read(&tensor));
        let width = spec.shape().width();
        let [_, kv_part, shared_part] = spec.shape().parts();
        layer.latents = [queries?, keys?].concat();
        layer.latents.resize(width * self.config.width, 0.0);

        // Folds a norm's gains into rows, and places them at its part.
        let widen = |rows: &[f32], gains: &[f32], first: usize| {
            let mut out = vec![0.0; rows.len() / gains.len() * width];
            let constant = spec.gain(gains.len());
            for (out, row) in out
                .chunks_exact_mut(width)
                .zip(rows.chunks_exact(gains.len()))
            {
                for ((out, w), gain) in out[first..].iter_mut().zip(row).zip(gains) {
                    *out = w * gain / constant;
                }
            }
            out
        };
        layer.q = widen(&layer.q, &query_gains?, 0);
        // Every head copies the shared key into its last channels.
        let mut copy = vec![0.0; spec.rotary_dim * width];
        for (row, channel) in copy.chunks_exact_mut(width).zip(shared_part) {
            row[channel] = 1.0;
        }
        let kv_gains = kv_gains?;
        let stored = std::mem::take(&mut layer.k);
        layer.v.clear();
        for head in stored.chunks_exact(stored.len() / self.config.heads) {
            let (keys, values) = head.split_at(spec.unrotated_dim * spec.kv_rank);
            layer.k.extend(widen(keys, &kv_gains, kv_part.start));
            layer.k.extend(&copy);
            layer.v.extend(widen(values, &kv_gains, kv_part.start));
        }
        Ok(())
    }
}

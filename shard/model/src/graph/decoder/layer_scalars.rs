//! Rewrites the scalar that multiplies the residual stream after each layer, so that it needs no
//! circuit.
//!
//! Only norms read the stream, so the model can hold any multiple of it, if their epsilons and the
//! branches' gains are scaled alike. Powers of two keep that multiple near one. For integers, they
//! only change the number of fractional bits.

use super::FloatDecoder;
use super::layout::{TensorRef, part_name, whole_tensor};
use crate::import::{DecoderSpec, ImportError};

/// How a layer's stream differs from the checkpoint's. The default is no difference.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct StreamScaling {
    /// log2 of the factor on the stream within the layer.
    factor_log: f64,
    /// Number of times that the stream is halved after the layer.
    pub halvings: i8,
}

impl StreamScaling {
    pub(crate) fn factor(self) -> f64 {
        libm::exp2(self.factor_log)
    }

    /// Returns the epsilon of the norms that read the stream.
    pub(crate) fn norm_eps(self, config: &DecoderSpec) -> f64 {
        config.norm_eps * self.factor().powi(2)
    }
}

/// Returns the scalar of every layer, or nothing.
pub(super) fn locate(config: &DecoderSpec) -> impl Iterator<Item = TensorRef> {
    let layers = if config.extras.has_layer_scalars {
        config.layers
    } else {
        0
    };
    (0..layers).map(|l| whole_tensor(part_name(l, "layer_scalar"), &[1]))
}

impl FloatDecoder {
    /// Returns the scaling in layer `index`, or at the head.
    pub(super) fn stream_scaling(&self, index: usize) -> Result<StreamScaling, ImportError> {
        let mut factor_log = 0.0;
        for (l, tensor) in locate(&self.config).enumerate() {
            let scalar = f64::from(self.read(&tensor)?[0]);
            if !(1e-4..=1e2).contains(&scalar) {
                return Err(ImportError::Setting {
                    file: "the weights".into(),
                    setting: tensor.name,
                    value: scalar.to_string(),
                    supported: "scalars from 0.0001 to 100",
                });
            }
            let next = factor_log - libm::log2(scalar);
            // The head keeps the last layer's format.
            let halvings = if l + 1 == self.config.layers {
                0
            } else {
                next.round() as i8
            };
            if l == index {
                return Ok(StreamScaling {
                    factor_log,
                    halvings,
                });
            }
            factor_log = next - f64::from(halvings);
        }
        Ok(StreamScaling {
            factor_log,
            halvings: 0,
        })
    }

    /// Returns the epsilon of the last norm.
    pub(crate) fn final_norm_eps(&self) -> Result<f64, ImportError> {
        Ok(self
            .stream_scaling(self.config.layers)?
            .norm_eps(&self.config))
    }
}

//! Adapts a decoder to the names and the arrangement of experts that its checkpoint happens to have.

use super::FloatDecoder;
use super::layout::part_name;
use crate::import::layout::ExpertLayout;
use crate::import::spellings::{EXPERT_LAYOUTS, is_left_out, respell};
use crate::import::{DecoderSpec, ImportError, TensorStore};

/// Returns the configuration with the stored arrangement of experts, and the tensors under the
/// family's names.
pub(super) fn resolve(config: &DecoderSpec, tensors: &TensorStore) -> (DecoderSpec, TensorStore) {
    let mut config = config.clone();
    let mut tensors = tensors.clone();
    tensors.rename(|name| respell(config.layout(), name));
    let layers = 0..config.experts().map_or(0, |_| config.transformer_layers());
    let stored: Vec<_> = layers.map(|l| find_experts(&config, l, &tensors)).collect();
    if stored
        .iter()
        .any(|layout| *layout != config.layout().experts)
    {
        config.extras.stored_experts = stored;
    }
    (config, tensors)
}

/// Returns how transformer layer `l` stores its experts. If it has none, that is the family's own
/// way, in which the missing tensors are then named.
fn find_experts(config: &DecoderSpec, l: usize, tensors: &TensorStore) -> ExpertLayout {
    let shape = |name: &str| tensors.shape(&part_name(l, name));
    let if_stored = |layout: &ExpertLayout| match *layout {
        ExpertLayout::Separate(names) => {
            shape(&format!("{}.0.{}.weight", names.block, names.matrices[0])).map(|_| *layout)
        }
        ExpertLayout::Stacked {
            gate_and_up,
            down,
            by_input,
            is_interleaved,
        } => {
            // Qwen3-VL publishes its matrices transposed, under the usual names. One of the two
            // tensors may be square, but never both.
            let by_input = match (shape(gate_and_up)?, shape(down)) {
                _ if is_interleaved => by_input,
                (&[_, rows, columns], _) if rows != columns => rows == config.width,
                (_, Some(&[_, _, columns])) => columns == config.width,
                _ => by_input,
            };
            Some(ExpertLayout::Stacked {
                gate_and_up,
                down,
                by_input,
                is_interleaved,
            })
        }
    };
    let own = config.layout().experts;
    let mut layouts = std::iter::once(&own).chain(EXPERT_LAYOUTS);
    layouts.find_map(if_stored).unwrap_or(own)
}

impl FloatDecoder {
    /// Returns whether a tensor that the graph does not use can be dropped: the model leaves it out,
    /// or it is one of the biases of zeros that AutoGPTQ gives to all its matrices.
    pub(super) fn is_dispensable(&self, name: &str) -> Result<bool, ImportError> {
        if is_left_out(self.config.layout(), name) {
            return Ok(true);
        }
        let weight = name
            .strip_suffix(".bias")
            .map(|module| format!("{module}.weight"));
        match weight.and_then(|weight| self.tensors.shape(&weight)) {
            Some(&[outputs, _]) if self.tensors.shape(name) == Some(&[outputs]) => {
                let bias = self.tensors.get(name, &[outputs])?;
                Ok(bias.data.iter().all(|&b| b == 0.0))
            }
            _ => Ok(false),
        }
    }
}

//! Maps the router and the experts of a layer to checkpoint tensors.

use super::layout::{TensorRef, part_name, whole_tensor};
use crate::import::DecoderConfig;

/// Locations of a layer's mixture of experts. Each list is in the order of the experts.
pub(super) struct ExpertTensors {
    /// `[experts, d]`.
    pub router: TensorRef,
    /// Each expert's gate projection followed by its up projection, `[experts, 2 * ffn, d]` in all.
    pub gate_and_up: Vec<TensorRef>,
    /// The down projections, `[experts, d, ffn]` in all.
    pub down: Vec<TensorRef>,
}

impl ExpertTensors {
    /// Returns the locations in layer `l`, or `None` for a dense model.
    pub fn locate(config: &DecoderConfig, l: usize) -> Option<Self> {
        let count = config.experts()?.count;
        let width = config.width;
        let ffn = config.ffn;
        let part = |name: &str, shape: &[usize]| {
            whole_tensor(part_name(l, &format!("{name}.weight")), shape)
        };
        let (block, [gate, up, down]) = match config.architecture.as_str() {
            "GraniteMoeForCausalLM" => {
                // Granite stacks its experts. Reading them one by one avoids a second copy.
                let by_expert = |stack: TensorRef| {
                    (0..count)
                        .map(|e| TensorRef {
                            rows: e..e + 1,
                            ..stack.clone()
                        })
                        .collect()
                };
                return Some(Self {
                    router: part("block_sparse_moe.router.layer", &[count, width]),
                    gate_and_up: by_expert(part(
                        "block_sparse_moe.input_linear",
                        &[count, 2 * ffn, width],
                    )),
                    down: by_expert(part("block_sparse_moe.output_linear", &[count, width, ffn])),
                });
            }
            "MixtralForCausalLM" => ("block_sparse_moe", ["w1", "w3", "w2"]),
            _ => ("mlp", ["gate_proj", "up_proj", "down_proj"]),
        };
        let matrix = |e: usize, name: &str, shape: [usize; 2]| {
            part(&format!("{block}.experts.{e}.{name}"), &shape)
        };
        Some(Self {
            router: part(&format!("{block}.gate"), &[count, width]),
            gate_and_up: (0..count)
                .flat_map(|e| [gate, up].map(|name| matrix(e, name, [ffn, width])))
                .collect(),
            down: (0..count).map(|e| matrix(e, down, [width, ffn])).collect(),
        })
    }
}

//! Maps a feed-forward block, dense or with experts, to checkpoint tensors.

use super::layout::{DecoderLayerTensors, TensorRef, part_name, whole_tensor};
use crate::import::DecoderSpec;
use crate::import::slices::{Block, Part};

/// The location of one matrix, which may share its tensor with others.
#[derive(Clone)]
pub(super) struct MatrixRef {
    /// The tensor. Its `rows` are not used.
    pub tensor: TensorRef,
    /// Index along the first of three axes, or 0.
    pub index: usize,
    /// The stored output that is this matrix's first.
    pub first_output: usize,
    /// The distance between this matrix's outputs among the stored ones.
    pub output_step: usize,
}

impl MatrixRef {
    fn new(tensor: TensorRef, index: usize) -> Self {
        Self {
            first_output: tensor.rows.start,
            tensor,
            index,
            output_step: 1,
        }
    }
}

/// Locations of the biases of gpt-oss's experts.
pub(super) struct BiasTensors {
    /// `[experts, 2 * inner]`, with gate and up alternating.
    pub gate_and_up: TensorRef,
    /// `[experts, d]`.
    pub down: TensorRef,
    /// `[experts]`.
    pub router: TensorRef,
}

/// Locations of a feed-forward block. Each list has a matrix for every expert, or one in all.
#[derive(Default)]
pub(super) struct FeedForwardTensors {
    /// `[experts, d]`.
    pub router: Option<TensorRef>,
    pub gate: Vec<MatrixRef>,
    /// Empty if the block is not gated.
    pub up: Vec<MatrixRef>,
    pub down: Vec<MatrixRef>,
    pub biases: Option<BiasTensors>,
}

impl FeedForwardTensors {
    /// Returns the locations of the block that `part` belongs to. `layer` has those of a dense one.
    pub fn locate(config: &DecoderSpec, part: &Part, layer: &DecoderLayerTensors) -> Self {
        if let Some(experts) = config.experts().filter(|_| part.block == Block::Experts) {
            return Self::locate_experts(config, part, experts.count);
        }
        let matrix = |tensor: &TensorRef| MatrixRef::new(tensor.clone(), 0);
        Self {
            gate: vec![matrix(&layer.gate)],
            up: layer.up.iter().map(matrix).collect(),
            down: vec![matrix(&layer.down)],
            ..Self::default()
        }
    }

    fn locate_experts(config: &DecoderSpec, part: &Part, count: usize) -> Self {
        let width = config.width;
        let inner = config.bias_channel().unwrap_or(part.inner);
        let tensor = |name: &str, shape: &[usize]| whole_tensor(part_name(part.layer, name), shape);
        let router = |name: &str| Some(tensor(&format!("{name}.weight"), &[count, width]));
        let separate = |block: &str, [gate, up, down]: [&str; 3]| {
            let matrices = |name: &str, shape: [usize; 2]| {
                let names = (0..count).map(|e| format!("{block}.experts.{e}.{name}.weight"));
                names
                    .map(|name| MatrixRef::new(tensor(&name, &shape), 0))
                    .collect()
            };
            Self {
                router: router(&format!("{block}.gate")),
                gate: matrices(gate, [inner, width]),
                up: matrices(up, [inner, width]),
                down: matrices(down, [width, inner]),
                biases: None,
            }
        };
        let stacked_by_input = |block: &str, first_up: usize, output_step: usize| {
            let stack = |name: &str, inputs: usize, outputs: usize| TensorRef {
                by_input: true,
                ..tensor(
                    &format!("{block}.experts.{name}"),
                    &[count, inputs, outputs],
                )
            };
            let fused = stack("gate_up_proj", width, 2 * inner);
            Self {
                router: router(&format!("{block}.router")),
                gate: unstack(&fused, 0, output_step),
                up: unstack(&fused, first_up, output_step),
                down: unstack(&stack("down_proj", inner, width), 0, 1),
                biases: None,
            }
        };
        match config.architecture.as_str() {
            "GraniteMoeForCausalLM" => {
                let fused = tensor(
                    "block_sparse_moe.input_linear.weight",
                    &[count, 2 * inner, width],
                );
                let down = tensor(
                    "block_sparse_moe.output_linear.weight",
                    &[count, width, inner],
                );
                Self {
                    router: router("block_sparse_moe.router.layer"),
                    gate: unstack(&fused, 0, 1),
                    up: unstack(&fused, inner, 1),
                    down: unstack(&down, 0, 1),
                    biases: None,
                }
            }
            "Llama4ForCausalLM" => stacked_by_input("feed_forward", inner, 1),
            "GptOssForCausalLM" => Self {
                biases: Some(BiasTensors {
                    gate_and_up: tensor("mlp.experts.gate_up_proj_bias", &[count, 2 * inner]),
                    down: tensor("mlp.experts.down_proj_bias", &[count, width]),
                    router: tensor("mlp.router.bias", &[count]),
                }),
                ..stacked_by_input("mlp", 1, 2)
            },
            "MixtralForCausalLM" => separate("block_sparse_moe", ["w1", "w3", "w2"]),
            _ => separate("mlp", ["gate_proj", "up_proj", "down_proj"]),
        }
    }

    /// Returns all tensors. One that holds several matrices may be repeated.
    pub fn into_tensors(self) -> Vec<TensorRef> {
        let matrices = [self.gate, self.up, self.down].into_iter().flatten();
        let mut tensors = Vec::from_iter(self.router);
        tensors.extend(
            matrices
                .filter(|matrix| matrix.index == 0)
                .map(|matrix| matrix.tensor),
        );
        if let Some(biases) = self.biases {
            tensors.extend([biases.gate_and_up, biases.down, biases.router]);
        }
        tensors
    }
}

/// Returns each expert's matrix in a tensor whose first axis is the expert.
fn unstack(stack: &TensorRef, first_output: usize, output_step: usize) -> Vec<MatrixRef> {
    let matrix = |index| MatrixRef {
        first_output,
        output_step,
        ..MatrixRef::new(stack.clone(), index)
    };
    (0..stack.shape[0]).map(matrix).collect()
}

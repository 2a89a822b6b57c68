//! Maps a feed-forward block, dense or with experts, to checkpoint tensors.

use super::layout::{DecoderLayerTensors, TensorRef, part_name, whole_tensor};
use crate::import::layout::ExpertLayout;
use crate::import::slices::{Block, Part};
use crate::import::{DecoderSpec, ExpertConfig};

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
    /// `[experts, 2 * inner]`, with gate and up alternating; or each expert's gate and up, `[inner]`.
    pub gate_and_up: Vec<TensorRef>,
    /// `[experts, d]`, or each expert's `[d]`.
    pub down: Vec<TensorRef>,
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
    /// The biases of sigmoid routing, `[experts]`.
    pub choice_bias: Option<TensorRef>,
}

impl FeedForwardTensors {
    /// Returns the locations of the block that `part` belongs to. `layer` has those of a dense one.
    pub(crate) fn locate(config: &DecoderSpec, part: &Part, layer: &DecoderLayerTensors) -> Self {
        if let Some(experts) = config.experts().filter(|_| part.block == Block::Experts) {
            return Self::locate_experts(config, part, experts);
        }
        let matrix = |tensor: &TensorRef| MatrixRef::new(tensor.clone(), 0);
        Self {
            gate: vec![matrix(&layer.gate)],
            up: layer.up.iter().map(matrix).collect(),
            down: vec![matrix(&layer.down)],
            ..Self::default()
        }
    }

    fn locate_experts(config: &DecoderSpec, part: &Part, experts: ExpertConfig) -> Self {
        let count = experts.count;
        let layout = config.layout();
        let width = config.width;
        let inner = config.bias_channel().unwrap_or(part.inner);
        let tensor = |name: &str, shape: &[usize]| whole_tensor(part_name(part.layer, name), shape);
        let router =
            |name: &str, shape: &[usize]| tensor(&format!("{}.{name}", layout.router), shape);
        let routing = Self {
            router: Some(router("weight", &[count, width])),
            choice_bias: (experts.sigmoid_groups)
                .map(|_| router("e_score_correction_bias", &[count])),
            ..Self::default()
        };
        let stored = config.extras.stored_experts.get(part.layer);
        match stored.copied().unwrap_or(layout.experts) {
            ExpertLayout::Separate(names) => {
                let matrices = |name: &str, shape: [usize; 2]| {
                    let own = |e| tensor(&format!("{}.{e}.{name}.weight", names.block), &shape);
                    experts
                        .stored_order()
                        .map(|e| MatrixRef::new(own(e), 0))
                        .collect()
                };
                let [gate, up, down] = names.matrices;
                let bias = |e: usize, name: &str, outputs: usize| {
                    tensor(&format!("{}.{e}.{name}.bias", names.block), &[outputs])
                };
                Self {
                    gate: matrices(gate, [inner, width]),
                    up: matrices(up, [inner, width]),
                    down: matrices(down, [width, inner]),
                    biases: experts.has_biases.then(|| BiasTensors {
                        gate_and_up: (0..count)
                            .flat_map(|e| [gate, up].map(|name| bias(e, name, inner)))
                            .collect(),
                        down: (0..count).map(|e| bias(e, down, width)).collect(),
                        router: router("bias", &[count]),
                    }),
                    ..routing
                }
            }
            ExpertLayout::Stacked {
                gate_and_up,
                down,
                by_input,
                is_interleaved,
            } => {
                let stack = |name: &str, inputs: usize, outputs: usize| {
                    let shape = if by_input {
                        [count, inputs, outputs]
                    } else {
                        [count, outputs, inputs]
                    };
                    TensorRef {
                        by_input,
                        ..tensor(name, &shape)
                    }
                };
                let fused = stack(gate_and_up, width, 2 * inner);
                let (first_up, step) = if is_interleaved { (1, 2) } else { (inner, 1) };
                Self {
                    gate: unstack(experts, &fused, 0, step),
                    up: unstack(experts, &fused, first_up, step),
                    down: unstack(experts, &stack(down, inner, width), 0, 1),
                    biases: experts.has_biases.then(|| BiasTensors {
                        gate_and_up: vec![tensor(
                            &format!("{gate_and_up}_bias"),
                            &[count, 2 * inner],
                        )],
                        down: vec![tensor(&format!("{down}_bias"), &[count, width])],
                        router: router("bias", &[count]),
                    }),
                    ..routing
                }
            }
        }
    }

    /// Returns all tensors. One that holds several matrices may be repeated.
    pub(crate) fn into_tensors(self) -> Vec<TensorRef> {
        let matrices = [self.gate, self.up, self.down].into_iter().flatten();
        let mut tensors = Vec::from_iter(self.router);
        tensors.extend(self.choice_bias);
        tensors.extend(
            matrices
                .filter(|matrix| matrix.index == 0)
                .map(|matrix| matrix.tensor),
        );
        if let Some(biases) = self.biases {
            tensors.extend([biases.gate_and_up, biases.down, vec![biases.router]].concat());
        }
        tensors
    }
}

/// Returns each expert's matrix in a tensor whose first axis is the expert.
fn unstack(
    experts: ExpertConfig,
    stack: &TensorRef,
    first_output: usize,
    output_step: usize,
) -> Vec<MatrixRef> {
    let matrix = |index| MatrixRef {
        first_output,
        output_step,
        ..MatrixRef::new(stack.clone(), index)
    };
    experts.stored_order().map(matrix).collect()
}

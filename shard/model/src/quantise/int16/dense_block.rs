//! Quantises a dense block beside a layer's experts, and the norms of the two outputs.
//!
//! A layer has one activation table, so both gates get the scale that suits them both. The experts
//! choose the table, and the dense block then chooses all else for itself. A norm cancels the scale
//! of its input, so each output has a fixed-point format of its own.

use super::super::QuantiseError;
use super::basis::FloatModel;
use super::block_feedback::BlockFeedback;
use super::calibration::Observations;
use super::experts::ExpertInputs;
use super::feed_forward::{FeedForward, SharedTable};
use super::folded::finest_scale;
use super::normed_projection::NormedProjection;
use super::post_norm::{BranchOutput, EXTRA_HEADROOM, gain_shift, rounded_gains};
use super::scan::{LayerCalibration, ResidualStreams};
use super::stream::{StreamFormat, StreamFormatSet};
use super::{LayerContext, norm_spec};
use crate::graph::decoder::{FloatDenseBlock, FloatLayer};
use crate::graph::decoder_forward::{BlockValues, Stage};
use crate::weights::Matrix;
use obelysk_protocol::circuit::descriptor::DenseBlock;
use obelysk_protocol::circuit::int16::READER_TOP;

/// The statistics that a dense block adds to those of its layer.
pub(super) struct BlockObservations {
    /// Those of the block, as a layer of its own.
    dense: Observations,
    /// The largest outputs of the block and of the experts.
    max_outputs: [f64; 2],
}

/// Like [`Observations::new`]. Returns `None` for a layer without a dense block beside its experts.
/// The only such family has a QK norm, so its queries and keys need no error feedback.
pub(super) fn observe(
    float: FloatModel<'_>,
    index: usize,
    layer: &FloatLayer,
    input: &ResidualStreams,
    calibration: &LayerCalibration,
) -> Option<Observations> {
    let block = layer.dense_block.as_deref()?;
    let config = &float.graph.config;
    let mut expert_inputs = ExpertInputs::new(config.experts()?.count);
    let mut branch_outputs: [BranchOutput; 2] = Default::default();
    let mut block_outputs: [BranchOutput; 2] = Default::default();
    let mut mixes = Vec::new();
    let mut dense_inputs = Vec::new();
    let mut routes = Vec::new();
    for x in input {
        let mut observe = |stage, values: &[f32]| match stage {
            Stage::Mix => mixes.push(values.to_vec()),
            _ => BranchOutput::observe(&mut branch_outputs, config, stage, values),
        };
        let (values, mut routed) =
            BlockValues::of_layer(config, index, layer, block, x, &mut observe);
        branch_outputs[1].record(config, &values.sum);
        for (output, values) in block_outputs.iter_mut().zip(&values.outputs) {
            output.record(config, values);
        }
        dense_inputs.push(values.dense_inner);
        // The routes wait for the weights of all tokens, and need only their products for that.
        [routed.gate_pre, routed.gate, routed.up] = Default::default();
        routes.push(routed);
    }
    let [mix_weights, sum_weights] =
        [0, 1].map(|i| branch_outputs[i].token_weights(&calibration.token_weights[i]));
    // An error in either block passes two norms: that of its output, and that of the sum.
    let [dense_weights, expert_weights] =
        (block_outputs.each_ref()).map(|output| output.token_weights(&sum_weights));
    for (routed, weights) in routes.into_iter().zip(&expert_weights) {
        expert_inputs.add(&routed, weights);
    }
    let damping = float.damping();
    let dense = Observations {
        down_feedback: vec![BlockFeedback::new(&dense_inputs, &dense_weights, damping)],
        ..Observations::default()
    };
    Some(Observations {
        branch_outputs,
        o_feedback: BlockFeedback::new(&mixes, &mix_weights, damping),
        down_feedback: expert_inputs.into_feedback(damping),
        dense_block: Some(Box::new(BlockObservations {
            dense,
            max_outputs: block_outputs.map(|output| output.max_value),
        })),
        ..Observations::default()
    })
}

/// A quantised dense block.
pub(super) struct QuantisedDenseBlock {
    pub spec: DenseBlock,
    /// The matrices of the feature, in their order.
    pub matrices: Vec<Matrix>,
}

/// Returns the largest shift for which the gains of both norms fit, if their sum has this format.
fn sum_shift(block: &FloatDenseBlock, sum: StreamFormat) -> Option<u8> {
    let [dense, experts] = block.gains().map(|gains| gain_shift(gains, sum));
    Some(dense?.min(experts?))
}

impl LayerContext<'_> {
    /// Returns the formats that the sum of a dense block and the experts can have, if the layer has
    /// such a block.
    pub(crate) fn block_sum_formats(&self) -> Option<StreamFormatSet> {
        let block = self.float_layer.dense_block.as_deref()?;
        Some(StreamFormatSet::from_predicate(|sum| {
            sum_shift(block, sum).is_some()
        }))
    }

    /// Quantises the feed-forward block and any dense block beside it. `output` is the format of
    /// their result.
    pub(crate) fn quantise_blocks(
        &self,
        output: StreamFormat,
    ) -> Result<(FeedForward, Option<QuantisedDenseBlock>), QuantiseError> {
        let float = self.float_layer.dense_block.as_deref();
        let Some((block, observed)) = float.zip(self.observed.dense_block.as_deref()) else {
            return Ok((self.quantise_feed_forward(output)?, None));
        };
        let quantise = |context: LayerContext<'_>, max_output: f64| {
            let format = context.finest_output_format(output.bits, max_output * EXTRA_HEADROOM)?;
            let eps = norm_spec(self.config, self.config.norm_eps, format.fraction).eps;
            Ok::<_, QuantiseError>((context.quantise_feed_forward(format)?, eps))
        };
        let gate = NormedProjection::new(&block.layer.gate, None, (&block.layer.ffn_norm, None));
        let experts_context = LayerContext {
            shared_table: SharedTable {
                max_gate_scale: finest_scale(&gate.matrix, &gate.bias, READER_TOP),
                ..SharedTable::NONE
            },
            ..*self
        };
        let (experts, experts_eps) = quantise(experts_context, observed.max_outputs[1])?;
        let config = &self.config.dense_block_config();
        let dense_context = LayerContext {
            config,
            float_layer: &block.layer,
            observed: &observed.dense,
            bounds_by_block: true,
            shared_table: experts.table,
            ..*self
        };
        let (dense, dense_eps) = quantise(dense_context, observed.max_outputs[0])?;

        let (shift, product_shift) = (sum_shift(block, output).zip(dense.product_shift))
            .ok_or_else(|| self.scale_error("dense.gain"))?;
        let mut matrices = dense.matrices;
        for (matrix, kind) in matrices.iter_mut().zip(DenseBlock::MATRICES) {
            kind.name().clone_into(&mut matrix.name);
        }
        for (gains, kind) in block.gains().into_iter().zip(DenseBlock::GAINS) {
            let gains: Vec<i32> = rounded_gains(gains, output, shift).collect();
            matrices.push(crate::gains::matrix(self.descriptor, kind, &gains));
        }
        let eps = [dense_eps, experts_eps];
        let spec = DenseBlock::new(config.ffn as u32, product_shift, &dense.down, eps, shift);
        Ok((experts, Some(QuantisedDenseBlock { spec, matrices })))
    }
}

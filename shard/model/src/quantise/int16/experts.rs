//! Quantises what a mixture of experts adds to a feed-forward block: the router, the error feedback
//! of each expert, and the stacked matrices. All experts share the scales that `feed_forward`
//! chooses.

use super::super::QuantiseError;
use super::LayerContext;
use super::block_feedback::BlockFeedback;
use super::folded::{finest_scale, round_biases};
use super::normed_projection::{NormedProjection, centre};
use crate::graph::experts::Routed;
use crate::weights::{Matrix, router_matrix, stacked_matrix};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Experts, SigmoidRouting};
use obelysk_protocol::circuit::int16::READER_TOP;

/// Fractional bits of the router's accumulators, apart from its shift.
const ROUTER_FRACTION: i32 = 16;
/// Allowed shifts of the router.
const LOGIT_SHIFTS: std::ops::RangeInclusive<u8> = 1..=12;
/// Number of calibration tokens below which an expert is rounded without feedback. Correlations
/// among fewer tokens are mostly chance, and relying on them would raise the error on other text.
const MIN_FEEDBACK_TOKENS: usize = 256;

/// The inputs of every expert's down projection in calibration.
pub(super) struct ExpertInputs(Vec<Samples>);

/// The tokens that were routed to one expert.
#[derive(Clone, Default)]
struct Samples {
    /// The inputs of each token.
    inputs: Vec<Vec<f32>>,
    /// The weight of each token's error.
    token_weights: Vec<f64>,
}

impl ExpertInputs {
    pub(crate) fn new(experts: usize) -> Self {
        Self(vec![Samples::default(); experts])
    }

    /// Adds the tokens of one sequence.
    pub(crate) fn add(&mut self, routed: &Routed, token_weights: &[f64]) {
        let tokens = token_weights.len();
        let ffn = routed.product.len() / routed.experts.len();
        let slots = routed.product.chunks_exact(ffn * tokens);
        for (experts, product) in routed.experts.chunks_exact(tokens).zip(slots) {
            for (token, &expert) in experts.iter().enumerate() {
                let samples = &mut self.0[expert];
                samples
                    .inputs
                    .push(product[token..].iter().step_by(tokens).copied().collect());
                samples.token_weights.push(token_weights[token]);
            }
        }
    }

    /// Returns the error feedback of each expert.
    pub(crate) fn into_feedback(self, damping: f64) -> Vec<BlockFeedback> {
        self.0
            .into_par_iter()
            .map(|samples| samples.into_feedback(damping))
            .collect()
    }
}

impl Samples {
    fn into_feedback(self, damping: f64) -> BlockFeedback {
        if self.inputs.len() < MIN_FEEDBACK_TOKENS {
            let mut feedback = BlockFeedback::none();
            for (input, weight) in self.inputs.iter().zip(&self.token_weights) {
                feedback.residual_energy += weight * f64::from(crate::calibrate::dot(input, input));
            }
            return feedback;
        }
        let by_channel = (0..self.inputs[0].len())
            .flat_map(|channel| self.inputs.iter().map(move |input| input[channel]))
            .collect();
        BlockFeedback::new(&[by_channel], &[self.token_weights], damping)
    }
}

/// A quantised router.
pub(super) struct Router {
    pub experts: Experts,
    pub matrix: Matrix,
    pub bias: Vec<i32>,
    pub sigmoid: Option<SigmoidRouting>,
}

impl LayerContext<'_> {
    /// Quantises the router at the finest scale that fits, if the layer has experts. The result
    /// does not depend on calibration, so all slices of a layer route alike.
    pub(crate) fn quantise_router(&self) -> Result<Option<Router>, QuantiseError> {
        let Some(config) = self.config.experts() else {
            return Ok(None);
        };
        let layer = self.float_layer;
        let norm = (&layer.ffn_norm[..], None);
        let bias = layer.expert_biases(self.config).map(|biases| biases.router);
        let NormedProjection {
            matrix: mut router,
            mut bias,
        } = NormedProjection::new(layer.router(self.config), bias, norm);
        if !config.scales_input && config.sigmoid_groups.is_none() {
            // A softmax depends only on differences of logits, and centred rows are shorter.
            router = router.centred();
            centre(&mut bias);
        }
        let finest = finest_scale(&router, &bias, READER_TOP);
        let scale = |shift: u8| 2f64.powi(ROUTER_FRACTION + i32::from(shift));
        let shift = LOGIT_SHIFTS
            .rev()
            .find(|&shift| scale(shift) <= finest)
            .ok_or_else(|| self.scale_error("router"))?;
        let mut experts = Experts::new(
            config.count as u32,
            config.active as u32,
            config.renormalise || config.scales_input,
            shift,
        );
        experts.scales_input = config.scales_input;
        experts.has_biases = config.has_biases;
        let weights = concatenate(vec![router.round("router", scale(shift), config.count)]);
        let sigmoid = match config.sigmoid_groups {
            Some(groups) => Some(groups.routing(self.quantise_choice_bias()?)),
            None => None,
        };
        Ok(Some(Router {
            sigmoid,
            experts,
            bias: round_biases(&bias, scale(shift)),
            matrix: router_matrix(self.descriptor, experts, &weights),
        }))
    }

    /// Rounds the biases of sigmoid routing. Only their differences matter, so the least becomes 0.
    fn quantise_choice_bias(&self) -> Result<Vec<i32>, QuantiseError> {
        let biases = self.float_layer.choice_bias.iter().copied().map(f64::from);
        let least = biases.clone().fold(f64::INFINITY, f64::min);
        let one = f64::from(1 << SigmoidRouting::FRACTION_LOG);
        let rounded = biases.map(|bias| ((bias - least) * one).round_ties_even() as i32);
        rounded
            .map(|bias| (bias <= SigmoidRouting::MAX_BIAS).then_some(bias))
            .collect::<Option<_>>()
            .ok_or_else(|| self.scale_error("e_score_correction_bias"))
    }

    /// Builds a projection of `outputs` outputs from `parts`, whose rows are those of one expert
    /// after another. A dense block has one part, which is returned as it is.
    pub(crate) fn stack_experts(&self, mut parts: Vec<Matrix>, outputs: usize) -> Matrix {
        if self.config.experts().is_none() {
            return parts.swap_remove(0);
        }
        let name = parts[0].name.clone();
        stacked_matrix(&name, parts[0].inputs, outputs, &concatenate(parts))
    }
}

/// Returns the rows of all matrices as 16-bit weights.
fn concatenate(matrices: Vec<Matrix>) -> Vec<i16> {
    let mut weights = Vec::with_capacity(matrices.iter().map(|m| m.data.len()).sum());
    for matrix in matrices {
        matrix.widen(0..matrix.outputs, &mut weights);
    }
    weights
}

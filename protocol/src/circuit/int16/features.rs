//! Validates a layer's optional features, and declares the weight matrices that they add.

use super::super::builder::{Builder, Window};
use super::super::descriptor::{
    Bias, Experts, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, SoftCap,
};
use super::super::expr::Expr;
use super::super::segment::{Factor, MatrixShape, log2_ceil};
use super::super::shape::tiled;
use super::rope::MAX_FREQUENCY_SETS;
use super::{StreamBits, residual};
use std::collections::BTreeSet;

/// Checks the ranges of a layer's features, and that they suit the model.
pub(super) fn check(model: &Int16Model, layer: &Int16Layer) -> Result<(), &'static str> {
    if !layer.has_features() {
        return Ok(());
    }
    let features = LayerFeatures::from_words(layer.feature_words())
        .ok_or("the activation table has the wrong length, or malformed features follow it")?;
    if !model.has_one_witness() {
        return Err("layer features need registration format 3 or hidden weights");
    }
    if features.stream_shift > LayerFeatures::MAX_STREAM_SHIFT {
        return Err("a layer drops more than 8 bits of the residual stream");
    }
    if (features.frequencies.as_ref())
        .is_some_and(|own| !model.rotates() || own.len() != model.frequencies.len())
    {
        return Err("a layer's rotary frequencies differ in number from the model's");
    }
    if (features.score_cap).is_some_and(|cap| cap.cap > SoftCap::MAX_CAP) {
        return Err("a soft cap is larger than scores can be");
    }
    let bits = StreamBits(model.stream_log);
    let mut post_norms = features.post_norms.iter().flatten();
    if !post_norms.all(|norm| residual::is_supported(bits, &norm.addition())) {
        return Err("the shift after a branch's norm is outside its range");
    }
    features
        .experts
        .map_or(Ok(()), |experts| check_experts(model, layer, experts))
}

/// Limits the number of distinct sets of rotary frequencies, because the verifier computes a table
/// over all positions for each.
pub(super) fn check_frequency_sets(model: &Int16Model) -> Result<(), &'static str> {
    let frequencies = |layer: &Int16Layer| {
        layer
            .features()
            .frequencies
            .unwrap_or_else(|| model.frequencies.clone())
    };
    let sets: BTreeSet<Vec<u64>> = model.layers.iter().map(frequencies).collect();
    if sets.len() <= MAX_FREQUENCY_SETS {
        Ok(())
    } else {
        Err("the layers have more than two different sets of rotary frequencies")
    }
}

fn check_experts(
    model: &Int16Model,
    layer: &Int16Layer,
    experts: Experts,
) -> Result<(), &'static str> {
    if !(2..=Experts::MAX_COUNT).contains(&experts.count)
        || !(1..=experts.count.min(Experts::MAX_ACTIVE)).contains(&experts.active)
    {
        return Err("a layer must have 2 to 256 experts, of which a token uses 1 to 16");
    }
    if !(1..=12).contains(&experts.logit_shift) {
        return Err("the router's shift is outside its range");
    }
    let has_biases = !layer.gate_bias.is_empty()
        || !layer.down.bias.is_empty()
        || model.hides(Bias::Gate)
        || model.hides(Bias::Down);
    if layer.gated.is_none() || has_biases {
        return Err("experts must be gated and have no biases");
    }
    let inputs = model.feed_forward_sides(layer).map(|shape| shape.inputs);
    if tiled(&inputs, model.tile_k_log) {
        Ok(())
    } else {
        Err("the experts' matrices are split into too small tiles")
    }
}

/// A feature's weight matrix in the circuit.
#[derive(Clone, Copy)]
pub(super) struct DeclaredMatrix {
    kind: FeatureMatrix,
    index: usize,
    shape: MatrixShape,
}

/// A layer's features, with their matrices.
pub(super) struct DeclaredFeatures {
    pub spec: LayerFeatures,
    matrices: Vec<DeclaredMatrix>,
}

impl DeclaredFeatures {
    /// Declares the matrices. Call it before any projection is declared, so that they precede the
    /// matrices of hidden biases.
    pub fn new(builder: &mut Builder, model: &Int16Model, layer: &Int16Layer) -> Self {
        let declare = |(kind, shape): (FeatureMatrix, MatrixShape)| DeclaredMatrix {
            kind,
            index: builder.last_matrix(shape.inputs, shape.outputs),
            shape,
        };
        Self {
            spec: layer.features(),
            matrices: model
                .feature_matrices(layer)
                .into_iter()
                .map(declare)
                .collect(),
        }
    }

    /// Returns a matrix, which exists exactly if the layer has its feature.
    pub fn matrix(&self, kind: FeatureMatrix) -> Option<DeclaredMatrix> {
        self.matrices.iter().copied().find(|m| m.kind == kind)
    }
}

impl DeclaredMatrix {
    /// Returns log2 of the number of rows (token, output) of a product with this matrix.
    pub fn log_size(&self, builder: &mut Builder) -> usize {
        builder.circuit().token_log + log2_ceil(self.shape.outputs)
    }

    /// Adds the product of `input` with this matrix, as a sum that lies in `window`.
    pub fn sum(&self, builder: &mut Builder, name: &str, input: Factor, window: Window) -> Expr {
        let factors = vec![input, Factor::Weight(self.index)];
        let log_size = self.log_size(builder);
        builder.sum(
            name,
            vec![(log2_ceil(self.shape.inputs), factors)],
            log_size,
            window,
        )
    }

    /// Copies one limb of the gains of a block of channels into a column, which all token blocks
    /// share. Unlike a weight, the column is range-checked and can be multiplied.
    pub fn gains(&self, builder: &mut Builder, block: usize, limb: usize, window: Window) -> Expr {
        let name = format!("{}.{block}.{limb}", self.kind.name());
        let rows = 0..1u32 << builder.circuit().token_log;
        let entries = rows.map(|row| (row, (2 * block + limb) as u32)).collect();
        let selection = builder.selection(log2_ceil(self.shape.inputs), entries);
        let weights = self.sum(builder, &format!("{name}.sum"), selection, window);
        let log_size = self.log_size(builder);
        let column = Expr::col(builder.bound_column(&name, log_size, window));
        builder.constrain(&name, column.clone() - weights, log_size, &[]);
        column
    }
}

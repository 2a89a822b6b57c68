//! Validates a layer's optional features, and declares the weight matrices that they add.

use super::super::builder::{Builder, Window};
use super::super::descriptor::{
    Bias, Experts, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, Slice, SoftCap,
};
use super::super::encode::MAX_CHANNELS;
use super::super::expr::Expr;
use super::super::segment::{Factor, MatrixShape, log2_ceil};
use super::super::shape::{Blocks, tiled};
use super::projection::Projection;
use super::rope::MAX_FREQUENCY_SETS;
use super::{
    MAX_BLOCKS, StreamBits, biases_are_valid, delta, dense_block, latents, output_gate, residual,
    sigmoid,
};
use std::collections::BTreeSet;

/// Checks the ranges of a layer's features, and that they suit the model.
pub(super) fn check(model: &Int16Model, layer: &Int16Layer) -> Result<(), &'static str> {
    let features = &layer.features;
    if *features == LayerFeatures::default() {
        return Ok(());
    }
    if LayerFeatures::from_words(&features.to_words()).as_ref() != Some(features) {
        return Err("the layer's features have no encoding");
    }
    if !model.has_one_witness() {
        return Err("layer features need registration format 3 or hidden weights");
    }
    if features.stream_shift > LayerFeatures::MAX_STREAM_SHIFT {
        return Err("a layer drops more than 8 bits of the residual stream");
    }
    if features.mix_fraction > LayerFeatures::MAX_MIX_FRACTION {
        return Err("attention's output keeps more than 4 fractional bits");
    }
    if features.fine_attention && model.hidden_weights {
        return Err("a model with hidden weights cannot have fine attention");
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
    check_vectors(model, features)?;
    check_slice(model, features)?;
    delta::check(model, features)?;
    output_gate::check(model, layer)?;
    latents::check(model, features)?;
    sigmoid::check(model, features)?;
    dense_block::check(model, features)?;
    features
        .experts
        .map_or(Ok(()), |experts| check_experts(model, layer, experts))
}

/// Checks the sinks and the biases that the descriptor lists.
fn check_vectors(model: &Int16Model, features: &LayerFeatures) -> Result<(), &'static str> {
    let vectors = [
        (&features.sinks, model.heads),
        (
            &features.v_bias,
            model.kv_heads.saturating_mul(model.head_dim),
        ),
        (
            &features.router_bias,
            features.experts.map_or(0, |experts| experts.count),
        ),
    ];
    if model.hidden_weights && vectors.iter().any(|(vector, _)| !vector.is_empty()) {
        return Err("attention sinks and the biases of values and routers cannot be hidden");
    }
    let sinks_fit = features
        .sinks
        .iter()
        .all(|sink| sink.unsigned_abs() <= LayerFeatures::MAX_SINK);
    if sinks_fit
        && vectors
            .iter()
            .all(|(vector, len)| biases_are_valid(vector, *len))
    {
        Ok(())
    } else {
        Err("the sinks, or the biases of values or of the router, are of the wrong number or size")
    }
}

/// Returns whether a feature's inner channels are whole tiles, in few enough blocks.
pub(super) fn is_valid_inner_width(model: &Int16Model, inner: u32) -> bool {
    let inner = inner as usize;
    (1..=MAX_CHANNELS).contains(&inner)
        && tiled(&[inner], model.tile_k_log)
        && tiled(&[1 << Blocks::of(inner).log], model.tile_n_log)
        && Blocks::of(inner).count <= MAX_BLOCKS
}

fn check_slice(model: &Int16Model, features: &LayerFeatures) -> Result<(), &'static str> {
    let has_unused_features = match features.slice {
        None => return Ok(()),
        Some(Slice::Attention) => features.experts.is_some(),
        Some(Slice::Delta) => features.experts.is_some() || has_attention_features(features),
        Some(Slice::FeedForward { inner, .. }) => {
            if !is_valid_inner_width(model, inner) {
                return Err(
                    "a slice's inner channels are not whole tiles, or need too many blocks",
                );
            }
            has_attention_features(features)
        }
    };
    if has_unused_features {
        return Err("a slice has a feature of the block that it lacks");
    }
    if features.post_norms.is_some() || model.hidden_biases != 0 {
        return Err("layers with post-norms or hidden biases cannot be sliced");
    }
    Ok(())
}

const fn has_attention_features(features: &LayerFeatures) -> bool {
    features.frequencies.is_some()
        || features.qk_norm.is_some()
        || features.score_cap.is_some()
        || !features.sinks.is_empty()
        || !features.v_bias.is_empty()
        || features.mix_fraction != 0
        || features.value_norm.is_some()
        || features.latents.is_some()
        || features.fine_attention
        || features.output_gate
}

/// Runs the checks that concern several layers.
pub(super) fn check_across_layers(
    model: &Int16Model,
    layers: &[&Int16Layer],
) -> Result<(), &'static str> {
    let follows_slice = |index: usize| {
        index > 0
            && matches!(
                layers[index - 1].features.slice,
                Some(Slice::FeedForward { .. })
            )
    };
    if (0..layers.len()).any(|index| layers[index].shares_norm() && !follows_slice(index)) {
        return Err("a slice shares its norm, but does not follow a feed-forward slice");
    }
    let has_head_biases = !model.head.bias.is_empty() || model.hides(Bias::Head);
    let mut caps = layers.iter().map(|layer| layer.features.logit_cap);
    let last_cap = caps.next_back().flatten();
    if caps.any(|cap| cap.is_some())
        || last_cap.is_some_and(|cap| cap.cap > SoftCap::MAX_CAP || has_head_biases)
    {
        return Err("a cap on logits is too large, not in the last layer, or meets a biased head");
    }
    check_suppressed_tokens(model, layers)?;
    check_frequency_sets(model, layers)
}

/// Checks that the suppressed tokens have one encoding, leave a token to choose, and have no biases,
/// which would move their logits out of the head's range.
fn check_suppressed_tokens(model: &Int16Model, layers: &[&Int16Layer]) -> Result<(), &'static str> {
    let mut lists = layers.iter().map(|layer| &layer.features.suppressed_tokens);
    let ids = lists.next_back().map_or(&[][..], Vec::as_slice);
    if lists.any(|list| !list.is_empty()) {
        return Err("suppressed tokens are not in the last layer");
    }
    let Some(&last) = ids.last() else {
        return Ok(());
    };
    if !ids.is_sorted_by(|a, b| a < b) || last >= model.vocab || ids.len() == model.vocab as usize {
        return Err("suppressed tokens must be a part of the vocabulary, in ascending order");
    }
    let has_bias = |&id: &u32| model.head.bias.get(id as usize).is_some_and(|&it| it != 0);
    if ids.iter().any(has_bias) {
        return Err("a suppressed token has a bias");
    }
    Ok(())
}

/// Limits the number of distinct sets of rotary frequencies, because the verifier computes a table
/// over all positions for each.
fn check_frequency_sets(model: &Int16Model, layers: &[&Int16Layer]) -> Result<(), &'static str> {
    let sets: BTreeSet<&[u64]> = layers
        .iter()
        .filter(|layer| layer.has_attention())
        .map(|layer| layer.frequencies(model))
        .collect();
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
        return Err("experts must be gated and cannot share biases");
    }
    if experts.up_clamp.is_some_and(|[min, max]| min > max) {
        return Err("the limits of the experts' clamp are in the wrong order");
    }
    let is_plain = !experts.has_biases && experts.up_clamp.is_none();
    if experts.scales_input && !(experts.active == 1 && experts.renormalise && is_plain) {
        return Err("experts that scale their input need one slot, and neither biases nor a clamp");
    }
    let inputs = layer.feed_forward_sides(model).map(|shape| shape.inputs);
    if tiled(&inputs, model.tile_k_log) {
        Ok(())
    } else {
        Err("the experts' matrices are split into too small tiles")
    }
}

/// A feature's weight matrix in the circuit, or one block of its outputs.
#[derive(Clone, Copy)]
pub(super) struct DeclaredMatrix {
    kind: FeatureMatrix,
    pub index: usize,
    shape: MatrixShape,
}

/// A layer, with the matrices of its features.
pub(super) struct DeclaredLayer<'a> {
    pub spec: &'a Int16Layer,
    matrices: Vec<DeclaredMatrix>,
}

impl<'a> DeclaredLayer<'a> {
    /// Declares the matrices. Call it before any projection is declared, so that they precede the
    /// matrices of hidden biases.
    pub(crate) fn new(builder: &mut Builder, model: &Int16Model, spec: &'a Int16Layer) -> Self {
        let mut matrices = Vec::new();
        for (kind, shape) in spec.feature_matrices(model) {
            let blocks = spec.feature_blocks(model, kind, shape.outputs);
            let shape = MatrixShape {
                outputs: 1 << blocks.log,
                ..shape
            };
            for _ in 0..blocks.count {
                let index = builder.last_matrix(shape.inputs, shape.outputs);
                matrices.push(DeclaredMatrix { kind, index, shape });
            }
        }
        Self { spec, matrices }
    }

    /// Returns the blocks of a matrix, or none if the layer lacks its feature.
    pub(crate) fn blocks(&self, kind: FeatureMatrix) -> impl Iterator<Item = DeclaredMatrix> {
        self.matrices
            .iter()
            .copied()
            .filter(move |m| m.kind == kind)
    }

    /// Returns a matrix as a projection without biases. The layer must have its feature.
    pub(crate) fn projection(&self, kind: FeatureMatrix) -> Projection {
        let matrices: Vec<usize> = self.blocks(kind).map(|block| block.index).collect();
        let shape = self.matrix(kind).map(|block| block.shape);
        let blocks = Blocks {
            count: matrices.len(),
            log: shape.map_or(0, |shape| log2_ceil(shape.outputs)),
        };
        Projection::declared(shape.map_or(1, |shape| shape.inputs), blocks, matrices)
    }

    /// Returns a matrix of one block, which exists exactly if the layer has its feature.
    pub(crate) fn matrix(&self, kind: FeatureMatrix) -> Option<DeclaredMatrix> {
        self.blocks(kind).next()
    }
}

impl DeclaredMatrix {
    /// Returns the number of variables of the input axis.
    pub(crate) fn input_vars(&self) -> usize {
        log2_ceil(self.shape.inputs)
    }

    /// Returns log2 of the number of rows (token, output) of a product with this matrix.
    pub(crate) fn log_size(&self, builder: &mut Builder) -> usize {
        builder.circuit().token_log + log2_ceil(self.shape.outputs)
    }

    /// Adds the product of `input` with this matrix, as a sum that lies in `window`.
    pub(crate) fn sum(
        &self,
        builder: &mut Builder,
        name: &str,
        input: Factor,
        window: Window,
    ) -> Expr {
        let factors = vec![input, Factor::Weight(self.index)];
        let log_size = self.log_size(builder);
        builder.sum(name, vec![(self.input_vars(), factors)], log_size, window)
    }

    /// Adds the sum `{name}.sum`, which has the weights of one input in every row.
    pub(crate) fn input(
        &self,
        builder: &mut Builder,
        name: &str,
        input: usize,
        window: Window,
    ) -> Expr {
        let rows = 0..1u32 << builder.circuit().token_log;
        let entries = rows.map(|row| (row, input as u32)).collect();
        let selection = builder.selection(self.input_vars(), entries);
        self.sum(builder, &format!("{name}.sum"), selection, window)
    }

    /// Copies one limb of the gains of a block of channels into a column, which all token blocks
    /// share. Unlike a weight, the column is range-checked and can be multiplied.
    pub(crate) fn gains(
        &self,
        builder: &mut Builder,
        block: usize,
        limb: usize,
        window: Window,
    ) -> Expr {
        let name = format!("{}.{block}.{limb}", self.kind.name());
        let weights = self.input(builder, &name, 2 * block + limb, window);
        let log_size = self.log_size(builder);
        let column = Expr::col(builder.bound_column(&name, log_size, window));
        builder.constrain(&name, column.clone() - weights, log_size, &[]);
        column
    }
}

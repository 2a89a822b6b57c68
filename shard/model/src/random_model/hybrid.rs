//! Turns a random int16 decoder into layers of a hybrid such as Qwen3.5: each has a delta slice or
//! gated attention, and then a slice with its feed-forward block.

use super::RandomModel;
use crate::gains;
use crate::import::hybrid::DeltaHeads;
use crate::quantise::QuantiseOptions;
use crate::quantise::int16::{fit_tiles_to_delta, placeholder_rule};
use crate::tables::sigmoid_table;
use crate::weights::{Matrix, delta_gates_matrix, delta_taps_matrix};
use obelysk_protocol::circuit::descriptor::{
    DeltaRule, Descriptor, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, QkNorm,
    SectionError, Sections, Slice,
};

/// The fractional bits of the mix, which wide models have.
const MIX_FRACTION: u8 = 2;
/// The fractional bits of the inputs and outputs of the sigmoid that gates attention.
const SIGMOID_FRACTION: i32 = 12;
/// The bits that the output gate's product drops.
const GATED_SHIFT: u8 = 14;

/// What precedes the feed-forward block in each layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mixer {
    /// The gated delta rule.
    Delta,
    /// Attention with norms of queries and keys, and an output gate.
    GatedAttention,
}

impl RandomModel {
    /// Gives every layer of an int16 decoder this `mixer`. Either one gets the tiles of a hybrid
    /// whose delta rule has these `heads`.
    ///
    /// # Errors
    /// [`SectionError`] if the model cannot have layer features.
    pub fn with_mixer(mut self, mixer: Mixer, heads: DeltaHeads) -> Result<Self, SectionError> {
        self.descriptor
            .set_sections(&Sections::default().with_one_witness())?;
        if let Descriptor::Int16(model) = &mut self.descriptor {
            fit_tiles_to_delta(model, heads, &QuantiseOptions::default());
            let slices = |layer| [first_slice(layer, mixer, heads), second_slice(model, layer)];
            model.layers = model.layers.iter().flat_map(slices).collect();
        }
        Ok(self)
    }
}

fn first_slice(layer: &Int16Layer, mixer: Mixer, heads: DeltaHeads) -> Int16Layer {
    let mut slice = Int16Layer {
        gated: Some(GATED_SHIFT),
        ..layer.clone()
    };
    let mut features = LayerFeatures::default();
    match mixer {
        Mixer::Delta => {
            features.slice = Some(Slice::Delta);
            features.delta_rule = Some(placeholder_rule(heads));
        }
        Mixer::GatedAttention => {
            features.slice = Some(Slice::Attention);
            features.qk_norm = Some(QkNorm::new(true, [layer.attn_norm.eps; 2]));
            features.mix_fraction = MIX_FRACTION;
            features.output_gate = true;
            slice.activation = sigmoid_table(SIGMOID_FRACTION, SIGMOID_FRACTION).into();
        }
    }
    slice.features = features;
    slice
}

fn second_slice(model: &Int16Model, layer: &Int16Layer) -> Int16Layer {
    let mut features = LayerFeatures::default();
    features.slice = Some(Slice::FeedForward {
        inner: model.ffn,
        shares_norm: false,
    });
    let mut slice = layer.clone();
    slice.features = features;
    slice
}

/// Gives a random matrix of segment `index` the repetitions and the zeros that its kind must have.
pub(super) fn arrange(model: &Int16Model, index: usize, matrix: Matrix) -> Matrix {
    let first = |count: usize| {
        let mut weights = Vec::new();
        matrix.widen_cells(0..count, &mut weights);
        weights
    };
    let is = |kind: FeatureMatrix| kind.name() == matrix.name;
    if let Some(kind) = gains::QK.into_iter().find(|&kind| is(kind)) {
        let values = first(gains::channels(model, kind))
            .into_iter()
            .map(i32::from);
        return gains::matrix(model, kind, &values.collect::<Vec<_>>());
    }
    let layer = index.checked_sub(1).and_then(|l| model.layers.get(l));
    match layer.and_then(|layer| layer.features.delta_rule.as_ref()) {
        Some(rule) if is(FeatureMatrix::DeltaGates) => {
            delta_gates_matrix(model, rule, &first(2 * rule.heads.len() * matrix.inputs))
        }
        Some(rule) if is(FeatureMatrix::DeltaTaps) => {
            let blocks = rule.projected_blocks();
            let taps = first((DeltaRule::TAPS * blocks.count) << blocks.log);
            delta_taps_matrix(model, rule, taps.as_chunks().0)
        }
        _ => matrix,
    }
}

//! Quantises the slices of a hybrid that end with an output gate: attention, and the delta rule.
//!
//! The gate's activation multiplies their output, and the rounded product is the input of `o`. That
//! is the gated product of a feed-forward block, so the units are searched in the same way.

use super::super::{QuantiseError, norm_unit};
use super::LayerContext;
use super::activation::{ActivationCurve, HALF_TABLE, MAX_GATED_ENTRY, MAX_REFINEMENT};
use super::attention::proof_order;
use super::delta::value_order;
use super::feed_forward::{MIN_PRODUCT_LOW_BITS, PRODUCT_SHIFTS, UNITS_PER_OCTAVE};
use super::folded::{FoldedMatrix, finest_scale, output_bounds};
use super::normed_projection::NormedProjection;
use super::stream::{Branch, InputBounds, InputEncoding, StreamFormatSet};
use super::stream_scales::StreamScales;
use crate::tables::{sigmoid, silu};
use crate::weights::SegmentWeights;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Layer, LayerFeatures};
use obelysk_protocol::circuit::int16::READER_TOP;
use std::ops::RangeInclusive;

/// The share of a value that is assumed to remain after attention's average, and after the gate.
const TYPICAL_SHARE: f64 = 0.5;

/// The values that a gate multiplies.
struct GatedValues {
    /// The checkpoint's channel at each position of the circuits.
    order: Vec<usize>,
    /// Real value of one unit, if they have 16 bits.
    unit: f64,
    /// Their assumed root mean square.
    typical: f64,
    /// The numbers of further fractional bits that they may have.
    fractions: RangeInclusive<u8>,
    activation: fn(f64) -> f64,
}

/// One way to encode the gated product.
#[derive(Clone, Copy)]
struct ProductFormat {
    /// Real value of one unit of the activation table.
    table_unit: f64,
    /// See [`LayerFeatures::mix_fraction`].
    mix_fraction: u8,
    /// Number of bits dropped from the product.
    shift: u8,
}

/// An output gate and the output projection, before rounding.
struct FloatGate<'a> {
    gate: FoldedMatrix<'a>,
    gate_scale: f64,
    curve: ActivationCurve,
    branch: Branch<'a>,
    formats: Vec<ProductFormat>,
    /// For each format, the encoding of the inputs of `o`.
    encodings: Vec<InputEncoding>,
}

impl GatedValues {
    /// Lists the formats for a gate whose input has `gate_unit`.
    fn formats(&self, curve: &ActivationCurve, gate_unit: f64) -> Vec<ProductFormat> {
        let mut formats = Vec::new();
        for mix_fraction in self.fractions.clone() {
            // The product must fit 31 bits, so each further bit of the mix costs the table one.
            let max_entry = MAX_GATED_ENTRY / 2f64.powi(mix_fraction.into()) - 1.0;
            let finest =
                (curve.max_within(f64::INFINITY) / max_entry).max(gate_unit / MAX_REFINEMENT);
            for step in 0..UNITS_PER_OCTAVE {
                let table_unit = finest * libm::exp2(f64::from(step) / f64::from(UNITS_PER_OCTAVE));
                formats.extend(PRODUCT_SHIFTS.map(|shift| ProductFormat {
                    table_unit,
                    mix_fraction,
                    shift,
                }));
            }
        }
        formats
    }

    fn encoding(&self, format: ProductFormat) -> InputEncoding {
        let unit = self.unit / 2f64.powi(format.mix_fraction.into());
        // The rounding error of each factor is multiplied by the other factor.
        let errors = [format.table_unit * self.typical, unit * TYPICAL_SHARE];
        InputEncoding {
            unit: format.table_unit * unit * 2f64.powi(format.shift.into()),
            earlier_unit: (errors[0].powi(2) + errors[1].powi(2)).sqrt(),
            low_limb_bits: (MIN_PRODUCT_LOW_BITS.saturating_sub(format.shift).max(5), 12),
            extra_bits: 0,
        }
    }
}

impl LayerContext<'_> {
    /// Returns whether the layer is a slice with an output gate.
    pub(crate) fn has_output_gate(&self) -> bool {
        !self.float_layer.output_gate.is_empty()
    }

    /// Returns a matrix that reads the layer's first norm, with the checkpoint's rows in `order`.
    pub(crate) fn reader<'a>(&self, weight: &'a [f32], order: &[usize]) -> FoldedMatrix<'a> {
        let norm = (&self.float_layer.attn_norm[..], None);
        NormedProjection::new(weight, None, norm)
            .permuted(order)
            .matrix
    }

    /// Returns the values' projection of gated attention, and its finest scale.
    fn value_projection(&self) -> (FoldedMatrix<'_>, f64) {
        let descriptor = self.descriptor;
        let order = proof_order(
            descriptor,
            descriptor.kv_heads,
            descriptor.order().part_log(),
        );
        let v = self.reader(&self.float_layer.v, &order);
        let scale = finest_scale(&v, &[], READER_TOP);
        (v, scale)
    }

    fn gated_values(&self) -> GatedValues {
        if let Some(delta) = &self.float_layer.delta {
            // These values are the output of a norm over each head.
            return GatedValues {
                order: value_order(delta.heads),
                unit: norm_unit(delta.heads.dim),
                typical: 1.0,
                fractions: 0..=0,
                activation: silu,
            };
        }
        let descriptor = self.descriptor;
        let half_range = f64::from(HALF_TABLE);
        let unit = half_range / self.value_projection().1;
        GatedValues {
            order: proof_order(descriptor, descriptor.heads, descriptor.order().part_log()),
            unit,
            // A projection of a norm is typically `sqrt(width)` times below its bound.
            typical: TYPICAL_SHARE * half_range * unit / (self.config.width as f64).sqrt(),
            fractions: if self.is_extended {
                1..=LayerFeatures::MAX_MIX_FRACTION
            } else {
                0..=0
            },
            activation: sigmoid,
        }
    }

    fn prepare_output_gate(&self) -> FloatGate<'_> {
        let values = self.gated_values();
        let gate = self.reader(&self.float_layer.output_gate, &values.order);
        let gate_scale = finest_scale(&gate, &[], READER_TOP);
        let gate_unit = f64::from(HALF_TABLE) / gate_scale;
        let curve = ActivationCurve::of_function(values.activation, gate_unit);
        let formats = values.formats(&curve, gate_unit);
        // The registration check assumes that the values use all their bits.
        let max_value = f64::from(HALF_TABLE) * values.unit;
        let rounding = formats
            .iter()
            .map(|format| format.table_unit)
            .fold(0.0, f64::max);
        let bounds = output_bounds(&gate, &[], gate_scale)
            .into_iter()
            .map(|bound| (curve.max_within(bound) + rounding) * max_value);
        let branch = Branch {
            name: match self.float_layer.delta {
                Some(_) => FeatureMatrix::DeltaOutput.name(),
                None => "o",
            },
            matrix: FoldedMatrix::new(&self.float_layer.o, vec![1.0; values.order.len()])
                .with_columns(values.order.clone()),
            bias: vec![0.0; self.config.width],
            input_bounds: InputBounds::PerInput(bounds.collect()),
            output_gains: None,
            feedback: &self.observed.o_feedback,
            has_one_witness: self.descriptor.has_one_witness(),
        };
        FloatGate {
            encodings: formats
                .iter()
                .map(|&format| values.encoding(format))
                .collect(),
            gate,
            gate_scale,
            curve,
            branch,
            formats,
        }
    }

    /// Returns the residual stream formats for which the gated `o` can be quantised.
    pub(crate) fn gated_output_formats(&self) -> StreamFormatSet {
        let gate = self.prepare_output_gate();
        gate.branch.stats().supported_formats(&gate.encodings)
    }

    /// Quantises a slice with an output gate.
    pub(crate) fn quantise_gated_slice(
        &self,
        scales: StreamScales,
    ) -> Result<(Int16Layer, SegmentWeights), QuantiseError> {
        let float = self.prepare_output_gate();
        let params = (float.branch.stats())
            .choose(scales.format, &float.encodings)
            .ok_or_else(|| self.scale_error("o"))?;
        let format = float.formats[params.encoding_index];
        let o = float.branch.round(&params);
        let mut spec = Int16Layer {
            activation: float.curve.table(format.table_unit).into(),
            gated: Some(format.shift),
            o: params.spec,
            ..self.blank_layer(scales)
        };
        let mut features = LayerFeatures::default();
        features.stream_shift = scales.shift;
        features.slice = self.config.slice(self.layer_index);
        let mut matrices = Vec::new();
        if let Some(delta) = &self.float_layer.delta {
            let quantised = self.quantise_delta(delta)?;
            features.delta_rule = Some(quantised.rule);
            matrices.extend(quantised.matrices);
            matrices.push(o);
        } else {
            let query_key = self.quantise_query_key()?;
            let (v, scale) = self.value_projection();
            spec.score_shift = query_key.scores.shift;
            features.qk_norm = query_key.norm;
            features.mix_fraction = format.mix_fraction;
            features.output_gate = true;
            matrices.extend(query_key.matrices);
            matrices.extend([v.round("v", scale, v.outputs()), o]);
            matrices.extend(query_key.gains);
        }
        let name = FeatureMatrix::OutputGate.name();
        matrices.push(
            float
                .gate
                .round(name, float.gate_scale, float.gate.outputs()),
        );
        spec.features = features;
        Ok((spec, SegmentWeights { matrices }))
    }
}

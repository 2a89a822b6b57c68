//! Chooses the delta slices and the attention slices with an output gate
//! (`docs/specification/delta-rule.md`) to export.

use crate::Result;
use crate::features::with_features;
use crate::models::{
    CircuitVariant, GATED, LAYER, Shifts, build_circuit, build_layer, build_with_form,
    layer_with_largest_activation, tiny_model,
};
use crate::variants::describe;
use obelysk_protocol::circuit::continued::{Prefix, Text, prompt_link};
use obelysk_protocol::circuit::descriptor::{
    DeltaHead, DeltaRule, Int16Model, LayerFeatures, Slice, WrappedScale,
};
use obelysk_protocol::circuit::int16::delta::{GATE_FRACTIONS, SHIFTS, SILU_FRACTIONS};
use obelysk_protocol::circuit::{BuildError, Circuit, LayerForm, PublicInput, Sequence};
use std::ops::Range;

const VARIANT: CircuitVariant = CircuitVariant::OneWitness;
const EPS: u64 = 1 << 20;
const CHUNK: usize = DeltaRule::CHUNK;
const NARROWEST_HEAD: u32 = 8;
/// The bounds on a chunk's sums hold up to this many channels in a head.
const WIDEST_HEAD: u32 = 128;

/// The check for which a circuit is exported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Proves that each gadget has at most one witness.
    Gadgets,
    /// Also removes what makes the witnesses unique, and must then find a second one.
    Control,
    /// Reads all products multiplied out, to see which cells a sum depends on.
    Sums,
}

pub struct HybridCase {
    pub model: String,
    pub circuit: Circuit,
    pub purpose: Purpose,
    /// Whether the circuit takes slots from a parent.
    pub has_parent: bool,
}

/// Builds every slice, and passes each to `export`.
pub fn for_each_slice(export: &mut dyn FnMut(HybridCase) -> Result<()>) -> Result<()> {
    check_ranges()?;
    let mut add = |text: &str, model: &Int16Model, circuit, purpose, has_parent| {
        export(HybridCase {
            model: format!("{text}, {}", describe(model)),
            circuit,
            purpose,
            has_parent,
        })
    };
    // One row of a link has every gadget that a scale or the head's width changes.
    for shift in SHIFTS {
        let is_last = shift == *SHIFTS.end();
        let head_dim = if is_last { WIDEST_HEAD } else { NARROWEST_HEAD };
        let model = delta_slice(rule(1, head_dim, shift));
        let circuit = link(&model, CHUNK..CHUNK + 1, Answer::Resumed)?;
        add("one row", &model, circuit, Purpose::Gadgets, true)?;
    }

    let model = delta_slice(rule(1, NARROWEST_HEAD, 1));
    for (rows, purpose) in [(2, Purpose::Control), (4, Purpose::Sums)] {
        let circuit = link(&model, CHUNK..CHUNK + rows, Answer::Resumed)?;
        add("a few rows", &model, circuit, purpose, true)?;
    }
    // The first chunk's successor is a chunk, the second's a slot and a chunk, the third's only a slot.
    let circuit = link(&model, 0..3 * CHUNK, Answer::NotStarted)?;
    add("three chunks", &model, circuit, Purpose::Gadgets, false)?;
    let circuit = whole(&model, &[CHUNK as u32 + 1])?;
    add("two chunks", &model, circuit, Purpose::Gadgets, false)?;
    let model = delta_slice(rule(2, NARROWEST_HEAD, 1));
    let circuit = whole(&model, &[3, 1])?;
    add("a batch", &model, circuit, Purpose::Gadgets, false)?;

    // The gate multiplies 16 bits after the delta rule, as after a mix without a fraction.
    let mut limit = 1;
    for fraction in 0..=LayerFeatures::MAX_MIX_FRACTION {
        let build = |limit| whole(&gated_attention(fraction, limit), &[1]);
        let circuit = layer_with_largest_activation(&mut limit, &build)?;
        let model = gated_attention(fraction, limit);
        add("one row", &model, circuit, Purpose::Gadgets, false)?;
    }
    Ok(())
}

/// Returns a rule with one set of heads. Odd shifts have the fewest fractional bits, and even ones
/// the most.
fn rule(heads: u32, head_dim: u32, shift: u8) -> DeltaRule {
    let [silu, gates] = [SILU_FRACTIONS, GATE_FRACTIONS].map(|fractions| {
        let (fewest, most) = fractions.into_inner();
        WrappedScale::new(shift, if shift % 2 == 1 { fewest } else { most })
    });
    let head = DeltaHead::new(-7, DeltaHead::MAX_OFFSET, DeltaHead::MAX_GAIN, EPS);
    let value_heads = vec![head; heads as usize];
    DeltaRule::new(heads, head_dim, [silu; 3], gates, [EPS; 2], value_heads)
}

fn delta_slice(rule: DeltaRule) -> Int16Model {
    let model = Int16Model {
        positions: 4 * CHUNK as u32,
        ..tiny_model(GATED, 1000)
    };
    with_features(model, |features| {
        features.slice = Some(Slice::Delta);
        features.delta_rule = Some(rule);
    })
}

fn gated_attention(fraction: u8, max_activation: i32) -> Int16Model {
    let shifts = Shifts {
        attention_limb_bits: 12 - fraction,
        ..GATED
    };
    with_features(tiny_model(shifts, max_activation), |features| {
        features.slice = Some(Slice::Attention);
        features.mix_fraction = fraction;
        features.output_gate = true;
    })
}

/// Builds the slice for sequences with these numbers of rows.
fn whole(model: &Int16Model, rows: &[u32]) -> std::result::Result<Circuit, BuildError> {
    let input = PublicInput {
        ids: vec![0; rows.iter().map(|&rows| rows as usize + 1).sum()],
        sequences: rows.iter().map(|&rows| Sequence::greedy(rows, 1)).collect(),
        output: Vec::new(),
    };
    build_circuit(VARIANT, model, &input, LAYER)
}

#[derive(Clone, Copy)]
enum Answer {
    NotStarted,
    Resumed,
}

/// Builds the slice for these rows of a text.
fn link(model: &Int16Model, rows: Range<usize>, answer: Answer) -> Result<Circuit> {
    let (mut input, mut prefix) = prompt_link(&vec![0; rows.end], rows.clone());
    if matches!(answer, Answer::Resumed) {
        input.sequences = vec![Sequence::greedy(1, rows.len() as u32)];
        prefix = Prefix::new(vec![0; rows.start], 1);
    }
    let text = Text {
        input: &input,
        prefix: Some(&prefix),
    };
    let form = LayerForm::Plain;
    Ok(build_with_form(VARIANT, model, text, LAYER, form)?)
}

/// Fails if the verifier admits a shift or a head just outside those that are exported.
fn check_ranges() -> Result<()> {
    let outside = [
        rule(1, NARROWEST_HEAD, SHIFTS.start() - 1),
        rule(1, NARROWEST_HEAD, SHIFTS.end() + 1),
        rule(1, 2 * WIDEST_HEAD, 1),
    ];
    let is_admitted = |rule: &DeltaRule| build_layer(VARIANT, &delta_slice(rule.clone())).is_ok();
    outside
        .into_iter()
        .find(is_admitted)
        .map_or(Ok(()), |rule| {
            Err(format!("the verifier admits {rule:?}, which is not exported").into())
        })
}

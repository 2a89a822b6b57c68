//! Builds a delta slice, from its norm to the input of its output projection
//! (`docs/specification/delta-rule.md`). The gated delta rule is that of Yang, Kautz and Hatamizadeh,
//! arXiv:2412.06464.

mod convolution;
mod gadgets;
mod gates;
mod layout;
mod moves;
mod recurrence;
mod rows;
mod slots;
mod tables;

pub use gadgets::{FAR, LIMB_BITS, OUTPUT_BITS, SETTLE_SHIFT, STATE_BITS, UPDATE_BITS};
pub use gates::{GAIN_SHIFT, MAX_GATE_ACCUMULATOR};
pub use rows::{AlignedChunk, AlignedRows};
pub(crate) use slots::SLOT_SUFFIX;
pub use slots::{SlotPlan, SlotSource, TAIL_ROWS_LOG, end_slot, prompt_slot, slot_block_logs};
pub use tables::{
    DECAY_END, DECAY_LOG, GATE_FRACTIONS, GateTables, MAX_RATE, SILU_EXTRA_BITS, SILU_FRACTIONS,
    SiluTable, decays, rates, row,
};

use super::super::builder::Builder;
use super::super::continued::Text;
use super::super::descriptor::{
    DeltaHead, DeltaRule, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, MAX_TOKENS,
    WrappedScale,
};
use super::super::expr::Expr;
use super::super::segment::Factor;
use super::super::shape::tiled;
use super::features::DeclaredLayer;
use super::output_gate::OutputGate;
use super::projection::WINDOW;
use super::residual::BranchInput;
use super::{Context, MAX_BLOCKS};
use convolution::Projected;
use layout::Layout;
use moves::{RowMap, RowSource, copy};
use recurrence::{Keys, Recurrence};
use std::ops::RangeInclusive;

/// The bits that a convolution or a gate can round off. The others of its 31 must fit a table.
pub const SHIFTS: RangeInclusive<u8> = 1..=14;
/// The channels of a head. A state needs at least the variables of a chunk, and the sums over a wider
/// head could exceed their bounds.
const HEAD_DIMS: RangeInclusive<u32> = 8..=128;

/// Checks the sizes and scales of a layer's delta rule, if it has one.
///
/// # Errors
/// A description of the first problem found.
pub fn check(model: &Int16Model, features: &LayerFeatures) -> Result<(), &'static str> {
    let Some(rule) = &features.delta_rule else {
        return Ok(());
    };
    let value_heads = rule.heads.len() as u32;
    if value_heads == 0
        || !value_heads.is_multiple_of(rule.key_heads)
        || !rule.head_dim.is_power_of_two()
        || !HEAD_DIMS.contains(&rule.head_dim)
    {
        return Err(
            "a delta slice needs key heads that divide its value heads, and 8, 16, 32, 64 or 128 \
             channels in each",
        );
    }
    let values = rule.value_blocks();
    if rule.projected_blocks().count > 3 * MAX_BLOCKS
        || !tiled(&[1 << values.log], model.tile_n_log)
        || !tiled(&[values.count << values.log], model.tile_k_log)
    {
        return Err("a delta slice's heads are not whole tiles, or need too many blocks");
    }
    let is_valid = |scale: &WrappedScale, fractions: RangeInclusive<u8>| {
        SHIFTS.contains(&scale.shift) && fractions.contains(&scale.fraction)
    };
    let is_valid_head = |head: &DeltaHead| {
        head.bias.unsigned_abs() < 1 << 29
            && head.offset <= DeltaHead::MAX_OFFSET
            && (1..=DeltaHead::MAX_GAIN).contains(&head.gain)
    };
    let is_valid = rule
        .convolutions
        .iter()
        .all(|it| is_valid(it, SILU_FRACTIONS))
        && is_valid(&rule.gates, GATE_FRACTIONS)
        && rule.heads.iter().all(is_valid_head);
    is_valid
        .then_some(())
        .ok_or("a scale of a delta slice is outside its range")
}

/// Checks that a layer's delta rule, if it has one, can cover this text.
///
/// # Errors
/// A description of the problem.
pub fn check_text(layer: &Int16Layer, text: Text<'_>) -> Result<(), &'static str> {
    if layer.features.delta_rule.is_none() {
        return Ok(());
    }
    let sequences = text.input.sequences.len();
    if text.input.tokens() > MAX_TOKENS || sequences > DeltaRule::MAX_SEQUENCES {
        return Err("a proof with a recurrent state takes up to 4096 tokens in up to 64 sequences");
    }
    let is_valid = text.prefix.is_none_or(|prefix| {
        let inherited = text.inherited();
        let resumes = prefix.answer_start() <= inherited;
        sequences == 1
            && end_slot(inherited) == inherited
            && prefix.answer_start() <= text.end() + 1
            && (resumes || inherited <= prompt_slot(prefix.answer_start()))
    });
    is_valid
        .then_some(())
        .ok_or("a link inherits a recurrent state only at a checkpoint's slots")
}

/// Adds the slice, and returns the output projection's inputs for each token block. `u` holds the claim
/// on the norm of each token block.
pub(super) fn build(
    builder: &mut Builder,
    context: &Context<'_>,
    declared: &DeclaredLayer<'_>,
    rule: &DeltaRule,
    u: &[Factor],
) -> Vec<BranchInput> {
    let taps = declared.matrix(FeatureMatrix::DeltaTaps);
    let Some((taps, gate)) = taps.zip(OutputGate::of(builder, context.model, declared)) else {
        builder.fail_shape("a delta slice lacks its taps or its output gate");
        return Vec::new();
    };
    let x = (declared.projection(FeatureMatrix::DeltaQkv)).project_all(builder, "delta.qkv", u);
    let mut decays = gates::project(builder, declared, rule, u);
    let strengths = decays.split_off(rule.value_blocks().count);
    let cuts = slots::build(builder, rule, context.text);
    let layout = Layout::new(builder, rule, AlignedRows::new(context.text.input), cuts);

    let mut projected = Vec::new();
    let ranges = rule.projected_ranges();
    let [q, k, v] = [0, 1, 2].map(|kind| {
        let convolve = |index: usize| {
            let mut block = Projected {
                index,
                x: RowSource::new(x.iter().map(|columns| columns[index])),
                scale: rule.convolutions[kind],
                eps: rule.eps.get(kind).copied(),
            };
            let columns = block.convolve(builder, &layout, taps);
            match block.eps {
                Some(_) => block.write_tails(builder, &layout, None),
                // A tail of values also has the clock, which does not exist yet.
                None => projected.push(block),
            }
            columns
        };
        ranges[kind].clone().map(convolve).collect::<Vec<_>>()
    });
    let mut keys = Vec::new();
    for block in 0..layout.maps.len() {
        for (set, (q, k)) in q.iter().zip(&k).enumerate() {
            let name = format!("delta.keys.{set}.{block}");
            keys.push(Keys::new(builder, &layout, &name, q[block], k[block]));
        }
    }
    let mut outputs = Vec::new();
    for (set, gates) in decays.into_iter().zip(strengths).enumerate() {
        let mut recurrence = Recurrence::new(builder, &layout, set, gates.into());
        let build = |(block, keys): (usize, &[Keys])| {
            recurrence.build(builder, block, keys[set % keys.len()], v[set][block])
        };
        outputs.push(RowSource::new(keys.chunks(q.len()).enumerate().map(build)));
        projected[set].write_tails(builder, &layout, Some(&mut recurrence.gates.fraction));
    }
    let outputs = in_token_rows(builder, &layout, u.len(), outputs);
    let apply = |(t, u): (usize, &Factor)| {
        let values: Vec<Expr> = outputs.iter().map(|set| Expr::col(set.column(t))).collect();
        gate.apply(builder, t, u, &values)
    };
    u.iter().enumerate().map(apply).collect()
}

/// Moves each set's outputs from the aligned rows back to the rows of the token blocks.
fn in_token_rows(
    builder: &mut Builder,
    layout: &Layout<'_>,
    token_blocks: usize,
    outputs: Vec<RowSource>,
) -> Vec<RowSource> {
    if layout.rows.is_in_place() {
        return outputs;
    }
    let destinations = layout.rows.destinations();
    let map = |t| RowMap::new(builder, t, |row| destinations.get(row).copied());
    let maps: Vec<RowMap> = (0..token_blocks).map(map).collect();
    let gather = |(set, mut output): (usize, RowSource)| {
        RowSource::new(maps.iter().enumerate().map(|(t, map)| {
            let products = output.pick(builder, map);
            let name = format!("delta.gathered.{set}.{t}");
            copy(builder, &name, products, layout.channel_vars(), WINDOW)
        }))
    };
    outputs.into_iter().enumerate().map(gather).collect()
}

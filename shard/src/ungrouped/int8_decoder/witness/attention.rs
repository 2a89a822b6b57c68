//! Fills the attention columns of the int8 decoder, from the Q, K and V projections to the weighted
//! sum of values (the "mix").
//!
//! Channels are ordered so that columns have power-of-two sizes. A value head is split into `delta`
//! parts, where `delta` is the odd factor of the head dimension, and a query or key head into twice
//! as many. The key heads form `kv_odd` sets of `2^kv_low_log` "low" heads. Each part is
//! contiguous, and has one contiguous block per member of a query group and set of key heads. A
//! field `e` is the number of bits that rounding drops.

use super::fill_matrix_input;
use crate::hidden_state::limb;
use crate::witness::ColumnBuilder;
use crate::witness::attention::{Scores, transpose_by_key};
use crate::witness::encoder::mix_remainder;
use crate::witness::norm::{self, NormValues};
use crate::witness::rounding::fill_rounding;
use obelysk_model::infer::decoder::{DecoderLayerTrace, RmsTrace, RotatedTrace};
use obelysk_protocol::circuit::descriptor::{Decoder, DecoderLayer, Rotated, ScoreCap};
use obelysk_protocol::circuit::exp_tables;

/// Number of limbs in the input of a per-head norm.
const HEAD_LIMBS: usize = 2;

pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    decoder: &Decoder,
    spec: &DecoderLayer,
    trace: &DecoderLayerTrace,
) {
    fill_rotated_projection(builder, decoder, "q", &spec.q, &trace.q, decoder.group());
    fill_rotated_projection(builder, decoder, "k", &spec.k, &trace.k, 1);
    for (part, (acc, y)) in split_parts(&trace.v.acc, decoder.delta())
        .zip(split_parts(&trace.v.y, decoder.delta()))
        .enumerate()
    {
        fill_rounding(builder, &format!("v.{part}"), spec.v.e, acc);
        builder.set_blocks(&format!("v.{part}"), ".y", y);
    }
    fill_scores(builder, decoder, spec, trace);
    for (part, (acc, y)) in split_parts(&trace.mix_acc, decoder.delta())
        .zip(split_parts(&trace.mix, decoder.delta()))
        .enumerate()
    {
        let name = format!("mix.{part}");
        builder.fill(&name, ".r", acc.len(), |k| mix_remainder(acc[k]));
        fill_matrix_input(builder, &name, ".y", spec.o.limbs, y);
    }
}

/// Splits `values` into `count` equal pieces.
fn split_parts<T>(values: &[T], count: usize) -> impl Iterator<Item = &[T]> {
    values.chunks((values.len() / count.max(1)).max(1))
}

/// Fills the columns of a query or key projection with rotary embedding, for `group` query heads
/// per key head.
fn fill_rotated_projection(
    builder: &mut ColumnBuilder<'_>,
    decoder: &Decoder,
    name: &str,
    spec: &Rotated,
    trace: &RotatedTrace,
    group: usize,
) {
    let count = 2 * decoder.delta();
    for (part, (acc, y)) in split_parts(&trace.acc, count)
        .zip(split_parts(&trace.y, count))
        .enumerate()
    {
        fill_rounding(builder, &format!("{name}.{part}"), spec.linear.e, acc);
        builder.set_blocks(&format!("{name}.{part}"), ".y", y);
    }
    if let (Some(spec), Some(norm)) = (&spec.norm, &trace.norm) {
        fill_head_norms(builder, decoder, name, spec.norm.eps, &trace.y, norm, group);
    }
    for (part, rot) in split_parts(&trace.rot, count).enumerate() {
        builder.set_blocks(&format!("{name}.rot.{part}"), "", rot);
    }
}

/// Fills the per-head norms, whose rows are (token, low key head). Each block has one norm, which
/// covers that block in every part.
fn fill_head_norms(
    builder: &mut ColumnBuilder<'_>,
    decoder: &Decoder,
    name: &str,
    eps: u64,
    y: &[i32],
    trace: &RmsTrace,
    group: usize,
) {
    let blocks = group * decoder.kv_odd();
    let rows = (1usize << builder.circuit.token_log) << decoder.kv_low_log();
    let cells = y.len() / (2 * decoder.delta() * blocks).max(1);
    for block in 0..blocks {
        let z = gather_block(y, cells, block, blocks);
        let x_scaled = gather_block(&trace.x_scaled, cells, block, blocks);
        let u = gather_block(&trace.u, cells, block, blocks);
        let name = format!("{name}.norm.{block}");
        for l in 0..HEAD_LIMBS {
            builder.fill(&name, &format!(".{l}"), z.len(), |k| {
                limb(z[k], l, HEAD_LIMBS).into()
            });
        }
        let range = block * rows..(block + 1) * rows;
        let norm_values = NormValues {
            sum_of_squares: &trace.s[range.clone()],
            sigma: &trace.sigma[range.clone()],
            index: &trace.index[range.clone()],
            recip: &trace.recip[range],
            x_scaled: &x_scaled,
            u: &u,
        };
        norm::fill(builder, &name, &z, HEAD_LIMBS, norm_values, eps);
    }
}

/// Concatenates block number `block` (out of `blocks`) of every part.
fn gather_block<T: Copy>(values: &[T], cells: usize, block: usize, blocks: usize) -> Vec<T> {
    values
        .chunks(cells)
        .skip(block)
        .step_by(blocks)
        .flatten()
        .copied()
        .collect()
}

/// Fills the scores of every member of a query group, in blocks of low key heads.
fn fill_scores(
    builder: &mut ColumnBuilder<'_>,
    decoder: &Decoder,
    spec: &DecoderLayer,
    trace: &DecoderLayerTrace,
) {
    let rows = 1usize << builder.circuit.token_log;
    let heads = 1usize << decoder.kv_low_log();
    let offsets_per_block = rows * heads;
    let tables = exp_tables();
    let scores = transpose_by_key(&trace.scores, heads, rows);
    for (member, (raw, lambda)) in split_parts(&scores, decoder.group())
        .zip(split_parts(&trace.lambda, decoder.group()))
        .enumerate()
    {
        let capped = spec
            .score_cap
            .as_ref()
            .map(|cap| fill_soft_cap(builder, &format!("score.{member}"), cap, raw));
        let values = capped.as_deref().unwrap_or(raw);
        for (i, (values, lambda)) in values
            .chunks(offsets_per_block * rows)
            .zip(lambda.chunks(offsets_per_block))
            .enumerate()
        {
            let scores = Scores {
                values,
                lambda,
                shift: spec.score_shift.into(),
            };
            scores.fill(
                builder,
                &format!("score.{member}.{i}"),
                &format!("softmax.{member}.{i}"),
                &tables,
            );
        }
    }
}

/// Fills the requantisation of a group member's scores and the soft-capped values, and returns
/// those values.
fn fill_soft_cap(
    builder: &mut ColumnBuilder<'_>,
    name: &str,
    cap: &ScoreCap,
    raw: &[i32],
) -> Vec<i32> {
    fill_rounding(builder, &format!("{name}.r1"), cap.e, raw);
    let value = |&s: &i32| {
        let requantised = (i64::from(s) + (1 << (cap.e - 1))) >> cap.e;
        // The table is indexed by the saturated 16-bit score, offset by `2^15`.
        cap.table[(requantised.clamp(i16::MIN.into(), i16::MAX.into()) + (1 << 15)) as usize]
    };
    let values: Vec<i32> = raw.iter().map(value).collect();
    builder.set_blocks(name, ".cap", &values);
    values
}

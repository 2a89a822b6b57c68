//! Builds the circuits of an int8 pre-norm decoder's segments. The boundary between segments is the
//! 24-bit residual stream, in three 8-bit limbs.
//!
//! A receiving segment's copy of the limbs needs no range checks: it equals, limb by limb, columns
//! that the sending segment range-checks (`docs/specification/circuits.md`, "Decoders").

mod attention;
mod branch;
mod embed;
mod gated;
mod head;
mod rotation;

pub use head::{ABSENT, GAP_LOG};

use super::attention::ExpTables;
use super::builder::{BuildError, Builder, Window};
use super::descriptor::{Branch, Decoder, DecoderLayer, Requant};
use super::input::PublicInput;
use super::linear::{boundary_eval, input_claim};
use super::norm::{ChannelGroup, rms_norm};
use super::segment::{Circuit, Coord, Factor, Relation, Value};
use super::shape::{Blocks, Logical, tiled};

/// Inclusive ranges (windows) of the limbs of the signed 24-bit residual stream, low limb first.
const LIMB_WINDOWS: [Window; 3] = [(0, 255), (0, 255), (-128, 127)];
/// Bound on the residual stream's magnitude: `|x| <= 2^23`.
const RESIDUAL_BOUND: i64 = 1 << 23;

/// The residual stream. Each limb is one logical column: a tensor committed as one column per block
/// of channels.
struct Stream {
    limbs: Vec<Logical>,
}

impl Stream {
    /// Returns the limb columns of block `i`.
    fn block(&self, i: usize) -> Vec<u32> {
        self.limbs
            .iter()
            .filter_map(|l| l.blocks.get(i).copied())
            .collect()
    }

    /// Returns the stream as the input of a norm, with blocks named `{name}.{i}`.
    fn channel_group(&self, name: &str) -> ChannelGroup {
        let count = self.limbs.first().map_or(0, |l| l.blocks.len());
        ChannelGroup {
            limbs: self.limbs.clone(),
            names: (0..count).map(|i| format!("{name}.{i}")).collect(),
        }
    }
}

/// Builds the circuit of segment `index`: the embedding (0), a layer, or the head.
///
/// # Errors
/// [`BuildError`] if the descriptor is inconsistent or an equation could wrap mod p.
pub fn build(
    model: &Decoder,
    exp_tables: &ExpTables,
    input: &PublicInput,
    index: usize,
) -> Result<Circuit, BuildError> {
    check_descriptor(model).map_err(|reason| BuildError::Shape {
        segment: model.name.clone(),
        reason: reason.to_owned(),
    })?;
    let layer = index.checked_sub(1).and_then(|l| model.layers.get(l));
    let name = match (index, layer) {
        (0, _) => "embed".to_owned(),
        (_, Some(_)) => format!("layer{}", index - 1),
        _ => "head".to_owned(),
    };
    let is_head = index > 0 && layer.is_none();
    let (rows, row_log) = if is_head {
        head::row_count(input)
    } else {
        (input.tokens(), input.token_log())
    };
    let mut builder = Builder::new(&name, rows, row_log);
    builder.circuit().tile_k_log = usize::from(model.tile_k_log);
    builder.circuit().tile_n_log = usize::from(model.tile_n_log);
    match layer {
        _ if index == 0 => embed::build(&mut builder, model, input),
        Some(layer) => transformer_layer(&mut builder, model, layer, exp_tables, input),
        None => head::build(&mut builder, model, input),
    }
    builder.finish()
}

/// Checks all sizes, shifts and windows before anything is computed from them, because a descriptor
/// may come from an untrusted file.
fn check_descriptor(model: &Decoder) -> Result<(), &'static str> {
    let axes = [
        model.width,
        model.heads,
        model.kv_heads,
        model.head_dim,
        model.ffn,
        model.positions,
    ];
    if axes.iter().any(|n| !(1..=1 << 20).contains(n))
        || !(1..=1 << 20).contains(&model.vocab)
        || model.heads.checked_mul(model.head_dim).is_none()
    {
        return Err("a dimension is zero or larger than is supported");
    }
    let tile = u16::from(model.tile_k_log) + u16::from(model.tile_n_log);
    if !(2..=24).contains(&model.row_log)
        || tile > u16::from(model.row_log)
        || !(1..=4).contains(&model.blowup_log)
    {
        return Err(
            "the oracle row length is outside 2^2..2^24 or shorter than a tile, or the code rate \
             is unsupported",
        );
    }
    if !model.heads.is_multiple_of(model.kv_heads)
        || !model.head_dim.is_multiple_of(2)
        || model.head_dim > 1 << 12
    {
        return Err(
            "the key heads do not divide the query heads, or the head dimension is odd or above \
             4096",
        );
    }
    if model.frequencies.len() != model.head_dim as usize / 2
        || !(1..=2).contains(&model.embed.limbs)
    {
        return Err(
            "the number of rotary frequencies is not half the head dimension, or the embedding \
             has neither one nor two limbs",
        );
    }
    // Attention channels are split into `kv_odd()` blocks of `kv` key heads, and each head into
    // parts of `part` channels. RoPE halves the parts of queries and keys, hence the `/ 2`.
    let kv = 1usize << model.kv_low_log();
    let part = 1usize << model.part_log();
    let inputs = [
        model.width as usize,
        model.ffn as usize,
        model.embed_inputs(),
        model.group() * model.kv_odd() * kv * part,
    ];
    let outputs = [
        model.width as usize,
        model.ffn as usize,
        model.head_outputs(),
        model.kv_odd() * kv * part / 2,
    ];
    if !tiled(&inputs, model.tile_k_log) || !tiled(&outputs, model.tile_n_log) {
        return Err(
            "a matrix side is not a multiple of the tile side, or is split into too small tiles",
        );
    }
    if model.layers.iter().any(|l| !layer_is_valid(model, l))
        || !(1..=7).contains(&model.embed.shift)
        || model.embed.scale.len() != model.width as usize
    {
        return Err(
            "a shift is out of range, a value range does not fit in 16 bits, or a vector has the \
             wrong length",
        );
    }
    if model.head.mult.len() != model.vocab as usize
        || model.head.mult.iter().any(|m| !(1..=255).contains(m))
    {
        return Err("the head needs one multiplier in 1..=255 for each token");
    }
    Ok(())
}

/// Returns whether the layer's shifts, ranges and vector lengths are ones that the circuit
/// supports.
fn layer_is_valid(model: &Decoder, layer: &DecoderLayer) -> bool {
    let window = -(1 << 15)..1 << 15;
    let has_length = |v: &[i32], n: u32| v.len() == n as usize;
    let requant_is_valid = |r: &Requant, n: u32| {
        let shape = has_length(&r.m, n) && has_length(&r.b, n) && (1..=15).contains(&r.k);
        shape && r.lo <= r.hi && window.contains(&r.lo) && window.contains(&r.hi)
    };
    let q = model.heads.saturating_mul(model.head_dim);
    let kv = model.kv_heads.saturating_mul(model.head_dim);
    let rotary_is_valid = |r: &super::descriptor::Rotary| {
        has_length(&r.gain, model.head_dim) && (1..=16).contains(&r.shift)
    };
    let branch_is_valid = |spec: &Branch| {
        let norm_is_valid = spec
            .norm
            .as_ref()
            .is_none_or(|n| (1..=7).contains(&n.shift) && has_length(&n.mult, model.width));
        (1..=7).contains(&spec.shift) && has_length(&spec.mult, model.width) && norm_is_valid
    };
    let score_is_valid = match &layer.score_cap {
        None => (1..=7).contains(&layer.score_shift),
        Some(cap) => {
            layer.score_shift == 0
                && (1..=13).contains(&cap.e)
                && cap.table.len() == 1 << 16
                && cap.table.iter().all(|v| v.unsigned_abs() < 1 << 20)
        }
    };
    let projections_are_valid = requant_is_valid(&layer.q.linear, q)
        && requant_is_valid(&layer.k.linear, kv)
        && requant_is_valid(&layer.v, kv)
        && requant_is_valid(&layer.gate, model.ffn);
    let rotaries_and_branches_are_valid = rotary_is_valid(&layer.q.rotary)
        && rotary_is_valid(&layer.k.rotary)
        && branch_is_valid(&layer.attn_branch)
        && branch_is_valid(&layer.ffn_branch);
    let limbs_are_valid = [layer.o, layer.down]
        .iter()
        .all(|a| (1..=2).contains(&a.limbs));
    projections_are_valid
        && rotaries_and_branches_are_valid
        && score_is_valid
        && limbs_are_valid
        && layer.activation.len() == 1 << 16
}

/// Adds this segment's copy of the incoming residual stream, and ties each limb to its value at the
/// boundary point.
fn receive_stream(builder: &mut Builder, blocks: Blocks, token_log: usize) -> Stream {
    let n = token_log + blocks.log;
    let limbs = LIMB_WINDOWS
        .iter()
        .enumerate()
        .map(|(l, &window)| {
            let cols = (0..blocks.count)
                .map(|i| {
                    let c = builder.column(&format!("input.{i}.{l}"), n);
                    builder.assume_window(c, window);
                    c
                })
                .collect();
            let limb = Logical {
                blocks: cols,
                lo: n,
                hi: blocks.hi(),
            };
            tie_to_boundary(
                builder,
                &format!("boundary_in.{l}"),
                &limb,
                Coord::BoundaryIn,
                Value::BoundaryIn(l),
            );
            limb
        })
        .collect();
    Stream { limbs }
}

/// Ties each limb of the outgoing residual stream to its value at the boundary point.
fn send_stream(builder: &mut Builder, x: &Stream) {
    for (l, limb) in x.limbs.iter().enumerate() {
        tie_to_boundary(
            builder,
            &format!("boundary_out.{l}"),
            limb,
            Coord::BoundaryOut,
            Value::BoundaryOut(l),
        );
    }
}

/// Adds the relation that `column`, evaluated at the boundary point, equals the boundary value that
/// the neighbouring segment also uses.
fn tie_to_boundary(
    builder: &mut Builder,
    name: &str,
    column: &Logical,
    coord: fn(usize) -> Coord,
    value: Value,
) {
    let terms = vec![(1, boundary_eval(column, coord))];
    builder.circuit().relations.push(Relation {
        name: name.into(),
        terms,
        constant: None,
        values: vec![(1, value)],
    });
}

/// Adds an RMSNorm of the residual stream, and returns the claim on its output that all following
/// projections share.
fn normed_claim(builder: &mut Builder, name: &str, x: &Stream, eps: u64) -> Option<Factor> {
    let vars = builder.circuit().token_log;
    let u = rms_norm(
        builder,
        name,
        vars,
        &[x.channel_group(name)],
        RESIDUAL_BOUND,
        eps,
    )
    .pop()?;
    Some(input_claim(builder, name, &u))
}

/// Adds attention and the feed-forward block, each with its norm and residual connection.
fn transformer_layer(
    builder: &mut Builder,
    model: &Decoder,
    layer: &DecoderLayer,
    exp_tables: &ExpTables,
    input: &PublicInput,
) {
    let blocks = Blocks::of(model.width as usize);
    let token_log = builder.circuit().token_log;
    builder.circuit().visible = visible_keys(input, layer.window);
    let x = receive_stream(builder, blocks, token_log);
    let Some(u) = normed_claim(builder, "attn_norm", &x, layer.attn_norm.eps) else {
        return;
    };
    let attention_output = attention::build(builder, model, layer, &u, exp_tables, input);
    let after_attention = branch::build(
        builder,
        "attn",
        blocks,
        &layer.attn_branch,
        &x,
        &attention_output,
    );
    let Some(u) = normed_claim(builder, "ffn_norm", &after_attention, layer.ffn_norm.eps) else {
        return;
    };
    let down = gated::build(builder, model, layer, &u);
    let out = branch::build(
        builder,
        "ffn",
        blocks,
        &layer.ffn_branch,
        &after_attention,
        &down,
    );
    send_stream(builder, &out);
}

/// Returns the keys `[first, end)` that each query row attends to: those of its own sequence up to
/// and including itself, limited to the last `window` (0 means no limit). A padding row attends
/// only to itself.
fn visible_keys(input: &PublicInput, window: u32) -> Vec<(u32, u32)> {
    let mut out: Vec<(u32, u32)> = input
        .rows()
        .iter()
        .zip(0u32..)
        .map(|(row, i)| {
            let first = if window == 0 {
                row.start
            } else {
                row.start.max((i + 1).saturating_sub(window))
            };
            (first, i + 1)
        })
        .collect();
    out.extend((out.len() as u32..1 << input.token_log()).map(|i| (i, i + 1)));
    out
}

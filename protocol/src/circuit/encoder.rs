//! Builds the circuits of a post-norm encoder's segments. The boundary between segments is the
//! normalised hidden state u.
//!
//! A window is an inclusive range of integers, and a tile is the block of a weight matrix that is
//! committed as a unit. `t^` is an accumulator after rounding and clipping to 16 bits.

use super::attention::{ExpTables, Heads, MAX_SCORE_SHIFT, attention};
use super::builder::{BuildError, Builder};
use super::descriptor::{Encoder, LayerSpec, Residual, TypedToken};
use super::expr::Expr;
use super::input::PublicInput;
use super::linear::{
    Output, Rounded, boundary_eval, input_claim, requantised, stopped, weight_product,
};
use super::norm::norm;
use super::segment::{Circuit, Coord, Factor, Relation, Value, log2_ceil};
use super::shape::{Blocks, Logical, kappa, rho, tiled};
use std::sync::Arc;

/// Window of a boundary column. The sending segment proves this bound, because it commits to the
/// column as the output of a norm.
const BOUNDARY_WINDOW: (i64, i64) = (-(1 << 15), (1 << 15) - 1);
/// Bound on the sum of three int8 embedding entries: `|a| <= 3 * 127`.
const EMBED_LIMIT: i64 = 381;

/// Returns the layout of the embedding matrix's input axis as (first position row, first type row,
/// total rows). The word, position and type tables are each padded to whole tiles.
#[must_use]
pub fn embed_rows(model: &Encoder) -> (usize, usize, usize) {
    let tile = 1usize << model.tile_k_log;
    let pad = |log_size: u32| (log_size as usize).div_ceil(tile) * tile;
    let position = pad(model.vocab);
    let types = position + pad(model.positions);
    (position, types, types + pad(model.types))
}

/// Builds the circuit of segment `index`: the embedding (0), a layer, or the pooling head.
///
/// # Errors
/// [`BuildError`] if the descriptor is inconsistent or an equation could wrap mod p.
pub fn build(
    model: &Encoder,
    exp_tables: &ExpTables,
    input: &PublicInput,
    index: usize,
) -> Result<Circuit, BuildError> {
    check_ranges(model).map_err(|reason| BuildError::Shape {
        segment: model.name.clone(),
        reason: reason.to_owned(),
    })?;
    let name = if index == 0 {
        "embed".to_owned()
    } else {
        format!("layer{}", index - 1)
    };
    let mut builder = Builder::new(&name, input.ids.len(), input.token_log());
    let tokens = input.ids.len() as u32;
    // Every token attends to every token. A padding row attends to itself, because a row without
    // keys has no normaliser.
    builder.circuit().visible = (0..1 << input.token_log())
        .map(|i| if i < tokens { (0, tokens) } else { (i, i + 1) })
        .collect();
    check_dimensions(model, name)?;
    builder.circuit().tile_k_log = usize::from(model.tile_k_log);
    builder.circuit().tile_n_log = usize::from(model.tile_n_log);
    if index == 0 {
        build_embedding(&mut builder, model, input);
    } else if let Some(layer) = model.layers.get(index - 1) {
        transformer_layer(&mut builder, model, layer, exp_tables);
    } else {
        builder.circuit().name = "head".to_owned();
        // To a classifier's head, every row after the first is padding.
        builder.circuit().tokens = model.pooled_tokens(input.ids.len());
        build_pooling_head(&mut builder, model);
    }
    builder.finish()
}

/// Checks all shifts, sizes and windows before anything is computed from them, because a descriptor
/// may come from an untrusted file.
fn check_ranges(model: &Encoder) -> Result<(), &'static str> {
    let axes = [
        model.positions,
        model.types,
        model.width,
        model.heads,
        model.head_dim,
        model.ffn,
    ];
    if axes
        .iter()
        .any(|log_size| !(1..=1 << 20).contains(log_size))
        || !(1..=1 << 28).contains(&model.vocab)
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
    let width = model.width as usize;
    let ffn = model.ffn as usize;
    if !tiled(&[width, ffn, embed_rows(model).2], model.tile_k_log)
        || !tiled(&[width, ffn], model.tile_n_log)
    {
        return Err(
            "a matrix side is not a multiple of the tile side, or is split into too small tiles",
        );
    }
    if model.embed.scale.len() != width
        || model
            .layers
            .iter()
            .any(|layer| !vector_lengths_match(layer, width, ffn))
    {
        return Err("a vector has the wrong length");
    }
    let shifts = model
        .layers
        .iter()
        .flat_map(|layer| [layer.attn_residual.shift, layer.ffn_residual.shift])
        .chain([model.embed.shift]);
    // With a score shift above 8, a saturated index would not fit in the entries of the overflow
    // table.
    if shifts.into_iter().any(|w| !(1..=7).contains(&w))
        || model
            .layers
            .iter()
            .any(|layer| !(1..=8).contains(&layer.score_shift))
    {
        return Err("a residual shift is outside 1..=7 or a score shift outside 1..=8");
    }
    let window = -(1 << 15)..1 << 15;
    for r in model
        .layers
        .iter()
        .flat_map(|layer| [&layer.q, &layer.k, &layer.v, &layer.up])
    {
        if !(1..=15).contains(&r.k)
            || r.lo > r.hi
            || !window.contains(&r.lo)
            || !window.contains(&r.hi)
        {
            return Err(
                "a requantisation's k is outside 1..=15, or its output range does not fit in 16 \
                 bits",
            );
        }
    }
    Ok(())
}

fn vector_lengths_match(layer: &LayerSpec, width: usize, ffn: usize) -> bool {
    let requants = [
        (&layer.q, width),
        (&layer.k, width),
        (&layer.v, width),
        (&layer.up, ffn),
    ];
    let residuals = [&layer.attn_residual, &layer.ffn_residual]
        .into_iter()
        .flat_map(|r| [&r.gain, &r.bias, &r.mult]);
    requants
        .into_iter()
        .all(|(r, log_size)| r.m.len() == log_size && r.b.len() == log_size)
        && residuals.into_iter().all(|v| v.len() == width)
        && layer.activation.len() == 1 << 16
}

/// Checks that the heads partition the width, and that each fits in one block of channels.
fn check_dimensions(model: &Encoder, segment: String) -> Result<(), BuildError> {
    let width = model.width as usize;
    let heads = model.heads as usize;
    let dim = model.head_dim as usize;
    if heads.checked_mul(dim) != Some(width)
        || !dim.is_power_of_two()
        || dim > 1 << Blocks::of(width).log
    {
        let reason = format!(
            "heads of dimension {dim} do not tile a width of {width}: this version needs a power \
             of two that divides it"
        );
        return Err(BuildError::Shape { segment, reason });
    }
    Ok(())
}

/// Adds this segment's copy of the incoming hidden state, and ties it to the value at the boundary
/// point.
fn receive_state(builder: &mut Builder, blocks: Blocks) -> Logical {
    let log_size = builder.circuit().token_log + blocks.log;
    let cols = (0..blocks.count)
        .map(|i| {
            let c = builder.column(&format!("input.{i}"), log_size);
            builder.assume_window(c, BOUNDARY_WINDOW);
            c
        })
        .collect();
    let u = Logical {
        blocks: cols,
        lo: log_size,
        hi: blocks.hi(),
    };
    tie_to_boundary(
        builder,
        "boundary_in",
        &u,
        Coord::BoundaryIn,
        Value::BoundaryIn(0),
    );
    u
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

/// Adds the sum of each token's word, position and type embeddings, scaled and normalised.
fn build_embedding(builder: &mut Builder, model: &Encoder, input: &PublicInput) {
    let blocks = Blocks::of(model.width as usize);
    let log_size = builder.circuit().token_log + blocks.log;
    let (position_row, type_row, rows) = embed_rows(model);
    let token_entries = |(&id, t): (&u32, u32)| {
        let TypedToken { token, token_type } = TypedToken::of(id);
        [token, position_row as u32 + t, type_row as u32 + token_type].map(|row| (t, row))
    };
    let selection = builder.selection(
        log2_ceil(rows),
        input.ids.iter().zip(0..).flat_map(token_entries).collect(),
    );
    let matrix = builder.matrix(rows, model.width as usize);
    let acc = builder.product(
        "embed",
        log2_ceil(rows),
        vec![selection, Factor::Weight(matrix)],
    );
    let entry_sums: Vec<u32> = (0..blocks.count)
        .map(|i| {
            builder.bound_column(
                &format!("embed.{i}.a"),
                log_size,
                (-EMBED_LIMIT, EMBED_LIMIT),
            )
        })
        .collect();
    let shift = usize::from(model.embed.shift);
    let rhs: Vec<Expr> = entry_sums
        .iter()
        .enumerate()
        .map(|(i, &c)| {
            let scale = builder.param(blocks.slice(i, &model.embed.scale));
            Expr::param(scale) * Expr::col(c) + Expr::constant(1 << (shift - 1))
        })
        .collect();
    let terms = vec![(
        1,
        Logical {
            blocks: entry_sums,
            lo: log_size,
            hi: blocks.hi(),
        }
        .at_rho(),
    )];
    let values = vec![(1, Value::Accumulator(acc))];
    builder.relate(
        Relation {
            name: "embed.acc".into(),
            terms,
            constant: None,
            values,
        },
        EMBED_LIMIT,
    );
    let u = norm(builder, "norm", blocks, shift, &rhs, model.embed.norm.eps);
    tie_to_boundary(
        builder,
        "boundary_out",
        &u,
        Coord::BoundaryOut,
        Value::BoundaryOut(0),
    );
}

fn transformer_layer(
    builder: &mut Builder,
    model: &Encoder,
    layer: &LayerSpec,
    exp_tables: &ExpTables,
) {
    let width = model.width as usize;
    let ffn = model.ffn as usize;
    let blocks = Blocks::of(width);
    let ffn_blocks = Blocks::of(ffn);
    let u = receive_state(builder, blocks);
    let u_in = input_claim(builder, "u", &u);
    let project = |builder: &mut Builder, name: &str, spec| {
        let acc = weight_product(builder, name, &u_in, width, width);
        requantised(builder, name, blocks, spec, acc, &Output::Range)
    };
    let q = project(builder, "q", &layer.q);
    let k = project(builder, "k", &layer.k);
    let v = project(builder, "v", &layer.v);
    let clip = i64::from(layer.q.hi.max(-layer.q.lo).max(layer.k.hi).max(-layer.k.lo));
    let dim_log = model.head_dim.trailing_zeros() as usize;
    let heads = Heads {
        channels: blocks,
        dim_log,
        score_shift: usize::from(layer.score_shift),
        clip,
    };
    if heads.score_shift > MAX_SCORE_SHIFT {
        return builder.fail_shape(format!(
            "score shift {} exceeds {MAX_SCORE_SHIFT}",
            layer.score_shift
        ));
    }
    if layer.v.lo < -(1 << 11) || layer.v.hi >= 1 << 11 {
        builder.fail_shape(
            "attention values must fit in 12 bits, so that their weighted sum fits in 16",
        );
    }
    let mixed = attention(builder, heads, &q, &k, &v, exp_tables);
    let mix_in = input_claim(builder, "mix", &mixed);
    let acc = weight_product(builder, "o", &mix_in, width, width);
    let o = stopped(builder, "o", blocks, &layer.o, acc);
    let after_attention = add_residual(builder, "norm1", blocks, &layer.attn_residual, &u, &o);
    let mid_in = input_claim(builder, "mid", &after_attention);
    let acc = weight_product(builder, "up", &mid_in, width, ffn);
    let table = Arc::new(
        layer
            .activation
            .iter()
            .map(|&v| i32::from(v))
            .collect::<Vec<_>>(),
    );
    if table.len() != 1 << 16 {
        builder.fail_shape("an activation table must have 65,536 entries");
    }
    let activation = requantised(
        builder,
        "up",
        ffn_blocks,
        &layer.up,
        acc,
        &Output::Activation(table),
    );
    let act_in = input_claim(builder, "act", &activation);
    let acc = weight_product(builder, "down", &act_in, ffn, width);
    let down = stopped(builder, "down", blocks, &layer.down, acc);
    let out = add_residual(
        builder,
        "norm2",
        blocks,
        &layer.ffn_residual,
        &after_attention,
        &down,
    );
    tie_to_boundary(
        builder,
        "boundary_out",
        &out,
        Coord::BoundaryOut,
        Value::BoundaryOut(0),
    );
}

/// Adds the residual sum `2^w x + rho = G u + B + M t^ + 2^(w-1)`, and returns the norm of x. G, B,
/// M and w are the `gain`, `bias`, `mult` and `shift` of `spec`, and `rho` is the rounding
/// remainder.
fn add_residual(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    spec: &Residual,
    u: &Logical,
    branch_output: &Rounded,
) -> Logical {
    let shift = usize::from(spec.shift);
    let rhs: Vec<Expr> = (0..blocks.count)
        .map(|i| {
            let [gain, bias, mult] =
                [&spec.gain, &spec.bias, &spec.mult].map(|v| builder.param(blocks.slice(i, v)));
            let skip = Expr::param(gain) * Expr::col(u.blocks[i]) + Expr::param(bias);
            skip + Expr::param(mult) * branch_output.t_hat[i].clone()
                + Expr::constant(1 << (shift - 1))
        })
        .collect();
    norm(builder, name, blocks, shift, &rhs, spec.norm.eps)
}

/// Adds the pooled output `o_c = sum_{t < T} u(t, c)`, the sum of channel c over the T real tokens,
/// as a product, evaluated at a random point of the channel axis.
fn build_pooling_head(builder: &mut Builder, model: &Encoder) {
    let blocks = Blocks::of(model.width as usize);
    let u = receive_state(builder, blocks);
    let token_log = builder.circuit().token_log;
    let point = [
        kappa(0, token_log),
        rho(token_log, blocks.log + blocks.hi()),
    ]
    .concat();
    let pooled = builder.claim("pooled", u.at(&point));
    let acc = builder.product("pool", token_log, vec![Factor::RealTokens, pooled]);
    builder.circuit().pooled = Some(acc);
}

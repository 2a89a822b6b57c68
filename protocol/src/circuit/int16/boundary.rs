//! Ties a segment's columns to the values that it shares with its neighbours. Token block b has the
//! values 2b, for the residual stream, and 2b + 1, for its norm.

use super::super::builder::Builder;
use super::super::linear::boundary_eval;
use super::super::segment::{Coord, Eval, Relation, Value};
use super::super::shape::Logical;
use super::{Context, Limbs, norm};

/// A segment's copies of one token block of the incoming state. They need no range checks, because
/// they equal columns that an earlier segment bounds.
pub(super) struct Received {
    /// The residual stream.
    pub x: Logical,
    /// Its norm.
    pub u: Logical,
}

/// Adds the copies of one token block.
pub(super) fn receive(
    builder: &mut Builder,
    context: &Context<'_>,
    token_block: usize,
) -> Received {
    let blocks = context.channel_blocks();
    let log_size = context.tokens.log + blocks.log;
    let mut copy = |name: &str, index: usize, window| {
        let column = |i: usize| {
            let column = builder.column(
                &format!("{name}.{}", token_block * blocks.count + i),
                log_size,
            );
            builder.assume_window(column, window);
            column
        };
        let copy = Logical {
            blocks: (0..blocks.count).map(column).collect(),
            lo: log_size,
            hi: blocks.hi(),
        };
        let terms = vec![(1, boundary_eval(&copy, Coord::BoundaryIn))];
        tie_to_boundary(
            builder,
            &format!("boundary_in.{index}"),
            terms,
            Value::BoundaryIn(index),
        );
        copy
    };
    Received {
        x: copy("input.x", 2 * token_block, context.stream_bits().window()),
        u: copy("input.u", 2 * token_block + 1, norm::WINDOW),
    }
}

/// Sends one token block of the stream.
pub(super) fn send_stream(
    builder: &mut Builder,
    context: &Context<'_>,
    token_block: usize,
    x: &Limbs,
) {
    let hi = context.channel_blocks().hi();
    let limbs = x.limbs.clone().map(|blocks| Logical {
        blocks,
        lo: x.log,
        hi,
    });
    send(builder, 2 * token_block, &limbs.each_ref());
}

/// Sends one token block of the norm.
pub(super) fn send_norm(builder: &mut Builder, token_block: usize, u: &Logical) {
    send(builder, 2 * token_block + 1, &[u]);
}

/// Sends a token block as it was received.
pub(super) fn send_unchanged(builder: &mut Builder, token_block: usize, received: &Received) {
    send(builder, 2 * token_block, &[&received.x]);
    send_norm(builder, token_block, &received.u);
}

/// Ties the value with these base-256 limbs to the outgoing boundary.
fn send(builder: &mut Builder, index: usize, limbs: &[&Logical]) {
    let term =
        |(l, limb): (usize, &&Logical)| (1i64 << (8 * l), boundary_eval(limb, Coord::BoundaryOut));
    let terms = limbs.iter().enumerate().map(term).collect();
    tie_to_boundary(
        builder,
        &format!("boundary_out.{index}"),
        terms,
        Value::BoundaryOut(index),
    );
}

/// Adds the relation that the weighted sum of `terms` equals a boundary value, which the
/// neighbouring segment also uses.
pub(super) fn tie_to_boundary(
    builder: &mut Builder,
    name: &str,
    terms: Vec<(i64, Eval)>,
    value: Value,
) {
    builder.circuit().relations.push(Relation {
        name: name.into(),
        terms,
        constant: None,
        values: vec![(1, value)],
    });
}

//! Builds an int16 decoder's embedding segment. It selects each token's embedding row and, if the
//! model has learned positions, adds the position's row. Both are already in units of the residual
//! stream. Tokens that the statement hides select their rows through committed one-hot columns.

use super::super::builder::Builder;
use super::super::expr::Expr;
use super::super::input::HIDDEN_ID;
use super::super::segment::{Coord, Factor, Value, log2_ceil};
use super::hidden_text::HiddenTokens;
use super::projection::Projection;
use super::{Context, Limbs, boundary, norm, residual::byte_pair_table};

/// Largest magnitude of an embedding entry.
const ENTRY_BOUND: i64 = (1 << 15) - 1;

pub(super) fn build(builder: &mut Builder, context: &Context<'_>) {
    let model = context.model;
    let blocks = context.channel_blocks();
    let rows = context.text.rows();
    let log_size = context.tokens.log + blocks.log;
    // Each embedding table: its matrix, its number of rows, and whether positions index it.
    let mut tables = vec![(
        Projection::new(builder, model.embed_inputs(), blocks, &[]),
        model.embed_inputs(),
        false,
    )];
    if model.learned_positions {
        tables.push((
            Projection::new(builder, model.position_inputs(), blocks, &[]),
            model.position_inputs(),
            true,
        ));
    }
    let bits = context.stream_bits();
    let sum_bound = tables.len() as i64 * ENTRY_BOUND;
    let hidden_tokens =
        HiddenTokens::new(builder, context, Coord::BoundaryIn, Value::BoundaryIn(0));
    for token_block in 0..context.tokens.count {
        let block_rows = rows
            .iter()
            .skip(token_block << context.tokens.log)
            .take(1 << context.tokens.log)
            .zip(0u32..);
        let select = |builder: &mut Builder, inputs: usize, is_position_table: bool| -> Factor {
            let entries = block_rows.clone().map(|(row, t)| {
                (
                    t,
                    if is_position_table {
                        row.position
                    } else {
                        row.id
                    },
                )
            });
            builder.selection(
                log2_ceil(inputs),
                entries.filter(|&(_, k)| k != HIDDEN_ID).collect(),
            )
        };
        let mut selections: Vec<_> = tables
            .iter()
            .map(|(table, inputs, is_position_table)| {
                (table, select(builder, *inputs, *is_position_table))
            })
            .collect();
        // Each row is either in the public selection or in the selection of hidden tokens, so it
        // still selects exactly one embedding row.
        selections.extend(
            hidden_tokens
                .as_ref()
                .and_then(|hidden_tokens| hidden_tokens.selection(builder, model, token_block))
                .map(|hidden| (&tables[0].0, hidden)),
        );
        let mut limbs: [Vec<u32>; 3] = Default::default();
        for i in 0..blocks.count {
            let name = format!("x.{}", token_block * blocks.count + i);
            let [x0, x1] = [0, 1].map(|l| builder.column(&format!("{name}.{l}"), log_size));
            let byte_pairs = byte_pair_table(builder);
            builder.lookup(
                byte_pairs,
                vec![Expr::col(x0), Expr::col(x1)],
                log_size,
                false,
            );
            let limb_bound = bits.limb_bound(2);
            let x2 = builder.bound_column(
                &format!("{name}.2"),
                log_size,
                (-limb_bound, limb_bound - 1),
            );
            let products = selections
                .iter()
                .map(|(table, rows)| table.product(i, rows))
                .collect();
            let entry = builder.sum(
                &format!("{name}.sum"),
                products,
                log_size,
                (-sum_bound, sum_bound),
            );
            builder.constrain(
                &format!("{name}.entry"),
                Expr::weighted([(x0, 1), (x1, 1 << 8), (x2, 1 << 16)]) - entry,
                log_size,
                &[],
            );
            limbs
                .iter_mut()
                .zip([x0, x1, x2])
                .for_each(|(limb, column)| limb.push(column));
        }
        let x = Limbs {
            limbs,
            log: log_size,
        };
        boundary::send_stream(builder, context, token_block, &x);
        let name = format!("next_norm.{token_block}");
        let u = norm::norm(builder, context, &name, &x, model.norm_before(0).eps);
        boundary::send_norm(builder, token_block, &u);
    }
}

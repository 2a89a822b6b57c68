//! Constrains the RMSNorms of projections: queries and keys with their gains, values and latents.
//!
//! The norm reads `256 y` for a projection's output y, so that its smallest epsilon is negligible.
//! Its rows are (token, head), or tokens if one norm covers all heads. With its output n and a gain
//! G, the result is `floor((G n + 2^13) / 2^14)`.

use super::super::builder::Builder;
use super::super::descriptor::{NormShape, QkNorm};
use super::super::expr::Expr;
use super::features::DeclaredMatrix;
use super::projection::WINDOW;
use super::residual::byte_pair_table;
use super::scale::NormRows;
use super::{Limbs, StreamBits, norm};

/// The size of `256 y`.
const INPUT_BITS: StreamBits = StreamBits(24);

/// Normalises a projection and applies any gains. `columns` and the result are indexed by
/// token block, and then by part of a head and block of heads.
pub(super) fn apply(
    builder: &mut Builder,
    name: &str,
    shape: NormShape,
    eps: u64,
    gains: Option<DeclaredMatrix>,
    columns: &[Vec<u32>],
) -> Vec<Vec<u32>> {
    let NormShape {
        blocks,
        groups,
        heads_log,
    } = shape;
    let count = blocks.count;
    let token_log = builder.circuit().token_log;
    let log_size = token_log + blocks.log;
    let one = 1i64 << QkNorm::GAIN_LOG;
    let gains: Vec<Expr> = (0..count)
        .filter_map(|block| Some(gains?.gains(builder, block, 0, (-one, one - 1))))
        .collect();
    let mut out = vec![vec![0; count]; columns.len()];
    for (t, columns) in columns.iter().enumerate() {
        let column_name = |i: usize| format!("{name}.{}", t * count + i);
        for group in 0..groups {
            let members = (group..count).step_by(groups);
            let (low, high) = members
                .clone()
                .map(|i| split_bytes(builder, &column_name(i), columns[i], log_size).into())
                .unzip();
            let x = Limbs {
                limbs: [Vec::new(), low, high],
                log: log_size,
            };
            let rows = NormRows {
                name: &format!("{name}_norm.{t}.{group}"),
                log: token_log + heads_log,
            };
            let normed = norm::norm_rows(builder, rows, &x, INPUT_BITS, eps);
            for (i, normed) in members.zip(normed.blocks) {
                let Some(gain) = gains.get(i) else {
                    out[t][i] = normed;
                    continue;
                };
                let name = format!("{}.scaled", column_name(i));
                out[t][i] = builder.bound_column(&name, log_size, WINDOW);
                let remainder = gain.clone() * Expr::col(normed) + Expr::constant(one / 2)
                    - Expr::col(out[t][i]).scale(one);
                builder.virtual_range(&name, remainder, QkNorm::GAIN_LOG, log_size, &[]);
            }
        }
    }
    out
}

/// Splits a 16-bit column into an unsigned low byte and a signed high byte.
fn split_bytes(builder: &mut Builder, name: &str, y: u32, log_size: usize) -> [u32; 2] {
    let [low, high] = ["low", "high"].map(|s| builder.column(&format!("{name}.{s}"), log_size));
    let table = byte_pair_table(builder);
    let pair = vec![Expr::col(low), Expr::col(high) + Expr::constant(128)];
    builder.lookup(table, pair, log_size, false);
    // The lookup makes `high + 128` a byte.
    builder.assume_window(high, (-128, 127));
    let split = Expr::weighted([(low, 1), (high, 1 << 8), (y, -1)]);
    builder.constrain(&format!("{name}.bytes"), split, log_size, &[]);
    [low, high]
}

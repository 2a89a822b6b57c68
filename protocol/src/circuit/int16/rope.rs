//! Constrains the int16 decoder's rotary position embedding (RoPE) of queries and keys.
//!
//! Each pair of channels `(a, b)` becomes `a' = floor((C a - S b + 2^13) / 2^14)` and
//! `b' = floor((S a + C b + 2^13) / 2^14)`, where `(C, S)` is `2^14 (cos, sin)` rounded to
//! integers.

use super::super::builder::Builder;
use super::super::expr::Expr;
use super::super::rotary::{coefficients, cos_sin};
use super::super::segment::PublicColumn;
use super::Context;
use super::projection::WINDOW;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of fractional bits of the coefficients `C` and `S`.
pub const UNIT_LOG: usize = 14;

/// The coefficients `[C, S]` for one block of tokens and one part (a power-of-two group) of a
/// head's channel pairs. For blocks of `2^rows` tokens, the entry for row `t` and pair `j` of the
/// part is at `t + (j << rows)`.
pub type RopeTable = [Arc<Vec<i32>>; 2];

/// Maximum number of distinct sets of frequencies among a model's layers. The cache holds them all.
pub(super) const MAX_FREQUENCY_SETS: usize = 2;

/// A recent result of [`rope_tables`], with the arguments that produced it.
#[derive(Debug)]
struct CacheEntry {
    frequencies: Vec<u64>,
    positions: Vec<u32>,
    /// log2 of the rows in a block of tokens, and log2 of the pairs in a part.
    logs: (usize, usize),
    tables: Arc<Vec<Vec<RopeTable>>>,
}

/// A cache of the result of [`rope_tables`], shared by all circuits of a statement.
#[derive(Clone, Debug, Default)]
pub(crate) struct RopeCache(Arc<Mutex<Vec<CacheEntry>>>);

impl RopeCache {
    /// Returns [`rope_tables`] for these arguments; `rows` and `part` are base-2 logarithms.
    /// Repeated calls with equal arguments share one allocation.
    pub(super) fn get_or_compute(
        &self,
        frequencies: &[u64],
        positions: &[u32],
        rows: usize,
        part: usize,
    ) -> Arc<Vec<Vec<RopeTable>>> {
        let logs = (rows, part);
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let matches = |cached: &&CacheEntry| {
            cached.frequencies == frequencies
                && cached.positions == positions
                && cached.logs == logs
        };
        if let Some(entry) = entries.iter().find(matches) {
            return entry.tables.clone();
        }
        let tables = Arc::new(rope_tables(frequencies, positions, rows, part));
        entries.truncate(MAX_FREQUENCY_SETS - 1);
        entries.insert(
            0,
            CacheEntry {
                frequencies: frequencies.to_vec(),
                positions: positions.to_vec(),
                logs,
                tables: tables.clone(),
            },
        );
        tables
    }
}

/// Computes `C` and `S`, indexed by block of `2^rows` positions and then by part of `2^part` pairs.
/// `frequencies` holds each pair's angle per position, in units of 2^-64 turns.
#[must_use]
pub fn rope_tables(
    frequencies: &[u64],
    positions: &[u32],
    rows: usize,
    part: usize,
) -> Vec<Vec<RopeTable>> {
    let part_table = |positions: &[u32], pairs: &[u64]| -> RopeTable {
        let rotation = |(&f, &p): (&u64, &u32)| {
            let (cos, sin) = cos_sin(u64::from(p).wrapping_mul(f));
            (
                coefficients(1 << UNIT_LOG, cos),
                coefficients(1 << UNIT_LOG, sin),
            )
        };
        let (cos, sin) = pairs
            .iter()
            .flat_map(|f| positions.iter().map(move |p| (f, p)))
            .map(rotation)
            .unzip();
        [Arc::new(cos), Arc::new(sin)]
    };
    positions
        .chunks(1 << rows)
        .map(|rows| {
            frequencies
                .chunks(1 << part)
                .map(|pairs| part_table(rows, pairs))
                .collect()
        })
        .collect()
}

/// Applies RoPE to the columns of queries or keys and returns the rotated columns. In each block of
/// tokens, the columns of the first half of a head come before those of the second half.
/// The first is block `first_block` of the proof.
pub(super) fn apply_rope(
    builder: &mut Builder,
    context: &Context<'_>,
    name: &str,
    frequencies: &[u64],
    first_block: usize,
    columns: &[Vec<u32>],
) -> Vec<Vec<u32>> {
    let order = context.model.order();
    let heads_log = order.low_log();
    let pairs_log = context.model.qk_part_log();
    let log_size = context.tokens.log + heads_log + pairs_log;
    let positions = context.text.positions();
    let block_tables = context.tables.rope_cache.get_or_compute(
        frequencies,
        &positions,
        context.tokens.log,
        pairs_log,
    );
    let mut out = Vec::new();
    for (t, (columns, block_tables)) in columns.iter().zip(&block_tables[first_block..]).enumerate()
    {
        let half = columns.len() / 2;
        let heads = half / order.parts();
        let mut rotated = vec![0; columns.len()];
        for (i, (&x, &y)) in columns[..half].iter().zip(&columns[half..]).enumerate() {
            let [cos, sin] = block_tables[i / heads].clone().map(|values| {
                Expr::public(builder.public(PublicColumn::Table {
                    values,
                    skip: heads_log,
                    log_channels: pairs_log,
                }))
            });
            let x = Expr::col(x);
            let y = Expr::col(y);
            let values = [
                cos.clone() * x.clone() - sin.clone() * y.clone(),
                sin * x + cos * y,
            ];
            for (index, value) in [i, i + half].into_iter().zip(values) {
                let name = format!("{name}.turn.{}", t * columns.len() + index);
                let out = builder.bound_column(&name, log_size, WINDOW);
                let remainder = value + Expr::constant(1 << (UNIT_LOG - 1))
                    - Expr::col(out).scale(1 << UNIT_LOG);
                builder.virtual_range(&format!("{name}.rest"), remainder, UNIT_LOG, log_size, &[]);
                rotated[index] = out;
            }
        }
        out.push(rotated);
    }
    out
}

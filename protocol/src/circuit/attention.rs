//! Builds the attention sub-circuit of encoders, parts of which int8 decoders reuse: the scores
//! `s = q . k`, the softmax, and the *mix* (the probability-weighted sum of values).
//!
//! The softmax needs no division. The prover supplies a normaliser Lambda, the least integer with
//! `P = sum_j E(Lambda - floor(s_j / 2^g)) <= 2^18`, where `s_j` is the score of key j, g is the
//! score shift and E is the tabulated exponential. The circuit proves `P <= 2^18 < P'`, where P' is
//! the same sum at Lambda - 1. E is non-increasing, so exactly one Lambda satisfies both
//! inequalities.
//!
//! Score rows are indexed by (query i, head, key j), with i in the low bits. The variables of a
//! column indexed by (query, head) are therefore a prefix of a score row's variables.
//!
//! `rho` is the random point at which columns are checked, and `kappa` the point at which the
//! product sumcheck ends. A subscript picks the coordinates of one axis: t or i for queries, j for
//! keys, h for heads and d for a head's channels. `h_lo` is a head's index within its block of
//! channels, and `h_hi` is the block's index.

use super::builder::Builder;
use super::expr::Expr;
use super::int16::RopeCache;
use super::rotation_cache::RotationCache;
use super::segment::{Coord, Eval, Factor, Relation, Value};
use super::shape::{Blocks, Logical, join, kappa, rho};
use super::table::{RowIndex, TableColumn};
use std::sync::Arc;

/// log2 of the total to which the probabilities of a softmax row are normalised.
pub const MASS_LOG: usize = 18;
/// Number of bits of an index into the exponential table. Larger indices give probability zero.
const INDEX_LOG: usize = 16;
/// log2 of the overflow table's rows. `2 |s| < 2^30`, so an index is below `2^(30 - g)` and has at
/// most `14 - g` bits above its low 16. Together with the g dropped bits of the score, that is 14
/// bits for every g.
const OVERFLOW_LOG: usize = 14;
/// Largest score shift g. It leaves space in Lambda's window for the `4096 ln T` by which Lambda
/// can exceed the largest shifted score, for T tokens.
pub(crate) const MAX_SCORE_SHIFT: usize = 7;
/// Number of bits that the mix drops. For probabilities p and values v, `|sum p v| <= 2^18 * 2^11`,
/// so dropping 14 bits leaves exactly 16 and nothing saturates.
pub const MIX_SHIFT: usize = 14;
/// LogUp tag of the exponential table.
const TAG_EXP: u32 = 96;
/// LogUp tag of the overflow table, to which the score shift g is added.
const TAG_OVERFLOW: u32 = 128;

/// The shape and scaling of the attention heads.
#[derive(Clone, Copy, Debug)]
pub struct Heads {
    /// Channel blocks of q, k, v and the mix.
    pub channels: Blocks,
    /// log2 of the head dimension.
    pub dim_log: usize,
    /// g: number of score bits dropped before the exponential.
    pub score_shift: usize,
    /// Q: the bound `|q|, |k| <= Q` on queries and keys.
    pub clip: i64,
}

impl Heads {
    /// Returns log2 of the number of heads in one block of channels.
    #[must_use]
    pub(crate) fn block_heads_log(&self) -> usize {
        self.channels.log - self.dim_log
    }
}

/// Tables that circuits share: the exponentials `E(i)` and `E(i - 1)` for `i` in `[0, 2^16)`, and
/// caches of rotary coefficients.
///
/// Pass the same value when building several circuits of one statement, so that the rotary
/// coefficients are computed only once.
#[derive(Clone, Debug)]
pub struct ExpTables {
    /// E(i).
    pub at: Arc<Vec<i32>>,
    /// E(i - 1).
    pub before: Arc<Vec<i32>>,
    /// `E(i)` and `E(i - 1)` of the coarser exponential that int16 decoders use, for `i` in
    /// `[0, 2^14)`.
    pub language: [Arc<Vec<i32>>; 2],
    /// Cache of the int8 decoders' rotary coefficients for the statement's positions.
    pub(super) rotations: RotationCache,
    /// Cache of the int16 decoders' rotary coefficients.
    pub(super) rope_cache: RopeCache,
}

/// The committed columns of the score sub-circuit. Each field has one entry per block of heads.
pub(super) struct ScoreColumns {
    /// Low 16 bits of `Lambda - floor(s / 2^g)`: the index into the exponential table.
    pub(super) exp_index: Vec<u32>,
    /// The overflow table's entry, which holds the index's high bits and the score's dropped bits.
    pub(super) overflow: Vec<u32>,
    /// The attention probability `E(index)`.
    pub(super) probability: Vec<u32>,
    /// `E(index - 1)`: the probability that the normaliser Lambda - 1 would give.
    pub(super) probability_before: Vec<u32>,
    /// The normaliser Lambda, as its low 16 bits and a signed high part.
    pub(super) lambda: Vec<[u32; 2]>,
}

/// Adds attention over q, k and v, and returns the 16-bit mixed values.
pub fn attention(
    builder: &mut Builder,
    heads: Heads,
    q: &Logical,
    k: &Logical,
    v: &Logical,
    tables: &ExpTables,
) -> Logical {
    let token_log = builder.circuit().token_log;
    let block_heads_log = heads.block_heads_log();
    builder.circuit().block_heads_log = block_heads_log;
    let blocks = heads.channels;
    let score = add_scores(builder, heads, q, k, tables);
    constrain_row_sums(builder, "softmax", &score);
    // The mix is the sum over (h, j) of `eq(rho_h, h) p(rho_t, h, j) v(j, rho_d, h)`. The summed
    // variables are `y = (h_lo, j, h_hi)`.
    let p = Logical {
        blocks: score.probability,
        lo: 2 * token_log + block_heads_log,
        hi: blocks.hi(),
    };
    let p_claim = builder.claim(
        "p",
        p.at(&join(&[
            rho(0, token_log),
            kappa(0, block_heads_log + token_log + blocks.hi()),
        ])),
    );
    let v_point = join(&[
        kappa(block_heads_log, token_log),
        rho(token_log, heads.dim_log),
        kappa(0, block_heads_log),
        kappa(block_heads_log + token_log, blocks.hi()),
    ]);
    let v_claim = builder.claim("v", v.at(&v_point));
    let head_rho = token_log + heads.dim_log;
    let lo_eq = Factor::Eq {
        offset: 0,
        coords: rho(head_rho, block_heads_log),
    };
    let hi_eq = Factor::Eq {
        offset: block_heads_log + token_log,
        coords: rho(head_rho + block_heads_log, blocks.hi()),
    };
    let acc = builder.product(
        "mix",
        block_heads_log + token_log + blocks.hi(),
        vec![lo_eq, hi_eq, p_claim, v_claim],
    );
    round_mix(builder, blocks, acc)
}

/// Adds the score product, the indices into the exponential and the probabilities.
fn add_scores(
    builder: &mut Builder,
    heads: Heads,
    q: &Logical,
    k: &Logical,
    tables: &ExpTables,
) -> ScoreColumns {
    let masked = builder.circuit().tokens != 1 << builder.circuit().token_log;
    let out = add_score_columns(
        builder,
        "score",
        heads.channels.count,
        heads.score_shift,
        masked,
        tables,
    );
    let acc = add_score_product(builder, heads, q, k);
    let bound = (heads.clip * heads.clip) << heads.dim_log;
    add_score_relation(
        builder,
        "score.acc",
        &out,
        heads.channels.hi(),
        heads.score_shift,
        &[acc],
        bound,
    );
    out
}

/// Adds the relation `2^g Lambda - 2^g exp_index - overflow = score`, where the score is the sum of
/// `products`, and `hi` is the number of variables of the block index. Both sides are evaluated at
/// rho, whose coordinates are (query, head, key, block).
pub(super) fn add_score_relation(
    builder: &mut Builder,
    name: &str,
    columns: &ScoreColumns,
    hi: usize,
    g: usize,
    products: &[usize],
    bound: i64,
) {
    let token_log = builder.circuit().token_log;
    let block_heads_log = builder.circuit().block_heads_log;
    let n = 2 * token_log + block_heads_log;
    let at_rho = |cols: &[u32], lo: usize| {
        let point = join(&[rho(0, lo), rho(n, hi)]);
        Logical {
            blocks: cols.to_vec(),
            lo,
            hi,
        }
        .at(&point)
    };
    let lambda_limb = |limb: usize| {
        at_rho(
            &columns.lambda.iter().map(|x| x[limb]).collect::<Vec<_>>(),
            token_log + block_heads_log,
        )
    };
    let idx = at_rho(&columns.exp_index, n);
    let w = at_rho(&columns.overflow, n);
    let terms = vec![
        (1 << g, lambda_limb(0)),
        (1 << (g + 16), lambda_limb(1)),
        (-(1 << g), idx),
        (-1, w),
    ];
    let values = products
        .iter()
        .map(|&p| (1, Value::Accumulator(p)))
        .collect();
    // At masked positions the index and the overflow entry are unconstrained, and both
    // probabilities are forced to 0. The bound matters only where the mask is 1.
    builder.relate(
        Relation {
            name: name.to_owned(),
            terms,
            constant: None,
            values,
        },
        bound,
    );
}

/// Adds the score columns and their lookups for `count` blocks, named `{prefix}.{i}`.
pub(super) fn add_score_columns(
    builder: &mut Builder,
    prefix: &str,
    count: usize,
    g: usize,
    masked: bool,
    tables: &ExpTables,
) -> ScoreColumns {
    let token_log = builder.circuit().token_log;
    let block_heads_log = builder.circuit().block_heads_log;
    let n = 2 * token_log + block_heads_log;
    let exp_values = tables.at.clone();
    let exp_values_before = tables.before.clone();
    let exp = builder.table(
        "exp",
        TAG_EXP,
        INDEX_LOG + 1,
        RowIndex::Split { low: 16 },
        || {
            vec![
                TableColumn::LowBits,
                TableColumn::TopBit,
                TableColumn::HalfFunction(exp_values),
                TableColumn::HalfFunction(exp_values_before),
            ]
        },
    );
    let overflow = builder.table(
        &format!("over.{g}"),
        TAG_OVERFLOW + g as u32,
        OVERFLOW_LOG,
        RowIndex::Over {
            high: (16 + g) as u8,
            low: g as u8,
        },
        || overflow_table(g),
    );
    let mut out = ScoreColumns {
        exp_index: Vec::new(),
        overflow: Vec::new(),
        probability: Vec::new(),
        probability_before: Vec::new(),
        lambda: Vec::new(),
    };
    for i in 0..count {
        let name = |s: &str| format!("{prefix}.{i}.{s}");
        let [
            index_column,
            probability_column,
            probability_before_column,
            overflow_column,
            overflow_flag_column,
        ] = ["idx", "p", "p_before", "w", "z"].map(|s| builder.column(&name(s), n));
        let lambda_low =
            builder.bound_column(&name("lambda0"), token_log + block_heads_log, (0, 65_535));
        // |lambda| < 2^(29 - g).
        let limit = 1i64 << (13 - g);
        let lambda_high = builder.bound_column(
            &name("lambda1"),
            token_log + block_heads_log,
            (-limit, limit - 1),
        );
        builder.lookup(
            exp,
            vec![
                Expr::col(index_column),
                Expr::col(overflow_flag_column),
                Expr::col(probability_column),
                Expr::col(probability_before_column),
            ],
            n,
            masked,
        );
        builder.lookup(
            overflow,
            vec![Expr::col(overflow_column), Expr::col(overflow_flag_column)],
            n,
            masked,
        );
        if masked {
            let is_masked_out = Expr::constant(1) - Expr::mask();
            builder.force_zero(
                &name("masked_p"),
                is_masked_out.clone() * Expr::col(probability_column),
                n,
            );
            builder.force_zero(
                &name("masked_p_before"),
                is_masked_out * Expr::col(probability_before_column),
                n,
            );
        }
        out.exp_index.push(index_column);
        out.overflow.push(overflow_column);
        out.probability.push(probability_column);
        out.probability_before.push(probability_before_column);
        out.lambda.push([lambda_low, lambda_high]);
    }
    out
}

/// Returns the columns of the overflow table. Its rows are (w, z) with `w = 2^(16+g) hi - r` and
/// `z = [hi != 0]`, where `r` in `[0, 2^g)` holds the dropped score bits and `hi` in
/// `[0, 2^(14-g))` holds the index's bits above 16.
fn overflow_table(g: usize) -> Vec<TableColumn> {
    let rows = 0..1usize << OVERFLOW_LOG;
    let split = |i: usize| ((i >> g) as i32, (i & ((1 << g) - 1)) as i32);
    let w = rows
        .clone()
        .map(|i| (split(i).0 << (INDEX_LOG + g)) - split(i).1)
        .collect();
    let z = rows.map(|i| i32::from(split(i).0 != 0)).collect();
    vec![
        TableColumn::Function(Arc::new(w)),
        TableColumn::Function(Arc::new(z)),
    ]
}

/// Adds the product `s(rho) = sum_{d, h} eq(rho_h, h) q(rho_i, d, h) k(rho_j, d,
/// h)`. The summed variables are the channel axis, `y = (d, h_lo, h_hi)`.
fn add_score_product(builder: &mut Builder, heads: Heads, q: &Logical, k: &Logical) -> usize {
    let token_log = builder.circuit().token_log;
    let block_heads_log = heads.block_heads_log();
    let hi = heads.channels.hi();
    let head_dim_log = heads.dim_log;
    let channels = heads.channels.log + hi;
    let q_claim = builder.claim("q", q.at(&join(&[rho(0, token_log), kappa(0, channels)])));
    let k_claim = builder.claim(
        "k",
        k.at(&join(&[
            rho(token_log + block_heads_log, token_log),
            kappa(0, channels),
        ])),
    );
    let head_coords = join(&[
        rho(token_log, block_heads_log),
        rho(2 * token_log + block_heads_log, hi),
    ]);
    let eq = Factor::Eq {
        offset: head_dim_log,
        coords: head_coords,
    };
    builder.product("score", channels, vec![eq, q_claim, k_claim])
}

/// Proves `P <= 2^18 < P'` for every (query, head), as `P = 2^18 - D` (the relation "below") and
/// `P' = 2^18 + 1 + D'` ("above") with range-checked, non-negative D and D'. Each sum over keys is
/// `2^token_log` times the column evaluated with its key variables at 1/2.
pub(super) fn constrain_row_sums(builder: &mut Builder, prefix: &str, score: &ScoreColumns) {
    let token_log = builder.circuit().token_log;
    let n = builder.circuit().token_log + builder.circuit().block_heads_log;
    for i in 0..score.probability.len() {
        let col = |builder: &mut Builder, s: &str, w| {
            builder.bound_column(&format!("{prefix}.{i}.{s}"), n, w)
        };
        let deficit_low = col(builder, "d0", (0, 65_535));
        let deficit_high = col(builder, "d1", (0, 7));
        let excess_low = col(builder, "e0", (0, 65_535));
        let excess_high = col(builder, "e1", (0, 15));
        let at_rho = |c: u32| Eval {
            blocks: vec![c],
            lo: rho(0, n),
            hi: Vec::new(),
        };
        let mean_over_keys = |c: u32| Eval {
            blocks: vec![c],
            lo: join(&[rho(0, n), vec![Coord::Half; token_log]]),
            hi: Vec::new(),
        };
        let mass = 1i64 << MASS_LOG;
        let mut relate = |name: &str, terms, c: i64| {
            let constant = Some((c, 1, Vec::new()));
            builder.relate(
                Relation {
                    name: format!("{prefix}.{i}.{name}"),
                    terms,
                    constant,
                    values: Vec::new(),
                },
                0,
            );
        };
        relate(
            "below",
            vec![
                (1 << token_log, mean_over_keys(score.probability[i])),
                (1, at_rho(deficit_low)),
                (1 << 16, at_rho(deficit_high)),
            ],
            -mass,
        );
        relate(
            "above",
            vec![
                (1 << token_log, mean_over_keys(score.probability_before[i])),
                (-1, at_rho(excess_low)),
                (-(1 << 16), at_rho(excess_high)),
            ],
            -mass - 1,
        );
    }
}

/// Rounds the mix to 16 bits by `acc = r + 2^14 y - 2^13`, with r in `[0, 2^14)`. The result y
/// always fits, so it needs no clipping.
fn round_mix(builder: &mut Builder, blocks: Blocks, acc: usize) -> Logical {
    let n = builder.circuit().token_log + blocks.log;
    let mut remainders = Vec::new();
    let mut outputs = Vec::new();
    for i in 0..blocks.count {
        remainders.push(builder.bound_column(&format!("mix.{i}.r"), n, (0, (1 << MIX_SHIFT) - 1)));
        outputs.push(builder.bound_column(&format!("mix.{i}.y"), n, (-(1 << 15), (1 << 15) - 1)));
    }
    let logical = |cols: Vec<u32>| Logical {
        blocks: cols,
        lo: n,
        hi: blocks.hi(),
    };
    let y = logical(outputs);
    let y_eval = y.at_rho();
    let constant = Some((-(1 << (MIX_SHIFT - 1)), blocks.count, y_eval.hi.clone()));
    let terms = vec![(1, logical(remainders).at_rho()), (1 << MIX_SHIFT, y_eval)];
    let values = vec![(1, Value::Accumulator(acc))];
    builder.relate(
        Relation {
            name: "mix.acc".into(),
            terms,
            constant,
            values,
        },
        1 << (MASS_LOG + 11),
    );
    y
}

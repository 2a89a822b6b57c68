//! Builds an int16 decoder's attention, one pair of token blocks (queries, keys) at a time. A pair
//! in which no query sees a key has no columns, and a pair in which every query sees every key has
//! no mask.
//!
//! Score rows are indexed by (query i, head, key j). There is one column of each kind for each pair
//! of blocks, group member (one of the query heads that share a key head) and block of key heads.
//! The scores themselves are uncommitted sums. In a link of a continued proof, the inherited pages
//! are further blocks of keys, which follow the token blocks and have a length of their own.
//!
//! A head's channels are split into power-of-two *parts*. `rho` is the random point at which rows
//! are checked, and `kappa` the point at which the product sumcheck ends.

use super::super::builder::Builder;
use super::super::continued::PAGE_LOG;
use super::super::descriptor::{Bias, FeatureMatrix, Int16Layer};
use super::super::expr::{Expr, Source};
use super::super::passes::{Pass, VisibleKeys};
use super::super::segment::{Coord, Eval, Factor, PublicColumn, log2_ceil};
use super::super::shape::{Logical, join, kappa, rho};
use super::features::DeclaredLayer;
use super::indexed::{self, MIN_BLOCK_LOG};
use super::lean::LayerForm;
use super::mix::{self, MixFormat};
use super::output_gate::OutputGate;
use super::projection::Projection;
use super::residual::BranchInput;
use super::rope::apply_rope;
use super::softmax::{Softmax, SoftmaxForm};
use super::{Context, claim_input, fine_mix, latents, qk_norm, soft_cap, state};
use std::sync::Arc;

/// Returns the largest magnitude of a score, which registration proves for every head. The
/// normaliser exceeds the largest shifted score by at most 2^14 units of `2^shift`; that excess
/// plus twice this bound stays below 2^29.
#[must_use]
pub const fn score_bound(shift: u8) -> i64 {
    (1 << 28) - (1 << (14 + shift as u32))
}

/// Returns the keys `[first, end)` that each row attends to: those of its own sequence up to and
/// including itself, limited to the last `window` (0 means no limit). The padding rows of the last
/// block are included, and continue the last sequence.
#[must_use]
pub fn visible(input: &super::PublicInput, window: u32) -> Vec<(u32, u32)> {
    let starts: Vec<u32> = input.rows().iter().map(|row| row.start).collect();
    let last = starts.last().copied().unwrap_or(0);
    let rows = super::TokenBlocks::blocks(input.tokens()).rows();
    let start = |i: usize| starts.get(i).copied().unwrap_or(last);
    let window_start = |i: usize| {
        if window == 0 {
            0
        } else {
            (i as u32 + 1).saturating_sub(window)
        }
    };
    (0..rows)
        .map(|i| (start(i).max(window_start(i)), i as u32 + 1))
        .collect()
}

/// Returns, for each of these queries' ranges, the keys that it sees within `key_block`, which has
/// `2^log` keys. Returns `None` if no query sees any.
fn visible_in_block(
    visible: &[(u32, u32)],
    log: usize,
    key_block: usize,
) -> Option<Vec<(u32, u32)>> {
    let size = 1u32 << log;
    let first = (key_block << log) as u32;
    let clamp_to_block = |&(from, end): &(u32, u32)| {
        let [from, end] = [from, end].map(|k| k.saturating_sub(first).min(size));
        (from.min(end), end)
    };
    let keys: Vec<(u32, u32)> = visible.iter().map(clamp_to_block).collect();
    keys.iter().any(|(from, end)| from < end).then_some(keys)
}

/// Dimensions that all steps of attention share.
struct AttentionShape {
    /// log2 of the number of rows in a token block.
    row_log: usize,
    /// log2 of the number of key heads in a block of heads.
    heads_log: usize,
    /// Number of blocks of key heads.
    head_blocks: usize,
    /// Number of query heads per key head.
    group_size: usize,
    /// log2 of the number of channels in one part of a value head.
    value_part_log: usize,
    /// Number of parts in a value head.
    value_parts: usize,
    /// log2 of the number of channels in one part of a query or key head.
    qk_part_log: usize,
    /// Number of parts in a query or key head.
    qk_parts: usize,
    /// Whether the weights are those of fine attention.
    is_fine: bool,
}

/// A token block or an inherited page, as the queries see it.
struct KeyBlock<'a> {
    /// log2 of the number of keys.
    log: usize,
    /// The block's index among the token blocks, or among the pages.
    index: usize,
    /// For each query, its keys `[first, end)` in all those blocks.
    visible: &'a [(u32, u32)],
    /// Claims on the keys, by block of heads. A page that no query sees has none.
    keys: Vec<Factor>,
    values: ValueClaims,
}

impl KeyBlock<'_> {
    /// Returns the keys that each query of token block `t` sees, or `None` if none sees any.
    fn seen_by(&self, t: usize, row_log: usize) -> Option<Vec<(u32, u32)>> {
        let queries = &self.visible[t << row_log..(t + 1) << row_log];
        visible_in_block(queries, self.log, self.index)
    }
}

/// Claims on the values of a [`KeyBlock`], by block of channels.
#[derive(Default)]
struct ValueClaims {
    whole: Vec<Factor>,
    /// The values without their low bits. Only fine attention has them.
    coarse: Vec<Factor>,
}

/// The attention weights of one pair of token blocks, for one block of heads.
struct PairWeights {
    /// Index of the [`KeyBlock`].
    key_block: usize,
    weights: Weights,
}

/// The weights `E(index)` of a block of scores.
enum Weights {
    Column(u32),
    /// An indexed block has only a claim on them.
    Claim(Factor),
}

/// Adds attention, and returns the output projection's inputs for each token block of the pass. `u`
/// holds the normalised stream of each block of `keys`.
pub(super) fn build(
    builder: &mut Builder,
    context: &Context<'_>,
    declared: &DeclaredLayer<'_>,
    pass: &Pass,
    keys: &VisibleKeys,
    u: &[Factor],
) -> Vec<BranchInput> {
    let model = context.model;
    let layer = declared.spec;
    let order = context.model.order();
    let shape = AttentionShape {
        row_log: context.tokens.log,
        heads_log: order.low_log(),
        head_blocks: order.blocks(),
        group_size: order.group(),
        value_part_log: order.part_log(),
        value_parts: order.parts(),
        qk_part_log: model.qk_part_log(),
        qk_parts: model.qk_parts(),
        is_fine: layer.features.fine_attention,
    };
    let gate = OutputGate::of(builder, model, declared);
    let own_norms = &u[pass.blocks.start - keys.blocks.start..];
    let latents = latents::build(builder, context, declared, u);
    let u = latents.as_deref().unwrap_or(u);
    let width = layer.attention_inputs(model);
    let values = model.value_norm_shape();
    let q = Projection::with_registered_bias(builder, context, width, Bias::Q, &layer.q_bias)
        .project_all(builder, "q", &u[pass.blocks.start - keys.blocks.start..]);
    let k = Projection::with_registered_bias(builder, context, width, Bias::K, &layer.k_bias)
        .project_all(builder, "k", u);
    let mut v = Projection::new(builder, width, values.blocks, &layer.features.v_bias)
        .project_all(builder, "v", u);
    if let Some(eps) = layer.features.value_norm {
        v = qk_norm::apply(builder, "v", values, eps, None, &v);
    }
    let [q, k] = [
        ("q", q, FeatureMatrix::QGain, pass.blocks.start),
        ("k", k, FeatureMatrix::KGain, keys.blocks.start),
    ]
    .map(|(name, mut columns, gains, first_block)| {
        if let Some((norm, matrix)) = layer.features.qk_norm.zip(declared.matrix(gains)) {
            let side = usize::from(gains == FeatureMatrix::KGain);
            let shape = model.qk_norm_shape(side, norm.per_head);
            columns = qk_norm::apply(builder, name, shape, norm.eps[side], Some(matrix), &columns);
        }
        if model.rotates() {
            let frequencies = layer.frequencies(model);
            columns = apply_rope(builder, context, name, frequencies, first_block, &columns);
        }
        columns
    });
    let pages = state::build(builder, context, &k, &v);
    // Each claim takes the axes that its product sums over from kappa, and the others from rho.
    // Scores sum over heads and channels, and the mix over heads and keys.
    let row_log = shape.row_log;
    let key_tokens = |log| rho(row_log + shape.heads_log, log);
    let mut claim_heads = |name: &str, blocks: &[Vec<u32>], tokens: Vec<Coord>| -> Vec<_> {
        let claim = |(t, columns): (usize, &Vec<u32>)| {
            head_claims(builder, &format!("{name}.{t}"), columns, &shape, &tokens)
        };
        blocks.iter().enumerate().map(claim).collect()
    };
    let k = claim_heads("k", &k, key_tokens(row_log));
    let q = claim_heads("q", &q, rho(0, row_log));
    let own_block = |(index, (key_claims, values)): (usize, (Vec<Factor>, &Vec<u32>))| {
        let coarse_name = |i: usize| format!("v.{}.coarse", index * values.len() + i);
        let name = format!("v.{index}");
        KeyBlock {
            log: row_log,
            index,
            visible: &keys.ranges,
            keys: key_claims,
            values: add_values(builder, &name, &coarse_name, values, &shape, row_log),
        }
    };
    let mut blocks: Vec<_> = k.into_iter().zip(&v).enumerate().map(own_block).collect();
    let inherited = context.text.inherited_keys(layer.window);
    for (index, page) in pages.iter().enumerate() {
        let mut block = KeyBlock {
            log: PAGE_LOG,
            index,
            visible: &inherited,
            keys: Vec::new(),
            values: ValueClaims::default(),
        };
        // No product would read the claims on a page that has left the window.
        if visible_in_block(&inherited, PAGE_LOG, index).is_some() {
            let name = format!("page.{index}");
            let tokens = key_tokens(PAGE_LOG);
            block.keys = head_claims(builder, &format!("{name}.k"), &page.keys, &shape, &tokens);
            block.values = add_values(
                builder,
                &format!("{name}.v"),
                &|i| format!("{name}.v.{i}.coarse"),
                &page.values,
                &shape,
                PAGE_LOG,
            );
        }
        blocks.push(block);
    }
    let mix = MixFormat::new(layer);
    let mut masks = Vec::new();
    // Only the verifier of a link proves the claims of indexed blocks.
    let is_indexed = context.form == LayerForm::Indexed
        && context.text.prefix.is_some()
        && indexed::is_indexed(model, layer, score_count(context, q.len(), &blocks));
    let attend = |(t, q): (usize, &Vec<Factor>)| {
        let queries = QueryBlock {
            index: t,
            q,
            keys: &blocks,
            is_indexed,
        };
        let scores = add_softmax(builder, context, layer, &shape, &mut masks, queries);
        let limbs = mix_values(builder, &shape, mix, t, &scores, &blocks);
        let Some(gate) = &gate else {
            return claim_mix(builder, &shape, t, limbs);
        };
        let pairs = limbs[0].iter().zip(&limbs[1]);
        let values: Vec<Expr> = pairs.map(|(&low, &high)| mix.value(low, high)).collect();
        gate.apply(builder, t, &own_norms[t], &values)
    };
    q.iter().enumerate().map(attend).collect()
}

/// Returns the number of scores in all pairs of blocks that have columns.
fn score_count(context: &Context<'_>, query_blocks: usize, keys: &[KeyBlock<'_>]) -> u64 {
    let row_log = context.tokens.log;
    let pairs = (0..query_blocks).flat_map(|t| keys.iter().map(move |block| (t, block)));
    let seen = pairs.filter(|(t, block)| block.seen_by(*t, row_log).is_some());
    let scores: u64 = seen.map(|(_, block)| 1 << (row_log + block.log)).sum();
    scores * u64::from(context.model.heads)
}

/// Adds the claims on one block of queries or keys, whose tokens are at `tokens`. There is one for
/// each block of heads, covering all parts of those heads.
fn head_claims(
    builder: &mut Builder,
    name: &str,
    columns: &[u32],
    shape: &AttentionShape,
    tokens: &[Coord],
) -> Vec<Factor> {
    let hi = log2_ceil(shape.qk_parts);
    let channels = shape.heads_log + shape.qk_part_log;
    let point = join(&[tokens.to_vec(), kappa(0, channels + hi)]);
    let heads = columns.len() / shape.qk_parts.max(1);
    let claim = |i: usize| {
        let all = Logical {
            blocks: columns.iter().skip(i).step_by(heads).copied().collect(),
            lo: tokens.len() + channels,
            hi,
        };
        builder.claim(&format!("{name}.{i}"), all.at(&point))
    };
    (0..heads).map(claim).collect()
}

/// Adds the claims on a block of `2^log` values. Fine attention then adds their coarse columns, which
/// `coarse_name` names, and the claims on those.
fn add_values(
    builder: &mut Builder,
    name: &str,
    coarse_name: &dyn Fn(usize) -> String,
    columns: &[u32],
    shape: &AttentionShape,
    log: usize,
) -> ValueClaims {
    let mut claims = ValueClaims {
        whole: value_claims(builder, name, columns, shape, log),
        coarse: Vec::new(),
    };
    if shape.is_fine {
        let add_column =
            |(i, &values): (usize, &u32)| fine_mix::coarse_values(builder, &coarse_name(i), values);
        let coarse: Vec<u32> = columns.iter().enumerate().map(add_column).collect();
        claims.coarse = value_claims(builder, &format!("{name}.coarse"), &coarse, shape, log);
    }
    claims
}

/// Adds a claim on each column of a block of `2^log` values.
fn value_claims(
    builder: &mut Builder,
    name: &str,
    columns: &[u32],
    shape: &AttentionShape,
    log: usize,
) -> Vec<Factor> {
    let point = join(&[
        kappa(shape.heads_log, log),
        kappa(0, shape.heads_log),
        rho(shape.row_log + shape.heads_log, shape.value_part_log),
    ]);
    let claim = |(i, &column): (usize, &u32)| {
        let eval = Eval {
            blocks: vec![column],
            lo: point.clone(),
            hi: Vec::new(),
        };
        builder.claim(&format!("{name}.{i}"), eval)
    };
    columns.iter().enumerate().map(claim).collect()
}

/// The masks added so far: each query's visible keys, and the public column that holds them.
type MaskCache = Vec<(Arc<Vec<(u32, u32)>>, Source)>;

/// Returns the public column that is 1 where a query sees one of `2^key_log` keys, reusing an equal
/// mask from `cache`. Returns `None` if every query sees every key.
fn attention_mask(
    builder: &mut Builder,
    shape: &AttentionShape,
    mut keys: Vec<(u32, u32)>,
    key_log: usize,
    cache: &mut MaskCache,
) -> Option<Source> {
    if keys.iter().all(|&range| range == (0, 1 << key_log)) {
        return None;
    }
    // The column takes the number of keys from the number of ranges.
    keys.resize(1 << key_log, (0, 0));
    if let Some((_, source)) = cache.iter().find(|(cached, _)| **cached == keys) {
        return Some(*source);
    }
    let visible = Arc::new(keys);
    let source = Source::Public(builder.public(PublicColumn::Keys {
        visible: visible.clone(),
        heads_log: shape.heads_log,
    }));
    cache.push((visible, source));
    Some(source)
}

/// One block of queries, with the keys that it may see.
struct QueryBlock<'a> {
    /// The index of the queries' token block.
    index: usize,
    /// Claims on the queries, by block of heads.
    q: &'a [Factor],
    keys: &'a [KeyBlock<'a>],
    /// Whether the layer's scores are [`indexed`], in all blocks that are large enough.
    is_indexed: bool,
}

/// Adds the scores and softmax of a block of queries against every block that it sees. The result
/// is indexed by block of heads.
fn add_softmax(
    builder: &mut Builder,
    context: &Context<'_>,
    layer: &Int16Layer,
    shape: &AttentionShape,
    masks: &mut MaskCache,
    block: QueryBlock<'_>,
) -> Vec<Vec<PairWeights>> {
    let QueryBlock {
        index: t,
        q,
        keys,
        is_indexed,
    } = block;
    let shift = layer.score_shift;
    let heads = shape.group_size * shape.head_blocks;
    let rows = shape.row_log + shape.heads_log;
    // `t` is the queries' token block, and `s` runs over the key blocks.
    let with_mask = |(s, block): (usize, &KeyBlock<'_>)| {
        let ranges = block.seen_by(t, shape.row_log)?;
        Some((s, attention_mask(builder, shape, ranges, block.log, masks)))
    };
    let key_blocks: Vec<(usize, Option<Source>)> =
        keys.iter().enumerate().filter_map(with_mask).collect();
    let vars = shape.heads_log + shape.qk_part_log + log2_ceil(shape.qk_parts);
    let features = &layer.features;
    (0..heads)
        .map(|i| {
            let row = t * heads + i;
            let name = format!("lambda.{row}");
            let mut softmax = Softmax::new(
                builder,
                context.tables,
                SoftmaxForm::of_attention(features, context.form),
                &name,
                shift,
                rows,
                shape.row_log,
            );
            let add_pair = |&(s, mask): &(usize, Option<Source>)| {
                let name = format!("score.{t}.{s}.{i}");
                let block = &keys[s];
                let n = rows + block.log;
                let add_scores = |builder: &mut Builder| {
                    let head = Factor::Eq {
                        offset: 0,
                        coords: rho(shape.row_log, shape.heads_log),
                    };
                    let key = block.keys[i % shape.head_blocks].clone();
                    let factors = vec![head, q[i].clone(), key];
                    let window = (-score_bound(shift), score_bound(shift));
                    let score =
                        builder.sum(&format!("{name}.sum"), vec![(vars, factors)], n, window);
                    match features.score_cap {
                        Some(cap) => soft_cap::apply(builder, &name, cap, score, n),
                        None => score,
                    }
                };
                let log = block.log;
                let weights = if is_indexed && n >= MIN_BLOCK_LOG {
                    Weights::Claim(softmax.add_indexed_block(builder, &name, log, mask, add_scores))
                } else {
                    Weights::Column(softmax.add_block(builder, &name, log, mask, add_scores))
                };
                PairWeights {
                    key_block: s,
                    weights,
                }
            };
            let columns = key_blocks.iter().map(add_pair).collect();
            if let Some(sinks) = features.sinks.chunks(1 << shape.heads_log).nth(i) {
                let logit = Expr::param(builder.param(sinks));
                softmax.add_sink(builder, &format!("sink.{row}"), logit);
            }
            softmax.finish(builder, &format!("mass.{row}"));
            columns
        })
        .collect()
}

/// Adds the mix, the sum of the values v weighted by p, for all group members in token block `t`.
/// Returns the columns of its two limbs.
fn mix_values(
    builder: &mut Builder,
    shape: &AttentionShape,
    format: MixFormat,
    t: usize,
    scores: &[Vec<PairWeights>],
    blocks: &[KeyBlock<'_>],
) -> [Vec<u32>; 2] {
    let vars = |s: usize| shape.heads_log + blocks[s].log;
    let n = shape.row_log + shape.heads_log + shape.value_part_log;
    let weights: Vec<Vec<(usize, Factor)>> = scores
        .iter()
        .enumerate()
        .map(|(i, pairs)| {
            let claim = |s: &PairWeights| {
                let column = match &s.weights {
                    Weights::Column(column) => *column,
                    Weights::Claim(claim) => return (s.key_block, claim.clone()),
                };
                let eval = Eval {
                    blocks: vec![column],
                    lo: join(&[rho(0, shape.row_log), kappa(0, vars(s.key_block))]),
                    hi: Vec::new(),
                };
                (
                    s.key_block,
                    builder.claim(&format!("p.{t}.{}.{i}", s.key_block), eval),
                )
            };
            pairs.iter().map(claim).collect()
        })
        .collect();
    let mut limbs = [Vec::new(), Vec::new()];
    for part in 0..shape.value_parts {
        for (i, weights) in weights.iter().enumerate() {
            let name = format!("mix.{}", (t * shape.value_parts + part) * scores.len() + i);
            let column = part * shape.head_blocks + i % shape.head_blocks;
            let products = |claims: fn(&ValueClaims) -> &[Factor]| -> fine_mix::Products {
                let product = |(s, weight): &(usize, Factor)| {
                    let head = Factor::Eq {
                        offset: 0,
                        coords: rho(shape.row_log, shape.heads_log),
                    };
                    let values = claims(&blocks[*s].values)[column].clone();
                    (vars(*s), vec![head, weight.clone(), values])
                };
                weights.iter().map(product).collect()
            };
            let whole = products(|claims| &claims.whole);
            let total = if shape.is_fine {
                let coarse = products(|claims| &claims.coarse);
                fine_mix::weighted_sum(builder, &name, [whole, coarse], n)
            } else {
                builder.sum(&format!("{name}.sum"), whole, n, mix::SUM_WINDOW)
            };
            let [low, high] = format.round(builder, &name, total, n);
            limbs[0].push(low);
            limbs[1].push(high);
        }
    }
    limbs
}

/// Adds the claims on the limbs of token block `t`'s mix.
fn claim_mix(
    builder: &mut Builder,
    shape: &AttentionShape,
    t: usize,
    mut limbs: [Vec<u32>; 2],
) -> BranchInput {
    let n = shape.row_log + shape.heads_log + shape.value_part_log;
    let inputs = limbs[0].len();
    let limbs = [0, 1].map(|l| {
        let all = Logical {
            blocks: std::mem::take(&mut limbs[l]),
            lo: n,
            hi: log2_ceil(inputs),
        };
        claim_input(builder, &format!("mix.{t}.{l}"), &all)
    });
    BranchInput::dense(limbs)
}

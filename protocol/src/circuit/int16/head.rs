//! Builds an int16 decoder's head segment, which proves that each claimed token is the argmax of
//! the logits, with ties going to the smallest index. For a sampled completion, public Gumbel noise
//! is first added to the logits. In a row with a token list, the anchor takes the claimed token's
//! place, and public offsets bring the gaps of the other listed tokens to 0. In a row with a mask,
//! the gaps of forbidden tokens are not range-checked. In a bounded row, each gap is instead the
//! distance of a logit from its public bound.
//!
//! This segment's rows are the *checked* rows, those whose next token is claimed, and they form
//! blocks of their own. The normalised stream arrives on the full token axis, and a public
//! selection extracts the checked rows from it.

use super::super::builder::Builder;
use super::super::descriptor::{Bias, Int16Model};
use super::super::expr::{Expr, Source};
use super::super::input::TokenBlocks;
use super::super::lists::{DIFFERENCE_LIMIT, HeadRow, LogitBounds, MASS_GAP_LOGS, MassTable};
use super::super::padded::announced_class;
use super::super::sampling::{LogitNoise, MAX_NOISE, Noise};
use super::super::segment::{Coord, PublicColumn, Relation, Value};
use super::super::shape::{Blocks, Logical, join, kappa, rho};
use super::super::table::{RowIndex, TableColumn};
use super::hidden_text::HiddenTokens;
use super::listed::{self, BlockBounds, BlockMasks, ListOffsets, MassColumns};
use super::projection::{Projection, ProjectionInput};
use super::{Context, boundary, claim_input, norm, soft_cap};
use std::sync::Arc;

/// The logit of padding indices beyond the vocabulary, and of suppressed tokens. It is below every
/// real logit.
pub const ABSENT: i32 = -(1 << 29);
/// Largest magnitude of a logit, which registration proves from the weights.
pub const LOGIT_TOP: i64 = (1 << 29) - (1 << 16);
/// Tag that separates the gap table's lookups from those of other tables.
const TAG_GAP: u32 = 441;
/// Numbers of bits in the low and high part of the gap `best - logit - [j < token]`, which is below
/// 2^30. `best` is the row's largest logit, and j is the vocabulary index of `logit`.
pub const GAP_LOGS: [usize; 2] = [16, 14];

/// Adds the selection of the checked rows, their logits and the argmax of each.
pub(super) fn build(builder: &mut Builder, context: &Context<'_>) {
    let model = context.model;
    let blocks = context.channel_blocks();
    let head_rows = match context.text.head_rows() {
        Ok(rows) => rows,
        Err(error) => return builder.fail_shape(error.to_string()),
    };
    let bounds = match LogitBounds::new(model, context.text) {
        Ok(bounds) => bounds,
        Err(error) => return builder.fail_shape(error.to_string()),
    };
    let is_scored = head_rows.iter().any(|row| row.mass.is_some());
    let mass_table = match is_scored.then(|| MassTable::new(model)).transpose() {
        Ok(table) => table.map(|table| listed::mass_table(builder, &table)),
        Err(error) => return builder.fail_shape(error.to_string()),
    };
    let checked: Vec<_> = head_rows.iter().map(|row| row.checked).collect();
    let rows = TokenBlocks::of_head(context.text.head_size());
    // The shape of a padded statement's head must not depend on where the answer lies.
    let is_padded = announced_class(context.text.input).is_some();
    let block_log = builder.circuit().token_log;
    let received: Vec<Logical> = (0..context.tokens.count)
        .map(|t| boundary::receive(builder, context, t).u)
        .collect();
    // The selection product sums over the rows of a received block, so the block is claimed at
    // kappa (the product sumcheck's point) for its rows and rho (LogUp's) for its channels.
    let tokens_log = context.tokens.log;
    let point = join(&[kappa(0, tokens_log), rho(block_log, blocks.log)]);
    let logits = model.blocks_of(Bias::Head);
    let mut bias = model.head.bias.clone();
    bias.resize(
        if bias.is_empty() {
            0
        } else {
            model.head_outputs()
        },
        0,
    );
    let matrix =
        Projection::with_registered_bias(builder, context, model.width as usize, Bias::Head, &bias);
    let claims: Vec<Vec<_>> = received
        .iter()
        .enumerate()
        .map(|(t, u)| {
            // Skip blocks without a checked row: no product would read the claim, so its kappa
            // variables would not exist.
            let is_read = is_padded
                || checked
                    .iter()
                    .any(|checked_row| checked_row.row as usize >> tokens_log == t);
            let claim =
                |i: usize| builder.claim(&format!("u.{t}.{i}"), u.block_at(i, point.clone()));
            (0..if is_read { blocks.count } else { 0 })
                .map(claim)
                .collect()
        })
        .collect();
    let hidden_tokens =
        HiddenTokens::new(builder, context, Coord::BoundaryOut, Value::BoundaryOut(0));
    for block_index in 0..rows.count {
        let block_rows = head_rows
            .chunks(1 << block_log)
            .nth(block_index)
            .unwrap_or_default();
        let entries_from = |t: usize| -> Vec<(u32, u32)> {
            let local_row = |row: u32| {
                (row as usize >> context.tokens.log == t)
                    .then_some(row & ((1 << context.tokens.log) - 1))
            };
            block_rows
                .iter()
                .zip(0u32..)
                .filter_map(|(head_row, k)| local_row(head_row.checked.row).map(|row| (k, row)))
                .collect()
        };
        let selections: Vec<_> = (0..context.tokens.count)
            .map(|t| (t, entries_from(t)))
            .filter(|(_, rows)| is_padded || !rows.is_empty())
            .map(|(t, rows)| (t, builder.selection(context.tokens.log, rows)))
            .collect();
        let log_size = block_log + blocks.log;
        let columns = (0..blocks.count)
            .map(|i| {
                let name = format!("selected.{}", block_index * blocks.count + i);
                let column = builder.column(&name, log_size);
                // The constraint below makes this column equal to a received value or zero.
                builder.assume_window(column, norm::WINDOW);
                let products = selections
                    .iter()
                    .map(|(t, rows)| {
                        (
                            context.tokens.log,
                            vec![rows.clone(), claims[*t][i].clone()],
                        )
                    })
                    .collect();
                let value = builder.sum(&format!("{name}.sum"), products, log_size, norm::WINDOW);
                builder.constrain(
                    &format!("{name}.value"),
                    Expr::col(column) - value,
                    log_size,
                    &[],
                );
                column
            })
            .collect();
        let u = claim_input(
            builder,
            &format!("selected.{block_index}"),
            &Logical {
                blocks: columns,
                lo: log_size,
                hi: blocks.hi(),
            },
        );
        constrain_argmax(
            builder,
            context,
            CheckedBlock {
                index: block_index,
                input: &u,
                rows: block_rows,
                mass_table,
                bounds: &bounds,
            },
            &matrix,
            logits,
            hidden_tokens.as_ref(),
        );
    }
}

/// Returns the largest magnitude of a logit that has a witness. The one-witness circuits, which
/// admit at most one witness for any weights, exclude the largest gaps. The gap between
/// [`LOGIT_TOP`] and [`ABSENT`] is one of them, so their bound is one less.
#[must_use]
pub const fn logit_bound(hidden_weights: bool) -> i64 {
    if hidden_weights {
        LOGIT_TOP - 1
    } else {
        LOGIT_TOP
    }
}

/// Returns the offset that is added to the committed value of `best`, the largest logit. Sampling
/// noise shifts the range upwards: if the logits have a mean of zero, the largest noisy logit is
/// never far below zero.
#[must_use]
pub fn best_offset(sampled: bool) -> i64 {
    if sampled { MAX_NOISE } else { 0 }
}

/// Returns the target token of padding rows. Their normalised stream is zero, so their logits equal
/// the biases, and the token is the smallest index of the largest bias among those that are not
/// suppressed. That index would leak information about hidden biases, so hidden biases are not added
/// in padding rows.
#[must_use]
pub fn padding_token(model: &Int16Model) -> u32 {
    let offsets = model.logit_offsets(&model.head.bias);
    let biases = offsets.iter().take(model.vocab as usize).zip(0u32..);
    biases
        .fold(
            (i32::MIN, 0),
            |best, (&bias, j)| if bias > best.0 { (bias, j) } else { best },
        )
        .1
}

/// One block of the rows whose next token is checked.
struct CheckedBlock<'a> {
    index: usize,
    /// The normalised hidden state of these rows.
    input: &'a super::Factor,
    rows: &'a [HeadRow],
    /// The table of probabilities, if any row of the proof has log-probabilities.
    mass_table: Option<usize>,
    bounds: &'a LogitBounds,
}

/// Proves the argmax. For every j, the gap `best - logit_j - noise_j - [j < token]` is
/// range-checked to `[0, 2^30)`, and the gap at the claimed token is 0. So the token attains
/// `best`, no index exceeds it, and every earlier index is strictly smaller.
fn constrain_argmax(
    builder: &mut Builder,
    context: &Context<'_>,
    block: CheckedBlock<'_>,
    matrix: &Projection,
    logits: Blocks,
    hidden_tokens: Option<&HiddenTokens>,
) {
    let CheckedBlock {
        index: block_index,
        input: u,
        rows: block_rows,
        mass_table,
        bounds,
    } = block;
    let model = context.model;
    let row_log = builder.circuit().token_log;
    let log_size = row_log + logits.log;
    let low = builder.bound_column(&format!("best.{block_index}.0"), row_log, (0, 65_535));
    let high = builder.bound_column(
        &format!("best.{block_index}.1"),
        row_log,
        (-(1 << 13), (1 << 13) - 1),
    );
    let row_noise = |HeadRow { checked, .. }: &HeadRow| {
        checked
            .draws
            .and_then(|draws| draws.noise(model.head.fraction?, checked.position))
    };
    let mut noise: Vec<Option<Noise>> = block_rows.iter().map(row_noise).collect();
    let sampled = noise.iter().any(Option::is_some);
    noise.resize(1 << row_log, None);
    let noise = Arc::new(noise);
    let best = Expr::weighted([(low, 1), (high, 1 << 16)]) + Expr::constant(best_offset(sampled));
    let mut targets: Vec<u32> = block_rows.iter().map(|row| row.list.anchor).collect();
    targets.resize(1 << row_log, padding_token(model));
    let hidden_target = hidden_tokens.and_then(|hidden_tokens| {
        hidden_tokens.target(builder, model, block_index, &targets, logits)
    });
    let offsets = ListOffsets::new(block_rows, row_log, logits);
    let masks = BlockMasks::new(block_rows, block_index, row_log, context.masks);
    let bounds = BlockBounds::new(block_rows, block_index, row_log, context.masks, bounds);
    // A bounded row has no `best`, noise or rule for ties, so its equation is `bound - logit = gap`.
    // A free `best` would let a prover shift all logits, which the repetition penalty does not allow.
    let mut thresholds = targets.clone();
    if let Some(bounds) = &bounds {
        let is_bounded = bounds.indicator(builder);
        let name = format!("best.{block_index}.bounded");
        builder.constrain(&name, is_bounded * best.clone(), row_log, &[]);
        for (threshold, row) in thresholds.iter_mut().zip(block_rows) {
            *threshold = row.bounded.map_or(*threshold, |_| 0);
        }
    }
    let low_log = mass_table.map_or(GAP_LOGS[0], |_| MASS_GAP_LOGS[0]);
    let mut gaps = [Vec::new(), Vec::new()];
    let mut mass_limbs = Vec::new();
    let suppressed = model.suppressed_tokens();
    for i in 0..logits.count {
        let name = format!("gap.{}", block_index * logits.count + i);
        let low_part =
            builder.bound_column(&format!("{name}.0"), log_size, (0, (1 << low_log) - 1));
        let allowed = (masks.as_ref()).map(|masks| masks.allowed_tokens(builder, i, logits));
        let high_part = match mass_table {
            None => gap_high_part(builder, &format!("{name}.1"), log_size, allowed),
            Some(table) => {
                let columns = MassColumns::new(builder, table, &name, log_size, allowed);
                mass_limbs.push(columns.limbs);
                columns.high
            }
        };
        let parts = [low_part, high_part];
        let first_token = (i << logits.log) as u32;
        let is_before_target = hidden_target.as_ref().map_or_else(
            || before_target(builder, &thresholds, first_token, logits.log),
            |target| target.indicator_before(i),
        );
        let real_tokens = (model.vocab.saturating_sub(first_token) as usize).min(1 << logits.log);
        let is_absent = |id: u32| id >= model.vocab || suppressed.binary_search(&id).is_ok();
        let absent: Vec<i32> = (first_token..first_token + (1 << logits.log))
            .map(|id| if is_absent(id) { ABSENT } else { 0 })
            .collect();
        let absent = if absent.contains(&ABSENT) {
            Expr::param(builder.param(&absent))
        } else {
            Expr::default()
        };
        let sum = matrix.sum_with_bias(
            builder,
            &format!("{name}.sum"),
            i,
            &ProjectionInput::Dense(u.clone()),
            LOGIT_TOP,
            block_rows.len(),
        );
        // A capped logit is below 2^28, within the bound on other logits, and 0 stays 0.
        let logit = match model.logit_cap() {
            Some(cap) => soft_cap::apply(builder, &name, cap, sum, log_size),
            None => sum,
        } + absent;
        let gap = Expr::weighted([(parts[0], 1), (parts[1], 1 << low_log)]);
        // A real token's logit is within its bound, and the logit of a padding index or of a
        // suppressed token is exactly `ABSENT`.
        let mut window = (-(1 << 29) - LOGIT_TOP - 1 - (1 << 30), 1 << 30);
        let mut difference = best.clone() - logit - is_before_target;
        if sampled {
            let column = LogitNoise {
                rows: noise.clone(),
                first: first_token,
                count: real_tokens as u32,
                log_channels: logits.log,
            };
            let (min_noise, max_noise) = column.window();
            window = (
                window.0 + best_offset(true) - max_noise,
                window.1 + best_offset(true) - min_noise,
            );
            difference = difference - Expr::public(builder.public(PublicColumn::Noise(column)));
        }
        if !offsets.is_empty() {
            // A listed token has an offset, but its gap is 0, so only the upper bound moves.
            window.1 += DIFFERENCE_LIMIT;
            difference = offsets.add_to(builder, i, difference);
        }
        if let Some(bounds) = &bounds {
            // A bound is at least `-LOGIT_TOP - 1`, and that of a padding or suppressed token is 0.
            window.0 = window.0.min(-2 * LOGIT_TOP - 1 - (1 << 30));
            difference = difference + bounds.column(builder, i, logits);
        }
        if let Some(target) = &hidden_target {
            builder.force_zero(
                &format!("{name}.own"),
                target.indicator_equal(i) * gap.clone(),
                log_size,
            );
        }
        builder.constrain_within(&name, difference - gap, log_size, window);
        gaps.iter_mut()
            .zip(parts)
            .for_each(|(gaps, part)| gaps.push(part));
    }
    if hidden_target.is_none() {
        let cells = ZeroCells {
            targets: &targets,
            rows: block_rows,
        };
        constrain_zero_gaps(builder, block_index, cells, gaps, low_log, logits);
    }
    if mass_table.is_some() {
        listed::constrain_mass(builder, block_index, block_rows, &mass_limbs, logits);
    }
}

/// Returns the indicator `[j < token]` for public target tokens, in the block of logits that starts
/// at index `first`.
fn before_target(builder: &mut Builder, targets: &[u32], first: u32, log_channels: usize) -> Expr {
    let thresholds = targets
        .iter()
        .map(|&t| t.saturating_sub(first).min(1 << log_channels))
        .collect();
    Expr::public(builder.public(PublicColumn::Below {
        thresholds: Arc::new(thresholds),
        log_channels,
    }))
}

/// Adds the range-checked high part of a gap. In the one-witness circuits its largest value is
/// excluded: otherwise two logits that are 2^30 - 1 apart could each pass as the largest mod p.
///
/// Where `allowed` is 0 the part is free, so the token's equation says nothing about its logit.
/// Windows then hold only for the other cells, and nothing else reads such a cell.
fn gap_high_part(
    builder: &mut Builder,
    name: &str,
    log_size: usize,
    allowed: Option<Source>,
) -> u32 {
    let bits = GAP_LOGS[1];
    let max = (1i64 << GAP_LOGS[1]) - 1;
    let part = builder.column(name, log_size);
    if !builder.hidden_weights {
        let table = builder.range_table(bits);
        builder.lookup_where(table, vec![Expr::col(part)], log_size, allowed);
        return part;
    }
    let values = builder.distinct(vec![TableColumn::Identity { offset: 0 }]);
    let table = builder.table("gap", TAG_GAP, bits, RowIndex::First { offset: 0 }, || {
        values
    });
    builder.assume_window(part, (0, max - 1));
    builder.lookup_where(
        table,
        vec![Expr::constant(max) - Expr::col(part)],
        log_size,
        allowed,
    );
    part
}

/// The cells of one block of rows whose gaps must be 0.
struct ZeroCells<'a> {
    /// The claimed token or anchor of each row, including padding rows.
    targets: &'a [u32],
    /// The real rows, with their other listed tokens.
    rows: &'a [HeadRow],
}

/// Proves that the gap at each claimed or listed token is 0. The product sums over both (row,
/// logit): a sum over logits alone would multiply two functions of the same row, which is not
/// multilinear in the row.
fn constrain_zero_gaps(
    builder: &mut Builder,
    block_index: usize,
    cells: ZeroCells<'_>,
    gaps: [Vec<u32>; 2],
    low_log: usize,
    logits: Blocks,
) {
    let row_log = builder.circuit().token_log;
    let log_size = row_log + logits.log;
    let vars = log_size + logits.hi();
    let listed = cells
        .rows
        .iter()
        .zip(0u32..)
        .flat_map(|(row, s)| row.list.others.iter().map(move |token| (token.id, s)));
    let entries: Vec<_> = cells
        .targets
        .iter()
        .copied()
        .zip(0u32..)
        .chain(listed)
        .map(|(t, s)| (s, s | t << row_log))
        .collect();
    let has_lists = entries.len() > cells.targets.len();
    let token_selection = builder.selection(vars, entries);
    let values: Vec<_> = gaps
        .into_iter()
        .enumerate()
        .map(|(k, blocks)| {
            let gap = Logical {
                blocks,
                lo: log_size,
                hi: logits.hi(),
            };
            let claim = builder.claim(&format!("gap.{block_index}.{k}"), gap.at(&kappa(0, vars)));
            let product = builder.product(
                &format!("gap.{block_index}.{k}"),
                vars,
                vec![token_selection.clone(), claim],
            );
            (1i64 << (k * low_log), Value::Accumulator(product))
        })
        .collect();
    let is_zero = |suffix: &str, values| Relation {
        name: format!("gap.{block_index}.own{suffix}"),
        terms: Vec::new(),
        constant: None,
        values,
    };
    if !has_lists {
        return builder.relate(is_zero("", values), 1 << (GAP_LOGS[0] + GAP_LOGS[1]));
    }
    // Three whole gaps can add up to p, so each part must add up to 0 by itself. Neither part has
    // more than 16 bits.
    let longest = cells.rows.iter().map(|row| row.list.others.len() + 1).max();
    let max_sum = longest.unwrap_or(0) as i64 * ((1 << 16) - 1);
    for (k, (_, sum)) in values.into_iter().enumerate() {
        builder.relate(is_zero(&format!(".{k}"), vec![(1, sum)]), max_sum);
    }
}

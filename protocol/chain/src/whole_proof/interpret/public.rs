//! Evaluates the multilinear extensions of the public data of a program (a segment's circuit as the
//! contract reads it) at the points of a proof: parameters, public columns, masks, selections and
//! table columns.

use super::super::program::{Entries, Program, ProgramSelection, Public, RowBlock, TableColumn};
use super::{PublicValues, SegmentContext};
use obelysk_protocol::field::{
    M31, ONE, QM31, ZERO, eq_at_index, eq_vector, identity_mle, lt_mle, signed_ext,
};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::{MaskShape, Points};

/// Returns the error for a reference to an item that the program or proof does not contain.
pub(super) fn dangling<T>(what: &'static str, index: usize) -> Result<T, VerifyError> {
    Err(VerifyError::Dangling { what, index })
}

pub(super) fn log2_ceil(n: usize) -> usize {
    n.next_power_of_two().trailing_zeros() as usize
}

/// Returns `z[from..from + n]`. `point` names the point in the error.
pub(super) fn subpoint<'a>(
    point: &'static str,
    z: &'a [QM31],
    from: usize,
    n: usize,
) -> Result<&'a [QM31], VerifyError> {
    let needed = from.saturating_add(n);
    z.get(from..needed).ok_or(VerifyError::Point {
        point,
        needed,
        found: z.len(),
    })
}

/// Returns `eq(index, z)`, or an error if `index` has more bits than `z` has coordinates.
pub(super) fn checked_eq(
    what: &'static str,
    index: usize,
    z: &[QM31],
) -> Result<QM31, VerifyError> {
    if index.checked_shr(z.len() as u32).unwrap_or(0) != 0 {
        dangling(what, index)
    } else {
        Ok(eq_at_index(index, z))
    }
}

/// Returns the inner product of base-field values and extension-field weights.
fn inner_product(values: &[M31], weights: &[QM31]) -> QM31 {
    values
        .iter()
        .zip(weights)
        .fold(ZERO, |sum, (&v, &w)| sum + w * v)
}

/// Evaluates parameter `i` at `z`. A parameter depends only on the variables above the token axis.
pub(super) fn eval_param(program: &Program, i: usize, z: &[QM31]) -> Result<QM31, VerifyError> {
    let Some(param) = program.params.get(i) else {
        return dangling("a parameter", i);
    };
    Ok(inner_product(
        &param.values,
        &eq_vector(subpoint(
            "a row's point",
            z,
            program.sizes.token_log,
            param.log,
        )?),
    ))
}

/// Evaluates public column `i` at `z`.
pub(super) fn eval_column(
    program: &Program,
    public_values: &PublicValues,
    i: usize,
    z: &[QM31],
) -> Result<QM31, VerifyError> {
    let token_log = program.sizes.token_log;
    let rows = eq_vector(subpoint("a row's point", z, 0, token_log)?);
    match program.publics.get(i) {
        Some(Public::Table {
            skip,
            log_channels,
            values,
            ..
        }) => {
            let channels = eq_vector(subpoint(
                "a row's point",
                z,
                token_log + skip,
                *log_channels,
            )?);
            Ok(values
                .chunks(1 << token_log)
                .zip(channels)
                .fold(ZERO, |sum, (values, c)| {
                    sum + c * inner_product(values, &rows)
                }))
        }
        Some(Public::Below {
            log_channels,
            block,
            rows: row_block,
        }) => {
            // This column is 1 for the logits of vocabulary block `block` that precede the row's
            // claimed token.
            let channel_point = subpoint("a row's point", z, token_log, *log_channels)?;
            let size = 1usize << log_channels;
            let threshold = |row: usize| {
                (target(public_values, *row_block, row) as usize)
                    .saturating_sub(block * size)
                    .min(size)
            };
            Ok(rows.iter().enumerate().fold(ZERO, |sum, (row, &e)| {
                sum + e * lt_mle(threshold(row), channel_point)
            }))
        }
        Some(Public::Keys { heads_log, visible }) => key_mask(
            visible,
            MaskShape {
                token_log,
                heads_log: *heads_log,
            },
            z,
        ),
        None => dangling("a public column", i),
    }
}

/// Returns the claimed next token of a row within a block of checked rows, or the block's padding
/// token beyond the last checked row.
fn target(public_values: &PublicValues, rows: RowBlock, row: usize) -> u32 {
    public_values
        .targets
        .get(rows.first.saturating_add(row))
        .copied()
        .unwrap_or(rows.filling)
}

/// Evaluates the attention mask, indexed by (query, head, key), at `z`.
pub(super) fn eval_mask(program: &Program, z: &[QM31]) -> Result<QM31, VerifyError> {
    let Some(visible) = &program.mask else {
        return dangling("the mask", 0);
    };
    key_mask(
        visible,
        MaskShape {
            token_log: program.sizes.token_log,
            heads_log: program.sizes.block_heads_log,
        },
        z,
    )
}

/// Evaluates the indicator `[first_i <= j < end_i]`, indexed by (query i, head, key j), at `z`.
fn key_mask(visible: &[(u32, u32)], shape: MaskShape, z: &[QM31]) -> Result<QM31, VerifyError> {
    let MaskShape {
        token_log,
        heads_log,
    } = shape;
    let queries = eq_vector(subpoint("a row's point", z, 0, token_log)?);
    let keys = eq_vector(subpoint(
        "a row's point",
        z,
        token_log + heads_log,
        token_log,
    )?);
    if visible.len() != queries.len() {
        return Err(VerifyError::Count {
            step: "rows of the mask",
            found: visible.len(),
            expected: queries.len(),
        });
    }
    let mut sum = ZERO;
    for (&(first, end), &e) in visible.iter().zip(&queries) {
        let Some(visible_keys) = keys.get(first as usize..end as usize) else {
            return dangling("a visible key", end as usize);
        };
        sum += e * visible_keys.iter().fold(ZERO, |sum, &k| sum + k);
    }
    Ok(sum)
}

/// Evaluates selection `i`, a sparse 0/1 matrix: the sum of `eq(t, rho[..token_log]) eq(k, kappa)`
/// over its entries `(t, k)`. Here `t` is a token row, `k` is the index that it selects, rho is
/// LogUp's point and kappa is the product sumcheck's.
pub(super) fn eval_selection(
    context: &SegmentContext<'_>,
    points: &Points,
    i: usize,
) -> Result<QM31, VerifyError> {
    let program = context.program;
    let public_values = context.stated;
    let Some(ProgramSelection {
        vars,
        entries,
        rows: row_block,
    }) = program.selections.get(i)
    else {
        return dangling("a selection", i);
    };
    let rows = eq_vector(points.rho_range(0, program.sizes.token_log)?);
    let y = points.kappa_to(*vars)?;
    let ids = || {
        public_values
            .ids
            .iter()
            .skip(row_block.first)
            .take(rows.len())
            .enumerate()
            .map(|(t, &id)| (t, id as usize))
    };
    let fixed = |entries: &[(u32, u32)]| {
        entries
            .iter()
            .map(|&(t, k)| (t as usize, k as usize))
            .collect::<Vec<_>>()
    };
    let entries = match entries {
        Entries::Fixed(entries) => fixed(entries),
        Entries::Ids => ids().collect(),
        Entries::Targets => (0..rows.len())
            .map(|row| {
                (
                    row,
                    row | (target(public_values, *row_block, row) as usize)
                        << program.sizes.token_log,
                )
            })
            .collect(),
        Entries::IdsAnd(entries) => ids().chain(fixed(entries)).collect(),
    };
    let mut sum = ZERO;
    for (t, k) in entries {
        let Some(&row) = rows.get(t) else {
            return dangling("a selected row", t);
        };
        sum += row * checked_eq("a selected entry", k, y)?;
    }
    Ok(sum)
}

/// Evaluates a lookup table's column at `z`. `functions` holds the claimed values of the segment's
/// registered functions, the table columns that are given by their entries.
pub(super) fn eval_table_column(
    column: &TableColumn,
    z: &[QM31],
    functions: &[QM31],
) -> Result<QM31, VerifyError> {
    let Some((&top_bit, lower_bits)) = z.split_last() else {
        return Err(VerifyError::Point {
            point: "a row's point",
            needed: 1,
            found: 0,
        });
    };
    let function = |i: usize| {
        functions
            .get(i)
            .copied()
            .map_or_else(|| dangling("a function", i), Ok)
    };
    // The indicator `[H = 0]` of the R1 table, which rounds `e` bits off an accumulator and clips
    // it to 16 bits. `H` is the part of the rounded value beyond 16 bits. The index stores
    // `H + 2^(14 - e)` above its `e` low bits, so H is 0 exactly if the top bit is 1 and the other
    // bits of that field are 0.
    let high_is_zero = |e: u8| {
        Ok::<_, VerifyError>(
            top_bit
                * subpoint(
                    "a row's point",
                    lower_bits,
                    e.into(),
                    lower_bits.len().saturating_sub(e.into()),
                )?
                .iter()
                .fold(ONE, |w, &b| w * (ONE - b)),
        )
    };
    Ok(match *column {
        TableColumn::Identity(offset) => identity_mle(z) + offset,
        TableColumn::R1Value(e) => {
            let low = identity_mle(subpoint("a row's point", z, 0, e.into())?);
            let high = identity_mle(subpoint(
                "a row's point",
                z,
                e.into(),
                z.len().saturating_sub(e.into()),
            )?);
            let Some(half) = 14u32.checked_sub(e.into()) else {
                return dangling("a shift", e.into());
            };
            low + (high - signed_ext(1 << half)) * signed_ext(1 << (16 + u32::from(e)))
        }
        TableColumn::R1Saturated(e) => ONE - high_is_zero(e)?,
        TableColumn::R1Clip(e) => {
            let max = signed_ext(i64::from(i16::MAX));
            let min = signed_ext(i64::from(i16::MIN));
            top_bit * max + (ONE - top_bit) * min - high_is_zero(e)? * max
        }
        TableColumn::LowBits => identity_mle(lower_bits),
        TableColumn::TopBit => top_bit,
        TableColumn::HalfFunction(i) => (ONE - top_bit) * function(i)?,
        TableColumn::Function(i) => function(i)?,
        TableColumn::Fields(offset, ref fields) => {
            let mut sum = ZERO + offset;
            for &(from, bits, scale) in fields {
                sum += identity_mle(subpoint("a row's point", z, from, bits)?) * scale;
            }
            sum
        }
    })
}

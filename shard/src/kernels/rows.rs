//! Provides helpers shared by all backends: expanding public columns into rows, and mapping the
//! index bits of claims.

use obelysk_model::wide;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, Coord, PublicColumn};
use obelysk_protocol::circuit::table::TableColumn;
use obelysk_protocol::field::{M31, P, signed};

/// Expands a parameter (a public constant for each channel) to `2^n` rows. The lowest `token_log`
/// bits of a row index select the token, and the next `log_size` bits select the value. It is
/// broadcast over the token bits and over all higher bits.
#[must_use]
pub(crate) fn param_column(circuit: &Circuit, id: u32, n: usize) -> Vec<M31> {
    let param = &circuit.params[id as usize];
    let mask = (1usize << param.log_size) - 1;
    (0..1usize << n)
        .map(|i| signed(i64::from(param.values[i >> circuit.token_log & mask])))
        .collect()
}

/// Expands a public column to `2^n` rows.
#[must_use]
pub fn public_column(circuit: &Circuit, id: u32, n: usize) -> Vec<M31> {
    let column = &circuit.public[id as usize];
    if let PublicColumn::Noise(noise) = column {
        // Generate the whole table of sampling noise at once, because one noise value costs as much
        // to generate as four.
        let table: Vec<M31> = noise
            .table(circuit.token_log)
            .into_iter()
            .map(|v| signed(v.into()))
            .collect();
        return (0..1usize << n)
            .map(|i| table[i & (table.len() - 1)])
            .collect();
    }
    (0..1usize << n)
        .map(|i| signed(column.value(i, circuit.token_log)))
        .collect()
}

/// Returns the `2^n` rows of a source (a factor in a constraint) that the circuit alone determines.
/// The result is empty for a witness column or a sum, which is an uncommitted column that the
/// prover computes.
#[must_use]
pub(crate) fn derived_rows(circuit: &Circuit, source: Source, n: usize) -> Vec<M31> {
    match source {
        Source::Param(id) => param_column(circuit, id, n),
        Source::Public(id) => public_column(circuit, id, n),
        Source::Mask => mask_column(circuit),
        Source::Col(_) | Source::Sum(_) => Vec::new(),
    }
}

/// Returns the `2^log_size` rows of a lookup table's column. The common kinds have their own loops,
/// because every layer expands its tables again.
pub(crate) fn table_column(column: &TableColumn, log_size: usize) -> Vec<M31> {
    let rows = 0..1usize << log_size;
    match column {
        TableColumn::Identity { .. }
        | TableColumn::Fields { .. }
        | TableColumn::LowBits
        | TableColumn::TopBit => {
            // These are affine in the bits of the row, so each bit adds a constant to a copy.
            let value = |row: usize| signed(column.value(row, log_size));
            let mut values: Vec<M31> = crate::unfilled::vec(rows.len());
            values[0] = value(0);
            for bit in 0..log_size {
                let step = (value(1 << bit) - value(0)).0;
                let (known, rest) = values.split_at_mut(1 << bit);
                wide!(for (out, known) in rest.iter_mut().zip(known) {
                    out.0 = (known.0 + step).min((known.0 + step).wrapping_sub(P));
                });
            }
            values
        }
        TableColumn::Function(values) | TableColumn::HalfFunction(values) => {
            let mut out: Vec<M31> = crate::zeroed::vec(rows.len());
            wide!(for (out, &v) in out.iter_mut().zip(values.iter()) {
                // A negative value gets 2p added, which is -2 in 32 bits.
                let positive = v.wrapping_add(v >> 31 << 1).cast_unsigned();
                out.0 = positive.min(positive.wrapping_sub(P));
            });
            out
        }
        TableColumn::Later(column) if log_size > 0 => {
            let mut values = table_column(column, log_size);
            values[0] = values[1];
            values
        }
        _ => rows.map(|i| signed(column.value(i, log_size))).collect(),
    }
}

/// Returns the attention mask, indexed by (query token, head, key token).
#[must_use]
pub(crate) fn mask_column(circuit: &Circuit) -> Vec<M31> {
    let token_log = circuit.token_log;
    let heads_log = circuit.block_heads_log;
    (0..1usize << (2 * token_log + heads_log))
        .map(|row| {
            let query = row & ((1 << token_log) - 1);
            let key = row >> (token_log + heads_log);
            let (first, end) = circuit.visible[query];
            signed(i64::from((first as usize..end as usize).contains(&key)))
        })
        .collect()
}

/// Splits index `i` into `(free, fixed)`. Bits at summed (`Coord::Kappa`) coordinates move to that
/// coordinate's position in `free`, and the other bits are packed in order into `fixed`.
#[must_use]
pub fn split_index_bits(i: usize, coords: &[Coord]) -> (usize, usize) {
    let mut free = 0;
    let mut fixed = 0;
    let mut fixed_bits = 0;
    for (k, c) in coords.iter().enumerate() {
        let bit = i >> k & 1;
        if let Coord::Kappa(position) = c {
            free |= bit << position;
        } else {
            fixed |= bit << fixed_bits;
            fixed_bits += 1;
        }
    }
    (free, fixed)
}

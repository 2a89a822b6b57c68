//! Estimates the least time that the proving algorithms can take on this machine.
//!
//! [`count`] derives from a circuit how many primitive operations each phase needs, and [`measure`]
//! finds the rate at which one core executes each primitive alone, on operands in its first-level
//! cache. Counts leave out additions and copies. They follow the algorithms in use, so a better
//! algorithm could need fewer.

use crate::ceilings::{Clock, best_rate, measure_memory_read, measure_products, sample_m31};
use crate::packed::blake2s::{Word, compress};
use crate::packed::{N_LANES, PackedM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_protocol::circuit::int16::IndexedScores;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::verifier::continued::histogram::HistogramOracle;
use obelysk_protocol::verifier::continued::{StateOracle, StateTree};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;
use obelysk_protocol::verifier::segment::registered_rows;
use std::hint::black_box;
use std::ops::AddAssign;

/// Amounts of the primitive operations: either counts, or rates per core-second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Operations {
    /// Multiplications in the base field, M31.
    pub base_products: f64,
    /// Multiplications in the extension field, QM31.
    pub extension_products: f64,
    /// Blake2s compressions.
    pub compressions: f64,
    /// Bytes read from memory.
    pub bytes: f64,
}

impl Operations {
    /// Returns the least core-seconds that these counts take at `rates`. Memory is read while the
    /// core computes, so only the slower of the two counts.
    #[must_use]
    pub fn seconds(&self, rates: &Self) -> f64 {
        let computing = self.base_products / rates.base_products
            + self.extension_products / rates.extension_products
            + self.compressions / rates.compressions;
        computing.max(self.bytes / rates.bytes)
    }
}

impl AddAssign for Operations {
    fn add_assign(&mut self, other: Self) {
        self.base_products += other.base_products;
        self.extension_products += other.extension_products;
        self.compressions += other.compressions;
        self.bytes += other.bytes;
    }
}

/// Extension products per LogUp fraction of a one-entry lookup, at 16 integer products each: 37 of
/// those build the tree, 76 are in the sumchecks of its inner layers, and 29 in that of its leaves.
const PRODUCTS_PER_FRACTION: f64 = (37.0 + 76.0 + 29.0) / 16.0;
/// Coordinates of an extension element, and so base products per product with a cell.
const DEGREE: f64 = 4.0;
/// Bytes of a committed cell.
const CELL_BYTES: f64 = 4.0;
/// Bytes that one Blake2s compression absorbs.
const BLOCK_BYTES: f64 = 64.0;
/// Bytes that a segment adds to a leaf of a joint tree.
const PART_BYTES: f64 = 32.0;
/// Symbols in a leaf of a folded word.
const FOLD_ARITY: f64 = 8.0;

/// Counts the operations of a segment's phases, in the order encoding, LogUp, matrix products,
/// final sumcheck, opening. Committed rows have `2^row_log` cells, the code has rate
/// `2^-blowup_log`, and a weight takes `bytes_per_weight` bytes.
#[must_use]
pub fn count(
    circuit: &Circuit,
    row_log: usize,
    blowup_log: usize,
    bytes_per_weight: usize,
) -> [Operations; 5] {
    let size = |log: usize| (1u64 << log) as f64;
    let rows = value_rows(circuit, row_log) as f64;
    let positions = size(row_log + blowup_log);
    let cells: f64 = circuit.columns.iter().map(|c| size(c.log_size)).sum();
    let fractions: f64 = circuit.leaves().iter().map(|l| size(l.log_size)).sum();
    let weight_rows = registered_rows(circuit, row_log).unwrap_or(0);
    let weight_bytes = (weight_rows * bytes_per_weight) as f64 * size(row_log);
    // An FFT has one layer per variable of the row, with one product per pair of symbols.
    let products_per_codeword = positions * row_log as f64 / 2.0;
    // A Merkle tree has one inner node per leaf, which takes one compression.
    let tree = |leaves: f64, leaf_bytes: f64| leaves * ((leaf_bytes / BLOCK_BYTES).ceil() + 1.0);
    let none = Operations::default();
    let encoding = Operations {
        base_products: rows * products_per_codeword,
        compressions: tree(positions, rows * CELL_BYTES),
        ..none
    };
    let lookups = Operations {
        extension_products: fractions * PRODUCTS_PER_FRACTION,
        ..none
    };
    let matrix_products = Operations {
        bytes: weight_bytes,
        ..none
    };
    // Every pair of entries is evaluated once and folded once. The first round has `cells / 2`
    // pairs in the base field, and the later rounds together as many in the extension.
    let final_sumcheck = Operations {
        base_products: cells * DEGREE,
        extension_products: cells,
        ..none
    };
    // The rows are combined into one, which is encoded, committed and folded.
    let opening = Operations {
        base_products: DEGREE * (cells + products_per_codeword),
        extension_products: positions,
        compressions: tree(positions / FOLD_ARITY, FOLD_ARITY * DEGREE * CELL_BYTES),
        bytes: weight_bytes + cells * CELL_BYTES,
    };
    [encoding, lookups, matrix_products, final_sumcheck, opening]
}

/// Like [`count`], for one of `segments` segments with joint trees. They share the inner nodes of
/// one tree and the folding of one word.
#[must_use]
pub fn count_joint(
    circuit: &Circuit,
    row_log: usize,
    blowup_log: usize,
    bytes_per_weight: usize,
    segments: usize,
) -> [Operations; 5] {
    let [_, lookups, matrix_products, final_sumcheck, opening] =
        count(circuit, row_log, blowup_log, bytes_per_weight);
    let share = 1.0 / segments as f64;
    let size = |log: usize| (1u64 << log) as f64;
    let positions = size(row_log + blowup_log);
    let cells: f64 = circuit.columns.iter().map(|c| size(c.log_size)).sum();
    let rows = value_rows(circuit, row_log);
    let part_compressions = if rows <= MAX_PACKED_ROWS {
        0.0
    } else {
        (rows as f64 * CELL_BYTES / BLOCK_BYTES).ceil()
    };
    // The zeros that pad the last row are not counted, because the encoder skips some of them.
    let encoding = Operations {
        base_products: cells * size(blowup_log) * row_log as f64 / 2.0,
        compressions: positions * (part_compressions + PART_BYTES / BLOCK_BYTES + share),
        ..Operations::default()
    };
    let opening = Operations {
        base_products: DEGREE * (cells + share * positions * row_log as f64 / 2.0),
        extension_products: share * opening.extension_products,
        compressions: share * opening.compressions,
        ..opening
    };
    [encoding, lookups, matrix_products, final_sumcheck, opening]
}

/// Counts what a link of a continued proof adds to a span: to its encoding, in proving the weights of
/// any indexed scores, and to its opening.
#[must_use]
pub fn count_link(
    states: &[StateOracle],
    scores: Option<&IndexedScores>,
    row_log: usize,
    blowup_log: usize,
) -> [Operations; 3] {
    let size = |log: usize| (1u64 << log) as f64;
    let positions = size(row_log + blowup_log);
    let mut encoding = Operations::default();
    let mut encode = |rows: f64, inner_nodes: f64| {
        encoding.base_products += rows * positions * row_log as f64 / 2.0;
        encoding.compressions +=
            positions * ((rows * CELL_BYTES + PART_BYTES) / BLOCK_BYTES + inner_nodes);
    };
    let mut opened_rows = 0.0;
    for state in states {
        let rows = state.shape().rows as f64;
        opened_rows += rows;
        // The parent's state was encoded by an earlier link.
        if state.tree == StateTree::Own {
            encode(rows, 0.0);
        }
    }
    let mut weights = Operations::default();
    if let Some(scores) = scores {
        let histogram = HistogramOracle::typical();
        let rows = histogram.shape(row_log).rows as f64;
        opened_rows += rows;
        encode(rows, 1.0);
        // A score is a fraction, with one product for its weight in the histogram, and one for the
        // weights in its tree.
        let fractions = scores.count() as f64 + size(histogram.index_log.into());
        weights.extension_products = fractions * (PRODUCTS_PER_FRACTION + 2.0);
    }
    let opening = Operations {
        base_products: DEGREE * opened_rows * size(row_log),
        bytes: CELL_BYTES * opened_rows * size(row_log),
        ..Operations::default()
    };
    [encoding, weights, opening]
}

/// Measures the peak rates of this thread's core, which takes under a second. `clock` must return
/// the process's CPU time.
#[must_use]
pub fn measure(clock: Clock<'_>) -> Operations {
    Operations {
        base_products: measure_base_products(clock),
        extension_products: measure_products(clock),
        compressions: measure_compressions(clock),
        bytes: measure_memory_read(clock),
    }
}

/// Packs of operands in a measurement. They are independent, so that latency does not matter, and
/// few enough for the first-level cache.
const PACKS: usize = 64;

fn measure_base_products(clock: Clock<'_>) -> f64 {
    const RUNS: usize = 1 << 17;
    let factors: Vec<PackedM31> = (1..=PACKS)
        .map(|i| PackedM31::broadcast(sample_m31(i)))
        .collect();
    let mut values = factors.clone();
    best_rate((RUNS * PACKS * N_LANES) as f64, clock, || {
        vectorised!(Registers::best(), U => {
            for _ in 0..RUNS {
                for (x, &y) in cast_packs_mut::<_, U>(&mut values).iter_mut().zip(cast_packs(&factors)) {
                    *x = *x * y;
                }
                black_box(&mut values);
            }
        });
    })
}

fn measure_compressions(clock: Clock<'_>) -> f64 {
    const RUNS: usize = 1 << 10;
    let block: [Word; 16] = std::array::from_fn(|i| [sample_m31(i).0; N_LANES]);
    let mut states = vec![[[0; N_LANES]; 8]; PACKS];
    best_rate((RUNS * PACKS * N_LANES) as f64, clock, || {
        vectorised!(Registers::best(), U => {
            for _ in 0..RUNS {
                for state in &mut states {
                    compress::<U>(state, black_box(&block), BLOCK_BYTES as u64, true);
                }
                black_box(&mut states);
            }
        });
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::circuit::segment::Column;

    #[test]
    fn encoding_is_counted_from_the_code_and_the_tree() {
        let column = Column {
            name: "x".into(),
            log_size: 15,
        };
        let circuit = Circuit {
            columns: vec![column],
            ..Circuit::default()
        };
        // 32 rows of 1,024 cells become codewords of 4,096 symbols. A leaf has 128 bytes.
        let [encoding, lookups, products, ..] = count(&circuit, 10, 2, 1);
        assert_eq!(encoding.base_products, 32.0 * 2048.0 * 10.0);
        assert_eq!(encoding.compressions, 4096.0 * 3.0);
        assert_eq!([lookups, products], [Operations::default(); 2]);
    }

    #[test]
    fn arithmetic_adds_up_and_overlaps_with_memory_reads() {
        let rates = Operations {
            base_products: 8.0,
            extension_products: 2.0,
            compressions: 1.0,
            bytes: 4.0,
        };
        assert_eq!(rates.seconds(&rates), 3.0);
        let reading_more = Operations {
            bytes: 20.0,
            ..rates
        };
        assert_eq!(reading_more.seconds(&rates), 5.0);
    }
}

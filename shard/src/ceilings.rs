//! Measures the throughput of one CPU core on each of the prover's own kernels, with all data in
//! cache. These rates show what a whole proof loses to memory; they are no lower bound on its time,
//! for which see [`crate::peak`].

use crate::kernels::proof::ProofKernels;
use crate::kernels::simd::int8::{self, Path};
use crate::kernels::simd::{Fractions, Simd};
use crate::kernels::{CodeShape, CommitKernels};
use crate::packed::{PackedM31, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{M31, ONE, QM31};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::points::weight_rows;
use std::hint::black_box;
use std::time::Duration;

/// Peak rates of one core, in items per second (bytes per second for `stream`).
#[derive(Clone, Copy, Debug)]
pub struct Ceilings {
    /// LogUp tree fractions built and proved.
    pub logup: f64,
    /// Output cells of the circle FFT at code rate 1/4.
    pub fft: f64,
    /// Cells hashed into a Blake2s Merkle tree with 16 columns.
    pub merkle: f64,
    /// QM31 multiplications.
    pub products: f64,
    /// Bytes read sequentially from memory.
    pub stream: f64,
}

/// Amount of work in one proving phase, as a count of items for each kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    /// LogUp fractions.
    pub logup: f64,
    /// FFT output cells.
    pub fft: f64,
    /// Merkle cells.
    pub merkle: f64,
    /// QM31 multiplications.
    pub products: f64,
}

impl Work {
    /// Estimates the time for this work at the rates in `ceilings`, in core-seconds.
    #[must_use]
    pub fn seconds(&self, ceilings: &Ceilings) -> f64 {
        self.logup / ceilings.logup
            + self.fft / ceilings.fft
            + self.merkle / ceilings.merkle
            + self.products / ceilings.products
    }
}

/// Counts the work of each proving phase of a segment from its circuit, as `(phase name, work)`
/// pairs. Committed rows have `2^row_log` cells.
///
/// Multiplication counts are estimates: 14 per committed cell and 6 per lookup in
/// the sumchecks, half a multiplication per cell to combine rows, and three per position of the
/// combined codeword.
#[must_use]
pub fn work(circuit: &Circuit, row_log: usize, blowup_log: usize) -> Vec<(&'static str, Work)> {
    let cells = (value_rows(circuit, row_log) << row_log) as f64;
    let blowup = (1u64 << blowup_log) as f64;
    let fractions: f64 = circuit
        .leaves()
        .iter()
        .map(|l| (1u64 << l.log_size) as f64)
        .sum();
    let lookups: f64 = circuit
        .lookups
        .iter()
        .map(|l| (1u64 << l.log_size) as f64)
        .sum();
    let weights = if circuit.matrices.is_empty() {
        0.0
    } else {
        (weight_rows(circuit, row_log) << row_log) as f64
    };
    let codeword_length = (1u64 << (row_log + blowup_log)) as f64;
    // Four cells per extension element, plus an allowance for the shorter folded codewords.
    let folded_cells = 4.0 * codeword_length * 1.15;
    vec![
        (
            "encode",
            Work {
                fft: cells * blowup,
                merkle: cells * blowup,
                ..Work::default()
            },
        ),
        (
            "logup",
            Work {
                logup: fractions,
                ..Work::default()
            },
        ),
        (
            "products",
            Work {
                products: weights,
                ..Work::default()
            },
        ),
        (
            "final",
            Work {
                products: cells * 14.0 + lookups * 6.0,
                ..Work::default()
            },
        ),
        (
            "open",
            Work {
                fft: folded_cells,
                merkle: folded_cells,
                products: (cells + weights) * 0.5 + codeword_length * 3.0,
                ..Work::default()
            },
        ),
    ]
}

/// Number of repetitions of each measurement; the fastest is reported.
const REPETITIONS: usize = 5;

/// A clock that returns CPU time, so that other load on the machine does not lower the measured
/// ceilings.
pub(crate) type Clock<'a> = &'a dyn Fn() -> Duration;

/// Returns the throughput of `f` in items per second, as the best of [`REPETITIONS`] runs.
pub(crate) fn best_rate(items: f64, clock: Clock<'_>, mut f: impl FnMut()) -> f64 {
    let mut best = f64::INFINITY;
    for _ in 0..REPETITIONS {
        let start = clock();
        f();
        best = best.min(clock().saturating_sub(start).as_secs_f64());
    }
    items / best
}

/// Returns an arbitrary field element, by multiplicative hashing of `i`.
pub(crate) fn sample_m31(i: usize) -> M31 {
    M31::from_u32_unchecked((i as u32).wrapping_mul(2_654_435_761) >> 2)
}

fn sample_qm31(i: usize) -> QM31 {
    QM31::from_m31_array([
        sample_m31(i),
        sample_m31(i + 7),
        sample_m31(3 * i + 1),
        sample_m31(i ^ 5),
    ])
}

/// Measures all ceilings on this thread, which takes about two seconds. `clock` must return the
/// process's CPU time.
#[must_use]
pub fn measure(clock: Clock<'_>) -> Ceilings {
    Ceilings {
        logup: measure_logup(clock),
        fft: measure_fft(clock),
        merkle: measure_merkle(clock),
        products: measure_products(clock),
        stream: measure_memory_read(clock),
    }
}

/// Number of kernel runs in one measurement, so that it is long compared with the clock's
/// resolution.
const RUNS: usize = 8;

/// log2 of the number of fractions in the LogUp measurement: small enough to fit in cache, and
/// large enough that the shortest layers are negligible.
const LOGUP_LOG: usize = 16;

fn measure_logup(clock: Clock<'_>) -> f64 {
    let log = LOGUP_LOG;
    let simd = Simd::default();
    // A pack has `2^4` SIMD lanes.
    let pack =
        |i: usize| PackedQM31::from_array(std::array::from_fn(|l| sample_qm31(1 + 16 * i + l)));
    let denominators: Vec<PackedQM31> = (0..1usize << (log - 4)).map(pack).collect();
    let numerators = vec![PackedQM31::broadcast(ONE); denominators.len()];
    let challenges: Vec<QM31> = (0..log).map(sample_qm31).collect();
    best_rate((RUNS << log) as f64, clock, || {
        for _ in 0..RUNS {
            let mut layers = vec![Fractions::from_packs(&numerators, &denominators)];
            for _ in 1..log {
                layers.extend(layers.last().map(|layer| simd.next_layer(layer)));
            }
            for (vars, layer) in layers.into_iter().rev().enumerate().skip(1) {
                // A prover knows the first round's values from the layer above. Any take the same time.
                let first_values = [challenges[1], challenges[2]];
                let mut layer =
                    simd.gkr_start_from(layer, &challenges[..vars], challenges[0], first_values);
                black_box(simd.gkr_round(&mut layer, None));
                for &r in &challenges[1..vars] {
                    black_box(simd.gkr_round(&mut layer, Some(r)));
                }
                black_box(simd.gkr_end(layer, challenges[0]));
            }
        }
    })
}

/// Number of columns in the FFT and Merkle measurements. `CODE` is their code shape.
const COLUMNS: usize = 16;
const CODE: CodeShape = CodeShape {
    h: 13,
    blowup_log: 2,
};

fn sample_columns() -> Vec<M31> {
    (0..COLUMNS << CODE.h).map(sample_m31).collect()
}

fn measure_fft(clock: Clock<'_>) -> f64 {
    let simd = Simd::default();
    let rows = simd.base(sample_columns());
    best_rate(((RUNS * COLUMNS) << CODE.log_n()) as f64, clock, || {
        for _ in 0..RUNS {
            black_box(simd.encode_base(&rows, CODE));
        }
    })
}

fn measure_merkle(clock: Clock<'_>) -> f64 {
    let simd = Simd::default();
    let codewords = simd.encode_base(&simd.base(sample_columns()), CODE);
    best_rate(((RUNS * COLUMNS) << CODE.log_n()) as f64, clock, || {
        for _ in 0..RUNS {
            black_box(simd.words_tree::<Blake2s>(&codewords, CODE));
        }
    })
}

pub(crate) fn measure_products(clock: Clock<'_>) -> f64 {
    let pack = |i: usize| PackedQM31::from_array(std::array::from_fn(|l| sample_qm31(i * 16 + l)));
    let packs = 1usize << 5;
    let a: Vec<PackedQM31> = (0..packs).map(pack).collect();
    let mut b: Vec<PackedQM31> = (0..packs).map(|i| pack(i + 3)).collect();
    let runs = RUNS << 13;
    best_rate((runs * packs * 16) as f64, clock, || {
        vectorised!(Registers::best(), U => {
            for _ in 0..runs {
                for (x, &y) in cast_packs_mut::<_, U>(&mut b).iter_mut().zip(cast_packs(&a)) {
                    *x *= y;
                }
                black_box(&mut b);
            }
        });
    })
}

pub(crate) fn measure_memory_read(clock: Clock<'_>) -> f64 {
    // This is 256 MiB, in packs of 64 bytes.
    let data: Vec<PackedM31> = vec![PackedM31::broadcast(sample_m31(9)); 1 << 22];
    let bytes = (data.len() * 64) as f64;
    best_rate(bytes, clock, || {
        let sum = vectorised!(Registers::best(), U => {
            let mut sum = PackedM31::<U>::broadcast(M31::from_u32_unchecked(0));
            for &v in cast_packs(&data) {
                sum += v;
            }
            sum.to_array()
        });
        black_box(sum);
    })
}

/// Throughput of folding int8 weights with one instruction set, in weights per second.
#[derive(Clone, Copy, Debug)]
pub struct FoldRate {
    /// Name of the instruction set.
    pub path: &'static str,
    /// Rate of combining rows with extension field coefficients.
    pub combine: f64,
    /// Rate of inner products of slots (equal parts of a row) with an extension field vector.
    pub partials: f64,
}

/// Throughput of folding int8 weights, and the memory read throughput that bounds it.
#[derive(Clone, Debug)]
pub struct FoldRates {
    /// Throughput of simply reading the same weights, in bytes per second. A weight is one byte.
    pub stream: f64,
    /// Rates for every instruction set that this CPU supports, fastest first.
    pub paths: Vec<FoldRate>,
}

/// log2 of the row length and of the slot length in the fold measurement.
const FOLD_LOGS: (usize, usize) = (16, 14);

/// Measures int8 fold and memory read throughput on the current thread pool, over `bytes` of memory
/// (rounded up to whole rows of 2^16). `bytes` should exceed the cache size. Rates are per second
/// of `clock`.
#[must_use]
pub fn fold_rates(bytes: usize, clock: Clock<'_>) -> FoldRates {
    let (row_log, slot_log) = FOLD_LOGS;
    let rows = bytes.div_ceil(1 << row_log);
    let weights: Vec<i8> = (0..rows << row_log)
        .into_par_iter()
        .map(|i| sample_m31(i).0 as i8)
        .collect();
    let items = weights.len() as f64;
    let coefficients: Vec<QM31> = (0..rows).map(sample_qm31).collect();
    let point: Vec<QM31> = (0..slot_log).map(sample_qm31).collect();
    let stream = read_rate(&weights, clock);
    let measure_path = |path: Path| FoldRate {
        path: path.name(),
        combine: best_rate(items, clock, || {
            black_box(int8::combine(path, &weights, 1 << row_log, &coefficients));
        }),
        partials: best_rate(items, clock, || {
            black_box(int8::partials(path, &weights, &point));
        }),
    };
    FoldRates {
        stream,
        paths: Path::all().into_iter().map(measure_path).collect(),
    }
}

/// Measures the throughput of reading `bytes` of memory on the current thread pool, in bytes per
/// second of `clock`.
#[must_use]
pub fn stream_rate(bytes: usize, clock: Clock<'_>) -> f64 {
    let weights: Vec<i8> = (0..bytes).into_par_iter().map(|i| i as i8).collect();
    read_rate(&weights, clock)
}

fn read_rate(weights: &[i8], clock: Clock<'_>) -> f64 {
    best_rate(weights.len() as f64, clock, || {
        let chunks = bytemuck::cast_slice::<i8, u8>(weights).par_chunks(1 << 16);
        let sum = |chunk: &[u8]| chunk.iter().fold(0u8, |a, &b| a ^ b);
        black_box(chunks.map(sum).reduce(|| 0, |a, b| a ^ b));
    })
}

//! Measures a device's peak throughput with kernels that each perform a single kind of operation.
//! Their results are checked against the CPU, because the throughput of an incorrect kernel is
//! meaningless.

use super::CudaBackend;
use super::launch::{Buffer, EXT_BYTES, THREADS_PER_BLOCK, WARP_SIZE, or_abort};
use crate::ceilings::Ceilings;
use crate::device::{Arg, Device, DeviceError, DeviceInfo, abort_step, attempt};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite as _};
use std::time::{Duration, Instant};

/// Number of warm-up runs before the measured runs.
const WARM_UP_RUNS: u64 = 2;
/// Number of threads whose results are checked: one warp, because its lanes multiply matrices
/// together.
const CHECKED_THREADS: usize = WARP_SIZE as usize;
/// Number of 32-bit words in a digest.
const DIGEST_WORDS: usize = 8;

/// The smallest workload, on which an emulated GPU is measured.
const MIN_SIZE: BenchmarkSize = BenchmarkSize {
    bytes: 4096,
    blocks: 1,
    rounds: 1,
    runs: 1,
};
/// The blocks and rounds of the hash benchmarks that tell a GPU from an emulator. A GPU runs these
/// blocks side by side, so it needs a few milliseconds for the last one. The fastest emulator needs
/// about a second.
const PROBES: [(u32, u32); 8] = [
    (1, 1),
    (1, 4),
    (1, 16),
    (1, 64),
    (1, 256),
    (4, 256),
    (16, 256),
    (64, 256),
];
/// A device is taken for an emulator if a probe takes longer than this by the host's clock, in each
/// of [`PROBE_ATTEMPTS`] attempts. A busy host may delay some of them.
const MAX_PROBE_TIME: Duration = Duration::from_millis(30);
const PROBE_ATTEMPTS: usize = 3;

/// Workload size of the microbenchmarks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BenchmarkSize {
    /// Number of bytes in the copy benchmark.
    pub bytes: usize,
    /// Number of thread blocks in the other benchmarks.
    pub blocks: u32,
    /// Number of loop iterations per thread.
    pub rounds: u32,
    /// Number of measured runs; the median is reported.
    pub runs: u64,
}

impl BenchmarkSize {
    /// Returns a size that takes a few milliseconds per run on any GPU and copies more bytes than
    /// fit in its caches.
    #[must_use]
    pub fn for_device(facts: &DeviceInfo) -> Self {
        Self {
            bytes: (facts.budget / 4).min(1 << 30),
            blocks: 4096,
            rounds: 1024,
            runs: 9,
        }
    }
}

/// A benchmark kernel in which each thread reads `words` 32-bit words and writes the same number.
struct Benchmark {
    kernel: &'static str,
    words: usize,
    /// Number of operations per thread and round.
    operations_per_round: f64,
    /// CPU reference implementation, applied to the inputs of one warp.
    reference: fn(&[u32], u32) -> Vec<u32>,
}

const MULTIPLY: Benchmark = Benchmark {
    kernel: "multiply_rate",
    words: 1,
    operations_per_round: 8.0,
    reference: multiply_reference,
};
const DOT: Benchmark = Benchmark {
    kernel: "dot_rate",
    words: 1,
    operations_per_round: 32.0,
    reference: dot_reference,
};
/// Each warp computes four products of a 16 x 32 by a 32 x 8 byte matrix per round.
const TENSOR: Benchmark = Benchmark {
    kernel: "tensor_rate",
    words: 1,
    operations_per_round: 512.0,
    reference: tensor_reference,
};
const HASH: Benchmark = Benchmark {
    kernel: "hash_rate",
    words: DIGEST_WORDS,
    operations_per_round: 1.0,
    reference: hash_reference,
};

impl<D: Device> CudaBackend<D> {
    /// Measures all peak rates with the device's own clock. Inputs are random, derived from `seed`,
    /// and different in each run.
    ///
    /// # Errors
    /// [`DeviceError::Differs`] if a result differs from the CPU's, or any device error that aborts
    /// the measurement.
    pub fn ceilings(&self, size: BenchmarkSize, seed: u64) -> Result<Ceilings, DeviceError> {
        let has_tensor_cores = self.device.facts().has_tensor_cores();
        attempt(|| Ceilings {
            copy_bytes: self.copy_rate(size, seed),
            dot_products: self.measure_rate(&DOT, size, seed),
            tensor_products: has_tensor_cores.then(|| self.measure_rate(&TENSOR, size, seed)),
            multiplications: self.measure_rate(&MULTIPLY, size, seed),
            hashes: self.measure_rate(&HASH, size, seed),
        })
    }

    /// Measures the peak rates of every GPU, and returns `Ceilings::layer_seconds` for them all.
    /// They split work evenly, so the slowest counts. It takes under a second for each.
    ///
    /// # Errors
    /// As [`Self::ceilings`].
    pub fn estimate_layer_seconds(&self) -> Result<f64, DeviceError> {
        let mut slowest = 0f64;
        for gpu in self.gpus() {
            let size = if attempt(|| gpu.is_emulated())? {
                MIN_SIZE
            } else {
                BenchmarkSize {
                    runs: 3,
                    ..BenchmarkSize::for_device(&gpu.device.facts())
                }
            };
            slowest = slowest.max(gpu.ceilings(size, 0)?.layer_seconds(self.gpus().len()));
        }
        self.release_pooled_memory();
        Ok(slowest)
    }

    /// Returns whether the device is so slow that the full workload would take hours.
    fn is_emulated(&self) -> bool {
        let is_slow = |(blocks, rounds)| {
            let size = BenchmarkSize {
                blocks,
                rounds,
                ..MIN_SIZE
            };
            let started = Instant::now();
            self.measure_rate(&HASH, size, 0);
            started.elapsed() > MAX_PROBE_TIME
        };
        let is_always_slow = |probe| (0..PROBE_ATTEMPTS).all(|_| is_slow(probe));
        PROBES.into_iter().any(is_always_slow)
    }

    fn copy_rate(&self, size: BenchmarkSize, seed: u64) -> f64 {
        let elements = (size.bytes / EXT_BYTES).max(CHECKED_THREADS);
        let input = self.buffer(EXT_BYTES * elements);
        let output = self.buffer(EXT_BYTES * elements);
        let n = elements as u64;
        let seconds = self.median_seconds(size, seed, &input, |_| {
            self.launch_over("copy_rate", n, &[input.arg(), Arg::U64(n), output.arg()])
        });
        let last_offset = 4 * (elements - CHECKED_THREADS);
        for offset in [0, last_offset] {
            self.check_result(
                "a copy",
                output.read_words(offset, CHECKED_THREADS),
                input.read_words(offset, CHECKED_THREADS),
            );
        }
        // Each byte is both read and written.
        2.0 * (EXT_BYTES * elements) as f64 / seconds
    }

    fn measure_rate(&self, benchmark: &Benchmark, size: BenchmarkSize, seed: u64) -> f64 {
        let threads = size.blocks as usize * THREADS_PER_BLOCK as usize;
        let input = self.buffer(4 * benchmark.words * threads);
        let output = self.buffer(4 * benchmark.words * threads);
        let args = [input.arg(), Arg::U32(size.rounds), output.arg()];
        let run = |_| {
            self.launch_grid(
                benchmark.kernel,
                u64::from(size.blocks),
                THREADS_PER_BLOCK,
                0,
                &args,
            )
        };
        let seconds = self.median_seconds(size, seed, &input, run);
        let inputs = input.read_words(0, benchmark.words * CHECKED_THREADS);
        self.check_result(
            "a rate",
            output.read_words(0, benchmark.words * CHECKED_THREADS),
            (benchmark.reference)(&inputs, size.rounds),
        );
        benchmark.operations_per_round * f64::from(size.rounds) * threads as f64 / seconds
    }

    /// Returns the median duration of `run` in seconds, with fresh random input each time.
    fn median_seconds(
        &self,
        size: BenchmarkSize,
        seed: u64,
        input: &Buffer<D>,
        run: impl Fn(u64),
    ) -> f64 {
        let words = input.len() / 4;
        let time_run = |number: u64| {
            let seed = seed.wrapping_add(number);
            self.launch_over(
                "random_words",
                words as u64,
                &[Arg::U64(seed), Arg::U64(words as u64), input.arg()],
            );
            let start = or_abort(self.device.mark());
            run(number);
            let end = or_abort(self.device.mark());
            or_abort(self.device.seconds(&start, &end))
        };
        let durations: Vec<f64> = (0..WARM_UP_RUNS + size.runs.max(1)).map(time_run).collect();
        let last_seed = seed.wrapping_add(WARM_UP_RUNS + size.runs.max(1) - 1);
        self.check_result(
            "random numbers",
            input.read_words(0, CHECKED_THREADS),
            random_words(last_seed).take(CHECKED_THREADS).collect(),
        );
        let mut measured = durations[WARM_UP_RUNS as usize..].to_vec();
        measured.sort_by(f64::total_cmp);
        measured[measured.len() / 2]
    }

    fn check_result(&self, what: &'static str, actual: Vec<u32>, expected: Vec<u32>) {
        if actual != expected {
            abort_step(DeviceError::Differs {
                name: self.device.facts().name,
                what,
            });
        }
    }
}

/// Generates the low 32 bits of each SplitMix64 output.
fn random_words(seed: u64) -> impl Iterator<Item = u32> {
    (1u64..).map(move |i| {
        let z = seed.wrapping_add(i.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) as u32
    })
}

/// CPU reference for the multiplication benchmark: the XOR of eight multiply-add chains per thread.
fn multiply_reference(inputs: &[u32], rounds: u32) -> Vec<u32> {
    let chain = |factor: u32, k: u32| {
        let step = |v: u64, _| (v & 0xffff_ffff) * u64::from(factor) + (v >> 32);
        (0..rounds).fold(u64::from(factor.wrapping_add(k)), step) as u32
    };
    inputs
        .iter()
        .map(|&v| (0..8).fold(0, |mixed, k| mixed ^ chain(v, k)))
        .collect()
}

/// Returns the dot product of two vectors of four signed bytes.
fn dot(x: u32, y: u32) -> u32 {
    let products = x
        .to_le_bytes()
        .into_iter()
        .zip(y.to_le_bytes())
        .map(|(x, y)| i32::from(x as i8) * i32::from(y as i8));
    products.sum::<i32>() as u32
}

/// CPU reference for the dot product benchmark: the XOR of eight chains of byte dot products per
/// thread.
fn dot_reference(inputs: &[u32], rounds: u32) -> Vec<u32> {
    let chain = |factor: u32, k: u32| {
        (0..rounds).fold(factor.wrapping_add(k), |v, _| {
            v.wrapping_add(dot(v, factor))
        })
    };
    inputs
        .iter()
        .map(|&v| (0..8).fold(0, |mixed, k| mixed ^ chain(v, k)))
        .collect()
}

/// CPU reference for the tensor core benchmark. Assembles the full matrices entry by entry from the
/// lanes' fragments, using the PTX manual's formulas for `mma.m16n8k32`.
fn tensor_reference(inputs: &[u32], rounds: u32) -> Vec<u32> {
    let entry = |word: u32, i: usize| i32::from(word.to_le_bytes()[i % 4] as i8);
    let mut left = [[0i32; 32]; 16];
    for (lane, &v) in inputs.iter().enumerate() {
        let group = lane / 4;
        let member = lane % 4;
        for i in 0..16 {
            let row = if i < 4 || (8..12).contains(&i) {
                group
            } else {
                group + 8
            };
            let column = member * 4 + i % 4 + if i < 8 { 0 } else { 16 };
            left[row][column] = entry(v.wrapping_add(i as u32 / 4), i);
        }
    }
    let mut mixed = vec![0u32; inputs.len()];
    for k in 0..4 {
        let mut right = [[0i32; 8]; 32];
        for (lane, &v) in inputs.iter().enumerate() {
            for i in 0..8 {
                let word = v.wrapping_add(if i < 4 { 4 + k } else { 8 + k });
                right[lane % 4 * 4 + i % 4 + if i < 4 { 0 } else { 16 }][lane / 4] = entry(word, i);
            }
        }
        for (lane, mixed) in mixed.iter_mut().enumerate() {
            for i in 0..4 {
                let row = lane / 4 + if i < 2 { 0 } else { 8 };
                let column = lane % 4 * 2 + i % 2;
                let product: i32 = (0..32).map(|s| left[row][s] * right[s][column]).sum();
                *mixed =
                    mixed.rotate_right(1) ^ k.wrapping_add(rounds.wrapping_mul(product as u32));
            }
        }
    }
    mixed
}

fn hash_reference(inputs: &[u32], rounds: u32) -> Vec<u32> {
    let chain = |words: &[u32; DIGEST_WORDS]| {
        let mut start: Digest = [0; 32];
        for (bytes, word) in start.as_chunks_mut::<4>().0.iter_mut().zip(words) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        let end = (0..rounds).fold(start, |d, _| Blake2s::node(&d, &d));
        end.as_chunks::<4>()
            .0
            .iter()
            .map(|b| u32::from_le_bytes(*b))
            .collect::<Vec<_>>()
    };
    inputs
        .as_chunks::<DIGEST_WORDS>()
        .0
        .iter()
        .flat_map(chain)
        .collect()
}

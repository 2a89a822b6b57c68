//! A roofline model that gives a lower bound on GPU proving time. The work of each phase is counted
//! from the circuit and divided by peak rates (ceilings) measured on the same GPU in the same run
//! ([`CudaBackend::ceilings`](crate::CudaBackend::ceilings)).

use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::points::weight_rows;
use serde::Serialize;

/// Cost of a product of two extension field elements, in 32-bit multiplications with 64-bit
/// accumulation. With a prepared factor it compiles to 16 of those and to 24 simpler instructions,
/// which run twice as fast.
const MULS_PER_EXT_PRODUCT: f64 = 28.0;
/// The same for a product of an extension field element and a base field element: 4 multiplications
/// and 8 simpler instructions.
const MULS_PER_BASE_PRODUCT: f64 = 8.0;
/// Byte products per weight and opened position: one for each byte of a base field element.
const PRODUCTS_PER_SYMBOL_TERM: f64 = 4.0;
/// Extension field products per fraction of a LogUp tree: 3 to add fractions, 8 in the rounds of
/// the layer's sumcheck, and 4 for binding.
const PRODUCTS_PER_FRACTION: f64 = 15.0;
/// Byte products per folded weight: one for each digit of an extension field element.
const PRODUCTS_PER_WEIGHT: f64 = 16.0;
/// Number of symbols per hash block.
const SYMBOLS_PER_BLOCK: f64 = 16.0;
/// Total length of an opening's successively halved codewords, relative to the length of the first.
const FOLDED_LENGTH_FACTOR: f64 = 2.0;

/// The memory traffic that takes as long as the kernels for a layer of Llama 3 70B with 1,024 tokens,
/// apart from its matrix products. It is fitted to the cost model's H100 and RTX 4090.
const LAYER_BYTES: f64 = 1.6e11;
/// The byte products in that layer's forward passes and folds.
const LAYER_BYTE_PRODUCTS: f64 = 6e12;
/// The time for which that layer waits for the host, which a faster GPU does not shorten.
const LAYER_HOST_SECONDS: f64 = 0.003;

/// Peak rates of a GPU, per second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Ceilings {
    /// Bytes copied within device memory, counting both reads and writes.
    pub copy_bytes: f64,
    /// Signed byte products, computed four at a time by dot-product instructions.
    pub dot_products: f64,
    /// Signed byte products on tensor cores; `None` on older GPUs.
    pub tensor_products: Option<f64>,
    /// 32-bit multiplications with 64-bit accumulation.
    pub multiplications: f64,
    /// Blake2s blocks hashed.
    pub hashes: f64,
}

impl Ceilings {
    /// Estimates the time in which this many such GPUs together commit to and prove a layer of
    /// Llama 3 70B for 1,024 tokens. The scheduler compares nodes by it.
    #[must_use]
    pub(crate) fn layer_seconds(&self, gpus: usize) -> f64 {
        let products = self.tensor_products.unwrap_or(self.dot_products);
        let kernel_seconds = LAYER_BYTES / self.copy_bytes + LAYER_BYTE_PRODUCTS / products;
        kernel_seconds / gpus as f64 + LAYER_HOST_SECONDS
    }
}

/// An amount of work, in the units that [`Ceilings`] measures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Work {
    /// Bytes that have to be read or written.
    pub bytes: f64,
    /// Products of signed bytes.
    pub byte_products: f64,
    /// 32-bit multiplications.
    pub multiplications: f64,
    /// Blake2s blocks to hash.
    pub hashes: f64,
}

impl Work {
    /// Returns the minimum time in seconds and the name of the limiting resource. Hardware units
    /// run concurrently, so the slowest determines the time.
    #[must_use]
    pub fn min_seconds(&self, ceilings: &Ceilings) -> (f64, &'static str) {
        let times = [
            (self.bytes / ceilings.copy_bytes, "copy"),
            (
                self.byte_products / ceilings.tensor_products.unwrap_or(ceilings.dot_products),
                "int8",
            ),
            (self.multiplications / ceilings.multiplications, "multiply"),
            (self.hashes / ceilings.hashes, "hash"),
        ];
        times.into_iter().fold(times[0], |slowest, candidate| {
            if candidate.0 > slowest.0 {
                candidate
            } else {
                slowest
            }
        })
    }

    /// Returns the sum of two amounts of work.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            byte_products: self.byte_products + other.byte_products,
            multiplications: self.multiplications + other.multiplications,
            hashes: self.hashes + other.hashes,
        }
    }
}

/// Returns a segment's work per phase, for rows of length `2^row_log` and code rate
/// `2^-blowup_log`. The final sumcheck's products follow the cost model in
/// `obelysk_shard::ceilings`; all other work is counted from the circuit.
#[must_use]
pub fn work(circuit: &Circuit, row_log: usize, blowup_log: usize) -> [(&'static str, Work); 5] {
    // Cells are the committed values, including padding. A base field element takes 4 bytes and an
    // extension field element 16.
    let cells = (value_rows(circuit, row_log) << row_log) as f64;
    let weights = if circuit.matrices.is_empty() {
        0.0
    } else {
        (weight_rows(circuit, row_log) << row_log) as f64
    };
    let codeword_len = (1u64 << (row_log + blowup_log)) as f64;
    let encoded_symbols = cells * (1u64 << blowup_log) as f64;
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
    let fft_layers = row_log as f64;
    let encode = Work {
        bytes: 4.0 * (cells + 2.0 * encoded_symbols),
        multiplications: encoded_symbols * fft_layers / 2.0,
        hashes: encoded_symbols / SYMBOLS_PER_BLOCK + codeword_len,
        ..Work::default()
    };
    let logup = Work {
        bytes: 40.0 * fractions,
        multiplications: fractions * PRODUCTS_PER_FRACTION * MULS_PER_EXT_PRODUCT,
        ..Work::default()
    };
    let products = Work {
        bytes: weights,
        byte_products: PRODUCTS_PER_WEIGHT * weights,
        ..Work::default()
    };
    // The cost model counts 14 extension field products per cell and 6 per lookup.
    let final_sumcheck = Work {
        bytes: 4.0 * cells,
        multiplications: (cells * 14.0 + lookups * 6.0) * MULS_PER_EXT_PRODUCT,
        ..Work::default()
    };
    let open = Work {
        bytes: 4.0 * cells + weights + 16.0 * FOLDED_LENGTH_FACTOR * codeword_len,
        byte_products: PRODUCTS_PER_WEIGHT * weights,
        multiplications: MULS_PER_BASE_PRODUCT * (cells + codeword_len * fft_layers / 2.0)
            + MULS_PER_EXT_PRODUCT * 2.0 * codeword_len,
        hashes: FOLDED_LENGTH_FACTOR * codeword_len * 4.0 / SYMBOLS_PER_BLOCK,
    };
    [
        ("encode", encode),
        ("logup", logup),
        ("products", products),
        ("final", final_sumcheck),
        ("open", open),
    ]
}

/// Returns the further work of a segment's opening if its weights' codewords are not stored. Each
/// of the `digits` bytes of every weight is read once and contributes to a symbol for each of the
/// `queries` opened positions.
#[must_use]
pub fn recomputed_symbols(circuit: &Circuit, digits: usize, queries: usize) -> Work {
    let weights: usize = circuit
        .matrices
        .iter()
        .map(|matrix| matrix.inputs * matrix.outputs)
        .sum();
    let bytes = (weights * digits) as f64;
    Work {
        bytes,
        byte_products: bytes * queries as f64 * PRODUCTS_PER_SYMBOL_TERM,
        ..Work::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_rates_rank_gpus_by_memory_and_by_int8_products() {
        let seconds = |name, gpus| {
            let spec = crate::estimate::GpuSpec::named(name).unwrap();
            let cycles = f64::from(spec.multiprocessors) * spec.clock_ghz * 1e9;
            let rates = Ceilings {
                copy_bytes: f64::from(spec.memory_gb_s) * 1e9,
                dot_products: 1.0,
                tensor_products: Some(f64::from(spec.tensor_products) * cycles),
                multiplications: 1.0,
                hashes: 1.0,
            };
            rates.layer_seconds(gpus)
        };
        assert!((2.0..3.5).contains(&(seconds("rtx-4090", 1) / seconds("h100", 1))));
        assert!(seconds("b200", 1) < seconds("h100", 1) && seconds("h100", 1) < seconds("b300", 1));
        assert!((1.5..2.0).contains(&(seconds("h100", 1) / seconds("h100", 2))));
    }

    #[test]
    fn slowest_resource_determines_the_time() {
        let ceilings = Ceilings {
            copy_bytes: 10.0,
            dot_products: 4.0,
            tensor_products: None,
            multiplications: 2.0,
            hashes: 1.0,
        };
        let work = Work {
            bytes: 20.0,
            byte_products: 4.0,
            multiplications: 6.0,
            hashes: 1.0,
        };
        assert_eq!(work.min_seconds(&ceilings), (3.0, "multiply"));
        assert_eq!(
            work.plus(&Work {
                bytes: 20.0,
                ..Work::default()
            })
            .min_seconds(&ceilings),
            (4.0, "copy")
        );
        let folding = Work {
            byte_products: 40.0,
            ..Work::default()
        };
        assert_eq!(folding.min_seconds(&ceilings), (10.0, "int8"));
        assert_eq!(
            folding.min_seconds(&Ceilings {
                tensor_products: Some(40.0),
                ..ceilings
            }),
            (1.0, "int8")
        );
    }
}

//! Encodes messages with the circle FFT and folds codewords on the device. The FFT runs in passes:
//! each thread block applies several layers to a tile of symbols; see `encode.cu`. This module also
//! plans the passes and caches the twiddles.

use super::CudaBackend;
use super::launch::{Buffer, Ext, ext_arg};
use crate::device::{Arg, Device};
use obelysk_protocol::field::{FieldExpOps, M31, ONE, P, QM31};
use obelysk_protocol::verifier::code::{CodeDomain, double_x};
use obelysk_shard::kernels::CodeShape;
use std::sync::{Arc, PoisonError};

/// log2 of the number of 32-bit words in a tile, as in `encode.cu`.
const TILE_LOG: u32 = 13;
/// Size of a tile in shared memory, with the gaps of `padded_word`.
const TILE_BYTES: usize = 4 * (8192 + 1024 + 256);
/// Number of threads in a block of an encoding kernel.
const ENCODE_THREADS: u32 = 256;
/// Maximum number of layers in a pass over strided tiles, whose runs are then one 32-byte sector.
const MAX_STRIDED_LAYERS: u32 = 10;
/// Minimum number of layers in such a pass, so that a block loads whole runs at a time.
const MIN_STRIDED_LAYERS: u32 = 3;

/// The twiddles for one codeword length and their inverses, as the heaps that `encode.cu` describes.
pub(super) struct TwiddleTables<D: Device> {
    pub(super) twiddles: Buffer<D>,
    inverses: Buffer<D>,
}

/// One kernel launch, which computes the FFT layers of bits `lowest_layer..lowest_layer + layers`
/// of a word's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pass {
    lowest_layer: u32,
    layers: u32,
    /// log2 of the number of adjacent words that a tile loads together.
    adjacent_log: u32,
}

/// The kernels for one symbol type.
#[derive(Clone, Copy)]
pub(super) struct EncodeKernels {
    first_pass: &'static str,
    /// log2 of the number of 32-bit words in a symbol.
    symbol_log: u32,
}

/// Encodes base-field elements.
pub(super) const BASE: EncodeKernels = EncodeKernels {
    first_pass: "encode_words",
    symbol_log: 0,
};
/// Encodes integers, stored as int8 digits, to base-field codewords.
pub(super) const INT8: EncodeKernels = EncodeKernels {
    first_pass: "encode_int8_first",
    ..BASE
};
/// Encodes extension-field elements.
pub(super) const EXTENSION: EncodeKernels = EncodeKernels {
    symbol_log: 2,
    ..BASE
};

/// Plans the passes over a message of `2^message_log` words, in execution order.
fn plan_passes(message_log: u32, symbol_log: u32) -> Vec<Pass> {
    let mut low = if message_log > TILE_LOG {
        TILE_LOG.min(message_log - MIN_STRIDED_LAYERS)
    } else {
        message_log
    };
    let mut out = vec![Pass {
        lowest_layer: symbol_log,
        layers: low - symbol_log,
        adjacent_log: symbol_log,
    }];
    for passes_left in (1..=(message_log - low).div_ceil(MAX_STRIDED_LAYERS)).rev() {
        let layers = (message_log - low).div_ceil(passes_left);
        out.push(Pass {
            lowest_layer: low,
            layers,
            adjacent_log: TILE_LOG - layers,
        });
        low += layers;
    }
    out.reverse();
    out
}

/// Returns the number of leaves in the heap of twiddles, and so the node of position 0. Short
/// codewords repeat until they fill a tile.
pub(super) fn first_node(log_n: u32) -> u32 {
    1 << log_n.max(TILE_LOG)
}

/// Computes the heap of a domain's twiddles. Unused entries are 1.
fn twiddles(log_n: u32) -> Vec<M31> {
    let points = CodeDomain::new(log_n).even_points();
    let mut heap = vec![M31::from_u32_unchecked(1); first_node(log_n) as usize];
    let mut layer: Vec<M31> = points.iter().map(|p| p.1).collect();
    let mut next: Vec<M31> = points.iter().step_by(2).map(|p| p.0).collect();
    for bit in 0..log_n {
        let start = heap.len() >> (bit + 1);
        for copy in heap[start..2 * start].chunks_exact_mut(layer.len()) {
            copy.copy_from_slice(&layer);
        }
        layer = next;
        next = layer.iter().copied().step_by(2).map(double_x).collect();
    }
    heap
}

impl<D: Device> CudaBackend<D> {
    /// Returns the twiddles for codewords of `2^log_n` symbols, computing them on first use.
    pub(super) fn twiddle_tables(&self, log_n: u32) -> Arc<TwiddleTables<D>> {
        // A poisoned lock is harmless, because only complete tables are inserted.
        let mut tables = self
            .twiddle_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let make = || {
            if let Some(first) = &self.first_gpu {
                let first_gpu_tables = first.twiddle_tables(log_n);
                return Arc::new(TwiddleTables {
                    twiddles: self.to_local(&first_gpu_tables.twiddles),
                    inverses: self.to_local(&first_gpu_tables.inverses),
                });
            }
            let twiddles = twiddles(log_n);
            let inverses = M31::batch_inverse(&twiddles);
            let centred = |t: &M31| t.0.wrapping_sub(if t.0 > P / 2 { P } else { 0 });
            let doubled: Vec<u32> = twiddles.iter().map(|t| centred(t) << 1).collect();
            Arc::new(TwiddleTables {
                twiddles: self.upload(bytemuck::cast_slice(&doubled)),
                inverses: self.upload_base(&inverses),
            })
        };
        tables.entry(log_n).or_insert_with(make).clone()
    }

    /// Encodes `rows` messages into `words`. `from` holds the address of the messages; for [`INT8`]
    /// it also holds the distance in bytes between digit planes and the number of digits.
    pub(super) fn encode(
        &self,
        kernels: EncodeKernels,
        from: &[Arg],
        rows: usize,
        code: CodeShape,
        words: &Buffer<D>,
    ) {
        let tables = self.twiddle_tables(code.log_n());
        let message_log = code.h + kernels.symbol_log;
        let log_n = code.log_n() + kernels.symbol_log;
        let n = (rows as u64) << log_n;
        let passes = plan_passes(message_log, kernels.symbol_log);
        for (i, pass) in passes.iter().enumerate() {
            let (kernel, input) = if i == 0 {
                let input = [from, &[Arg::U32(message_log)]].concat();
                (kernels.first_pass, input)
            } else {
                (BASE.first_pass, vec![words.arg(), Arg::U32(log_n)])
            };
            // The first of several passes reads each message once for every copy of it, and the
            // last reads as many twiddles as words, the same for every row.
            let (ways, way_log) = match (i == 0, i + 1 == passes.len()) {
                (true, false) => (1 << code.blowup_log, message_log - TILE_LOG),
                (false, true) => (rows as u32, log_n - TILE_LOG),
                _ => (1, 0),
            };
            let args = [
                Arg::U32(log_n),
                Arg::U64(n),
                words.arg(),
                tables.twiddles.arg(),
                Arg::U32(first_node(code.log_n()) << kernels.symbol_log),
                Arg::U32(pass.lowest_layer),
                Arg::U32(pass.adjacent_log),
                Arg::U32(pass.layers),
                Arg::U32(ways),
                Arg::U32(way_log),
            ];
            let tiles = n.div_ceil(1 << TILE_LOG);
            let args = [&input[..], &args].concat();
            self.launch_grid(kernel, tiles, ENCODE_THREADS, TILE_BYTES, &args);
        }
    }

    /// Applies folding round `round` to a codeword.
    pub(super) fn fold_codeword(
        &self,
        word: &Ext<D>,
        code: CodeShape,
        round: u32,
        alpha: QM31,
    ) -> Ext<D> {
        let out = self.empty_ext(word.len / 2);
        let tables = self.twiddle_tables(code.log_n());
        // 2^30 is the inverse of 2 modulo 2^31 - 1.
        let half = M31::from_u32_unchecked(1 << 30);
        let inverses = tables
            .inverses
            .arg_at(4 * (first_node(code.log_n()) as usize >> (round + 1)));
        let even = ext_arg((ONE - alpha) * half);
        let odd = ext_arg(alpha * half);
        let n = out.len as u64;
        self.launch_over(
            "fold_word",
            n,
            &[
                word.data.arg(),
                inverses,
                even,
                odd,
                Arg::U64(n),
                out.data.arg(),
            ],
        );
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_cover_each_layer_once_top_down() {
        for (h, symbol_log) in (0..28).flat_map(|h| [(h, 0), (h + 2, 2)]) {
            let mut below = h;
            for pass in plan_passes(h, symbol_log) {
                let is_strided = pass.lowest_layer > pass.adjacent_log;
                assert!(
                    pass.lowest_layer + pass.layers == below
                        && if is_strided {
                            (MIN_STRIDED_LAYERS..=MAX_STRIDED_LAYERS).contains(&pass.layers)
                        } else {
                            pass.lowest_layer == symbol_log && below <= TILE_LOG
                        },
                    "{h} {pass:?}"
                );
                below = pass.lowest_layer;
            }
            assert_eq!(below, symbol_log);
        }
    }

    #[test]
    fn twiddles_match_the_code_domain() {
        for log_n in [2, 3, 7] {
            let all = twiddles(log_n);
            let domain = CodeDomain::new(log_n);
            for layer in 0..log_n {
                for pair in 0..1usize << (log_n - 1 - layer) {
                    assert_eq!(
                        all[(all.len() >> (layer + 1)) + pair],
                        domain.twiddle(layer, pair),
                        "{log_n} {layer} {pair}"
                    );
                }
            }
        }
    }
}

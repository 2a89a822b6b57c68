//! Encodes messages with the circle FFT and folds codewords on the device. The FFT runs in passes:
//! each thread block applies several layers to a tile of symbols; see `encode.cu`. This module also
//! plans the passes and caches the twiddles.

use super::CudaBackend;
use super::launch::{Buffer, Ext, WARP_SIZE, ext_arg};
use crate::device::{Arg, Device};
use obelysk_protocol::field::{FieldExpOps, M31, ONE, QM31};
use obelysk_protocol::verifier::code::{CodeDomain, double_x};
use obelysk_shard::kernels::CodeShape;
use std::sync::{Arc, PoisonError};

/// log2 of the number of 32-bit words in a tile. A block's threads then have 16 words each.
const TILE_LOG: u32 = 12;
/// log2 of the number of words in a large tile (32 KiB), which is used if it saves a pass.
pub(super) const LARGE_TILE_LOG: u32 = 13;
/// log2 of the minimum number of adjacent words that a strided tile loads together: half a cache
/// line.
const MIN_ADJACENT_LOG: u32 = 4;
/// Maximum number of layers in a pass over strided tiles of the usual size.
pub(super) const MAX_TOP_LAYERS: u32 = TILE_LOG - MIN_ADJACENT_LOG;
/// log2 of the number of words that a thread holds in registers, as in `encode.cu`.
const RADIX_LOG: u32 = 4;
/// Maximum number of threads per block of an encoding kernel.
const ENCODE_THREADS: u32 = 256;

/// The doubled twiddles for one codeword length, layer by layer, and the twiddles' inverses.
pub(super) struct TwiddleTables<D: Device> {
    twiddles: Buffer<D>,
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
    later_passes: &'static str,
    /// log2 of the number of 32-bit words in a symbol.
    symbol_log: u32,
}

/// Encodes base-field elements.
pub(super) const BASE: EncodeKernels = EncodeKernels {
    first_pass: "encode_base_first",
    later_passes: "encode_base_next",
    symbol_log: 0,
};
/// Encodes integers, stored as int8 digits, to base-field codewords.
pub(super) const INT8: EncodeKernels = EncodeKernels {
    first_pass: "encode_int8_first",
    later_passes: "encode_base_next",
    symbol_log: 0,
};
/// Encodes extension-field elements.
pub(super) const EXTENSION: EncodeKernels = EncodeKernels {
    first_pass: "encode_ext_first",
    later_passes: "encode_ext_next",
    symbol_log: 2,
};

/// Plans the passes over a message of `2^message_log` words, in execution order. All passes use
/// full tiles: a pass with fewer layers loads more adjacent words.
fn plan_passes(message_log: u32, symbol_log: u32, tile_log: u32) -> Vec<Pass> {
    let mut low = message_log.min(tile_log);
    let mut out = vec![Pass {
        lowest_layer: symbol_log,
        layers: low - symbol_log,
        adjacent_log: symbol_log,
    }];
    for passes_left in (1..=(message_log - low).div_ceil(tile_log - MIN_ADJACENT_LOG)).rev() {
        let layers = (message_log - low).div_ceil(passes_left);
        out.push(Pass {
            lowest_layer: low,
            layers,
            adjacent_log: tile_log - layers,
        });
        low += layers;
    }
    out.reverse();
    out
}

/// Computes all twiddles of a domain, in the layout described in `encode.cu`.
fn twiddles(log_n: u32) -> Vec<M31> {
    let points = CodeDomain::new(log_n).even_points();
    let mut out: Vec<M31> = points.iter().map(|p| p.1).collect();
    let mut layer: Vec<M31> = points.iter().step_by(2).map(|p| p.0).collect();
    for _ in 1..log_n {
        out.extend(&layer);
        layer = layer.into_iter().step_by(2).map(double_x).collect();
    }
    out
}

/// Returns the offset of a layer's twiddles.
fn layer_start(log_n: u32, layer: u32) -> usize {
    (1usize << log_n) - (1usize << (log_n - layer))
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
            let doubled: Vec<u32> = twiddles.iter().map(|twiddle| 2 * twiddle.0).collect();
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
        let message_log = code.h + kernels.symbol_log;
        let [small, large] = [TILE_LOG, LARGE_TILE_LOG]
            .map(|tile_log| plan_passes(message_log, kernels.symbol_log, tile_log));
        let passes = if large.len() < small.len() {
            large
        } else {
            small
        };
        self.launch_passes(kernels, from, rows, code, words, &passes);
    }

    /// Like [`Self::encode`] for base-field rows of at least a tile, but computes only the highest
    /// `layers` layers, at most [`MAX_TOP_LAYERS`].
    pub(super) fn encode_top_layers(
        &self,
        from: Arg,
        rows: usize,
        code: CodeShape,
        layers: u32,
        words: &Buffer<D>,
    ) {
        let pass = Pass {
            lowest_layer: code.h - layers,
            layers,
            adjacent_log: TILE_LOG - layers,
        };
        self.launch_passes(BASE, &[from], rows, code, words, &[pass]);
    }

    fn launch_passes(
        &self,
        kernels: EncodeKernels,
        from: &[Arg],
        rows: usize,
        code: CodeShape,
        words: &Buffer<D>,
        passes: &[Pass],
    ) {
        let tables = self.twiddle_tables(code.log_n());
        let log_n = code.log_n() + kernels.symbol_log;
        let input = [from, &[Arg::U32(code.h + kernels.symbol_log)]].concat();
        for (i, pass) in passes.iter().enumerate() {
            let (kernel, input) = if i == 0 {
                (kernels.first_pass, input.as_slice())
            } else {
                (kernels.later_passes, &[][..])
            };
            let args = [
                words.arg(),
                tables.twiddles.arg(),
                Arg::U32(log_n),
                Arg::U32(pass.lowest_layer),
                Arg::U32(pass.layers),
                Arg::U32(pass.adjacent_log),
            ];
            let tile_log = pass.layers + pass.adjacent_log;
            self.launch_grid(
                kernel,
                (rows as u64) << (log_n - tile_log),
                (1u32 << tile_log >> RADIX_LOG).clamp(WARP_SIZE, ENCODE_THREADS),
                4 << tile_log,
                &[input, &args].concat(),
            );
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
        let inverses = tables.inverses.arg_at(4 * layer_start(code.log_n(), round));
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
    fn passes_cover_each_layer_once_top_down_with_equal_tiles() {
        for (h, symbol_log) in (0..28).flat_map(|h| [(h, 0), (h + 2, 2)]) {
            for tile_log in [TILE_LOG, LARGE_TILE_LOG] {
                let mut below = h;
                for pass in plan_passes(h, symbol_log, tile_log) {
                    assert!(
                        pass.lowest_layer + pass.layers == below
                            && pass.lowest_layer >= pass.adjacent_log
                            && pass.layers + pass.adjacent_log == tile_log.min(h),
                        "{h} {pass:?}"
                    );
                    below = pass.lowest_layer;
                }
                assert_eq!(below, symbol_log);
            }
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
                        all[layer_start(log_n, layer) + pair],
                        domain.twiddle(layer, pair),
                        "{log_n} {layer} {pair}"
                    );
                }
            }
        }
    }
}

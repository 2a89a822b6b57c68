//! Assembles the source of the generation kernels, and defines the sizes that they share with the
//! code that launches them.

use super::delta::function_offsets;
use crate::source::{KernelFile, ParamKind, assemble, declarations, kernel_files};
use obelysk_protocol::circuit::descriptor::{DeltaRule, Experts, PostNorm, QkNorm, SoftCap};
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::{
    EXACT, INDEX, LOGIT_LOW_LOG, Mass, SIGMA, WEIGHTED_FRACTION_LOG, delta, reciprocals,
};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Files in the order in which they are compiled.
const FILES: &[KernelFile] = kernel_files![
    "prelude.cuh",
    "tensor.cuh",
    "matmul.cuh",
    "noise.cuh",
    "normaliser.cuh",
    "generation/common.cuh",
    "generation/tile.cuh",
    "generation/softmax.cuh",
    "generation/multiply.cu",
    "generation/stream.cu",
    "generation/attention.cu",
    "generation/norms.cu",
    "generation/experts.cu",
    "generation/delta.cu",
];

/// Threads in a warp.
pub(crate) const WARP: usize = 32;
/// Threads in the largest block, unless it reduces a row.
pub(crate) const BLOCK_THREADS: usize = 256;
/// Threads in the largest block that reduces a row. So many may still have 128 registers each.
pub(crate) const REDUCTION_THREADS: usize = 512;
/// Elements that a thread of a reduction takes at a time, which is cheaper than more warps.
pub(crate) const ELEMENTS_PER_THREAD: usize = 4;
/// Bytes of a vector load.
pub(super) const VECTOR_BYTES: usize = 16;
/// Inputs that a warp multiplies in one step: a vector for each of the four lanes of a row.
pub(crate) const STEP_INPUTS: usize = 4 * VECTOR_BYTES;
/// Outputs that a warp multiplies at once. With fewer, reading the activations again would add more
/// than a tenth to the bytes of the weights.
pub(crate) const WARP_OUTPUTS: usize = 32;
/// Distance between two columns' partial sums in shared memory, which avoids bank conflicts.
pub(super) const PARTIAL_SUM_STRIDE: usize = WARP_OUTPUTS + 4;
/// Columns of a block of `multiply_narrow`: those of one tensor core instruction.
pub(crate) const NARROW_COLUMNS: usize = 8;
/// Columns of a tile of `multiply_wide`, and routes of a batch of `multiply_expert_tiles`.
pub(crate) const WIDE_COLUMNS: usize = 64;
/// Columns of a tile of `multiply_tiled`.
pub(crate) const TILE_COLUMNS: usize = 128;
/// Outputs, keys or channels of values in a tile.
pub(crate) const TILE_LINES: usize = 128;
/// Shared memory of a block that multiplies with `matmul.cuh`.
pub(super) const MATMUL_SHARED_BYTES: usize = 48 << 10;
/// Outputs and columns of a warp of `multiply_plain`.
pub(super) const PLAIN_SIDE: usize = 4;
/// Positions in a page of a KV cache: one step of the product with its values.
pub(crate) const PAGE_POSITIONS: usize = STEP_INPUTS;
/// Queries of a tile of `decode_logits`: a group of heads for each of a few draft tokens.
pub(super) const DECODE_QUERIES: usize = 32;
/// Queries of a tile of `prefill_logits`.
pub(super) const PREFILL_QUERIES: usize = 128;
/// Most pages of a block of attention, at which the sums of fine attention still fit 32 bits.
pub(super) const MAX_PAGE_SHARE: usize = 32;
/// Runs of four logits that a thread of the softmax holds in its registers.
pub(super) const HELD_QUADS: usize = 8;
/// The same for a short row, or a pass with few rows.
pub(super) const FEW_QUADS: usize = 2;
/// Bits of the weight in an entry of a table of exponentials; see `softmax.cuh`.
const WEIGHT_BITS: usize = Mass::Fine.log() + 1;
/// Routes that share one read of their expert's weights in `multiply_experts`.
pub(crate) const NARROW_BATCH: usize = NARROW_COLUMNS;
/// Bits of each word in which GPUs add up a 64-bit sum of squares. The spare bits take the carries
/// of up to 1,024 GPUs.
const SQUARE_LIMB_BITS: usize = 22;
/// Words of such a sum.
pub(crate) const SQUARE_LIMBS: usize = (u64::BITS as usize).div_ceil(SQUARE_LIMB_BITS);
/// Grid points of a soft cap.
pub(super) const CAP_POINTS: usize = 1 << 16;
/// Most channels in a head of a delta slice.
const MAX_DELTA_DIM: usize = 128;
/// Key channels of a state that share one read of a chunk's updates. No head has fewer.
const ADVANCED_CHANNELS: usize = 8;
/// Size of `ChunkMemory` in `delta.cu`, which checks it.
pub(super) const CHUNK_MEMORY_BYTES: usize =
    ((6 + ADVANCED_CHANNELS) * DeltaRule::CHUNK + 2 * MAX_DELTA_DIM) * size_of::<u32>();

// `route_rows` has a thread for each expert.
const _: () = assert!(Experts::MAX_COUNT as usize <= BLOCK_THREADS);

/// Returns the shared memory of a `Tile` in `tile.cuh`: two stages of `depth` steps.
pub(super) const fn tile_shared_bytes(columns: usize, depth: usize) -> usize {
    2 * depth * columns * STEP_INPUTS * size_of::<i16>()
}

/// Returns the source of the generation kernels as one string.
#[must_use]
pub fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| {
        let constants = [
            ("BLOCK_THREADS", BLOCK_THREADS),
            ("STEP_INPUTS", STEP_INPUTS),
            ("WARP_OUTPUTS", WARP_OUTPUTS),
            ("PARTIAL_SUM_STRIDE", PARTIAL_SUM_STRIDE),
            ("NARROW_COLUMNS", NARROW_COLUMNS),
            ("WIDE_COLUMNS", WIDE_COLUMNS),
            ("TILE_LINES", TILE_LINES),
            ("MATMUL_SHARED_BYTES", MATMUL_SHARED_BYTES),
            ("TILE_COLUMNS", TILE_COLUMNS),
            ("PLAIN_SIDE", PLAIN_SIDE),
            ("PAGE_POSITIONS", PAGE_POSITIONS),
            ("DECODE_QUERIES", DECODE_QUERIES),
            ("PREFILL_QUERIES", PREFILL_QUERIES),
            ("MAX_PAGE_SHARE", MAX_PAGE_SHARE),
            ("HELD_QUADS", HELD_QUADS),
            ("FEW_QUADS", FEW_QUADS),
            ("WEIGHT_BITS", WEIGHT_BITS),
            ("NARROW_BATCH", NARROW_BATCH),
            ("SQUARE_LIMB_BITS", SQUARE_LIMB_BITS),
            ("SQUARE_LIMBS", SQUARE_LIMBS),
            ("CAP_POINTS", CAP_POINTS),
            ("CAP_STEP_LOG", SoftCap::STEP_LOG),
            ("QK_GAIN_LOG", QkNorm::GAIN_LOG),
            ("GAIN_LOW_LOG", PostNorm::LOW_LOG.into()),
            ("LOGIT_DROP_LOG", Experts::LOGIT_DROP_LOG),
            ("LOGIT_LOW_LOG", LOGIT_LOW_LOG),
            ("LOGIT_SCALE_LOG", Experts::LOGIT_SCALE_LOG),
            ("WEIGHTED_FRACTION_LOG", WEIGHTED_FRACTION_LOG),
            ("FIRST_SIGMA", *SIGMA.start()),
            ("LAST_SIGMA", *SIGMA.end()),
            ("EXACT_SIGMA", EXACT),
            ("LEAST_INDEX", INDEX.0 as usize),
            ("INDICES_END", INDEX.1 as usize),
            ("RECIPROCALS", reciprocals().1.len()),
            ("EXPONENTIALS", exp_tables().language[0].len()),
            ("CHUNK", DeltaRule::CHUNK),
            ("TAPS", DeltaRule::TAPS),
            ("MAX_DELTA_DIM", MAX_DELTA_DIM),
            ("ADVANCED_CHANNELS", ADVANCED_CHANNELS),
            ("CHUNK_MEMORY_BYTES", CHUNK_MEMORY_BYTES),
            ("DECAY_LOG", delta::DECAY_LOG),
            ("DECAY_END", delta::DECAY_END as usize),
            ("DELTA_GAIN_SHIFT", delta::GAIN_SHIFT),
            ("LIMB_BITS", delta::LIMB_BITS.into()),
            ("SETTLE_SHIFT", delta::SETTLE_SHIFT.into()),
            ("UPDATE_BITS", delta::UPDATE_BITS.into()),
            ("STATE_BITS", delta::STATE_BITS.into()),
            ("OUTPUT_BITS", delta::OUTPUT_BITS.into()),
        ];
        let definitions: Vec<String> = (constants.into_iter().chain(function_offsets()))
            .map(|(name, value)| format!("#define {name} {value}"))
            .collect();
        format!("{}\n{}", definitions.join("\n"), assemble(FILES))
    })
}

/// Returns the signature of every generation kernel, by name.
pub(super) fn signatures() -> &'static BTreeMap<&'static str, Vec<ParamKind>> {
    static SIGNATURES: OnceLock<BTreeMap<&'static str, Vec<ParamKind>>> = OnceLock::new();
    SIGNATURES.get_or_init(|| declarations(text()))
}

/// Returns the names of the generation kernels.
pub fn kernel_names() -> impl Iterator<Item = &'static str> {
    signatures().keys().copied()
}

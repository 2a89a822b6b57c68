//! Assembles the source of the generation kernels, and defines the sizes that they share with the
//! code that launches them.

use super::delta::function_offsets;
use crate::source::{ParamKind, declarations};
use obelysk_protocol::circuit::descriptor::{DeltaRule, Experts, PostNorm, QkNorm, SoftCap};
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::{
    EXACT, INDEX, LOGIT_LOW_LOG, SIGMA, WEIGHTED_FRACTION_LOG, delta, reciprocals,
};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Files in the order in which they are compiled.
const FILES: [&str; 11] = [
    include_str!("../../kernels/prelude.cuh"),
    include_str!("../../kernels/tensor.cuh"),
    include_str!("../../kernels/noise.cuh"),
    include_str!("../../kernels/normaliser.cuh"),
    include_str!("../../kernels/generation/common.cuh"),
    include_str!("../../kernels/generation/multiply.cu"),
    include_str!("../../kernels/generation/stream.cu"),
    include_str!("../../kernels/generation/attention.cu"),
    include_str!("../../kernels/generation/norms.cu"),
    include_str!("../../kernels/generation/experts.cu"),
    include_str!("../../kernels/generation/delta.cu"),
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
/// Columns of a block of `multiply_wide`: as many as fit a warp's registers.
pub(crate) const WIDE_COLUMNS: usize = 32;
/// Outputs of a block of `multiply_tiled`.
pub(crate) const TILE_OUTPUTS: usize = 128;
/// Columns of a block of `multiply_tiled`.
pub(crate) const TILE_COLUMNS: usize = 64;
/// Most columns that are multiplied without tiles. With fewer than three tiles across, the
/// projections into the stream of an 8B model would leave half of a large GPU idle.
pub(crate) const MAX_UNTILED_COLUMNS: usize = 2 * TILE_COLUMNS;
/// Outputs and columns of a warp of `multiply_plain`.
pub(super) const PLAIN_SIDE: usize = 4;
/// Positions in a page of a KV cache. A block of attention handles one page of one KV head, so a
/// thousand tokens of one sequence already fill a large GPU.
pub(crate) const PAGE_POSITIONS: usize = 64;
/// Query heads that share one read of the cache. No common model has a larger group.
pub(super) const HEADS_AT_ONCE: usize = 8;
/// Query heads of a block of attention if a pass has too few pages to fill a GPU.
const FEW_HEADS: usize = 2;
/// Most blocks among which such heads are divided: four for each multiprocessor of a large GPU.
const MAX_DIVIDED_BLOCKS: usize = 512;
/// Channels of the queries that are in shared memory at a time.
pub(super) const SHARED_CHANNELS: usize = 128;
/// Routes that share one read of their expert's weights.
pub(crate) const EXPERT_BATCH: usize = NARROW_COLUMNS;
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

/// Returns how many of a group's query heads one block of attention takes, in a pass that reads
/// this many pages of KV heads. Small blocks finish sooner, but each reads its page again.
pub(crate) fn block_heads(group: usize, pages: usize) -> usize {
    if pages * group.div_ceil(FEW_HEADS) <= MAX_DIVIDED_BLOCKS {
        group.min(FEW_HEADS)
    } else {
        group
    }
}

/// Returns the source of the generation kernels as one string.
#[must_use]
pub fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| {
        let constants = [
            ("STEP_INPUTS", STEP_INPUTS),
            ("WARP_OUTPUTS", WARP_OUTPUTS),
            ("PARTIAL_SUM_STRIDE", PARTIAL_SUM_STRIDE),
            ("NARROW_COLUMNS", NARROW_COLUMNS),
            ("WIDE_COLUMNS", WIDE_COLUMNS),
            ("TILE_OUTPUTS", TILE_OUTPUTS),
            ("TILE_COLUMNS", TILE_COLUMNS),
            ("PLAIN_SIDE", PLAIN_SIDE),
            ("PAGE_POSITIONS", PAGE_POSITIONS),
            ("HEADS_AT_ONCE", HEADS_AT_ONCE),
            ("FEW_HEADS", FEW_HEADS),
            ("ELEMENTS_PER_THREAD", ELEMENTS_PER_THREAD),
            ("SHARED_CHANNELS", SHARED_CHANNELS),
            ("EXPERT_BATCH", EXPERT_BATCH),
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
        format!("{}\n{}", definitions.join("\n"), FILES.join("\n"))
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

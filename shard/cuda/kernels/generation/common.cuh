// Types and reductions that the generation kernels share. Integers wrap at 32 bits, as in the CPU
// executor, so sums are the same in any order. `generation/kernels.rs` defines the constants that
// the host also uses.

#define WARP 32u
#define ALL_LANES 0xffffffffu

// The unit of vector loads.
struct __align__(16) Bytes16 { u32 x, y, z, w; };

// One row (token) of a pass.
struct Row {
    // Index in the page table of the first page of the row's KV cache.
    u32 first_page;
    u32 position, rotary_position, is_padding;
    // The length of the KV cache after the pass.
    u32 end;
};

// Four consecutive values.
struct __align__(16) Quad { u32 of[4]; };

// The low and the high bytes of a quad of 16-bit values.
struct QuadDigits { u32 low, high; };

__device__ __forceinline__ QuadDigits split_quad(const Quad& quad) {
    const BytePlanes bytes = byte_planes(quad.of[0], quad.of[1], quad.of[2], quad.of[3]);
    return QuadDigits{bytes.planes[0], bytes.planes[1]};
}

__device__ __forceinline__ u32 smaller(u32 a, u32 b) { return a < b ? a : b; }

__device__ __forceinline__ u32 divide_up(u32 a, u32 b) { return (a + b - 1) / b; }

__device__ __forceinline__ u32 thread_index() { return blockIdx.x * blockDim.x + threadIdx.x; }

// Returns the block's dynamic shared memory.
template <typename T>
__device__ __forceinline__ T* shared_array() {
    SHARED(T, array);
    return array;
}

// Ways to combine values. NEUTRAL changes no result.
struct Add { static constexpr u64 NEUTRAL = 0; __device__ u64 operator()(u64 a, u64 b) const { return a + b; } };
struct Least { static constexpr u64 NEUTRAL = ~0ull; __device__ u64 operator()(u64 a, u64 b) const { return a < b ? a : b; } };

// Combines one value from each lane, and returns the result in all lanes.
template <typename COMBINE>
__device__ __forceinline__ u64 warp_reduce(u64 v, COMBINE combine) {
    for (u32 step = WARP / 2; step > 0; step >>= 1) {
        u64 low = __shfl_xor_sync(ALL_LANES, (u32)v, step), high = __shfl_xor_sync(ALL_LANES, (u32)(v >> 32), step);
        v = combine(v, high << 32 | low);
    }
    return v;
}

// Like warp_reduce, for a block. `shared` must hold one value for each warp.
template <typename COMBINE>
__device__ __forceinline__ u64 block_reduce(u64 v, COMBINE combine, u64* shared) {
    v = warp_reduce(v, combine);
    if (blockDim.x == WARP) return v;
    if (threadIdx.x % WARP == 0) shared[threadIdx.x / WARP] = v;
    __syncthreads();
    u32 lane = threadIdx.x % WARP;
    v = lane < blockDim.x / WARP ? shared[lane] : COMBINE::NEUTRAL;
    __syncthreads();
    return warp_reduce(v, combine);
}

// Maps a signed value to an unsigned one in reverse order, so that `Least` finds a maximum. The map
// is its own inverse.
__device__ __forceinline__ u32 descending(u32 v) { return v ^ 0x7fffffffu; }

// Adds the bias to an accumulator and drops 15 bits, with rounding.
__device__ __forceinline__ i32 round_accumulator(u32 acc, u32 bias) { return (short)((i32)(acc + bias + 16384u) >> 15); }

// Drops `shift` bits of a signed value, with rounding.
__device__ __forceinline__ i32 coarsen(u32 v, u32 shift) { return (i32)(v + ((1u << shift) >> 1)) >> shift; }

// A soft cap at one of its CAP_POINTS grid points.
struct __align__(8) CapPoint { u32 value, slope; };

// Applies a soft cap, unless it is null.
__device__ __forceinline__ u32 soft_cap(const CapPoint* cap, u32 score) {
    if (!cap) return score;
    u32 point = (u32)coarsen(score, CAP_STEP_LOG), index = point + CAP_POINTS / 2;
    if (index >= CAP_POINTS) return 0;
    CapPoint nearest = cap[index];
    return nearest.value + nearest.slope * (score - (point << CAP_STEP_LOG));
}

// Records that a value of a row has left its calibrated range. Each row's `overflow` starts as 0,
// and ends as the complement of the first layer in which that happened to its token.
__device__ __forceinline__ void report_overflow(const Row* rows, u32 row, u32 layer, u32* overflow) {
    if (!rows[row].is_padding) atomicMax(overflow + row, ~layer);
}

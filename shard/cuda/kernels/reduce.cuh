// Sum reductions over a warp and over a thread block. Every thread must make the call; only the
// first lane of a warp obtains a sum.

#define WARP 32u
#define ALL_LANES 0xffffffffu

// Returns the value of the lane whose number is the lowest five bits of `lane`.
__device__ __forceinline__ u32 from_lane(u32 v, u32 lane) { return __shfl_sync(ALL_LANES, v, lane); }
__device__ __forceinline__ QM31 from_lane(QM31 v, u32 lane) { return {from_lane(v.a, lane), from_lane(v.b, lane), from_lane(v.c, lane), from_lane(v.d, lane)}; }

__device__ __forceinline__ QM31 warp_sum(QM31 v) {
    for (u32 step = WARP / 2; step > 0; step >>= 1) {
        QM31 other = QM31{__shfl_down_sync(ALL_LANES, v.a, step), __shfl_down_sync(ALL_LANES, v.b, step),
                          __shfl_down_sync(ALL_LANES, v.c, step), __shfl_down_sync(ALL_LANES, v.d, step)};
        v = qadd(v, other);
    }
    return v;
}

// Writes COUNT block-wide sums to `out`. `shared` must hold `COUNT * blockDim.x` elements, and
// blockDim.x must be a multiple of the warp size.
template <int COUNT>
__device__ __forceinline__ void block_sums(const QM31 (&v)[COUNT], QM31* shared, QM31* out) {
    for (int k = 0; k < COUNT; k++) shared[k * blockDim.x + threadIdx.x] = v[k];
    __syncthreads();
    u32 warp = threadIdx.x / WARP, lane = threadIdx.x % WARP;
    // Each sum is reduced by one warp. With fewer warps than sums, a warp handles several.
    for (u32 k = warp; k < COUNT; k += blockDim.x / WARP) {
        QM31 sum = qzero();
        for (u32 i = lane; i < blockDim.x; i += WARP) sum = qadd(sum, shared[k * blockDim.x + i]);
        sum = warp_sum(sum);
        if (lane == 0) out[k] = sum;
    }
}

// Returns to every lane the sum over its group of `lanes` adjacent lanes, a power of two.
__device__ __forceinline__ QM31 group_sum(QM31 v, u32 lanes) {
    for (u32 step = lanes / 2; step > 0; step >>= 1) {
        QM31 other = QM31{__shfl_xor_sync(ALL_LANES, v.a, step), __shfl_xor_sync(ALL_LANES, v.b, step),
                          __shfl_xor_sync(ALL_LANES, v.c, step), __shfl_xor_sync(ALL_LANES, v.d, step)};
        v = qadd(v, other);
    }
    return v;
}

// A sum to which any warp of any launch may add. It starts at zero, and has room for 2^33 elements
// because its coordinates are not reduced; the host reduces them. Integer addition gives the same
// result in any order.
struct Total { u64 coordinates[4]; };

// Adds COUNT warp-wide sums, at most 8, to `totals`. Each lane adds one coordinate.
template <int COUNT>
__device__ __forceinline__ void add_warp_totals(const QM31 (&v)[COUNT], Total* totals) {
    u32 lane = threadIdx.x % WARP;
    QM31 own = qzero();
#pragma unroll
    for (u32 k = 0; k < COUNT; k++) {
        QM31 sum = group_sum(v[k], WARP);
        if (lane / 4 == k) own = sum;
    }
    u32 coordinate = lane % 4 == 0 ? own.a : lane % 4 == 1 ? own.b : lane % 4 == 2 ? own.c : own.d;
    if (lane < 4 * COUNT) atomicAdd(&totals[lane / 4].coordinates[lane % 4], (u64)coordinate);
}

// Adds COUNT block-wide sums to `totals`. The requirements are those of block_sums.
template <int COUNT>
__device__ __forceinline__ void add_block_totals(const QM31 (&v)[COUNT], QM31* shared, Total* totals) {
    for (int k = 0; k < COUNT; k++) shared[k * blockDim.x + threadIdx.x] = v[k];
    __syncthreads();
    for (u32 k = threadIdx.x / WARP; k < COUNT; k += blockDim.x / WARP) {
        QM31 sum[1] = {qzero()};
        for (u32 i = threadIdx.x % WARP; i < blockDim.x; i += WARP) sum[0] = qadd(sum[0], shared[k * blockDim.x + i]);
        add_warp_totals<1>(sum, totals + k);
    }
}

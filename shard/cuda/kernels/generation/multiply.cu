// Matrix products of int16 weights and int16 activations: out[column][n] = sum_k w[n][k] x[column][k].
//
// Both factors are split into bytes, w = w0 + 256 w1 and x = x0 + 256 x1, of which only x0 is
// unsigned. The weights are two planes of `outputs` rows, as in the model's files. Each column is a
// row of x0 followed by a row of x1. All rows have `stride` bytes, a multiple of STEP_INPUTS, and
// are padded with zeros.

// Rows past the last are read as the last, and their products are discarded.
__device__ __forceinline__ Digits load_weights(const unsigned char* weights, u32 outputs, u32 stride, u32 n, u32 k) {
    return load_digits(weights + (u64)smaller(n, outputs - 1) * stride + k, (u64)outputs * stride);
}

__device__ __forceinline__ Digits load_column(const unsigned char* digits, bool exists, u32 stride, u32 column, u32 k) {
    return exists ? load_digits(digits + 2ull * column * stride + k, stride) : Digits{};
}

// Says where the `count` columns of a product are read and written: here, in order.
struct DenseColumns {
    u32 count;

    __device__ __forceinline__ u32 input(u32 column) const { return column; }
    __device__ __forceinline__ u32 output(u32 column) const { return column; }
};

#if TENSOR_CORES
// A block computes WARP_OUTPUTS outputs of 8 GROUPS columns, and its warps divide the inputs, so
// that even the narrowest matrix of a large model has a block for each multiprocessor.
template <u32 GROUPS, typename COLUMNS>
__device__ __forceinline__ void multiply_block(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, COLUMNS columns, u32 first_output, u32 first_column, u32* out) {
    u32* partial_sums = shared_array<u32>();
    u32 warp = threadIdx.x / WARP, warps = blockDim.x / WARP, g = threadIdx.x % WARP / 4, t = threadIdx.x % 4;
    u32 inputs[GROUPS];
#pragma unroll
    for (u32 p = 0; p < GROUPS; p++) inputs[p] = columns.input(first_column + 8 * p + g);
    WarpSums<2, GROUPS> sums = {};
#pragma unroll 1
    for (u32 k = STEP_INPUTS * warp; k < stride; k += STEP_INPUTS * warps) {
        Digits w[4], x[GROUPS];
#pragma unroll
        for (u32 i = 0; i < 4; i++) w[i] = load_weights(weights, outputs, stride, first_output + g + 8 * i, k + 16 * t);
#pragma unroll
        for (u32 p = 0; p < GROUPS; p++) x[p] = load_column(digits, first_column + 8 * p + g < columns.count, stride, inputs[p], k + 16 * t);
#pragma unroll
        for (u32 i = 0; i < 2 * GROUPS; i++) add_step<true, true>(sums.at[i / 2][i % 2], w[i % 2 * 2], w[i % 2 * 2 + 1], x[i / 2]);
    }
    sums.for_each(WARP_OUTPUTS, 8 * GROUPS, [&](u32 n, u32 column, u32 sum) { partial_sums[(warp * GROUPS * 8 + column) * PARTIAL_SUM_STRIDE + n] = sum; });
    __syncthreads();
    u32 n = threadIdx.x % WARP;
    if (first_output + n >= outputs) return;
#pragma unroll 1
    for (u32 column = warp; column < smaller(8 * GROUPS, columns.count - first_column); column += warps) {
        u32 sum = 0;
#pragma unroll 1
        for (u32 other = 0; other < warps; other++) sum += partial_sums[(other * GROUPS * 8 + column) * PARTIAL_SUM_STRIDE + n];
        out[(u64)columns.output(first_column + column) * outputs + first_output + n] = sum;
    }
}

typedef Tile<WIDE_COLUMNS, 2, 32, true> WideTile;
static_assert(TILE_LINES == MATMUL_SIDE && TILE_COLUMNS == MATMUL_SIDE && MATMUL_SHARED_BYTES == MATMUL_STAGES * MATMUL_STAGE_BYTES, "the host has the sizes of `matmul.cuh`");

// Some steps of the product of TILE_LINES outputs with up to TILE_COLUMNS columns.
template <typename COLUMNS>
struct TileProduct {
    static constexpr bool LEFT_LOW_IS_SIGNED = true, RIGHT_HIGH_IS_SIGNED = true;
    const unsigned char *weights, *digits;
    u32 outputs, stride;
    COLUMNS columns;
    u32 first_output, first_column, first_step, end_step;

    __device__ __forceinline__ u32 line_count() const { return outputs - first_output; }
    __device__ __forceinline__ u32 column_count() const { return columns.count - first_column; }

    __device__ __forceinline__ u32 step(u32 round, u32 d) const { return first_step + round * WideTile::ROUND_STEPS + d; }
    __device__ __forceinline__ u32 first_input(u32 round, u32 d) const { return smaller(step(round, d), end_step - 1) * STEP_INPUTS + threadIdx.x % 4 * 16; }
    __device__ __forceinline__ bool exists(u32 round, u32 d) const { return step(round, d) < end_step; }
    __device__ __forceinline__ const unsigned char* column(u32 c) const { return digits + 2ull * columns.input(first_column + c) * stride; }
    __device__ __forceinline__ Digits left(u32 round, u32 d, u32 line) const { return load_weights(weights, outputs, stride, first_output + line, first_input(round, d)); }
    __device__ __forceinline__ Digits right(u32 round, u32 d, const unsigned char* start) const { return load_digits(start + first_input(round, d), stride); }

    // Returns the sums of the first WIDTH columns.
    template <u32 WIDTH>
    __device__ __forceinline__ auto multiply() const {
        if constexpr (WIDTH == WIDE_COLUMNS) {
            return WideTile::multiply(*this, line_count(), column_count(), end_step - first_step);
        } else {
            u32 row = threadIdx.x / 2, end = end_step * STEP_INPUTS;
            MatmulRow own_weights{weights + (u64)smaller(first_output + row, outputs - 1) * stride, (u64)outputs * stride, end, 31, 0};
            MatmulRow own_column{column(smaller(row, column_count() - 1)), stride, end, 31, 0};
            WarpSums<4, 4> sums = {matmul_left_corner(), matmul_right_corner()};
            MatmulSums<2, 2> planes = {};
            planes.add_product(own_weights, own_column, first_step * STEP_INPUTS, end, sums.first_line < line_count() && sums.first_column < column_count(), shared_array<unsigned char>());
#pragma unroll
            for (u32 i = 0; i < 64; i++) sums.at[i / 16][i / 4 % 4][i % 4] = (i32)planes.get(i / 2 % 8, i / 16, i % 2);
            return sums;
        }
    }

    template <typename SUMS>
    __device__ __forceinline__ void store(const SUMS& sums, u32* out) const {
        sums.for_each(line_count(), column_count(), [&](u32 line, u32 c, u32 sum) { (out + (u64)columns.output(first_column + c) * outputs + first_output)[line] = sum; });
    }
};

// Calls visit(sums, quad) for each of the lane's fragments among `columns` columns, with its place in
// a slot for a tile.
template <u32 FRAGMENTS, u32 GROUPS, typename VISIT>
__device__ __forceinline__ void for_each_in_slot(WarpSums<FRAGMENTS, GROUPS>& sums, u32 columns, Quad* slot, VISIT visit) {
    slot += sums.first_column * (TILE_LINES / 4) + sums.first_line * 2 + threadIdx.x % WARP;
#pragma unroll
    for (u32 first = 0; first < GROUPS; first += 4) {
        if (sums.first_column + 8 * first >= columns) return;
#pragma unroll
        for (u32 i = first * FRAGMENTS; i < (first + 4) * FRAGMENTS; i++) visit(sums.at[i / FRAGMENTS][i % FRAGMENTS], slot[i / FRAGMENTS * 2 * TILE_LINES + i % FRAGMENTS * WARP]);
    }
}

// Joins the sums of blocks `first` to `last`, which share a tile of `columns` columns. Each stores its
// own in a slot of `parts`, and the one that arrives last adds the others and returns true. A block
// has one slot for a tile that it continues, and one for a tile that it begins. `arrivals` is zero
// between launches.
template <u32 FRAGMENTS, u32 GROUPS>
__device__ __forceinline__ bool join_parts(WarpSums<FRAGMENTS, GROUPS>& sums, u32 columns, u32 first, u32 last, u32 slot_quads, Quad* parts, u32* arrivals) {
    auto slot = [&](u32 block) { return parts + (2 * block + (block == first)) * slot_quads; };
    for_each_in_slot(sums, columns, slot(blockIdx.x), [](i32 (&own)[4], Quad& part) { part = Quad{{(u32)own[0], (u32)own[1], (u32)own[2], (u32)own[3]}}; });
    __threadfence();
    __syncthreads();
    if (!__syncthreads_or(threadIdx.x == 0 && atomicInc(arrivals + first, last - first) == last - first)) return false;
    __threadfence();
#pragma unroll 1
    for (u32 other = first; other < last; other++)
        for_each_in_slot(sums, columns, slot(other + (other >= blockIdx.x)), [](i32 (&own)[4], Quad part) {
#pragma unroll
            for (u32 e = 0; e < 4; e++) own[e] = (i32)((u32)own[e] + part.of[e]);
        });
    return true;
}

// Each block takes `share` consecutive steps from the sequence of all tiles' steps, so that the
// multiprocessors have equal work for any number of tiles.
template <u32 WIDTH>
__device__ __forceinline__ void multiply_share(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32 share, Quad* parts, u32* arrivals, u32* out) {
    u32 steps = stride / STEP_INPUTS, down = divide_up(outputs, TILE_LINES);
    u32 begin = blockIdx.x * share, end = smaller(begin + share, down * divide_up(columns, WIDTH) * steps);
#pragma unroll 1
    for (u32 tile = begin / steps; tile * steps < end; tile++) {
        u32 start = tile * steps;
        TileProduct<DenseColumns> product{weights, digits, outputs, stride, {columns}, tile % down * TILE_LINES, tile / down * WIDTH, begin > start ? begin - start : 0, smaller(end - start, steps)};
        auto sums = product.template multiply<WIDTH>();
        u32 first = start / share, last = (start + steps - 1) / share, slot_quads = smaller(WIDTH, divide_up(columns, 32) * 32) * (TILE_LINES / 4);
        if (first == last || join_parts(sums, product.column_count(), first, last, slot_quads, parts, arrivals)) product.store(sums, out);
    }
}
#endif

// The product for decoding a few sequences, which is bound by reading the weights.
extern "C" __global__ void multiply_narrow(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out) {
#if TENSOR_CORES
    u32 across = divide_up(columns, NARROW_COLUMNS);
    multiply_block<NARROW_COLUMNS / 8>(weights, outputs, stride, digits, DenseColumns{columns}, blockIdx.x / across * WARP_OUTPUTS, blockIdx.x % across * NARROW_COLUMNS, out);
#endif
}

// The product for batches at which reading the weights takes about as long as multiplying them.
extern "C" __global__ void multiply_wide(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out, u32 share, Quad* parts, u32* arrivals) {
#if TENSOR_CORES
    multiply_share<WIDE_COLUMNS>(weights, outputs, stride, digits, columns, share, parts, arrivals, out);
#endif
}

// The product for prefill and large batches, which is bound by the tensor cores.
extern "C" __global__ void multiply_tiled(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out, u32 share, Quad* parts, u32* arrivals) {
#if TENSOR_CORES
    multiply_share<TILE_COLUMNS>(weights, outputs, stride, digits, columns, share, parts, arrivals, out);
#endif
}

// Returns the dot product of two vectors of 16 signed bytes.
__device__ __forceinline__ u32 dot_bytes(const Bytes16& a, const Bytes16& b) {
    return (u32)__dp4a((i32)a.x, (i32)b.x, __dp4a((i32)a.y, (i32)b.y, __dp4a((i32)a.z, (i32)b.z, __dp4a((i32)a.w, (i32)b.w, 0))));
}

__device__ __forceinline__ u32 dot_weights(const Digits& w, const Bytes16& b) { return dot_bytes(w.low, b) + (dot_bytes(w.high, b) << 8); }

// A warp computes PLAIN_SIDE outputs of as many columns, and its lanes divide the inputs.
template <typename COLUMNS>
__device__ __forceinline__ void multiply_square(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, COLUMNS columns, u32 first_output, u32 first_column, u32* out) {
    const u32 ONES = 0x01010101u, SIGNS = 0x80808080u;
    u32 lane = threadIdx.x % WARP;
    u32 sums[PLAIN_SIDE][PLAIN_SIDE] = {};
#pragma unroll 1
    for (u32 k = 16 * lane; k < stride; k += 16 * WARP) {
        Digits x[PLAIN_SIDE];
#pragma unroll
        for (u32 j = 0; j < PLAIN_SIDE; j++) {
            // Subtracting 128 makes the low bytes signed. The sum of the weights makes up for it.
            x[j] = load_column(digits, first_column + j < columns.count, stride, columns.input(first_column + j), k);
            x[j].low = Bytes16{x[j].low.x ^ SIGNS, x[j].low.y ^ SIGNS, x[j].low.z ^ SIGNS, x[j].low.w ^ SIGNS};
        }
#pragma unroll
        for (u32 i = 0; i < PLAIN_SIDE; i++) {
            Digits w = load_weights(weights, outputs, stride, first_output + i, k);
            u32 offset = dot_weights(w, Bytes16{ONES, ONES, ONES, ONES}) << 7;
#pragma unroll
            for (u32 j = 0; j < PLAIN_SIDE; j++) sums[i][j] += offset + dot_weights(w, x[j].low) + (dot_weights(w, x[j].high) << 8);
        }
    }
#pragma unroll
    for (u32 i = 0; i < PLAIN_SIDE; i++)
#pragma unroll
        for (u32 j = 0; j < PLAIN_SIDE; j++) {
            if (first_output + i >= outputs || first_column + j >= columns.count) continue;
            u32 sum = sums[i][j];
            for (u32 step = WARP / 2; step > 0; step >>= 1) sum += __shfl_xor_sync(ALL_LANES, sum, step);
            if (lane == 0) out[(u64)columns.output(first_column + j) * outputs + first_output + i] = sum;
        }
}

// The product for GPUs without int8 tensor cores.
extern "C" __global__ void multiply_plain(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out) {
    u32 warp = blockIdx.x * (blockDim.x / WARP) + threadIdx.x / WARP, across = (columns + PLAIN_SIDE - 1) / PLAIN_SIDE;
    u32 first_output = warp / across * PLAIN_SIDE;
    if (first_output < outputs) multiply_square(weights, outputs, stride, digits, DenseColumns{columns}, first_output, warp % across * PLAIN_SIDE, out);
}

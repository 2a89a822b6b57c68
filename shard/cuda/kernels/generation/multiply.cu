// Matrix products of int16 weights and int16 activations: out[column][n] = sum_k w[n][k] x[column][k].
//
// Both factors are split into bytes, w = w0 + 256 w1 and x = x0 + 256 x1, of which only x0 is
// unsigned. The weights are two planes of `outputs` rows, as in the model's files. Each column is a
// row of x0 followed by a row of x1. All rows have `stride` bytes, a multiple of STEP_INPUTS, and
// are padded with zeros.

// Both bytes of 16 consecutive values.
struct Digits { Bytes16 low, high; };

__device__ __forceinline__ Digits load_digits(const unsigned char* low, u64 distance_to_high) {
    return Digits{*(const Bytes16*)low, *(const Bytes16*)(low + distance_to_high)};
}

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
// A warp's products of 32 outputs and 8 columns, as two fragments of 16 outputs (see `tensor.cuh`).
// The three sums of a fragment weigh 1, 2^8 and 2^16.
struct Products {
    i32 sums[2][3][4];

    // Adds the products of STEP_INPUTS inputs. Lane 4 g + t holds inputs 16 t to 16 t + 15 of
    // column g and of outputs g + 8 i. That is not the instruction's order of inputs, but it is the
    // same for both factors, and it lets every load be 16 bytes wide.
    __device__ __forceinline__ void add(const Digits (&w)[4], const Digits& x) {
#pragma unroll
        for (u32 m = 0; m < 2; m++) {
            add_plane(sums[m][0], sums[m][1], w[2 * m].low, w[2 * m + 1].low, x);
            add_plane(sums[m][1], sums[m][2], w[2 * m].high, w[2 * m + 1].high, x);
        }
    }

    static __device__ __forceinline__ void add_plane(i32 (&low)[4], i32 (&high)[4], const Bytes16& top, const Bytes16& bottom, const Digits& x) {
        const u32 first[4] = {top.x, bottom.x, top.y, bottom.y}, second[4] = {top.z, bottom.z, top.w, bottom.w};
        tensor_add<true, false>(low, first, x.low.x, x.low.y);
        tensor_add(high, first, x.high.x, x.high.y);
        tensor_add<true, false>(low, second, x.low.z, x.low.w);
        tensor_add(high, second, x.high.z, x.high.w);
    }

    // Returns the product of output g + 8 i and column 2 t + j.
    __device__ __forceinline__ u32 get(u32 i, u32 j) const {
        u32 at = 2 * (i % 2) + j;
        return (u32)sums[i / 2][0][at] + ((u32)sums[i / 2][1][at] << 8) + ((u32)sums[i / 2][2][at] << 16);
    }
};

// A block computes WARP_OUTPUTS outputs of 8 GROUPS columns, and its warps divide the inputs, so
// that even the narrowest matrix of a large model has a block for each multiprocessor.
template <u32 GROUPS, typename COLUMNS>
__device__ __forceinline__ void multiply_block(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, COLUMNS columns, u32 first_output, u32 first_column, u32* out) {
    u32* partial_sums = shared_array<u32>();
    u32 warp = threadIdx.x / WARP, warps = blockDim.x / WARP, g = threadIdx.x % WARP / 4, t = threadIdx.x % 4;
    u32 inputs[GROUPS];
#pragma unroll
    for (u32 p = 0; p < GROUPS; p++) inputs[p] = columns.input(first_column + 8 * p + g);
    Products products[GROUPS] = {};
#pragma unroll 1
    for (u32 k = STEP_INPUTS * warp; k < stride; k += STEP_INPUTS * warps) {
        Digits w[4], x[GROUPS];
#pragma unroll
        for (u32 i = 0; i < 4; i++) w[i] = load_weights(weights, outputs, stride, first_output + g + 8 * i, k + 16 * t);
#pragma unroll
        for (u32 p = 0; p < GROUPS; p++) x[p] = load_column(digits, first_column + 8 * p + g < columns.count, stride, inputs[p], k + 16 * t);
#pragma unroll
        for (u32 p = 0; p < GROUPS; p++) products[p].add(w, x[p]);
    }
#pragma unroll
    for (u32 p = 0; p < GROUPS; p++)
#pragma unroll
        for (u32 e = 0; e < 8; e++)
            partial_sums[((warp * GROUPS + p) * 8 + 2 * t + e % 2) * PARTIAL_SUM_STRIDE + g + 8 * (e / 2)] = products[p].get(e / 2, e % 2);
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

// Blocks with the same outputs are neighbours, so only the first reads the weights from DRAM.
template <u32 GROUPS>
__device__ __forceinline__ void multiply_by_inputs(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out) {
    u32 across = (columns + 8 * GROUPS - 1) / (8 * GROUPS);
    multiply_block<GROUPS>(weights, outputs, stride, digits, DenseColumns{columns}, blockIdx.x / across * WARP_OUTPUTS, blockIdx.x % across * 8 * GROUPS, out);
}
#endif

// The product for decoding a few sequences, which is bound by reading the weights.
extern "C" __global__ void multiply_narrow(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out) {
#if TENSOR_CORES
    multiply_by_inputs<NARROW_COLUMNS / 8>(weights, outputs, stride, digits, columns, out);
#endif
}

// The product for decoding a large batch.
extern "C" __global__ void multiply_wide(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out) {
#if TENSOR_CORES
    multiply_by_inputs<WIDE_COLUMNS / 8>(weights, outputs, stride, digits, columns, out);
#endif
}

// The product for prefill, which is bound by the tensor cores. A block of 8 warps computes
// TILE_OUTPUTS outputs of TILE_COLUMNS columns, and each warp 32 by 32 of them. One step's factors
// are multiplied from shared memory while the next step's are loaded.
extern "C" __global__ void multiply_tiled(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 columns, u32* out) {
#if TENSOR_CORES
    Bytes16* tiles = shared_array<Bytes16>();
    // A step's tile has a plane of low and a plane of high bytes. Each has a line of four vectors
    // for every output, followed by one for every column.
    const u32 PLANE = 4 * (TILE_OUTPUTS + TILE_COLUMNS), THREADS = 4 * TILE_COLUMNS;
    u32 warp = threadIdx.x / WARP, lane = threadIdx.x % WARP, line = threadIdx.x / 4, t = threadIdx.x % 4;
    u32 across = (columns + TILE_COLUMNS - 1) / TILE_COLUMNS;
    u32 first_output = blockIdx.x / across * TILE_OUTPUTS, first_column = blockIdx.x % across * TILE_COLUMNS;
    u32 warp_output = warp / 2 * 32, warp_column = warp % 2 * 32, steps = stride / STEP_INPUTS;
    Products products[4] = {};
#pragma unroll 1
    for (u32 step = 0; step <= steps; step++) {
        Digits next[3] = {};
        if (step < steps) {
            u32 k = step * STEP_INPUTS + 16 * t;
            next[0] = load_weights(weights, outputs, stride, first_output + line, k);
            next[1] = load_weights(weights, outputs, stride, first_output + TILE_COLUMNS + line, k);
            next[2] = load_column(digits, first_column + line < columns, stride, first_column + line, k);
        }
        if (step > 0) {
            const Bytes16* tile = tiles + (step - 1) % 2 * 2 * PLANE + lane;
            Digits w[4];
#pragma unroll
            for (u32 i = 0; i < 4; i++) w[i] = Digits{tile[4 * (warp_output + 8 * i)], tile[PLANE + 4 * (warp_output + 8 * i)]};
#pragma unroll
            for (u32 p = 0; p < 4; p++) {
                u32 at = 4 * (TILE_OUTPUTS + warp_column + 8 * p);
                products[p].add(w, Digits{tile[at], tile[PLANE + at]});
            }
        }
        Bytes16* tile = tiles + step % 2 * 2 * PLANE + threadIdx.x;
#pragma unroll
        for (u32 i = 0; i < 3; i++) {
            tile[i * THREADS] = next[i].low;
            tile[PLANE + i * THREADS] = next[i].high;
        }
        __syncthreads();
    }
#pragma unroll
    for (u32 p = 0; p < 4; p++)
#pragma unroll
        for (u32 e = 0; e < 8; e++) {
            u32 n = first_output + warp_output + lane / 4 + 8 * (e / 2), column = first_column + warp_column + 8 * p + 2 * t + e % 2;
            if (n < outputs && column < columns) out[(u64)column * outputs + n] = products[p].get(e / 2, e % 2);
        }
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

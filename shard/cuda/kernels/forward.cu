// Matrix products of the forward pass: weights times int16 activations, with wrapping 32-bit sums
// as in the CPU executor.
//
// Weights are stored as they are registered: in tiles of 2^a inputs by 2^b outputs (see `weight_at`).
// Each has `digits` signed base-256 digits. Digits of equal significance form a plane, and planes are
// `plane` bytes apart.
//
// Activations are split into an unsigned low and a signed high byte. Every MATMUL_STEP inputs have
// the low bytes of each column in turn, and then the high bytes.
//
// A product reads `inputs` of a matrix's `stored_inputs` inputs. For experts, which are stacked
// along the inputs, `first_inputs` has the first one for every ROUTED_COLUMNS columns. It is
// otherwise null.
#define ROUTED_COLUMNS 32u

// Splits x[k][t], for input k and one of `source_rows` rows t, into the bytes of `rows` columns for
// each limb. Column t reads row sources[t], unless `sources` is null. Each of the `n` threads handles
// MATMUL_STEP inputs of one row. Padding repeats the last input or row, since no result reads it.
extern "C" __global__ void split_columns(const i32* x, u32 inputs, u32 source_rows, const u32* sources, u32 rows, u32 bits, u32 limbs, u32 n, WordRun<MATMUL_STEP / 4>* bytes) {
    u32 i = blockIdx.x * blockDim.x + threadIdx.x, step = i / rows, row = i % rows;
    if (i >= n) return;
    x += sources ? smaller(sources[row], source_rows - 1) : row;
    i32 v[MATMUL_STEP];
#pragma unroll
    for (u32 k = 0; k < MATMUL_STEP; k++) v[k] = x[(u64)smaller(step * MATMUL_STEP + k, inputs - 1) * source_rows];
#pragma unroll 1
    for (u32 l = 0; l < limbs; l++) {
        WordRun<MATMUL_STEP / 4> low, high;
#pragma unroll
        for (u32 w = 0; w < MATMUL_STEP / 4; w++) {
            auto pair = [&](u32 k) { return __byte_perm(part_of(v[k], bits, l, limbs), part_of(v[k + 1], bits, l, limbs), 0x5140); };
            low.w[w] = __byte_perm(pair(4 * w), pair(4 * w + 2), 0x5410);
            high.w[w] = __byte_perm(pair(4 * w), pair(4 * w + 2), 0x7632);
        }
        bytes[((u64)2 * step * limbs + l) * rows + row] = low;
        bytes[((u64)(2 * step + 1) * limbs + l) * rows + row] = high;
    }
}

// Computes out[n][t] with one thread per element. Works for any tile size and alignment.
extern "C" __global__ void multiply_each(const signed char* weights, u64 plane, u32 digits, const unsigned char* bytes, u32 inputs, u32 stored_inputs, const u32* first_inputs, u32 columns, u32 a, u32 b, u64 outputs, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < outputs * columns; i += step) {
        u32 column = i % columns, sum = 0;
        const signed char* row = weights + weight_at(i / columns, first_inputs ? first_inputs[column / ROUTED_COLUMNS] : 0, stored_inputs, a, b);
#pragma unroll 1
        for (u32 k = 0; k < inputs; k++) {
            const unsigned char* low = bytes + ((u64)(k / MATMUL_STEP * 2) * columns + column) * MATMUL_STEP + k % MATMUL_STEP;
            u32 x = *low + 256 * (signed char)low[columns * MATMUL_STEP];
#pragma unroll 1
            for (u32 digit = 0; digit < digits; digit++, x <<= 8) sum += row[digit * plane + weight_at(0, k, inputs, a, b)] * x;
        }
        out[i] = sum;
    }
}

// Where a thread block's sums go: `height` rows of `width` sums, which are `stride` apart.
struct TileTarget {
    u32* out;
    u32 stride, height, width;
    bool is_added;
};

template <u32 LEFT, u32 RIGHT>
__device__ __forceinline__ void multiply_tile(const MatmulRow& left, const MatmulRow& right, u32 first, u32 end, const TileTarget& target, unsigned char* shared) {
    MatmulSums<LEFT, RIGHT> sums = {};
    sums.add_product(left, right, first, end, matmul_left_corner() < target.height && matmul_right_corner() < target.width, shared);
    u32 row = matmul_left_corner() + threadIdx.x % WARP / 4, column = matmul_right_corner() + threadIdx.x % 4 * 2;
    u32* to = target.out + (u64)row * target.stride + column;
#pragma unroll
    for (u32 r = 0; r < 8; r++, to += 8 * target.stride)
#pragma unroll
        for (u32 j = 0; j < 4; j++) {
            if (row + 8 * r >= target.height || column + 8 * j >= target.width) continue;
            WordRun<2> pair = {{sums.get(r, j, 0), sums.get(r, j, 1)}};
            if (target.is_added) {
                atomicAdd(to + 8 * j, pair.w[0]);
                if (column + 8 * j + 1 < target.width) atomicAdd(to + 8 * j + 1, pair.w[1]);
            } else {
                *(WordRun<2>*)(to + 8 * j) = pair;
            }
        }
}

// Like multiply_each, for one or two digits and aligned tiles of at least 16 inputs.
//
// The columns form `across` tiles, which end at `tile_ends`. The first `narrow_columns` have no high
// bytes. If the tiles are too few for the GPU, their inputs are divided into `parts`. `out` must then
// start as zeros, and also if `columns` is odd. Consecutive thread blocks share their weights, so all
// but the first find them in the L2 cache.
extern "C" __global__ void multiply_tiles(const unsigned char* weights, u64 plane, u32 digits, const unsigned char* bytes, u32 inputs, u32 stored_inputs, const u32* first_inputs, u32 columns, u32 a, u32 b, u64 outputs, u32* out, const u32* tile_ends, u32 across, u32 narrow_columns, u32 parts) {
    SHARED(unsigned char, shared);
    u32 tile = blockIdx.x % across, first_column = tile ? tile_ends[tile - 1] : 0, width = tile_ends[tile] - first_column;
    u32 first_output = blockIdx.x / across / parts * MATMUL_SIDE, height = (u32)outputs - first_output;
    u32 share = (inputs + parts * MATMUL_STEP - 1) / (parts * MATMUL_STEP) * MATMUL_STEP;
    u32 first = blockIdx.x / across % parts * share, end = smaller(first + share, inputs), own = threadIdx.x / 2;
    weights += weight_at(first_output + own, first_inputs ? first_inputs[first_column / ROUTED_COLUMNS] : 0, stored_inputs, a, b);
    MatmulRow left = {weights, plane, own < height ? end : 0, a, 1u << (a + b)};
    MatmulRow right = {bytes + (first_column + own) * MATMUL_STEP, columns * MATMUL_STEP, own < width ? end : 0, MATMUL_STEP_LOG, 2 * columns * MATMUL_STEP};
    TileTarget target = {out + (u64)first_output * columns + first_column, columns, height, width, parts > 1 || columns % 2 != 0};
    if (digits == 1) multiply_tile<1, 2>(left, right, first, end, target, shared);
    else if (first_column + width <= narrow_columns) multiply_tile<2, 1>(left, right, first, end, target, shared);
    else multiply_tile<2, 2>(left, right, first, end, target, shared);
}

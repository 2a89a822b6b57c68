// Matrix products of the forward pass: weights times int16 activations, with wrapping 32-bit sums
// as in the CPU executor.
//
// Weights are stored in the tile layout of their registration (see `TiledWeights`). Each has
// `digits` signed base-256 digits. Digits of equal significance form a plane, and planes are
// `plane` bytes apart.
//
// A product reads `inputs` of a matrix's `stored_inputs` inputs. For experts, which are stacked
// along the inputs, `first_inputs` has the first one for every ROUTED_COLUMNS columns. It is
// otherwise null.
#define ROUTED_COLUMNS (PRODUCT_SIDE / 2)

// Splits the activations x[k][t], for input k and column t, into bytes in the layout of `ByteRows`.
// Every eight columns give 16 rows: their unsigned low bytes, then their signed high bytes. Columns
// are padded with zeros to a multiple of eight, and each of the `n` iterations handles 16 inputs of
// one column.
extern "C" __global__ void split_columns(const short* x, u32 columns, u64 n, Piece* bytes) {
    u64 step = (u64)gridDim.x * blockDim.x;
    u32 padded = (columns + 7) / 8 * 8;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 column = i % padded;
        const short* own = x + i / padded * 16 * columns + column;
        Piece low = {{0, 0, 0, 0}}, high = {{0, 0, 0, 0}};
        if (column < columns) {
#pragma unroll
            for (u32 k = 0; k < 16; k++) {
                u32 v = (unsigned short)own[k * columns];
                low.w[k / 4] |= (v & 255) << (8 * (k % 4));
                high.w[k / 4] |= (v >> 8) << (8 * (k % 4));
            }
        }
        bytes[i / 8 * 16 + i % 8] = low;
        bytes[i / 8 * 16 + i % 8 + 8] = high;
    }
}

// Computes out[n][t] with one thread per element. Works for any tile size and alignment.
extern "C" __global__ void multiply_each(const signed char* weights, u64 plane, u32 digits, const short* x, u32 inputs, u32 stored_inputs, const u32* first_inputs, u32 columns, u32 a, u32 b, u64 outputs, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < outputs * columns; i += step) {
        u32 first = first_inputs ? first_inputs[i % columns / ROUTED_COLUMNS] : 0;
        const signed char* row = weights + weight_at(i / columns, first, stored_inputs, a, b);
        const short* column = x + i % columns;
        u32 sum = 0;
        for (u32 digit = digits; digit-- > 0;) {
            sum <<= 8;
            for (u32 k = 0; k < inputs; k++) sum += (u32)((i32)row[digit * plane + weight_at(0, k, inputs, a, b)] * (i32)column[(u64)k * columns]);
        }
        out[i] = (i32)sum;
    }
}

// Like multiply_each, for the output of split_columns and tiles of at least 16 inputs. A thread
// block computes 128 outputs by 64 columns. The digits are joined by Horner's rule, so they share
// one set of sums.
extern "C" __global__ void multiply_tiles(const signed char* weights, u64 plane, u32 digits, const Piece* bytes, u32 inputs, u32 stored_inputs, const u32* first_inputs, u32 columns, u32 a, u32 b, u64 outputs, i32* out) {
    SHARED(Piece, shared);
    ByteRows right = {bytes, (columns + 7) / 8 * 16};
    if (first_inputs) weights += (u64)first_inputs[block_corner(right.rows).right / PRODUCT_SIDE] << b;
    LaneSums sums = {};
#pragma unroll 1
    for (u32 digit = digits; digit-- > 0;) {
#pragma unroll
        for (u32 s = 0; s < 64; s++) sums.at[s / 16][s / 4 % 4][s % 4] = (i32)((u32)sums.at[s / 16][s / 4 % 4][s % 4] << 8);
        // The second and the fourth group of right rows hold high bytes.
        add_product<0xa>(sums, TiledWeights{weights + digit * plane, outputs, inputs, a, b, stored_inputs}, right, shared);
    }
    Corner corner = warp_corner(right.rows);
    u32 g = threadIdx.x % WARP / 4, t = threadIdx.x % 4;
#pragma unroll
    for (u32 r = 0; r < 8; r++) {
        u64 row = corner.left + 8 * r + g;
        if (row >= outputs) break;
#pragma unroll
        for (u32 c = 0; c < 4; c++) {
            u32 column = corner.right / 2 + 8 * (c / 2) + 2 * t + c % 2, j = c / 2 * 2, e = 2 * (r % 2) + c % 2;
            if (column < columns) out[row * columns + column] = (i32)((u32)sums.at[r / 2][j][e] + ((u32)sums.at[r / 2][j + 1][e] << 8));
        }
    }
}

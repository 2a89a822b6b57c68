// Folds int8 rows, that is, sums them with extension-field weights, using int8 arithmetic. Each
// centred coordinate of a weight is split into four signed base-256 digits, so a fold becomes
// sixteen exact int8 dot products with 32-bit sums. They run on tensor cores if available,
// otherwise four products at a time with dp4a. One warp handles 128 columns.

// Maximum number of rows per sum: |digit| and |byte| are at most 2^7, so this many products fit in
// 32 bits.
#define PACKED_ROWS 65536u

// Splits weights into digits, packing the digits of four consecutive weights (a group) into each
// word. Word 4 c + j of a group holds digit j of coordinate c. Weights beyond `count` are zero.
extern "C" __global__ void digits(const QM31* weights, u64 count, u64 groups, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < 4 * groups; i += step) {
        u64 group = i >> 2;
        u32 coordinate = (u32)(i & 3), words[4] = {0, 0, 0, 0};
        for (u32 k = 0; k < 4 && 4 * group + k < count; k++) {
            QM31 w = weights[4 * group + k];
            u32 v = coordinate == 0 ? w.a : coordinate == 1 ? w.b : coordinate == 2 ? w.c : w.d;
            i32 rest = v > P31 / 2 ? (i32)v - (i32)P31 : (i32)v;
            for (u32 j = 0; j < 4; j++) {
                i32 digit = (i32)(signed char)(rest & 0xff);
                rest = (rest - digit) >> 8;
                words[j] |= ((u32)digit & 0xff) << (8 * k);
            }
        }
        for (u32 j = 0; j < 4; j++) out[4 * i + j] = words[j];
    }
}

// Returns sum_j 256^j digits_j in canonical form.
__device__ __forceinline__ u32 joined(const i32* digits) {
    return msigned((i64)digits[0] + ((i64)digits[1] << 8) + ((i64)digits[2] << 16) + ((i64)digits[3] << 24));
}

#if TENSOR_CORES

struct __align__(16) Words { u32 w[4]; };
struct __align__(8) Half { u32 low, high; };

// Loads four consecutive words of a row, with zeros beyond its end. `aligned` means that rows
// consist of whole, aligned groups of four words.
__device__ __forceinline__ Words words_at(const u32* row, u64 at, u64 width, bool aligned) {
    if (aligned && at < width) return *(const Words*)(row + at);
    Words out;
    for (u32 q = 0; q < 4; q++) out.w[q] = at + q < width ? row[at + q] : 0;
    return out;
}

// Transposes values between lanes. On entry, v[c] of lane 4 g + t is digit g mod 4 of column c. On
// return, the lane holds all four digits of column g mod 4.
__device__ __forceinline__ void exchange_digits(i32 (&v)[4], u32 lane) {
    for (u32 bit = 1; bit < 4; bit <<= 1) {
        bool upper = ((lane >> 2) & bit) != 0;
        for (u32 c = 0; c < 4; c++) {
            if (c & bit) continue;
            u32 got = __shfl_xor_sync(ALL_LANES, (u32)(upper ? v[c] : v[c | bit]), 4 * bit);
            if (upper) v[c] = (i32)got;
            else v[c | bit] = (i32)got;
        }
    }
}

// Folds the 128 columns that start at word 32 * chunk, on tensor cores, over rows [first, end) of
// `width` 32-bit words each. The digits are the rows of the left matrix, and the int8 data is the
// right matrix.
//
// The warp computes 16 matrix products of 8 columns each. Lane `4 g + t` loads four words from each
// of its data rows. Byte `c` of word `q` belongs to data column `128 chunk + 16 g + 4 q + c`, which
// becomes column `g` of product `4 q + c`.
__device__ __forceinline__ void fold_columns(const u32* data, u64 width, u64 first, u64 end, const u32* digits, u64 chunk, QM31* out) {
    u32 lane = threadIdx.x % WARP, g = lane / 4, t = lane % 4;
    bool aligned = width % 4 == 0 && (u64)data % 16 == 0;
    u64 word = 32 * chunk + 4 * g;
    // Rows g and g + 8 hold the same digit of adjacent coordinates.
    const u32* own = digits + 8 * (g / 4) + g % 4;
    i32 sums[16][4];
    for (u32 p = 0; p < 16; p++)
        for (u32 k = 0; k < 4; k++) sums[p][k] = 0;
    for (u64 row = first; row < end; row += 32) {
        u32 a[4] = {0, 0, 0, 0};
        Words r[2][4];
        const u32* lowest = data + (row + 4 * t) * width;
        const u32* digit = own + 4 * (row + 4 * t - first);
        // Without a check for each, all loads are in flight at once.
        if (aligned && word < width && row + 32 <= end) {
#pragma unroll
            for (u32 k = 0; k < 4; k++) a[k] = digit[64 * (k / 2) + 4 * (k % 2)];
#pragma unroll
            for (u32 k = 0; k < 8; k++) r[k / 4][k % 4] = *(const Words*)(lowest + word + (16 * (k / 4) + k % 4) * width);
        } else {
#pragma unroll
            for (u32 k = 0; k < 8; k++) {
                u32 below = 16 * (k / 4) + k % 4;
                bool exists = row + 4 * t + below < end;
                if (exists && k % 4 == 0) a[k / 2] = digit[4 * below], a[k / 2 + 1] = digit[4 * below + 4];
                r[k / 4][k % 4] = exists ? words_at(lowest + below * width, word, width, aligned) : Words{{0, 0, 0, 0}};
            }
        }
        for (u32 q = 0; q < 4; q++) {
            const BytePlanes b0 = byte_planes(r[0][0].w[q], r[0][1].w[q], r[0][2].w[q], r[0][3].w[q]);
            const BytePlanes b1 = byte_planes(r[1][0].w[q], r[1][1].w[q], r[1][2].w[q], r[1][3].w[q]);
            for (u32 c = 0; c < 4; c++) tensor_add(sums[4 * q + c], a, b0.planes[c], b1.planes[c]);
        }
    }
#pragma unroll
    for (u32 q = 0; q < 4; q++) {
#pragma unroll
        for (u32 k = 0; k < 2; k++) {
            i32 low[4], high[4];
            for (u32 c = 0; c < 4; c++) {
                low[c] = sums[4 * q + c][k];
                high[c] = sums[4 * q + c][k + 2];
            }
            exchange_digits(low, lane);
            exchange_digits(high, lane);
            u64 column = 128 * chunk + 16 * (2 * t + k) + 4 * q + g % 4;
            if (column < 4 * width) ((Half*)(out + column))[g / 4] = Half{joined(low), joined(high)};
        }
    }
}

#else

// Folds the 128 columns that start at word 32 * chunk with dp4a, one word per lane.
__device__ __forceinline__ void fold_columns(const u32* data, u64 width, u64 first, u64 end, const u32* digits, u64 chunk, QM31* out) {
    u64 word = 32 * chunk + threadIdx.x % WARP;
    if (word >= width) return;
    i32 sums[4][16];
    for (u32 c = 0; c < 4; c++)
        for (u32 k = 0; k < 16; k++) sums[c][k] = 0;
    for (u64 row = first; row < end; row += 4, digits += 16) {
        u32 r[4];
        for (u32 k = 0; k < 4; k++) r[k] = row + k < end ? data[(row + k) * width + word] : 0;
        const BytePlanes v = byte_planes(r[0], r[1], r[2], r[3]);
        for (u32 k = 0; k < 16; k++) {
            u32 d = digits[k];
            for (u32 c = 0; c < 4; c++) sums[c][k] = __dp4a((i32)v.planes[c], (i32)d, sums[c][k]);
        }
    }
    for (u32 c = 0; c < 4; c++)
        out[4 * word + c] = QM31{joined(sums[c]), joined(sums[c] + 4), joined(sums[c] + 8), joined(sums[c] + 12)};
}

#endif

// Like fold_int8, for slabs (ranges of `rows` consecutive rows, summed separately) whose column and
// row counts are multiples of 4, with at most PACKED_ROWS rows. `table` holds the digits, and slab
// s reads them from group s * group_stride. Each warp handles 128 columns of a slab; warps are
// ordered by slab.
extern "C" __global__ void fold_packed(const u32* data, u64 columns, u64 total_rows, u64 rows, const u32* table, u64 group_stride, QM31* out) {
    u64 width = columns / 4, per_slab = (width + WARP - 1) / WARP;
    u64 warp = ((u64)blockIdx.x * blockDim.x + threadIdx.x) / WARP, slab = warp / per_slab;
    u64 first = slab * rows, end = first + rows < total_rows ? first + rows : total_rows;
    if (first >= total_rows) return;
    fold_columns(data, width, first, end, table + 16 * slab * group_stride, warp % per_slab, out + slab * columns);
}

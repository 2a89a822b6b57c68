// Kernels for an encoder's norm of values that are split into limbs. The input is indexed by
// channel, then row. An int16 decoder's norm shares the sums and their carries.
#define NORM_LIMBS 3
#define NORM_PAIRS (NORM_LIMBS * (NORM_LIMBS + 1) / 2)
// The number of values that a thread of the sums loads before it waits for them.
#define NORM_BATCH 8

// Returns the index of the limb pair (x, y), x <= y, in the list of all pairs.
__device__ __forceinline__ u32 pair_of(u32 x, u32 y) { return x * NORM_LIMBS - x * (x + 1) / 2 + y; }

// Sums the products of every pair of limbs, for each row. A row's channels are divided among
// `strands` threads. The sums are indexed by pair, then row.
extern "C" __global__ void norm_sums(const i32* x, u64 rows, u64 channels, u64 strands, u64* sums) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < rows * strands; i += step) {
        u64 row = i % rows, own[NORM_PAIRS];
#pragma unroll
        for (u32 k = 0; k < NORM_PAIRS; k++) own[k] = 0;
#pragma unroll 1
        for (u32 c = i / rows; c < channels; c += NORM_BATCH * (u32)strands) {
            i32 values[NORM_BATCH];
#pragma unroll
            for (u32 k = 0; k < NORM_BATCH; k++) values[k] = x[smaller(c + k * strands, channels - 1) * rows + row];
#pragma unroll
            for (u32 k = 0; k < NORM_BATCH; k++) {
                i32 v = c + k * (u32)strands < (u32)channels ? values[k] : 0;
#pragma unroll
                for (u32 a = 0; a < NORM_LIMBS; a++)
#pragma unroll
                    for (u32 b = a; b < NORM_LIMBS; b++) own[pair_of(a, b)] += (u64)((i64)limb_of(v, a, NORM_LIMBS) * limb_of(v, b, NORM_LIMBS));
            }
        }
#pragma unroll
        for (u32 k = 0; k < NORM_PAIRS; k++) atomicAdd(sums + k * rows + row, own[k]);
    }
}

// A row's sum of squares is divided by 4^sigma to bring it below INDEX_END; INDEX_BEGIN is the
// first value in the table of reciprocals.
#define INDEX_BEGIN 16320
#define INDEX_END 65280

// Returns the carry out of digit position k of the sum of squares. If `words`, positions are 16
// bits wide and the sums are split in two; otherwise positions are bytes and the sums are used
// whole.
__device__ __forceinline__ i64 carry_of(const u64* sums, u64 rows, u32 words, u64 eps, u32 k, i64 carry) {
    u32 base = words ? 16 : 8;
    carry += (i64)((eps >> (base * k)) & ((1u << base) - 1));
    for (u32 x = 0; x < NORM_LIMBS; x++)
        for (u32 y = x; y < NORM_LIMBS; y++) {
            i64 sum = (i64)sums[pair_of(x, y) * rows], weight = x == y ? 1 : 2;
            u32 bits = 8 * (x + y);
            if (!words) carry += x + y == k ? weight * sum : 0;
            else {
                if (bits / 16 == k) carry += (weight << (bits % 16)) * (sum & 65535);
                if (bits / 16 + 1 == k) carry += (weight << (bits % 16)) * (sum >> 16);
            }
        }
    return carry >> base;
}

// Writes each row's columns in this order: sigma, its powers and half, index, reciprocal, the
// excess in two parts; `onehots` one-hot bits of sigma; `digits` base-4 digits of the sum; if
// `words`, each sum of products in two parts; the carries. Also stores the sigmas and reciprocals
// in `scales`.
extern "C" __global__ void norm_rows(const u64* sums, u32 words, u64 eps, const i32* reciprocals, u32 onehots, u32 digits, u32 kinds, const u64* at, u32 log, u64 rows, i32* scales) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < rows; i += step) {
        const u64* own = sums + i;
        u64 s = eps;
        for (u32 x = 0; x < NORM_LIMBS; x++)
            for (u32 y = x; y < NORM_LIMBS; y++) s += own[pair_of(x, y) * rows] << (8 * (x + y) + (x != y));
        u32 sigma = 0, kind = 0;
        while (s >> (2 * sigma) >= INDEX_END) sigma++;
        u32 index = (u32)(s >> (2 * sigma));
        i32 reciprocal = index >= INDEX_BEGIN ? reciprocals[index - INDEX_BEGIN] : 0;
        i64 excess = sigma == 0 ? 0 : (i64)(s >> (2 * sigma - 2)) - INDEX_END;
        scales[i] = (i32)sigma;
        scales[rows + i] = reciprocal;
        // The powers are 2^(sigma - 7) and 2^(7 - sigma), each at least 1, because cells are scaled
        // by 2^7 before the shift by sigma. The excess is non-negative only if a smaller sigma
        // would not do.
        put(at, kinds, kind++, log, i, sigma);
        put(at, kinds, kind++, log, i, sigma <= 7 ? 1 : 1ll << (sigma - 7));
        put(at, kinds, kind++, log, i, sigma <= 7 ? 1ll << (7 - sigma) : 1);
        put(at, kinds, kind++, log, i, sigma <= 7 ? 0 : 1ll << (sigma - 8));
        put(at, kinds, kind++, log, i, index);
        put(at, kinds, kind++, log, i, reciprocal);
        put(at, kinds, kind++, log, i, excess & 65535);
        put(at, kinds, kind++, log, i, excess >> 16);
        for (u32 k = 0; k < onehots; k++) put(at, kinds, kind++, log, i, sigma == k);
        // Digits beyond the 64 bits of the sum are zero.
        for (u32 k = 0; k < digits; k++) put(at, kinds, kind++, log, i, k < 32 ? (s >> (2 * k)) & 3 : 0);
        for (u32 k = 0; words && k < NORM_PAIRS; k++) {
            i64 sum = (i64)own[k * rows];
            put(at, kinds, kind++, log, i, sum & 65535);
            put(at, kinds, kind++, log, i, sum >> 16);
        }
        i64 carry = 0;
        for (u32 k = 0; k < (words ? NORM_LIMBS - 1 : 2 * NORM_LIMBS - 2); k++) {
            carry = carry_of(own, rows, words, eps, k, carry);
            put(at, kinds, kind++, log, i, words ? carry : carry & 65535);
            if (!words) put(at, kinds, kind++, log, i, carry >> 16);
        }
    }
}

// Normalises every cell. Writes the columns x' (the cell times 2^(7 - sigma), rounded), rho (the
// remainder of that rounding) and u (x' times the row's reciprocal, rounded by 14 bits), and also
// stores u in `out`. Here a channel has 2^row_log rows, and an output column 2^log cells.
extern "C" __global__ void norm_cells(const i32* x, const i32* scales, u32 row_log, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x, rows = 1ull << row_log;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = i & (rows - 1);
        u32 sigma = (u32)scales[row];
        i64 v = x[i], half = sigma > 7 ? 1ll << (sigma - 1) : 0;
        i32 scaled = (i32)((v * 128 + half) >> sigma);
        i32 u = (short)((i32)((u32)scaled * (u32)scales[rows + row] + 8192u) >> 14);
        put(at, 3, 0, log, i, scaled);
        // The remainder that the shift dropped; in units of 2^-7 if the shift dropped nothing
        // (sigma <= 7).
        put(at, 3, 1, log, i, sigma <= 7 ? v * (1ll << (7 - sigma)) - scaled : v + (half >> 7) - scaled * (1ll << (sigma - 7)));
        put(at, 3, 2, log, i, u);
        out[i] = u;
    }
}

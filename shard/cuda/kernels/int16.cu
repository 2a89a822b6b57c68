// Kernels for the forward pass of an int16 decoder layer. Integers are 32 bits and wrap, as in the
// CPU executor. Arrays are channel-major with `rows` values per channel. Committed columns are
// split into blocks of 2^token_log rows, and all channels of one block precede those of the next.

// Maps index i of a channel-major array of n cells to its index in the blocked column layout.
__device__ __forceinline__ u64 by_blocks(u64 i, u64 n, u64 rows, u32 token_log) {
    // Counted in blocks of rows, the indices fit in 32 bits, which divide several times faster.
    u32 blocks = (u32)(rows >> token_log), channels = (u32)(n >> token_log) / blocks, run = (u32)(i >> token_log);
    return ((u64)(run % blocks * channels + run / blocks) << token_log) | (i & ((1ull << token_log) - 1));
}

// Splits values into limbs of `bits` bits and writes one column per limb. In all kernels, `at`
// holds the addresses of the output columns, which have 2^log cells each.
extern "C" __global__ void block_columns(const i32* x, u64 rows, u32 token_log, u32 bits, u32 limbs, const u64* at, u32 log, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 cell = by_blocks(i, n, rows, token_log);
        for (u32 l = 0; l < limbs; l++) put(at, limbs, l, log, cell, part_of(x[i], bits, l, limbs));
    }
}

// A row's sum of squares is divided by 4^sigma to bring it below INDICES_END; LEAST_INDEX is the
// first value in the table of reciprocals. SCALE_KINDS is the number of columns that scale_rows
// writes at most, and those of the sums of limb products start at FIRST_SUM_KIND.
#define LEAST_INDEX 4080
#define INDICES_END 16320
#define RECIPROCALS (1ull << 14)
#define LAST_SIGMA 25
#define EXACT_SIGMA 15
#define SCALE_KINDS 84
#define FIRST_SUM_KIND 63

// Computes every row's normalisation mantissa, the factor by which the norm scales its cells, from
// the output of `norm_sums`: the six sums of products of two of the three byte limbs. If `at` is
// not null, also writes the row's columns: 32 base-4 digits of the sum of squares, a one-hot bit
// for each sigma, the reciprocal, the mantissa in three parts, the retained and the dropped bits of
// the reciprocal, each sum with its two halves, and three carries. If there are fewer `kinds`, the
// first sums have no columns. Each of the `epsilons` serves a run of rows.
extern "C" __global__ void scale_rows(const u64* sums, const u64* epsilons, u64 rows_per_eps, const i32* reciprocals, u32 kinds, const u64* at, u32 log, u64 rows, u32* mantissas) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < rows; i += step) {
        const u64* own = sums + i;
        u64 eps = epsilons[i / rows_per_eps], s = eps;
        for (u32 x = 0; x < 3; x++)
            for (u32 y = x; y < 3; y++) s += own[pair_of(x, y) * rows] << (8 * (x + y) + (x != y));
        u32 sigma = 1, kind = 0;
        while (sigma < LAST_SIGMA && s >> (2 * sigma) >= INDICES_END) sigma++;
        u64 index = (s >> (2 * sigma)) - LEAST_INDEX;
        // The mantissa is the table's entry times 2^(EXACT_SIGMA - sigma), so it loses bits only
        // above EXACT_SIGMA.
        u32 reciprocal = index < RECIPROCALS ? (u32)reciprocals[index] : 0, dropped = sigma > EXACT_SIGMA ? sigma - EXACT_SIGMA : 0;
        u32 mantissa = dropped ? reciprocal >> dropped : reciprocal << (EXACT_SIGMA - sigma);
        mantissas[i] = mantissa;
        if (!at) continue;
        i64 values[SCALE_KINDS], carry = 0;
        for (u32 k = 0; k < 32; k++) values[kind++] = (s >> (2 * k)) & 3;
        for (u32 k = 1; k <= LAST_SIGMA; k++) values[kind++] = sigma == k;
        values[kind++] = reciprocal;
        values[kind++] = mantissa >> 8;
        values[kind++] = mantissa & 255;
        values[kind++] = mantissa >> 24;
        values[kind++] = dropped ? mantissa : 0;
        values[kind++] = reciprocal & ((1u << dropped) - 1);
        for (u32 k = 0; k < 6; k++) {
            i64 sum = (i64)own[k * rows];
            values[kind++] = sum;
            values[kind++] = sum & 65535;
            values[kind++] = sum >> 16;
        }
        for (u32 k = 0; k < 3; k++) values[kind++] = carry = carry_of(own, rows, 1, eps, k, carry - (i64)((s >> (16 * k)) & 65535));
#pragma unroll 1
        for (u32 k = 0; k < kinds; k++) put(at, kinds, k, log, i, values[k < FIRST_SUM_KIND ? k : k + SCALE_KINDS - kinds]);
    }
}

// Approximates v mantissa / 2^8. Adding 8192 rounds the shift by 14 bits that gives a norm's
// output.
__device__ __forceinline__ i64 scale_cell(i64 v, i64 mantissa) { return v * (mantissa >> 8) + (v >> 8) * (mantissa & 255) + 8192; }

// Computes a norm's output by scaling each cell with its row's mantissa.
extern "C" __global__ void normed_cells(const i32* x, const u32* mantissas, u64 rows, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = (short)(scale_cell(x[i], mantissas[i % rows]) >> 14);
}

// Rounds the accumulators of a projection that reads a norm to 16 bits, after adding the bias.
// `bias` is per channel, or null.
extern "C" __global__ void read_cells(const i32* acc, const i32* bias, u64 rows, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = (short)((i32)((u32)acc[i] + (bias ? (u32)bias[i / rows] : 0) + 16384u) >> 15);
}

// Drops `shift` bits of a signed value, with rounding.
__device__ __forceinline__ i32 round_off(u32 v, u32 shift) { return (i32)(v + ((1u << shift) >> 1)) >> shift; }

// Rounds `shift` bits off every cell, after multiplying it by its row's factor unless `factors` is
// null.
extern "C" __global__ void coarsen_cells(const u32* x, const u32* factors, u64 rows, u32 shift, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = round_off(factors ? x[i] * factors[i % rows] : x[i], shift);
}

// Sets `found` if an activation in one of the first `tokens` rows has the magnitude `limit`.
extern "C" __global__ void find_clipped(const i32* x, u64 rows, u64 tokens, u32 limit, u64 n, u32* found) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        if ((x[i] == (i32)limit || x[i] == -(i32)limit) && i % rows < tokens) *found = 1;
}

// Computes the gated product of the activation and the up projection, rounded by `shift` bits.
extern "C" __global__ void gate_cells(const i32* active, const i32* up, u32 shift, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = round_off((u32)active[i] * (u32)up[i], shift);
}

// Adds a branch's output to the residual stream, whose values wrap at `stream_log` bits. For each
// channel, `acc` holds the sums of the low limb followed by those of the high limb, which weighs
// 2^low_bits.
//
// Writes the columns x0, x1 and x2 (the new stream's byte limbs), wrap (what the shift and the
// wrapping discard), top (the high bits of the low sum's carry), and, if there are seven
// `kinds`, low and high (the two sums). Sets `wrapped` if one of the first `tokens` rows wraps.
extern "C" __global__ void added_cells(const i32* acc, const i32* x, const i32* bias, u64 rows, u32 token_log, u32 low_bits, u32 shift, u32 stream_log, u32 kinds, const u64* at, u32 log, u64 tokens, u32* wrapped, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 channel = i / rows, cell = by_blocks(i, n, rows, token_log);
        i64 low = acc[i + channel * rows], high = acc[i + channel * rows + rows], half = 1ll << (low_bits - 1);
        i64 carry = (low + half) >> low_bits, offset = (bias ? bias[channel] : 0) + ((1ll << shift) >> 1);
        i32 moved = (i32)(high + ((i32)(low + half) >> low_bits) + offset) >> shift;
        u32 sum = (u32)x[i] + (u32)moved;
        i32 after = (i32)(sum << (32 - stream_log)) >> (32 - stream_log);
        if ((u32)after != sum && i - channel * rows < tokens) *wrapped = 1;
        out[i] = after;
        for (u32 l = 0; l < 3; l++) put(at, kinds, l, log, cell, limb_of(after, l, 3));
        put(at, kinds, 3, log, cell, high + carry + offset - ((i64)after - x[i]) * (1ll << shift));
        put(at, kinds, 4, log, cell, carry >> 16);
        if (kinds < 7) continue;
        put(at, kinds, 5, log, cell, low);
        put(at, kinds, 6, log, cell, high);
    }
}

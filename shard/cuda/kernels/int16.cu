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
// writes.
#define LEAST_INDEX 4080
#define INDICES_END 16320
#define RECIPROCALS (1ull << 14)
#define LAST_SIGMA 25
#define EXACT_SIGMA 15
#define SCALE_KINDS 84

// Computes every row's normalisation mantissa, the factor by which the norm scales its cells, from
// the output of `norm_sums`: the six sums of products of two of the three byte limbs. If `at` is
// not null, also writes the row's columns: 32 base-4 digits of the sum of squares, a one-hot bit
// for each sigma, the reciprocal, the mantissa in three parts, the retained and the dropped bits of
// the reciprocal, each sum with its two halves, and three carries.
extern "C" __global__ void scale_rows(const u64* sums, u64 eps, const i32* reciprocals, const u64* at, u32 log, u64 rows, u32* mantissas) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < rows; i += step) {
        const u64* own = sums + i;
        u64 s = eps;
        for (u32 x = 0; x < 3; x++)
            for (u32 y = x; y < 3; y++) s += own[pair_of(x, y, 3) * rows] << (8 * (x + y) + (x != y));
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
        for (u32 k = 0; k < 3; k++) values[kind++] = carry = carry_of(own, rows, 3, 1, eps, k, carry - (i64)((s >> (16 * k)) & 65535));
#pragma unroll 1
        for (u32 k = 0; k < SCALE_KINDS; k++) put(at, SCALE_KINDS, k, log, i, values[k]);
    }
}

// Computes a norm's output by scaling each cell with its row's mantissa.
extern "C" __global__ void normed_cells(const i32* x, const u32* mantissas, u64 rows, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        i64 v = x[i], mantissa = mantissas[i % rows];
        // Approximates v mantissa / 2^22. Adding 8192 rounds the shift by 14 bits.
        out[i] = (short)((v * (mantissa >> 8) + (v >> 8) * (mantissa & 255) + 8192) >> 14);
    }
}

// Rounds the accumulators of a projection that reads a norm to 16 bits, after adding the bias.
// `bias` is per channel, or null.
extern "C" __global__ void read_cells(const i32* acc, const i32* bias, u64 rows, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = (short)((i32)((u32)acc[i] + (bias ? (u32)bias[i / rows] : 0) + 16384u) >> 15);
}

// Computes the gated product of the activation and the up projection, rounded by `shift` bits.
extern "C" __global__ void gate_cells(const i32* active, const i32* up, u32 shift, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = (i32)((u32)active[i] * (u32)up[i] + (1u << (shift - 1))) >> shift;
}

// Adds a branch's output to the residual stream, whose values wrap at `stream_log` bits. For each
// channel, `acc` holds the sums of the low limb followed by those of the high limb, which weighs
// 2^low_bits.
//
// Writes the columns x0, x1 and x2 (the new stream's byte limbs), wrap (what the shift and the
// wrapping discard), top (the high bits of the low sum's carry), and low and high (the two sums).
extern "C" __global__ void added_cells(const i32* acc, const i32* x, const i32* bias, u64 rows, u32 token_log, u32 low_bits, u32 shift, u32 stream_log, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 channel = i / rows, cell = by_blocks(i, n, rows, token_log);
        i64 low = acc[i + channel * rows], high = acc[i + channel * rows + rows], half = 1ll << (low_bits - 1);
        i64 carry = (low + half) >> low_bits, offset = (bias ? bias[channel] : 0) + ((1ll << shift) >> 1);
        i32 moved = (i32)(high + ((i32)(low + half) >> low_bits) + offset) >> shift;
        i32 after = (i32)(((u32)x[i] + (u32)moved) << (32 - stream_log)) >> (32 - stream_log);
        for (u32 l = 0; l < 3; l++) put(at, 7, l, log, cell, limb_of(after, l, 3));
        put(at, 7, 3, log, cell, high + carry + offset - ((i64)after - x[i]) * (1ll << shift));
        put(at, 7, 4, log, cell, carry >> 16);
        put(at, 7, 5, log, cell, low);
        put(at, 7, 6, log, cell, high);
        out[i] = after;
    }
}

// Attention channels are in proof order (`HeadOrder` in the protocol crate). From the slowest index
// to the fastest: part (a slice of a head's channels), block of heads (`groups` of them for
// queries, `key_groups` for keys), channel within the part (2^part_log), head within the block
// (2^low_log). A block of queries is 2^token_log consecutive rows.

// Applies the rotary embedding to `n` channel pairs, pairing the first half of each head with the
// second. Cosines and sines have 14 fractional bits, and are indexed by pair and row.
extern "C" __global__ void turn_cells(const i32* y, const i32* cosines, const i32* sines, u64 rows, u32 low_log, u32 part_log, u64 groups, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 place = i / rows >> low_log, pair = ((place >> part_log) / groups << part_log) | (place & ((1ull << part_log) - 1));
        u32 c = (u32)cosines[pair * rows + i % rows], s = (u32)sines[pair * rows + i % rows], a = (u32)y[i], b = (u32)y[n + i];
        out[i] = (short)((i32)(c * a - s * b + 8192u) >> 14);
        out[n + i] = (short)((i32)(s * a + c * b + 8192u) >> 14);
    }
}

// The shape of one block's attention. It has `keys` keys, and arrays have `rows` values per
// channel.
struct BlockShape {
    u64 rows;
    u32 token_log, low_log, part_log, groups, key_groups, keys;
};

// Computes the scores of SIDE consecutive queries against SIDE consecutive keys in registers, so
// that every loaded value is used SIDE times. `i` numbers these squares like the scores.
template <u32 SIDE>
__device__ __forceinline__ void score_square(const u32* q, const u32* k, BlockShape s, u32 parts, u64 i, u32* out) {
    typedef WordRun<SIDE> Side;
    u32 query = (u32)(i * SIDE) & ((1u << s.token_log) - 1), head = (u32)(i * SIDE >> s.token_log) & ((1u << s.low_log) - 1);
    u32 first = (u32)(i * SIDE >> (s.token_log + s.low_log)) * SIDE, key = first % s.keys, group = first / s.keys;
    u64 stride = s.rows << s.low_log;
    Side sums[SIDE] = {};
#pragma unroll 1
    for (u32 part = 0; part < parts; part++) {
        const u32* a = q + (((part * s.groups + group) << (s.part_log + s.low_log)) + head) * s.rows + query;
        const u32* b = k + (((part * s.key_groups + group % s.key_groups) << (s.part_log + s.low_log)) + head) * s.rows + key;
        for (u32 c = 0; c < 1u << s.part_log; c++, a += stride, b += stride) {
            Side queries = *(const Side*)a, keys = *(const Side*)b;
#pragma unroll
            for (u32 e = 0; e < SIDE * SIDE; e++) sums[e / SIDE].w[e % SIDE] += keys.w[e / SIDE] * queries.w[e % SIDE];
        }
    }
#pragma unroll
    for (u32 j = 0; j < SIDE; j++) *(Side*)(out + ((((u64)(first + j) << s.low_log) + head) << s.token_log) + query) = sums[j];
}

// Computes the scores of one block of queries against `keys` keys, indexed by block of heads, key,
// head and query. `q` and `k` point to the first query's and the first key's row. Each of the `n`
// iterations computes a square of `side` by `side` scores, where `side` is 1 or 4.
extern "C" __global__ void block_scores(const u32* q, const u32* k, u64 rows, u32 token_log, u32 low_log, u32 groups, u32 key_groups, u32 keys, u32 side, u32 part_log, u32 parts, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    BlockShape shape = {rows, token_log, low_log, part_log, groups, key_groups, keys};
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        if (side == 4) score_square<4>(q, k, shape, parts, i, out);
        else score_square<1>(q, k, shape, parts, i, out);
    }
}

// The exponential tables have 2^WEIGHT_LOG rows, and WHOLE_MASS bounds the sum of a query's
// weights.
#define WEIGHT_LOG 14
#define WHOLE_MASS (1 << 15)
// The number of softmax rows in a thread block. Their scores for one key are adjacent, and fill one
// 32-byte sector of memory.
#define SOFTMAX_ROWS 8u

// Returns the maximum or the sum of v over the threads that share a softmax row. Every thread must
// make the call, and `shared` must hold SOFTMAX_ROWS values for each warp.
template <bool MAXIMUM>
__device__ __forceinline__ i32 across_row(i32 v, i32* shared) {
    auto join = [](i32 x, i32 y) { return MAXIMUM ? (x > y ? x : y) : x + y; };
    for (u32 distance = SOFTMAX_ROWS; distance < WARP; distance *= 2) v = join(v, (i32)__shfl_xor_sync(ALL_LANES, (u32)v, distance));
    if (blockDim.x == WARP) return v;
    u32 row = threadIdx.x % SOFTMAX_ROWS;
    if (threadIdx.x % WARP < SOFTMAX_ROWS) shared[threadIdx.x / WARP * SOFTMAX_ROWS + row] = v;
    __syncthreads();
    v = shared[row];
#pragma unroll 1
    for (u32 warp = 1; warp < blockDim.x / WARP; warp++) v = join(v, shared[warp * SOFTMAX_ROWS + row]);
    __syncthreads();
    return v;
}

// Computes the softmax witness of one block of queries, and overwrites the scores with their
// weights p. For every score, it writes the columns index (lambda minus the shifted score), beyond
// (1 if that is outside the tables), p and before (the entries of `exp_at` and `exp_before`) and
// sum (the score). For every query, it writes lambda (two parts) and the margins WHOLE_MASS - sum p
// and sum before - WHOLE_MASS - 1.
//
// Lambda is the smallest value, at least the largest visible shifted score, for which the weights
// sum to at most 2^15. A row is one query of one head, and there are `n` of them. Up to 32 threads
// share a row's keys. `visible` starts at the block's first query, and `first_key` is the number of
// the block's first key. `shift` is at least 1, so lambda and the indices fit in 32 bits.
extern "C" __global__ void block_softmax(i32* scores, const i32* exp_at, const i32* exp_before, const u32* visible, u32 token_log, u32 low_log, u32 shift, u32 first_key, u32 keys, const u64* cells, const u64* sums, u64 n) {
    SHARED(i32, shared);
    u64 i = (u64)blockIdx.x * SOFTMAX_ROWS + threadIdx.x % SOFTMAX_ROWS;
    u32 strand = threadIdx.x / SOFTMAX_ROWS, strands = blockDim.x / SOFTMAX_ROWS, row_log = token_log + low_log, apart = 1u << row_log;
    u64 query = i & ((1ull << token_log) - 1), base = ((i >> row_log) * keys << row_log) + (i & (apart - 1));
    // Threads beyond the last row have no keys, but take part in the shuffles and barriers.
    u32 first = i < n ? visible[2 * query] - first_key : 0, end = i < n ? visible[2 * query + 1] - first_key : 0;
    const i32* own = scores + base;
    i32 lambda = -(1 << 30);
    for (u32 j = first + strand; j < end; j += strands) {
        i32 logit = own[(u64)j * apart] >> shift;
        if (logit > lambda) lambda = logit;
    }
    lambda = across_row<true>(lambda, shared);
    // The mass falls as lambda grows, and is zero at the tables' last row, so a binary search over
    // the rows finds lambda.
#pragma unroll 1
    for (u32 step = 1u << (WEIGHT_LOG - 1); step > 0; step /= 2) {
        i32 mass = 0;
        for (u32 j = first + strand; j < end; j += strands) {
            u32 index = (u32)lambda + (step - 1) - (u32)(own[(u64)j * apart] >> shift);
            if (index >> WEIGHT_LOG == 0) mass += exp_at[index];
        }
        // Capping each thread's share keeps the total from overflowing.
        if (across_row<false>(mass > WHOLE_MASS ? WHOLE_MASS + 1 : mass, shared) > WHOLE_MASS) lambda += (i32)step;
    }
    // All threads have read the scores before any is overwritten.
    __syncthreads();
    i32 mass = 0, mass_before = 0;
#pragma unroll 1
    for (u32 j = strand; i < n && j < keys; j += strands) {
        u64 cell = base + (u64)j * apart;
        bool seen = j >= first && j < end;
        i32 score = scores[cell];
        u32 index = seen ? (u32)lambda - (u32)(score >> shift) : 0, log = row_log + token_log;
        bool near = seen && index >> WEIGHT_LOG == 0;
        i32 p = near ? exp_at[index] : 0, before = near ? exp_before[index] : 0;
        put(cells, 5, 0, log, cell, index & ((1u << WEIGHT_LOG) - 1));
        put(cells, 5, 1, log, cell, seen && !near);
        put(cells, 5, 2, log, cell, p);
        put(cells, 5, 3, log, cell, before);
        put(cells, 5, 4, log, cell, score);
        scores[cell] = p;
        mass += p;
        mass_before += before;
    }
    mass = across_row<false>(mass, shared);
    mass_before = across_row<false>(mass_before, shared);
    if (i >= n || strand != 0) return;
    put(sums, 4, 0, row_log, i, lambda & 65535);
    put(sums, 4, 1, row_log, i, lambda >> 16);
    put(sums, 4, 2, row_log, i, WHOLE_MASS - mass);
    put(sums, 4, 3, row_log, i, mass_before - WHOLE_MASS - 1);
}

// Computes the output of SIDE consecutive queries in SIDE consecutive channels of one head, in
// registers. `i` numbers these squares like the output.
template <u32 SIDE>
__device__ __forceinline__ void mix_square(const u32* weights, const u32* v, BlockShape s, u64 i, u32* out) {
    typedef WordRun<SIDE> Side;
    u32 query = (u32)(i * SIDE) & ((1u << s.token_log) - 1), head = (u32)(i * SIDE >> s.token_log) & ((1u << s.low_log) - 1);
    u32 first = (u32)(i * SIDE >> (s.token_log + s.low_log)) * SIDE, inside = first & ((1u << s.part_log) - 1);
    u32 part = (first >> s.part_log) / s.groups, group = (first >> s.part_log) % s.groups, apart = 1u << (s.token_log + s.low_log);
    u64 stride = s.rows << s.low_log;
    const u32* p = weights + (u64)group * s.keys * apart + (head << s.token_log) + query;
    const u32* own = v + (((part * s.key_groups + group % s.key_groups) << s.part_log) + inside) * stride + head * s.rows;
    Side sums[SIDE] = {};
#pragma unroll 2
    for (u32 key = 0; key < s.keys; key += SIDE) {
        Side values[SIDE];
#pragma unroll
        for (u32 c = 0; c < SIDE; c++) values[c] = *(const Side*)(own + c * stride + key);
#pragma unroll
        for (u32 j = 0; j < SIDE; j++, p += apart) {
            Side queries = *(const Side*)p;
#pragma unroll
            for (u32 e = 0; e < SIDE * SIDE; e++) sums[e / SIDE].w[e % SIDE] += values[e / SIDE].w[j] * queries.w[e % SIDE];
        }
    }
#pragma unroll
    for (u32 c = 0; c < SIDE; c++) *(Side*)(out + (first + c) * stride + head * s.rows + query) = sums[c];
}

// Computes the attention output sum_j p v for one block of queries. `v` points to the first key's
// row, and `out` to the first query's row. Each of the `n` iterations computes a square of `side`
// by `side` outputs, where `side` is 1 or 4.
extern "C" __global__ void block_mix(const u32* weights, const u32* v, u64 rows, u32 token_log, u32 low_log, u32 groups, u32 key_groups, u32 keys, u32 side, u32 part_log, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    BlockShape shape = {rows, token_log, low_log, part_log, groups, key_groups, keys};
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        if (side == 4) mix_square<4>(weights, v, shape, i, out);
        else mix_square<1>(weights, v, shape, i, out);
    }
}

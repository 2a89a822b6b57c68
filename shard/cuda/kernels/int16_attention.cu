// Kernels for the attention of an int16 decoder layer, in the layouts of `int16.cu`.

// Attention channels are in proof order (`HeadOrder` in the protocol crate). From the slowest index
// to the fastest: part (a slice of a head's channels), block of heads (`groups` of them for
// queries, `key_groups` for keys), channel within the part (2^part_log), head within the block
// (2^low_log). A block of queries is 2^token_log consecutive rows.

// Applies the rotary embedding to `n` channel pairs, pairing the first half of each head with the
// second. Cosines and sines have 14 fractional bits, and have `table_rows` values per pair.
extern "C" __global__ void turn_cells(const i32* y, const i32* cosines, const i32* sines, u64 table_rows, u64 rows, u32 low_log, u32 part_log, u64 groups, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 place = i / rows >> low_log, pair = ((place >> part_log) / groups << part_log) | (place & ((1ull << part_log) - 1));
        u32 c = (u32)cosines[pair * table_rows + i % rows], s = (u32)sines[pair * table_rows + i % rows], a = (u32)y[i], b = (u32)y[n + i];
        out[i] = (short)((i32)(c * a - s * b + 8192u) >> 14);
        out[n + i] = (short)((i32)(s * a + c * b + 8192u) >> 14);
    }
}

// The shape of one block's attention. It has `keys` keys. Queries and outputs have `rows` values
// per channel, and keys and values `key_rows`.
struct BlockShape {
    u64 rows, key_rows;
    u32 token_log, low_log, part_log, groups, key_groups, keys;
};

// Computes the scores of SIDE consecutive queries against SIDE consecutive keys in registers, so
// that every loaded value is used SIDE times. `i` numbers these squares like the scores.
template <u32 SIDE>
__device__ __forceinline__ void score_square(const u32* q, const u32* k, BlockShape s, u32 parts, u64 i, u32* out) {
    typedef WordRun<SIDE> Side;
    u32 query = (u32)(i * SIDE) & ((1u << s.token_log) - 1), head = (u32)(i * SIDE >> s.token_log) & ((1u << s.low_log) - 1);
    u32 first = (u32)(i * SIDE >> (s.token_log + s.low_log)) * SIDE, key = first % s.keys, group = first / s.keys;
    u64 stride = s.rows << s.low_log, key_stride = s.key_rows << s.low_log;
    Side sums[SIDE] = {};
#pragma unroll 1
    for (u32 part = 0; part < parts; part++) {
        const u32* a = q + (((part * s.groups + group) << (s.part_log + s.low_log)) + head) * s.rows + query;
        const u32* b = k + (((part * s.key_groups + group % s.key_groups) << (s.part_log + s.low_log)) + head) * s.key_rows + key;
        for (u32 c = 0; c < 1u << s.part_log; c++, a += stride, b += key_stride) {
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
extern "C" __global__ void block_scores(const u32* q, const u32* k, u64 rows, u64 key_rows, u32 token_log, u32 low_log, u32 groups, u32 key_groups, u32 keys, u32 side, u32 part_log, u32 parts, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    BlockShape shape = {rows, key_rows, token_log, low_log, part_log, groups, key_groups, keys};
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        if (side == 4) score_square<4>(q, k, shape, parts, i, out);
        else score_square<1>(q, k, shape, parts, i, out);
    }
}

// The exponential tables have 2^WEIGHT_LOG rows.
#define WEIGHT_LOG 14
// log2 of the mark of a far key in a lean layer.
#define FAR_MARK_LOG 17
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

// Returns whether a flag is set for any of the thread block's rows. Every warp has all of them, so
// all threads agree, and reach the same barriers.
__device__ __forceinline__ bool in_any_row(u32 flag) {
    for (u32 distance = 1; distance < SOFTMAX_ROWS; distance *= 2) flag |= __shfl_xor_sync(ALL_LANES, flag, distance);
    return flag;
}

// Returns an exponential table's entry, or 0 beyond its end.
__device__ __forceinline__ i32 exp_entry(const i32* table, u32 index) { return index >> WEIGHT_LOG == 0 ? table[index] : 0; }

// Writes the columns index, beyond, p and before of a key that is `index` below lambda, from column
// `kind` on, adds the last two to the sums, and returns p. If `lean` is 1, there is no column beyond,
// and a far key is marked in index and before. The cells of a key that is not `seen` are 0.
__device__ __forceinline__ i32 put_weight(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell, u32 index, const i32* exp_at, const i32* exp_before, i32& mass, i32& mass_before, u32 lean = 0, bool seen = true) {
    u32 beyond = seen && index >> WEIGHT_LOG != 0, mark = beyond & lean;
    i32 p = seen ? exp_entry(exp_at, index) : 0, before = seen ? exp_entry(exp_before, index) + (i32)(mark << FAR_MARK_LOG) : 0;
    put(at, kinds, kind, log, cell, seen ? (index & ((1u << WEIGHT_LOG) - 1)) | mark << WEIGHT_LOG : 0);
    if (!lean) put(at, kinds, kind + 1, log, cell, beyond);
    put(at, kinds, kind + 2 - lean, log, cell, p);
    put(at, kinds, kind + 3 - lean, log, cell, before);
    mass += p;
    mass_before += before;
    return p;
}

// Writes the first four columns of a softmax row: lambda in two parts, and its two margins.
__device__ __forceinline__ void put_normaliser(const u64* at, u32 kinds, u32 log, u64 row, i32 lambda, i32 whole, i32 mass, i32 mass_before) {
    put(at, kinds, 0, log, row, lambda & 65535);
    put(at, kinds, 1, log, row, lambda >> 16);
    put(at, kinds, 2, log, row, whole - mass);
    put(at, kinds, 3, log, row, mass_before - whole - 1);
}

// Computes the softmax witness of one block of queries, and overwrites the scores with their
// weights p. For every score, it writes the columns index (lambda minus the shifted score), beyond
// (1 if that is outside the tables), p and before (the entries of `exp_at` and `exp_before`) and
// sum (the score). For every query, it writes lambda (two parts) and the margins M - sum p
// and sum before - M - 1, where M is `exp_at[0]`.
//
// Lambda is the smallest value, at least the largest visible shifted score, for which the weights
// sum to at most M. A row is one query of one head, and there are `n` of them. Up to 32 threads
// share a row's keys. `visible` starts at the block's first query, and `first_key` is the number of
// the block's first key. `shift` is at least 1, so lambda and the indices fit in 32 bits.
//
// With a soft cap, the column sum comes from `uncapped`. With attention sinks, `sinks` has a
// shifted score for each head, and every query has its four columns too. Otherwise they are null.
// If `lean` is 1, keys have three columns, and a query's last column counts its far keys.
extern "C" __global__ void block_softmax(i32* scores, const i32* uncapped, const i32* sinks, const i32* exp_at, const i32* exp_before, const u32* visible, u32 token_log, u32 low_log, u32 shift, u32 first_key, u32 keys, u32 lean, const u64* cells, const u64* sums, u64 n) {
    SHARED(i32, shared);
    u64 i = (u64)blockIdx.x * SOFTMAX_ROWS + threadIdx.x % SOFTMAX_ROWS;
    u32 strand = threadIdx.x / SOFTMAX_ROWS, strands = blockDim.x / SOFTMAX_ROWS, row_log = token_log + low_log, apart = 1u << row_log;
    u64 query = i & ((1ull << token_log) - 1), base = ((i >> row_log) * keys << row_log) + (i & (apart - 1));
    // Threads beyond the last row have no keys, but take part in the shuffles and barriers.
    u32 first = i < n ? visible[2 * query] - first_key : 0, end = i < n ? visible[2 * query + 1] - first_key : 0;
    const i32* own = scores + base;
    bool owns_sink = sinks && i < n && strand == 0;
    i32 sink = owns_sink ? sinks[i >> token_log] : -(1 << 30), lambda = sink;
    for (u32 j = first + strand; j < end; j += strands) {
        i32 logit = own[(u64)j * apart] >> shift;
        if (logit > lambda) lambda = logit;
    }
    lambda = across_row<true>(lambda, shared);
    // The mass falls as lambda grows, and is zero at the tables' last row.
    NormaliserSearch search((1 << WEIGHT_LOG) - 1, (u32)exp_at[0]);
#pragma unroll 1
    while (in_any_row(!search.is_done())) {
        u32 probe = (u32)lambda + (u32)search.probe;
        i32 mass = owns_sink ? exp_entry(exp_at, probe - (u32)sink) : 0;
        for (u32 j = first + strand; j < end; j += strands) {
            u32 index = probe - (u32)(own[(u64)j * apart] >> shift);
            if (index >> WEIGHT_LOG == 0) mass += exp_at[index];
        }
        // A thread has at most 513 keys. Capping the share of each of up to 32 threads keeps the total
        // from overflowing too.
        mass = across_row<false>((i32)smaller((u32)mass, 1u << 25), shared);
        if (!search.is_done()) search.record((u32)mass);
    }
    lambda += search.low;
    // All threads have read the scores before any is overwritten.
    __syncthreads();
    i32 mass = 0, mass_before = 0;
#pragma unroll 1
    for (u32 j = strand; i < n && j < keys; j += strands) {
        u64 cell = base + (u64)j * apart;
        bool seen = j >= first && j < end;
        i32 score = scores[cell];
        u32 index = (u32)lambda - (u32)(score >> shift), log = row_log + token_log;
        put(cells, 5 - lean, 4 - lean, log, cell, uncapped ? uncapped[cell] : score);
        scores[cell] = put_weight(cells, 5 - lean, 0, log, cell, index, exp_at, exp_before, mass, mass_before, lean, seen);
    }
    mass = across_row<false>(mass, shared);
    mass_before = across_row<false>(mass_before, shared);
    if (i >= n || strand != 0) return;
    u32 kinds = sinks ? 8 : 4 + lean;
    if (sinks) put_weight(sums, kinds, 4, row_log, i, (u32)lambda - (u32)sink, exp_at, exp_before, mass, mass_before, lean);
    if (lean) {
        put(sums, kinds, kinds - 1, row_log, i, mass_before >> FAR_MARK_LOG);
        mass_before &= (1 << FAR_MARK_LOG) - 1;
    }
    put_normaliser(sums, kinds, row_log, i, lambda, (i32)search.whole, mass, mass_before);
}

// Computes the output of SIDE consecutive queries in SIDE consecutive channels of one head, in
// registers. `i` numbers these squares like the output.
template <u32 SIDE>
__device__ __forceinline__ void mix_square(const u32* weights, const u32* v, BlockShape s, u64 i, u32* out) {
    typedef WordRun<SIDE> Side;
    u32 query = (u32)(i * SIDE) & ((1u << s.token_log) - 1), head = (u32)(i * SIDE >> s.token_log) & ((1u << s.low_log) - 1);
    u32 first = (u32)(i * SIDE >> (s.token_log + s.low_log)) * SIDE, inside = first & ((1u << s.part_log) - 1);
    u32 part = (first >> s.part_log) / s.groups, group = (first >> s.part_log) % s.groups, apart = 1u << (s.token_log + s.low_log);
    u64 stride = s.rows << s.low_log, key_stride = s.key_rows << s.low_log;
    const u32* p = weights + (u64)group * s.keys * apart + (head << s.token_log) + query;
    const u32* own = v + (((part * s.key_groups + group % s.key_groups) << s.part_log) + inside) * key_stride + head * s.key_rows;
    Side sums[SIDE] = {};
#pragma unroll 2
    for (u32 key = 0; key < s.keys; key += SIDE) {
        Side values[SIDE];
#pragma unroll
        for (u32 c = 0; c < SIDE; c++) values[c] = *(const Side*)(own + c * key_stride + key);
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
extern "C" __global__ void block_mix(const u32* weights, const u32* v, u64 rows, u64 key_rows, u32 token_log, u32 low_log, u32 groups, u32 key_groups, u32 keys, u32 side, u32 part_log, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    BlockShape shape = {rows, key_rows, token_log, low_log, part_log, groups, key_groups, keys};
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        if (side == 4) mix_square<4>(weights, v, shape, i, out);
        else mix_square<1>(weights, v, shape, i, out);
    }
}

// Computes one of the two parts of the values in fine attention: their FINE_BITS low bits if `limb`
// is 0, and otherwise the rest.
extern "C" __global__ void value_limbs(const i32* v, u32 limb, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = part_of(v[i], FINE_BITS, limb, 2);
}

// Joins the weighted sums of those parts to the sum with 15 fractional bits. Writes the columns sum
// (of the whole values), coarse, and the carry's limb of `carry_bits` bits and its rest.
extern "C" __global__ void join_limb_sums(const i32* low, const i32* coarse, u64 rows, u32 token_log, u32 carry_bits, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 cell = by_blocks(i, n, rows, token_log);
        i32 carry = low[i] >> FINE_BITS;
        put(at, 4, 0, log, cell, (i64)coarse[i] * (1 << FINE_BITS) + low[i]);
        put(at, 4, 1, log, cell, coarse[i]);
        for (u32 l = 0; l < 2; l++) put(at, 4, 2 + l, log, cell, part_of(carry, carry_bits, l, 2));
        out[i] = coarse[i] + carry;
    }
}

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

// The index of an indexed score whose key is masked.
#define MASKED_INDEX ((1u << WEIGHT_LOG) - 1)

// Writes the columns index, beyond, p and before of a key that is `index` below lambda, from column
// `kind` on, adds the last two to the sums, and returns p. The cells of a key that is not `seen` are 0.
//
// The columns that exist decide the form. A lean layer lacks beyond, and marks a far key in index and
// before. An indexed score has only index, which is then the whole distance.
__device__ __forceinline__ i32 put_weight(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell, u32 index, const i32* exp_at, const i32* exp_before, i32& mass, i32& mass_before, bool seen = true) {
    i32 p = seen ? exp_entry(exp_at, index) : 0, before = seen ? exp_entry(exp_before, index) : 0;
    if (column_of(at, kinds, kind + 2, log, cell)) {
        bool beyond = seen && index >> WEIGHT_LOG != 0;
        u32 mark = beyond && !column_of(at, kinds, kind + 1, log, cell);
        before += (i32)(mark << FAR_MARK_LOG);
        put(at, kinds, kind, log, cell, (i32)(seen ? (index & ((1u << WEIGHT_LOG) - 1)) | mark << WEIGHT_LOG : 0));
        put(at, kinds, kind + 1, log, cell, beyond);
        put(at, kinds, kind + 2, log, cell, p);
        put(at, kinds, kind + 3, log, cell, before);
    } else {
        put(at, kinds, kind, log, cell, (i32)(seen ? index : MASKED_INDEX));
    }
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

// The keys that one thread takes of a softmax row: every `step`-th of those that the query sees.
struct RowKeys {
    // The score of key j is `scores[j << log]`.
    const i32* scores;
    u32 log, shift, first, end, step;
    // The keys between a link's last inherited one and the end of its page, which no query sees.
    u32 gap_start, gap_len;

    __device__ __forceinline__ bool is_in_gap(u32 j) const { return j - gap_start < gap_len; }

    // Calls `visit` with each shifted score. A few loads are in flight at once, because a thread has
    // little else to do.
    template <typename VISIT>
    __device__ __forceinline__ void for_each(VISIT visit) const {
#pragma unroll 1
        for (u32 j = first; j < end; j += 8 * step) {
            i32 loaded[8];
#pragma unroll
            for (u32 k = 0; k < 8; k++) loaded[k] = j + k * step < end ? scores[(u64)(j + k * step) << log] : 0;
#pragma unroll
            for (u32 k = 0; k < 8; k++)
                if (j + k * step < end && !is_in_gap(j + k * step)) visit(loaded[k] >> shift);
        }
    }
};

// Computes the softmax witness of one block of queries, and overwrites the scores with their
// weights p. For every score, it writes the columns index (lambda minus the shifted score), beyond
// (1 if that is outside the tables), p and before (the entries of `exp_at` and `exp_before`) and
// sum (the score). For every query, it writes lambda (two parts), the margins M - sum p
// and sum before - M - 1, where M is `exp_at[0]`, the four columns of its sink, and the number of its
// far keys, which only a lean layer has.
//
// Lambda is the smallest value, at least the largest visible shifted score, for which the weights
// sum to at most M. A row is one query of one head, and there are `n` of them. Up to 32 threads
// share a row's keys. `visible` starts at the block's first query, and `first_key` is the number of
// the block's first key. `shift` is at least 1, so lambda and the indices fit in 32 bits.
//
// With a soft cap, the column sum comes from `uncapped`. With attention sinks, `sinks` has a
// shifted score for each head. Otherwise they are null.
extern "C" __global__ void block_softmax(i32* scores, const i32* uncapped, const i32* sinks, const i32* exp_at, const i32* exp_before, const u32* visible, u32 token_log, u32 low_log, u32 shift, u32 first_key, u32 keys, u32 gap_start, u32 gap_len, const u64* cells, u32 log, const u64* sums, u64 n) {
    SHARED(i32, shared);
    u64 i = (u64)blockIdx.x * SOFTMAX_ROWS + threadIdx.x % SOFTMAX_ROWS;
    u32 strand = threadIdx.x / SOFTMAX_ROWS, strands = blockDim.x / SOFTMAX_ROWS, row_log = token_log + low_log;
    u64 query = i & ((1ull << token_log) - 1), base = ((i >> row_log) * keys << row_log) + (i & ((1u << row_log) - 1));
    // Threads beyond the last row have no keys, but take part in the shuffles and barriers.
    u32 first = i < n ? visible[2 * query] - first_key : 0, end = i < n ? visible[2 * query + 1] - first_key : 0;
    const RowKeys own{scores + base, row_log, shift, first + strand, end, strands, gap_start - first_key, gap_len};
    bool owns_sink = sinks && i < n && strand == 0;
    i32 sink = owns_sink ? sinks[i >> token_log] : -(1 << 30), lambda = sink;
    own.for_each([&](i32 logit) { lambda = logit > lambda ? logit : lambda; });
    lambda = across_row<true>(lambda, shared);
    // The mass falls as lambda grows, and is zero at the tables' last row.
    NormaliserSearch search((1 << WEIGHT_LOG) - 1, (u32)exp_at[0]);
#pragma unroll 1
    while (in_any_row(!search.is_done())) {
        u32 probe = (u32)lambda + (u32)search.probe;
        i32 mass = owns_sink ? exp_entry(exp_at, probe - (u32)sink) : 0;
        own.for_each([&](i32 logit) { mass += exp_entry(exp_at, probe - (u32)logit); });
        // A thread has little more than 1,024 keys, with weights of at most 2^20. Capping the share of
        // each of up to 32 threads keeps the total from overflowing too.
        mass = across_row<false>((i32)smaller((u32)mass, 1u << 25), shared);
        if (!search.is_done()) search.record((u32)mass);
    }
    lambda += search.low;
    // All threads have read the scores before any is overwritten.
    __syncthreads();
    i32 mass = 0, mass_before = 0;
#pragma unroll 1
    for (u32 j = strand; i < n && j < keys; j += strands) {
        u64 cell = base + ((u64)j << row_log);
        i32 score = scores[cell];
        put(cells, 5, 4, log, cell, uncapped ? uncapped[cell] : score);
        scores[cell] = put_weight(cells, 5, 0, log, cell, (u32)lambda - (u32)(score >> shift), exp_at, exp_before, mass, mass_before, j >= first && j < end && !own.is_in_gap(j));
    }
    mass = across_row<false>(mass, shared);
    mass_before = across_row<false>(mass_before, shared);
    if (i >= n || strand != 0) return;
    if (sinks) put_weight(sums, 9, 4, row_log, i, (u32)lambda - (u32)sink, exp_at, exp_before, mass, mass_before);
    if (column_of(sums, 9, 8, row_log, i)) {
        put(sums, 9, 8, row_log, i, mass_before >> FAR_MARK_LOG);
        mass_before &= (1 << FAR_MARK_LOG) - 1;
    }
    put_normaliser(sums, 9, row_log, i, lambda, (i32)search.whole, mass, mass_before);
}

// Joins fine attention's weighted sums, of the values' FINE_BITS low bits and of their rest, to the sum
// with 15 fractional bits. Writes the columns sum (of the whole values), coarse, and the carry's limb of
// `carry_bits` bits and its rest.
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

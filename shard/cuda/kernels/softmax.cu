// The softmax of an int16 decoder: its exponential table, its columns, and the search for the
// normaliser of each row of attention.

// The exponential tables have 2^WEIGHT_LOG rows.
#define WEIGHT_LOG 14
// The index of an indexed score whose key is masked.
#define MASKED_INDEX ((1u << WEIGHT_LOG) - 1)
// log2 of the mark of a far key in a lean layer.
#define FAR_MARK_LOG 17
// The bits of a weight in a row of a WeightTable.
#define WEIGHT_BITS 21

// Returns an exponential table's entry, or 0 beyond its end.
__device__ __forceinline__ i32 exp_entry(const i32* table, u32 index) { return index >> WEIGHT_LOG == 0 ? table[index] : 0; }

// The weight E(index), and above its WEIGHT_BITS the step to E(index - 1).
struct WeightRow {
    u32 packed;
    __device__ __forceinline__ u32 p() const { return packed & ((1u << WEIGHT_BITS) - 1); }
    __device__ __forceinline__ u32 step() const { return packed >> WEIGHT_BITS; }
    __device__ __forceinline__ u32 before() const { return p() + step(); }
};

// A table of `rows` such rows, which is a multiple of four. The last is 0. Those from FIRST on are in
// shared memory, where scattered reads are several times faster than from the cache.
template <u32 FIRST = 0>
struct WeightTable {
    const u32 *all, *staged;
    u32 last;

    // Every thread of the block must call this, and then pass a barrier.
    __device__ __forceinline__ WeightTable(const u32* table, u32 rows, u32* shared) : all(table), staged(shared), last(rows - 1) {
#pragma unroll 8
        for (u32 i = threadIdx.x; i < (rows - FIRST) / 4; i += blockDim.x) ((Piece*)shared)[i] = ((const Piece*)table)[FIRST / 4 + i];
    }

    __device__ __forceinline__ WeightRow operator[](u32 index) const {
        u32 row = smaller(index, last);
        return {(FIRST > 0 && row < FIRST ? all : staged - FIRST)[row]};
    }
};

// The cells of a key that is `distance` below lambda, unless its score is indexed. A lean layer lacks
// the column beyond, and marks a far key in index and before.
struct WeightCells {
    u32 index, beyond, p, before;

    __device__ __forceinline__ WeightCells(u32 distance, u32 weight, u32 weight_before, bool is_lean) : beyond(distance >> WEIGHT_LOG != 0), p(weight) {
        u32 mark = is_lean ? beyond : 0;
        index = (distance & ((1u << WEIGHT_LOG) - 1)) | mark << WEIGHT_LOG;
        before = weight_before + (mark << FAR_MARK_LOG);
    }
};

// Writes those cells to the columns from `kind` on, and returns them.
__device__ __forceinline__ WeightCells put_weight_cells(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell, u32 distance, u32 p, u32 before) {
    const WeightCells cells(distance, p, before, !column_of(at, kinds, kind + 1, log, cell));
    const u32 values[4] = {cells.index, cells.beyond, cells.p, cells.before};
#pragma unroll
    for (u32 k = 0; k < 4; k++) put(at, kinds, kind + k, log, cell, (i32)values[k]);
    return cells;
}

// Does the same with the entries of two tables, and adds p and before to the sums.
__device__ __forceinline__ void put_weight(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell, u32 distance, const i32* exp_at, const i32* exp_before, i32& mass, i32& mass_before) {
    const WeightCells cells = put_weight_cells(at, kinds, kind, log, cell, distance, exp_entry(exp_at, distance), exp_entry(exp_before, distance));
    mass += cells.p;
    mass_before += cells.before;
}

// Writes the first four columns of a softmax row: lambda in two parts, and its two margins.
__device__ __forceinline__ void put_normaliser(const u64* at, u32 kinds, u32 log, u64 row, i32 lambda, i32 whole, i32 mass, i32 mass_before) {
    put(at, kinds, 0, log, row, lambda & 65535);
    put(at, kinds, 1, log, row, lambda >> 16);
    put(at, kinds, 2, log, row, whole - mass);
    put(at, kinds, 3, log, row, mass_before - whole - 1);
}

// A block of queries, which meets `keys` keys. Its scores are indexed by block of heads, key, head and
// query, like their columns. Shared with `scores.rs`.
struct QueryBlock {
    u64 first_score;
    u32 first_key, keys;

    // Returns the index of a key's first score. Each key has 2^row_log in a block of heads.
    __device__ __forceinline__ u64 score(u32 group, u32 key, u32 row_log) const { return first_score + ((u64)(group * keys + key) << row_log); }
};

// The normaliser of one query of one head, and the keys that it sees, counted from its block's first.
struct __align__(16) SoftmaxRow { u32 lambda, first, count, padding; };

// Joins v over the threads that share a row, which are every `rows`-th of the block. Every thread must
// make the call, and `shared` must hold `rows` values for each warp.
template <typename JOIN>
__device__ __forceinline__ i64 across_row(i64 v, u32 rows, i64* shared, JOIN join) {
#pragma unroll 1
    for (u32 distance = rows; distance < WARP; distance *= 2) v = join(v, __shfl_xor_sync(ALL_LANES, v, distance));
    u32 row = threadIdx.x & (rows - 1);
    if (threadIdx.x % WARP < rows) shared[threadIdx.x / WARP * rows + row] = v;
    __syncthreads();
    v = shared[row];
#pragma unroll 1
    for (u32 warp = 1; warp < blockDim.x / WARP; warp++) v = join(v, shared[warp * rows + row]);
    __syncthreads();
    return v;
}

// The number of a thread's loads that are in flight at once.
#define LOGIT_BATCH 16
// Stands for a key that does not exist. A score loses at least one bit, so this is far below every logit.
#define NO_LOGIT (-0x7fffffff)

// The keys that one thread takes of a row: those that equal `strand` modulo `strands`, a power of two.
// The lanes of a warp thus read the same keys, even if their windows differ.
struct RowKeys {
    // The score of key j is `scores[j << log]`.
    const i32* scores;
    u32 log, shift, strand, strands;
    // The query sees the keys from `first` to `end`, except those of a link's gap: between its last
    // inherited one and the end of that page.
    u32 first, end, gap_start, gap_end;

    // Calls `visit` with batches of logits, of which at least the first exists.
    template <typename VISIT>
    __device__ __forceinline__ void for_each(VISIT visit) const {
        u32 stride = strands << log;
#pragma unroll 1
        for (u32 side = 0; side < 2; side++) {
            u32 from = side ? max(first, gap_end) : first, to = side ? end : smaller(end, gap_start);
#pragma unroll 1
            for (u32 j = from + ((strand - from) & (strands - 1)); j < to; j += LOGIT_BATCH * strands) {
                const i32* batch = scores + ((u64)j << log);
                i32 logits[LOGIT_BATCH];
                if (j + (LOGIT_BATCH - 1) * strands < to) {
#pragma unroll
                    for (u32 k = 0; k < LOGIT_BATCH; k++) logits[k] = batch[(u64)k * stride] >> shift;
                } else {
#pragma unroll
                    for (u32 k = 0; k < LOGIT_BATCH; k++) {
                        bool exists = j + k * strands < to;
                        i32 logit = batch[exists ? k * stride : 0] >> shift;
                        logits[k] = exists ? logit : NO_LOGIT;
                    }
                }
                visit(logits);
            }
        }
    }
};

// Finds lambda for each of `n` rows: the smallest value, at least the largest logit that the query sees,
// for which the weights sum to at most M, the table's first. A logit is a score without its `shift` low
// bits. `sinks` has one more logit for each head, or is null.
//
// Writes the columns of a row: lambda (two parts), the margins M - sum p and sum before - M - 1, the four
// of its sink, and the number of its far keys, which only a lean layer has.
//
// A thread block takes `rows` adjacent rows, up to a warp's. One pass over their scores estimates lambda,
// and a second usually confirms it.
extern "C" __global__ void block_softmax(const i32* scores, const QueryBlock* blocks, u32 token_log, u32 low_log, u32 groups, const u32* weights, u32 weight_rows, u32 shift, u32 gap_start, u32 gap_end, const u32* visible, const i32* sinks, u32 rows, const u64* at, u32 n, SoftmaxRow* out) {
    SHARED(u32, shared);
    const WeightTable<> table(weights, weight_rows, shared);
    i64* joined = (i64*)(shared + weight_rows);
    auto add = [](i64 x, i64 y) { return x + y; };
    // Threads beyond the last row repeat it.
    u32 number = blockIdx.x * rows + (threadIdx.x & (rows - 1)), i = smaller(number, n - 1), row_log = token_log + low_log;
    u32 block_number = (i >> row_log) / groups, group = (i >> row_log) % groups, strand = threadIdx.x / rows;
    const QueryBlock block = blocks[block_number];
    const u32* seen = visible + 2 * ((block_number << token_log) + (i & ((1u << token_log) - 1)));
    auto own_key = [&](u32 key) { return max(key, block.first_key) - block.first_key; };
    const RowKeys own{scores + block.score(group, 0, row_log) + (i & ((1u << row_log) - 1)), row_log, shift, strand, blockDim.x / rows, own_key(seen[0]), own_key(seen[1]), own_key(gap_start), own_key(gap_end)};
    bool owns_sink = sinks && strand == 0;
    i32 sink = owns_sink ? sinks[(i >> token_log) % (groups << low_log)] : NO_LOGIT;
    __syncthreads();

    // The mass falls as lambda grows, and is zero at the table's last row.
    NormaliserSearch search(MASKED_INDEX, table[0].p());
    i32 largest = sink;
    u64 rough_mass = owns_sink ? search.whole : 0;
    auto raise_to = [&](i32 logit) {
        rough_mass = rough_mass * table[(u32)logit - (u32)largest].p() >> (31 - __clz((i32)search.whole));
        largest = logit;
    };
    own.for_each([&](const i32 (&logits)[LOGIT_BATCH]) {
        i32 highest = largest;
#pragma unroll
        for (u32 k = 0; k < LOGIT_BATCH; k++) highest = max(highest, logits[k]);
        raise_to(highest);
        u32 sum = 0;
#pragma unroll
        for (u32 k = 0; k < LOGIT_BATCH; k++) sum += table[(u32)highest - (u32)logits[k]].p();
        rough_mass += sum;
    });
    raise_to((i32)across_row(largest, rows, joined, [](i64 x, i64 y) { return x > y ? x : y; }));
    search.estimate(across_row(rough_mass, rows, joined, add));

    u32 lambda, mass, mass_before;
    bool is_found = false;
#pragma unroll 1
    do {
        // Rows that are done keep their sums, and read nothing.
        u32 own_mass = 0, own_steps = 0;
        if (!is_found) {
            lambda = (u32)largest + (u32)search.probe;
            const WeightRow of_sink = table[lambda - (u32)sink];
            own_mass = of_sink.p(), own_steps = of_sink.step();
            own.for_each([&](const i32 (&logits)[LOGIT_BATCH]) {
                u32 packed = 0, steps = 0;
#pragma unroll
                for (i32 logit : logits) {
                    const WeightRow row = table[lambda - (u32)logit];
                    packed += row.packed;
                    steps += row.step();
                }
                // Any mass above the whole is too large, and the total of 128 strands must not overflow.
                own_mass = smaller(own_mass + packed - (steps << WEIGHT_BITS), 1u << 23);
                own_steps += steps;
            });
        }
        i64 both = across_row((i64)own_steps << 32 | own_mass, rows, joined, add);
        if (!is_found) {
            mass = (u32)both;
            mass_before = mass + (u32)(both >> 32);
            i32 probe = search.probe;
            search.record(mass, mass_before);
            is_found = search.probe == probe;
        }
        // Every warp has all rows, so all threads agree, and reach the same barriers.
    } while (!__all_sync(ALL_LANES, is_found));
    auto is_far = [&](i32 logit) { return logit != NO_LOGIT && lambda - (u32)logit > MASKED_INDEX; };
    u32 far = is_far(sink);
    if (column_of(at, 9, 8, row_log, 0)) {
        own.for_each([&](const i32 (&logits)[LOGIT_BATCH]) {
#pragma unroll
            for (i32 logit : logits) far += is_far(logit);
        });
        far = (u32)across_row(far, rows, joined, add);
    }
    if (number >= n || strand != 0) return;
    out[i] = {lambda, own.first, own.end - own.first};
    put_normaliser(at, 9, row_log, i, (i32)lambda, (i32)search.whole, (i32)mass, (i32)mass_before);
    const WeightRow of_sink = table[lambda - (u32)sink];
    put_weight_cells(at, 9, 4, row_log, i, lambda - (u32)sink, of_sink.p(), of_sink.before());
    put(at, 9, 8, row_log, i, (i32)far);
}

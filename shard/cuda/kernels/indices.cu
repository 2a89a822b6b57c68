// Kernels that prove attention weights from their indices (see `backend/indices.rs`).

// Returns the cells from number i on, which is a multiple of COUNT, of columns of 2^log indices that are
// laid end to end. A cell may represent 0 as p.
template <u32 COUNT>
__device__ __forceinline__ WordRun<COUNT> index_cells(const u64* columns, u32 log, u64 i) { return *(const WordRun<COUNT>*)((const u32*)columns[i >> log] + (i & ((1ull << log) - 1))); }

// Raises `largest` to the largest index of n runs of 16.
extern "C" __global__ void largest_index(const u64* columns, u32 log, u32 n, u32* largest) {
    u32 i = blockIdx.x * blockDim.x + threadIdx.x, own = 0;
    if (i >= n) return;
#pragma unroll
    for (u32 k = 0; k < 4; k++)
        for (u32 cell : index_cells<4>(columns, log, 4 * ((u64)k * n + i)).w) own = max(own, mless(cell));
    // The value only rises, so a stale one merely costs an atomic operation.
    if (own > *(volatile u32*)largest) atomicMax(largest, own);
}

// Adds the weights and their steps for 2^query_log indices from `first` on, each times its query's factor.
// A product has 52 bits, and a block has far fewer than 2^12 queries.
template <u32 COUNT>
__device__ __forceinline__ void add_entries(const u64* columns, u32 log, u64 first, u32 query_log, const QM31* factors, const WeightTable<>& table, QSum& weights, QSum& steps) {
#pragma unroll 1
    for (u32 query = 0; query < 1u << query_log; query += COUNT) {
        const WordRun<COUNT> cells = index_cells<COUNT>(columns, log, first + query);
#pragma unroll
        for (u32 k = 0; k < COUNT; k++) {
            const WeightRow row = table[mless(cells.w[k])];
            weights = qwide(factors[query + k], row.p(), weights);
            steps = qwide(factors[query + k], row.step(), steps);
        }
    }
}

// Writes two vectors for each column: the sums over the queries of E(index) and of E(index - 1), each
// times its query's factor. A thread takes all queries of one of the n keys.
extern "C" __global__ void entry_vectors(const u64* columns, u32 log, u32 n, u32 query_log, const QM31* factors, const u32* weight_table, u32 weight_rows, QM31* out) {
    SHARED(u32, shared);
    const WeightTable<> table(weight_table, weight_rows, shared);
    __syncthreads();
    u32 keys = 1u << (log - query_log);
#pragma unroll 1
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        QSum weights = {}, steps = {};
        if (query_log >= 4) add_entries<16>(columns, log, (u64)i << query_log, query_log, factors, table, weights, steps);
        else add_entries<1>(columns, log, (u64)i << query_log, query_log, factors, table, weights, steps);
        QM31* to = out + i + (i & ~(keys - 1));
        const QM31 sum = qfold(weights);
        to[0] = sum;
        to[keys] = qadd(sum, qfold(steps));
    }
}

// log2 of the number of threads of `index_histogram`. Each takes one index of a run.
#define HISTOGRAM_RUN_LOG 9
// The number of runs that are in flight at once.
#define HISTOGRAM_BATCH 8
// The rows of the histogram that a thread block keeps in shared memory.
#define HISTOGRAM_WINDOW (1u << 14)

// Index i of run r has the weight low[i] high[r]. Shared with `indices.rs`.
struct WeightedRuns {
    const u64* columns;
    const QM31 *low, *high;
    u32 log, runs;

    __device__ __forceinline__ u32 index(u32 run, u32 i) const { return mless(index_cells<1>(columns, log, ((u64)run << HISTOGRAM_RUN_LOG) + i).w[0]); }
};

// Adds to a word that stands for its value modulo p. A carry of 2^32 counts 2.
__device__ __forceinline__ void add_modulo(u32* sum, u32 term) {
    while (atomicAdd(sum, term) > ~term) term = 2;
}

// Returns the first row of a window around the mean of some indices. The window contains MASKED_INDEX,
// because so many scores have that index that global additions to its row would wait for each other.
__device__ __forceinline__ u32 window_start(const WeightedRuns& tree) {
    u32 sum = 0, lane = threadIdx.x % WARP;
#pragma unroll
    for (u32 k = lane; k < 4 * WARP; k += WARP) sum += smaller(tree.index(k * tree.runs / (4 * WARP), k * 85 % (1u << HISTOGRAM_RUN_LOG)), 2 * HISTOGRAM_WINDOW);
#pragma unroll
    for (u32 distance = 1; distance < WARP; distance *= 2) sum += __shfl_xor_sync(ALL_LANES, sum, distance);
    return smaller(max(sum / (4 * WARP), HISTOGRAM_WINDOW / 2) - HISTOGRAM_WINDOW / 2, MASKED_INDEX);
}

// Adds the weight of each index of `count` trees to its row. `planes` has all rows of one coordinate, and
// then those of the next. Four adjacent thread blocks read the same runs, and each takes one coordinate.
// Addition modulo p gives the same result in any order.
extern "C" __global__ void index_histogram(const WeightedRuns* trees, u32 count, u32 rows, u32* planes) {
    SHARED(u32, window);
    u32 coordinate = blockIdx.x % 4, parts = gridDim.x / 4, start = window_start(trees[0]);
    u32* plane = planes + coordinate * rows;
    for (u32 i = threadIdx.x; i < HISTOGRAM_WINDOW / 4; i += blockDim.x) ((Piece*)window)[i] = {};
    __syncthreads();
#pragma unroll 1
    for (u32 t = 0; t < count; t++) {
        const WeightedRuns tree = trees[t];
        // The coordinate of a product is a linear function of the other factor.
        u32 form[4];
#pragma unroll
        for (u32 k = 0; k < 4; k++) {
            QM31 x = qmul(tree.low[threadIdx.x], QM31{k == 0, k == 1, k == 2, k == 3});
            form[k] = coordinate == 0 ? x.a : coordinate == 1 ? x.b : coordinate == 2 ? x.c : x.d;
        }
#pragma unroll 1
        for (u32 first = blockIdx.x / 4 * HISTOGRAM_BATCH; first < tree.runs; first += parts * HISTOGRAM_BATCH) {
            u32 indices[HISTOGRAM_BATCH], terms[HISTOGRAM_BATCH];
#pragma unroll
            for (u32 k = 0; k < HISTOGRAM_BATCH; k++) {
                u32 run = smaller(first + k, tree.runs - 1);
                const QM31 high = tree.high[run];
                indices[k] = tree.index(run, threadIdx.x) & (rows - 1);
                terms[k] = mfold(mwide(high.a, form[0], mwide(high.b, form[1], mwide(high.c, form[2], mwide(high.d, form[3], 0)))));
            }
#pragma unroll
            for (u32 k = 0; k < HISTOGRAM_BATCH; k++) {
                if (first + k >= tree.runs) break;
                if (indices[k] - start < HISTOGRAM_WINDOW) add_modulo(window + (indices[k] - start), terms[k]);
                else add_modulo(plane + indices[k], terms[k]);
            }
        }
    }
    __syncthreads();
    for (u32 i = threadIdx.x; i < HISTOGRAM_WINDOW; i += blockDim.x)
        if (window[i]) add_modulo(plane + start + i, window[i]);
}

// Kernels that build or halve many extension-field vectors in one launch (see `backend/vectors.rs`).

// A vector of 2 n elements that is to be halved.
struct HalvingJob { const QM31* from; QM31* to; u64 n; };

// to[i] = from[2i] + r (from[2i+1] - from[2i])
extern "C" __global__ void bind_vectors(const HalvingJob* jobs, const u32* starts, u32 count, QM31 r) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const HalvingJob job = jobs[task.job];
    QFactor challenge = qfactor(r);
#pragma unroll 1
    for (u64 i = task.thread; i < job.n; i += task.threads) job.to[i] = qline(job.from[2 * i], job.from[2 * i + 1], challenge);
}

// to[i] = from[2i] + from[2i+1]
extern "C" __global__ void drop_low_vectors(const HalvingJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const HalvingJob job = jobs[task.job];
#pragma unroll 1
    for (u64 i = task.thread; i < job.n; i += task.threads) job.to[i] = qadd(job.from[2 * i], job.from[2 * i + 1]);
}

// Elements [first, end) of a tensor product over `vars` variables. Its table starts at index
// `table`: a scale, then two factors for each variable, for the values 0 and 1 of its bit.
struct TensorJob { QM31* out; u64 first, end; u32 table, vars; };

// A warp computes a tile of 32 rows of 32 elements at a time, with one lane for each column.
#define TENSOR_ROW_LOG 5u
#define TENSOR_TILE_LOG 10u

// Returns `product` times the factors that bits [from, to) of i select.
__device__ __forceinline__ QM31 times_factors(QM31 product, const QM31* factors, u64 i, u32 from, u32 to) {
#pragma unroll 1
    for (u32 bit = from; bit < to; bit++) product = qmul(factors[2 * bit + (i >> bit & 1)], product);
    return product;
}

// Computes out[i - first] = scale times the product of the factors that the bits of i select. An
// element is the product of a row's factors and of all others, and so takes one multiplication.
extern "C" __global__ void tensor_products(const TensorJob* jobs, const u32* starts, u32 count, const QM31* tables) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const TensorJob job = jobs[task.job];
    const QM31* factors = tables + job.table + 1;
    u32 lane = task.thread % WARP;
    // Lane k holds the factors of row k.
    QM31 rows = times_factors(qone(), factors, lane << TENSOR_ROW_LOG, TENSOR_ROW_LOG, smaller(job.vars, TENSOR_TILE_LOG));
    QM31 column = times_factors(tables[job.table], factors, lane, 0, smaller(job.vars, TENSOR_ROW_LOG));
#pragma unroll 1
    for (u64 tile = (job.first >> TENSOR_TILE_LOG) + task.thread / WARP; tile << TENSOR_TILE_LOG < job.end; tile += task.threads / WARP) {
        u64 i = tile << TENSOR_TILE_LOG | lane;
        QFactor others = qfactor(times_factors(column, factors, i, TENSOR_TILE_LOG, job.vars));
#pragma unroll 2
        for (u32 k = 0; k < WARP; k++, i += WARP) {
            QM31 row = QM31{__shfl_sync(ALL_LANES, rows.a, k), __shfl_sync(ALL_LANES, rows.b, k),
                            __shfl_sync(ALL_LANES, rows.c, k), __shfl_sync(ALL_LANES, rows.d, k)};
            QM31 value = qmul(others, row);
            if (i >= job.first && i < job.end) job.out[i - job.first] = value;
        }
    }
}

// A vector or column with its coefficient.
struct WeightedTerm { QM31 weight; const void* data; u64 unused; };

// A linear combination of terms of n elements each, padded with zeros to `len` elements.
struct CombinationJob { QM31* out; u64 n, len; u32 first_term, term_count; };

template <typename F>
__device__ __forceinline__ void combine_terms(const CombinationJob* jobs, const u32* starts, u32 count, const WeightedTerm* all_terms) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const CombinationJob job = jobs[task.job];
    const WeightedTerm* terms = all_terms + job.first_term;
#pragma unroll 1
    for (u64 i = task.thread; i < job.len; i += task.threads) {
        QSum sum = {};
        u32 term_count = i < job.n ? job.term_count : 0;
#pragma unroll 4
        for (u32 t = 0; t < term_count; t++) qaccumulate(sum, terms[t].weight, ((const F*)terms[t].data)[i]);
        job.out[i] = qfold(sum);
    }
}

// Computes linear combinations of base-field columns.
extern "C" __global__ void combine_columns(const CombinationJob* jobs, const u32* starts, u32 count, const WeightedTerm* terms) {
    combine_terms<u32>(jobs, starts, count, terms);
}

// Computes linear combinations of extension-field vectors.
extern "C" __global__ void combine_vectors(const CombinationJob* jobs, const u32* starts, u32 count, const WeightedTerm* terms) {
    combine_terms<QM31>(jobs, starts, count, terms);
}

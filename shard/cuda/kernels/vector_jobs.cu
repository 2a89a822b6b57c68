// Kernels that build many extension-field vectors in one launch (see `backend/vectors.rs`).

// Elements [first, end) of a tensor product over `vars` variables, at most 32. Its table starts at index
// `table`: a scale, then two factors for each variable, for the values 0 and 1 of its bit.
struct TensorJob { QM31* out; u64 first, end; u32 table, vars; };

// A warp computes a tile of 32 rows of 32 elements at a time, with one lane for each column.
#define TENSOR_ROW_LOG 5u
#define TENSOR_TILE_LOG 10u

// Computes out[i - first] = scale times the product of the factors that the bits of i select. An
// element is the product of a row's factors and of all others, and so takes one multiplication.
extern "C" __global__ void tensor_products(const TensorJob* jobs, const u32* starts, u32 count, const QM31* tables) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const TensorJob job = jobs[task.job];
    u32 lane = task.thread % WARP;
    // Lane b holds the factors of bit b, so that the warp waits for memory only once.
    const QM31* factors = tables + job.table + 1 + 2 * lane;
    const QM31 at_zero = lane < job.vars ? factors[0] : qone(), at_one = lane < job.vars ? factors[1] : qone();
    auto factor = [&](u32 bit, bool is_set) {
        QM31 even = from_lane(at_zero, bit), odd = from_lane(at_one, bit);
        return is_set ? odd : even;
    };
    // Lane k holds the factors of row k, and those of column k.
    QM31 rows = factor(TENSOR_ROW_LOG, lane & 1), column = qmul(tables[job.table], factor(0, lane & 1));
#pragma unroll 1
    for (u32 bit = 1; bit < TENSOR_ROW_LOG; bit++) {
        rows = qmul(rows, factor(TENSOR_ROW_LOG + bit, lane >> bit & 1));
        column = qmul(column, factor(bit, lane >> bit & 1));
    }
#pragma unroll 1
    for (u64 tile = (job.first >> TENSOR_TILE_LOG) + task.thread / WARP; tile << TENSOR_TILE_LOG < job.end; tile += task.threads / WARP) {
        u64 i = tile << TENSOR_TILE_LOG | lane;
        QM31 others = column;
#pragma unroll 1
        for (u32 bit = TENSOR_TILE_LOG; bit < job.vars; bit++) others = qmul(from_lane(i >> lane & 1 ? at_one : at_zero, bit), others);
        const QFactor prepared = qfactor(others);
        u32 row_count = smaller((u32)((job.end - (tile << TENSOR_TILE_LOG) + WARP - 1) / WARP), WARP);
#pragma unroll 2
        for (u32 k = 0; k < row_count; k++, i += WARP) {
            QM31 value = qmul(prepared, from_lane(rows, k));
            if (i >= job.first && i < job.end) job.out[i - job.first] = value;
        }
    }
}

// A vector or column with its coefficient.
struct WeightedTerm { QM31 weight; const void* data; u64 unused; };

// A linear combination of terms of n elements each, padded with zeros to `len` elements.
struct CombinationJob { QM31* out; u64 n, len; u32 first_term, term_count; };

extern "C" __global__ void combine_vectors(const CombinationJob* jobs, const u32* starts, u32 count, const WeightedTerm* all_terms) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const CombinationJob job = jobs[task.job];
    const WeightedTerm* terms = all_terms + job.first_term;
#pragma unroll 1
    for (u64 i = task.thread; i < job.len; i += task.threads) {
        QSum sum = {};
        u32 term_count = i < job.n ? job.term_count : 0;
#pragma unroll 4
        for (u32 t = 0; t < term_count; t++) qaccumulate(sum, terms[t].weight, ((const QM31*)terms[t].data)[i]);
        job.out[i] = qfold(sum);
    }
}

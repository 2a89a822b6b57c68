// Kernels that prove attention weights from their indices (see `backend/indices.rs`).

// Columns of 2^log indices each, laid end to end. A cell may represent 0 as p.
struct IndexColumns {
    const u64* addresses;
    u32 log;
    __device__ __forceinline__ u32 at(u64 i) const { return mless(((const u32*)addresses[i >> log])[i & ((1ull << log) - 1)]); }
};

// Raises `largest` to the largest of n indices.
extern "C" __global__ void largest_index(const u64* columns, u32 log, u64 n, u32* largest) {
    const IndexColumns indices{columns, log};
    u64 step = (u64)gridDim.x * blockDim.x;
    u32 own = 0;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) own = max(own, indices.at(i));
    // The value only rises, so a stale one merely costs an atomic operation.
    if (own > *(volatile u32*)largest) atomicMax(largest, own);
}

// Writes E(index) to out[i], and E(index - 1) to out[n + i]. Both tables end with a 0 in `last_row`.
extern "C" __global__ void index_entries(const u64* columns, u32 log, u64 n, const u32* at, const u32* before, u32 last_row, u32* out) {
    const IndexColumns indices{columns, log};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u32 row = smaller(indices.at(i), last_row);
        out[i] = at[row];
        out[n + i] = before[row];
    }
}

// Adds the weight low[i & (2^low_log - 1)] high[i >> low_log] of each index to its row. Integer
// addition gives the same result in any order.
extern "C" __global__ void index_histogram(const u64* columns, u32 log, u64 n, const QM31* low, const QM31* high, u32 low_log, u32 last_row, Total* rows) {
    const IndexColumns indices{columns, log};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 weight = qmul(low[i & ((1ull << low_log) - 1)], high[i >> low_log]);
        u64* row = rows[indices.at(i) & last_row].coordinates;
        atomicAdd(row, (u64)weight.a);
        atomicAdd(row + 1, (u64)weight.b);
        atomicAdd(row + 2, (u64)weight.c);
        atomicAdd(row + 3, (u64)weight.d);
    }
}

// Writes the leaves 1 / (beta - index) of a weighted tree, with `odd_weight` as the odd numerators.
extern "C" __global__ void weighted_leaves(const u64* columns, u32 log, u64 n, QM31 beta, QM31 odd_weight, QM31* num, QM31* den) {
    const IndexColumns indices{columns, log};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        num[i] = i % 2 ? odd_weight : qone();
        den[i] = qsub(beta, qbase(indices.at(i)));
    }
}

// Writes the layer above a layer of a weighted tree, with its odd numerators times `odd_weight`.
extern "C" __global__ void weighted_parents(const QM31* num, const QM31* den, u64 stored, QM31 odd_weight, QM31* out_num, QM31* out_den) {
    const FractionLayer<QM31> layer{num, den, stored};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; 2 * i < stored; i += step) {
        Fraction<QM31> sum = add_fractions(layer.at(2 * i), layer.at(2 * i + 1));
        out_num[i] = i % 2 ? qmul(odd_weight, sum.num) : sum.num;
        out_den[i] = sum.den;
    }
}

// Kernels over extension-field vectors: products, sums, variable binding and sumcheck rounds. The
// lowest variable is bound first.

// out[i] = low[i & (2^low_log - 1)] * high[i >> low_log]
extern "C" __global__ void outer(const QM31* low, const QM31* high, u32 low_log, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = qmul(low[i & ((1ull << low_log) - 1)], high[i >> low_log]);
}

// Like outer, for a low part of any length.
extern "C" __global__ void outer_any(const QM31* low, const QM31* high, u64 low_len, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = qmul(low[i % low_len], high[i / low_len]);
}

// out[i] = sum_k weights[k] * vectors[k][i]
extern "C" __global__ void weighted_ext(const u64* vectors, const QM31* weights, u32 count, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 sum = qzero();
        for (u32 k = 0; k < count; k++) sum = qadd(sum, qmul(weights[k], ((const QM31*)vectors[k])[i]));
        out[i] = sum;
    }
}

// out[i] = v[2i] + r (v[2i+1] - v[2i])
extern "C" __global__ void bind(const QM31* v, QM31 r, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = qline(v[2 * i], v[2 * i + 1], r);
}

// Computes the sums of f(X, i) k(X, i) over i < n at X = 0, 1, 2. X is the lowest variable: f(X, i)
// is the line through f[2i] and f[2i+1].
extern "C" __global__ void pair_round(const QM31* f, const QM31* k, u64 n, Total* totals) {
    SHARED(QM31, shared);
    QM31 sums[3] = {qzero(), qzero(), qzero()};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 f0 = f[2 * i], f1 = f[2 * i + 1], k0 = k[2 * i], k1 = k[2 * i + 1];
        sums[0] = qadd(sums[0], qmul(f0, k0));
        sums[1] = qadd(sums[1], qmul(f1, k1));
        sums[2] = qadd(sums[2], qmul(qtwo(f0, f1), qtwo(k0, k1)));
    }
    add_block_totals<3>(sums, shared, totals);
}

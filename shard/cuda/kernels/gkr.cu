// Kernels for the sumcheck of a layer of the LogUp tree, two rounds at a time (see
// `backend/gkr.rs`).
//
// Fractions 2 k and 2 k + 1 are the children of node k. The two lowest bits of k are the variables
// X and Y of the two rounds, so a square of four nodes has eight adjacent fractions.

// Number of sums: one for each point of the 3 by 3 grid, and the total weight.
#define GKR_SUMS 10

__device__ __forceinline__ QM31 extended(u32 v) { return qbase(v); }
__device__ __forceinline__ QM31 extended(QM31 v) { return v; }

// The factors of a node's value n0 d1 + n1 d0 + mu d0 d1 = (n0 + mu d0) d1 + n1 d0. Each is linear
// in the children.
template <typename N>
struct NodeFactors { QM31 batched, d1, d0; N n1; };

template <typename N>
__device__ __forceinline__ NodeFactors<N> node_at(const FractionLayer<N>& layer, u64 k, const QFactor& mu) {
    Fraction<N> even = layer.at(2 * k), odd = layer.at(2 * k + 1);
    return {qmuladd(mu, even.den, extended(even.num)), odd.den, even.den, odd.num};
}

// Returns the slopes of the lines through x and y. Their value is the leading coefficient of the
// quadratic along these lines: its value at infinity.
template <typename N>
__device__ __forceinline__ NodeFactors<N> node_slopes(const NodeFactors<N>& x, const NodeFactors<N>& y) {
    return {qsub(y.batched, x.batched), qsub(y.d1, x.d1), qsub(y.d0, x.d0), fsub(y.n1, x.n1)};
}

template <typename N>
__device__ __forceinline__ void add_node(QSum& sum, const QFactor& weight, const NodeFactors<N>& node) {
    QSum value = qwide(qfactor(node.batched), node.d1, QSum{});
    qaccumulate(value, node.d0, node.n1);
    qaccumulate(sum, weight, qfold(value));
}

// Adds the weighted values at X = 0, 1 and infinity to three sums, except to the first `skipped`.
template <typename N>
__device__ __forceinline__ void add_line(QSum (&sums)[3], const QFactor& weight, const NodeFactors<N>& at0, const NodeFactors<N>& at1, u32 skipped = 0) {
    if (skipped < 1) add_node(sums[0], weight, at0);
    if (skipped < 2) add_node(sums[1], weight, at1);
    add_node(sums[2], weight, node_slopes(at0, at1));
}

// The eq weights of squares. That of square i is high[i >> low_log] times, for each lower bit b of
// i, low[2 b + the bit].
struct SquareWeights {
    const QM31 *low, *high;
    u32 low_log;

    __device__ __forceinline__ QFactor of_low_bits(u64 i) const {
        QM31 product = qone();
#pragma unroll 1
        for (u32 b = 0; b < low_log; b++) product = qmul(low[2 * b + (i >> b & 1)], product);
        return qfactor(product);
    }
};

// Sums the weighted values of a layer's squares, for Y and X in {0, 1, infinity}, and the weights
// themselves. The layer's first square has weight number `first`. The host derives the first
// `skipped` sums at Y = 1, so they stay zero.
//
// The number of threads is a multiple of 2^low_log, or at least the number of squares. All squares
// of a thread therefore share their low bits, and it applies that part of the weight only once.
template <typename N>
__device__ __forceinline__ void sum_squares(const FractionLayer<N>& layer, const SquareWeights& weights, u64 first, QM31 mu, u32 skipped, QM31* shared, Total* totals) {
    u64 thread = (u64)blockIdx.x * blockDim.x + threadIdx.x, step = (u64)gridDim.x * blockDim.x;
    QM31 sums[GKR_SUMS] = {};
    if (8 * thread < layer.stored) {
        const QFactor batching = qfactor(mu);
        QSum grid[3][3] = {};
        QM31 total_weight = qzero();
#pragma unroll 1
        for (u64 i = thread; 8 * i < layer.stored; i += step) {
            QM31 high = weights.high[(first + i) >> weights.low_log];
            total_weight = qadd(total_weight, high);
            const QFactor weight = qfactor(high);
            NodeFactors<N> a = node_at(layer, 4 * i, batching), b = node_at(layer, 4 * i + 1, batching);
            add_line(grid[0], weight, a, b);
            NodeFactors<N> c = node_at(layer, 4 * i + 2, batching), d = node_at(layer, 4 * i + 3, batching);
            add_line(grid[1], weight, c, d, skipped);
            add_line(grid[2], weight, node_slopes(a, c), node_slopes(b, d));
        }
        const QFactor weight = weights.of_low_bits(first + thread);
#pragma unroll
        for (u32 k = 0; k < 9; k++) sums[k] = qmul(weight, qfold(grid[k / 3][k % 3]));
        sums[9] = qmul(weight, total_weight);
    }
    add_block_totals<GKR_SUMS>(sums, shared, totals);
}

extern "C" __global__ void gkr_sums_base(const u32* num, const QM31* den, u64 stored, const QM31* low, const QM31* high, u32 low_log, u64 first, QM31 mu, u32 skipped, Total* totals) {
    SHARED(QM31, shared);
    sum_squares(FractionLayer<u32>{num, den, stored}, SquareWeights{low, high, low_log}, first, mu, skipped, shared, totals);
}

extern "C" __global__ void gkr_sums_ext(const QM31* num, const QM31* den, u64 stored, const QM31* low, const QM31* high, u32 low_log, u64 first, QM31 mu, u32 skipped, Total* totals) {
    SHARED(QM31, shared);
    sum_squares(FractionLayer<QM31>{num, den, stored}, SquareWeights{low, high, low_log}, first, mu, skipped, shared, totals);
}

// Binds X and Y, which leaves the two children of one node for each square. `corners` holds the eq
// weights of a square's four nodes at the challenges. Writes n fractions.
template <typename N>
__device__ __forceinline__ void bind_squares(const FractionLayer<N>& layer, const QM31 (&corners)[4], u64 n, LayerOutput<QM31> out) {
    u64 step = (u64)gridDim.x * blockDim.x;
#pragma unroll 1
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QSum num = {}, den = {};
#pragma unroll
        for (u32 k = 0; k < 4; k++) {
            Fraction<N> child = layer.at(8 * (i / 2) + 2 * k + i % 2);
            qaccumulate(num, corners[k], child.num);
            qaccumulate(den, corners[k], child.den);
        }
        out.put(i, {qfold(num), qfold(den)});
    }
}

extern "C" __global__ void gkr_bind_base(const u32* num, const QM31* den, u64 stored, QM31 w0, QM31 w1, QM31 w2, QM31 w3, u64 n, QM31* out_num, QM31* out_den, const u64* tiles, u32 tile_log) {
    bind_squares(FractionLayer<u32>{num, den, stored}, {w0, w1, w2, w3}, n, {out_num, out_den, {tiles, tile_log}});
}

extern "C" __global__ void gkr_bind_ext(const QM31* num, const QM31* den, u64 stored, QM31 w0, QM31 w1, QM31 w2, QM31 w3, u64 n, QM31* out_num, QM31* out_den, const u64* tiles, u32 tile_log) {
    bind_squares(FractionLayer<QM31>{num, den, stored}, {w0, w1, w2, w3}, n, {out_num, out_den, {tiles, tile_log}});
}

// LogUp kernels: they compute the leaves from expressions, build the layers of fractions, and run
// each layer's sumcheck.
//
// Only the first `stored` fractions of a layer are in memory; the rest are implicitly 0/1.

// The kinds of numerator in leaf_block.
#define ONES 0u
#define COLUMN 1u
#define MINUS_COLUMN 2u

// Computes the leaves of a block, starting at row `from`. Depending on `kind`, the numerator is 1,
// source `numerator` or its negation. The denominator is first - sum_k alphas[k] input_k, where
// input_k is the sum of terms[starts[k]..starts[k+1]].
extern "C" __global__ void leaf_block(const Source* sources, const BaseTerm* terms, const u32* starts, const QM31* alphas, u32 inputs,
                                      QM31 first, u32 kind, u32 numerator, u64 from, u64 n, u32* num, QM31* den) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = from + i;
        QM31 d = first;
        for (u32 k = 0; k < inputs; k++) d = qsub(d, qscale(alphas[k], sum_at(sources, terms, starts[k], starts[k + 1], row)));
        den[i] = d;
        num[i] = kind == ONES ? 1 : kind == COLUMN ? base_at(sources[numerator], row) : mneg(base_at(sources[numerator], row));
    }
}

// Writes the attention mask as a column over (i, head, j): 1 if row i may attend to key j.
// `visible` holds the key range [first, end) of each row.
extern "C" __global__ void mask_column(const u32* visible, u32 token_log, u32 heads_log, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = i & ((1ull << token_log) - 1), key = i >> (token_log + heads_log);
        out[i] = key >= visible[2 * row] && key < visible[2 * row + 1];
    }
}

// Writes the indicator column [channel < thresholds[token]], with the token in the low bits of the
// index.
extern "C" __global__ void below_column(const u32* thresholds, u32 token_log, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = (i >> token_log) < thresholds[i & ((1ull << token_log) - 1)];
}

__device__ __forceinline__ QM31 extended(Symbol s) { return qbase(s.v); }
__device__ __forceinline__ QM31 extended(QM31 v) { return v; }
template <typename N>
__device__ __forceinline__ QM31 numerator_at(const N* num, u64 stored, u64 i) { return i < stored ? extended(num[i]) : qzero(); }
__device__ __forceinline__ QM31 denominator_at(const QM31* den, u64 stored, u64 i) { return i < stored ? den[i] : qone(); }

// Computes n fractions of the layer above, each the sum of two adjacent fractions.
template <typename N>
__device__ __forceinline__ void add_pairs(const N* num, const QM31* den, u64 stored, u64 n, QM31* up_num, QM31* up_den) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 n0 = numerator_at<N>(num, stored, 2 * i), n1 = numerator_at<N>(num, stored, 2 * i + 1);
        QM31 d0 = denominator_at(den, stored, 2 * i), d1 = denominator_at(den, stored, 2 * i + 1);
        up_num[i] = qadd(qmul(n0, d1), qmul(n1, d0));
        up_den[i] = qmul(d0, d1);
    }
}

extern "C" __global__ void layer_base(const Symbol* num, const QM31* den, u64 stored, u64 n, QM31* up_num, QM31* up_den) {
    add_pairs<Symbol>(num, den, stored, n, up_num, up_den);
}

extern "C" __global__ void layer_ext(const QM31* num, const QM31* den, u64 stored, u64 n, QM31* up_num, QM31* up_den) {
    add_pairs<QM31>(num, den, stored, n, up_num, up_den);
}

// The values of the four child polynomials at one point: the numerators n0 and n1 and the
// denominators d0 and d1 of the even and the odd child.
struct Four { QM31 v[4]; };

// Reads the even and odd children directly from a layer of fractions.
template <typename N>
struct LayerInput {
    const N* num;
    const QM31* den;
    u64 stored;
    __device__ __forceinline__ Four at(u64 i) const {
        return Four{{numerator_at<N>(num, stored, 2 * i), numerator_at<N>(num, stored, 2 * i + 1), denominator_at(den, stored, 2 * i),
                     denominator_at(den, stored, 2 * i + 1)}};
    }
};

// Reads children after at least one binding: four vectors at stride `room`, with `stored` valid
// elements each.
struct PartsInput {
    const QM31* parts;
    u64 room, stored;
    __device__ __forceinline__ Four at(u64 i) const {
        if (i >= stored) return Four{{qzero(), qzero(), qone(), qone()}};
        return Four{{parts[i], parts[room + i], parts[2 * room + i], parts[3 * room + i]}};
    }
};

// Interpolates each of the four values between `even` and `odd` at r.
__device__ __forceinline__ Four four_line(const Four& even, const Four& odd, QM31 r) {
    Four out;
    for (u32 k = 0; k < 4; k++) out.v[k] = qline(even.v[k], odd.v[k], r);
    return out;
}

// Returns n0 d1 + n1 d0 + mu d0 d1: the parent's numerator and denominator, batched with the
// challenge mu.
__device__ __forceinline__ QM31 gkr_value(const Four& f, QM31 mu) {
    return qadd(qmul(f.v[0], f.v[3]), qmul(qadd(f.v[1], qmul(mu, f.v[3])), f.v[2]));
}

// Adds e q(0), e q(2) and e to the sums, where q is gkr_value along the line through the adjacent
// entries a and b, and e is their eq weight.
__device__ __forceinline__ void gkr_add(const Four& a, const Four& b, QM31 e, QM31 mu, QM31 (&sums)[3]) {
    Four two;
    for (u32 k = 0; k < 4; k++) two.v[k] = qtwo(a.v[k], b.v[k]);
    sums[0] = qadd(sums[0], qmul(e, gkr_value(a, mu)));
    sums[1] = qadd(sums[1], qmul(e, gkr_value(two, mu)));
    sums[2] = qadd(sums[2], e);
}

// The eq weights of the variables after the current one, stored as an outer product: low[i mod
// 2^low_log] high[i >> low_log].
struct Weights {
    const QM31 *low, *high;
    u32 low_log;
    __device__ __forceinline__ QM31 at(u64 i) const { return qmul(low[i & ((1ull << low_log) - 1)], high[i >> low_log]); }
};

// Evaluates a layer's first sumcheck round. Each thread block writes the three sums of gkr_add.
template <typename I>
__device__ __forceinline__ void gkr_evaluate(const I& input, const Weights& weights, QM31 mu, u64 n, QM31* shared, Total* totals) {
    QM31 sums[3] = {qzero(), qzero(), qzero()};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        gkr_add(input.at(2 * i), input.at(2 * i + 1), weights.at(i), mu, sums);
    add_block_totals<3>(sums, shared, totals);
}

// Binds the lowest variable to r, stores the bound values, and evaluates the next round in the same
// pass. `out` receives four vectors at stride `room`, with `kept` elements each.
template <typename I>
__device__ __forceinline__ void gkr_pass(const I& input, const Weights& weights, QM31 mu, QM31 r, u64 n, QM31* out, u64 room, u64 kept, QM31* shared, Total* totals) {
    QM31 sums[3] = {qzero(), qzero(), qzero()};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        Four a = four_line(input.at(4 * i), input.at(4 * i + 1), r), b = four_line(input.at(4 * i + 2), input.at(4 * i + 3), r);
        for (u32 k = 0; k < 4; k++) {
            out[k * room + 2 * i] = a.v[k];
            if (2 * i + 1 < kept) out[k * room + 2 * i + 1] = b.v[k];
        }
        gkr_add(a, b, weights.at(i), mu, sums);
    }
    add_block_totals<3>(sums, shared, totals);
}

extern "C" __global__ void gkr_first_base(const Symbol* num, const QM31* den, u64 stored, const QM31* low, const QM31* high, u32 low_log, QM31 mu, u64 n, Total* totals) {
    SHARED(QM31, shared);
    gkr_evaluate(LayerInput<Symbol>{num, den, stored}, Weights{low, high, low_log}, mu, n, shared, totals);
}

extern "C" __global__ void gkr_first_ext(const QM31* num, const QM31* den, u64 stored, const QM31* low, const QM31* high, u32 low_log, QM31 mu, u64 n, Total* totals) {
    SHARED(QM31, shared);
    gkr_evaluate(LayerInput<QM31>{num, den, stored}, Weights{low, high, low_log}, mu, n, shared, totals);
}

extern "C" __global__ void gkr_bind_base(const Symbol* num, const QM31* den, u64 stored, const QM31* low, const QM31* high, u32 low_log, QM31 mu, QM31 r, u64 n, QM31* out, u64 room, u64 kept, Total* totals) {
    SHARED(QM31, shared);
    gkr_pass(LayerInput<Symbol>{num, den, stored}, Weights{low, high, low_log}, mu, r, n, out, room, kept, shared, totals);
}

extern "C" __global__ void gkr_bind_ext(const QM31* num, const QM31* den, u64 stored, const QM31* low, const QM31* high, u32 low_log, QM31 mu, QM31 r, u64 n, QM31* out, u64 room, u64 kept, Total* totals) {
    SHARED(QM31, shared);
    gkr_pass(LayerInput<QM31>{num, den, stored}, Weights{low, high, low_log}, mu, r, n, out, room, kept, shared, totals);
}

extern "C" __global__ void gkr_bind_parts(const QM31* parts, u64 in_room, u64 stored, const QM31* low, const QM31* high, u32 low_log, QM31 mu, QM31 r, u64 n, QM31* out, u64 room, u64 kept, Total* totals) {
    SHARED(QM31, shared);
    gkr_pass(PartsInput{parts, in_room, stored}, Weights{low, high, low_log}, mu, r, n, out, room, kept, shared, totals);
}

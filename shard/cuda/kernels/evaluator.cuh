// Building blocks of the sumcheck kernels that `backend/evaluator.rs` generates for the constraints
// of each chip (sub-circuit). X is the lowest bit of the row. A factor is linear in X and is stored
// as its values at 0 and 1. A quadratic also stores its leading coefficient, and a cubic stores
// that and its value at 2.

template <typename F> struct Pair { F at0, at1; };
struct Quadratic { QM31 at0, at1, high; };
struct Cubic { QM31 at0, at1, at2, high; };

template <typename F> __device__ __forceinline__ Pair<F> factor(const Source& s, u64 i);
template <> __device__ __forceinline__ Pair<u32> factor<u32>(const Source& s, u64 i) { return {base_at(s, 2 * i), base_at(s, 2 * i + 1)}; }
template <> __device__ __forceinline__ Pair<QM31> factor<QM31>(const Source& s, u64 i) { return {ext_at(s, 2 * i), ext_at(s, 2 * i + 1)}; }

// Returns the constant 1, which stands in for the factors of a monomial that has none.
template <typename F> __device__ __forceinline__ Pair<F> unit();
template <> __device__ __forceinline__ Pair<u32> unit<u32>() { return {1, 1}; }
template <> __device__ __forceinline__ Pair<QM31> unit<QM31>() { return {qone(), qone()}; }

__device__ __forceinline__ QM31 fmul(QM31 x, u32 y) { return qscale(x, y); }
__device__ __forceinline__ QM31 fmul(QM31 x, QM31 y) { return qmul(x, y); }
__device__ __forceinline__ u32 twice(u32 x) { return madd(x, x); }
__device__ __forceinline__ QM31 twice(QM31 x) { return qadd(x, x); }
__device__ __forceinline__ QM31 thrice(QM31 x) { return qadd(twice(x), x); }

// A linear combination of factors. For base elements, a 64-bit sum has room for three products in
// addition to the partly reduced value that `ease` leaves.
template <typename F> struct Line;
template <> struct Line<u32> { u64 at0[4], at1[4]; };
template <> struct Line<QM31> { QM31 at0, at1; };

__device__ __forceinline__ void add(Line<u32>& l, QM31 c, Pair<u32> f) {
    const u32 k[4] = {c.a, c.b, c.c, c.d};
    for (u32 j = 0; j < 4; j++) {
        l.at0[j] += (u64)k[j] * f.at0;
        l.at1[j] += (u64)k[j] * f.at1;
    }
}
__device__ __forceinline__ void add(Line<QM31>& l, QM31 c, Pair<QM31> f) {
    l.at0 = qadd(l.at0, qmul(c, f.at0));
    l.at1 = qadd(l.at1, qmul(c, f.at1));
}
// Partly reduces the sums modulo p, to make room for more products.
__device__ __forceinline__ void ease(Line<u32>& l) {
    for (u32 j = 0; j < 4; j++) {
        l.at0[j] = (l.at0[j] & P31) + (l.at0[j] >> 31);
        l.at1[j] = (l.at1[j] & P31) + (l.at1[j] >> 31);
    }
}
__device__ __forceinline__ void ease(Line<QM31>&) {}
// Fully reduces a linear combination to its values at 0 and 1.
__device__ __forceinline__ Pair<QM31> whole(const Line<u32>& l) {
    return {QM31{mfold(l.at0[0]), mfold(l.at0[1]), mfold(l.at0[2]), mfold(l.at0[3])},
            QM31{mfold(l.at1[0]), mfold(l.at1[1]), mfold(l.at1[2]), mfold(l.at1[3])}};
}
__device__ __forceinline__ Pair<QM31> whole(const Line<QM31>& l) { return {l.at0, l.at1}; }

// sum += line
__device__ __forceinline__ void plus(Quadratic& sum, Pair<QM31> l) {
    sum.at0 = qadd(sum.at0, l.at0);
    sum.at1 = qadd(sum.at1, l.at1);
}
// sum += f line
template <typename F> __device__ __forceinline__ void times(Quadratic& sum, Pair<F> f, Pair<QM31> l) {
    sum.at0 = qadd(sum.at0, fmul(l.at0, f.at0));
    sum.at1 = qadd(sum.at1, fmul(l.at1, f.at1));
    sum.high = qadd(sum.high, fmul(qsub(l.at1, l.at0), fsub(f.at1, f.at0)));
}
__device__ __forceinline__ QM31 at_two(const Quadratic& q) { return qadd(qsub(twice(q.at1), q.at0), twice(q.high)); }
// sum += f q
template <typename F> __device__ __forceinline__ void times(Cubic& sum, Pair<F> f, const Quadratic& q) {
    sum.at0 = qadd(sum.at0, fmul(q.at0, f.at0));
    sum.at1 = qadd(sum.at1, fmul(q.at1, f.at1));
    sum.at2 = qadd(sum.at2, fmul(at_two(q), fsub(twice(f.at1), f.at0)));
    sum.high = qadd(sum.high, fmul(q.high, fsub(f.at1, f.at0)));
}

// Evaluates the monomials of pair i of rows, given the columns `s` and the coefficients `c`.
// Monomials of three factors are added to `k`, and all others to `q`.
template <typename F> __device__ __forceinline__ void evaluate(const Source* s, const QM31* c, u64 i, Quadratic& q, Cubic& k);

// Computes the sums of rest[i] * sum_t c_t * prod s(X, from + i) over i < n, at X = 0..3. `rest`
// holds the eq weights of the variables after X.
template <typename F, bool CUBIC>
__device__ __forceinline__ void round_sums(const Source* s, const QM31* c, const QM31* rest, u64 from, u64 n, QM31* shared, Total* totals) {
    Quadratic q = {qzero(), qzero(), qzero()};
    Cubic k = {qzero(), qzero(), qzero(), qzero()};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        Quadratic row = {qzero(), qzero(), qzero()};
        Cubic row3 = {qzero(), qzero(), qzero(), qzero()};
        evaluate<F>(s, c, from + i, row, row3);
        QM31 weight = rest[i];
        q.at0 = qadd(q.at0, qmul(weight, row.at0));
        q.at1 = qadd(q.at1, qmul(weight, row.at1));
        q.high = qadd(q.high, qmul(weight, row.high));
        if (CUBIC) {
            k.at0 = qadd(k.at0, qmul(weight, row3.at0));
            k.at1 = qadd(k.at1, qmul(weight, row3.at1));
            k.at2 = qadd(k.at2, qmul(weight, row3.at2));
            k.high = qadd(k.high, qmul(weight, row3.high));
        }
    }
    // At 3, a quadratic is 3 q(1) - 2 q(0) + 6 high, a cubic k(0) - 3 k(1) + 3 k(2) + 6 high.
    QM31 q3 = qadd(qsub(thrice(q.at1), twice(q.at0)), thrice(twice(q.high)));
    QM31 k3 = qadd(qadd(k.at0, thrice(qsub(k.at2, k.at1))), thrice(twice(k.high)));
    QM31 sums[4] = {qadd(q.at0, k.at0), qadd(q.at1, k.at1), qadd(at_two(q), k.at2), qadd(q3, k3)};
    add_block_totals<4>(sums, shared, totals);
}

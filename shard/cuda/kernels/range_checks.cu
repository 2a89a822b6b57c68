// Computes the range checks among the leaves of the LogUp tree (see `backend/range_checks.rs`).
// Only one base-field value is stored for each leaf. The sum of M leaves
// is a fraction that is affine in the elementary symmetric polynomials e_1 .. e_M of their values.

// A tile of range checks: its block of the program, and its table.
struct __align__(8) RangeTile { u32 block, table; };

// The coefficients of 1, e_1 .. e_M in a table's fractions. The numerator's last one is zero.
template <u32 M> struct FractionForm { QM31 num[M + 1], den[M + 1]; };

// The values of e_1 .. e_M, in the field F.
template <u32 M, typename F = u32> struct Symmetric { F e[M]; };

// Multiplies out the product of 1 + x T over M values x.
template <u32 M>
__device__ __forceinline__ Symmetric<M> symmetric(const u32* x) {
    Symmetric<M> out = {{x[0]}};
#pragma unroll
    for (u32 j = 1; j < M; j++) {
        out.e[j] = mmul(out.e[j - 1], x[j]);
#pragma unroll
        for (u32 k = j - 1; k > 0; k--) out.e[k] = madd(out.e[k], mmul(out.e[k - 1], x[j]));
        out.e[0] = madd(out.e[0], x[j]);
    }
    return out;
}

// Adds a term of a form. The sum has room for four products with the base field.
__device__ __forceinline__ void add_form_term(QSum& sum, QM31 coefficient, u32 value) { sum = qwide(coefficient, value, sum); }
__device__ __forceinline__ void add_form_term(QSum& sum, QM31 coefficient, QM31 value) { qaccumulate(sum, value, coefficient); }

template <u32 M, typename F>
__device__ __forceinline__ Fraction<QM31> fraction_of(const FractionForm<M>& form, const Symmetric<M, F>& v) {
    QSum num = qsum(form.num[0]), den = qsum(form.den[0]);
#pragma unroll
    for (u32 k = 1; k <= M; k++) {
        if (k < M) add_form_term(num, form.num[k], v.e[k - 1]);
        add_form_term(den, form.den[k], v.e[k - 1]);
    }
    return {qfold(num), qfold(den)};
}

// Computes the values of the 8 n leaves from position `from` of the program on, and their n sums
// of eight, of which a tile has 2^tile_log.
extern "C" __global__ void range_leaves(const Operand* operands, const RowBlock* blocks, const RangeTile* tiles, const FractionForm<4>* forms, u64 from, u64 n, Values<8>* values, QM31* num, QM31* den, const u64* positions, u32 tile_log) {
    u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= n) return;
    const RangeTile tile = tiles[i >> tile_log];
    const RowBlock block = blocks[tile.block];
    const Operand* next = operands + block.first_operand;
    const Values<8> x = evaluate<8>(next, rows_at<8>(block, from + 8 * i));
    values[i] = x;
    if (!num) return;
    const FractionForm<4>& form = forms[tile.table];
    LayerOutput<QM31>{num, den, {positions, tile_log}}.put(i, add_fractions(fraction_of(form, symmetric<4>(x.v)), fraction_of(form, symmetric<4>(x.v + 4))));
}

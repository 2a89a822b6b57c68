// Arithmetic in M31 and its degree-4 extension QM31 = M31[i][u], with i^2 = -1 and u^2 = 2 + i.
// Every value in memory is canonical (below p). Functions are prefixed with m for M31, q for QM31
// and f for either field. The modulus p = 2^31 - 1, and the inverse of 2 modulo p.
#define P31 0x7fffffffu
#define HALF31 0x40000000u

// The element (a + b i) + (c + d i) u.
struct __align__(16) QM31 { u32 a, b, c, d; };

// Returns the smaller value. The assembly keeps the compiler from making a branch of the
// comparison, and then copying whole loops for its two outcomes.
__device__ __forceinline__ u32 smaller(u32 x, u32 y) {
    u32 out;
    asm("min.u32 %0, %1, %2;" : "=r"(out) : "r"(x), "r"(y));
    return out;
}

// Returns x + SIGN y, computed by the multiplier. A multiprocessor runs multiplications beside
// logic, shifts and comparisons, so this relieves a loop that consists mostly of those. Every grid
// has the height 1, but the assembler cannot know that, and so keeps the multiplication.
template <int SIGN = 1>
__device__ __forceinline__ u32 add_on_multiplier(u32 x, u32 y) {
    u32 out;
    asm("mad.lo.u32 %0, %1, %2, %3;" : "=r"(out) : "r"(y), "r"(SIGN * (i32)gridDim.y), "r"(x));
    return out;
}

// Reduces a value below 2 p to canonical form.
__device__ __forceinline__ u32 mless(u32 x) { return smaller(x, x - P31); }
__device__ __forceinline__ u32 madd(u32 x, u32 y) { return mless(x + y); }
__device__ __forceinline__ u32 msub(u32 x, u32 y) { return smaller(x - y, x - y + P31); }
__device__ __forceinline__ u32 mneg(u32 x) { return msub(0, x); }

// Returns x y + z, which is one instruction.
__device__ __forceinline__ u64 mwide(u32 x, u32 y, u64 z) { return (u64)x * y + z; }

// Partly reduces any 64-bit value, using 2^32 = 2 modulo p. The result is below 3 * 2^32. As
// 4 p^2 = 2^64 - 4 * 2^32 + 4, four products of values up to p can be added to it without overflow.
// The assembly takes two instructions, where the compiler would choose six.
__device__ __forceinline__ u64 mease(u64 x) {
    u64 out;
    asm("mad.wide.u32 %0, %1, 2, %2;" : "=l"(out) : "r"((u32)(x >> 32)), "l"((u64)(u32)x));
    return out;
}

// Reduces a value below 2^31 p to canonical form. That covers a sum of 2^15 products of an element
// with 16 bits.
__device__ __forceinline__ u32 mfold_small(u64 x) { return madd((u32)x & P31, __funnelshift_r((u32)x, (u32)(x >> 32), 31)); }

// Reduces any 64-bit value to canonical form.
__device__ __forceinline__ u32 mfold(u64 x) { return mfold_small(mease(x)); }

// Returns x y, given twice y. The product's two words are then its parts above and below 2^31.
__device__ __forceinline__ u32 mmul_doubled(u32 x, u32 doubled) {
    u64 product = (u64)x * doubled;
    return madd((u32)(product >> 32), (u32)product >> 1);
}

// Returns x y. If several products share a factor, it should be y.
__device__ __forceinline__ u32 mmul(u32 x, u32 y) { return mmul_doubled(x, 2 * y); }

// Reduces a signed value, such as a sum of products, to canonical form. A negative high word, read
// as unsigned, is too large by 2^32, which is 2 modulo p.
__device__ __forceinline__ u32 msigned(i64 x) {
    i32 high = (i32)(x >> 32);
    return mfold((u64)((u32)high + 2 * (u32)(high >> 31)) << 32 | (u32)x);
}

// Multiplies a signed byte by a canonical element. Accumulating the result takes one 32-bit
// multiply-add into 64 bits.
__device__ __forceinline__ i64 wide(signed char x, u32 y) { return (i64)(i32)x * (i64)(i32)y; }

// Converts a signed byte to a canonical element.
__device__ __forceinline__ u32 mbyte(signed char v) { return smaller((u32)(i32)v, (u32)(i32)v + P31); }

__device__ __forceinline__ QM31 qzero() { return QM31{0, 0, 0, 0}; }
__device__ __forceinline__ QM31 qone() { return QM31{1, 0, 0, 0}; }
__device__ __forceinline__ QM31 qbase(u32 v) { return QM31{v, 0, 0, 0}; }
__device__ __forceinline__ QM31 qadd(QM31 x, QM31 y) {
    return QM31{madd(x.a, y.a), madd(x.b, y.b), madd(x.c, y.c), madd(x.d, y.d)};
}
__device__ __forceinline__ QM31 qsub(QM31 x, QM31 y) {
    return QM31{msub(x.a, y.a), msub(x.b, y.b), msub(x.c, y.c), msub(x.d, y.d)};
}
__device__ __forceinline__ QM31 qscale(QM31 x, u32 k) {
    return QM31{mmul(x.a, k), mmul(x.b, k), mmul(x.c, k), mmul(x.d, k)};
}

// An element x prepared for multiplication. Multiplying by x is a linear map of the four
// coordinates, and these are the distinct entries of its matrix: s + t i = (2 + i) (c + d i) comes
// from u^2, and a negative entry is stored as p minus its magnitude. Prepare an element once if it
// is a factor of several products, as a challenge is.
struct QFactor { u32 a, b, c, d, s, t, minus_b, minus_d, minus_t; };

__device__ __forceinline__ QFactor qfactor(QM31 x) {
    u32 s = msub(madd(x.c, x.c), x.d), t = madd(madd(x.d, x.d), x.c);
    return QFactor{x.a, x.b, x.c, x.d, s, t, P31 - x.b, P31 - x.d, P31 - t};
}

// A sum of products whose reduction is delayed. Each coordinate may be any 64-bit value.
struct QSum { u64 a, b, c, d; };

__device__ __forceinline__ QSum qsum(QM31 x) { return QSum{x.a, x.b, x.c, x.d}; }
__device__ __forceinline__ QSum qease(QSum x) { return QSum{mease(x.a), mease(x.b), mease(x.c), mease(x.d)}; }
__device__ __forceinline__ QM31 qfold(QSum x) { return QM31{mfold(x.a), mfold(x.b), mfold(x.c), mfold(x.d)}; }

// Returns sum + x k. A sum that comes from qsum or qease has room for four such products.
__device__ __forceinline__ QSum qwide(QM31 x, u32 k, QSum sum) {
    return QSum{mwide(x.a, k, sum.a), mwide(x.b, k, sum.b), mwide(x.c, k, sum.c), mwide(x.d, k, sum.d)};
}

// Returns sum + x y. A sum that comes from qsum or qease has room for one such product.
__device__ __forceinline__ QSum qwide(const QFactor& x, QM31 y, QSum sum) {
    sum = qwide(QM31{x.a, x.b, x.c, x.d}, y.a, sum);
    sum = qwide(QM31{x.minus_b, x.a, x.minus_d, x.c}, y.b, sum);
    sum = qwide(QM31{x.s, x.t, x.a, x.b}, y.c, sum);
    return qwide(QM31{x.minus_t, x.s, x.minus_b, x.a}, y.d, sum);
}

// Adds x y to any sum.
__device__ __forceinline__ void qaccumulate(QSum& sum, const QFactor& x, QM31 y) { sum = qwide(x, y, qease(sum)); }
__device__ __forceinline__ void qaccumulate(QSum& sum, QM31 x, QM31 y) { qaccumulate(sum, qfactor(x), y); }
__device__ __forceinline__ void qaccumulate(QSum& sum, QM31 x, u32 y) { sum = qwide(x, y, qease(sum)); }

// Returns x y + z, at the cost of the product alone.
__device__ __forceinline__ QM31 qmuladd(const QFactor& x, QM31 y, QM31 z) { return qfold(qwide(x, y, qsum(z))); }
__device__ __forceinline__ QM31 qmul(const QFactor& x, QM31 y) { return qmuladd(x, y, qzero()); }
__device__ __forceinline__ QM31 qmul(QM31 x, QM31 y) { return qmul(qfactor(x), y); }

// Returns even + r (odd - even).
__device__ __forceinline__ QM31 qline(QM31 even, QM31 odd, const QFactor& r) { return qmuladd(r, qsub(odd, even), even); }
__device__ __forceinline__ QM31 qline(QM31 even, QM31 odd, QM31 r) { return qline(even, odd, qfactor(r)); }
__device__ __forceinline__ QM31 qline(u32 even, u32 odd, QM31 r) {
    QM31 step = qscale(r, msub(odd, even));
    return QM31{madd(even, step.a), step.b, step.c, step.d};
}
// Evaluates at 2 the line through even (at 0) and odd (at 1).
__device__ __forceinline__ QM31 qtwo(QM31 even, QM31 odd) { return qsub(qadd(odd, odd), even); }

// Overloads for both fields, for use in templates.
__device__ __forceinline__ QM31 lift(u32 v) { return qbase(v); }
__device__ __forceinline__ QM31 lift(QM31 v) { return v; }
__device__ __forceinline__ u32 lift(signed char v) { return mbyte(v); }

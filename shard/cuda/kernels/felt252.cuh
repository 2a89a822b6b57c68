// Arithmetic in Starknet's field, whose modulus is p = 2^251 + 17 2^192 + 1.
//
// An element has nine limbs of 29 bits and is in Montgomery form, that is, multiplied by 2^261 mod
// p (Montgomery 1985). A column of nine limb products fits 64 bits, so a product needs no carry
// chain, only multiply-adds. Loops over limbs are unrolled, because an array stays in registers
// only if its indices are constants.

#define FELT_LIMBS 9
#define LIMB_BITS 29
#define LIMB_MASK ((1u << LIMB_BITS) - 1)
// Limbs 6 and 8 of p. Limb 0 is 1, and the others are zero.
#define MODULUS_6 (17u << 18)
#define MODULUS_8 (1u << 19)

struct Felt { u32 limb[FELT_LIMBS]; };

// Rewrites an integer from digits of FROM bits to digits of TO bits, both lowest first.
template <int FROM, int TO, int IN, int OUT>
__device__ __forceinline__ void regroup(const u32 (&in)[IN], u32 (&out)[OUT]) {
#pragma unroll
    for (int i = 0; i < OUT; i++) {
        u32 digit = 0;
#pragma unroll
        for (int j = 0; j < IN; j++) {
            int shift = FROM * j - TO * i;
            if (shift >= 0 && shift < TO) digit |= in[j] << (shift & 31);
            if (shift < 0 && -shift < FROM) digit |= in[j] >> (-shift & 31);
        }
        out[i] = digit & (~0u >> (32 - TO));
    }
}

// Divides the integer with these column sums by 2^261 mod p. The result exceeds the integer
// quotient by at most p. No column reaches 2^62.
__device__ __forceinline__ Felt felt_divide(u64 (&column)[2 * FELT_LIMBS]) {
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) {
        // Add the multiple of p that clears the low bits of column i. Since p is 1 mod 2^29, that
        // multiple is minus the column.
        u32 multiple = (0u - (u32)column[i]) & LIMB_MASK;
        column[i + 1] += (column[i] + multiple) >> LIMB_BITS;
        column[i + 6] += (u64)multiple * MODULUS_6;
        column[i + 8] += (u64)multiple * MODULUS_8;
    }
    Felt out;
#pragma unroll
    for (int i = 0; i < FELT_LIMBS - 1; i++) {
        column[FELT_LIMBS + i + 1] += column[FELT_LIMBS + i] >> LIMB_BITS;
        out.limb[i] = (u32)column[FELT_LIMBS + i] & LIMB_MASK;
    }
    out.limb[FELT_LIMBS - 1] = (u32)column[2 * FELT_LIMBS - 1];
    return out;
}

// Multiplies elements whose product is below 2^508. The result is below p + 2^247.
__device__ __forceinline__ Felt felt_multiply(const Felt& a, const Felt& b) {
    u64 column[2 * FELT_LIMBS] = {};
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) {
#pragma unroll
        for (int j = 0; j < FELT_LIMBS; j++) column[i + j] += (u64)a.limb[i] * b.limb[j];
    }
    return felt_divide(column);
}

// Like `felt_multiply(a, a)`, with 45 limb products instead of 81.
__device__ __forceinline__ Felt felt_square(const Felt& a) {
    u64 column[2 * FELT_LIMBS] = {};
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) {
        u32 twice = 2 * a.limb[i];
        column[2 * i] += (u64)a.limb[i] * a.limb[i];
#pragma unroll
        for (int j = i + 1; j < FELT_LIMBS; j++) column[i + j] += (u64)twice * a.limb[j];
    }
    return felt_divide(column);
}

// Adds limb by limb, without carries. Apply `felt_reduce` before multiplying the sum.
__device__ __forceinline__ void felt_add(Felt& sum, const Felt& x) {
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) sum.limb[i] += x.limb[i];
}

// Reduces a limb-wise sum of at most ADDED elements minus SUBTRACTED elements, each below 2^253
// with limbs of 29 bits. The result has such limbs again, and is at most slightly above 2^252.
template <u32 ADDED, u32 SUBTRACTED>
__device__ __forceinline__ void felt_reduce(Felt& x) {
    // Each limb borrows enough from the next to cover the subtracted limbs and the multiple of p
    // below, and 16 p covers the top limb. No limb is then negative, or reaches 2^32.
    const u32 borrow = SUBTRACTED + 1;
    static_assert(ADDED + borrow < 8 && SUBTRACTED < 4, "a limb could overflow");
#pragma unroll
    for (int i = 0; i < FELT_LIMBS - 1; i++) {
        x.limb[i] += borrow << LIMB_BITS;
        x.limb[i + 1] -= borrow;
    }
    x.limb[8] += 16 * MODULUS_8;
    // Subtract one p less than the top limb holds, and complete the addition of 16 p.
    u32 multiple = x.limb[8] / MODULUS_8 - 1;
    x.limb[0] += 16 - multiple;
    x.limb[6] += (16 - multiple) * MODULUS_6;
    x.limb[8] = x.limb[8] % MODULUS_8 + MODULUS_8;
#pragma unroll
    for (int i = 0; i < FELT_LIMBS - 1; i++) {
        x.limb[i + 1] += x.limb[i] >> LIMB_BITS;
        x.limb[i] &= LIMB_MASK;
    }
}

// Converts a reduced element from Montgomery form to the integer below p that it stands for.
__device__ __forceinline__ Felt felt_to_integer(const Felt& x) {
    u64 column[2 * FELT_LIMBS] = {};
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) column[i] = x.limb[i];
    // The quotient is at most p, and p stands for zero.
    Felt out = felt_divide(column);
    u32 difference = 0;
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) difference |= out.limb[i] ^ (i == 0 ? 1 : i == 6 ? MODULUS_6 : i == 8 ? MODULUS_8 : 0);
    return difference == 0 ? Felt{} : out;
}

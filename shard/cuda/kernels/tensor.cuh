// Warp-level int8 matrix product on tensor cores: d += a b, where a is 16 x 32 and b is 32 x 8. The
// 32-bit sums wrap. The bytes of either side may be unsigned.
//
// Fragment layout of lane 4 g + t (mma.m16n8k32 in the PTX manual). Each word of a and b packs four
// consecutive values of the summed index k:
//   a[0], a[1]: rows g and g + 8 at k = 4 t; a[2], a[3]: the same rows at k = 4 t + 16
//   b0, b1: column g at k = 4 t and at k = 4 t + 16
//   d[0], d[1]: row g, columns 2 t and 2 t + 1; d[2], d[3]: row g + 8
#if TENSOR_CORES
#define MATRIX_PRODUCT(types) \
    asm volatile("mma.sync.aligned.m16n8k32.row.col.s32." types ".s32 {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};" \
                 : "+r"(d[0]), "+r"(d[1]), "+r"(d[2]), "+r"(d[3]) \
                 : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1))

template <bool A_IS_SIGNED = true, bool B_IS_SIGNED = true>
__device__ __forceinline__ void tensor_add(i32 (&d)[4], const u32 (&a)[4], u32 b0, u32 b1) {
    if (A_IS_SIGNED && B_IS_SIGNED) MATRIX_PRODUCT("s8.s8");
    else if (A_IS_SIGNED) MATRIX_PRODUCT("s8.u8");
    else if (B_IS_SIGNED) MATRIX_PRODUCT("u8.s8");
    else MATRIX_PRODUCT("u8.u8");
}
#else
#define BYTE_PRODUCTS(types) asm("dp4a." types " %0, %1, %2, %0;" : "+r"(d[e]) : "r"(row), "r"(column))

// Without tensor cores, each lane fetches its rows and columns from the lanes that hold them.
template <bool A_IS_SIGNED = true, bool B_IS_SIGNED = true>
__device__ __forceinline__ void tensor_add(i32 (&d)[4], const u32 (&a)[4], u32 b0, u32 b1) {
    u32 lane = threadIdx.x % 32;
#pragma unroll 1
    for (u32 word = 0; word < 8; word++) {
#pragma unroll
        for (u32 e = 0; e < 4; e++) {
            u32 row = __shfl_sync(~0u, word < 4 ? a[e / 2] : a[2 + e / 2], lane / 4 * 4 + word % 4);
            u32 column = __shfl_sync(~0u, word < 4 ? b0 : b1, (lane % 4 * 2 + e % 2) * 4 + word % 4);
            if (A_IS_SIGNED && B_IS_SIGNED) BYTE_PRODUCTS("s32.s32");
            else if (A_IS_SIGNED) BYTE_PRODUCTS("s32.u32");
            else if (B_IS_SIGNED) BYTE_PRODUCTS("u32.s32");
            else BYTE_PRODUCTS("u32.u32");
        }
    }
}
#endif

// planes[k] has byte k of four words, which is how a fragment packs them.
struct BytePlanes { u32 planes[4]; };

__device__ __forceinline__ BytePlanes byte_planes(u32 w0, u32 w1, u32 w2, u32 w3) {
    u32 low01 = __byte_perm(w0, w1, 0x5140), high01 = __byte_perm(w0, w1, 0x7362);
    u32 low23 = __byte_perm(w2, w3, 0x5140), high23 = __byte_perm(w2, w3, 0x7362);
    return {{__byte_perm(low01, low23, 0x5410), __byte_perm(low01, low23, 0x7632), __byte_perm(high01, high23, 0x5410), __byte_perm(high01, high23, 0x7632)}};
}

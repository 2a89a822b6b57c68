// Warp-level int8 matrix product on tensor cores: d += a b, where a is 16 x 32 and b is 32 x 8. The
// 32-bit sums wrap.
//
// Fragment layout of lane 4 g + t (mma.m16n8k32 in the PTX manual). Each word of a and b packs four
// consecutive values of the summed index k:
//   a[0], a[1]: rows g and g + 8 at k = 4 t; a[2], a[3]: the same rows at k = 4 t + 16
//   b0, b1: column g at k = 4 t and at k = 4 t + 16
//   d[0], d[1]: row g, columns 2 t and 2 t + 1; d[2], d[3]: row g + 8
#if TENSOR_CORES
__device__ __forceinline__ void tensor_add(i32 (&d)[4], const u32 (&a)[4], u32 b0, u32 b1) {
    asm volatile("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"
                 : "+r"(d[0]), "+r"(d[1]), "+r"(d[2]), "+r"(d[3])
                 : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
}
// Like tensor_add, with unsigned bytes in b.
__device__ __forceinline__ void tensor_add_unsigned(i32 (&d)[4], const u32 (&a)[4], u32 b0, u32 b1) {
    asm volatile("mma.sync.aligned.m16n8k32.row.col.s32.s8.u8.s32 {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"
                 : "+r"(d[0]), "+r"(d[1]), "+r"(d[2]), "+r"(d[3])
                 : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
}
#endif

// Structs through which kernels read a circuit's columns and terms. They are shared with
// `layout.rs`, which checks their sizes and offsets.

// Describes how a column is read: row i maps to element (i & low_mask) | ((i >> shift & high_mask)
// << place). This lets shorter columns repeat, parameters be indexed by channel, and public tables
// by token and channel.
struct __align__(16) Source {
    u64 data;
    u32 low_mask, shift, high_mask, place;
    // Index of the element stored at `data`. It is non-zero if this GPU holds only its share of a
    // long column.
    u32 first;
    u32 unused;
};

// Marks an absent factor, which counts as 1.
#define NO_SOURCE 0xffffffffu

// A monomial: coef times the product of up to three sources. Absent factors come last.
struct __align__(16) BaseTerm { u32 coef, factors[3]; };

// Monomials of a chip that differ in one factor only: the product of up to two `common` sources
// with the linear combination that the chip's terms [first, end) form.
struct __align__(16) TermGroup { u32 first, end, common[2]; };

__device__ __forceinline__ u32 source_index(const Source& s, u32 i) {
    return ((i & s.low_mask) | (((i >> s.shift) & s.high_mask) << s.place)) - s.first;
}
__device__ __forceinline__ u32 base_at(const Source& s, u32 i) { return ((const u32*)s.data)[source_index(s, i)]; }

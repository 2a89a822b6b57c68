// Helpers that write committed columns and evaluate expressions over them.
//
// A logical array is split into blocks of 2^log cells, each with `kinds` columns. `at` holds the
// columns' device addresses, block by block. That of a column which the circuit lacks is null.
__device__ __forceinline__ u32* column_of(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell) { return (u32*)at[(cell >> log) * kinds + kind]; }

// Returns the canonical element of a value. Adding p to a negative one costs far less than reducing
// 64 bits, and suffices for all but the two ends of the range.
__device__ __forceinline__ u32 element_of(i32 v) {
    u32 shifted = v < 0 ? (u32)v + P31 : (u32)v;
    return shifted < P31 ? shifted : v < 0 ? P31 - 1 : 0;
}
__device__ __forceinline__ u32 element_of(u32 v) { return mfold(v); }
__device__ __forceinline__ u32 element_of(bool v) { return v; }
__device__ __forceinline__ u32 element_of(i64 v) { return msigned(v); }
__device__ __forceinline__ u32 element_of(u64 v) { return msigned((i64)v); }

template <typename T>
__device__ __forceinline__ void put(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell, T value) {
    if (u32* column = column_of(at, kinds, kind, log, cell)) column[cell & ((1ull << log) - 1)] = element_of(value);
}

// Returns limb l of v. Limbs have `bits` bits (8 in limb_of), except that the last of `limbs` takes
// all remaining bits.
__device__ __forceinline__ i32 part_of(i32 v, u32 bits, u32 l, u32 limbs) { return l + 1 == limbs ? v >> (bits * l) : (v >> (bits * l)) & ((1 << bits) - 1); }
__device__ __forceinline__ i32 limb_of(i32 v, u32 l, u32 limbs) { return part_of(v, 8, l, limbs); }

// Saturates v to the range of a signed 16-bit integer.
__device__ __forceinline__ i32 clip16(i64 v) { return v < -32768 ? -32768 : v > 32767 ? 32767 : (i32)v; }

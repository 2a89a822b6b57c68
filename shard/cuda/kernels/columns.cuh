// Helpers that write committed columns and evaluate expressions over them.
//
// A logical array is split into blocks of 2^log cells, each with `kinds` columns. `at` holds the
// columns' device addresses, block by block.
__device__ __forceinline__ void put(const u64* at, u32 kinds, u32 kind, u32 log, u64 cell, i64 value) {
    ((u32*)at[(cell >> log) * kinds + kind])[cell & ((1ull << log) - 1)] = msigned(value);
}

// Returns limb l of v. Limbs have `bits` bits (8 in limb_of), except that the last of `limbs` takes
// all remaining bits.
__device__ __forceinline__ i32 part_of(i32 v, u32 bits, u32 l, u32 limbs) { return l + 1 == limbs ? v >> (bits * l) : (v >> (bits * l)) & ((1 << bits) - 1); }
__device__ __forceinline__ i32 limb_of(i32 v, u32 l, u32 limbs) { return part_of(v, 8, l, limbs); }

// Saturates v to the range of a signed 16-bit integer.
__device__ __forceinline__ i32 clip16(i64 v) { return v < -32768 ? -32768 : v > 32767 ? 32767 : (i32)v; }

// The parts of Merkle trees and grinding that all hash suites share. A digest is 32 bytes, read as
// eight little-endian words. A tree is stored level by level, leaves first.

struct __align__(16) Hash { u32 h[8]; };

// Reads position i of at most eight codewords of n symbols, and pads them with zeros.
__device__ __forceinline__ Hash symbols_at(const u32* words, u32 rows, u64 n, u64 i) {
    Hash symbols;
#pragma unroll
    for (u32 k = 0; k < 8; k++) symbols.h[k] = k < rows ? words[k * n + i] : 0;
    return symbols;
}

// Computes `levels` levels above the 2^depth nodes at `nodes`. Each block builds the subtree over
// 2^levels of these nodes, so it reads only what it wrote itself. `parent` hashes two nodes.
template <typename Parent>
__device__ __forceinline__ void build_levels(Hash* nodes, u32 depth, u32 levels, const Parent& parent) {
#pragma unroll 1
    for (u32 level = 0; level < levels; level++) {
        Hash* above = nodes + (1ull << (depth - level));
        u32 width = 1u << (levels - 1 - level);
#pragma unroll 1
        for (u32 k = threadIdx.x; k < width; k += blockDim.x) {
            u64 i = (u64)blockIdx.x * width + k;
            above[i] = parent(nodes[2 * i], nodes[2 * i + 1]);
        }
        __syncthreads();
        nodes = above;
    }
}

// Searches [from, from + count) for the smallest nonce whose hash has `bits` zero bits, and lowers
// `found` to that nonce. `low_bits` returns the 64 bits of a nonce's hash that are tested.
template <typename LowBits>
__device__ __forceinline__ void search_nonces(u32 bits, u64 from, u64 count, u64* found, const LowBits& low_bits) {
    u64 step = (u64)gridDim.x * blockDim.x;
    u64 mask = bits >= 64 ? ~0ull : (1ull << bits) - 1;
#pragma unroll 1
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < count; i += step) {
        u64 nonce = from + i;
        // `found` only decreases, so reading a stale value merely costs an extra hash.
        if (nonce > *(volatile u64*)found) return;
        if ((low_bits(nonce) & mask) == 0) {
            atomicMin(found, nonce);
            return;
        }
    }
}

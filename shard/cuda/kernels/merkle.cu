// Blake2s kernels for Merkle leaves (one per codeword position), inner tree levels and grinding.

__device__ __forceinline__ u32 rotate(u32 v, u32 by) { return (v >> by) | (v << (32 - by)); }

// The rotations and XORs fill the integer units, so the additions run on the multiplier.
#define BLAKE_STEP(a, b, c, d, x, first, second) \
    v[a] = add_on_multiplier(add_on_multiplier(x, v[a]), v[b]); v[d] = rotate(v[d] ^ v[a], first); \
    v[c] = add_on_multiplier(v[c], v[d]); v[b] = rotate(v[b] ^ v[c], second);
#define BLAKE_G(a, b, c, d, x, y) BLAKE_STEP(a, b, c, d, x, 16, 12) BLAKE_STEP(a, b, c, d, y, 8, 7)

#define BLAKE_ROUND(s0, s1, s2, s3, s4, s5, s6, s7, s8, s9, sa, sb, sc, sd, se, sf) \
    BLAKE_G(0, 4, 8, 12, m[s0], m[s1]) BLAKE_G(1, 5, 9, 13, m[s2], m[s3]) \
    BLAKE_G(2, 6, 10, 14, m[s4], m[s5]) BLAKE_G(3, 7, 11, 15, m[s6], m[s7]) \
    BLAKE_G(0, 5, 10, 15, m[s8], m[s9]) BLAKE_G(1, 6, 11, 12, m[sa], m[sb]) \
    BLAKE_G(2, 7, 8, 13, m[sc], m[sd]) BLAKE_G(3, 4, 9, 14, m[se], m[sf])

struct Block { u32 m[16]; };

// Returns the initial state of an unkeyed 32-byte hash with this personalisation.
__device__ __forceinline__ Hash hash_start(u32 personal0, u32 personal1) {
    return Hash{{0x6a09e667u ^ 0x01010020u, 0xbb67ae85u, 0x3c6ef372u, 0xa54ff53au, 0x510e527fu, 0x9b05688cu, 0x1f83d9abu ^ personal0,
                 0x5be0cd19u ^ personal1}};
}

// Compresses one block. `bytes` is the total length absorbed, including this block.
__device__ __forceinline__ void hash_block(Hash& state, const Block& block, u64 bytes, bool last) {
    const u32* m = block.m;
    u32 v[16] = {state.h[0], state.h[1], state.h[2], state.h[3], state.h[4], state.h[5], state.h[6], state.h[7],
                 0x6a09e667u, 0xbb67ae85u, 0x3c6ef372u, 0xa54ff53au, 0x510e527fu ^ (u32)bytes, 0x9b05688cu ^ (u32)(bytes >> 32),
                 last ? ~0x1f83d9abu : 0x1f83d9abu, 0x5be0cd19u};
    BLAKE_ROUND(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15)
    BLAKE_ROUND(14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3)
    BLAKE_ROUND(11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4)
    BLAKE_ROUND(7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8)
    BLAKE_ROUND(9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13)
    BLAKE_ROUND(2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9)
    BLAKE_ROUND(12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11)
    BLAKE_ROUND(13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10)
    BLAKE_ROUND(6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5)
    BLAKE_ROUND(10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0)
    for (u32 i = 0; i < 8; i++) state.h[i] ^= v[i] ^ v[i + 8];
}

// Personalisation words: "obk:leaf", "obk:node", "obk:join", and the transcript's "obk:t\0\0" with
// its grinding domain.
#define LEAF_0 0x3a6b626fu
#define LEAF_1 0x6661656cu
#define NODE_1 0x65646f6eu
#define JOINT_1 0x6e696f6au
#define GRIND_1 0x05000074u

// Absorbs `rows` more symbols into the leaf hash state of every position. `before` of the leaf's
// `total` rows have already been absorbed. The last call writes `leaves` instead of `states`, and
// every other must absorb a multiple of 16 rows. Position i of row r is words[r * n + i].
extern "C" __global__ void absorb_rows(const u32* words, u32 rows, u64 n, u64 before, u64 total, Hash* states, Hash* leaves) {
    u64 step = (u64)gridDim.x * blockDim.x;
    bool last = before + rows == total;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        Hash state = before == 0 ? hash_start(LEAF_0, LEAF_1) : states[i];
        for (u32 first = 0; first < rows; first += 16) {
            Block block;
            u32 count = rows - first < 16 ? rows - first : 16;
            const u32* symbols = words + first * n + i;
            // A codeword has at most 2^28 symbols, so these offsets fit in 32 bits.
            if (count == 16)
                for (u32 k = 0; k < 16; k++) block.m[k] = symbols[k * (u32)n];
            else
                for (u32 k = 0; k < 16; k++) block.m[k] = k < count ? symbols[k * (u32)n] : 0;
            hash_block(state, block, 4 * (before + first + count), last && first + count == rows);
        }
        (last ? leaves : states)[i] = state;
    }
}

// Writes the parts that at most eight codewords have in the leaves of a joint tree.
extern "C" __global__ void pack_parts(const u32* words, u32 rows, u64 n, Hash* parts) {
    u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x;
    if (i < n) parts[i] = symbols_at(words, rows, n, i);
}

// Absorbs part `index` of `count` into every leaf of a joint tree. The last call writes `leaves`.
// Two parts fill a block, so n waiting parts follow the n states.
extern "C" __global__ void absorb_parts(const Hash* parts, u32 index, u32 count, u64 n, Hash* states, Hash* leaves) {
    u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= n) return;
    bool last = index + 1 == count;
    Hash first = parts[i], second = {};
    if (index % 2 == 1) {
        second = first;
        first = states[n + i];
    } else if (!last) {
        states[n + i] = first;
        return;
    }
    Block block;
    for (u32 k = 0; k < 8; k++) {
        block.m[k] = first.h[k];
        block.m[8 + k] = second.h[k];
    }
    Hash state = index < 2 ? hash_start(LEAF_0, JOINT_1) : states[i];
    hash_block(state, block, 32 * (index + 1), last);
    (last ? leaves : states)[i] = state;
}

// Hashes each run of `per_leaf` consecutive words, a multiple of four, into one leaf.
extern "C" __global__ void hash_blocks(const u32* words, u32 per_leaf, u64 n, Hash* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        Hash state = hash_start(LEAF_0, LEAF_1);
        for (u32 first = 0; first < per_leaf; first += 16) {
            Block block;
            u32 count = per_leaf - first < 16 ? per_leaf - first : 16;
            for (u32 k = 0; k < 16; k += 4) {
                Piece piece = k < count ? *(const Piece*)(words + i * per_leaf + first + k) : Piece{};
                for (u32 j = 0; j < 4; j++) block.m[k + j] = piece.w[j];
            }
            hash_block(state, block, 4 * (first + count), first + count == per_leaf);
        }
        out[i] = state;
    }
}

__device__ __forceinline__ Hash hash_pair(const Hash& left, const Hash& right) {
    Block block;
    for (u32 k = 0; k < 8; k++) {
        block.m[k] = left.h[k];
        block.m[8 + k] = right.h[k];
    }
    Hash state = hash_start(LEAF_0, NODE_1);
    hash_block(state, block, 64, true);
    return state;
}

struct BlakeParent {
    __device__ __forceinline__ Hash operator()(const Hash left, const Hash right) const { return hash_pair(left, right); }
};

// Computes `levels` tree levels above 2^depth nodes, with one thread block for each subtree.
extern "C" __global__ void tree_levels(Hash* nodes, u32 depth, u32 levels) { build_levels(nodes, depth, levels, BlakeParent{}); }

struct BlakeNonce {
    Hash prefix;
    __device__ __forceinline__ u64 operator()(u64 nonce) const {
        Block block;
        for (u32 k = 0; k < 16; k++) block.m[k] = k < 8 ? prefix.h[k] : 0;
        block.m[8] = (u32)nonce;
        block.m[9] = (u32)(nonce >> 32);
        Hash state = hash_start(LEAF_0, GRIND_1);
        hash_block(state, block, 40, true);
        return (u64)state.h[1] << 32 | state.h[0];
    }
};

// Lowers `found` to the smallest nonce in [from, from + count) whose hash has `bits` zero bits.
extern "C" __global__ void grind(const Hash* prefix, u32 bits, u64 from, u64 count, u64* found) {
    search_nonces(bits, from, count, found, BlakeNonce{*prefix});
}

// Poseidon252 kernels for Merkle leaves, inner tree levels and grinding. Each thread computes whole
// hashes. The kernels take the arguments of their namesakes in merkle.cu, followed by the
// constants.
//
// A digest is a field element in big-endian bytes. Each kernel contains the permutation once, as a
// loop over its rounds, so that this module compiles quickly.

// Rounds that cube all three elements, before and again after those that cube only the last one.
#define HALF_FULL_ROUNDS 4
#define ROUNDS 91
// Symbols of 31 bits that are packed into one element.
#define SYMBOLS_PER_FELT 8
// The domains in the tags of a leaf, and of a leaf of a joint tree.
#define LEAF_DOMAIN 16
#define JOINT_LEAF_DOMAIN 17

struct State { Felt a, b, c; };
// The padding lets a thread load a round's constants 16 bytes at a time.
struct __align__(16) RoundConstants { State add; u32 padding; };

struct PoseidonConstants {
    // The constants of every round in Montgomery form, and zeros for the reduction after the last.
    RoundConstants rounds[ROUNDS + 1];
    // 2^522 mod p. Multiplying an integer by it gives the integer's Montgomery form.
    Felt r_squared;
    // The third element of the state that hashes two nodes.
    Felt two;
};

__device__ __forceinline__ Felt cube(const Felt& x) { return felt_multiply(felt_square(x), x); }

// Applies the MDS matrix. Limbs may wrap around until they are reduced.
__device__ __forceinline__ void mix(State& s) {
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) {
        u32 a = s.a.limb[i], b = s.b.limb[i], c = s.c.limb[i];
        s.a.limb[i] = 3 * a + b + c;
        s.b.limb[i] = a - b + c;
        s.c.limb[i] = a + b - 2 * c;
    }
}

// Applies Starknet's permutation. Each element may be the sum of two reduced ones, and ends
// reduced.
__device__ __forceinline__ void permute(State& s, const PoseidonConstants* constants) {
#pragma unroll 1
    for (u32 round = 0;; round++) {
        const RoundConstants k = constants->rounds[round];
        felt_add(s.a, k.add.a);
        felt_add(s.b, k.add.b);
        felt_add(s.c, k.add.c);
        felt_reduce<6, 0>(s.a);
        felt_reduce<3, 1>(s.b);
        felt_reduce<3, 2>(s.c);
        if (round == ROUNDS) return;
        if (round < HALF_FULL_ROUNDS || round >= ROUNDS - HALF_FULL_ROUNDS) {
            s.a = cube(s.a);
            s.b = cube(s.b);
        }
        s.c = cube(s.c);
        mix(s);
    }
}

// Returns the element of the integer with these digits of BITS bits, lowest first.
template <int BITS, int COUNT>
__device__ __forceinline__ Felt from_digits(const u32 (&digits)[COUNT], const PoseidonConstants* constants) {
    Felt integer;
    regroup<BITS, LIMB_BITS>(digits, integer.limb);
    return felt_multiply(integer, constants->r_squared);
}

__device__ __forceinline__ u32 reverse_bytes(u32 v) { return v << 24 | (v & 0xff00) << 8 | (v >> 8 & 0xff00) | v >> 24; }

__device__ __forceinline__ Felt from_digest(const Hash digest, const PoseidonConstants* constants) {
    u32 words[8];
#pragma unroll
    for (int i = 0; i < 8; i++) words[i] = reverse_bytes(digest.h[7 - i]);
    return from_digits<32>(words, constants);
}

__device__ __forceinline__ Hash to_digest(const Felt& x) {
    u32 words[8];
    regroup<LIMB_BITS, 32>(felt_to_integer(x).limb, words);
    Hash digest;
#pragma unroll
    for (int i = 0; i < 8; i++) digest.h[i] = reverse_bytes(words[7 - i]);
    return digest;
}

// Returns the state of a leaf of `symbols` symbols after its tag was added.
__device__ __forceinline__ State start_leaf(u32 symbols, const PoseidonConstants* constants) {
    const u32 tag[2] = {symbols, LEAF_DOMAIN};
    return State{from_digits<32>(tag, constants), {}, {}};
}

// Absorbs element e of a leaf. The sponge adds the tag, the elements and a final 1 alternately to
// `a` and `b`, and permutes after each `b` and at the end. So even elements go to `b`.
__device__ __forceinline__ void absorb_element(State& s, const Felt& element, u32 e, bool is_final_one, const PoseidonConstants* constants) {
#pragma unroll
    for (int i = 0; i < FELT_LIMBS; i++) {
        s.a.limb[i] += e % 2 == 1 ? element.limb[i] : 0;
        s.b.limb[i] += e % 2 == 0 ? element.limb[i] : 0;
    }
    if (e % 2 == 0 || is_final_one) permute(s, constants);
}

// Absorbs `count` symbols, `stride` words apart, into a leaf that has absorbed a multiple of 16.
__device__ __forceinline__ void absorb_symbols(State& s, const u32* symbols, u64 stride, u32 count, bool last, const PoseidonConstants* constants) {
    u32 packed = (count + SYMBOLS_PER_FELT - 1) / SYMBOLS_PER_FELT;
#pragma unroll 1
    for (u32 e = 0; e < packed + last; e++) {
        u32 digits[SYMBOLS_PER_FELT];
#pragma unroll
        for (u32 k = 0; k < SYMBOLS_PER_FELT; k++) {
            u32 index = SYMBOLS_PER_FELT * e + k;
            digits[k] = index < count ? symbols[index * stride] : 0;
        }
        bool is_final_one = e == packed;
        if (is_final_one) digits[0] = 1;
        absorb_element(s, from_digits<31>(digits, constants), e, is_final_one, constants);
    }
}

extern "C" __global__ void poseidon_absorb_rows(const u32* words, u32 rows, u64 n, u64 before, u64 total, State* states, Hash* leaves, const PoseidonConstants* constants) {
    u64 step = (u64)gridDim.x * blockDim.x;
    bool last = before + rows == total;
#pragma unroll 1
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        State s = before == 0 ? start_leaf((u32)total, constants) : states[i];
        absorb_symbols(s, words + i, n, rows, last, constants);
        if (last) leaves[i] = to_digest(s.a);
        else states[i] = s;
    }
}

extern "C" __global__ void poseidon_pack_parts(const u32* words, u32 rows, u64 n, Hash* parts, const PoseidonConstants* constants) {
    u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= n) return;
    u32 packed[8];
    regroup<31, 32>(symbols_at(words, rows, n, i).h, packed);
    Hash part;
#pragma unroll
    for (int k = 0; k < 8; k++) part.h[k] = reverse_bytes(packed[7 - k]);
    parts[i] = part;
}

extern "C" __global__ void poseidon_absorb_parts(const Hash* parts, u32 index, u32 count, u64 n, State* states, Hash* leaves, const PoseidonConstants* constants) {
    u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= n) return;
    bool last = index + 1 == count;
    const u32 tag[2] = {count, JOINT_LEAF_DOMAIN};
    State s = index == 0 ? State{from_digits<32>(tag, constants), {}, {}} : states[i];
#pragma unroll 1
    for (u32 e = index; e <= index + last; e++) {
        Hash part = {{0, 0, 0, 0, 0, 0, 0, reverse_bytes(1)}};
        if (e < count) part = parts[i];
        absorb_element(s, from_digest(part, constants), e, e == count, constants);
    }
    if (last) leaves[i] = to_digest(s.a);
    else states[i] = s;
}

extern "C" __global__ void poseidon_hash_blocks(const u32* words, u32 per_leaf, u64 n, Hash* out, const PoseidonConstants* constants) {
    u64 step = (u64)gridDim.x * blockDim.x;
#pragma unroll 1
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        State s = start_leaf(per_leaf, constants);
        absorb_symbols(s, words + i * per_leaf, 1, per_leaf, true, constants);
        out[i] = to_digest(s.a);
    }
}

struct PoseidonParent {
    const PoseidonConstants* constants;
    __device__ __forceinline__ Hash operator()(const Hash& left, const Hash& right) const {
        State s = {from_digest(left, constants), from_digest(right, constants), constants->two};
        permute(s, constants);
        return to_digest(s.a);
    }
};

extern "C" __global__ void poseidon_tree_levels(Hash* nodes, u32 depth, u32 levels, const PoseidonConstants* constants) {
    build_levels(nodes, depth, levels, PoseidonParent{constants});
}

struct PoseidonNonce {
    const State* prefix;
    const PoseidonConstants* constants;
    __device__ __forceinline__ u64 operator()(u64 nonce) const {
        const u32 words[2] = {(u32)nonce, (u32)(nonce >> 32)};
        State s = *prefix;
        felt_add(s.a, from_digits<32>(words, constants));
        permute(s, constants);
        u32 low[2];
        regroup<LIMB_BITS, 32>(felt_to_integer(s.a).limb, low);
        return (u64)low[1] << 32 | low[0];
    }
};

// `prefix` is the state of the sponge with everything but the nonce added, in Montgomery form.
extern "C" __global__ void poseidon_grind(const State* prefix, u32 bits, u64 from, u64 count, u64* found, const PoseidonConstants* constants) {
    search_nonces(bits, from, count, found, PoseidonNonce{prefix, constants});
}

// Generates the pseudorandom symbols that mask hidden weights and their proofs, as the protocol's
// `masks` module defines them: keyed Blake2s gives a block of eight symbols.

// The second word of the personalisation "obk:mask".
#define MASK_1 0x6b73616du
#define KEY_WORDS 8
#define STREAM_BLOCK 8

// Writes `len` symbols of each of several streams of one kind, numbered from `first_stream`. Each
// starts at block `first_block`, and `n` is the number of blocks in all. The key is read from
// memory, so that it appears in no record of a launch's arguments.
extern "C" __global__ void key_symbols(const u32* key, u32 kind, u32 first_stream, u64 first_block, u64 len, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x, blocks = (len + STREAM_BLOCK - 1) / STREAM_BLOCK;
    // A keyed hash has the key's length among its parameters, and the key as its first block.
    Hash keyed = hash_start(LEAF_0, MASK_1);
    keyed.h[0] ^= 4 * KEY_WORDS << 8;
    Block key_block;
    for (u32 k = 0; k < 16; k++) key_block.m[k] = k < KEY_WORDS ? key[k] : 0;
    hash_block(keyed, key_block, 64, false);
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 stream = i / blocks, index = first_block + i % blocks, first = i % blocks * STREAM_BLOCK;
        // A word that equals p is taken from the next attempt, so that symbols are uniform.
        u32 pending = (1u << (len - first < STREAM_BLOCK ? len - first : STREAM_BLOCK)) - 1;
        for (u32 attempt = 0; pending != 0; attempt++) {
            Block message = {{kind, first_stream + (u32)stream, (u32)index, (u32)(index >> 32), attempt}};
            Hash state = keyed;
            hash_block(state, message, 64 + 20, true);
#pragma unroll
            for (u32 k = 0; k < STREAM_BLOCK; k++) {
                u32 word = state.h[k] & P31;
                if ((pending >> k & 1) == 0 || word == P31) continue;
                out[stream * len + first + k] = word;
                pending ^= 1u << k;
            }
        }
    }
}

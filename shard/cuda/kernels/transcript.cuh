// The Fiat-Shamir transcript of the Blake2s suite, without stretching, so that a sumcheck need not
// wait for the host. It must match `protocol/src/transcript`.
//
// One whole warp makes every call. Only latency matters here, so four lanes share a compression:
// lane l has column l % 4 of the state, and word l % 16 of the message.

// The domains of `suite.rs`.
#define ABSORB_DOMAIN 1u
#define DRAW_DOMAIN 2u
#define STREAM_DOMAIN 3u

// Words c and c + 4 of a hash, for a lane's column c.
struct HashColumn { u32 low, high; };

// Compresses one block. `initial` holds the last two rows of the working state. `selector` picks the
// lane's two bytes from a round's permutation. The function is not inlined, because one warp would
// wait for the instruction cache in every copy.
__device__ __noinline__ HashColumn compress_in_warp(HashColumn hash, HashColumn initial, u32 word, u32 selector) {
    const u64 permutations[10] = {0x0123456789abcdefull, 0xea489fd61c02b753ull, 0xb8c052fdae367194ull, 0x7931dcbe265a40f8ull,
                                  0x905724afe1bc683dull, 0x2c6a0b834d75fe19ull, 0xc51fed4a0763928bull, 0xdb7ec13950f4862aull,
                                  0x6fe9b308c2d714a5ull, 0xa2847615fb9e3cd0ull};
    u32 a = hash.low, b = hash.high, c = initial.low, d = initial.high;
#pragma unroll
    for (u32 step = 0; step < 20; step++) {
        // A shuffle reads five bits of its lane number, and both halves of the warp hold the message.
        u32 lanes = __byte_perm((u32)permutations[step / 2], (u32)(permutations[step / 2] >> 32), selector);
        u32 x = __shfl_sync(ALL_LANES, word, lanes >> (step % 2 * 8 + 4)), y = __shfl_sync(ALL_LANES, word, lanes >> (step % 2 * 8));
        a += b + x; d = __funnelshift_r(d ^ a, d ^ a, 16); c += d; b = __funnelshift_r(b ^ c, b ^ c, 12);
        a += b + y; d = __funnelshift_r(d ^ a, d ^ a, 8); c += d; b = __funnelshift_r(b ^ c, b ^ c, 7);
        // Row b is finished last, so it stays while the others move between columns and diagonals.
        a = __shfl_sync(ALL_LANES, a, threadIdx.x + (step % 2 ? 1 : 3), 4);
        d = __shfl_xor_sync(ALL_LANES, d, 2);
        c = __shfl_sync(ALL_LANES, c, threadIdx.x + (step % 2 ? 3 : 1), 4);
    }
    return {hash.low ^ a ^ c, hash.high ^ b ^ d};
}

// A label of at most 16 bytes. `word` is the lane's part of its length and text, which follow the
// state in the first block.
struct Label {
    u32 length, word;

    template <u32 SIZE>
    __device__ __forceinline__ Label(const char (&text)[SIZE]) : length(SIZE - 1), word(threadIdx.x % 16 == 8 ? SIZE - 1 : 0) {
        static_assert(SIZE <= 17, "the label and both lengths must fit the first block");
        u32 words[4] = {};
#pragma unroll
        for (u32 k = 0; k < SIZE - 1; k++) words[k / 4] |= (u32)text[k] << 8 * (k % 4);
#pragma unroll
        for (u32 k = 0; k < 4; k++) word = threadIdx.x % 16 == 10 + k ? words[k] : word;
    }
};

struct WarpTranscript {
    // Word l % 8 of the state.
    u32 state;
    HashColumn iv;
    u32 selector;

    __device__ __forceinline__ WarpTranscript(const u32* saved) : state(saved[threadIdx.x % 8]) {
        u32 column = threadIdx.x % 4;
        iv = column == 0   ? HashColumn{0x6a09e667u, 0x510e527fu}
             : column == 1 ? HashColumn{0xbb67ae85u, 0x9b05688cu}
             : column == 2 ? HashColumn{0x3c6ef372u, 0x1f83d9abu}
                           : HashColumn{0xa54ff53au, 0x5be0cd19u};
        selector = (7 - column) | (3 - (column + 3) % 4) << 4;
    }

    __device__ __forceinline__ void save(u32* saved) const {
        __syncwarp();
        if (threadIdx.x % WARP < 8) saved[threadIdx.x % 8] = state;
    }

    // Absorbs values from shared or global memory, which this warp may just have written.
    __device__ __forceinline__ void absorb(const Label& label, const QM31* values, u32 count) {
        const u32 index = threadIdx.x % 16, shift = 8 * (label.length % 4), bytes = 48 + label.length + 16 * count;
        const u32 length_index = 10 + label.length / 4;
        // The values' length has eight bytes. Like them, it need not start a word.
        const auto tail = [&](u32 k) { return k - 2 < 4 * count ? ((const u32*)values)[k - 2] : k == 0 ? 16 * count : 0; };
        HashColumn hash = start(ABSORB_DOMAIN);
        __syncwarp();
        for (u32 done = 0; done < bytes; done += 64) {
            u32 k = done / 4 + index - length_index, word = __funnelshift_l(tail(k - 1), tail(k), shift);
            if (done == 0) word |= index < 8 ? state : label.word;
            hash = compress(hash, word, smaller(done + 64, bytes), done + 64 >= bytes);
        }
        state = own_word(hash);
        __syncwarp();
    }

    // Returns a challenge to every lane.
    __device__ __forceinline__ QM31 draw(const Label& label) {
        const u32 index = threadIdx.x % 16;
        state = own_word(compress(start(DRAW_DOMAIN), index < 8 ? state : label.word, 40 + label.length, true));
        QM31 challenge = qzero();
#pragma unroll 1
        for (u32 counter = 0, found = 0; found < 4; counter++) {
            u32 word = own_word(compress(start(STREAM_DOMAIN), index < 8 ? state : index == 8 ? counter : 0, 40, true)) & P31;
            // Words equal to p are skipped.
            for (u32 usable = __ballot_sync(ALL_LANES, word != P31) & 0xff; usable && found < 4; usable &= usable - 1, found++)
                challenge = {challenge.b, challenge.c, challenge.d, __shfl_sync(ALL_LANES, word, __ffs(usable) - 1)};
        }
        return challenge;
    }

private:
    // Starts an unkeyed hash of 32 bytes, whose personalisation is "obk:t\0\0" and the domain.
    __device__ __forceinline__ HashColumn start(u32 domain) const {
        u32 column = threadIdx.x % 4;
        return {iv.low ^ (column == 0 ? 0x01010020u : 0), iv.high ^ (column == 2 ? 0x3a6b626fu : column == 3 ? domain << 24 | 0x74 : 0)};
    }

    // `bytes` is the total length absorbed, including this block.
    __device__ __forceinline__ HashColumn compress(HashColumn hash, u32 word, u32 bytes, bool is_last) const {
        u32 column = threadIdx.x % 4;
        return compress_in_warp(hash, {iv.low, iv.high ^ (column == 0 ? bytes : column == 2 && is_last ? ~0u : 0)}, word, selector);
    }

    static __device__ __forceinline__ u32 own_word(HashColumn hash) { return threadIdx.x % 8 < 4 ? hash.low : hash.high; }
};

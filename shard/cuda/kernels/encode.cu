// Encodes rows with the circle FFT.
//
// A message of 2^h words becomes a codeword of 2^log_n words. The layers above h only repeat the
// message, so the first pass reads word `i mod 2^h`. A pass is one launch, in which each block of
// 256 threads copies a tile of 2^13 words to shared memory, and computes up to 13 layers on it. It
// does so in three rounds, of up to five layers in registers. A tile holds several short codewords.
//
// Twiddles are in the base field, so the four coordinates of extension-field symbols are encoded
// independently. Such a codeword is treated as words whose two lowest index bits have no layer.
//
// The twiddles are stored as a binary heap whose leaves are the positions. The *node* of a position
// is its number in that heap, and its twiddle for index bit k is at `node >> (k + 1)`. Each is
// stored as twice its representative between -p/2 and p/2.
#define FFT_TILE_LOG 13u
#define FFT_THREADS 256u
// A multiple of 2 p that makes the product of any signed word with a stored twiddle positive.
#define TWIDDLE_BIAS ((i64)P31 << 31)

// A pass computes the layers of the index bits [low, low + layers). Its tile consists of runs of
// 2^column adjacent words, which are 2^low apart, so that reads and writes stay coalesced.
struct FftPass {
    u32 low, column, layers;
    // Returns the distance of a tile's word e from its first.
    __device__ __forceinline__ u32 spread(u32 e) const { return (e >> column << low) | (e & ((1u << column) - 1)); }
};

// Returns the index of a tile's word e in shared memory. The gaps give the lanes different banks in
// every round. The map is additive for indices without a common bit.
__device__ __forceinline__ constexpr u32 padded_word(u32 e) { return e + 4 * (e >> 5) + 8 * (e >> 8); }

// Reduces a signed value from -p to p - 1 to canonical form.
__device__ __forceinline__ u32 mraise(u32 x) { return smaller(x, x + P31); }

// Returns half of an even, positive sum below 2^32 p in canonical form.
__device__ __forceinline__ u32 mhalve(i64 x) { return madd((u32)(x >> 32), (u32)x >> 1); }

// Computes the pass's layers among the tile's bits from FIRST + BIT down to FIRST. v[i] is i << FIRST
// words further in the tile than v[0], whose twiddle for the tile's bit k is at `node >> (k + 1)`.
//
// A multiplication takes any signed word, so the words that the next layer multiplies are not reduced.
template <u32 FIRST, u32 BIT, u32 COUNT>
__device__ __forceinline__ void butterflies(u32 (&v)[COUNT], const i32* twiddles, FftPass pass, u32 node) {
    if (FIRST + BIT < pass.column) {
#pragma unroll
        for (u32 i = 0; i < COUNT; i++)
            if (i >> BIT & 1) v[i] = mraise(v[i]);
        return;
    }
    if (FIRST + BIT < pass.column + pass.layers) {
        typedef WordRun<(COUNT >> (BIT + 1))> Twiddles;
        Twiddles doubled = *(const Twiddles*)(twiddles + (node >> (FIRST + BIT + 1)));
#pragma unroll
        for (u32 i = 0; i < COUNT; i++) {
            if (i >> BIT & 1) continue;
            u32 scaled = mhalve((i64)(i32)v[i | 1u << BIT] * (i32)doubled.w[i >> (BIT + 1)] + TWIDDLE_BIAS);
            bool is_multiplied_next = 2 * i >> BIT & 1;
            u32 difference = add_on_multiplier<-1>(v[i], scaled);
            v[i | 1u << BIT] = is_multiplied_next ? difference : mraise(difference);
            v[i] = is_multiplied_next ? add_on_multiplier(v[i] - P31, scaled) : mless(add_on_multiplier(v[i], scaled));
        }
    }
    if constexpr (BIT > 0) butterflies<FIRST, BIT - 1>(v, twiddles, pass, node);
}

// Computes the pass's layers among the BITS bits of the tile from FIRST up. `node` is that of the
// tile's first word.
template <u32 FIRST, u32 BITS>
__device__ __forceinline__ void fft_round(u32* tile, const i32* twiddles, FftPass pass, u32 node) {
    if (FIRST + BITS <= pass.column || FIRST >= pass.column + pass.layers) return;
    u32 own = (threadIdx.x >> FIRST << (FIRST + BITS)) | (threadIdx.x & ((1u << FIRST) - 1));
#pragma unroll
    for (u32 e = 0; e < 1u << FFT_TILE_LOG; e += FFT_THREADS << BITS) {
        typedef WordRun<1u << BITS> Words;
        u32* words = tile + padded_word(own) + padded_word(e);
        Words v;
        if constexpr (FIRST == 0) v = *(const Words*)words;
#pragma unroll
        for (u32 i = 0; FIRST > 0 && i < 1u << BITS; i++) v.w[i] = words[padded_word(i << FIRST)];
        butterflies<FIRST, BITS - 1>(v.w, twiddles, pass, node + own + e);
        if constexpr (FIRST == 0) *(Words*)words = v;
#pragma unroll
        for (u32 i = 0; FIRST > 0 && i < 1u << BITS; i++) words[padded_word(i << FIRST)] = v.w[i];
    }
    __syncthreads();
}

// Reads rows of words.
struct WordReader {
    const u32* words;
    // Reads four groups of four adjacent entries. `offsets` counts such groups from entry `first`.
    __device__ __forceinline__ void read(Piece (&out)[4], u64 first, const u32* offsets) const {
        const Piece* pieces = (const Piece*)(words + first);
#pragma unroll
        for (u32 j = 0; j < 4; j++) out[j] = pieces[offsets[j]];
    }
};

// Reads integers stored as `count` signed base-256 digits. Digits of equal significance form a
// plane, and planes are `plane` bytes apart.
struct DigitReader {
    const signed char* lowest;
    u64 plane;
    u32 count;
    __device__ __forceinline__ void read(Piece (&out)[4], u64 first, const u32* offsets) const {
        i64 sums[16];
#pragma unroll
        for (i64& sum : sums) sum = TWIDDLE_BIAS;
#pragma unroll 1
        for (u32 d = 0; d < count; d++) {
#pragma unroll
            for (u32 j = 0; j < 4; j++) {
                u32 digits = ((const u32*)(lowest + d * plane + first))[offsets[j]];
#pragma unroll
                for (u32 k = 0; k < 4; k++) sums[4 * j + k] += wide((signed char)(digits >> 8 * k), 2u << 8 * d % 31);
            }
        }
#pragma unroll
        for (u32 i = 0; i < 16; i++) out[i / 4].w[i % 4] = mhalve(sums[i]);
    }
};

// Returns the block's tile. Consecutive blocks take `ways` tiles that are 2^log apart, so that they
// find the input or the twiddles that they share in the L2 cache.
__device__ __forceinline__ u32 interleaved_tile(u32 ways, u32 log) {
    u32 turn = blockIdx.x / ways, way = blockIdx.x - turn * ways;
    return ((turn >> log) * ways + way) << log | (turn & ((1u << log) - 1));
}

// Computes tile number `at` of `n` output words. The input has rows of 2^h entries, and the heap of
// twiddles has `leaves` leaves, counted in words.
template <typename Reader>
__device__ __forceinline__ void fft_pass(Reader input, u32 h, u32 log_n, u64 n, u32* words, const i32* twiddles, u32 leaves, FftPass pass, u32 at) {
    SHARED(u32, tile);
    u32 runs_log = pass.low - pass.column;
    u64 origin = (u64)(at >> runs_log) << (runs_log + FFT_TILE_LOG) | (at & ((1u << runs_log) - 1)) << pass.column;
    auto source = [&](u32 word) { return word >> log_n << h | (word & ((1u << h) - 1)); };
    u64 first = origin >> log_n << h | (origin & ((1u << h) - 1));
    // Each thread moves eight pieces. Those beyond the end repeat the last one.
    u32 own = pass.spread(4 * threadIdx.x), stride = pass.spread(4 * FFT_THREADS), offsets[8] = {source(own) / 4};
#pragma unroll
    for (u32 j = 1; j < 8; j++) offsets[j] = offsets[j & (j - 1)] + source((j & (0 - j)) * stride) / 4;
    u32 last = (u32)min(((n >> log_n << h) - first) / 4 - 1, (u64)P31);
#pragma unroll
    for (u32& offset : offsets) offset = smaller(offset, last);
    u32* pieces = tile + padded_word(4 * threadIdx.x);
#pragma unroll
    for (u32 half = 0; half < 8; half += 4) {
        Piece read[4];
        input.read(read, first, offsets + half);
#pragma unroll
        for (u32 j = 0; j < 4; j++) *(Piece*)(pieces + padded_word(4 * FFT_THREADS * (half + j))) = read[j];
    }
    __syncthreads();
    // This ancestor of the first word's node has the same twiddles by tile bits as that by index bits.
    u32 node = (leaves | ((u32)origin & (leaves - 1))) >> (runs_log + FFT_TILE_LOG) << FFT_TILE_LOG;
    fft_round<8, 5>(tile, twiddles, pass, node);
    fft_round<3, 5>(tile, twiddles, pass, node);
    fft_round<0, 3>(tile, twiddles, pass, node);
    // Only a tile of adjacent words can reach beyond the end.
    Piece* out = (Piece*)(words + origin + own);
    i32 left = (i32)min(n - origin, (u64)P31) - (i32)own;
#pragma unroll
    for (u32 j = 0; j < 8; j++, out += stride / 4)
        if ((i32)(4 * FFT_THREADS * j) < left) *out = *(const Piece*)(pieces + padded_word(4 * FFT_THREADS * j));
}

// Computes a pass over words. Passes after the first work in place: `rows` is `words`, and h is log_n.
extern "C" __global__ void encode_words(const u32* rows, u32 h, u32 log_n, u64 n, u32* words, const i32* twiddles, u32 leaves, u32 low, u32 column, u32 layers, u32 ways, u32 way_log) {
    fft_pass(WordReader{rows}, h, log_n, n, words, twiddles, leaves, FftPass{low, column, layers}, interleaved_tile(ways, way_log));
}

// Computes the first pass over weights.
extern "C" __global__ void encode_int8_first(const signed char* rows, u64 plane, u32 digits, u32 h, u32 log_n, u64 n, u32* words, const i32* twiddles, u32 leaves, u32 low, u32 column, u32 layers, u32 ways, u32 way_log) {
    fft_pass(DigitReader{rows, plane, digits}, h, log_n, n, words, twiddles, leaves, FftPass{low, column, layers}, interleaved_tile(ways, way_log));
}

// Extends each row of `width` 32-bit words to twice its length by appending its tail (random
// symbols that hide the row) and then zeros. The results are messages of twice the length for the
// same codeword. `n` is the total output length.
extern "C" __global__ void append_tails(const u32* rows, u64 width, const u32* tails, u64 tail, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = i / (2 * width), at = i % (2 * width);
        out[i] = at < width ? rows[row * width + at] : at - width < tail ? tails[row * tail + at - width] : 0;
    }
}

extern "C" __global__ void copy_words(const u32* from, u64 n, u32* to) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) to[i] = from[i];
}

// Folds a codeword once with the challenge alpha: ((1 - alpha)(p + q) + alpha (p - q) / t) / 2 for
// each pair (p, q) with twiddle t. `inverses` holds 1 / t, `even` is (1 - alpha) / 2 and `odd` is
// alpha / 2.
extern "C" __global__ void fold_word(const QM31* word, const u32* inverses, QM31 even, QM31 odd, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 p = word[2 * i], q = word[2 * i + 1];
        out[i] = qmuladd(qfactor(even), qadd(p, q), qmul(odd, qscale(qsub(p, q), inverses[i])));
    }
}

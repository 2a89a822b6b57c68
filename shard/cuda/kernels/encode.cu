// Encodes rows with the circle FFT.
//
// A message of 2^h words becomes a codeword of 2^log_n words. The layers above h only repeat the
// message, so the first pass reads word `i mod 2^h`. A pass is one launch, in which each thread
// block computes several layers on one tile. It does so in rounds: a thread takes 16 words,
// computes up to four layers on them in registers, and hands them to the next round through shared
// memory.
//
// Twiddles are in the base field, so the four coordinates of extension-field symbols are encoded
// independently. Such a codeword is treated as words whose two lowest index bits have no layer.
//
// The twiddles are stored layer by layer, lowest first, and multiplied by two. The layer of index
// bit k has 2^(log_n - 1 - k) of them.
#define RADIX_LOG 4u

// A pass computes the layers of the index bits [low, low + layers). Its tile holds 2^layers words
// at stride 2^low for each of 2^column adjacent positions, so that reads and writes stay coalesced.
// A symbol has 2^symbol_log words.
struct FftPass { u32 log_n, symbol_log, low, layers, column; };

// Returns the codeword index of word e of tile number `at`.
__device__ __forceinline__ u32 tile_index(FftPass pass, u32 at, u32 e) {
    u32 chunks_log = pass.low - pass.column, top = at >> chunks_log, chunk = at & ((1u << chunks_log) - 1);
    return (top << (pass.low + pass.layers)) | (e >> pass.column << pass.low) | (chunk << pass.column) | (e & ((1u << pass.column) - 1));
}

// Returns the byte offset of a tile's word e in shared memory. Whichever four consecutive bits a
// round works on, a warp's lanes then use 32 different banks. The map is linear over XOR.
__device__ __forceinline__ u32 shared_offset(u32 e) { return 4 * (e ^ (e >> 4 & 31)); }

// Computes the layer of bit BIT of the index into v, unless BIT is below `lowest`, and then the
// layers below it. v[i] is word `index + (i << first_bit)` of the codeword.
template <u32 BIT, u32 COUNT>
__device__ __forceinline__ void butterflies(u32 (&v)[COUNT], const u32* twiddles, FftPass pass, u32 index, u32 first_bit, u32 lowest) {
    if (BIT < lowest) return;
    typedef WordRun<(COUNT >> (BIT + 1))> Twiddles;
    u32 k = first_bit + BIT, start = (1u << (pass.log_n - pass.symbol_log)) - (1u << (pass.log_n - k));
    Twiddles doubled = *(const Twiddles*)(twiddles + (start + (index >> (k + 1))));
#pragma unroll
    for (u32 i = 0; i < COUNT; i++) {
        if (i >> BIT & 1) continue;
        // With a doubled factor, the product's two words are already its parts above and below
        // 2^31.
        u64 product = (u64)v[i | 1u << BIT] * doubled.w[i >> (BIT + 1)];
        u32 scaled = madd((u32)(product >> 32), (u32)product >> 1);
        v[i | 1u << BIT] = msub(v[i], scaled);
        v[i] = madd(v[i], scaled);
    }
    if constexpr (BIT > 0) butterflies<BIT - 1>(v, twiddles, pass, index, first_bit, lowest);
}

// Reads rows of words.
struct WordReader {
    const u32* words;
    template <u32 COUNT>
    __device__ __forceinline__ void read(u32 (&v)[COUNT], u64 first, u32 stride) const {
#pragma unroll
        for (u32 i = 0; i < COUNT; i++) v[i] = (words + first)[i * stride];
    }
};

// Reads integers stored as `count` signed base-256 digits. Digits of equal significance form a
// plane, and planes are `plane` bytes apart.
struct DigitReader {
    const signed char* lowest;
    u64 plane;
    u32 count;
    template <u32 COUNT>
    __device__ __forceinline__ void read(u32 (&v)[COUNT], u64 first, u32 stride) const {
#pragma unroll
        for (u32 i = 0; i < COUNT; i++) v[i] = 0;
#pragma unroll 1
        for (u32 d = count; d-- > 0;) {
            const signed char* digits = lowest + d * plane + first;
            // Multiplying by 256 modulo 2^31 - 1 rotates the 31 bits.
#pragma unroll
            for (u32 i = 0; i < COUNT; i++) v[i] = madd((v[i] << 8 & P31) | v[i] >> 23, mbyte(digits[i * stride]));
        }
    }
};

// Computes a block's tile in rounds of BITS layers, highest first. The pass must have at least BITS
// layers; the first round computes fewer if they do not divide evenly. The input has rows of 2^h
// words.
template <u32 BITS, typename Reader>
__device__ __forceinline__ void fft_rounds(Reader input, u32 h, u32* words, const u32* twiddles, FftPass pass, unsigned char* tile) {
    constexpr u32 COUNT = 1u << BITS;
    u32 tiles_log = pass.log_n - pass.layers - pass.column, at = blockIdx.x & ((1u << tiles_log) - 1);
    u64 row = blockIdx.x >> tiles_log;
#pragma unroll 1
    for (u32 layers_left = pass.layers; layers_left > 0;) {
        bool is_first = layers_left == pass.layers;
        u32 bit = pass.column + layers_left - BITS, first_bit = pass.low + layers_left - BITS;
        u32 skipped = (0 - layers_left) % BITS, stride = 1u << first_bit;
        layers_left -= BITS - skipped;
        if (!is_first) __syncthreads();
#pragma unroll 1
        for (u32 j = threadIdx.x; j < 1u << (pass.layers + pass.column - BITS); j += blockDim.x) {
            u32 e = (j >> bit << (bit + BITS)) | (j & ((1u << bit) - 1)), index = tile_index(pass, at, e);
            u32 v[COUNT], offsets[COUNT];
            offsets[0] = shared_offset(e);
#pragma unroll
            for (u32 i = 1; i < COUNT; i++) offsets[i] = offsets[i & (i - 1)] ^ shared_offset((i & (0 - i)) << bit);
            if (is_first) {
                input.read(v, (row << h) + (index & ((1u << h) - 1)), stride);
            } else {
#pragma unroll
                for (u32 i = 0; i < COUNT; i++) v[i] = *(const u32*)(tile + offsets[i]);
            }
            butterflies<BITS - 1>(v, twiddles, pass, index, first_bit, skipped);
            u32* out = words + (row << pass.log_n) + index;
            if (layers_left > 0) {
#pragma unroll
                for (u32 i = 0; i < COUNT; i++) *(u32*)(tile + offsets[i]) = v[i];
            } else if (stride > 1) {
#pragma unroll
                for (u32 i = 0; i < COUNT; i++) out[i * stride] = v[i];
            } else {
                WordRun<COUNT> run;
#pragma unroll
                for (u32 i = 0; i < COUNT; i++) run.w[i] = v[i];
                *(WordRun<COUNT>*)out = run;
            }
        }
    }
}

template <typename Reader>
__device__ __forceinline__ void fft_pass(Reader input, u32 h, u32* words, const u32* twiddles, FftPass pass) {
    SHARED(unsigned char, tile);
    if (pass.layers >= RADIX_LOG) fft_rounds<RADIX_LOG>(input, h, words, twiddles, pass, tile);
    else fft_rounds<1>(input, h, words, twiddles, pass, tile);
}

// The first pass expands messages to codewords.
extern "C" __global__ void encode_base_first(const u32* rows, u32 h, u32* words, const u32* twiddles, u32 log_n, u32 low, u32 layers, u32 column) {
    fft_pass(WordReader{rows}, h, words, twiddles, FftPass{log_n, 0, low, layers, column});
}

extern "C" __global__ void encode_int8_first(const signed char* rows, u64 plane, u32 digits, u32 h, u32* words, const u32* twiddles, u32 log_n, u32 low, u32 layers, u32 column) {
    fft_pass(DigitReader{rows, plane, digits}, h, words, twiddles, FftPass{log_n, 0, low, layers, column});
}

extern "C" __global__ void encode_ext_first(const u32* rows, u32 h, u32* words, const u32* twiddles, u32 log_n, u32 low, u32 layers, u32 column) {
    fft_pass(WordReader{rows}, h, words, twiddles, FftPass{log_n, 2, low, layers, column});
}

// Later passes work in place on the codewords.
extern "C" __global__ void encode_base_next(u32* words, const u32* twiddles, u32 log_n, u32 low, u32 layers, u32 column) {
    fft_pass(WordReader{words}, log_n, words, twiddles, FftPass{log_n, 0, low, layers, column});
}

extern "C" __global__ void encode_ext_next(u32* words, const u32* twiddles, u32 log_n, u32 low, u32 layers, u32 column) {
    fft_pass(WordReader{words}, log_n, words, twiddles, FftPass{log_n, 2, low, layers, column});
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
        out[i] = qadd(qmul(qadd(p, q), even), qmul(qscale(qsub(p, q), inverses[i]), odd));
    }
}

// The steps between the matrix products, apart from attention: embedding, norms, residual sums,
// activation and the choice of a token. The residual stream `x` is stored row by row, and inputs of
// products as in `multiply.cu`.

// Stores the low 16 bits of `v` as input k of a column.
__device__ __forceinline__ void put_digits(unsigned char* digits, u32 stride, u32 column, u32 k, i32 v) {
    unsigned char* low = digits + 2ull * column * stride + k;
    low[0] = (unsigned char)v;
    low[stride] = (unsigned char)(v >> 8);
}

// Stores input k of a projection into the residual stream, as a low and a high limb in two columns.
__device__ __forceinline__ void put_limbs(unsigned char* digits, u32 stride, u32 row, u32 k, i32 v, u32 low_bits) {
    put_digits(digits, stride, 2 * row, k, v & ((1 << low_bits) - 1));
    put_digits(digits, stride, 2 * row + 1, k, v >> low_bits);
}

__device__ __forceinline__ i32 wrap_stream(u32 v, u32 stream_log) { return (i32)(v << (32 - stream_log)) >> (32 - stream_log); }

// Returns a channel of an embedding. The table is two planes of `width` rows of `stride` bytes.
__device__ __forceinline__ i32 embedding_at(const signed char* table, u32 width, u32 stride, u32 channel, u32 index) {
    const signed char* low = table + (u64)channel * stride + index;
    return low[0] + 256 * low[(u64)width * stride];
}

// Looks up the embeddings of `n / width` rows. `tokens` has `token_stride` tokens from `first_token`,
// and the rows of other tokens become zero. `positions` is null without learned positions.
extern "C" __global__ void embed_rows(const signed char* tokens, u32 first_token, u32 token_stride, const signed char* positions, u32 position_stride, const u32* ids, const Row* rows, u32 width, u32 stream_log, u32 n, i32* x) {
    u32 i = thread_index(), row = i / width, channel = i % width;
    if (i >= n) return;
    u32 token = ids[row] - first_token;
    i32 v = 0;
    if (token < token_stride && !rows[row].is_padding) {
        v = embedding_at(tokens, width, token_stride, channel, token);
        if (positions) v += embedding_at(positions, width, position_stride, channel, rows[row].rotary_position);
    }
    x[i] = wrap_stream((u32)v, stream_log);
}

__device__ __forceinline__ u64 square(i32 v) { return (u64)((i64)v * v); }

// Returns the factor of the block's RMSNorm. `squares` is the thread's part of the sum of squares.
__device__ __forceinline__ i64 norm_mantissa(u64 squares, u64 eps, const u32* reciprocals) {
    u64* shared = shared_array<u64>();
    u64 s = eps + block_reduce(squares, Add(), shared);
    // Sigma is the first that brings s below INDICES_END. A smaller start would leave it more bits.
    i32 start = (__clzll(INDICES_END) - __clzll((i64)s)) / 2;
    u32 sigma = start < FIRST_SIGMA ? FIRST_SIGMA : smaller(start, LAST_SIGMA);
#pragma unroll 1
    while (sigma < LAST_SIGMA && s >> (2 * sigma) >= INDICES_END) sigma++;
    u64 index = (s >> (2 * sigma)) - LEAST_INDEX;
    u32 reciprocal = index < RECIPROCALS ? reciprocals[index] : 0;
    return sigma > EXACT_SIGMA ? reciprocal >> (sigma - EXACT_SIGMA) : reciprocal << (EXACT_SIGMA - sigma);
}

// Approximates v mantissa / 2^8. Without its low 14 bits, which 8192 rounds, this is the norm's
// output.
__device__ __forceinline__ i64 scale_element(i64 v, i64 mantissa) { return v * (mantissa >> 8) + (v >> 8) * (mantissa & 255) + 8192; }

// Returns the quad at channel c of a row, with zeros past its end. ALIGNED says that `width` is a
// multiple of 4. One block walks through a whole row while the rest of the GPU waits for it, so a
// thread handles a quad at a time, with as few loads as possible.
template <bool ALIGNED>
__device__ __forceinline__ Quad load_quad(const void* row, u32 c, u32 width) {
    const u32* first = (const u32*)row + c;
    if (ALIGNED) return *(const Quad*)first;
    Quad quad;
#pragma unroll
    for (u32 i = 0; i < 4; i++) quad.of[i] = c + i < width ? first[i] : 0;
    return quad;
}

template <bool ALIGNED>
__device__ __forceinline__ void store_quad(i32* row, u32 c, u32 width, const Quad& quad) {
    if (ALIGNED) *(Quad*)(row + c) = quad;
#pragma unroll
    for (u32 i = 0; i < 4; i++)
        if (!ALIGNED && c + i < width) row[c + i] = (i32)quad.of[i];
}

// Writes the RMSNorm of the block's row `x` to the column with the block's number.
template <bool ALIGNED>
__device__ __forceinline__ void write_normalised(const i32* x, u64 squares, u64 eps, const u32* reciprocals, u32 width, u32 stride, unsigned char* digits) {
    i64 mantissa = norm_mantissa(squares, eps, reciprocals);
    u32 *low = (u32*)(digits + 2ull * blockIdx.x * stride), *high = low + stride / 4;
#pragma unroll 1
    for (u32 c = 4 * threadIdx.x; c < stride; c += 4 * blockDim.x) {
        Quad quad = {};
        if (c < width) quad = load_quad<ALIGNED>(x, c, width);
#pragma unroll
        for (u32 i = 0; i < 4; i++) quad.of[i] = (u32)scale_element((i32)quad.of[i], mantissa) >> 14;
        QuadDigits split = split_quad(quad);
        low[c / 4] = split.low;
        high[c / 4] = split.high;
    }
}

template <bool ALIGNED>
__device__ __forceinline__ void normalise_row(const i32* row, u64 eps, const u32* reciprocals, u32 width, u32 stride, unsigned char* digits) {
    u64 squares = 0;
#pragma unroll 1
    for (u32 c = 4 * threadIdx.x; c < width; c += 4 * blockDim.x) {
        Quad quad = load_quad<ALIGNED>(row, c, width);
#pragma unroll
        for (u32 i = 0; i < 4; i++) squares += square((i32)quad.of[i]);
    }
    write_normalised<ALIGNED>(row, squares, eps, reciprocals, width, stride, digits);
}

// Normalises one row in each block: the row that `selected` names, or the next if that is null.
extern "C" __global__ void normalise_rows(const i32* x, const u32* selected, u64 eps, const u32* reciprocals, u32 width, u32 stride, unsigned char* digits) {
    const i32* row = x + (u64)(selected ? selected[blockIdx.x] : blockIdx.x) * width;
    if (width % 4 == 0) normalise_row<true>(row, eps, reciprocals, width, stride, digits);
    else normalise_row<false>(row, eps, reciprocals, width, stride, digits);
}

// Returns a branch's output from the accumulators of its two limbs.
__device__ __forceinline__ i32 join_limbs(u32 low, u32 high, u32 low_bits, u32 shift) { return coarsen(high + (u32)coarsen(low, low_bits), shift); }

// The addition of a branch's output to one row of the stream. `bias` may be null.
struct Addition {
    const i32* x;
    const u32 *low, *high, *bias;
    u32 stream_shift, low_bits, shift, stream_log;
};

// Stores the thread's channels of the sum, and returns the sum of their squares. `wrapped` gets a
// bit if one of them does not fit the stream.
template <bool ALIGNED>
__device__ __forceinline__ u64 add_row(const Addition& a, u32 width, i32* out, u32& wrapped) {
    // Without a branch around the load of the bias, the four loads overlap.
    const u32* bias = a.bias ? a.bias : a.high;
    u32 bias_mask = a.bias ? ~0u : 0;
    u64 squares = 0;
#pragma unroll 1
    for (u32 c = 4 * threadIdx.x; c < width; c += 4 * blockDim.x) {
        Quad x = load_quad<ALIGNED>(a.x, c, width), biases = load_quad<ALIGNED>(bias, c, width);
        Quad low = load_quad<ALIGNED>(a.low, c, width), high = load_quad<ALIGNED>(a.high, c, width);
#pragma unroll
        for (u32 i = 0; i < 4; i++) {
            i32 moved = join_limbs(low.of[i], high.of[i] + (biases.of[i] & bias_mask), a.low_bits, a.shift);
            u32 sum = (u32)coarsen(x.of[i], a.stream_shift) + (u32)moved;
            x.of[i] = (u32)wrap_stream(sum, a.stream_log);
            wrapped |= sum ^ x.of[i];
            squares += square((i32)x.of[i]);
        }
        store_quad<ALIGNED>(out, c, width, x);
    }
    return squares;
}

// Adds a branch's output to one row of the stream in each block, and normalises the result for the
// next product. `acc` has the sums of the low and the high limb as two columns. `out` may be `x`.
// `bias` is null after a post-norm, and `digits` if the next slice shares the previous norm.
extern "C" __global__ void add_and_normalise(const i32* x, u32 stream_shift, const u32* acc, const u32* bias, u32 low_bits, u32 shift, u32 stream_log, i32* out, u64 eps, const u32* reciprocals, u32 width, u32 stride, unsigned char* digits, const Row* rows, u32 layer, u32* overflow) {
    u64 first = (u64)blockIdx.x * width;
    Addition addition{x + first, acc + 2 * first, acc + 2 * first + width, bias, stream_shift, low_bits, shift, stream_log};
    u32 wrapped = 0;
    u64 squares = width % 4 == 0 ? add_row<true>(addition, width, out + first, wrapped) : add_row<false>(addition, width, out + first, wrapped);
    if (wrapped) report_overflow(rows, blockIdx.x, layer, overflow);
    if (!digits) return;
    if (width % 4 == 0) write_normalised<true>(out + first, squares, eps, reciprocals, width, stride, digits);
    else write_normalised<false>(out + first, squares, eps, reciprocals, width, stride, digits);
}

// Returns an entry of the attention output, without its low `shift` bits.
__device__ __forceinline__ i32 round_mix(const u32* mix, const u32* low_mix, u64 at, u32 shift) { return coarsen(mix[at] + (low_mix ? low_mix[at] >> FINE_BITS : 0), shift); }

// Rounds the attention output and writes it as the input of `o`. Input k is entry `sources[k]` of
// the row's `mix_width` sums. `n` is the number of rows times `stride`. Only fine attention has a
// `low_mix`, whose carry is added.
extern "C" __global__ void split_mix(const u32* mix, const u32* low_mix, u32 mix_width, const u32* sources, u32 inputs, u32 shift, u32 low_bits, u32 stride, u32 n, unsigned char* digits) {
    u32 i = thread_index(), row = i / stride, k = i % stride;
    if (i >= n) return;
    i32 rounded = k < inputs ? round_mix(mix, low_mix, (u64)row * mix_width + sources[k], shift) : 0;
    put_limbs(digits, stride, row, k, rounded, low_bits);
}

// `clipped` is the magnitude at which the activation table is clamped, or 0 if it is not.
__device__ __forceinline__ bool is_clipped(u32 activation, u32 clipped) { return clipped && (activation == clipped || activation + clipped == 0); }

// Applies the activation to the gate projection, multiplies by the up projection if the block is
// gated, and writes the input of `down`. A row of `acc` has the gate's sums, followed by any of the
// up projection. `n` is the number of rows times `stride`.
extern "C" __global__ void activate(const u32* acc, const u32* bias, const i32* activation, u32 is_gated, u32 shift, u32 ffn, u32 low_bits, u32 stride, u32 n, unsigned char* digits, u32 clipped, const Row* rows, u32 layer, u32* overflow) {
    u32 i = thread_index(), row = i / stride, k = i % stride;
    if (i >= n) return;
    i32 v = 0;
    if (k < ffn) {
        const u32* gate = acc + ((u64)row * ffn << is_gated) + k;
        v = activation[round_accumulator(gate[0], bias[k]) + 32768];
        if (is_clipped((u32)v, clipped)) report_overflow(rows, row, layer, overflow);
        if (is_gated) v = coarsen((u32)v * (u32)round_accumulator(gate[ffn], 0), shift);
    }
    put_limbs(digits, stride, row, k, v, low_bits);
}

// Finds each row's largest logit, with bias and noise, among `vocab` tokens from `first_token`, which
// is a multiple of 4. `best` must start as all ones, and ends with the token in its low word. The
// least value wins, so a tie goes to the smallest token id. A thread handles the four tokens that
// share a call of the random number generator. In a row whose `wants_logits` is not 0, the logits
// without noise replace the sums in `acc`.
extern "C" __global__ void choose_tokens(u32* acc, const CapPoint* cap, const u32* bias, const Noise* noises, const u32* wants_logits, const i32* gumbel_tables, u32 first_token, u32 vocab, u32 blocks_per_row, u64* best) {
    u32 row = blockIdx.x / blocks_per_row, group = blockIdx.x % blocks_per_row * blockDim.x + threadIdx.x;
    u64 least = ~0ull;
    if (4 * group < vocab) {
        Noise noise = noises[row];
        bool stores_logits = wants_logits[row];
        Quad logits = {};
        u32* sums = acc + (u64)row * vocab;
        NoiseWords words = {};
        if (noise.scale) words = noise_words(noise, first_token / 4 + group);
#pragma unroll
        for (u32 i = 0; i < 4; i++) {
            u32 token = 4 * group + i;
            if (token >= vocab) continue;
            u32 logit = soft_cap(cap, sums[token]) + bias[token];
            logits.of[i] = logit;
            if (noise.scale) logit += (u32)noise_from_word(gumbel_tables, noise.scale, words.word[i]);
            least = Least()(least, (u64)descending(logit) << 32 | (first_token + token));
        }
        // A store between the loads above would keep them from overlapping.
        if (stores_logits) store_quad<false>((i32*)sums, 4 * group, vocab, logits);
    }
    least = warp_reduce(least, Least());
    if (threadIdx.x % WARP == 0) atomicMin(best + row, least);
}

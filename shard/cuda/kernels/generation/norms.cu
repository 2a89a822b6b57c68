// Norms of heads, latents and branches (`docs/specification/layer-features.md`). Each leaves its
// result where the next kernel reads it in a layer without that norm.

// Sums the squares of one row's queries in each even block, and those of its keys in the next. A sum
// is written as SQUARE_LIMBS words, which GPUs can add up with a 32-bit all-reduce.
extern "C" __global__ void sum_head_squares(const u32* acc, const u32* bias, u32 query_width, u32 key_width, u32* limbs) {
    u32 first = blockIdx.x % 2 * query_width, end = query_width + blockIdx.x % 2 * key_width;
    acc += (u64)(blockIdx.x / 2) * (query_width + 2 * key_width);
    u64 squares = 0;
#pragma unroll 1
    for (u32 n = first + threadIdx.x; n < end; n += blockDim.x) squares += square(256 * round_accumulator(acc[n], bias[n]));
    squares = block_reduce(squares, Add(), shared_array<u64>());
    if (threadIdx.x < SQUARE_LIMBS) limbs[SQUARE_LIMBS * blockIdx.x + threadIdx.x] = (u32)(squares >> (SQUARE_LIMB_BITS * threadIdx.x)) % (1u << SQUARE_LIMB_BITS);
}

// Normalises queries and keys and applies their gains, and leaves accumulators that `store_heads`
// rounds to the results. A row has `query_norms` norms of queries, `key_norms` of keys and
// `value_norms` of values, and a block handles one of them. `gains` is indexed like `bias`, and
// values have none. `limbs` is null, unless the norms of queries and keys span all heads and so use
// the sums of `sum_head_squares`.
extern "C" __global__ void normalise_heads(const u32* bias, const u32* sources, const u32* gains, const u32* limbs, u32 query_width, u32 key_width, u32 query_norms, u32 key_norms, u32 value_norms, u64 query_eps, u64 key_eps, u64 value_eps, const u32* reciprocals, u32* acc) {
    u32 qk_norms = query_norms + key_norms, row = blockIdx.x / (qk_norms + value_norms), norm = blockIdx.x % (qk_norms + value_norms);
    bool is_query = norm < query_norms, is_value = norm >= qk_norms;
    u32 channels = (is_query ? query_width : key_width) / (is_query ? query_norms : is_value ? value_norms : key_norms);
    sources += is_query ? norm * channels : query_width + (is_value ? key_width + (norm - qk_norms) * channels : (norm - query_norms) * channels);
    acc += (u64)row * (query_width + 2 * key_width);
    u64 squares = 0;
    if (limbs && !is_value) {
        if (threadIdx.x < SQUARE_LIMBS) squares = (u64)limbs[SQUARE_LIMBS * (2 * row + norm) + threadIdx.x] << (SQUARE_LIMB_BITS * threadIdx.x);
    } else {
#pragma unroll 1
        for (u32 c = threadIdx.x; c < channels; c += blockDim.x) squares += square(256 * round_accumulator(acc[sources[c]], bias[sources[c]]));
    }
    i64 mantissa = norm_mantissa(squares, is_query ? query_eps : is_value ? value_eps : key_eps, reciprocals);
#pragma unroll 1
    for (u32 c = threadIdx.x; c < channels; c += blockDim.x) {
        u32 n = sources[c];
        i32 normed = (short)(scale_element(256 * round_accumulator(acc[n], bias[n]), mantissa) >> 14);
        acc[n] = ((u32)(is_value ? normed : coarsen(gains[n] * (u32)normed, QK_GAIN_LOG)) << 15) - bias[n];
    }
}

// Turns the accumulators of `width` latents into the input of the next product. A block handles one
// of a row's three parts. The last has no norm, and includes the padding up to `stride`.
extern "C" __global__ void normalise_latents(const u32* acc, u32 query_end, u32 kv_end, u32 width, u32 stride, u64 query_eps, u64 kv_eps, const u32* reciprocals, unsigned char* digits) {
    u32 row = blockIdx.x / 3, part = blockIdx.x % 3;
    acc += (u64)row * width;
    if (part == 2) {
#pragma unroll 1
        for (u32 c = kv_end + threadIdx.x; c < stride; c += blockDim.x) put_digits(digits, stride, row, c, c < width ? round_accumulator(acc[c], 0) : 0);
        return;
    }
    u32 first = (part ? query_end : 0) + threadIdx.x, end = part ? kv_end : query_end;
    u64 squares = 0;
#pragma unroll 1
    for (u32 c = first; c < end; c += blockDim.x) squares += square(256 * round_accumulator(acc[c], 0));
    i64 mantissa = norm_mantissa(squares, part ? kv_eps : query_eps, reciprocals);
#pragma unroll 1
    for (u32 c = first; c < end; c += blockDim.x) put_digits(digits, stride, row, c, (short)(scale_element(256 * round_accumulator(acc[c], 0), mantissa) >> 14));
}

// Normalises a branch's output for one row in each block, and replaces the row's two columns of
// `acc` by its products with the low and the high limb of the gains. Unless `earlier` is null,
// it has such products of another branch, which are added.
extern "C" __global__ void normalise_branch(const u32* bias, u32 low_bits, u32 shift, u32 stream_log, u64 eps, const u32* reciprocals, const i32* gains, u32 keeps_fraction, u32 width, const u32* earlier, u32* acc, const Row* rows, u32 layer, u32* overflow) {
    const u32 LIMB = 1u << GAIN_LOW_LOG;
    u32 *low = acc + 2ull * blockIdx.x * width, *high = low + width, wrapped = 0;
    u64 squares = 0;
#pragma unroll 1
    for (u32 c = threadIdx.x; c < width; c += blockDim.x) {
        u32 sum = (u32)join_limbs(low[c], high[c] + bias[c], low_bits, shift);
        i32 v = wrap_stream(sum, stream_log);
        wrapped |= sum ^ (u32)v;
        squares += square(v);
        low[c] = (u32)v;
    }
    if (wrapped) report_overflow(rows, blockIdx.x, layer, overflow);
    i64 mantissa = norm_mantissa(squares, eps, reciprocals);
#pragma unroll 1
    for (u32 c = threadIdx.x; c < width; c += blockDim.x) {
        u32 scaled = (u32)scale_element((i32)low[c], mantissa), normed = (u32)(i32)(short)(scaled >> 14);
        u32 fraction = keeps_fraction ? (scaled >> (14 - GAIN_LOW_LOG)) % LIMB - LIMB / 2 : 0;
        u32 low_gain = (u32)gains[c] % LIMB, high_gain = (u32)(gains[c] >> GAIN_LOW_LOG);
        u64 at = 2ull * blockIdx.x * width + c;
        low[c] = low_gain * normed + high_gain * fraction + (earlier ? earlier[at] : 0);
        high[c] = high_gain * normed + (earlier ? earlier[at + width] : 0);
    }
}

// QK norms and post-norms (`docs/specification/layer-features.md`). Both rewrite the accumulators
// of a product, so the kernel that follows is the same as in a layer without them.

// Normalises queries and keys and applies their gains, and leaves accumulators that `store_heads`
// rounds to the results. A row has `query_norms` norms of queries and `key_norms` of keys, and a
// block handles one of them. `gains` is indexed like `bias`.
extern "C" __global__ void normalise_heads(const u32* bias, const u32* sources, const u32* gains, u32 query_width, u32 key_width, u32 query_norms, u32 key_norms, u64 query_eps, u64 key_eps, const u32* reciprocals, u32* acc) {
    u32 row = blockIdx.x / (query_norms + key_norms), norm = blockIdx.x % (query_norms + key_norms);
    bool is_key = norm >= query_norms;
    u32 channels = is_key ? key_width / key_norms : query_width / query_norms;
    sources += is_key ? query_width + (norm - query_norms) * channels : norm * channels;
    acc += (u64)row * (query_width + 2 * key_width);
    u64 squares = 0;
#pragma unroll 1
    for (u32 c = threadIdx.x; c < channels; c += blockDim.x) squares += square(256 * round_accumulator(acc[sources[c]], bias[sources[c]]));
    i64 mantissa = norm_mantissa(squares, is_key ? key_eps : query_eps, reciprocals);
#pragma unroll 1
    for (u32 c = threadIdx.x; c < channels; c += blockDim.x) {
        u32 n = sources[c];
        i32 normed = (short)(scale_element(256 * round_accumulator(acc[n], bias[n]), mantissa) >> 14);
        acc[n] = ((u32)coarsen(gains[n] * (u32)normed, QK_GAIN_LOG) << 15) - bias[n];
    }
}

// Normalises a branch's output for one row in each block, and replaces the row's two columns of
// `acc` by its products with the low and the high limb of the gains.
extern "C" __global__ void normalise_branch(const u32* bias, u32 low_bits, u32 shift, u32 stream_log, u64 eps, const u32* reciprocals, const i32* gains, u32 keeps_fraction, u32 width, u32* acc, const Row* rows, u32 layer, u32* overflow) {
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
    if (wrapped) report_overflow(rows + blockIdx.x, layer, overflow);
    i64 mantissa = norm_mantissa(squares, eps, reciprocals);
#pragma unroll 1
    for (u32 c = threadIdx.x; c < width; c += blockDim.x) {
        u32 scaled = (u32)scale_element((i32)low[c], mantissa), normed = (u32)(i32)(short)(scaled >> 14);
        u32 fraction = keeps_fraction ? (scaled >> (14 - GAIN_LOW_LOG)) % LIMB - LIMB / 2 : 0;
        u32 low_gain = (u32)gains[c] % LIMB, high_gain = (u32)(gains[c] >> GAIN_LOW_LOG);
        low[c] = low_gain * normed + high_gain * fraction;
        high[c] = high_gain * normed;
    }
}

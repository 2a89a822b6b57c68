// The exact softmax of one block, for attention and for routers. A logit has the weight
// E(lambda - logit), and lambda is the smallest value at which the weights sum to at most E(0).
//
// Entry i of a table of exponentials has E(i) in its WEIGHT_BITS low bits, and E(i - 1) - E(i) above
// them, so one lookup tries two values of lambda. The last entry is zero.

// Stands for a position without a logit. Scores are shifted right, so this one has no weight.
#define NO_LOGIT ((i32)0x80000000)
// A block adds up the weights in the low bits of one value, and their differences above them.
#define MASS_BITS 42

__device__ __forceinline__ u32 exponential_entry(const u32* exponentials, u32 lambda, i32 logit) { return exponentials[smaller(lambda - (u32)logit, EXPONENTIALS - 1)]; }

__device__ __forceinline__ u32 softmax_weight(const u32* exponentials, u32 lambda, i32 logit) { return exponential_entry(exponentials, lambda, logit) % (1u << WEIGHT_BITS); }

// Returns the sums of the weights and of their differences.
template <u32 COUNT>
__device__ __forceinline__ u64 add_weights(const u32* exponentials, u32 lambda, const i32 (&logits)[COUNT]) {
    u32 entries = 0, differences = 0;
#pragma unroll
    for (u32 i = 0; i < COUNT; i++) {
        u32 entry = exponential_entry(exponentials, lambda, logits[i]);
        entries += entry;
        differences += entry >> WEIGHT_BITS;
    }
    return (u64)differences << MASS_BITS | (entries - (differences << WEIGHT_BITS));
}

// Returns lambda, given that E(0) is `whole`. The thread has a `sink` and some batches of logits, and
// hold(batch) must bring one of these into `held`.
template <u32 COUNT, typename HOLD>
__device__ __forceinline__ u32 softmax_normaliser(const u32* exponentials, u32 whole, i32 sink, const i32 (&held)[COUNT], u32 batches, HOLD hold) {
    u64* shared = shared_array<u64>();
    const i32 sinks[1] = {sink};
    i32 own_largest = sink;
#pragma unroll 1
    for (u32 batch = 0; batch < batches; batch++) {
        hold(batch);
#pragma unroll
        for (u32 i = 0; i < COUNT; i++) own_largest = max(own_largest, held[i]);
    }
    u32 largest = descending((u32)block_reduce(descending((u32)own_largest), Least(), shared));
    NormaliserSearch search(EXPONENTIALS, whole);
#pragma unroll 1
    while (!search.is_done()) {
        u64 sums = sink == NO_LOGIT ? 0 : add_weights(exponentials, largest + search.probe, sinks);
#pragma unroll 1
        for (u32 batch = 0; batch < batches; batch++) {
            hold(batch);
            sums += add_weights(exponentials, largest + search.probe, held);
        }
        sums = block_reduce(sums, Add(), shared);
        u64 mass = sums % (1ull << MASS_BITS);
        // Beyond this bound, only the choice of the next probe would differ.
        u32 bounded = (u32)Least()(mass, 1u << 30);
        if (search.probe == 0) search.record(mass);
        else search.record(bounded, bounded + (u32)(sums >> MASS_BITS));
    }
    return largest + search.low;
}

// The logits of one query, in whole pages. Those from `first` to `last` are visible.
//
// The weights replace them, as columns of a product. A page of logits has room for two columns, each
// of low bytes followed by high bytes. Fine attention uses both: the first for the weights without
// their FINE_BITS low bits, and the second for those bits.
struct StoredLogits {
    Quad* values;
    u32 quads, first, last;

    // A thread holds QUADS quads at a time. If the block holds the whole row, it reads it only once.
    // With FEW_QUADS, it must.
    template <u32 QUADS>
    __device__ __forceinline__ void replace_with_weights(const u32* exponentials, u32 is_fine, i32 sink) const {
        const u32 PAGE_QUADS = PAGE_POSITIONS / 4;
        i32 held[4 * QUADS];
        u32 batches = QUADS == FEW_QUADS ? 1 : divide_up(quads, QUADS * blockDim.x);
        auto index = [](u32 batch, u32 q) { return (batch * QUADS + q) * blockDim.x + threadIdx.x; };
        auto load = [&](u32 batch) {
#pragma unroll
            for (u32 q = 0; q < QUADS; q++) {
                Quad quad = values[smaller(index(batch, q), quads - 1)];
#pragma unroll
                for (u32 e = 0; e < 4; e++) held[4 * q + e] = 4 * index(batch, q) + e - first <= last - first ? (i32)quad.of[e] : NO_LOGIT;
            }
        };
        auto hold = [&](u32 batch) {
            if (batches > 1) load(batch);
        };
        if (batches == 1) load(0);
        u32 lambda = softmax_normaliser(exponentials, WHOLE_MASS << is_fine * FINE_BITS, sink, held, batches, hold);
#pragma unroll 1
        for (u32 batch = 0; batch < batches; batch++) {
            hold(batch);
            Quad weights[QUADS];
#pragma unroll
            for (u32 i = 0; i < 4 * QUADS; i++) weights[i / 4].of[i % 4] = softmax_weight(exponentials, lambda, held[i]);
            // A thread's weights replace the logits of others.
            __syncthreads();
#pragma unroll
            for (u32 q = 0; q < QUADS; q++) {
                if (index(batch, q) >= quads) break;
                u32* words = (u32*)values + index(batch, q) / PAGE_QUADS * PAGE_POSITIONS + index(batch, q) % PAGE_QUADS;
                if (is_fine) {
                    words[2 * PAGE_QUADS] = split_quad(weights[q]).low & 0x01010101u * ((1u << FINE_BITS) - 1);
                    words[3 * PAGE_QUADS] = 0;
#pragma unroll
                    for (u32 e = 0; e < 4; e++) weights[q].of[e] >>= FINE_BITS;
                }
                QuadDigits digits = split_quad(weights[q]);
                words[0] = digits.low;
                words[PAGE_QUADS] = digits.high;
            }
        }
    }
};

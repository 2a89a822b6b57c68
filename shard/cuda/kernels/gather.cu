// Kernels that select a few of many values: the weights of embeddings and hidden biases, the
// positions of hidden tokens, and the cells that a sparse product reads.

// Marks a column that reads nothing, and a row without a token.
#define NO_INDEX 0xffffffffu

// One matrix, or one digit of it, from which `gather_weights` reads. `offset` is its first byte in
// the registered weights.
struct GatherTerm { u64 offset; u32 inputs, factor; };

// Computes out[n][t], the sum over all terms of factor * W[n][indices[term][t]], for `columns`
// values of t. Weights are in tiles of 2^a inputs by 2^b outputs. This GPU holds only the bytes of
// the registered weights from `first` to `end`, and all others count as zero.
extern "C" __global__ void gather_weights(const signed char* weights, u64 first, u64 end, u32 a, u32 b, const GatherTerm* terms, u32 term_count, const u32* indices, u64 columns, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 output = i / columns, column = i % columns;
        u32 sum = 0;
        for (u32 k = 0; k < term_count; k++) {
            u32 input = indices[k * columns + column];
            u64 at = terms[k].offset + weight_at(output, input, terms[k].inputs, a, b);
            if (input != NO_INDEX && at >= first && at < end) sum += terms[k].factor * (u32)(i32)weights[at - first];
        }
        out[i] = (i32)sum;
    }
}

// Adds every output's bias to `count` of its `columns` accumulators, starting where `acc` points.
// Outputs form `blocks` blocks of 2^block_log, and `biases` is indexed by the output within its
// block, then by the block.
extern "C" __global__ void add_biases(const i32* biases, u32 block_log, u64 blocks, u64 columns, u64 count, u64 n, i32* acc) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 output = i / count, at = output * columns + i % count;
        acc[at] = (i32)((u32)acc[at] + (u32)biases[(output & ((1ull << block_log) - 1)) * blocks + (output >> block_log)]);
    }
}

// Writes a column indexed by position, then by 2^token_log rows. A cell is 1 if its position equals
// its row's entry in `positions` or, if `below`, if it is smaller.
extern "C" __global__ void position_columns(const u32* positions, u32 token_log, u32 below, const u64* at, u32 log, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 position = i >> token_log, own = positions[i & ((1ull << token_log) - 1)];
        put(at, 1, 0, log, i, below ? position < own : position == own);
    }
}

// Lays `count` runs of 2^run_log base-field elements side by side as extension elements, followed by
// zeros. `runs` holds their addresses.
extern "C" __global__ void gather_runs(const u64* runs, u64 count, u32 run_log, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        out[i] = qbase(i >> run_log < count ? ((const u32*)runs[i >> run_log])[i & ((1ull << run_log) - 1)] : 0);
}

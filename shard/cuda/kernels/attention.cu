// Attention kernels for encoders: scores, softmax and the weighted sum of values.
//
// A row is a token, and there are 2^token_log rows. Queries, keys and values are indexed by block,
// head, channel and row, from the slowest index to the fastest. A block has 2^heads_log heads, of
// 2^channels_log channels each.
//
// Scores are indexed by block, key, head and query. `visible` holds the key range [first, end) of
// every query.

// Computes the score sum_c q k for every pair of rows of every head.
extern "C" __global__ void score_cells(const i32* q, const i32* k, u32 token_log, u32 heads_log, u32 channels_log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x, rows = 1ull << token_log, heads = 1ull << heads_log;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 query = i & (rows - 1), head = (i >> token_log) & (heads - 1), key = (i >> (token_log + heads_log)) & (rows - 1);
        u64 block = i >> (2 * token_log + heads_log), first = ((block << heads_log) + head) << channels_log;
        u32 sum = 0;
        for (u64 c = first; c < first + (1ull << channels_log); c++) sum += (u32)q[(c << token_log) + query] * (u32)k[(c << token_log) + key];
        out[i] = (i32)sum;
    }
}

// EXP_ROWS is the length of the exponential tables, and MASS bounds the sum of a query's weights.
#define EXP_ROWS 65536
#define MASS (1ll << 18)

// Computes the softmax witness: columns idx, p, p', w and z for every score, and lambda, D and D'
// (two parts each) for every query. Lambda is the smallest value, at least the largest visible
// shifted score, for which the weights sum to at most 2^18. One thread handles one query of one
// head.
//
// idx is lambda minus the shifted score, modulo the table length, and z is 1 if that difference is
// beyond the table. The weight p and the entry p' are read from `exp_at` and `exp_before` at idx,
// and w holds the score's remaining bits. The margins D = MASS - sum p and D' = sum p' - MASS - 1
// show that lambda is the smallest such value.
extern "C" __global__ void softmax(const i32* scores, const i32* exp_at, const i32* exp_before, const u32* visible, u32 token_log, u32 heads_log, u32 shift, const u64* cells, const u64* sums, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x, rows = 1ull << token_log, apart = 1ull << (token_log + heads_log);
    u32 log = 2 * token_log + heads_log;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 first = visible[2 * (i & (rows - 1))], end = visible[2 * (i & (rows - 1)) + 1];
        u64 base = (i >> (token_log + heads_log) << log) + (i & (apart - 1));
        // Bisects for lambda, which ends up in `low`.
        i64 low = scores[base + first * apart] >> shift;
        for (u64 j = first; j < end; j++) {
            i64 key = scores[base + j * apart] >> shift;
            if (key > low) low = key;
        }
        i64 high = low + EXP_ROWS - 1;
        while (low < high) {
            i64 middle = (low + high) >> 1, mass = 0;
            for (u64 j = first; j < end; j++) {
                i64 index = middle - (scores[base + j * apart] >> shift);
                mass += index < EXP_ROWS ? exp_at[index] : 0;
            }
            if (mass <= MASS) high = middle;
            else low = middle + 1;
        }
        i64 below = 0, above = 0;
        for (u64 j = 0; j < rows; j++) {
            i64 value = scores[base + j * apart], idx = 0, p = 0, before = 0, w = low * (1ll << shift) - value, z = 0;
            if (j >= first && j < end) {
                i64 index = low - (value >> shift);
                idx = index & (EXP_ROWS - 1);
                z = index >= EXP_ROWS;
                w = (index >> 16) * (1ll << (16 + shift)) - (value & ((1ll << shift) - 1));
                p = z ? 0 : exp_at[idx];
                before = z ? 0 : exp_before[idx];
            }
            put(cells, 5, 0, log, base + j * apart, idx);
            put(cells, 5, 1, log, base + j * apart, p);
            put(cells, 5, 2, log, base + j * apart, before);
            put(cells, 5, 3, log, base + j * apart, w);
            put(cells, 5, 4, log, base + j * apart, z);
            below += p;
            above += before;
        }
        below = MASS - below;
        above = above - MASS - 1;
        put(sums, 6, 0, token_log + heads_log, i, low & 65535);
        put(sums, 6, 1, token_log + heads_log, i, low >> 16);
        put(sums, 6, 2, token_log + heads_log, i, below & 65535);
        put(sums, 6, 3, token_log + heads_log, i, below >> 16);
        put(sums, 6, 4, token_log + heads_log, i, above & 65535);
        put(sums, 6, 5, token_log + heads_log, i, above >> 16);
    }
}

// Computes the attention output sum_j p v, reading the weights p from the score columns.
extern "C" __global__ void mix_cells(const u64* cells, const i32* v, const u32* visible, u32 token_log, u32 heads_log, u32 channels_log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x, rows = 1ull << token_log, heads = 1ull << heads_log;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = i & (rows - 1), head = (i >> (token_log + channels_log)) & (heads - 1), block = i >> (token_log + channels_log + heads_log);
        const u32* p = (const u32*)cells[5 * block + 1] + (head << token_log) + row;
        const i32* channel = v + (i - row);
        u32 sum = 0;
        for (u64 j = visible[2 * row]; j < visible[2 * row + 1]; j++) sum += p[j << (token_log + heads_log)] * (u32)channel[j];
        out[i] = (i32)sum;
    }
}

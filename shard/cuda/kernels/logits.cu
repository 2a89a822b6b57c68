// Kernels for an int16 decoder's head, which shows that no logit exceeds that of its row's target
// token. A logit is the sum of an accumulator, a bias and the sampling noise. Accumulators are
// indexed by token, with `rows` rows per token. `bias` is null if the model has no public biases,
// and `gumbel` is null if no row is sampled.

// One row of the head. `source` is its row in the residual stream, or NO_INDEX for padding. Its
// target's logit is committed minus `best_offset`.
struct HeadRow { u32 source, target, best_offset; Noise noise; };

// A gap has GAP_LOW_BITS bits in its low part and is below GAP_LIMIT. The logit of a token beyond
// the vocabulary is ABSENT_LOGIT, and the largest logit of a sampled row is below LOGIT_LIMIT.
#define GAP_LOW_BITS 16
#define GAP_LIMIT (1ll << 30)
#define ABSENT_LOGIT (-(1ll << 29))
#define LOGIT_LIMIT (1ll << 29)

// Copies the head's rows out of `x`, which has `source_rows` rows per channel. Padding rows are
// zero.
extern "C" __global__ void select_rows(const i32* x, u64 source_rows, const HeadRow* head_rows, u64 rows, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u32 source = head_rows[i % rows].source;
        out[i] = source == NO_INDEX ? 0 : x[i / rows * source_rows + source];
    }
}

// Computes the logit of every row's target, and writes it as two columns: 16 low bits and the rest.
extern "C" __global__ void target_logits(const i32* acc, const i32* bias, const i32* gumbel, const HeadRow* head_rows, u64 rows, const u64* at, u32 log, i64* best) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < rows; i += step) {
        HeadRow row = head_rows[i];
        i64 logit = (i64)acc[row.target * rows + i] + (bias ? bias[row.target] : 0);
        if (row.noise.scale) logit += noise_of_token(gumbel, row.noise, row.target);
        best[i] = logit;
        put(at, 2, 0, log, i, (logit - row.best_offset) & 65535);
        put(at, 2, 1, log, i, (logit - row.best_offset) >> 16);
    }
}

// Writes three columns for each of the `tokens` logits of a row: the low and the high part of the
// gap best - logit - [token < target], and the accumulator. Columns are split into blocks of
// 2^token_log rows. Sets `wrong` if a target is not its row's first largest logit, or if noise takes
// the logits outside the range that the executor accepts.
//
// Each of the `n` iterations handles the four tokens of one row that share their random words.
extern "C" __global__ void logit_gaps(const i32* acc, const i32* bias, const i32* gumbel, const HeadRow* head_rows, u64 rows, const u64* at, u32 log, const i64* best, u32 token_log, u64 vocab, u64 tokens, u64 n, u32* wrong) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 r = i % rows, group = i / rows;
        HeadRow row = head_rows[r];
        i64 largest = best[r];
        bool is_sampled = row.noise.scale != 0, is_wrong = is_sampled && largest >= LOGIT_LIMIT;
        NoiseWords words = {};
        if (is_sampled) words = noise_words(row.noise, (u32)group);
#pragma unroll
        for (u32 k = 0; k < 4; k++) {
            u64 token = 4 * group + k;
            if (token >= tokens) break;
            i64 sum = acc[token * rows + r], logit = sum + (token >= vocab ? ABSENT_LOGIT : bias ? bias[token] : 0);
            if (is_sampled && token < vocab) {
                logit += noise_from_word(gumbel, row.noise.scale, words.word[k]);
                is_wrong |= largest - logit >= GAP_LIMIT;
            }
            i64 gap = largest - logit - (token < row.target);
            is_wrong |= gap < 0;
            u64 cell = (((r >> token_log) * tokens + token) << token_log) | (r & ((1ull << token_log) - 1));
            put(at, 3, 0, log, cell, gap & ((1 << GAP_LOW_BITS) - 1));
            put(at, 3, 1, log, cell, gap >> GAP_LOW_BITS);
            put(at, 3, 2, log, cell, sum);
        }
        if (is_wrong) *wrong = 1;
    }
}

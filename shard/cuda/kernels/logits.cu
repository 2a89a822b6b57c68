// Kernels for an int16 decoder's head, which shows that no logit exceeds that of its row's target
// token. A logit is the sum of an accumulator, a bias and the sampling noise. Accumulators are
// indexed by token, with `rows` rows per token. `bias` is null if the model has no public biases,
// and `gumbel` is null if no row is sampled.

// One row of the head. `source` is its row in the residual stream, or NO_INDEX for padding. Its
// target's logit is committed minus `best_offset`. Its listed tokens are those from
// `first_listed` to before `end_listed`.
//
// A row with a mask has a bit for each token in `allowed`. A bounded row has a bound for each token in
// `bounds`, which takes the place of the target's logit, the noise and the rule for ties. Otherwise those
// are null.
struct HeadRow { const u32* allowed; const i32* bounds; u32 source, target, best_offset, first_listed, end_listed; Noise noise; u32 unused; };

// A listed token, whose gap plus `offset` must be 0. The tokens of a row are sorted by id.
struct ListedToken { u32 id; i32 offset; };

// A gap has GAP_LOW_BITS bits in its low part, or MASS_GAP_LOW_BITS with log-probabilities, and is
// below GAP_LIMIT. The logit of a token beyond the vocabulary is ABSENT_LOGIT, and the largest
// logit of a sampled row is below LOGIT_LIMIT.
#define GAP_LOW_BITS 16
#define MASS_GAP_LOW_BITS 14
#define MASS_LIMB_BITS 12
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
        if (row.bounds) logit = 0;
        best[i] = logit;
        put(at, 2, 0, log, i, (logit - row.best_offset) & 65535);
        put(at, 2, 1, log, i, (logit - row.best_offset) >> 16);
    }
}

// Writes three columns for each of the `tokens` logits of a row: the low and the high part of the
// gap best - logit - [token < target], and the accumulator. Columns are split into blocks of
// 2^token_log rows. Sets `wrong` if a target is not its row's first largest logit, or if noise
// takes the logits outside the range that the executor accepts.
//
// With log-probabilities, `mass` has the first `mass_len` entries of their table, and is otherwise
// null. Two more columns then get the limbs of each gap's entry, which are added to `mass_sums`:
// first the low limbs of all rows, then the high limbs.
//
// With a soft cap, `acc` is capped, and the accumulator's column comes from `uncapped`, which is
// otherwise null.
//
// Each of the `n` iterations handles the four tokens of one row that share their random words.
extern "C" __global__ void logit_gaps(const i32* uncapped, const i32* acc, const i32* bias, const i32* gumbel, const HeadRow* head_rows, u64 rows, const u64* at, u32 log, const i64* best, u32 token_log, u64 vocab, u64 tokens, u64 n, u32* wrong, const ListedToken* listed, const u32* mass, u32 mass_len, u32* mass_sums) {
    u32 kinds = mass ? 5 : 3, low_bits = mass ? MASS_GAP_LOW_BITS : GAP_LOW_BITS;
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 r = i % rows, group = i / rows;
        HeadRow row = head_rows[r];
        i64 largest = best[r];
        bool is_sampled = row.noise.scale != 0, is_wrong = is_sampled && largest >= LOGIT_LIMIT;
        NoiseWords words = {};
        if (is_sampled) words = noise_words(row.noise, (u32)group);
        // Bisect for the first listed token that is not before this group.
        u32 next = row.first_listed;
        for (u32 end = row.end_listed; next < end;) {
            u32 middle = (next + end) / 2;
            if (listed[middle].id < 4 * group) next = middle + 1;
            else end = middle;
        }
#pragma unroll
        for (u32 k = 0; k < 4; k++) {
            u64 token = 4 * group + k;
            if (token >= tokens) break;
            i64 sum = acc[token * rows + r], logit = sum + (token >= vocab ? ABSENT_LOGIT : bias ? bias[token] : 0);
            if (is_sampled && token < vocab) {
                logit += noise_from_word(gumbel, row.noise.scale, words.word[k]);
                is_wrong |= largest - logit >= GAP_LIMIT;
            }
            i64 gap = row.bounds ? row.bounds[token] - logit : largest - logit - (token < row.target);
            bool is_listed = next < row.end_listed && listed[next].id == token;
            if (is_listed) gap += listed[next++].offset;
            // A token that the mask forbids may have any logit, but cannot be the target.
            bool is_allowed = !row.allowed || row.allowed[token / 32] >> token % 32 & 1;
            is_wrong |= is_listed || token == row.target ? gap != 0 || !is_allowed : gap < 0 && is_allowed;
            u64 cell = (((r >> token_log) * tokens + token) << token_log) | (r & ((1ull << token_log) - 1));
            put(at, kinds, 0, log, cell, gap & ((1 << low_bits) - 1));
            put(at, kinds, 1, log, cell, gap >> low_bits);
            put(at, kinds, 2, log, cell, uncapped ? uncapped[token * rows + r] : sum);
            if (mass) {
                u64 high = (u64)(gap >> low_bits);
                u32 entry = high < mass_len ? mass[high] : 0;
                u32 low_limb = entry & ((1 << MASS_LIMB_BITS) - 1), high_limb = entry >> MASS_LIMB_BITS;
                put(at, kinds, 3, log, cell, low_limb);
                put(at, kinds, 4, log, cell, high_limb);
                if (low_limb) atomicAdd(&mass_sums[r], low_limb);
                if (high_limb) atomicAdd(&mass_sums[rows + r], high_limb);
            }
        }
        if (is_wrong) *wrong = 1;
    }
}

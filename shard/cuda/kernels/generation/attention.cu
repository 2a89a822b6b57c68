// Attention over paged KV caches. Query heads are grouped by their KV head, and each head has its
// `dim` channels in the model's order, padded with zeros to `padded_dim`, a multiple of 8.
//
// A page holds PAGE_POSITIONS positions of one sequence, for every layer and KV head: first the
// head's keys and then its values. Keys are indexed by run of 8 channels, position and channel, and
// values by position and channel, so that neighbouring threads read neighbouring bytes of both.

// The layout of the heads, and the layer's place in a page.
struct Heads {
    u32 kv_heads, group, padded_dim, layer;

    __device__ __forceinline__ short* keys(u64 page, u32 kv_head) const {
        return (short*)page + ((u64)layer * kv_heads + kv_head) * 2 * PAGE_POSITIONS * padded_dim;
    }

    __device__ __forceinline__ short* values(u64 page, u32 kv_head) const { return keys(page, kv_head) + PAGE_POSITIONS * padded_dim; }
};

// Rounds and rotates the query, key and value projections, stores the keys and values in the
// caches, and clears `mix` and any `low_mix`. A thread handles one of the `n` padded channels. `sources` gives each
// channel's index in a row of `acc`. `rotations` has the cosine and sine of each row and pair of
// channels, with 14 fractional bits, and is null without RoPE.
extern "C" __global__ void store_heads(const u32* acc, const u32* bias, const u32* sources, const short* rotations, const Row* rows, const u64* pages, u32 kv_heads, u32 group, u32 padded_dim, u32 layer, u32 dim, u32 n, short* queries, u32* mix, u32* low_mix) {
    Heads heads{kv_heads, group, padded_dim, layer};
    u32 i = thread_index(), query_heads = kv_heads * group, all_heads = query_heads + 2 * kv_heads;
    if (i >= n) return;
    u32 c = i % padded_dim, head = i / padded_dim % all_heads, row = i / padded_dim / all_heads;
    bool is_value = head >= query_heads + kv_heads;
    i32 v = 0;
    if (c < dim) {
        const u32* sums = acc + (u64)row * all_heads * dim;
        u32 source = sources[head * dim + c], half = dim / 2;
        v = round_accumulator(sums[source], bias[source]);
        if (rotations && !is_value) {
            u32 partner = sources[head * dim + (c < half ? c + half : c - half)];
            const short* rotation = rotations + (u64)row * dim + 2 * (c < half ? c : c - half);
            i32 turned = rotation[1] * round_accumulator(sums[partner], bias[partner]);
            v = (rotation[0] * v + (c < half ? -turned : turned) + 8192) >> 14;
        }
    }
    if (head < query_heads) {
        u64 at = ((u64)row * query_heads + head) * padded_dim + c;
        queries[at] = (short)v;
        mix[at] = 0;
        if (low_mix) low_mix[at] = 0;
        return;
    }
    u32 position = rows[row].position, slot = position % PAGE_POSITIONS, kv_head = (head - query_heads) % kv_heads;
    u64 page = pages[rows[row].first_page + position / PAGE_POSITIONS];
    if (is_value) heads.values(page, kv_head)[slot * padded_dim + c] = (short)v;
    else heads.keys(page, kv_head)[(c / 8 * PAGE_POSITIONS + slot) * 8 + c % 8] = (short)v;
}

// Returns the first position that a query attends to. A window of 0 is unlimited.
__device__ __forceinline__ u32 first_visible(u32 position, u32 window) { return window && position >= window ? position + 1 - window : 0; }

// Returns the index of a query head's first score. It has one for every position up to its own.
__device__ __forceinline__ u64 first_score(const Row& row, u32 query_heads, u32 head) {
    return row.earlier_positions * query_heads + (u64)head * (row.position + 1);
}

// The work of one block: one page of one KV head, for some of one row's query heads that share it.
struct PageTask {
    u32 kv_head;
    // The number of query heads.
    u32 heads;
    // The slots of the page that the row attends to. If there are none, the other fields are unset.
    u32 first_slot, end_slot;
    u64 page;
    // Index of the first query head's channels, and of its score for slot 0.
    u64 channels, scores;
    // Distance between the scores of two query heads.
    u32 score_stride;
};

__device__ __forceinline__ PageTask page_task(const Row* rows, const u64* pages, Heads heads, u32 window, u32 pages_per_row, u32 block_heads) {
    PageTask task = {};
    u32 parts = (heads.group + block_heads - 1) / block_heads, block = blockIdx.x / parts, first_head = blockIdx.x % parts * block_heads;
    u32 row_index = block / heads.kv_heads / pages_per_row, query_heads = heads.kv_heads * heads.group;
    Row row = rows[row_index];
    u32 first = first_visible(row.position, window), page = first / PAGE_POSITIONS + block / heads.kv_heads % pages_per_row;
    u32 start = page * PAGE_POSITIONS;
    if (start > row.position) return task;
    task.kv_head = block % heads.kv_heads;
    task.heads = smaller(block_heads, heads.group - first_head);
    first_head += task.kv_head * heads.group;
    task.first_slot = first > start ? first - start : 0;
    task.end_slot = smaller(PAGE_POSITIONS, row.position + 1 - start);
    task.page = pages[row.first_page + page];
    task.channels = ((u64)row_index * query_heads + first_head) * heads.padded_dim;
    task.scores = first_score(row, query_heads, first_head) + start;
    task.score_stride = row.position + 1;
    return task;
}

// One factor for each of HEADS query heads, which a thread reads with vector loads.
template <u32 HEADS>
struct alignas(HEADS < 4 ? 4 * HEADS : 16) Factors { u32 of[HEADS]; };

// Adds the products of two packed 16-bit values with their factors to two sets of sums.
template <u32 HEADS>
__device__ __forceinline__ void add_pair(u32 pair, Factors<HEADS> first, Factors<HEADS> second, u32 (&first_sums)[HEADS], u32 (&second_sums)[HEADS]) {
#pragma unroll
    for (u32 h = 0; h < HEADS; h++) {
        first_sums[h] += first.of[h] * (u32)(i32)(short)pair;
        second_sums[h] += second.of[h] * (u32)((i32)pair >> 16);
    }
}

// Computes the logits of a page for HEADS query heads at a time. A thread handles one position.
template <u32 HEADS>
__device__ __forceinline__ void page_logits(const PageTask& task, Heads heads, const short* queries, const CapPoint* cap, u32 shift, i32* scores) {
    Factors<HEADS>* factors = shared_array<Factors<HEADS>>();
    const Bytes16* keys = (const Bytes16*)heads.keys(task.page, task.kv_head) + threadIdx.x;
    bool is_visible = threadIdx.x >= task.first_slot && threadIdx.x < task.end_slot;
#pragma unroll 1
    for (u32 head = 0; head < task.heads; head += HEADS) {
        u32 sums[HEADS] = {};
#pragma unroll 1
        for (u32 start = 0; start < heads.padded_dim; start += SHARED_CHANNELS) {
            u32 channels = smaller(SHARED_CHANNELS, heads.padded_dim - start);
            __syncthreads();
#pragma unroll 1
            for (u32 c = threadIdx.x; c < channels; c += PAGE_POSITIONS) {
                // Heads past the last are read as the last, and their sums are discarded.
                Factors<HEADS> query;
#pragma unroll
                for (u32 h = 0; h < HEADS; h++) query.of[h] = (u32)(i32)queries[task.channels + smaller(head + h, task.heads - 1) * heads.padded_dim + start + c];
                factors[c] = query;
            }
            __syncthreads();
#pragma unroll (HEADS <= FEW_HEADS ? 8 : 4)
            for (u32 run = 0; run < (is_visible ? channels / 8 : 0); run++) {
                Bytes16 key = keys[(start / 8 + run) * PAGE_POSITIONS];
                const u32 pairs[4] = {key.x, key.y, key.z, key.w};
#pragma unroll
                for (u32 i = 0; i < 4; i++) add_pair<HEADS>(pairs[i], factors[8 * run + 2 * i], factors[8 * run + 2 * i + 1], sums, sums);
            }
        }
#pragma unroll
        for (u32 h = 0; h < HEADS; h++)
            if (is_visible && head + h < task.heads) scores[task.scores + (u64)(head + h) * task.score_stride + threadIdx.x] = (i32)soft_cap(cap, sums[h]) >> shift;
    }
}

// Computes the attention logits: the capped scores without their low `shift` bits. A block of
// PAGE_POSITIONS threads handles one `PageTask`.
extern "C" __global__ void attention_logits(const Row* rows, const u64* pages, u32 kv_heads, u32 group, u32 padded_dim, u32 layer, u32 window, u32 pages_per_row, u32 block_heads, const short* queries, const CapPoint* cap, u32 shift, i32* scores) {
    Heads heads{kv_heads, group, padded_dim, layer};
    PageTask task = page_task(rows, pages, heads, window, pages_per_row, block_heads);
    if (task.end_slot == 0) return;
    if (block_heads <= FEW_HEADS) page_logits<FEW_HEADS>(task, heads, queries, cap, shift, scores);
    else if (block_heads <= HEADS_AT_ONCE / 2) page_logits<HEADS_AT_ONCE / 2>(task, heads, queries, cap, shift, scores);
    else page_logits<HEADS_AT_ONCE>(task, heads, queries, cap, shift, scores);
}

__device__ __forceinline__ u32 attention_weight(const u32* exponentials, i64 lambda, i32 logit) {
    // The table is read in any case, so that the reads of several logits overlap.
    bool is_listed = lambda - logit < EXPONENTIALS;
    return exponentials[is_listed ? (u32)(lambda - logit) : 0] * is_listed;
}

// A thread's part of the logits of a softmax: every blockDim.x-th from `first`, and perhaps a sink.
struct Logits {
    const i32* values;
    u32 first, end;
    bool has_sink;
    i32 sink;

    // Calls visit(index, logit, count) for each logit, in batches whose loads overlap. Where the
    // last batch is short, its first logit is repeated with a count of 0.
    template <typename VISIT>
    __device__ __forceinline__ void for_each(VISIT visit) const {
#pragma unroll 1
        for (u32 start = first; start < end; start += ELEMENTS_PER_THREAD * blockDim.x) {
            u32 indices[ELEMENTS_PER_THREAD];
            i32 batch[ELEMENTS_PER_THREAD];
#pragma unroll
            for (u32 i = 0; i < ELEMENTS_PER_THREAD; i++) {
                indices[i] = start + i * blockDim.x < end ? start + i * blockDim.x : start;
                batch[i] = values[indices[i]];
            }
#pragma unroll
            for (u32 i = 0; i < ELEMENTS_PER_THREAD; i++) visit(indices[i], batch[i], (u32)(i == 0 || indices[i] != start));
        }
    }
};

// Returns the smallest lambda, not below any logit of the block, at which the exponentials at
// lambda - logit sum to at most the first of them.
__device__ __forceinline__ i64 softmax_normaliser(const u32* exponentials, Logits logits) {
    u64* shared = shared_array<u64>();
    u64 least = logits.has_sink ? descending((u32)logits.sink) : ~0u;
    logits.for_each([&](u32, i32 logit, u32) { least = smaller((u32)least, descending((u32)logit)); });
    i64 largest = (i32)descending((u32)block_reduce(least, Least(), shared));
    NormaliserSearch search(EXPONENTIALS, exponentials[0]);
#pragma unroll 1
    while (!search.is_done()) {
        i64 lambda = largest + search.probe;
        u64 mass = logits.has_sink ? attention_weight(exponentials, lambda, logits.sink) : 0;
        logits.for_each([&](u32, i32 logit, u32 count) { mass += count * attention_weight(exponentials, lambda, logit); });
        search.record(block_reduce(mass, Add(), shared));
    }
    return largest + search.low;
}

// Replaces the logits of one row and query head in each block with their weights. `sinks` has one
// more logit for each query head, or is null.
extern "C" __global__ void attention_weights(const Row* rows, u32 query_heads, u32 window, const i32* sinks, const u32* exponentials, i32* scores) {
    Row row = rows[blockIdx.x / query_heads];
    i32* logits = scores + first_score(row, query_heads, blockIdx.x % query_heads);
    u32 first = first_visible(row.position, window) + threadIdx.x, end = row.position + 1;
    bool has_sink = sinks && threadIdx.x == 0;
    i32 sink = has_sink ? sinks[blockIdx.x % query_heads] : 0;
    Logits own{logits, first, end, has_sink, sink};
    i64 lambda = softmax_normaliser(exponentials, own);
    own.for_each([&](u32 j, i32 logit, u32) { logits[j] = (i32)attention_weight(exponentials, lambda, logit); });
}

// Adds a page's weighted values to `mix`, for HEADS query heads at a time. A thread handles two
// channels.
//
// The sums of fine attention, which has a `low_mix`, exceed 32 bits. Its weights are therefore taken
// in two rounds: without their FINE_BITS low bits, and then only those. The second round's sums are
// split at the same bit, so that the whole sum is `2^FINE_BITS mix + low_mix`.
template <u32 HEADS>
__device__ __forceinline__ void page_mix(const PageTask& task, Heads heads, const u32* weights, u32* mix, u32* low_mix) {
    Factors<HEADS>* factors = shared_array<Factors<HEADS>>();
    const u32* values = (const u32*)heads.values(task.page, task.kv_head);
    bool is_visible = threadIdx.x >= task.first_slot && threadIdx.x < task.end_slot;
    u32 pairs = heads.padded_dim / 2, is_fine = low_mix != 0, low_bits = (1u << FINE_BITS) - 1;
#pragma unroll 1
    for (u32 round = 0; (round >> is_fine) * HEADS < task.heads; round++) {
        u32 head = (round >> is_fine) * HEADS, is_low = round & is_fine;
        u32 shift = is_fine && !is_low ? FINE_BITS : 0, mask = is_low ? low_bits : ~0u;
        Factors<HEADS> own = {};
        if (is_visible) {
#pragma unroll
            for (u32 h = 0; h < HEADS; h++) own.of[h] = weights[task.scores + (u64)smaller(head + h, task.heads - 1) * task.score_stride + threadIdx.x] >> shift & mask;
        }
        __syncthreads();
        factors[threadIdx.x] = own;
        __syncthreads();
#pragma unroll 1
        for (u32 pair = threadIdx.x; pair < pairs; pair += PAGE_POSITIONS) {
            u32 even[HEADS] = {}, odd[HEADS] = {};
#pragma unroll (HEADS <= FEW_HEADS ? 16 : 8)
            for (u32 slot = task.first_slot; slot < task.end_slot; slot++) add_pair<HEADS>(values[slot * pairs + pair], factors[slot], factors[slot], even, odd);
#pragma unroll
            for (u32 h = 0; h < HEADS; h++) {
                if (head + h >= task.heads) continue;
                u64 at = task.channels + (u64)(head + h) * heads.padded_dim + 2 * pair;
                atomicAdd(mix + at, (u32)((i32)even[h] >> is_low * FINE_BITS));
                atomicAdd(mix + at + 1, (u32)((i32)odd[h] >> is_low * FINE_BITS));
                if (!is_low) continue;
                atomicAdd(low_mix + at, even[h] & low_bits);
                atomicAdd(low_mix + at + 1, odd[h] & low_bits);
            }
        }
    }
}

// Adds the weighted values to `mix`. A block of PAGE_POSITIONS threads handles one `PageTask`.
extern "C" __global__ void attention_mix(const Row* rows, const u64* pages, u32 kv_heads, u32 group, u32 padded_dim, u32 layer, u32 window, u32 pages_per_row, u32 block_heads, const u32* weights, u32* mix, u32* low_mix) {
    Heads heads{kv_heads, group, padded_dim, layer};
    PageTask task = page_task(rows, pages, heads, window, pages_per_row, block_heads);
    if (task.end_slot == 0) return;
    if (block_heads <= FEW_HEADS) page_mix<FEW_HEADS>(task, heads, weights, mix, low_mix);
    else if (block_heads <= HEADS_AT_ONCE / 2) page_mix<HEADS_AT_ONCE / 2>(task, heads, weights, mix, low_mix);
    else page_mix<HEADS_AT_ONCE>(task, heads, weights, mix, low_mix);
}

// Copies the first `slots` positions of a page of `n` vectors.
extern "C" __global__ void copy_page(const Bytes16* from, u32 padded_dim, u32 slots, u32 n, Bytes16* to) {
    u32 i = thread_index(), runs = padded_dim / 8, inside = i % (runs * PAGE_POSITIONS);
    bool is_value = i / (runs * PAGE_POSITIONS) % 2;
    if (i < n && (is_value ? inside / runs : inside % PAGE_POSITIONS) < slots) to[i] = from[i];
}

// Attention over paged KV caches, in three kernels: the logits, their weights and the weighted sums
// of values. The exact normaliser needs all of a query's logits before any weight, so logits are
// stored. Keys and values are each read once for a tile of queries.
//
// Each head has its `dim` channels in the model's order, padded with zeros to `padded_dim`, a multiple
// of 16. Query `row * group + h` is the h-th query head of each KV head. Queries, logits and sums are
// indexed by query and then by KV head.
//
// A page holds PAGE_POSITIONS positions of one sequence, for every layer and KV head: first the
// head's keys and then its values. Each is the left operand of a product, whose lines are the
// positions of keys and the channels of values. It is indexed by run of 16 inputs, byte and line.

// The keys or the values of one head in a page.
struct PageMatrix {
    unsigned char* data;
    u32 lines;

    __device__ __forceinline__ unsigned char* run(u32 line, u32 index) const { return data + 16 * (2 * index * lines + line); }

    __device__ __forceinline__ Digits load(u32 line, u32 index) const { return load_digits(run(line, index), 16 * lines); }

    __device__ __forceinline__ void store(u32 line, u32 k, i32 v) const {
        unsigned char* low = run(line, k / 16) + k % 16;
        low[0] = (unsigned char)v;
        low[16 * lines] = (unsigned char)(v >> 8);
    }
};

// The layout of the heads, and the layer's place in a page.
struct Heads {
    u32 kv_heads, padded_dim, layer;

    __device__ __forceinline__ PageMatrix keys(u64 page, u32 kv_head) const {
        return PageMatrix{(unsigned char*)page + (u64)(layer * kv_heads + kv_head) * (4 * PAGE_POSITIONS * padded_dim), PAGE_POSITIONS};
    }

    __device__ __forceinline__ PageMatrix values(u64 page, u32 kv_head) const { return PageMatrix{keys(page, kv_head).data + 2 * PAGE_POSITIONS * padded_dim, padded_dim}; }
};

// Rounds and rotates the query, key and value projections, stores the keys and values in the
// caches, and clears `mix` and any `low_mix`. A thread handles one of the `n` padded channels. `sources` gives each
// channel's index in a row of `acc`. `rotations` has the cosine and sine of each row and pair of
// channels, with 14 fractional bits, and is null without RoPE.
extern "C" __global__ void store_heads(const u32* acc, const u32* bias, const u32* sources, const short* rotations, const Row* rows, const u64* pages, u32 kv_heads, u32 group, u32 padded_dim, u32 layer, u32 dim, u32 n, unsigned char* queries, u32* mix, u32* low_mix) {
    Heads heads{kv_heads, padded_dim, layer};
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
        u32 index = (row * group + head % group) * kv_heads + head / group;
        u64 at = (u64)index * padded_dim + c;
        put_digits(queries, padded_dim, index, c, v);
        mix[at] = 0;
        if (low_mix) low_mix[at] = 0;
        return;
    }
    u32 position = rows[row].position, slot = position % PAGE_POSITIONS, kv_head = (head - query_heads) % kv_heads;
    u64 page = pages[rows[row].first_page + position / PAGE_POSITIONS];
    PageMatrix matrix = is_value ? heads.values(page, kv_head) : heads.keys(page, kv_head);
    matrix.store(is_value ? c : slot, is_value ? slot : c, v);
    if (slot > 0) return;
    // Products and copies read whole pages, so a page's first row clears the unused slots.
#pragma unroll 1
    for (slot = rows[row].end - position; slot < PAGE_POSITIONS; slot++) matrix.store(is_value ? c : slot, is_value ? slot : c, 0);
}

// Returns the first position that a query attends to. A window of 0 is unlimited.
__device__ __forceinline__ u32 first_visible(u32 position, u32 window) { return window && position >= window ? position + 1 - window : 0; }

// Consecutive queries whose rows have consecutive positions in one page. Each has a logit for every
// position up to the end of that page.
struct __align__(8) QueryTile {
    // The logits of all earlier queries for one KV head.
    u64 earlier_logits;
    u32 first_query, count;
    // These are the fields of the first query's `Row`.
    u32 first_page, position;

    __device__ __forceinline__ u32 end_page() const { return position / PAGE_POSITIONS + 1; }

    // Returns the first page that a row in the tile's page may attend to.
    __device__ __forceinline__ u32 start_page(u32 window) const { return first_visible(position / PAGE_POSITIONS * PAGE_POSITIONS, window) / PAGE_POSITIONS; }

    // Returns the index of the first logit in a page, for one of the tile's queries.
    __device__ __forceinline__ u64 first_logit(u32 kv_heads, u32 kv_head, u32 query, u32 page) const {
        return earlier_logits * kv_heads + ((u64)(query * kv_heads + kv_head) * end_page() + page) * PAGE_POSITIONS;
    }
};

// The work of one block of a product: up to `share` pages of one KV head, for one tile.
struct PageTask {
    Heads heads;
    u32 kv_head, queries;
    // The addresses of the pages. There may be none.
    const u64* pages;
    u32 page_count;
    bool has_all_pages;
    // The index of the first query among all queries and KV heads.
    u32 first_head;
    // The index of its first logit, and the distance to that of the next query.
    u64 first_logit;
    u32 logit_stride;
};

// Neighbouring blocks have neighbouring tiles, which often read the same pages.
__device__ __forceinline__ PageTask page_task(u32 block, const QueryTile* tiles, u32 tile_count, const u64* pages, Heads heads, u32 window, u32 share) {
    QueryTile tile = tiles[block % tile_count];
    u32 kv_head = block / tile_count % heads.kv_heads, start = tile.start_page(window), end = tile.end_page();
    u32 first = smaller(start + block / tile_count / heads.kv_heads * share, end);
    return PageTask{heads, kv_head, tile.count, pages + tile.first_page + first, smaller(share, end - first), end - start <= share,
                    tile.first_query * heads.kv_heads + kv_head, tile.first_logit(heads.kv_heads, kv_head, 0, first), heads.kv_heads * end * PAGE_POSITIONS};
}

// Decoding is bound by reading the cache, and has short blocks. Two on a multiprocessor hide each
// other's waits.
typedef Tile<DECODE_QUERIES, 2, 8, false> DecodeTile;
typedef Tile<PREFILL_QUERIES, 1, 32, true> PrefillTile;

// The operands of the logits. A tile's lines are two pages, and each such pair takes `pair_rounds`.
template <u32 DEPTH>
struct KeysAndQueries {
    static constexpr bool LEFT_LOW_IS_SIGNED = false, RIGHT_HIGH_IS_SIGNED = true;
    const PageTask& task;
    const unsigned char* queries;
    u32 pair_rounds;

    __device__ __forceinline__ u32 run(u32 round, u32 d) const { return (round % pair_rounds * DEPTH + d) * 4 + threadIdx.x % 4; }
    __device__ __forceinline__ u32 stored_run(u32 round, u32 d) const { return smaller(run(round, d), task.heads.padded_dim / 16 - 1); }
    __device__ __forceinline__ bool exists(u32 round, u32 d) const { return run(round, d) < task.heads.padded_dim / 16; }
    __device__ __forceinline__ const unsigned char* column(u32 c) const { return queries + 2ull * (task.first_head + c * task.heads.kv_heads) * task.heads.padded_dim; }
    __device__ __forceinline__ Digits right(u32 round, u32 d, const unsigned char* start) const { return load_digits(start + 16 * stored_run(round, d), task.heads.padded_dim); }

    __device__ __forceinline__ Digits left(u32 round, u32 d, u32 line) const {
        u64 page = task.pages[smaller(round / pair_rounds * 2 + threadIdx.x / (BLOCK_THREADS / 2), task.page_count - 1)];
        return task.heads.keys(page, task.kv_head).load(line % PAGE_POSITIONS, stored_run(round, d));
    }
};

// Computes the capped scores without their low `shift` bits, also for positions that are not visible.
template <typename TILE>
__device__ __forceinline__ void page_logits(const PageTask& task, const unsigned char* queries, const CapPoint* cap, u32 shift, i32* logits) {
    static_assert(TILE_LINES == 2 * PAGE_POSITIONS && STEP_INPUTS == PAGE_POSITIONS, "a tile has two pages of keys, and a step one of values");
    if (task.page_count == 0) return;
    u32 pair_rounds = divide_up(task.heads.padded_dim, TILE::ROUND_STEPS * STEP_INPUTS), positions = task.page_count * PAGE_POSITIONS;
    KeysAndQueries<TILE::ROUND_STEPS> source{task, queries, pair_rounds};
    TILE::multiply(source, positions, task.queries, divide_up(positions, TILE_LINES) * pair_rounds, [&](u32 round, typename TILE::Sums& sums) {
        u32 start = round / pair_rounds * TILE_LINES;
        if (round % pair_rounds + 1 < pair_rounds || start + sums.first_line >= positions) return;
        i32* first = logits + task.first_logit + start;
        // Hides the stride from the compiler, which would keep every query's offset in registers.
        u32 stride = task.logit_stride;
        asm volatile("" : "+r"(stride));
        auto store = [&](u32 line, u32 query, u32 score) { (first + (u64)query * stride)[line] = (i32)score >> shift; };
        if (cap) sums.for_each(~0u, task.queries, [&](u32 line, u32 query, u32 score) { store(line, query, soft_cap(cap, score)); });
        else sums.for_each(~0u, task.queries, store);
        sums = {sums.first_line, 0, {}};
    });
}

extern "C" __global__ void decode_logits(const QueryTile* tiles, u32 tile_count, const u64* pages, u32 kv_heads, u32 padded_dim, u32 layer, u32 window, u32 share, const unsigned char* queries, const CapPoint* cap, u32 shift, i32* logits) {
    page_logits<DecodeTile>(page_task(blockIdx.x, tiles, tile_count, pages, Heads{kv_heads, padded_dim, layer}, window, share), queries, cap, shift, logits);
}

extern "C" __global__ void prefill_logits(const QueryTile* tiles, u32 tile_count, const u64* pages, u32 kv_heads, u32 padded_dim, u32 layer, u32 window, u32 share, const unsigned char* queries, const CapPoint* cap, u32 shift, i32* logits) {
    page_logits<PrefillTile>(page_task(blockIdx.x, tiles, tile_count, pages, Heads{kv_heads, padded_dim, layer}, window, share), queries, cap, shift, logits);
}

// Replaces the logits of one query and KV head in each block with their weights. A tile has blocks for
// `tile_queries` queries. `sinks` has one more logit for each query head, or is null.
extern "C" __global__ void attention_weights(const QueryTile* tiles, u32 tile_queries, u32 kv_heads, u32 group, u32 window, const i32* sinks, const u32* exponentials, u32 is_fine, i32* logits) {
    QueryTile tile = tiles[blockIdx.x / kv_heads / tile_queries];
    u32 kv_head = blockIdx.x % kv_heads, query = blockIdx.x / kv_heads % tile_queries;
    if (query >= tile.count) return;
    u32 place = tile.first_query % group + query, position = tile.position + place / group;
    u32 page = tile.start_page(window), start = page * PAGE_POSITIONS;
    i32 sink = sinks && threadIdx.x == 0 ? sinks[kv_head * group + place % group] : NO_LOGIT;
    StoredLogits row{(Quad*)(logits + tile.first_logit(kv_heads, kv_head, query, page)), (tile.end_page() - page) * (PAGE_POSITIONS / 4), first_visible(position, window) - start, position - start};
    if (row.quads <= FEW_QUADS * blockDim.x) row.replace_with_weights<FEW_QUADS>(exponentials, is_fine, sink);
    else row.replace_with_weights<HELD_QUADS>(exponentials, is_fine, sink);
}

// The operands of the weighted sums. A step is a page. A query has 2^is_fine columns, as
// `StoredLogits` describes.
template <u32 DEPTH>
struct ValuesAndWeights {
    static constexpr bool LEFT_LOW_IS_SIGNED = false, RIGHT_HIGH_IS_SIGNED = false;
    const PageTask& task;
    const i32* weights;
    u32 is_fine, first_channel, first_column;

    __device__ __forceinline__ u32 page(u32 round, u32 d) const { return smaller(round * DEPTH + d, task.page_count - 1); }
    __device__ __forceinline__ bool exists(u32 round, u32 d) const { return round * DEPTH + d < task.page_count; }
    __device__ __forceinline__ Digits right(u32 round, u32 d, const unsigned char* start) const { return load_digits(start + 4 * PAGE_POSITIONS * page(round, d), PAGE_POSITIONS); }

    __device__ __forceinline__ const unsigned char* column(u32 c) const {
        const i32* query = weights + task.first_logit + (u64)((first_column + c) >> is_fine) * task.logit_stride;
        return (const unsigned char*)query + (c & is_fine) * 2 * PAGE_POSITIONS + threadIdx.x % 4 * 16;
    }

    __device__ __forceinline__ Digits left(u32 round, u32 d, u32 line) const {
        return task.heads.values(task.pages[page(round, d)], task.kv_head).load(smaller(first_channel + line, task.heads.padded_dim - 1), threadIdx.x % 4);
    }
};

// Adds the weighted values to `mix`, for TILE_LINES channels in each block.
//
// The sums of fine attention, which has a `low_mix`, exceed 32 bits. That of the weights' low bits fits
// them for up to MAX_PAGE_SHARE pages. It is split at bit FINE_BITS, so that the whole sum is
// `2^FINE_BITS mix + low_mix`.
template <typename TILE>
__device__ __forceinline__ void page_mix(const QueryTile* tiles, u32 tile_count, const u64* pages, Heads heads, u32 window, u32 share, const i32* weights, u32* mix, u32* low_mix) {
    static_assert(MAX_PAGE_SHARE * PAGE_POSITIONS << FINE_BITS <= 1 << 16, "the sums of the low bits do not wrap");
    u32 down = divide_up(heads.padded_dim, TILE_LINES), first_channel = blockIdx.x % down * TILE_LINES, is_fine = low_mix != 0;
    PageTask task = page_task(blockIdx.x / down, tiles, tile_count, pages, heads, window, share);
    if (task.page_count == 0) return;
    u32 channels = heads.padded_dim - first_channel, columns = task.queries << is_fine;
#pragma unroll 1
    for (u32 first = 0; first < columns; first += TILE::WIDTH) {
        ValuesAndWeights<TILE::ROUND_STEPS> source{task, weights, is_fine, first_channel, first};
        typename TILE::Sums sums = TILE::multiply(source, channels, columns - first, task.page_count);
        if (is_fine) {
#pragma unroll
            for (u32 i = 0; i < TILE::WIDTH / 4; i++) {
                i32* pair = sums.at[i / 2][0] + i % 2 * 2;
                pair[0] += pair[1] >> FINE_BITS;
                pair[1] &= (1 << FINE_BITS) - 1;
            }
        }
        sums.for_each(channels, columns - first, [&](u32 line, u32 c, u32 sum) {
            u32* to = (c & is_fine ? low_mix : mix) + (u64)(task.first_head + ((first + c) >> is_fine) * heads.kv_heads) * heads.padded_dim + first_channel + line;
            if (task.has_all_pages) *to = sum;
            else atomicAdd(to, sum);
        });
    }
}

extern "C" __global__ void decode_mix(const QueryTile* tiles, u32 tile_count, const u64* pages, u32 kv_heads, u32 padded_dim, u32 layer, u32 window, u32 share, const i32* weights, u32* mix, u32* low_mix) {
    page_mix<DecodeTile>(tiles, tile_count, pages, Heads{kv_heads, padded_dim, layer}, window, share, weights, mix, low_mix);
}

extern "C" __global__ void prefill_mix(const QueryTile* tiles, u32 tile_count, const u64* pages, u32 kv_heads, u32 padded_dim, u32 layer, u32 window, u32 share, const i32* weights, u32* mix, u32* low_mix) {
    page_mix<PrefillTile>(tiles, tile_count, pages, Heads{kv_heads, padded_dim, layer}, window, share, weights, mix, low_mix);
}

// Copies a page of `n` vectors.
extern "C" __global__ void copy_page(const Bytes16* from, u32 n, Bytes16* to) {
    if (thread_index() < n) to[thread_index()] = from[thread_index()];
}

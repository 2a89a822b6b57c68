// Attention's two matrix products on tensor cores: the scores, and the weighted sums of values. Both
// multiply bytes, join their products by Horner's rule, and wrap at 32 bits like the CPU executor.
// `int16_attention.cu` describes the order of the channels.

// The side of a warp's tile of scores, and the number of summed indices in a step of either product.
#define PRODUCT_TILE 32u
// The lines of a fragment: tokens of queries or keys, or channels of values.
#define FRAGMENT_LINES 16u
// The warps in a thread block of either product.
#define PRODUCT_WARPS 8u

// One step of FRAGMENT_LINES lines, as `tensor_add` takes them: word w of lane 4 g + t has line
// 2 g + w % 2, and four summed indices from 16 (w / 2) + 4 t on. Only the high bytes are signed.
struct Fragment { Piece low[WARP], high[WARP]; };

// Returns the index of a head's channel, in an array with `groups` blocks of heads.
__device__ __forceinline__ u32 channel_of(u32 head, u32 c, u32 groups, u32 low_log, u32 part_log) {
    return (((((c >> part_log) * groups + (head >> low_log)) << part_log) + (c & ((1u << part_log) - 1))) << low_log) + (head & ((1u << low_log) - 1));
}

// Reads a lane's part of a fragment from a head's cells, which have `tokens` values for each channel.
template <typename CELL, typename CHANNEL>
__device__ __forceinline__ void gather_fragment(u32 (&values)[4][4], const CELL* cells, u32 tokens, u32 first_token, u32 channels, u32 first_channel, bool sums_tokens, CHANNEL channel) {
#pragma unroll
    for (u32 e = 0; e < 16; e++) {
        u32 line = e / 4 % 2, k = e / 8 * 16 + e % 4;
        u32 token = first_token + (sums_tokens ? k : line), c = first_channel + (sums_tokens ? line : k);
        bool exists = token < tokens && c < channels;
        i32 value = cells[exists ? channel(c) * tokens + token : 0];
        values[e / 4][e % 4] = exists ? value : 0;
    }
}

// Writes `n` fragments, indexed by head, tile of lines and step, and pads them with zeros. The tokens are
// those of `page_count` pages, and then the `rows` rows of `own`. The addresses are those of the pages'
// keys, or of their values. A warp writes one fragment.
extern "C" __global__ void head_fragments(const u64* pages, u32 page_count, const i32* own, u32 rows, u32 low_log, u32 part_log, u32 groups, u32 channels, u32 sums_tokens, u32 tiles, u32 steps, u32 n, Fragment* out) {
    u32 i = blockIdx.x * (blockDim.x / WARP) + threadIdx.x / WARP, lane = threadIdx.x % WARP;
    if (i >= n) return;
    u32 head = i / steps / tiles, line = i / steps % tiles * FRAGMENT_LINES + lane / 4 * 2, k = i % steps * PRODUCT_TILE + lane % 4 * 4;
    // No fragment crosses the end of a page.
    u32 token = sums_tokens ? k : line, c = sums_tokens ? line : k, page = token >> PAGE_LOG, values[4][4];
    auto channel = [&](u32 own_c) { return channel_of(head, own_c, groups, low_log, part_log); };
    if (page < page_count) gather_fragment(values, (const short*)pages[page], PAGE_TOKENS, token % PAGE_TOKENS, channels, c, sums_tokens, channel);
    else gather_fragment(values, own, rows, token - (page_count << PAGE_LOG), channels, c, sums_tokens, channel);
    Piece low, high;
#pragma unroll
    for (u32 w = 0; w < 4; w++) {
        const BytePlanes bytes = byte_planes(values[w][0], values[w][1], values[w][2], values[w][3]);
        low.w[w] = bytes.planes[0];
        high.w[w] = bytes.planes[1];
    }
    out[i].low[lane] = low;
    out[i].high[lane] = high;
}

// Writes the cells of four adjacent queries, unless a block has fewer.
__device__ __forceinline__ void store_queries(u32* to, const Piece& cells, u32 token_log) {
    if (token_log >= 2) *(Piece*)to = cells;
    if (token_log < 2) to[0] = cells.w[0];
    if (token_log == 1) to[1] = cells.w[1];
}

__device__ __forceinline__ void shift_by_byte(i32 (&d)[4]) {
#pragma unroll
    for (u32 e = 0; e < 4; e++) d[e] = (i32)((u32)d[e] << 8);
}

// The queries of a thread block of `block_scores`. No block of queries is shorter, unless it is the only one.
#define SCORE_QUERIES 64u

// Writes all scores to `out`, and to their columns of sums. A warp takes one tile of keys, and multiplies
// it by the queries of all heads that share it. Each head has `query_tiles` or `key_tiles` tiles of lines.
extern "C" __global__ void block_scores(u32* out, const QueryBlock* blocks, u32 token_log, u32 low_log, u32 groups, u32 key_groups, const Fragment* q, u32 query_tiles, const Fragment* k, u32 key_tiles, u32 steps, u32 runs, const u64* at, u32 log) {
    u32 lane = threadIdx.x % WARP, key_heads = key_groups << low_log, row_log = token_log + low_log;
    u32 key_head = blockIdx.x % key_heads, key = (blockIdx.x / key_heads % runs * PRODUCT_WARPS + threadIdx.x / WARP) * PRODUCT_TILE;
    u32 first_row = blockIdx.x / key_heads / runs * SCORE_QUERIES, queries = 1u << token_log;
    const QueryBlock block = blocks[first_row >> token_log];
    if (key >= block.keys) return;
    const Fragment* keys = k + (key_head * key_tiles + (block.first_key + key) / FRAGMENT_LINES) * steps;
#pragma unroll 1
    for (u32 head = key_head; head < groups << low_log; head += key_heads) {
#pragma unroll 1
        for (u32 row = first_row; row < first_row + smaller(SCORE_QUERIES, queries); row += PRODUCT_TILE) {
            const Fragment* rows = q + (head * query_tiles + row / FRAGMENT_LINES) * steps;
            // Tile [m][n][j] has the keys of fragment m, and every second query of fragment n from j on.
            i32 sums[2][2][2][4] = {};
#pragma unroll 1
            for (u32 step = 0; step < steps; step++) {
                Piece a[2][2], b[2][2];
#pragma unroll
                for (u32 m = 0; m < 2; m++) {
                    a[m][0] = keys[m * steps + step].low[lane], a[m][1] = keys[m * steps + step].high[lane];
                    b[m][0] = rows[m * steps + step].low[lane], b[m][1] = rows[m * steps + step].high[lane];
                }
#pragma unroll
                for (u32 tile = 0; tile < 8; tile++) {
                    u32 m = tile / 4, n = tile / 2 % 2, j = tile % 2;
                    i32 d[4] = {};
                    tensor_add(d, a[m][1].w, b[n][1].w[j], b[n][1].w[2 + j]);
                    shift_by_byte(d);
                    tensor_add<true, false>(d, a[m][1].w, b[n][0].w[j], b[n][0].w[2 + j]);
                    tensor_add<false, true>(d, a[m][0].w, b[n][1].w[j], b[n][1].w[2 + j]);
#pragma unroll
                    for (u32 e = 0; e < 4; e++) sums[m][n][j][e] = (i32)((u32)sums[m][n][j][e] + ((u32)d[e] << 8));
                    tensor_add<false, false>(sums[m][n][j], a[m][0].w, b[n][0].w[j], b[n][0].w[2 + j]);
                }
            }
            u32 query = (row & (queries - 1)) + lane % 4 * 4;
#pragma unroll
            for (u32 line = 0; line < 4; line++) {
                u32 m = line / 2, r = line % 2, own_key = key + FRAGMENT_LINES * m + lane / 4 * 2 + r;
                if (own_key >= block.keys || query >= queries) continue;
                u64 cell = block.score(head >> low_log, own_key, row_log) + ((head & ((1u << low_log) - 1)) << token_log) + query;
                u32* column = column_of(at, 1, 0, log, cell) + (cell & ((1ull << log) - 1));
#pragma unroll
                for (u32 n = 0; n < 2; n++) {
                    if (query + FRAGMENT_LINES * n >= queries) continue;
                    Piece scores, elements;
#pragma unroll
                    for (u32 e = 0; e < 4; e++) {
                        scores.w[e] = (u32)sums[m][n][e % 2][2 * r + e / 2];
                        elements.w[e] = element_of((i32)scores.w[e]);
                    }
                    store_queries(out + cell + FRAGMENT_LINES * n, scores, token_log);
                    store_queries(column + FRAGMENT_LINES * n, elements, token_log);
                }
            }
        }
    }
}

// The steps whose weights a thread block of `block_mix` computes at once.
#define MIX_STEPS (PRODUCT_WARPS / 2)
// The steps whose values a warp holds at once. With more, only one block would fit on a multiprocessor.
#define HELD_STEPS 2
// With the table's first rows, its shared memory would exceed 64 KB. At most seven keys of a row have one.
#define FIRST_STAGED_ROW 2048u
// The words of a line in which a warp transposes its sums. The padding avoids bank conflicts.
#define PADDED_LINE (PRODUCT_TILE + 4)

// The bytes of the weights of HELD_STEPS steps, as `tensor_add` takes them.
struct WeightBytes {
    // Column g of tile j is query 4 g + j.
    WordRun<2> bytes[3][HELD_STEPS][4][WARP];

    // Adds the products of one byte of the values with one byte of a tile's weights.
    template <bool IS_SIGNED>
    __device__ __forceinline__ void multiply(i32 (&d)[4], const Piece (&values)[HELD_STEPS], u32 mask, u32 byte, u32 tile) const {
#pragma unroll
        for (u32 step = 0; step < HELD_STEPS; step++) {
            const u32 a[4] = {values[step].w[0] & mask, values[step].w[1] & mask, values[step].w[2] & mask, values[step].w[3] & mask};
            const WordRun<2> b = bytes[byte][step][tile][threadIdx.x % WARP];
            tensor_add<IS_SIGNED, false>(d, a, b.w[0], b.w[1]);
        }
    }

    // Adds the weighted sums of the values without their LOW_BITS low bits to `sums`, and of those bits to
    // `low_sums`. Only a few keys of a row have a weight with a third byte, so most stages skip it.
    template <u32 LOW_BITS>
    __device__ __forceinline__ void add(const Fragment* values, bool has_third_byte, i32 (&sums)[4][4], i32 (&low_sums)[4][4]) const {
        Piece low[HELD_STEPS], high[HELD_STEPS];
#pragma unroll
        for (u32 step = 0; step < HELD_STEPS; step++) low[step] = values[step].low[threadIdx.x % WARP], high[step] = values[step].high[threadIdx.x % WARP];
        const u32 low_mask = ((1u << LOW_BITS) - 1) * 0x01010101u;
#pragma unroll
        for (u32 tile = 0; tile < 4; tile++) {
            i32 d[4] = {}, last[4] = {}, rest[4] = {};
            if (LOW_BITS > 0 && has_third_byte) {
                multiply<true>(d, high, ~0u, 2, tile);
                shift_by_byte(d);
                multiply<false>(d, low, ~low_mask, 2, tile);
                multiply<false>(rest, low, low_mask, 2, tile);
                shift_by_byte(rest);
            }
            multiply<true>(d, high, ~0u, 1, tile);
            shift_by_byte(d);
            multiply<true>(d, high, ~0u, 0, tile);
            multiply<false>(d, low, ~low_mask, 1, tile);
            // This is a multiple of 2^LOW_BITS, and too small to wrap.
            multiply<false>(last, low, ~low_mask, 0, tile);
#pragma unroll
            for (u32 e = 0; e < 4; e++) sums[tile][e] = (i32)((u32)sums[tile][e] + ((u32)d[e] << (8 - LOW_BITS)) + ((u32)last[e] >> LOW_BITS));
            if (LOW_BITS == 0) continue;
            multiply<false>(rest, low, low_mask, 1, tile);
#pragma unroll
            for (u32 e = 0; e < 4; e++) low_sums[tile][e] = (i32)((u32)low_sums[tile][e] + ((u32)rest[e] << 8));
            multiply<false>(low_sums[tile], low, low_mask, 0, tile);
        }
    }
};

// The shared memory of `block_mix`, which its table follows. Shared with `scores.rs`.
struct MixStage {
    WeightBytes parts[MIX_STEPS / HELD_STEPS];
    SoftmaxRow rows[PRODUCT_TILE];
};

// The columns of a block of scores. An indexed block has only the first.
struct __align__(16) WeightColumns {
    u32 *index, *beyond, *p, *before;

    // Writes one key's cells for four adjacent queries. Bit j of `seen` says whether query j sees it.
    __device__ __forceinline__ void put(u32 cell, const u32 (&distances)[4], const WeightRow (&weights)[4], u32 seen, u32 token_log) const {
        Piece cells[4];
        if (!p) {
#pragma unroll
            for (u32 j = 0; j < 4; j++) cells[0].w[j] = mless(distances[j]);
            return store_queries(index + cell, cells[0], token_log);
        }
#pragma unroll
        for (u32 j = 0; j < 4; j++) {
            const WeightCells own(seen >> j & 1 ? distances[j] : 0, weights[j].p(), weights[j].before(), !beyond);
            cells[0].w[j] = own.index, cells[1].w[j] = own.beyond, cells[2].w[j] = own.p, cells[3].w[j] = own.before;
        }
        store_queries(index + cell, cells[0], token_log);
        if (beyond) store_queries(beyond + cell, cells[1], token_log);
        store_queries(p + cell, cells[2], token_log);
        store_queries(before + cell, cells[3], token_log);
    }
};

// Turns scores into weights, writes their columns, and adds the weighted values to `out`, which has `rows`
// values for each channel. With fine attention, their FINE_BITS low bits go to `low_out` instead. Either
// is null if its sums are known.
//
// A thread block takes one tile of a head's queries and `run` keys, so that a few queries after a long text
// still fill the GPU. Integer addition gives the same result in any order. In each stage, a thread computes
// the weights of four keys for four queries, and then each warp multiplies all by one tile of channels.
extern "C" __global__ void block_mix(const i32* scores, const QueryBlock* blocks, u32 token_log, u32 low_log, u32 groups, const u32* weights, u32 weight_rows, u32 shift, u32 gap_start, u32 gap_end, const SoftmaxRow* softmax_rows, const WeightColumns* at, u32 log, const Fragment* v, u32 key_groups, u32 part_log, u32 channels, u32 steps, u32 run, u32 runs, u32 rows, u32* out, u32* low_out) {
    SHARED(MixStage, stage);
    u32 warp = threadIdx.x / WARP, lane = threadIdx.x % WARP, heads = groups << low_log, row_log = token_log + low_log;
    u32 tiles = (channels + FRAGMENT_LINES - 1) / FRAGMENT_LINES, slabs = (tiles + PRODUCT_WARPS - 1) / PRODUCT_WARPS;
    // The last queries have the most keys, so they start first.
    u32 number = gridDim.x - 1 - blockIdx.x, head = number % heads, slab = number / heads % slabs, start = number / heads / slabs % runs * run;
    u32 first_row = number / heads / slabs / runs * PRODUCT_TILE, queries = smaller(PRODUCT_TILE, 1u << token_log);
    const QueryBlock block = blocks[first_row >> token_log];
    if (start >= block.keys) return;
    const WeightTable<FIRST_STAGED_ROW> table(weights, weight_rows, (u32*)(stage + 1));
    u32 place = ((head & ((1u << low_log) - 1)) << token_log) + (first_row & ((1u << token_log) - 1));
    if (warp == 0) stage->rows[lane] = lane < queries ? softmax_rows[(((first_row >> token_log) * groups + (head >> low_log)) << row_log) + place + lane] : SoftmaxRow{};
    bool is_fine = WeightRow{weights[0]}.p() > WHOLE_MASS, has_queries = lane / 4 * 4 < queries;
    u32 tile = slab * PRODUCT_WARPS + warp, end = smaller(start + run, block.keys);
    bool multiplies = tile < tiles && (out || low_out);
    const Fragment* values = v + (head % (key_groups << low_log) * tiles + tile) * steps + block.first_key / PRODUCT_TILE;
    u64 first_cell = block.score(head >> low_log, 0, row_log) + place + (has_queries ? lane / 4 * 4 : 0);
    u32 own_key = 16 * warp + lane % 4 * 4;
    // Keys beyond the last repeat it.
    auto cell_of = [&](u32 key) { return first_cell + ((u64)smaller(key, end - 1) << row_log); };
    i32 sums[2][4][4] = {};
#pragma unroll 1
    for (u32 first = start; first < end; first += MIX_STEPS * PRODUCT_TILE) {
        Piece loaded[4] = {};
        if (token_log >= 2) {
#pragma unroll
            for (u32 e = 0; e < 4; e++) loaded[e] = *(const Piece*)(scores + cell_of(first + own_key + e));
        } else {
#pragma unroll
            for (u32 e = 0; e < 8; e++) loaded[e / 2].w[e % 2] = scores[cell_of(first + own_key + e / 2) + (e & token_log)];
        }
        __syncthreads();
        u32 p[4][4], all_bits = 0;
        WeightColumns columns;
#pragma unroll
        for (u32 e = 0; e < 4; e++) {
            u32 key = first + own_key + e, distances[4], seen = 0;
            bool is_in_gap = block.first_key + key - gap_start < gap_end - gap_start;
            WeightRow own[4];
#pragma unroll
            for (u32 j = 0; j < 4; j++) {
                const SoftmaxRow row = stage->rows[lane / 4 * 4 + j];
                bool is_seen = key - row.first < row.count && !is_in_gap;
                seen |= is_seen << j;
                distances[j] = is_seen ? row.lambda - (u32)((i32)loaded[e].w[j] >> shift) : MASKED_INDEX;
                own[j] = table[distances[j]];
                all_bits |= p[j][e] = own[j].p();
            }
            u64 cell = cell_of(key);
            // A column has at least as many keys as queries.
            if (e == 0 || token_log < 2) columns = at[cell >> log];
            if (slab == 0 && has_queries && key < end) columns.put((u32)cell & ((1u << log) - 1), distances, own, seen, token_log);
        }
#pragma unroll
        for (u32 j = 0; j < 4; j++) {
            const BytePlanes bytes = byte_planes(p[j][0], p[j][1], p[j][2], p[j][3]);
#pragma unroll
            for (u32 byte = 0; byte < 3; byte++) stage->parts[warp / 2 / HELD_STEPS].bytes[byte][warp / 2 % HELD_STEPS][j][lane].w[warp % 2] = bytes.planes[byte];
        }
        bool has_third_byte = __syncthreads_or(all_bits >> 16);
#pragma unroll 1
        for (u32 part = 0; multiplies && part < MIX_STEPS / HELD_STEPS; part++) {
            const Fragment* held = values + first / PRODUCT_TILE + part * HELD_STEPS;
            if (is_fine) stage->parts[part].add<FINE_BITS>(held, has_third_byte, sums[0], sums[1]);
            else stage->parts[part].add<0>(held, false, sums[0], sums[1]);
        }
    }
    __syncthreads();
    if (!multiplies) return;
    // Transposed, the additions of a warp go to adjacent queries.
    u32* lines = (u32*)stage + warp * FRAGMENT_LINES * PADDED_LINE;
#pragma unroll
    for (u32 part = 0; part < 2; part++) {
        u32* to = part ? low_out : out;
        if (!to) continue;
#pragma unroll
        for (u32 e = 0; e < 4; e++) *(Piece*)(lines + (lane / 4 * 2 + e / 2) * PADDED_LINE + lane % 4 * 8 + e % 2 * 4) = {{(u32)sums[part][0][e], (u32)sums[part][1][e], (u32)sums[part][2][e], (u32)sums[part][3][e]}};
        __syncwarp();
#pragma unroll 1
        for (u32 c = tile * FRAGMENT_LINES; c < smaller(channels, (tile + 1) * FRAGMENT_LINES); c++)
            if (lane < queries) atomicAdd(to + (u64)channel_of(head, c, groups, low_log, part_log) * rows + first_row + lane, lines[c % FRAGMENT_LINES * PADDED_LINE + lane]);
        __syncwarp();
    }
}

// Attention's two matrix products on tensor cores: the scores, and the weighted sums of values. Both
// split their integers into bytes as they load them, and wrap at 32 bits like the CPU executor.
// `int16_attention.cu` describes the order of the channels.
//
// A warp computes a tile of 32 lines (keys, or channels of values) by 32 queries of one head. Lane
// 4 g + t holds lines 4 g to 4 g + 3 and queries 4 g to 4 g + 3, so that it moves 16 bytes at a time.
#define PRODUCT_TILE 32u

// One lane's part of an operand in a step of 32 summed indices. For each byte of the values, each of
// the lane's four lines and each half of the step, a word packs four summed indices. Only the highest
// byte is signed.
template <u32 BYTES>
struct BytePlanes {
    u32 words[BYTES][4][2];

    __device__ __forceinline__ void set(u32 line, u32 half, u32 a, u32 b, u32 c, u32 d) {
        u32 first = __byte_perm(a, b, 0x5140), second = __byte_perm(c, d, 0x5140);
        words[0][line][half] = __byte_perm(first, second, 0x5410);
        words[1][line][half] = __byte_perm(first, second, 0x7632);
        if (BYTES > 2) words[BYTES - 1][line][half] = __byte_perm(__byte_perm(a, b, 0x62), __byte_perm(c, d, 0x62), 0x5410);
    }

    // Loads an operand whose lines are adjacent. `at(k)` returns the lane's four at summed index k.
    template <typename AT>
    __device__ __forceinline__ void load_across(u32 first, AT at) {
#pragma unroll
        for (u32 half = 0; half < 2; half++) {
            u32 k = first + 16 * half + threadIdx.x % 4 * 4;
            Piece a = at(k), b = at(k + 1), c = at(k + 2), d = at(k + 3);
#pragma unroll
            for (u32 line = 0; line < 4; line++) set(line, half, a.w[line], b.w[line], c.w[line], d.w[line]);
        }
    }

    // Loads an operand whose summed indices are adjacent. `at(line, k)` returns four from k on.
    template <typename AT>
    __device__ __forceinline__ void load_along(u32 first, AT at) {
#pragma unroll
        for (u32 e = 0; e < 8; e++) {
            Piece v = at(e / 2, first + 16 * (e % 2) + threadIdx.x % 4 * 4);
            set(e / 2, e % 2, v.w[0], v.w[1], v.w[2], v.w[3]);
        }
    }
};

// One lane's part of a tile: for each of its lines, the queries from 8 t to 8 t + 7.
struct TileSums {
    Piece at[4][2];

    // Adds one step. The products of bytes are joined by Horner's rule, from the highest place down.
    template <u32 BYTES>
    __device__ __forceinline__ void add(const BytePlanes<2>& lines, const BytePlanes<BYTES>& queries) {
#pragma unroll
        for (u32 tile = 0; tile < 8; tile++) {
            u32 line = tile / 4 * 2, query = tile % 4;
            auto fragment = [&](u32 byte) { return Piece{{lines.words[byte][line][0], lines.words[byte][line + 1][0], lines.words[byte][line][1], lines.words[byte][line + 1][1]}}; };
            const Piece low = fragment(0), high = fragment(1);
            i32 d[4] = {};
            tensor_add(d, high.w, queries.words[BYTES - 1][query][0], queries.words[BYTES - 1][query][1]);
#pragma unroll
            for (u32 place = BYTES; place-- > 0;) {
#pragma unroll
                for (u32 e = 0; e < 4; e++) d[e] = (i32)((u32)d[e] << 8);
                if (place == BYTES - 1) tensor_add<false, true>(d, low.w, queries.words[place][query][0], queries.words[place][query][1]);
                else tensor_add<false, false>(d, low.w, queries.words[place][query][0], queries.words[place][query][1]);
                if (place > 0) tensor_add<true, false>(d, high.w, queries.words[place - 1][query][0], queries.words[place - 1][query][1]);
            }
#pragma unroll
            for (u32 e = 0; e < 4; e++) at[line + e / 2][e % 2].w[query] += (u32)d[e];
        }
    }
};

// The tile of one warp, and the shape of its block of queries. That has `keys` keys. Queries and
// outputs have `rows` values per channel, and keys and values `key_rows`.
struct ProductTile {
    u64 rows, key_rows;
    u32 token_log, low_log, part_log, groups, key_groups, keys;
    // The head's block and its place in it, the first query, and the number among the head's tiles of lines.
    u32 group, head, query, number;

    // Finds the warp's tile. The warps of a block share their queries, which the cache then serves.
    __device__ __forceinline__ bool locate(u32 tiles_per_head) {
        u32 warp = blockIdx.x * (blockDim.x / WARP) + threadIdx.x / WARP, query_log = token_log > 5 ? token_log - 5 : 0;
        number = warp % tiles_per_head;
        warp /= tiles_per_head;
        query = (warp & ((1u << query_log) - 1)) * PRODUCT_TILE;
        head = warp >> query_log & ((1u << low_log) - 1);
        group = warp >> query_log >> low_log;
        return group < groups;
    }

    // Returns the index of a channel of the head, in an array with this many blocks of heads.
    __device__ __forceinline__ u64 channel(u32 c, u32 own_group, u32 group_count) const {
        return (((((c >> part_log) * group_count + own_group) << part_log) + (c & ((1u << part_log) - 1))) << low_log) + head;
    }

    // Returns the index of the head's first score for a key.
    __device__ __forceinline__ u64 score(u32 key) const { return ((((u64)group * keys + key) << low_log) + head) << token_log; }

    // Returns four values from `first` on, of which those from `end` on are 0. Blocks of at least four
    // rows keep them aligned.
    __device__ __forceinline__ Piece load(const u32* values, u32 first, u32 end) const {
        Piece out = {};
        if (token_log >= 2) return first < end ? *(const Piece*)(values + first) : out;
#pragma unroll
        for (u32 e = 0; e < 4; e++)
            if (first + e < end) out.w[e] = values[first + e];
        return out;
    }
};

// Computes the scores of one block of queries against `keys` keys, indexed by block of heads, key,
// head and query. `q` and `k` point to the first query's and the first key's row.
extern "C" __global__ void block_scores(const u32* q, const u32* k, u64 rows, u64 key_rows, u32 token_log, u32 low_log, u32 groups, u32 key_groups, u32 keys, u32 part_log, u32 channels, u32* out) {
    ProductTile tile{rows, key_rows, token_log, low_log, part_log, groups, key_groups, keys};
    if (!tile.locate((keys + PRODUCT_TILE - 1) / PRODUCT_TILE)) return;
    u32 own = threadIdx.x % WARP / 4 * 4, key = tile.number * PRODUCT_TILE + own, queries = 1u << token_log, key_group = tile.group % key_groups;
    TileSums sums = {};
#pragma unroll 1
    for (u32 first = 0; first < channels; first += PRODUCT_TILE) {
        BytePlanes<2> of_keys, of_queries;
        of_keys.load_across(first, [&](u32 c) { return tile.load(k + tile.channel(c, key_group, key_groups) * key_rows, key, c < channels ? keys : 0); });
        of_queries.load_across(first, [&](u32 c) { return tile.load(q + tile.channel(c, tile.group, groups) * rows, tile.query + own, c < channels ? queries : 0); });
        sums.add(of_keys, of_queries);
    }
#pragma unroll
    for (u32 e = 0; e < 8; e++) {
        u32 query = tile.query + threadIdx.x % 4 * 8 + e % 2 * 4;
        if (key + e / 2 >= keys || query >= queries) continue;
        u32* to = out + tile.score(key + e / 2) + query;
        const Piece& scores = sums.at[e / 2][e % 2];
        if (token_log >= 2) *(Piece*)to = scores;
        if (token_log < 2) to[0] = scores.w[0];
        if (token_log == 1) to[1] = scores.w[1];
    }
}

// Adds the weighted sums of `(v >> shift) & mask` to `out`, for one block of queries. `v` points to the
// first key's row, and `out` to the first query's. A warp takes `run` keys, so that a few queries after
// a long text still fill the GPU. Integer addition gives the same result in any order.
extern "C" __global__ void block_mix(const u32* weights, const u32* v, u64 rows, u64 key_rows, u32 token_log, u32 low_log, u32 groups, u32 key_groups, u32 keys, u32 part_log, u32 channels, u32 run, u32 shift, u32 mask, u32* out) {
    ProductTile tile{rows, key_rows, token_log, low_log, part_log, groups, key_groups, keys};
    u32 channel_tiles = (channels + PRODUCT_TILE - 1) / PRODUCT_TILE;
    if (!tile.locate((keys + run - 1) / run * channel_tiles)) return;
    u32 own = threadIdx.x % WARP / 4 * 4, channel = tile.number % channel_tiles * PRODUCT_TILE + own, queries = 1u << token_log;
    u32 start = tile.number / channel_tiles * run, end = smaller(start + run, keys), key_group = tile.group % key_groups;
    TileSums sums = {};
#pragma unroll 1
    for (u32 first = start; first < end; first += PRODUCT_TILE) {
        BytePlanes<2> of_values;
        BytePlanes<3> of_weights;
        of_values.load_along(first, [&](u32 line, u32 key) {
            Piece values = tile.load(v + tile.channel(channel + line, key_group, key_groups) * key_rows, key, channel + line < channels ? end : 0);
#pragma unroll
            for (u32 e = 0; e < 4; e++) values.w[e] = (u32)((i32)values.w[e] >> shift) & mask;
            return values;
        });
        of_weights.load_across(first, [&](u32 key) { return tile.load(weights + tile.score(key), tile.query + own, key < end ? queries : 0); });
        sums.add(of_values, of_weights);
    }
#pragma unroll
    for (u32 e = 0; e < 32; e++) {
        u32 query = tile.query + threadIdx.x % 4 * 8 + e % 8;
        if (channel + e / 8 < channels && query < queries) atomicAdd(out + tile.channel(channel + e / 8, tile.group, groups) * rows + query, sums.at[e / 8][e % 8 / 4].w[e % 4]);
    }
}

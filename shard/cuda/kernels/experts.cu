// Kernels for the witness of a mixture of experts (`docs/specification/layer-features.md`). Arrays
// and columns are laid out as in `int16.cu`.

// A logit is the router's accumulator without ROUTER_DROP_BITS bits, and its low limb has
// ROUTER_LOW_BITS. Its score is ROUTER_SCALE times as large, less ROUTER_EXCLUDED if the expert
// takes no part in the softmax.
#define ROUTER_DROP_BITS 10
#define ROUTER_LOW_BITS 5
#define ROUTER_SCALE 16
#define ROUTER_EXCLUDED (1 << 27)
// The number of columns of a token and an expert, apart from one for each slot.
#define ROUTER_KINDS 9
// Affinities, which sigmoid routing ranks, are below this limit.
#define AFFINITY_LIMIT (1 << 20)

// Returns the key by which candidate e is ranked: its value, followed by the byte 255 - e.
__device__ __forceinline__ i32 ranking_key(i32 value, u32 e) { return value * 256 + 255 - (i32)e; }

// The router's accumulators for one token, which are `rows` apart. There are `count` experts,
// followed by padding. `bias` may be null. With sigmoid routing, `values` and `scores` take the
// place of the logits; otherwise they are null.
struct RouterRow {
    const i32 *acc, *bias, *values, *scores;
    u64 rows;
    u32 count, renormalise, shift;
    // The key of the last slot that has been chosen.
    i32 last_key;

    __device__ i32 logit(u32 e) const { return (i32)((u32)acc[e * rows] + (bias && e < count ? (u32)bias[e] : 0)) >> ROUTER_DROP_BITS; }

    __device__ i32 key(u32 e) const { return ranking_key(values ? values[e * rows] : logit(e), e); }

    // Returns the shifted score of expert e, once all slots are chosen.
    __device__ i32 score(u32 e) const {
        i32 own = key(e);
        bool is_excluded = e >= count || (renormalise && own < last_key);
        return ((scores ? scores[e * rows] : (own >> 8) * ROUTER_SCALE) - (is_excluded ? ROUTER_EXCLUDED : 0)) >> shift;
    }
};

// Ranks one token's `count` candidates within each group, where e is in group e % groups. Channels
// are `n` apart, and the first `padded` hold the keys. Appends the columns unused and gap, and for
// each slot the gap to any previous one, its key and its bits. Stores the slots' values in `values`
// unless that is null, and returns the end of the columns.
__device__ __forceinline__ i32* rank_candidates(i32* keys, u64 n, u32 count, u32 padded, u32 groups, u32 slots, i32* values) {
    i32* out = keys;
#pragma unroll 1
    for (u32 group = 0; group < groups; group++) {
        i32 last = 1 << 30;
        out = keys + 3 * padded * n;
#pragma unroll 1
        for (u32 slot = 0; slot < slots; slot++) {
            i32 best = -(1 << 30);
#pragma unroll 1
            for (u32 e = group; e < count; e += groups)
                if (keys[e * n] < last && keys[e * n] > best) best = keys[e * n];
            if (slot > 0) {
                out[group * n] = (last - best - 1) >> 16;
                out += groups * n;
            }
            out[group * n] = last = best;
            if (values) values[(slot * groups + group) * n] = best >> 8;
#pragma unroll 1
            for (u32 e = group; e < padded; e += groups) out[(groups + e) * n] = keys[e * n] == best;
            out += (groups + padded) * n;
        }
#pragma unroll 1
        for (u32 e = group; e < padded; e += groups) {
            bool is_unused = e < count && keys[e * n] < last;
            keys[(padded + e) * n] = is_unused;
            keys[(2 * padded + e) * n] = is_unused ? (last - keys[e * n] - 1) >> 16 : 0;
        }
    }
    return out;
}

// Prepares sigmoid routing for `n` tokens, one thread for each. `out` receives the experts' values,
// scores and sigmoids. With several groups, their two best affinities follow, and then the columns
// of the rankings within and among them.
extern "C" __global__ void route_sigmoids(const i32* acc, const i32* bias, const i32* sigmoids, const i32* scores, const i32* choice_bias, u32 count, u32 padded, u32 groups, u32 active_groups, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        RouterRow row = {acc + i, bias, 0, 0, n, count, 0, 0, 0};
        i32 *values = out + i, *best = values + 3 * padded * n, *member_keys = best + 2 * groups * n;
#pragma unroll 1
        for (u32 e = 0; e < padded; e++) {
            u32 index = (u32)((row.logit(e) >> ROUTER_LOW_BITS) + 32768) & 65535;
            i32 affinity = sigmoids[index] + (e < count ? choice_bias[e] : 0);
            values[e * n] = affinity;
            values[(padded + e) * n] = scores[index];
            values[(2 * padded + e) * n] = sigmoids[index];
            if (groups > 1) member_keys[e * n] = ranking_key(affinity, e);
        }
        if (groups == 1) continue;
        i32* group_keys = rank_candidates(member_keys, n, count, padded, groups, 2, best);
#pragma unroll 1
        for (u32 g = 0; g < groups; g++) group_keys[g * n] = ranking_key(best[g * n] + best[(groups + g) * n] - AFFINITY_LIMIT, g);
        rank_candidates(group_keys, n, groups, groups, 1, active_groups, 0);
        // The experts of an unused group become negative, and so rank below all others.
#pragma unroll 1
        for (u32 e = 0; e < padded; e++) values[e * n] -= group_keys[(groups + e % groups) * n] * AFFINITY_LIMIT;
    }
}

// Returns the maximum or the sum of v over the lanes that share a token's experts.
template <bool MAXIMUM>
__device__ __forceinline__ i32 across_experts(i32 v) {
    for (u32 distance = 1; distance < WARP; distance *= 2) {
        i32 other = __shfl_xor_sync(ALL_LANES, v, distance);
        v = MAXIMUM ? max(v, other) : v + other;
    }
    return v;
}

// Chooses the experts of `n` tokens, one warp for each, and stores their indices and weights slot
// by slot. Experts are padded to 2^padded_log. With `has_sink`, the softmax includes a score of 0.
// `sigmoids` is the output of `route_sigmoids`, or null.
//
// `cells` has the columns of a token and an expert: those of `put_weight`, the logit's two limbs,
// key, unused, gap, and a bit for each slot. `tokens` has the columns of a token: those of
// `put_normaliser`, those of any sink, and each slot's key, weight and gap to the next slot.
extern "C" __global__ void route_tokens(const i32* acc, const i32* bias, const i32* sigmoids, const i32* exp_at, const i32* exp_before, u32 count, u32 padded_log, u32 slots, u32 renormalise, u32 has_sink, u32 shift, u32 token_log, const u64* cells, const u64* tokens, u64 n, u32* experts, i32* weights) {
    u32 cell_kinds = ROUTER_KINDS + slots, cell_log = token_log + padded_log;
    u32 first_slot_kind = has_sink ? 8 : 4, token_kinds = first_slot_kind + 3 * slots - 1;
    u32 lane = threadIdx.x % WARP;
    u64 step = (u64)gridDim.x * blockDim.x / WARP;
    for (u64 i = ((u64)blockIdx.x * blockDim.x + threadIdx.x) / WARP; i < n; i += step) {
        RouterRow row = {acc + i, bias, sigmoids ? sigmoids + i : 0, sigmoids ? sigmoids + i + (n << padded_log) : 0, n, count, renormalise, shift, 1 << 30};
        u64 first_cell = (i >> token_log << cell_log) | (i & ((1ull << token_log) - 1));
#pragma unroll 1
        for (u32 slot = 0; slot < slots; slot++) {
            i32 best = -(1 << 30);
            for (u32 e = lane; e < count; e += WARP) {
                i32 key = row.key(e);
                if (key < row.last_key && key > best) best = key;
            }
            best = across_experts<true>(best);
            u32 chosen = 255 - (best & 255);
#pragma unroll 1
            for (u32 e = lane; e < 1u << padded_log; e += WARP) put(cells, cell_kinds, ROUTER_KINDS + slot, cell_log, first_cell + (e << token_log), e == chosen);
            if (lane == 0) {
                put(tokens, token_kinds, first_slot_kind + 3 * slot, token_log, i, best);
                if (slot > 0) put(tokens, token_kinds, first_slot_kind + 3 * slot - 1, token_log, i, (row.last_key - best - 1) >> 16);
                experts[slot * n + i] = chosen;
            }
            row.last_key = best;
        }
        __syncwarp();
        // The mass falls as lambda grows, so a binary search finds it.
        i32 lambda = row.score(experts[i]);
        // A bias can give the first slot to an expert that does not have the largest score.
#pragma unroll 1
        for (u32 slot = 1; sigmoids && slot < slots; slot++) lambda = max(lambda, row.score(experts[slot * n + i]));
        if (has_sink && lambda < 0) lambda = 0;
#pragma unroll 1
        for (i32 jump = 1 << (WEIGHT_LOG - 1); jump > 0; jump /= 2) {
            i32 trial = lambda + jump - 1, mass = has_sink && lane == 0 ? exp_entry(exp_at, trial) : 0;
            for (u32 e = lane; e < count; e += WARP) mass += exp_entry(exp_at, trial - row.score(e));
            if (across_experts<false>(mass) > WHOLE_MASS) lambda += jump;
        }
        i32 mass = 0, mass_before = 0;
#pragma unroll 1
        for (u32 e = lane; e < 1u << padded_log; e += WARP) {
            u64 cell = first_cell + (e << token_log);
            i32 key = row.key(e);
            bool is_unused = e < count && key < row.last_key;
            put_weight(cells, cell_kinds, 0, cell_log, cell, lambda - row.score(e), exp_at, exp_before, mass, mass_before);
            for (u32 limb = 0; limb < 2; limb++) put(cells, cell_kinds, 4 + limb, cell_log, cell, part_of(row.logit(e), ROUTER_LOW_BITS, limb, 2));
            put(cells, cell_kinds, 6, cell_log, cell, key);
            put(cells, cell_kinds, 7, cell_log, cell, is_unused);
            put(cells, cell_kinds, 8, cell_log, cell, is_unused ? (row.last_key - key - 1) >> 16 : 0);
        }
        if (has_sink && lane == 0) put_weight(tokens, token_kinds, 4, token_log, i, lambda, exp_at, exp_before, mass, mass_before);
        mass = across_experts<false>(mass);
        mass_before = across_experts<false>(mass_before);
        if (lane == 0) put_normaliser(tokens, token_kinds, token_log, i, lambda, WHOLE_MASS, mass, mass_before);
#pragma unroll 1
        for (u32 slot = lane; slot < slots; slot += WARP) {
            u32 e = experts[slot * n + i];
            i32 weight = exp_entry(exp_at, lambda - row.score(e));
            weights[slot * n + i] = weight;
            put(tokens, token_kinds, first_slot_kind + 3 * slot + 1, token_log, i, weight);
        }
    }
}

// Computes out[c][t], the sum of x[c][indices[k][t]] over k < terms. `x` has `source_rows` rows.
extern "C" __global__ void sum_rows(const u32* x, u64 source_rows, const i32* indices, u32 terms, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues sum = {};
#pragma unroll 1
    for (u32 k = 0; k < terms; k++) {
        CellValues sources = run.load(indices + k * rows + run.row);
        sum = for_cells([&](u32 e) { return sum[e] + x[run.channel * source_rows + sources[e]]; });
    }
    run.store(out + run.index, sum);
}

// A route's weight has ROUTE_WEIGHT_BITS fractional bits, and the weighted up projection keeps
// WEIGHTED_BITS of them.
#define ROUTE_WEIGHT_BITS 15
#define WEIGHTED_BITS 4

// Computes the experts' gated products, in arrays that have `slot_rows` rows for each slot. With
// `scales_gate`, the gate is weighted too. The up projection is clamped from `least` to `most`, and
// the fraction of its weighted value multiplies the coarse activation.
//
// Writes the columns of the result's two limbs, the activation, the coarse activation, the two parts
// of the weighted up projection, the weighted gate and the clamped up projection.
extern "C" __global__ void expert_gate_cells(const i32* gate, const i32* up, const i32* table, u32 limit, u64 tokens, u32* clipped, u32 shift, u32 low_bits, const i32* weights, u32 scales_gate, u32 least, u32 most, u32 slot_rows, const u64* at, u32 log, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues g = run.load(gate + run.index), u = run.load(up + run.index), weight = run.load(weights + run.row);
    CellValues scaled = for_cells([&](u32 e) { return scales_gate ? round_off((u32)g[e] * weight[e], ROUTE_WEIGHT_BITS) : g[e]; });
    CellValues active = activate(run, scaled, table, limit, run.row % slot_rows, tokens, clipped);
    CellValues coarse = for_cells([&](u32 e) { return round_off(active[e], WEIGHTED_BITS); });
    CellValues clamped = for_cells([&](u32 e) { return min(max(u[e], (i32)least), (i32)most); });
    CellValues weighted = for_cells([&](u32 e) { return round_off((u32)clamped[e] * weight[e], ROUTE_WEIGHT_BITS - WEIGHTED_BITS); });
    CellValues inner = for_cells([&](u32 e) { return round_off((u32)active[e] * part_of(weighted[e], WEIGHTED_BITS, 1, 2) + (u32)coarse[e] * part_of(weighted[e], WEIGHTED_BITS, 0, 2), shift); });
    run.store(out + run.index, inner);
    run.write_limbs(at, 8, 0, log, inner, low_bits, 2);
    run.write(at, 8, 2, log, active);
    run.write(at, 8, 3, log, coarse);
    run.write_limbs(at, 8, 4, log, weighted, WEIGHTED_BITS, 2);
    run.write(at, 8, 6, log, scaled);
    run.write(at, 8, 7, log, clamped);
}

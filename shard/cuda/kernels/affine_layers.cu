// Kernels for the layers that are read from leaves in the base field (see `backend/affine_layers.rs`).
// A fraction is affine in F features of its leaves: the elementary symmetric polynomials of one, two
// or four leaves, or else two leaves and their product.

template <u32 F>
struct AffineLayer {
    static constexpr u32 LEAVES = F == 3 ? 2 : F;
    // Without `tiles`, this is a list of the tiles' addresses, and there is one table.
    const u32* values;
    const RangeTile* tiles;
    // log2 of the number of groups in a tile.
    u32 tile_log;

    __device__ __forceinline__ u32 table(u64 group) const { return tiles ? tiles[group >> tile_log].table : 0; }

    __device__ __forceinline__ const u32* leaves(u64 group) const {
        const u32 group_leaves = 2 * GROUP_NODES * LEAVES;
        const u32* first = tiles ? values + group * group_leaves : ((const u32* const*)values)[group >> tile_log] + (group & ((1u << tile_log) - 1)) * group_leaves;
        __builtin_assume(__isGlobal(first));
        return first;
    }

    static __device__ __forceinline__ Symmetric<F> features(const u32* x) {
        if constexpr (F == 3) return {{x[0], x[1], mmul(x[0], x[1])}};
        else return symmetric<F>(x);
    }
};

// A node's value is a bilinear form in the vectors (1, features) of its children. Its entry for the
// even child's m and the odd child's k has the number (F + 1) m + k. This kernel writes, for each
// table, the entries times the eq weight of each of `groups` groups, in runs of four groups. The
// constant entry gets no weight. `forms` has each table's FractionForm for both children.
extern "C" __global__ void affine_weights(const QM31* forms, u32 features, u32 groups, const QM31* point, u32 chunk_log, const QM31* mu, u32 n, QM31* out) {
    const u32 i = blockIdx.x * blockDim.x + threadIdx.x, len = features + 1, entry = i / 4 % (len * len), run = i / 4 / (len * len);
    const u32 group = run % (groups / 4) * 4 + i % 4, m = entry / len, k = entry % len;
    const QM31 eq = WarpPoint(point, chunk_log).eq(0, chunk_log, group);
    if (i >= n) return;
    const QM31 *even = forms + run / (groups / 4) * 4 * len, *odd = even + 2 * len;
    const EvenFactors factors = even_factors(Fraction<QM31>{even[m], even[len + m]}, entry == 0 ? qone() : group >> chunk_log ? qzero() : eq, qfactor(*mu));
    out[i] = qmuladd(qfactor(factors.batched), odd[len + k], qmul(factors.den, odd[k]));
}

// Reduces a sum of a canonical value and F products to a word, which the tensor cores can take as it is.
template <u32 F>
__device__ __forceinline__ u32 loose_word(u64 sum) {
    if (F > 1) sum = mease(sum);
    return ((u32)sum & P31) + __funnelshift_r((u32)sum, (u32)(sum >> 32), 31);
}

// Like sum_groups in `gkr.cu`. Each feature of the odd child is a term. The rest of a node's value
// depends only on the even child, and so is the same along a row of the matrix.
template <u32 F>
__device__ __forceinline__ void sum_affine_groups(const AffineLayer<F>& layer, const QM31* weights, const GramPass& pass) {
    // The tensor cores take terms in pairs, so a single feature takes two steps at a time.
    constexpr u32 STEPS = F == 1 ? 2 : 1, ENTRIES = (F + 1) * (F + 1), LEAVES = AffineLayer<F>::LEAVES;
    const u32 groups = 1u << pass.chunk_log, lane = threadIdx.x % WARP;
    const u32 first = pass.has_chunk() ? pass.chunk() << pass.chunk_log : 0;
    const WordRun<2 * LEAVES>* nodes = (const WordRun<2 * LEAVES>*)layer.leaves(first) + lane / 4;
    weights += layer.table(first) * max(groups, 2 * STEP_GROUPS) * ENTRIES + lane % 4;
    GramSums sums = {};
    QSum row_term = {};
#pragma unroll 1
    for (u32 step = 0; step == 0 || step < pass.end(); step += STEPS * STEP_GROUPS) {
        const QM31* entries = weights + step * ENTRIES;
        Symmetric<F> even[4 * STEPS], odd[4 * STEPS];
        // Adds column k of the form for node i, without its first row.
        const auto add_column = [&](u32 i, u32 k, QSum sum) {
#pragma unroll
            for (u32 m = 0; m < F; m++) sum = qwide(entries[4 * (ENTRIES * i + (F + 1) * (m + 1) + k)], even[i].e[m], sum);
            return sum;
        };
#pragma unroll
        for (u32 i = 0; i < 4 * STEPS; i++) {
            const WordRun<2 * LEAVES> node = nodes[((step + 4 * i + lane % 4) & (groups - 1)) * GROUP_NODES];
            even[i] = layer.features(node.w), odd[i] = layer.features(node.w + LEAVES);
            row_term = add_column(i, 0, i % (4 / F) ? row_term : qease(row_term));
        }
        const auto term = [&](u32 number) {
            const u32 k = number % F + 1;
            QM31 left[4];
            u32 right[4];
#pragma unroll
            for (u32 j = 0; j < 4; j++) {
                const u32 i = number / F * 4 + j;
                const QSum sum = add_column(i, k, qsum(entries[4 * (ENTRIES * i + k)]));
                left[j] = {loose_word<F>(sum.a), loose_word<F>(sum.b), loose_word<F>(sum.c), loose_word<F>(sum.d)};
                right[j] = odd[i].e[k - 1];
            }
            return sums.term(left, right);
        };
#pragma unroll
        for (u32 k = 0; k < STEPS * F; k += 2) sums.add(term(k), k + 1 < STEPS * F ? term(k + 1) : GramTerm{});
    }
    pass.finish(sums, qadd(group_sum(qfold(row_term), 4), weights[0]));
}

extern "C" __global__ void affine_sums_leaves(const u32* values, const RangeTile* tables, const QM31* weights, const QM31* point, u32 vars, u32 chunk_log, u32 chunks, const u64* tiles, u32 tile_log, u32 first, u32 offset, const QM31* mu, Total* totals) {
    sum_affine_groups<1>({values, tables, tile_log}, weights, {point, vars, chunk_log, chunks, {tiles, tile_log}, first, offset, mu, totals});
}

extern "C" __global__ void affine_sums_pairs(const u32* values, const RangeTile* tables, const QM31* weights, const QM31* point, u32 vars, u32 chunk_log, u32 chunks, const u64* tiles, u32 tile_log, u32 first, u32 offset, const QM31* mu, Total* totals) {
    sum_affine_groups<2>({values, tables, tile_log}, weights, {point, vars, chunk_log, chunks, {tiles, tile_log}, first, offset, mu, totals});
}

extern "C" __global__ void affine_sums_weighted(const u32* values, const RangeTile* tables, const QM31* weights, const QM31* point, u32 vars, u32 chunk_log, u32 chunks, const u64* tiles, u32 tile_log, u32 first, u32 offset, const QM31* mu, Total* totals) {
    sum_affine_groups<3>({values, tables, tile_log}, weights, {point, vars, chunk_log, chunks, {tiles, tile_log}, first, offset, mu, totals});
}

extern "C" __global__ void affine_sums_quads(const u32* values, const RangeTile* tables, const QM31* weights, const QM31* point, u32 vars, u32 chunk_log, u32 chunks, const u64* tiles, u32 tile_log, u32 first, u32 offset, const QM31* mu, Total* totals) {
    sum_affine_groups<4>({values, tables, tile_log}, weights, {point, vars, chunk_log, chunks, {tiles, tile_log}, first, offset, mu, totals});
}

// Like bind_groups in `gkr.cu`, with a thread for each result. The corners add up to one, so the
// features are bound first, and the form is applied once.
template <u32 F>
__device__ __forceinline__ void bind_affine_groups(const u32* values, const RangeTile* tables, const FractionForm<F>* forms, const QM31* corners, u64 groups, LayerOutput<QM31> out) {
    constexpr u32 LEAVES = AffineLayer<F>::LEAVES;
    const AffineLayer<F> layer{values, tables, out.tiles.log - 1};
    QM31 weights[GROUP_NODES];
    for (u32 k = 0; k < GROUP_NODES; k++) weights[k] = corners[k];
    const u64 step = (u64)gridDim.x * blockDim.x;
#pragma unroll 1
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < 2 * groups; i += step) {
        const WordRun<LEAVES>* children = (const WordRun<LEAVES>*)layer.leaves(i / 2) + i % 2;
        const FractionForm<F>& form = forms[2 * layer.table(i / 2) + i % 2];
        QSum sums[F] = {};
#pragma unroll
        for (u32 k = 0; k < GROUP_NODES; k++) {
            const WordRun<LEAVES> leaves = children[2 * k];
            const Symmetric<F> child = layer.features(leaves.w);
            const QM31 weight = kept_narrow(weights[k]);
            for (u32 j = 0; j < F; j++) sums[j] = qwide(weight, child.e[j], k == 4 ? qease(sums[j]) : sums[j]);
        }
        Symmetric<F, QM31> bound;
        for (u32 j = 0; j < F; j++) bound.e[j] = qfold(sums[j]);
        out.put(i, fraction_of(form, bound));
    }
}

extern "C" __global__ void affine_bind_leaves(const u32* values, const RangeTile* tables, const FractionForm<1>* forms, const QM31* corners, u64 groups, QM31* num, QM31* den, const u64* tiles, u32 tile_log) {
    bind_affine_groups(values, tables, forms, corners, groups, {num, den, {tiles, tile_log}});
}

extern "C" __global__ void affine_bind_pairs(const u32* values, const RangeTile* tables, const FractionForm<2>* forms, const QM31* corners, u64 groups, QM31* num, QM31* den, const u64* tiles, u32 tile_log) {
    bind_affine_groups(values, tables, forms, corners, groups, {num, den, {tiles, tile_log}});
}

extern "C" __global__ void affine_bind_weighted(const u32* values, const RangeTile* tables, const FractionForm<3>* forms, const QM31* corners, u64 groups, QM31* num, QM31* den, const u64* tiles, u32 tile_log) {
    bind_affine_groups(values, tables, forms, corners, groups, {num, den, {tiles, tile_log}});
}

extern "C" __global__ void affine_bind_quads(const u32* values, const RangeTile* tables, const FractionForm<4>* forms, const QM31* corners, u64 groups, QM31* num, QM31* den, const u64* tiles, u32 tile_log) {
    bind_affine_groups(values, tables, forms, corners, groups, {num, den, {tiles, tile_log}});
}

// Writes the n grandparents of the leaves of a weighted tree, whose columns have 2^log leaves each.
// `forms` has the two parents' forms, first for an even grandparent and then for an odd one.
extern "C" __global__ void weighted_leaves(const u64* columns, u32 log, u64 n, const FractionForm<3>* forms, QM31* num, QM31* den) {
    const u64 step = (u64)gridDim.x * blockDim.x;
#pragma unroll 1
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        const FractionForm<3> &even = forms[i % 2 * 2], &odd = forms[i % 2 * 2 + 1];
        const WordRun<4> x = ((const WordRun<4>*)columns[i >> (log - 2)])[i & ((1ull << (log - 2)) - 1)];
        LayerOutput<QM31>{num, den}.put(i, add_fractions(fraction_of(even, AffineLayer<3>::features(x.w)), fraction_of(odd, AffineLayer<3>::features(x.w + 2))));
    }
}

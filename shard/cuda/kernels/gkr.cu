// Kernels that read a stored layer of a tree of fractions, for three rounds of its sumcheck (see
// `backend/gram.rs`). Fractions 2 k and 2 k + 1 are the children of node k.

template <typename N> struct NodeChildren { Fraction<N> even, odd; };

// Reads the nodes `first`, `first + stride` and so on. In place of padding it loads the last stored
// fraction, because a branch would take so many registers that a multiprocessor holds fewer warps.
template <bool MAY_BE_PADDING = true, typename N, u32 COUNT>
__device__ __forceinline__ void read_nodes(const FractionLayer<N>& layer, u64 first, u32 stride, NodeChildren<N> (&nodes)[COUNT]) {
    const u64 start = MAY_BE_PADDING ? min(2 * first, layer.stored - 1) : 2 * first;
    const u32 last = MAY_BE_PADDING ? (u32)min(layer.stored - 1 - start, (u64)(2 * stride * COUNT)) : ~0u, count = 2 * first < layer.stored ? last + 1 : 0;
    const N* num = layer.num + start;
    const QM31* den = layer.den + start;
    const auto at = [&](u32 i) { return Fraction<N>{num[min(i, last)], den[min(i, last)]}; };
#pragma unroll
    for (u32 i = 0; i < COUNT; i++) nodes[i] = {at(2 * stride * i), at(2 * stride * i + 1)};
#pragma unroll
    for (u32 i = 0; MAY_BE_PADDING && i < COUNT; i++) {
        if (2 * stride * i >= count) nodes[i].even = zero_fraction<N>();
        if (2 * stride * i + 1 >= count) nodes[i].odd = zero_fraction<N>();
    }
}

// A node's value is (n0 + mu d0) d1 + d0 n1. These are the two factors from its even child, weighted.
struct EvenFactors { QM31 batched, den; };

template <typename N>
__device__ __forceinline__ EvenFactors even_factors(const Fraction<N>& even, QM31 eq, const QFactor& mu) {
    const QFactor weight = qfactor(eq);
    const QM31 den = qmul(weight, even.den);
    QSum batched = qwide(mu, den, QSum{});
    if constexpr (sizeof(N) == sizeof(u32)) qaccumulate(batched, eq, even.num);
    else qaccumulate(batched, weight, even.num);
    return {qfold(batched), den};
}

template <bool MAY_BE_PADDING, typename N>
__device__ __forceinline__ void sum_chunk(const FractionLayer<N>& layer, const GramPass& pass, const QM31* weights, QM31 mu) {
    const u32 lane = threadIdx.x % WARP;
    GramSums sums = {};
    const u64 first = ((u64)pass.chunk() << pass.chunk_log) * GROUP_NODES + lane / 4;
#pragma unroll 1
    for (u32 step = 0; step == 0 || step < pass.end(); step += STEP_GROUPS) {
        NodeChildren<N> nodes[4];
        read_nodes<MAY_BE_PADDING>(layer, first + (step + lane % 4) * GROUP_NODES, 4 * GROUP_NODES, nodes);
        const QFactor batching = qfactor(kept_narrow(mu));
        QM31 batched[4], d0[4], d1[4];
        N n1[4];
#pragma unroll
        for (u32 i = 0; i < 4; i++) {
            const EvenFactors even = even_factors(nodes[i].even, weights[step + 4 * i + lane % 4], batching);
            batched[i] = even.batched, d0[i] = even.den, d1[i] = nodes[i].odd.den, n1[i] = nodes[i].odd.num;
        }
        sums.add(batched, d1);
        sums.add(d0, n1);
    }
    pass.finish(sums, qzero());
}

template <typename N>
__device__ __forceinline__ void sum_groups(const FractionLayer<N>& layer, const GramPass& pass) {
    // The weights within a chunk. A chunk that is shorter than a step gives the rest the weight zero.
    __shared__ QM31 weights[MAX_CHUNK_GROUPS];
    const u32 groups = 1u << pass.chunk_log, thread_log = smaller(pass.chunk_log, 7);
    const WarpPoint point(pass.point, pass.chunk_log);
    const QM31 mu = *pass.mu, low = point.eq(0, thread_log, threadIdx.x);
    weights[threadIdx.x] = threadIdx.x < groups ? low : qzero();
#pragma unroll 1
    for (u32 j = 0; groups > GRAM_THREADS && j < groups; j += GRAM_THREADS) weights[j + threadIdx.x] = qmul(kept_narrow(low), point.eq(thread_log, pass.chunk_log, j / GRAM_THREADS));
    __syncthreads();
    // All warps of a block take the same branch, because each has a barrier.
    const u64 block_end = (((u64)(blockIdx.x + 1) * (GRAM_THREADS / WARP) << pass.chunk_log) + (groups < STEP_GROUPS ? STEP_GROUPS : 0)) * 2 * GROUP_NODES;
    if (block_end <= layer.stored) sum_chunk<false>(layer, pass, weights, mu);
    else sum_chunk<true>(layer, pass, weights, mu);
}

extern "C" __global__ void gkr_sums_base(const u32* num, const QM31* den, u64 stored, const QM31* point, u32 vars, u32 chunk_log, u32 chunks, const u64* tiles, u32 tile_log, u32 first, u32 offset, const QM31* mu, Total* totals) {
    sum_groups(FractionLayer<u32>{num, den, stored}, {point, vars, chunk_log, chunks, {tiles, tile_log}, first, offset, mu, totals});
}

extern "C" __global__ void gkr_sums_ext(const QM31* num, const QM31* den, u64 stored, const QM31* point, u32 vars, u32 chunk_log, u32 chunks, const u64* tiles, u32 tile_log, u32 first, u32 offset, const QM31* mu, Total* totals) {
    sum_groups(FractionLayer<QM31>{num, den, stored}, {point, vars, chunk_log, chunks, {tiles, tile_log}, first, offset, mu, totals});
}

// Binding three variables is a linear map from the 128 bytes of a group's eight elements to the four
// coordinates of one. The tensor cores apply it to the words as they lie in memory. Row g is the even
// child of a group, and row g + 8 the odd one. Columns 2 t and 2 t + 1 are two bytes of coordinate t.
struct BindingMatrix {
    // The factors of coordinate c of node 4 h + t are words[h][c], for the low and the high two bytes.
    u32 words[2][4][2];

    __device__ __forceinline__ BindingMatrix(const QM31* corners) {
        const u32 g = threadIdx.x % WARP / 4, selector = 0x6240 + 0x1111 * (g % 2);
#pragma unroll
        for (u32 k = 0; k < 8; k++) {
            const u32 h = k / 4, c = k % 4;
            const QSum image = qwide(qfactor(corners[4 * h + threadIdx.x % 4]), QM31{c == 0, c == 1, c == 2, c == 3}, QSum{});
            const u32 factor = (u32)(g < 2 ? image.a : g < 4 ? image.b : g < 6 ? image.c : image.d);
            // A product with a power of two rotates 31 bits.
            const auto of_byte = [&](u32 byte) { return (factor << 8 * byte & P31) | factor >> (31 - 8 * byte); };
            const u32 low = __byte_perm(factor, of_byte(1), selector), high = __byte_perm(of_byte(2), of_byte(3), selector);
            words[h][c][0] = __byte_perm(low, high, 0x5410);
            words[h][c][1] = __byte_perm(low, high, 0x7632);
        }
    }

    // Adds the nodes 4 h + t of eight groups.
    __device__ __forceinline__ void add(i32 (&sums)[2][4], u32 h, QM31 even, QM31 odd) const {
#pragma unroll
        for (u32 m = 0; m < 2; m++) {
            tensor_add<false, false>(sums[m], {even.a, odd.a, even.b, odd.b}, words[h][0][m], words[h][1][m]);
            tensor_add<false, false>(sums[m], {even.c, odd.c, even.d, odd.d}, words[h][2][m], words[h][3][m]);
        }
    }

    // Writes coordinate t of both children. Each sum is below 2^23.
    static __device__ __forceinline__ void write(const i32 (&sums)[2][4], QM31* children) {
#pragma unroll
        for (u32 side = 0; side < 2; side++) {
            const u32 low = sums[0][2 * side] + ((u32)sums[0][2 * side + 1] << 8), high = sums[1][2 * side] + ((u32)sums[1][2 * side + 1] << 8);
            ((u32*)(children + side))[threadIdx.x % 4] = mfold(mwide(high, 1u << 16, low));
        }
    }
};

// Binds three variables, which leaves one node for each group. `corners` holds the eq weights of a
// group's nodes at the challenges. Four lanes share a group.
template <typename N>
__device__ __forceinline__ void bind_groups(const FractionLayer<N>& layer, const QM31* corners, u64 groups, LayerOutput<QM31> out) {
    const BindingMatrix matrix(corners);
    const u64 step = (u64)gridDim.x * blockDim.x / 4;
#pragma unroll 1
    for (u64 group = ((u64)blockIdx.x * blockDim.x + threadIdx.x) / 4; group / 8 * 8 < groups; group += step) {
        NodeChildren<N> nodes[2];
        read_nodes(layer, group * GROUP_NODES + threadIdx.x % 4, 4, nodes);
        i32 num[2][4] = {}, den[2][4] = {};
#pragma unroll
        for (u32 h = 0; h < 2; h++) {
            matrix.add(num, h, lift(nodes[h].even.num), lift(nodes[h].odd.num));
            matrix.add(den, h, nodes[h].even.den, nodes[h].odd.den);
        }
        if (group >= groups) continue;
        const u64 index = out.tiles(2 * group);
        matrix.write(num, out.num + index);
        matrix.write(den, out.den + index);
    }
}

extern "C" __global__ void gkr_bind_base(const u32* num, const QM31* den, u64 stored, const QM31* corners, u64 groups, QM31* out_num, QM31* out_den, const u64* tiles, u32 tile_log) {
    bind_groups(FractionLayer<u32>{num, den, stored}, corners, groups, {out_num, out_den, {tiles, tile_log}});
}

extern "C" __global__ void gkr_bind_ext(const QM31* num, const QM31* den, u64 stored, const QM31* corners, u64 groups, QM31* out_num, QM31* out_den, const u64* tiles, u32 tile_log) {
    bind_groups(FractionLayer<QM31>{num, den, stored}, corners, groups, {out_num, out_den, {tiles, tile_log}});
}

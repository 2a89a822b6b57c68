// Computes the leaves of the LogUp tree that `range_checks.cu` does not, and the three layers above
// them. A leaf's denominator is constants[table] + sum_k weights[k] input_k.

// The most threads of a block. Must match `leaves.rs`.
#define LEAF_THREADS 128u

// Sets four leaves, from leaf `first` on, to the rows of a block. A block of one or two rows is
// aligned to its length and repeats within a Quad, so leaf j is always at index j. The next block
// overwrites the repeats.
__device__ __forceinline__ void evaluate_leaves(const Operand* next, const RowBlock& block, RowSpan rows, u32 first, const QM31* constants, const QM31* weights, Fraction<u32> (&leaves)[4]) {
    Quad numerators = {{1, 1, 1, 1}};
    if (block.has_numerator) numerators = evaluate<4>(next, rows);
    for (u32 j = 0; j < 4; j++)
        if (j >= first) leaves[j] = {numerators.v[j], constants[block.table]};
    // Entries wait until three can share a reduction. Wide sums would take more registers.
    Quad entries[3] = {};
#pragma unroll 1
    for (u32 k = 0, waiting = 0; k < block.inputs; k++) {
        entries[2] = entries[1];
        entries[1] = entries[0];
        entries[0] = evaluate<4>(next, rows);
        if (++waiting < 3 && k + 1 < block.inputs) continue;
        QM31 factors[3];
        for (u32 e = 0; e < 3; e++) factors[e] = e < waiting ? weights[k - e] : qzero();
#pragma unroll
        for (u32 j = 0; j < 4; j++) {
            QSum sum = qsum(leaves[j].den);
            for (u32 e = 0; e < 3; e++) sum = qwide(factors[e], entries[e].v[j], sum);
            if (j >= first) leaves[j].den = qfold(sum);
        }
        waiting = 0;
    }
}

// Writes the N elements of each lane to out[N lane ..], but at most `count` in all. They pass through
// the warp's `stage` in shared memory, so that each store fills whole sectors.
template <u32 N>
__device__ __forceinline__ void put_by_warp(const QM31 (&values)[N], QM31* stage, u32 count, QM31* out) {
    // Eight lanes access shared memory at once, and this gives them different banks.
    auto slot = [](u32 i) { return i ^ (i / 8 % 4); };
    u32 lane = threadIdx.x % WARP;
    for (u32 j = 0; j < N; j++) stage[slot(N * lane + j)] = values[j];
    __syncwarp();
    for (u32 j = 0; j < N; j++)
        if (WARP * j + lane < count) out[WARP * j + lane] = stage[slot(WARP * j + lane)];
    __syncwarp();
}

// Computes leaves [from, from + n), and writes the layers whose pointers are not null. `from` is a
// multiple of eight. A thread takes four leaves `steps` times.
extern "C" __global__ void logup_leaves(const Operand* operands, const RowBlock* blocks, u32 block_count, const QM31* constants, const QM31* weights, u64 from, u64 n, u32 steps, u32* num, QM31* den, QM31* num1, QM31* den1, QM31* num2, QM31* den2, QM31* num3, QM31* den3, const u64* tiles3, u32 tile_log3) {
    __shared__ QM31 stages[LEAF_THREADS / WARP][4 * WARP];
    QM31* stage = stages[threadIdx.x / WARP];
    const u32 own = 4 * (threadIdx.x % WARP);
    // The first leaf of the warp.
    u64 start = 4 * ((u64)blockIdx.x * steps * blockDim.x + threadIdx.x) - own;
    u32 b = find_block(blocks, block_count, from + start);
#pragma unroll 1
    for (; steps > 0 && start < n; steps--, start += 4 * blockDim.x) {
        const u32 count = n - start < 4 * WARP ? (u32)(n - start) : 4 * WARP;
        const u32 wanted = count > own ? smaller(count - own, 4) : 0;
        Fraction<u32> leaves[4];
        for (Fraction<u32>& leaf : leaves) leaf = zero_fraction<u32>();
#pragma unroll 1
        for (u32 done = 0; done < wanted;) {
            const u64 position = from + start + own + done;
            RowBlock block = blocks[b];
            while (position >= block.start + block.rows) block = blocks[++b];
            const RowSpan rows = rows_at<4>(block, position);
            evaluate_leaves(operands + block.first_operand, block, rows, done, constants, weights, leaves);
            done += rows.count;
        }
        if (wanted < 4)
            for (u32 j = 1; j < 4; j++)
                if (j >= wanted) leaves[j] = zero_fraction<u32>();
        if (num) {
            if (wanted == 4) *(Quad*)(num + start + own) = Quad{{leaves[0].num, leaves[1].num, leaves[2].num, leaves[3].num}};
            else
                for (u32 j = 0; j < 3; j++)
                    if (j < wanted) num[start + own + j] = leaves[j].num;
            put_by_warp<4>({leaves[0].den, leaves[1].den, leaves[2].den, leaves[3].den}, stage, count, den + start);
        }
        if (!num1 && !num2 && !num3) continue;
        const Fraction<QM31> even = add_fractions(leaves[0], leaves[1]), odd = add_fractions(leaves[2], leaves[3]);
        if (num1) {
            put_by_warp<2>({even.num, odd.num}, stage, (count + 1) / 2, num1 + start / 2);
            put_by_warp<2>({even.den, odd.den}, stage, (count + 1) / 2, den1 + start / 2);
        }
        if (!num2 && !num3) continue;
        const Fraction<QM31> sum = add_fractions(even, odd);
        if (wanted > 0) LayerOutput<QM31>{num2, den2}.put((start + own) / 4, sum);
        const Fraction<QM31> next = {from_lane(sum.num, threadIdx.x ^ 1), from_lane(sum.den, threadIdx.x ^ 1)};
        if (num3 && wanted > 0 && own % 8 == 0) LayerOutput<QM31>{num3, den3, {tiles3, tile_log3}}.put((start + own) / 8, add_fractions(sum, next));
    }
}

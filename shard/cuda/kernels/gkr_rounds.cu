// Kernels that answer the rounds of a tree's sumchecks with the transcript on the device (see
// `backend/queued_trees.rs`). They mirror `prover/logup.rs`, but need neither the claim nor an
// inversion, because the Gram matrix determines a round's whole polynomial.

// These constants must match `queued_trees.rs`.
#define LAST_ROUNDS_NODES 256u
#define ROUND_VALUES 3u

// The state between two launches. `scale` is the product of the eq factors of the layer's rounds so far.
struct TreeState {
    QM31 mu, scale;
    u32 transcript[8];
};

// The shared memory of up to three rounds.
struct RoundsMemory {
    QM31 gram[GROUP_NODES][GROUP_NODES];
    // The eq weights of a group's nodes at the challenges.
    QM31 corners[GROUP_NODES];
    QM31 message[4];
};

// One warp's part in the sumcheck of a layer. It writes each message and challenge.
struct RoundProver {
    WarpTranscript transcript;
    QM31 scale;
    QM31 *messages, *challenges;

    // Answers `count` rounds, at most three, whose coordinates in `point` begin at `from`. If there
    // are fewer, the point must end with them.
    __device__ __forceinline__ void answer(RoundsMemory& memory, const WarpPoint& point, u32 from, u32 count) {
        // A round sends its polynomial at X = 0, 2 and 3, and each X has eight lanes. Of these, the
        // `pairs` lanes from number `pairs` on serve the round that has so many pairs of nodes. Each has the
        // weight of its pair. Lane 0 has the scale, and the last eight lanes have the corners.
        const u32 lane = threadIdx.x % WARP, slot = lane % 8, value = lane / 8, x = value ? value + 1 : 0;
        const u32 own_round = slot >= 4 ? 0 : slot >= 2 ? 1 : slot >= 1 ? 2 : 3;
        const bool is_corner = value == ROUND_VALUES;
        QM31 weight = scale;
#pragma unroll
        for (u32 k = 0; k < 3; k++) {
            // eq(z, at) = 1 - at + (2 at - 1) z.
            const u32 at = k > own_round ? slot >> (k - own_round - 1) & 1 : x;
            const QM31 factor = qadd(qbase(msub(1, at)), qscale(point[from + k], msub(2 * at, 1)));
            if (k >= own_round) weight = qmul(factor, weight);
        }
        if (is_corner) weight = slot >> count ? qzero() : qone();
        const Label label("logup.round");
        const u32 rest = msub(1, x), mixed = mmul(rest, x), square = mmul(rest, rest), row = lane / 4 % 4, column = lane % 4;
#pragma unroll 1
        for (u32 k = 0; k < count; k++) {
            const u32 pairs = 4 >> k, pair = slot & (pairs - 1);
            const QM31 *upper = memory.gram[2 * pair] + 2 * pair, *lower = upper + GROUP_NODES;
            const QSum sum = qwide(upper[0], kept_narrow(square), qwide(upper[1], kept_narrow(mixed), qwide(lower[0], kept_narrow(mixed), qwide(lower[1], kept_narrow(x * x), QSum{}))));
            const QM31 sent = group_sum(qmul(weight, qfold(sum)), pairs);
            if (slot == pairs && !is_corner) messages[value] = memory.message[value] = sent;
            transcript.absorb(label, memory.message, ROUND_VALUES);
            const QM31 r = transcript.draw(label);
            if (lane == 0) *challenges = r;
            messages += ROUND_VALUES, challenges++;
            const QM31 coordinate = point[from + k], z = is_corner ? qbase(slot >> k & 1) : coordinate;
            weight = qmul(weight, qline(qsub(qone(), z), z, r));
            if (k + 1 == count) break;
            // Binding a variable halves the matrix along both axes.
            upper = memory.gram[2 * row] + 2 * column, lower = upper + GROUP_NODES;
            const QFactor challenge = qfactor(kept_narrow(r));
            const QM31 slope = qsub(upper[1], upper[0]), down = qsub(lower[0], upper[0]);
            const QM31 bound = qmuladd(challenge, qmuladd(challenge, qsub(qsub(lower[1], lower[0]), slope), qadd(slope, down)), upper[0]);
            __syncwarp();
            if (lane < 16) memory.gram[row][column] = bound;
            __syncwarp();
        }
        if (is_corner) memory.corners[slot] = weight;
        scale = from_lane(weight, 0);
        __syncwarp();
    }
};

// Answers three rounds from the totals of a Gram matrix. It runs in one warp.
extern "C" __global__ void gkr_rounds(const Total* totals, TreeState* state, const QM31* point, QM31* messages, QM31* challenges, QM31* corners) {
    __shared__ RoundsMemory memory;
    RoundProver prover{{state->transcript}, state->scale, messages, challenges};
#pragma unroll
    for (u32 k = 0; k < GRAM_ENTRIES; k += WARP) {
        const u64* total = totals[k + threadIdx.x].coordinates;
        memory.gram[0][k + threadIdx.x] = qadd(qfold({total[0], total[1], total[2], total[3]}), state->mu);
    }
    const WarpPoint coordinates(point, 3);
    __syncwarp();
    prover.answer(memory, coordinates, 0, 3);
    if (threadIdx.x < GROUP_NODES) corners[threadIdx.x] = memory.corners[threadIdx.x];
    if (threadIdx.x == 0) state->scale = prover.scale;
    prover.transcript.save(state->transcript);
}

// Answers a layer's last `vars` rounds in one block, with a thread for each node. It then sends the
// children's values, and draws the coordinate that merges them, and mu if the tree has another layer.
extern "C" __global__ void gkr_last_rounds(const QM31* num, const QM31* den, u64 stored, u32 has_base_numerators, u32 vars, TreeState* state, const QM31* point, QM31* messages, QM31* challenges, QM31* merge, u32 draws_mu) {
    // n0, n1, d0 and d1 of each node. The nodes that a binding leaves follow the earlier ones.
    __shared__ QM31 parts[4][LAST_ROUNDS_NODES + LAST_ROUNDS_NODES / 7 + 1];
    __shared__ EvenFactors factors[LAST_ROUNDS_NODES];
    __shared__ RoundsMemory memory;
    const u32 thread = threadIdx.x;
    RoundProver prover{{state->transcript}, state->scale, messages, challenges};
    const WarpPoint coordinates(point, vars);
    const QM31 mu = state->mu;
#pragma unroll
    for (u32 side = 0; side < 2; side++) {
        const u32 i = 2 * thread + side;
        parts[side][thread] = i >= stored ? qzero() : has_base_numerators ? qbase(((const u32*)num)[i]) : num[i];
        parts[2 + side][thread] = i >= stored ? qone() : den[i];
    }
    __syncthreads();
    u32 first = 0;
#pragma unroll 1
    for (u32 done = 0; done < vars; done += 3) {
        // Fewer nodes than a group repeat, with the weight zero.
        const u32 nodes = 1u << (vars - done), groups = (nodes + GROUP_NODES - 1) / GROUP_NODES;
        const auto part = [&](u32 k, u32 node) { return parts[k][first + (node & (nodes - 1))]; };
        if (thread / WARP * WARP < nodes) factors[thread] = even_factors(Fraction<QM31>{part(0, thread), part(2, thread)}, coordinates.eq(done + 3, vars, thread / GROUP_NODES), qfactor(kept_narrow(mu)));
        __syncthreads();
        // Four lanes share an entry of the matrix.
        const u32 row = thread / WARP, column = thread / 4 % GROUP_NODES;
        QSum sum = {};
#pragma unroll 1
        for (u32 group = thread % 4; group < groups; group += 4) {
            const EvenFactors even = factors[GROUP_NODES * group + row];
            qaccumulate(sum, even.batched, part(3, GROUP_NODES * group + column));
            qaccumulate(sum, even.den, part(1, GROUP_NODES * group + column));
        }
        const QM31 entry = group_sum(qfold(sum), 4);
        if (thread % 4 == 0) memory.gram[row][column] = entry;
        __syncthreads();
        if (thread < WARP) prover.answer(memory, coordinates, done, smaller(vars - done, 3));
        __syncthreads();
        // A warp binds the four parts of a group.
#pragma unroll 1
        for (u32 group = thread / WARP; group < groups; group += LAST_ROUNDS_NODES / WARP) {
            const u32 k = thread / GROUP_NODES % 4;
            const QM31 bound = group_sum(qmul(memory.corners[thread % GROUP_NODES], part(k, GROUP_NODES * group + thread % GROUP_NODES)), GROUP_NODES);
            if (thread % GROUP_NODES == 0) parts[k][first + nodes + group] = bound;
        }
        first += nodes;
        __syncthreads();
    }
    if (thread >= WARP) return;
    if (thread < 4) prover.messages[thread] = memory.message[thread] = parts[thread][first];
    prover.transcript.absorb("logup.mask", memory.message, 4);
    const QM31 y = prover.transcript.draw("logup.merge"), next_mu = draws_mu ? prover.transcript.draw("logup.mu") : qzero();
    if (thread == 0) *merge = y, state->mu = next_mu, state->scale = qone();
    prover.transcript.save(state->transcript);
}

// Computes the vectors that claims contribute to the product sumcheck (see `backend/claim.rs`). Each
// bit of a column index is either free, and becomes a bit of the output index, or fixed, and is
// summed out with eq weights.

// Adjacent free bits, which are also adjacent in the output index.
struct BitRun { u32 bits, column_shift, output_shift; };

// Computes out[f] = sum_t weight_t sum_j weights[j] column_t[f, j] for all values f of the free
// bits, where j ranges over the values of the fixed bits.
struct ClaimJob {
    const QM31* weights;
    QM31* out;
    u32 first_term, term_count, first_run, run_count;
    // The positions of the fixed bits in a column index.
    u32 fixed_mask;
    u32 free_bits, fixed_bits;
    // log2 of the number of lanes that share the sum of one output.
    u32 lanes_log;
};

extern "C" __global__ void claim_vectors(const ClaimJob* jobs, const u32* starts, u32 count, const WeightedTerm* terms, const BitRun* runs) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const ClaimJob job = jobs[task.job];
    u32 lanes = 1u << job.lanes_log, lane = task.thread & (lanes - 1);
    // The lowest fixed bits select the lane, and each lane loops over the others.
    u32 lane_index = 0, loop_mask = job.fixed_mask;
#pragma unroll 1
    for (u32 k = 0; k < job.lanes_log; k++) {
        u32 lowest = loop_mask & (0 - loop_mask);
        if (lane >> k & 1) lane_index |= lowest;
        loop_mask ^= lowest;
    }
    // Whole warps stay in this loop, because of the shuffles. Surplus lanes repeat other outputs.
    u64 items = 1ull << (job.free_bits + job.lanes_log);
#pragma unroll 1
    for (u64 item = task.thread; item / WARP * WARP < items; item += task.threads) {
        u32 free = (u32)(item >> job.lanes_log), from = lane_index, to = 0;
#pragma unroll 1
        for (u32 k = 0; k < job.run_count; k++) {
            BitRun run = runs[job.first_run + k];
            u32 part = free & ((1u << run.bits) - 1);
            from |= part << run.column_shift;
            to |= part << run.output_shift;
            free >>= run.bits;
        }
        QM31 total = qzero();
#pragma unroll 1
        for (u32 t = job.first_term; t < job.first_term + job.term_count; t++) {
            const u32* column = (const u32*)terms[t].data + from;
            const QM31* weights = job.weights + lane;
            QSum sum = {};
            u32 index = 0;
#pragma unroll 4
            for (u32 j = 0; j < 1u << (job.fixed_bits - job.lanes_log); j++) {
                qaccumulate(sum, weights[j << job.lanes_log], column[index]);
                // This adds 1 to the number whose bits are at the positions of the mask.
                index = (index - loop_mask) & loop_mask;
            }
            total = qmuladd(qfactor(terms[t].weight), qfold(sum), total);
        }
        total = group_sum(total, lanes);
        if (lane == 0 && item < items) job.out[to] = total;
    }
}

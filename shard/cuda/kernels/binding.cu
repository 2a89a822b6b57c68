// Binds the lowest variables of many vectors, several variables at a time (see `backend/binding.rs`).
// An output is the inner product of a run of adjacent words with a list of weights. The same code
// serves both fields, because each coordinate of an extension element can have its own weight.

// Computes to[i] = sum_w weights[w] from[i 2^words_log + w] for i < count.
struct BindingJob {
    const u32* from;
    QM31* to;
    const QM31* weights;
    u32 count;
    // The lanes that share an output are 2^lanes_log, and each reads 16 bytes at a time.
    unsigned short words_log, lanes_log;
};

// Number of outputs for which a thread reads the weights once.
#define BINDING_OUTPUTS 4u

// Handles runs that do not consist of aligned groups of four words.
__device__ __forceinline__ void bind_by_words(const BindingJob& job, Task task) {
#pragma unroll 1
    for (u64 i = task.thread; i < job.count; i += task.threads) {
        QSum sum = {};
#pragma unroll 1
        for (u32 w = 0; w < 1u << job.words_log; w++) qaccumulate(sum, job.weights[w], job.from[(i << job.words_log) + w]);
        job.to[i] = qfold(sum);
    }
}

extern "C" __global__ void bind_runs(const BindingJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const BindingJob job = jobs[task.job];
    if (job.words_log < 2 || (u64)job.from % sizeof(QM31) != 0) return bind_by_words(job, task);
    u32 lane = task.thread % WARP, lanes = 1u << job.lanes_log, own = lane & (lanes - 1);
    u32 stride = WARP >> job.lanes_log, tile = BINDING_OUTPUTS * stride, quads = 1u << (job.words_log - 2);
    // Whole warps stay in this loop, because of the shuffles. Surplus lanes repeat the last output.
#pragma unroll 1
    for (u32 first = task.thread / WARP * tile; first < job.count; first += task.threads / WARP * tile) {
        u32 i = first + (lane >> job.lanes_log);
        const QM31* runs[BINDING_OUTPUTS];
        QSum sums[BINDING_OUTPUTS] = {};
#pragma unroll
        for (u32 k = 0; k < BINDING_OUTPUTS; k++) runs[k] = (const QM31*)job.from + (u64)smaller(i + k * stride, job.count - 1) * quads;
#pragma unroll 1
        for (u32 q = own; q < quads; q += lanes) {
            QM31 weights[4], words[BINDING_OUTPUTS];
#pragma unroll
            for (u32 k = 0; k < BINDING_OUTPUTS; k++) words[k] = runs[k][q];
#pragma unroll
            for (u32 w = 0; w < 4; w++) weights[w] = (job.weights + 4ull * q)[w];
#pragma unroll
            for (u32 k = 0; k < BINDING_OUTPUTS; k++) {
                QSum sum = qwide(weights[1], words[k].b, qwide(weights[0], words[k].a, sums[k]));
                sums[k] = qease(qwide(weights[3], words[k].d, qwide(weights[2], words[k].c, sum)));
            }
        }
#pragma unroll
        for (u32 k = 0; k < BINDING_OUTPUTS; k++) {
            QM31 value = {mfold_small(sums[k].a), mfold_small(sums[k].b), mfold_small(sums[k].c), mfold_small(sums[k].d)};
            value = group_sum(value, lanes);
            if (own == 0 && i + k * stride < job.count) job.to[i + k * stride] = value;
        }
    }
}

// Merges the witnesses of a span's layers, or shortens one (see `backend/layer/span.rs`).

// A column of n values. It has one source, unless it counts the lookups into a shared table.
// Only the cells of a source whose index has no bit of `dropped` are read.
struct MergeJob { u32* out; u64 n, dropped; u32 first_source, source_count; };

// Does a thread's share of a job, WIDTH cells at a time.
template <u32 WIDTH>
__device__ __forceinline__ void merge_runs(const MergeJob& job, const Task& task, const u64* sources) {
#pragma unroll 1
    for (u64 i = WIDTH * task.thread; i < job.n; i += WIDTH * task.threads) {
        u64 cell = i;
#pragma unroll 1
        for (u64 left = job.dropped; left != 0; left &= left - 1) cell += cell & (left | (0 - left));
        WordRun<WIDTH> sum = {};
#pragma unroll 1
        for (u32 k = 0; k < job.source_count; k++) {
            WordRun<WIDTH> run = *(const WordRun<WIDTH>*)((const u32*)sources[job.first_source + k] + cell);
#pragma unroll
            for (u32 e = 0; e < WIDTH; e++) sum.w[e] = madd(sum.w[e], run.w[e]);
        }
        *(WordRun<WIDTH>*)(job.out + i) = sum;
    }
}

// Writes the sum of each column's sources.
extern "C" __global__ void merge_columns(const MergeJob* jobs, const u32* starts, u32 count, const u64* sources) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const MergeJob job = jobs[task.job];
    if ((job.n | job.dropped) % 4 == 0) merge_runs<4>(job, task, sources);
    else merge_runs<1>(job, task, sources);
}

// Maps the warps of a launch to the jobs of a table (see `backend/jobs.rs`). The warps of one block
// may belong to different jobs, so such a kernel can use shuffles but no barriers.

// The calling thread's share of a job: items thread, thread + threads, and so on.
struct Task {
    // The job's index in the table, or the number of jobs if the launch has no work for this warp.
    u32 job;
    u32 thread, threads;
};

// Finds the calling thread's task. Job j has the warps from starts[j] up to starts[j + 1].
__device__ __forceinline__ Task find_task(const u32* starts, u32 count) {
    u32 thread = blockIdx.x * blockDim.x + threadIdx.x, warp = thread / WARP;
    u32 job = 0, end = count + 1;
    while (end - job > 1) {
        u32 middle = (job + end) / 2;
        if (starts[middle] <= warp) job = middle;
        else end = middle;
    }
    if (job == count) return Task{count, 0, 0};
    return Task{job, thread - WARP * starts[job], WARP * (starts[job + 1] - starts[job])};
}

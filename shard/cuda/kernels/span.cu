// Merges the witnesses of a span's layers (see `backend/layer/span.rs`).

// A column of n values. It has one source, unless it counts the lookups into a shared table.
struct MergeJob { u32* out; u64 n; u32 first_source, source_count; };

// Writes the sum of each column's sources.
extern "C" __global__ void merge_columns(const MergeJob* jobs, const u32* starts, u32 count, const u64* sources) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const MergeJob job = jobs[task.job];
#pragma unroll 1
    for (u64 i = task.thread; i < job.n; i += task.threads) {
        u32 sum = 0;
#pragma unroll 1
        for (u32 k = 0; k < job.source_count; k++) sum = madd(sum, ((const u32*)sources[job.first_source + k])[i]);
        job.out[i] = sum;
    }
}

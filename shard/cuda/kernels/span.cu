// Merges the witnesses of a span's layers, or shortens one (see `backend/layer/span.rs`).

// A column of n values. It has one source, unless it counts the lookups into a shared table.
// Only the cells of a source whose index has no bit of `dropped` are read.
struct MergeJob { u32* out; u64 n, dropped; u32 first_source, source_count; };

// Writes the sum of each column's sources.
extern "C" __global__ void merge_columns(const MergeJob* jobs, const u32* starts, u32 count, const u64* sources) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const MergeJob job = jobs[task.job];
#pragma unroll 1
    for (u64 i = task.thread; i < job.n; i += task.threads) {
        u64 cell = i;
#pragma unroll 1
        for (u64 left = job.dropped; left != 0; left &= left - 1) cell += cell & (left | (0 - left));
        u32 sum = 0;
#pragma unroll 1
        for (u32 k = 0; k < job.source_count; k++) sum = madd(sum, ((const u32*)sources[job.first_source + k])[cell]);
        job.out[i] = sum;
    }
}

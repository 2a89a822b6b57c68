// Element-wise kernels for the forward pass of a segment, which also write the resulting
// witness columns. Integers are 32 bits and wrap, as in the CPU executor. Arrays are channel-major
// with 2^token_log rows per channel. `at` and `log` locate the output columns, as described in
// `columns.cuh`.

// Sets `n` words to zero.
extern "C" __global__ void clear(u32* out, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = 0;
}

// `words` consecutive words in memory.
struct ClearJob { u32* out; u64 words; };

// Sets several ranges of words to zero.
extern "C" __global__ void clear_ranges(const ClearJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const ClearJob job = jobs[task.job];
    for (u64 i = task.thread; i < job.words; i += task.threads) job.out[i] = 0;
}

// Splits values into limbs and writes one column per limb. With a single limb, writes the values
// unchanged.
extern "C" __global__ void limb_columns(const i32* x, u32 limbs, const u64* at, u32 log, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        for (u32 l = 0; l < limbs; l++) put(at, limbs, l, log, i, limb_of(x[i], l, limbs));
}

// Computes out += x << shift.
extern "C" __global__ void add_cells(const i32* x, u32 shift, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = (i32)((u32)out[i] + ((u32)x[i] << shift));
}

// Applies a function to 16-bit values by table lookup.
extern "C" __global__ void table_cells(const i32* x, const i32* table, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = table[clip16(x[i]) + 32768];
}

// Computes out = floor((m_c x + b_c) / 2^shift) for channel c. If `at` is not null, writes the
// dropped bits to a column.
extern "C" __global__ void scale_cells(const i32* x, const i32* m, const i32* b, u32 token_log, u32 shift, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 channel = i >> token_log;
        i32 total = (i32)((u32)m[channel] * (u32)x[i] + (u32)b[channel]);
        if (at) put(at, 1, 0, log, i, total & ((1 << shift) - 1));
        out[i] = total >> shift;
    }
}

// Adds the inputs u and t with per-channel factors: out = floor((gain_c u + mult_c t + bias_c +
// 2^(shift-1)) / 2^shift) for channel c. Writes the dropped bits to a column.
extern "C" __global__ void residual_cells(const i32* u, const i32* t, const i32* gain, const i32* mult, const i32* bias, u32 token_log, u32 shift, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 channel = i >> token_log;
        i32 total = (i32)((u32)gain[channel] * (u32)u[i] + (u32)mult[channel] * (u32)t[i] + (u32)bias[channel] + (1u << (shift - 1)));
        put(at, 1, 0, log, i, total & ((1 << shift) - 1));
        out[i] = total >> shift;
    }
}

// Sums each limb of every row over all channels. A row's channels are divided among `strands`
// threads. The output is indexed by limb, then row.
extern "C" __global__ void row_sums(const i32* x, u32 limbs, u32 token_log, u64 channels, u64 strands, u64* sums) {
    u64 step = (u64)gridDim.x * blockDim.x, rows = 1ull << token_log;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < rows * strands; i += step) {
        u64 row = i & (rows - 1);
        for (u32 l = 0; l < limbs; l++) {
            i64 own = 0;
            for (u64 c = i >> token_log; c < channels; c += strands) own += limb_of(x[(c << token_log) + row], l, limbs);
            atomicAdd(sums + l * rows + row, (u64)own);
        }
    }
}

// Subtracts each row's mean from its cells.
extern "C" __global__ void center_cells(const i32* x, const i32* mean, u32 token_log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) out[i] = x[i] - mean[i & ((1ull << token_log) - 1)];
}

// Writes precomputed values to columns, `n` values for each kind of column.
extern "C" __global__ void put_columns(const i64* values, u32 kinds, const u64* at, u32 log, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step)
        for (u32 kind = 0; kind < kinds; kind++) put(at, kinds, kind, log, i, values[kind * n + i]);
}

// Expands compressed chunks of 2^log integers to field elements. For every chunk, `narrow` holds
// the minimum value, the number of bytes per integer and the byte offset of the data within
// `narrow`. The data is stored in byte planes, the lowest byte of all integers first.
extern "C" __global__ void widen_cells(const i64* narrow, u32 log, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        const i64* chunk = narrow + 3 * (i >> log);
        u64 first = i >> log << log, length = n - first < 1ull << log ? n - first : 1ull << log;
        const unsigned char* bytes = (const unsigned char*)narrow + chunk[2] + (i - first);
        i64 value = chunk[0];
        for (i64 k = 0; k < chunk[1]; k++) value += (i64)bytes[k * length] << (8 * k);
        out[i] = msigned(value);
    }
}

// Returns the saturation value selected by the bits above the low 16, or 0 if there is no overflow.
__device__ __forceinline__ i64 clipped(i64 high) { return high == 0 ? 0 : high > 0 ? 32767 : -32768; }

// Requantises one accumulator by dropping `e` bits with rounding and clipping to 16 bits. Writes
// four columns: the remainder with the overflow, the overflow flag, the saturation value and the
// rounded value wrapped to 16 bits.
extern "C" __global__ void round_cells(const i32* acc, u32 e, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        i64 shifted = (i64)acc[i] + (1ll << (e - 1)), t = shifted >> e, high = (t + 32768) >> 16;
        put(at, 4, 0, log, i, (shifted & ((1ll << e) - 1)) + high * (1ll << (16 + e)));
        put(at, 4, 1, log, i, high != 0);
        put(at, 4, 2, log, i, clipped(high));
        put(at, 4, 3, log, i, t - high * 65536);
        out[i] = clip16((i32)((u32)acc[i] + (1u << (e - 1))) >> e);
    }
}

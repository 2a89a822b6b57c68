// Kernels for passes over some of a text's rows, and for the layer features other than experts
// (`docs/specification/layer-features.md`). Arrays and columns are laid out as in `int16.cu`.

// Copies `rows` rows of every channel between arrays with `source_rows` and `target_rows` rows.
extern "C" __global__ void copy_rows(const i32* source, u64 source_rows, u64 target_rows, i32* target, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    run.store(target + run.channel * target_rows + run.row, run.load(source + run.channel * source_rows + run.row));
}

// Maps a cell of the queries or keys to an array whose channels are those of one head, and whose
// rows are, from the slowest index: block of tokens, block of heads, head, token. One block of one
// head gives the identity.
__device__ __forceinline__ u64 by_heads(u32 channel, u32 row, u64 rows, u32 token_log, u32 low_log, u32 part_log, u32 groups) {
    u32 block = channel >> (low_log + part_log);
    u32 in_head = (block / groups << part_log) | ((channel >> low_log) & ((1u << part_log) - 1));
    u64 head = (((row >> token_log) * groups + block % groups) << low_log) | (channel & ((1u << low_log) - 1));
    return (in_head * rows * groups << low_log) + (head << token_log) + (row & ((1u << token_log) - 1));
}

// Computes the input of a QK norm, 256 y, in the order of `by_heads`.
extern "C" __global__ void qk_norm_inputs(const i32* y, u32 low_log, u32 part_log, u32 groups, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues v = run.load(y + run.index);
    run.store(out + by_heads(run.channel, run.row, rows, token_log, low_log, part_log, groups), for_cells([&](u32 e) { return (u32)v[e] << 8; }));
}

// Multiplies a QK norm's output by its gains, and restores the order of the queries or keys. Gains
// have 14 fractional bits. In all kernels, each gain is repeated for one block of rows. Null
// gains are all one.
extern "C" __global__ void qk_norm_outputs(const i32* normed, const u32* gains, u32 low_log, u32 part_log, u32 groups, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues v = run.load(normed + by_heads(run.channel, run.row, rows, token_log, low_log, part_log, groups));
    u32 gain = gains ? gains[(u64)run.channel << token_log] : 1u << 14;
    run.store(out + run.index, for_cells([&](u32 e) { return (short)round_off(gain * v[e], 14); }));
}

// Multiplies the norm of `x` by the two limbs of its gains, which gives the accumulators that
// `added_cells` reads. If `at` is not null, the norm keeps 12 fractional bits, which are its
// column.
extern "C" __global__ void post_norm_products(const i32* x, const i32* mantissas, const u32* low_gains, const u32* high_gains, const u64* at, u32 log, i32* acc, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues v = run.load(x + run.index), mantissa = run.load(mantissas + run.row);
    u32 low_gain = low_gains[(u64)run.channel << token_log], high_gain = high_gains[(u64)run.channel << token_log];
    CellValues scaled = for_cells([&](u32 e) { return scale_cell(v[e], (u32)mantissa[e]); });
    CellValues fraction = for_cells([&](u32 e) { return scaled[e] >> 2 & 4095; });
    i32* sums = acc + run.index + run.channel * rows;
    run.store(sums, for_cells([&](u32 e) { return low_gain * (short)(scaled[e] >> 14) + (at ? high_gain * (fraction[e] - 2048) : 0); }));
    run.store(sums + rows, for_cells([&](u32 e) { return high_gain * (short)(scaled[e] >> 14); }));
    if (at) run.write(at, 1, 0, log, fraction);
}

// A soft cap is tabulated at CAP_POINTS points, which are 2^CAP_STEP_LOG apart.
#define CAP_POINTS 65536u
#define CAP_STEP_LOG 13

// Applies a soft cap to scores or logits. Writes the columns point (the nearest one in the table),
// offset (the distance from it), value and slope.
extern "C" __global__ void cap_cells(const u32* x, const i32* values, const i32* slopes, u64 rows, u32 token_log, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 cell = by_blocks(i, n, rows, token_log);
        i32 point = round_off(x[i], CAP_STEP_LOG), offset = (i32)(x[i] - ((u32)point << CAP_STEP_LOG));
        u32 index = (u32)point + CAP_POINTS / 2;
        i32 value = index < CAP_POINTS ? values[index] : 0, slope = index < CAP_POINTS ? slopes[index] : 0;
        put(at, 4, 0, log, cell, point);
        put(at, 4, 1, log, cell, offset);
        put(at, 4, 2, log, cell, value);
        put(at, 4, 3, log, cell, slope);
        out[i] = value + slope * offset;
    }
}

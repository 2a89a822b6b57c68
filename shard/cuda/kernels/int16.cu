// Kernels for the forward pass of an int16 decoder layer. Integers are 32 bits and wrap, as in the
// CPU executor. Arrays are channel-major with `rows` values per channel. Committed columns are
// split into blocks of 2^token_log rows, and all channels of one block precede those of the next.

// Maps index i of a channel-major array of n cells to its index in the blocked column layout.
__device__ __forceinline__ u64 by_blocks(u64 i, u64 n, u64 rows, u32 token_log) {
    // Counted in blocks of rows, the indices fit in 32 bits, which divide several times faster.
    u32 blocks = (u32)(rows >> token_log), channels = (u32)(n >> token_log) / blocks, run = (u32)(i >> token_log);
    return ((u64)(run % blocks * channels + run / blocks) << token_log) | (i & ((1ull << token_log) - 1));
}

// The values of four cells.
struct alignas(16) CellValues {
    i32 at[4];

    __device__ __forceinline__ i32 operator[](u32 e) const { return at[e]; }
};

// Returns `value(e)` for each cell e.
template <typename F>
__device__ __forceinline__ CellValues for_cells(F value) { return CellValues{{(i32)value(0), (i32)value(1), (i32)value(2), (i32)value(3)}}; }

// The calling thread's share of an array of n cells: four consecutive rows of one channel, which move
// in one access. If a block has fewer rows, only the first of the four exists.
struct CellRun {
    bool is_single;
    // The first cell's index in the array, and in the blocked column layout.
    u64 index, cell;
    u32 channel, row;

    __device__ __forceinline__ CellRun(u64 rows, u32 token_log, u64 n) {
        is_single = token_log < 2;
        index = ((u64)blockIdx.x * blockDim.x + threadIdx.x) << (is_single ? 0 : 2);
        cell = by_blocks(index, n, rows, token_log);
        channel = (u32)(index >> token_log) / (u32)(rows >> token_log);
        row = (u32)index - channel * (u32)rows;
    }

    __device__ __forceinline__ bool has(u32 e) const { return e == 0 || !is_single; }

    __device__ __forceinline__ CellValues load(const i32* from) const { return is_single ? CellValues{{*from}} : *(const CellValues*)from; }
    __device__ __forceinline__ CellValues load_or_zero(const i32* array) const { return array ? load(array + index) : CellValues{}; }

    __device__ __forceinline__ void store(i32* to, CellValues values) const {
        if (is_single) *to = values[0];
        else *(CellValues*)to = values;
    }

    // Writes `value(e)` to a column, like `put`.
    template <typename F>
    __device__ __forceinline__ void write(const u64* at, u32 kinds, u32 kind, u32 log, F value) const {
        if (u32* column = column_of(at, kinds, kind, log, cell)) store((i32*)column + (cell & ((1ull << log) - 1)), for_cells([&](u32 e) { return element_of(value(e)); }));
    }

    __device__ __forceinline__ void write(const u64* at, u32 kinds, u32 kind, u32 log, CellValues v) const {
        write(at, kinds, kind, log, [&](u32 e) { return v[e]; });
    }

    // Writes `limbs` limbs of `bits` bits, to the columns from `kind` on.
    __device__ __forceinline__ void write_limbs(const u64* at, u32 kinds, u32 kind, u32 log, CellValues v, u32 bits, u32 limbs) const {
        for (u32 l = 0; l < limbs; l++) write(at, kinds, kind + l, log, [&](u32 e) { return part_of(v[e], bits, l, limbs); });
    }
};

// Splits values into limbs of `bits` bits and writes one column per limb. In all kernels, `at`
// holds the addresses of the output columns, which have 2^log cells each.
extern "C" __global__ void block_columns(const i32* x, u32 bits, u32 limbs, const u64* at, u32 log, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    run.write_limbs(at, limbs, 0, log, run.load(x + run.index), bits, limbs);
}

// A row's sum of squares is divided by 4^sigma to bring it below INDICES_END; LEAST_INDEX is the
// first value in the table of reciprocals. SCALE_KINDS is the number of columns that scale_rows
// writes at most, and those of the sums of limb products start at FIRST_SUM_KIND.
#define LEAST_INDEX 4080
#define INDICES_END 16320
#define RECIPROCALS (1ull << 14)
#define LAST_SIGMA 25
#define EXACT_SIGMA 15
#define SCALE_KINDS 84
#define FIRST_SUM_KIND 63

// Computes every row's normalisation mantissa, the factor by which the norm scales its cells, from
// the output of `norm_sums`: the six sums of products of two of the three byte limbs. If `at` is
// not null, also writes the row's columns: 32 base-4 digits of the sum of squares, a one-hot bit
// for each sigma, the reciprocal, the mantissa in three parts, the retained and the dropped bits of
// the reciprocal, each sum with its two halves, and three carries. If there are fewer `kinds`, the
// first sums have no columns. Each of the `epsilons` serves a run of rows. A row's columns are
// divided among `strands` threads.
extern "C" __global__ void scale_rows(const u64* sums, const u64* epsilons, u64 rows_per_eps, const i32* reciprocals, u32 kinds, const u64* at, u32 log, u32 strands, u64 rows, u32* mantissas) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 thread = (u64)blockIdx.x * blockDim.x + threadIdx.x; thread < rows * strands; thread += step) {
        u64 strand = thread / rows, i = thread - strand * rows;
        const u64* own = sums + i;
        u64 eps = epsilons[i / rows_per_eps], s = eps;
        for (u32 x = 0; x < 3; x++)
            for (u32 y = x; y < 3; y++) s += own[pair_of(x, y) * rows] << (8 * (x + y) + (x != y));
        u32 sigma = 1, kind = 0;
        while (sigma < LAST_SIGMA && s >> (2 * sigma) >= INDICES_END) sigma++;
        u64 index = (s >> (2 * sigma)) - LEAST_INDEX;
        // The mantissa is the table's entry times 2^(EXACT_SIGMA - sigma), so it loses bits only
        // above EXACT_SIGMA.
        u32 reciprocal = index < RECIPROCALS ? (u32)reciprocals[index] : 0, dropped = sigma > EXACT_SIGMA ? sigma - EXACT_SIGMA : 0;
        u32 mantissa = dropped ? reciprocal >> dropped : reciprocal << (EXACT_SIGMA - sigma);
        if (strand == 0) mantissas[i] = mantissa;
        if (!at) continue;
        i64 values[SCALE_KINDS], carry = 0;
        for (u32 k = 0; k < 32; k++) values[kind++] = (s >> (2 * k)) & 3;
        for (u32 k = 1; k <= LAST_SIGMA; k++) values[kind++] = sigma == k;
        values[kind++] = reciprocal;
        values[kind++] = mantissa >> 8;
        values[kind++] = mantissa & 255;
        values[kind++] = mantissa >> 24;
        values[kind++] = dropped ? mantissa : 0;
        values[kind++] = reciprocal & ((1u << dropped) - 1);
        for (u32 k = 0; k < 6; k++) {
            i64 sum = (i64)own[k * rows];
            values[kind++] = sum;
            values[kind++] = sum & 65535;
            values[kind++] = sum >> 16;
        }
        for (u32 k = 0; k < 3; k++) values[kind++] = carry = carry_of(own, rows, 1, eps, k, carry - (i64)((s >> (16 * k)) & 65535));
#pragma unroll 1
        for (u32 k = strand; k < kinds; k += strands) put(at, kinds, k, log, i, values[k < FIRST_SUM_KIND ? k : k + SCALE_KINDS - kinds]);
    }
}

// Approximates v mantissa / 2^8. Adding 8192 rounds the shift by 14 bits that gives a norm's
// output.
__device__ __forceinline__ i64 scale_cell(i64 v, i64 mantissa) { return v * (mantissa >> 8) + (v >> 8) * (mantissa & 255) + 8192; }

// Computes a norm's output by scaling each cell with its row's mantissa. Also writes it to a column,
// unless `at` is null.
extern "C" __global__ void normed_cells(const i32* x, const i32* mantissas, const u64* at, u32 log, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues v = run.load(x + run.index), mantissa = run.load(mantissas + run.row);
    CellValues normed = for_cells([&](u32 e) { return (short)(scale_cell(v[e], (u32)mantissa[e]) >> 14); });
    run.store(out + run.index, normed);
    if (at) run.write(at, 1, 0, log, normed);
}

// Rounds the accumulators of a projection that reads a norm to 16 bits, and writes the columns of
// both. `bias` is added to each channel before the rounding, and `offsets` to each cell after it.
// Either may be null.
extern "C" __global__ void read_cells(const i32* acc, const i32* bias, const i32* offsets, const u64* at, u32 log, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues sum = run.load(acc + run.index), offset = run.load_or_zero(offsets);
    u32 added = (bias ? (u32)bias[run.channel] : 0) + 16384u;
    CellValues y = for_cells([&](u32 e) { return (short)((i32)((u32)sum[e] + added) >> 15) + offset[e]; });
    run.store(out + run.index, y);
    run.write(at, 2, 0, log, sum);
    run.write(at, 2, 1, log, y);
}

// Drops `shift` bits of a signed value, with rounding.
__device__ __forceinline__ i32 round_off(u32 v, u32 shift) { return (i32)(v + ((1u << shift) >> 1)) >> shift; }

// Rounds `shift` bits off every cell.
extern "C" __global__ void coarsen_cells(const i32* x, u32 shift, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues v = run.load(x + run.index);
    run.store(out + run.index, for_cells([&](u32 e) { return round_off(v[e], shift); }));
}

// Applies an activation's table to a run whose first cell is in `row`. Unless `clipped` is null, it
// is set if a result in one of the first `tokens` rows has the magnitude `limit`.
__device__ __forceinline__ CellValues activate(const CellRun& run, CellValues gate, const i32* table, u32 limit, u32 row, u64 tokens, u32* clipped) {
    CellValues active = for_cells([&](u32 e) { return table[min(max(gate[e], -32768), 32767) + 32768]; });
    bool is_clipped = false;
#pragma unroll
    for (u32 e = 0; e < 4; e++) is_clipped |= (u32)abs(active[e]) == limit && run.has(e) && row + e < tokens;
    if (is_clipped && clipped) *clipped = 1;
    return active;
}

// Activates the gate. Unless `up` is null, multiplies the result by it and rounds `shift` bits off.
// Writes the columns of the result's two limbs, and that of the activation.
extern "C" __global__ void gate_cells(const i32* gate, const i32* up, const i32* table, u32 limit, u64 tokens, u32* clipped, u32 shift, u32 low_bits, const u64* at, u32 log, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    CellValues factor = run.load_or_zero(up);
    CellValues active = activate(run, run.load(gate + run.index), table, limit, run.row, tokens, clipped);
    CellValues inner = for_cells([&](u32 e) { return up ? round_off((u32)active[e] * (u32)factor[e], shift) : active[e]; });
    run.store(out + run.index, inner);
    run.write_limbs(at, 3, 0, log, inner, low_bits, 2);
    run.write(at, 3, 2, log, active);
}

// Adds a branch's output to the residual stream `x`, or to zeros if that is null. The stream's values
// wrap at `stream_log` bits. For each channel, `acc` holds the sums of the low limb followed by those of
// the high limb, which weighs 2^low_bits.
//
// Writes the columns x0, x1 and x2 (the new stream's byte limbs), wrap (what the shift and the
// wrapping discard), top (the high bits of the low sum's carry), low and high (the two sums). Sets
// `wrapped` if one of the first `tokens` rows wraps.
extern "C" __global__ void added_cells(const i32* acc, const i32* x, const i32* bias, u32 low_bits, u32 shift, u32 stream_log, u64 tokens, u32* wrapped, const u64* at, u32 log, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    const i32* sums = acc + run.index + run.channel * rows;
    CellValues low = run.load(sums), high = run.load(sums + rows), before = run.load_or_zero(x);
    i64 half = 1ll << (low_bits - 1), offset = (bias ? bias[run.channel] : 0) + ((1ll << shift) >> 1);
    CellValues carry = for_cells([&](u32 e) { return (low[e] + half) >> low_bits; });
    bool is_wrapped = false;
    CellValues after = for_cells([&](u32 e) {
        u32 sum = (u32)before[e] + (u32)((i32)(offset + high[e] + ((i32)(low[e] + half) >> low_bits)) >> shift);
        i32 value = (i32)(sum << (32 - stream_log)) >> (32 - stream_log);
        is_wrapped |= (u32)value != sum && run.has(e) && run.row + e < tokens;
        return value;
    });
    if (is_wrapped) *wrapped = 1;
    run.store(out + run.index, after);
    run.write_limbs(at, 7, 0, log, after, 8, 3);
    run.write(at, 7, 3, log, [&](u32 e) { return offset + high[e] + carry[e] - ((i64)after[e] - before[e]) * (1ll << shift); });
    run.write(at, 7, 4, log, [&](u32 e) { return carry[e] >> 16; });
    run.write(at, 7, 5, log, low);
    run.write(at, 7, 6, log, high);
}

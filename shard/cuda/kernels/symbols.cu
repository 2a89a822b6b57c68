// Computes the codeword symbols of rows at a few positions, without encoding whole rows.
//
// A symbol is the inner product of a row with the code's basis at the position. Element i of that
// basis is the product of one factor for each set bit of i, and the factor of a bit depends only on
// the position's bits from there up. An entry's index therefore has three parts:
//
// - The five highest bits are its *top*. Their factors are the same in a whole 2^(h - 5) positions,
//   so the sum over the tops is shared by several queries. It runs on tensor cores.
// - The bits from 4 up to those are its *step*. Their factors are the same in a *run* of 16
//   positions. A thread block sums one *chunk* of consecutive steps of one row, for many runs.
// - The four lowest bits are summed last, for each position.
//
// Up to four runs that share the factors of the top form a *slot*. `nodes` lists the runs by the
// node of their first position (see `encode.cu`), four to a slot and the fullest slots first. It
// has 0 where there is none.
#define TOP_LOG 5u
#define RUN_LOG 4u
// A stage in shared memory has eight steps. For each 16 bytes of a column's tops it has a *line* of
// 128 pieces, with a gap that gives the lanes different banks.
#define SYMBOL_STAGE_LOG 3u
#define SYMBOL_LINE 130u

// Returns the factor of an index bit at the position with this node.
__device__ __forceinline__ u32 basis_factor(const i32* twiddles, u32 node, u32 bit) {
    i32 twiddle = twiddles[node >> (bit + 1)] >> 1;
    return mraise(node >> bit & 1 ? -twiddle : twiddle);
}

// Returns element `index << bit` of the basis at the position with this node.
__device__ __forceinline__ u32 basis_element(const i32* twiddles, u32 node, u32 bit, u32 index) {
    u32 product = 1;
#pragma unroll 1
    for (; index != 0; index >>= 1, bit++)
        if (index & 1) product = mmul(product, basis_factor(twiddles, node, bit));
    return product;
}

// Writes `stride` elements of the basis for each run: those of the tops, those of the first chunk's
// steps as signed values of at most p / 2, and then those at which the chunks start.
extern "C" __global__ void run_bases(const i32* twiddles, const u32* nodes, u32 h, u32 chunk_log, u32 stride, u32 n, u32* bases) {
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 top = i % stride, step = top - (1u << TOP_LOG), chunk = step - (1u << chunk_log);
        bool is_top = top < 1u << TOP_LOG, is_step = step < 1u << chunk_log;
        u32 bit = is_top ? h - TOP_LOG : is_step ? RUN_LOG : RUN_LOG + chunk_log;
        u32 element = basis_element(twiddles, nodes[i / stride], bit, is_top ? top : is_step ? step : chunk);
        bases[i] = is_step && element > P31 / 2 ? element - P31 : element;
    }
}

// Rows of base-field elements, read as four unsigned bytes each.
struct ValueRows {
    static constexpr u32 BYTES = 4;
    static constexpr bool IS_SIGNED = false;
    const u32* values;
    __device__ __forceinline__ u32 weight(u32 byte) const { return 1u << 8 * byte; }
    // Reads the bytes of four tops, which are `stride` entries apart, for each of four columns.
    __device__ __forceinline__ void read(Piece (&columns)[4], u64 first, u32 stride) const {
        const Piece* pieces = (const Piece*)(values + first);
#pragma unroll
        for (u32 top = 0; top < 4; top++, pieces += stride / 4) {
            Piece piece = *pieces;
#pragma unroll
            for (u32 j = 0; j < 4; j++) columns[j].w[top] = piece.w[j];
        }
    }
};

// Rows of weights with two signed digits, which are `plane` bytes apart, or with one if that is 0.
struct WeightRows {
    static constexpr u32 BYTES = 2;
    static constexpr bool IS_SIGNED = true;
    const signed char* digits;
    u64 plane;
    __device__ __forceinline__ u32 weight(u32 byte) const { return byte == 0 ? 1 : plane == 0 ? 0 : 256; }
    // Reads the bytes of eight tops.
    __device__ __forceinline__ void read(Piece (&columns)[4], u64 first, u32 stride) const {
        auto at = [&](u32 top, u32 digit) { return *(const u32*)(digits + first + digit * plane + top * stride); };
#pragma unroll
        for (u32 i = 0; i < 4; i++) {
            const BytePlanes words = byte_planes(at(2 * i, 0), at(2 * i, 1), at(2 * i + 1, 0), at(2 * i + 1, 1));
#pragma unroll
            for (u32 j = 0; j < 4; j++) columns[j].w[i] = words.planes[j];
        }
    }
};

// The left operand of the sum over the tops: the coefficient of every byte of a column, for a warp's
// eight slots. Row g has byte 0 or 1 of slot g's coefficients, and row g + 8 has byte 2 or 3.
template <typename Rows>
struct TopCoefficients {
    // By the 32 bytes of a column that one product takes, and by the parity of the coefficient's byte.
    u32 a[Rows::BYTES][2][4];

    // Lane 4 g + t passes the elements of slot g's tops. It takes pieces t and t + 4 of a column.
    __device__ __forceinline__ TopCoefficients(Rows rows, const u32* tops) {
#pragma unroll
        for (u32 word = 0; word < 2 * Rows::BYTES; word++) {
            const u32* own = tops + (16 * (threadIdx.x % 4 + word / 4 * 4) + word % 4 * 4) / Rows::BYTES;
            auto coefficient = [&](u32 j) { return mmul(own[j / Rows::BYTES], rows.weight(j % Rows::BYTES)); };
            const BytePlanes bytes = byte_planes(coefficient(0), coefficient(1), coefficient(2), coefficient(3));
#pragma unroll
            for (u32 byte = 0; byte < 4; byte++) a[word / 2][byte % 2][word % 2 * 2 + byte / 2] = bytes.planes[byte];
        }
    }

    // Sums the tops of a step's 16 columns. out[2 e + n] of lane 4 g + t is a signed word congruent
    // to slot g's sum, for the column whose bits are n, t / 2, e and t mod 2, lowest first.
    __device__ __forceinline__ void multiply(i32 (&out)[4], const Piece* stage, u32 step) const {
        // The sums start at two values that cancel, and that keep the results within 32 bits.
        constexpr u32 START = Rows::IS_SIGNED ? 1u << 14 : 1u << 15;
        constexpr i32 LOW = (i32)(0 - (START << 16)), HIGH = START;
        u32 g = threadIdx.x % WARP / 4, t = threadIdx.x % 4;
        const Piece* own = stage + t * SYMBOL_LINE + g / 4 * 2 * WARP + g % 4 + 4 * step;
#pragma unroll
        for (u32 n = 0; n < 2; n++) {
            i32 d[2][4] = {{LOW, LOW, HIGH, HIGH}, {}};
#pragma unroll
            for (u32 part = 0; part < Rows::BYTES / 2; part++) {
                Piece b = own[4 * part * SYMBOL_LINE + n * WARP];
#pragma unroll
                for (u32 k = 0; k < 4; k++) tensor_add<false, Rows::IS_SIGNED>(d[k % 2], a[2 * part + k / 2][k % 2], b.w[k & 2], b.w[k | 1]);
            }
#pragma unroll
            for (u32 e = 0; e < 2; e++) {
                u32 low = (u32)d[0][e] + 256 * (u32)d[1][e], high = (u32)d[0][2 + e] + 256 * (u32)d[1][2 + e];
                out[2 * e + n] = low + (high << 16) - (u32)((i32)high >> 15) * P31;
            }
        }
    }
};

// Like mwide, for signed values. Without the assembly, the compiler multiplies 64 bits if a factor
// comes from before a branch.
__device__ __forceinline__ i64 wide_signed(i32 x, i32 y, i64 z) {
    i64 out;
    asm("mad.wide.s32 %0, %1, %2, %3;" : "=l"(out) : "r"(x), "r"(y), "l"(z));
    return out;
}

// Computes sums[row][run][chunk], which are 16 words in the order of `TopCoefficients::multiply`.
// `parts` consecutive blocks share a chunk, and have one thread for each entry of `nodes`. The first
// four warps of a block load the stages.
template <typename Rows>
__device__ __forceinline__ void sum_chunk(Rows rows, u32 h, u32 chunk_log, u32 parts, const u32* nodes, const u32* bases, u32 stride, Piece* sums) {
    SHARED(Piece, stage);
    u32 warp = threadIdx.x / WARP, lane = threadIdx.x % WARP, chunks_log = h - TOP_LOG - RUN_LOG - chunk_log;
    u32 run = blockIdx.x % parts * blockDim.x + threadIdx.x, slot = run & ~3u;
    u32 row = blockIdx.x / parts >> chunks_log, chunk = blockIdx.x / parts & ((1u << chunks_log) - 1);
    u32 runs_in_slot = __popc(__ballot_sync(ALL_LANES, nodes[run] != 0) & 15);
    TopCoefficients<Rows> coefficients(rows, bases + slot * stride);
    const Piece* own_steps = (const Piece*)(bases + run * stride + (1u << TOP_LOG));
    Piece* steps = stage + 2 * Rows::BYTES * SYMBOL_LINE + 2 * WARP * warp;
    u32 top_stride = 1u << (h - TOP_LOG), line_stride = 16 / Rows::BYTES * top_stride;
    u64 first = ((u64)row << h) + (chunk << (chunk_log + RUN_LOG)) + warp * line_stride + 4 * lane;
    i64 totals[4][4] = {};
#pragma unroll 1
    for (u32 left = 1u << (chunk_log - SYMBOL_STAGE_LOG); left > 0; left--, first += 4 * WARP, own_steps += 2) {
        Piece factors[2] = {own_steps[0], own_steps[1]};
        __syncthreads();
        steps[lane] = factors[0];
        steps[WARP + lane] = factors[1];
#pragma unroll
        for (u32 part = 0; part < Rows::BYTES / 2 && warp < 4; part++) {
            Piece columns[4];
            rows.read(columns, first + 4 * part * line_stride, top_stride);
#pragma unroll
            for (u32 j = 0; j < 4; j++) stage[(warp + 4 * part) * SYMBOL_LINE + j * WARP + lane] = columns[j];
        }
        __syncthreads();
#pragma unroll 1
        for (u32 half = 0; half < 2 && runs_in_slot > 0; half++) {
            i32 top_sums[4][4];
#pragma unroll
            for (u32 s = 0; s < 4; s++) coefficients.multiply(top_sums[s], stage, 4 * half + s);
#pragma unroll
            for (u32 q = 0; q < 4; q++) {
                if (q >= runs_in_slot) break;
                Piece basis = steps[half * WARP + (lane & ~3u) + q];
#pragma unroll
                for (u32 i = 0; i < 4; i++) {
                    // As mease does, this makes room for four products of a word with at most p / 2.
                    totals[q][i] = wide_signed(totals[q][i] >> 32, 2, (u32)totals[q][i]);
#pragma unroll
                    for (u32 s = 0; s < 4; s++) totals[q][i] = wide_signed(top_sums[s][i], basis.w[s], totals[q][i]);
                }
            }
        }
    }
#pragma unroll
    for (u32 q = 0; q < 4; q++) {
        if (q >= runs_in_slot) break;
        u64 at = (((u64)row * parts * blockDim.x + slot + q) << chunks_log) + chunk;
        sums[4 * at + lane % 4] = Piece{{msigned(totals[q][0]), msigned(totals[q][1]), msigned(totals[q][2]), msigned(totals[q][3])}};
    }
}

extern "C" __global__ void value_symbols(const u32* rows, u32 h, u32 chunk_log, u32 parts, const u32* nodes, const u32* bases, u32 stride, Piece* sums) {
    sum_chunk(ValueRows{rows}, h, chunk_log, parts, nodes, bases, stride, sums);
}

extern "C" __global__ void weight_symbols(const signed char* rows, u64 plane, u32 h, u32 chunk_log, u32 parts, const u32* nodes, const u32* bases, u32 stride, Piece* sums) {
    sum_chunk(WeightRows{rows, plane}, h, chunk_log, parts, nodes, bases, stride, sums);
}

// Scales and adds the chunks, and writes the symbols at the 16 positions of each run into leaves of
// `width` symbols. A block of one warp takes one row and one run. `order` has each run's index among
// the `node_count` nodes, and `scales` points to the elements of the chunks in the first run's basis.
extern "C" __global__ void join_symbols(const Piece* sums, u32 chunks, u32 rows, const i32* twiddles, const u32* nodes, u32 node_count, const u32* order, const u32* scales, u32 stride, u32 width, u32* leaves) {
    u32 row = blockIdx.x % rows, run = blockIdx.x / rows, at = order[run], g = threadIdx.x / 4, t = threadIdx.x % 4;
    const Piece* own = sums + 4 * ((u64)row * node_count + at) * chunks + t;
    Piece total = {};
#pragma unroll 4
    for (u32 chunk = g; chunk < chunks; chunk += WARP / 4) {
        Piece piece = own[4 * chunk];
        for (u32 i = 0; i < 4; i++) total.w[i] = madd(total.w[i], mmul(piece.w[i], scales[at * stride + chunk]));
    }
    for (u32 distance = 4; distance < WARP; distance *= 2)
        for (u32& sum : total.w) sum = madd(sum, __shfl_xor_sync(ALL_LANES, sum, distance));
#pragma unroll
    for (u32 half = 0; half < 2; half++) {
        u32 position = 8 * half + g, factors[RUN_LOG];
        for (u32 bit = 0; bit < RUN_LOG; bit++) factors[bit] = basis_factor(twiddles, nodes[at] + position, bit);
        auto line = [&](u32 even, u32 odd, u32 bit) { return madd(even, mmul(odd, factors[bit])); };
        // Only the lanes with t = 0 get the whole sum.
        u32 symbol = line(line(total.w[0], total.w[1], 0), line(total.w[2], total.w[3], 0), 2);
        symbol = line(symbol, __shfl_xor_sync(ALL_LANES, symbol, 1), 3);
        symbol = line(symbol, __shfl_xor_sync(ALL_LANES, symbol, 2), 1);
        if (t == 0) leaves[(u64)((run << RUN_LOG) + position) * width + row] = symbol;
    }
}

// Computes the share that the rows' tails have in their symbols, leaf by leaf. A tail has `tail`
// random coefficients, which follow the row's 2^h entries. `nodes` has one entry for each position.
extern "C" __global__ void tail_symbols(const u32* tails, u32 tail, const i32* twiddles, const u32* nodes, u32 h, u64 row_count, u32 positions, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < row_count * positions; i += step) {
        u64 row = i / positions, position = i % positions;
        u32 node = nodes[position], symbol = 0, basis[32] = {1};
        // Each further element follows from the one whose index lacks its lowest set bit.
#pragma unroll
        for (u32 k = 1; k < 32; k++) basis[k] = mmul(basis[k & (k - 1)], basis_factor(twiddles, node, __ffs(k) - 1));
#pragma unroll 1
        for (u32 first = 0; first < tail; first += 32) {
            u64 sum = 0;
#pragma unroll
            for (u32 k = 0; k < 32; k++) sum = mwide(first + k < tail ? tails[row * tail + first + k] : 0, basis[k], k % 4 ? sum : mease(sum));
            symbol = madd(symbol, mmul(mfold(sum), basis_element(twiddles, node, 5, first / 32)));
        }
        out[position * row_count + row] = mmul(symbol, basis_factor(twiddles, node, h));
    }
}

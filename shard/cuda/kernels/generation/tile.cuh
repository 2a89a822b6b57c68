// The tiled product for a left operand that is read once, straight into registers: weights that
// meet few columns, or the keys and values of a paged cache. `matmul.cuh` is faster for large
// matrices, but keeps fewer bytes in flight, and its warps divide the columns.
//
// A block has BLOCK_THREADS threads. Each warp takes 16 of its TILE_LINES left lines, and all
// columns, which pass through shared memory. In a step of STEP_INPUTS inputs, lane 4 g + t holds
// inputs 16 t to 16 t + 15 of lines g and g + 8, and of column g. That is not the instruction's order
// of inputs, but it is the same for both operands, and it lets every load be 16 bytes wide.

// Both bytes of 16 consecutive values.
struct Digits { Bytes16 low, high; };

__device__ __forceinline__ Digits load_digits(const unsigned char* low, u64 distance_to_high) {
    return Digits{*(const Bytes16*)low, *(const Bytes16*)(low + distance_to_high)};
}

template <bool LEFT_IS_SIGNED, bool RIGHT_IS_SIGNED>
__device__ __forceinline__ void add_bytes(i32 (&sums)[4], const Bytes16& top, const Bytes16& bottom, const Bytes16& column) {
    const u32 first[4] = {top.x, bottom.x, top.y, bottom.y}, second[4] = {top.z, bottom.z, top.w, bottom.w};
    tensor_add<LEFT_IS_SIGNED, RIGHT_IS_SIGNED>(sums, first, column.x, column.y);
    tensor_add<LEFT_IS_SIGNED, RIGHT_IS_SIGNED>(sums, second, column.z, column.w);
}

// Adds one step to a fragment of 16 lines and 8 columns (see `tensor.cuh`). The left high bytes are
// signed, and the right low bytes are not. Horner's rule joins the four products of bytes, so a sum
// needs only one register.
template <bool LEFT_LOW_IS_SIGNED, bool RIGHT_HIGH_IS_SIGNED>
__device__ __forceinline__ void add_step(i32 (&sums)[4], const Digits& top, const Digits& bottom, const Digits& column) {
    i32 upper[4] = {};
    add_bytes<true, RIGHT_HIGH_IS_SIGNED>(upper, top.high, bottom.high, column.high);
    add_bytes<LEFT_LOW_IS_SIGNED, false>(sums, top.low, bottom.low, column.low);
#pragma unroll
    for (u32 e = 0; e < 4; e++) upper[e] = (i32)((u32)upper[e] << 8);
    add_bytes<true, false>(upper, top.high, bottom.high, column.low);
    add_bytes<LEFT_LOW_IS_SIGNED, RIGHT_HIGH_IS_SIGNED>(upper, top.low, bottom.low, column.high);
#pragma unroll
    for (u32 e = 0; e < 4; e++) sums[e] = (i32)((u32)sums[e] + ((u32)upper[e] << 8));
}

// A lane's part of a warp's sums: FRAGMENTS times 16 lines of GROUPS times 8 columns.
template <u32 FRAGMENTS, u32 GROUPS>
struct WarpSums {
    // The warp's corner in the block's tile.
    u32 first_line, first_column;
    i32 at[GROUPS][FRAGMENTS][4];

    // Calls visit(line, column, sum) for the lane's sums among a tile's first lines and columns.
    template <typename VISIT>
    __device__ __forceinline__ void for_each(u32 lines, u32 columns, VISIT visit) const {
        if (first_line >= lines) return;
#pragma unroll
        for (u32 c = 0; c < 2 * GROUPS; c++) {
            u32 column = first_column + c / 2 * 8 + threadIdx.x % 4 * 2 + c % 2;
            if (column >= columns) return;
#pragma unroll
            for (u32 r = 0; r < 2 * FRAGMENTS; r++) {
                u32 line = first_line + 8 * r + threadIdx.x % WARP / 4;
                if (line < lines) visit(line, column, (u32)at[c / 2][r / 2][r % 2 * 2 + c % 2]);
            }
        }
    }
};

// A product with up to COLUMNS columns, in rounds of DEPTH steps. Columns are skipped in bundles of
// BUNDLE, within which the instructions overlap. If it LOADS_AHEAD, a round's operands are loaded while
// the one before is multiplied. That takes so many registers that a multiprocessor holds one block.
template <u32 COLUMNS, u32 DEPTH, u32 BUNDLE, bool LOADS_AHEAD>
struct Tile {
    static constexpr u32 WIDTH = COLUMNS, ROUND_STEPS = DEPTH;
    // A stage has a plane of low and one of high bytes, with four vectors for each step and column.
    static constexpr u32 PLANE = 4 * DEPTH * COLUMNS, STAGED = PLANE / BLOCK_THREADS;
    typedef WarpSums<1, COLUMNS / 8> Sums;

    // Returns the sums, after calling finish(round, sums) at the end of each round. For the calling
    // lane's inputs in step d of a round, `source` gives
    // - left(round, d, line), and right(round, d, source.column(c)) for a column c < `columns`;
    // - exists(round, d). If that is false, both must still read initialised memory.
    template <typename SOURCE, typename FINISH>
    static __device__ __forceinline__ Sums multiply(const SOURCE& source, u32 lines, u32 columns, u32 rounds, FINISH finish) {
        Sums sums = {threadIdx.x / WARP * 16, 0, {}};
        auto staged_line = [](u32 i) { return (threadIdx.x + i * BLOCK_THREADS) / 4; };
        const unsigned char* own_columns[STAGED];
#pragma unroll
        for (u32 i = 0; i < STAGED; i++) own_columns[i] = source.column(smaller(staged_line(i) % COLUMNS, columns - 1));
        Digits next_left[2 * DEPTH], next_right[STAGED];
        auto load = [&](u32 round) {
#pragma unroll
            for (u32 i = 0; i < STAGED; i++) next_right[i] = source.right(round, staged_line(i) / COLUMNS, own_columns[i]);
#pragma unroll
            for (u32 i = 0; i < 2 * DEPTH; i++) next_left[i] = source.left(round, i / 2, sums.first_line + i % 2 * 8 + threadIdx.x % WARP / 4);
        };
        if (LOADS_AHEAD) load(0);
        // An earlier product of the block may still be reading the first stage.
        __syncthreads();
#pragma unroll 1
        for (u32 round = 0; round < rounds; round++) {
            if (!LOADS_AHEAD) load(round);
            Bytes16* stage = shared_array<Bytes16>() + round % 2 * 2 * PLANE;
#pragma unroll
            for (u32 i = 0; i < STAGED; i++) {
                Digits right = source.exists(round, staged_line(i) / COLUMNS) ? next_right[i] : Digits{};
                stage[threadIdx.x + i * BLOCK_THREADS] = right.low;
                stage[threadIdx.x + i * BLOCK_THREADS + PLANE] = right.high;
            }
            Digits left[2 * DEPTH];
#pragma unroll
            for (u32 i = 0; i < 2 * DEPTH; i++) left[i] = next_left[i];
            if (LOADS_AHEAD && round + 1 < rounds) load(round + 1);
            // One barrier is enough: a thread that passes it knows that all have left the other stage.
            __syncthreads();
#pragma unroll
            for (u32 first = 0; first < COLUMNS; first += BUNDLE) {
                if (first >= columns || sums.first_line >= lines) break;
#pragma unroll
                for (u32 i = 0; i < DEPTH * BUNDLE / 8; i++) {
                    u32 d = i / (BUNDLE / 8), column = first + i % (BUNDLE / 8) * 8;
                    const Bytes16* right = stage + 4 * (d * COLUMNS + column) + threadIdx.x % WARP;
                    add_step<SOURCE::LEFT_LOW_IS_SIGNED, SOURCE::RIGHT_HIGH_IS_SIGNED>(sums.at[column / 8][0], left[2 * d], left[2 * d + 1], Digits{right[0], right[PLANE]});
                }
            }
            finish(round, sums);
        }
        return sums;
    }

    template <typename SOURCE>
    static __device__ __forceinline__ Sums multiply(const SOURCE& source, u32 lines, u32 columns, u32 steps) {
        return multiply(source, lines, columns, divide_up(steps, DEPTH), [](u32, Sums&) {});
    }
};

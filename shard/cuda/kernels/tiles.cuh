// The product of an int8 weight matrix with rows of bytes: sums[m][n] += sum_k left[m][k]
// right[n][k], with wrapping 32-bit sums. It runs on tensor cores if available, otherwise with
// dp4a.
//
// A thread block of eight warps computes 128 x 128 sums, and each warp 64 x 32 of them. The block
// passes both operands through shared memory, 64 values of k at a time. There are two such stages,
// so that the next one is loaded while this one is multiplied.
//
// The order of k within a stage does not matter if both operands agree on it. Lane 4 g + t
// therefore takes the 16 consecutive bytes at k = 16 t as its share of two `tensor_add`s. Shared
// memory holds these pieces in lane order, so every access moves 16 bytes without bank conflicts.
#define PRODUCT_SIDE 128u
#define PRODUCT_DEPTH 64u
// The number of pieces that one operand has in a stage.
#define PRODUCT_PIECES (PRODUCT_SIDE * PRODUCT_DEPTH / 16)

// N consecutive words, aligned so that they move in as few accesses as possible.
template <u32 N>
struct alignas(N < 4 ? 4 * N : 16) WordRun { u32 w[N]; };

// Sixteen bytes that move together.
typedef WordRun<4> Piece;

// The left operand: `rows` rows of `depth` weights, stored in tiles of 2^a inputs by 2^b rows with
// the input index fastest. Tiles are ordered by row, then by input. The data must be aligned to 16
// bytes, and `a` must be at least 4.
struct TiledWeights {
    const signed char* data;
    u64 rows;
    u32 depth, a, b;
    // The number of stored inputs, of which the product reads the first `depth`.
    u32 stored_depth;
};

// The right operand. Piece `i * rows + n` holds the bytes of row n from k = 16 i.
struct ByteRows {
    const Piece* data;
    u32 rows;
};

// A lane's sums. For lane 4 g + t, at[i][j][e] belongs to left row 16 i + g + 8 (e / 2) and right
// row 8 j + 2 t + e mod 2, counted from the warp's corner.
struct LaneSums { i32 at[4][4][4]; };

// The first left row and the first right row of a part of the product.
struct Corner {
    u64 left;
    u32 right;
};

// Consecutive thread blocks share their weights, so all but the first find them in the L2 cache.
__device__ __forceinline__ Corner block_corner(u32 right_rows) {
    u32 across = (right_rows + PRODUCT_SIDE - 1) / PRODUCT_SIDE;
    return Corner{(u64)(blockIdx.x / across) * PRODUCT_SIDE, blockIdx.x % across * PRODUCT_SIDE};
}

__device__ __forceinline__ Corner warp_corner(u32 right_rows) {
    Corner block = block_corner(right_rows);
    u32 warp = threadIdx.x / WARP;
    return Corner{block.left + 64 * (warp / 4), block.right + 32 * (warp % 4)};
}

// Returns the offset of the weight for row n and input k.
__device__ __forceinline__ u64 weight_at(u64 n, u64 k, u64 inputs, u32 a, u32 b) {
    u64 tile = (n >> b) * (inputs >> a) + (k >> a);
    return (tile << (a + b)) | ((n & ((1ull << b) - 1)) << a) | (k & ((1ull << a) - 1));
}

#if TENSOR_CORES

// Multiplies a warp's share of one stage. Bit j of SIGNED says whether the bytes of right rows 8 j
// to 8 j + 7 are signed.
template <u32 SIGNED>
__device__ __forceinline__ void multiply_stage(LaneSums& sums, const Piece* left, const Piece* right) {
    u32 lane = threadIdx.x % WARP;
    // Unrolled, this loop would need more than 128 registers, and only one block would fit on a
    // multiprocessor.
#pragma unroll 1
    for (u32 half = 0; half < 2; half++) {
        Piece pairs[2] = {right[half * WARP + lane], right[(2 + half) * WARP + lane]};
#pragma unroll
        for (u32 i = 0; i < 4; i++) {
            Piece a = left[(2 * i + half) * WARP + lane];
#pragma unroll
            for (u32 j = 0; j < 4; j++) {
                u32 b0 = pairs[j / 2].w[j % 2 * 2], b1 = pairs[j / 2].w[j % 2 * 2 + 1];
                if (SIGNED >> j & 1) tensor_add(sums.at[i][j], a.w, b0, b1);
                else tensor_add<true, false>(sums.at[i][j], a.w, b0, b1);
            }
        }
    }
}

#else

// Adds the products of four signed bytes with four bytes that may be unsigned. Read as a signed
// byte, the top bit of an unsigned byte is -128 instead of 128.
__device__ __forceinline__ i32 add_products(i32 sum, u32 a, u32 b, bool is_signed) {
    if (is_signed) return __dp4a((i32)a, (i32)b, sum);
    return (i32)((u32)__dp4a((i32)a, (i32)(b & 0x7f7f7f7fu), sum) - (u32)__dp4a((i32)a, (i32)(b & 0x80808080u), 0));
}

// Computes the same sums with dp4a. Each lane reads the pieces of its rows from all four values
// of t.
template <u32 SIGNED>
__device__ __forceinline__ void multiply_stage(LaneSums& sums, const Piece* left, const Piece* right) {
    u32 g = threadIdx.x % WARP / 4, t = threadIdx.x % 4;
#pragma unroll 1
    for (u32 part = 0; part < 8; part++) {
        u32 piece = part / 2, half = part % 2;
#pragma unroll
        for (u32 i = 0; i < 4; i++) {
            Piece a = left[(2 * i + half) * WARP + 4 * g + piece];
#pragma unroll
            for (u32 j = 0; j < 4; j++)
#pragma unroll
                for (u32 e = 0; e < 4; e++) {
                    const u32* b = right[(j / 2 * 2 + half) * WARP + 4 * (2 * t + e % 2) + piece].w + j % 2 * 2;
                    i32 sum = add_products(sums.at[i][j][e], a.w[e / 2], b[0], SIGNED >> j & 1);
                    sums.at[i][j][e] = add_products(sum, a.w[2 + e / 2], b[1], SIGNED >> j & 1);
                }
        }
    }
}

#endif

// Adds the block's part of the product to `sums`. Every thread of the block must make the call.
// `shared` must hold four times PRODUCT_PIECES pieces. Sums beyond the last row of either operand
// are meaningless.
template <u32 SIGNED>
__device__ __forceinline__ void add_product(LaneSums& sums, TiledWeights left, ByteRows right, Piece* shared) {
    u32 warp = threadIdx.x / WARP, lane = threadIdx.x % WARP;
    Corner block = block_corner(right.rows), own = warp_corner(right.rows);
    bool has_sums = own.left < left.rows && own.right < right.rows;
    // Lane 4 g + t loads rows g and g + 8 of the warp's 16 rows of each operand. Rows beyond the
    // end repeat the last one.
    const signed char* left_rows[2];
    u32 right_rows[2];
#pragma unroll
    for (u32 r = 0; r < 2; r++) {
        u32 row = 16 * warp + 8 * r + lane / 4;
        left_rows[r] = left.data + weight_at(block.left + row < left.rows ? block.left + row : left.rows - 1, 0, left.stored_depth, left.a, left.b);
        right_rows[r] = block.right + row < right.rows ? block.right + row : right.rows - 1;
    }
    Piece a[2], b[2];
    auto load = [&](u32 first) {
        u32 k = first + 16 * (lane % 4);
        u64 offset = (u64)(k >> left.a) * (1u << (left.a + left.b)) + (k & ((1u << left.a) - 1));
#pragma unroll
        for (u32 r = 0; r < 2; r++) {
            a[r] = b[r] = Piece{{0, 0, 0, 0}};
            if (k < left.depth) {
                a[r] = *(const Piece*)(left_rows[r] + offset);
                b[r] = right.data[(u64)(k / 16) * right.rows + right_rows[r]];
            }
        }
    };
    load(0);
#pragma unroll 1
    for (u32 first = 0; first < left.depth; first += PRODUCT_DEPTH) {
        Piece* stage = shared + first / PRODUCT_DEPTH % 2 * 2 * PRODUCT_PIECES;
#pragma unroll
        for (u32 r = 0; r < 2; r++) {
            // A stored piece holds one half of both rows, in the order in which `tensor_add` takes
            // the words.
            stage[(2 * warp + r) * WARP + lane] = Piece{{a[0].w[2 * r], a[1].w[2 * r], a[0].w[2 * r + 1], a[1].w[2 * r + 1]}};
            stage[PRODUCT_PIECES + (2 * warp + r) * WARP + lane] = Piece{{b[0].w[2 * r], b[0].w[2 * r + 1], b[1].w[2 * r], b[1].w[2 * r + 1]}};
        }
        // One barrier is enough: a thread that passes it knows that all have finished with the
        // other stage.
        __syncthreads();
        load(first + PRODUCT_DEPTH);
        if (has_sums) multiply_stage<SIGNED>(sums, stage + warp / 4 * 8 * WARP, stage + PRODUCT_PIECES + warp % 4 * 4 * WARP);
    }
    __syncthreads();
}

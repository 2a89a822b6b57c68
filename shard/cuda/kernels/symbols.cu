// Computes the codeword symbols of rows at a few positions, without encoding whole rows.
//
// A symbol is the inner product of a row with the code's basis at the position. Element i of that
// basis is the product of one factor for each set bit of i, and `factors` holds h + 1 of them for
// each position. The basis thus repeats in every chunk of 2^chunk_log entries, up to a scale. One
// matrix product multiplies all chunks of all int8 rows with the first chunk's basis at all
// positions, and a second kernel scales and adds the chunks of each row.

// Returns the product of factors[bit] over the set bits of `index`.
__device__ __forceinline__ u32 basis_element(const u32* factors, u32 index) {
    u32 product = 1;
    for (; index != 0; index >>= 1, factors++)
        if (index & 1) product = mmul(product, *factors);
    return product;
}

// Computes `scale` times the first 16 elements of the basis with these factors.
__device__ __forceinline__ void expand_basis(u32 (&basis)[16], u32 scale, const u32* factors) {
    basis[0] = scale;
    // Each further element follows from the one whose index lacks its lowest set bit.
#pragma unroll
    for (u32 k = 1; k < 16; k++) basis[k] = mmul(basis[k & (k - 1)], factors[k & 1 ? 0 : k & 2 ? 1 : k & 4 ? 2 : 3]);
}

// Writes the bytes of the first chunk's basis in the layout of `ByteRows`. Every eight positions
// give 32 rows, lowest bytes first. `positions` must be a multiple of eight, and each of the `n`
// iterations handles 16 elements at one position.
extern "C" __global__ void basis_bytes(const u32* factors, u32 h, u32 positions, u32 n, Piece* bytes) {
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        const u32* own = factors + i % positions * (h + 1);
        u32 basis[16];
        expand_basis(basis, basis_element(own + 4, i / positions), own);
#pragma unroll
        for (u32 byte = 0; byte < 4; byte++) {
            Piece piece = {{0, 0, 0, 0}};
#pragma unroll
            for (u32 k = 0; k < 16; k++) piece.w[k / 4] |= (basis[k] >> (8 * byte) & 255) << (8 * (k % 4));
            bytes[i / 8 * 32 + 8 * byte + i % 8] = piece;
        }
    }
}

// Computes sums[chunk][position], the inner product of a chunk with the output of basis_bytes. A
// product of two bytes is below 2^15 in magnitude, so the sums of chunks of up to 2^16 entries do
// not wrap.
extern "C" __global__ void chunk_symbols(const signed char* rows, u32 chunk_log, u64 chunks, const Piece* bytes, u32 positions, u32* sums) {
    SHARED(Piece, shared);
    LaneSums own = {};
    add_product<0>(own, TiledWeights{rows, chunks, 1u << chunk_log, chunk_log, 0, 1u << chunk_log}, ByteRows{bytes, 4 * positions}, shared);
    Corner corner = warp_corner(4 * positions);
    u32 g = threadIdx.x % WARP / 4, position = corner.right / 4 + 2 * (threadIdx.x % 4);
    if (position >= positions) return;
#pragma unroll
    for (u32 r = 0; r < 8; r++) {
        u64 chunk = corner.left + 8 * r + g;
        if (chunk >= chunks) break;
#pragma unroll
        for (u32 c = 0; c < 2; c++) {
            // The sum starts at a multiple of p that keeps it positive.
            i64 sum = (i64)P31 << 25;
#pragma unroll
            for (u32 byte = 0; byte < 4; byte++) sum += (i64)own.at[r / 2][byte][2 * (r % 2) + c] * (1 << (8 * byte));
            sums[chunk * positions + position + c] = mfold((u64)sum);
        }
    }
}

// Scales and adds the chunks of each row, and writes the symbols leaf by leaf. `sums` has `stride`
// values for each chunk. If it is null, the chunks are the single entries of `rows`.
extern "C" __global__ void join_symbols(const signed char* rows, const u32* sums, u32 stride, const u32* factors, u32 h, u32 chunk_log, u64 row_count, u32 positions, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < row_count * positions; i += step) {
        u64 row = i / positions, position = i % positions, first = row << (h - chunk_log);
        const u32* scales = factors + position * (h + 1) + chunk_log;
        u32 symbol = 0;
        for (u32 chunk = 0; chunk < 1u << (h - chunk_log); chunk++) {
            u32 sum = sums ? sums[(first + chunk) * stride + position] : mbyte(rows[first + chunk]);
            symbol = madd(symbol, mmul(sum, basis_element(scales, chunk)));
        }
        out[position * row_count + row] = symbol;
    }
}

// Sixteen neighbouring positions share all factors but the first four. A row is therefore split into
// 16 subrows by the lowest four bits of the index, and each subrow is evaluated once for all 16.
// Each of the `n` iterations moves 64 entries, so h must be at least 6.
extern "C" __global__ void split_subrows(const Piece* rows, u32 h, u64 n, u32* subrows) {
    u64 step = (u64)gridDim.x * blockDim.x, words = 1ull << (h - 6);
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        Piece a = rows[4 * i], b = rows[4 * i + 1], c = rows[4 * i + 2], d = rows[4 * i + 3];
        u32* out = subrows + 16 * (i & ~(words - 1)) + (i & (words - 1));
#pragma unroll
        for (u32 k = 0; k < 16; k++) {
            u32 pair = k % 4 < 2 ? 0x5140 : 0x7362;
            out[k * words] = __byte_perm(__byte_perm(a.w[k / 4], b.w[k / 4], pair), __byte_perm(c.w[k / 4], d.w[k / 4], pair), k % 2 ? 0x7632 : 0x5410);
        }
    }
}

// Evaluates the 16 subrows of base-field rows, with one thread block of one warp for each run and
// row. `words` are the rows after the FFT's layers from `block_log` up, so a run depends only on
// its block of 2^block_log words, at least 2^11. `factors` has each run's from bit 4 to block_log.
//
// Bits 0 to 3 of a word's index select its subrow. A lane reads four subrows at one value of bits 4
// to 6, a step covers bits 7 to 10, and the higher bits count the steps.
extern "C" __global__ void block_symbols(const u32* words, u32 log_n, u32 block_log, u32 row_count, const u64* starts, const u32* factors, Piece* symbols) {
    u32 run = blockIdx.x / row_count, lane = threadIdx.x;
    u64 row = blockIdx.x % row_count;
    const Piece* pieces = (const Piece*)(words + (row << log_n) + (starts[run] >> block_log << block_log)) + lane;
    const u32* own = factors + run * (block_log - 4);
    u32 basis[16];
    expand_basis(basis, basis_element(own, lane / 4), own + 3);
    Piece total = {{0, 0, 0, 0}};
#pragma unroll 1
    for (u32 step = 0; step < 1u << (block_log - 11); step++, pieces += 16 * WARP) {
        u64 sums[4] = {0, 0, 0, 0};
#pragma unroll
        for (u32 k = 0; k < 16; k++) {
            Piece piece = pieces[k * WARP];
            for (u32 j = 0; j < 4; j++) sums[j] = mwide(piece.w[j], basis[k], k % 4 ? sums[j] : mease(sums[j]));
        }
        u32 scale = basis_element(own + 7, step);
        for (u32 j = 0; j < 4; j++) total.w[j] = madd(total.w[j], mmul(mfold(sums[j]), scale));
    }
    // Add up the eight lanes that have the same subrows.
    for (u32 distance = 4; distance < WARP; distance *= 2)
        for (u32& sum : total.w) sum = madd(sum, __shfl_xor_sync(ALL_LANES, sum, distance));
    if (lane < 4) symbols[4 * blockIdx.x + lane] = total;
}

// Combines the symbols of the subrows of `row_count` rows into the rows' symbols at all 16 positions
// of each run. `factors` has the first four of every position. The rows are base-256 digit number
// `digit` of the weights, and are added to the lower digits in leaves of `leaf_width` symbols.
extern "C" __global__ void join_subrows(const u32* symbols, const u32* factors, u32 row_count, u32 digit, u32 leaf_width, u32 n, u32* leaves) {
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 position = i / row_count, row = i % row_count;
        WordRun<16> v = ((const WordRun<16>*)symbols)[position / 16 * row_count + row];
#pragma unroll
        for (u32 bit = 0; bit < 4; bit++) {
            u32 factor = factors[4 * position + bit];
#pragma unroll
            for (u32 k = 0; k < 8; k++)
                if (k < 8 >> bit) v.w[k] = madd(v.w[2 * k], mmul(v.w[2 * k + 1], factor));
        }
        u32* out = leaves + (u64)position * leaf_width + row;
        if (digit == 0) *out = v.w[0];
        else *out = madd(*out, mmul(v.w[0], 1u << (8 * digit % 31)));
    }
}

// Computes what the rows' tails add to their symbols, leaf by leaf. A tail has `tail` random
// coefficients, which follow the row's 2^h entries.
extern "C" __global__ void tail_symbols(const u32* tails, u32 tail, const u32* factors, u32 h, u64 row_count, u32 positions, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < row_count * positions; i += step) {
        u64 row = i / positions, position = i % positions;
        const u32* own = factors + position * (h + 1);
        u32 symbol = 0;
        for (u32 k = 0; k < tail; k++) symbol = madd(symbol, mmul(tails[row * tail + k], basis_element(own, k)));
        out[position * row_count + row] = mmul(symbol, own[h]);
    }
}

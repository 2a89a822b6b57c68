// Computes the Gram matrix of a layer of a tree of fractions on tensor cores (see `backend/gram.rs`).
// The other sumchecks use GramSums too.
//
// A warp sums one chunk of adjacent groups. Lane 4 g + t reads node g of the groups t, t + 4, and so
// on. The tensor cores multiply single bytes, and their sums are reduced once for each chunk.

// These constants must match `gram.rs`.
#define GROUP_NODES 8u
#define GRAM_ENTRIES 64u
#define GRAM_THREADS 128u
// A group adds at most 32 products of bytes to a sum, so 32 bits have room for this many groups.
#define MAX_CHUNK_GROUPS 512u
// The groups in one product of the tensor cores: four for each t.
#define STEP_GROUPS 16u

// Hides from the compiler that a factor is the same in each turn of a loop. It would widen the factor to
// 64 bits before the loop, and then multiply all 64.
__device__ __forceinline__ u32 kept_narrow(u32 x) {
    asm volatile("" : "+r"(x));
    return x;
}
__device__ __forceinline__ QM31 kept_narrow(QM31 x) { return {kept_narrow(x.a), kept_narrow(x.b), kept_narrow(x.c), kept_narrow(x.d)}; }

// Returns eq of z and the lowest bit of `index`.
__device__ __forceinline__ QM31 eq_bit(QM31 z, u32 index) { return index & 1 ? z : qsub(qone(), z); }

// A point of at most 32 coordinates, of which each lane of a warp holds one. The others are zero.
struct WarpPoint {
    QM31 own;

    __device__ __forceinline__ WarpPoint(const QM31* point, u32 vars) : own(threadIdx.x % WARP < vars ? point[threadIdx.x % WARP] : qzero()) {}

    __device__ __forceinline__ QM31 operator[](u32 k) const { return from_lane(own, k); }

    // Returns eq of the coordinates [from, to) and of the lowest bits of `index`.
    __device__ __forceinline__ QM31 eq(u32 from, u32 to, u32 index) const {
        QM31 product = from < to ? eq_bit((*this)[from], index) : qone();
#pragma unroll 1
        for (u32 k = from + 1; k < to; k++) product = qmul(eq_bit((*this)[k], index >> (k - from)), product);
        return product;
    }

    // Like eq, for an index that all lanes share. They multiply the factors in a tree.
    __device__ __forceinline__ QM31 shared_eq(u32 from, u32 to, u32 index) const {
        u32 lane = threadIdx.x % WARP;
        const QM31 factor = eq_bit((*this)[from + lane], index >> lane);
        QM31 product = from + lane < to ? factor : qone();
#pragma unroll 1
        for (u32 step = 1; from + step < to; step *= 2) product = qmul(from_lane(product, lane ^ step), product);
        return from_lane(product, 0);
    }
};

// The planes of a member of four structs.
#define PLANES_OF(items, member) byte_planes(items[0].member, items[1].member, items[2].member, items[3].member)

// p - x is x with its 31 bits flipped.
__device__ __forceinline__ BytePlanes negated(const BytePlanes& x) { return {{~x.planes[0], ~x.planes[1], ~x.planes[2], x.planes[3] ^ 0x7f7f7f7fu}}; }

// For a lane's four nodes, the coordinates of a factor from the even child, and a factor in the base
// field from the odd child. The words need not be canonical.
struct GramTerm { BytePlanes left[4], right; };

struct GramSums {
    // By half of the coordinates, and by power of 256. Rows g have a half's first coordinate, and
    // rows g + 8 its second.
    i32 sums[2][7][4];

    __device__ __forceinline__ void add(const GramTerm& first, const GramTerm& second) {
#pragma unroll
        for (u32 k = 0; k < 8; k++) {
            const u32 half = k % 2, byte = k / 2;
            const u32 left[4] = {first.left[2 * half].planes[byte], first.left[2 * half + 1].planes[byte], second.left[2 * half].planes[byte], second.left[2 * half + 1].planes[byte]};
#pragma unroll
            for (u32 other = 0; other < 4; other++) tensor_add<false, false>(sums[half][byte + other], left, first.right.planes[other], second.right.planes[other]);
        }
    }

    // Adds products of extension elements, with one term for each coordinate of the right factor.
    __device__ __forceinline__ void add(const QM31 (&left)[4], const QM31 (&right)[4]) {
        const QFactor x[4] = {qfactor(left[0]), qfactor(left[1]), qfactor(left[2]), qfactor(left[3])};
        const BytePlanes a = PLANES_OF(x, a), b = PLANES_OF(x, b), c = PLANES_OF(x, c), d = PLANES_OF(x, d), s = PLANES_OF(x, s), t = PLANES_OF(x, t);
        add({{a, b, c, d}, PLANES_OF(right, a)}, {{negated(b), a, negated(d), c}, PLANES_OF(right, b)});
        add({{s, t, a, b}, PLANES_OF(right, c)}, {{negated(t), s, negated(b), a}, PLANES_OF(right, d)});
    }

    __device__ __forceinline__ void add(const QM31 (&left)[4], const u32 (&right)[4]) { add(term(left, right), GramTerm{}); }

    static __device__ __forceinline__ GramTerm term(const QM31 (&left)[4], const u32 (&right)[4]) {
        return {{PLANES_OF(left, a), PLANES_OF(left, b), PLANES_OF(left, c), PLANES_OF(left, d)}, byte_planes(right[0], right[1], right[2], right[3])};
    }

    // Returns the entry in row g and column 2 t + `odd`, plus `shift`.
    __device__ __forceinline__ QM31 entry(u32 odd, QM31 shift) const {
        QSum sum = qsum(shift);
#pragma unroll
        for (u32 k = 0; k < 7; k++) {
            const QM31 part = {(u32)sums[0][k][odd], (u32)sums[0][k][2 + odd], (u32)sums[1][k][odd], (u32)sums[1][k][2 + odd]};
            sum = qwide(part, 1u << 8 * k % 31, sum);
        }
        return qfold(sum);
    }
};

// The chunks of a launch, and the matrix to which they add. Group j of the launch is group
// offset + tiles(first + j) of the whole layer.
struct GramPass {
    // The coordinates of the variables that number the layer's groups.
    const QM31* point;
    u32 vars, chunk_log, chunks;
    TileMap tiles;
    u32 first, offset;
    const QM31* mu;
    Total* totals;

    __device__ __forceinline__ u32 chunk() const { return (blockIdx.x * GRAM_THREADS + threadIdx.x) / WARP; }
    __device__ __forceinline__ bool has_chunk() const { return chunk() < chunks; }
    // Returns the number of groups that the warp sums. It takes one step even without a chunk, because a
    // loop that may be skipped needs 40 more registers.
    __device__ __forceinline__ u32 end() const { return has_chunk() ? 1u << chunk_log : 0; }

    // Weights the chunk's sums plus the lane's `row_term`, and adds them to the totals. It subtracts
    // mu, which is the value of a node of padding. Padding then adds nothing, and the reader of the
    // totals adds mu once, because the weights of all groups add up to one.
    __device__ __forceinline__ void finish(const GramSums& sums, QM31 row_term) const {
        __shared__ QM31 matrices[GRAM_THREADS / WARP][GRAM_ENTRIES];
        u32 group = has_chunk() ? offset + (u32)tiles(first + (chunk() << chunk_log)) : 0;
        const QM31 shift = qsub(row_term, *mu), eq = WarpPoint(point, vars).shared_eq(chunk_log, vars, group >> chunk_log);
        const QFactor weight = qfactor(has_chunk() ? eq : qzero());
#pragma unroll
        for (u32 odd = 0; odd < 2; odd++) matrices[threadIdx.x / WARP][threadIdx.x % WARP * 2 + odd] = qmul(weight, sums.entry(odd, shift));
        __syncthreads();
#pragma unroll
        for (u32 word = 0; word < 4 * GRAM_ENTRIES; word += GRAM_THREADS) {
            u64 total = 0;
            for (const auto& matrix : matrices) total += ((const u32*)matrix)[word + threadIdx.x];
            atomicAdd((u64*)totals + word + threadIdx.x, total);
        }
    }
};

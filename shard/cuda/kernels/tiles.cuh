// Units in which kernels move bytes, and the layout of committed weights.

// N consecutive words, aligned so that they move in as few accesses as possible.
template <u32 N>
struct alignas(N < 4 ? 4 * N : 16) WordRun { u32 w[N]; };

// Sixteen bytes that move together.
typedef WordRun<4> Piece;

// Returns the offset of the weight for row n and input k. A matrix is stored in tiles of 2^a inputs
// by 2^b rows, with the input index fastest. Tiles are ordered by row, then by input.
__device__ __forceinline__ u64 weight_at(u64 n, u64 k, u64 inputs, u32 a, u32 b) {
    u64 tile = (n >> b) * (inputs >> a) + (k >> a);
    return (tile << (a + b)) | ((n & ((1ull << b) - 1)) << a) | (k & ((1ull << a) - 1));
}

// Prepares hidden weights for encoding at registration.

// Turns rows of 2^h weights into messages of twice that length: the weights, the row's tail of
// `tail` random symbols, and zeros. A weight has `digits` signed base-256 digits, which are `plane`
// bytes apart. `n` is the total output length.
extern "C" __global__ void weights_with_tails(const signed char* rows, u64 plane, u32 digits, u32 h, const u32* tails, u64 tail, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x, width = 1ull << h;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = i >> (h + 1), at = i & (2 * width - 1);
        if (at < width) {
            i64 weight = 0;
#pragma unroll 1
            for (u32 d = digits; d-- > 0;) weight = 256 * weight + rows[d * plane + row * width + at];
            out[i] = msigned(weight);
        } else {
            out[i] = at - width < tail ? tails[row * tail + at - width] : 0;
        }
    }
}

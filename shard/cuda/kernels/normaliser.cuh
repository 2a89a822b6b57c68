// The search for a softmax's normaliser lambda, which generation and the witness share.

// The weights of a query sum to at most WHOLE_MASS. Those of fine attention have FINE_BITS more bits.
// Either total is the first entry of its exponential table.
#define WHOLE_MASS (1 << 15)
#define FINE_BITS 5

// Returns about 1024 ln(mass / WHOLE_MASS), because logits have 10 fractional bits. Each squaring
// gives one more bit of the binary logarithm.
__device__ __forceinline__ u32 log_of_mass(u64 mass) {
    u32 log = 0;
#pragma unroll 1
    for (u32 bit = 0; bit <= 12; bit++) {
        log *= 2;
#pragma unroll 1
        for (; mass >= 2 * WHOLE_MASS; mass >>= 1) log++;
        mass = mass * mass / WHOLE_MASS;
    }
    // The factor is 2^14 ln 2.
    return (u32)((u64)log * 11357 >> 16);
}

// Finds the smallest offset of lambda from the largest logit at which the mass, the sum of the
// weights, is at most `whole`. The mass at offset 0 gives an estimate, which affects only the
// number of probes. From there, steps double until the offset is bracketed, and then bisect.
struct NormaliserSearch {
    // The offset is in [low, high].
    i32 high, low = 0, probe = 0, step = 1;
    u32 whole;

    __device__ __forceinline__ NormaliserSearch(i32 largest_offset, u32 total) : high(largest_offset), whole(total) {}

    __device__ __forceinline__ bool is_done() const { return low >= high; }

    // Takes the mass at `probe`, and chooses the next probe.
    __device__ __forceinline__ void record(u64 mass) {
        if (mass <= whole) high = probe;
        else low = probe + 1;
        if (probe == 0) {
            probe = (i32)log_of_mass(whole > WHOLE_MASS ? mass >> FINE_BITS : mass) + 1;
        } else {
            probe += mass <= whole ? -step : step;
            if (step < high) step *= 2;
        }
        if (probe < low || probe >= high) probe = (low + high) / 2;
    }
};

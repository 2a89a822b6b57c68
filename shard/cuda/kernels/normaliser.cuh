// The search for a softmax's normaliser lambda, which generation and the witness share.

// The weights of a query sum to at most WHOLE_MASS. Those of fine attention have FINE_BITS more bits.
// Either total is the first entry of its exponential table.
#define WHOLE_MASS (1 << 15)
#define FINE_BITS 5
// Logits have this many fractional bits.
#define LOGIT_BITS 10

// Finds the smallest offset of lambda from the largest logit at which the mass, the sum of the
// weights, is at most `whole`. The mass at offset 0 gives an estimate, which affects only the
// number of probes. From there, steps double until the offset is bracketed, and then bisect.
struct NormaliserSearch {
    // The offset is in [low, high].
    i32 high, low = 0, probe = 0, step = 1;
    u32 whole;

    __device__ __forceinline__ NormaliserSearch(i32 largest_offset, u32 total) : high(largest_offset), whole(total) {}

    __device__ __forceinline__ bool is_done() const { return low >= high; }

    // Chooses the probe 2^LOGIT_BITS ln(mass / whole), from about the mass at offset 0.
    __device__ __forceinline__ void estimate(u64 mass) {
        if (mass <= whole) return;
        // Each squaring of the mantissa gives one more bit of the binary logarithm.
        u32 zeros = __clzll((i64)mass), log = 32 + __clz((i32)whole) - zeros, mantissa = (u32)(mass << zeros >> 33);
#pragma unroll 1
        for (u32 bit = 0; bit < 16; bit++) {
            u32 square = (u32)((u64)mantissa * mantissa >> 30);
            log = 2 * log + (square >> 31);
            mantissa = square >> (square >> 31);
        }
        // The factor is 2^(16 + LOGIT_BITS) ln 2.
        move_to((i32)__umulhi(log, 46516320) + 1, high);
    }

    // Takes the mass at `probe`, and chooses the next probe.
    __device__ __forceinline__ void record(u64 mass) {
        if (mass <= whole) high = probe;
        else low = probe + 1;
        if (probe == 0) estimate(mass);
        else advance(mass <= whole ? -step : step, high);
    }

    // Takes the masses at `probe` and at `probe - 1`. The probe stays if it is the offset, so a right
    // estimate needs no second one.
    __device__ __forceinline__ void record(u32 mass, u32 mass_before) {
        // The mass changes by about this much from one offset to the next.
        u32 slope = whole >> LOGIT_BITS;
        if (mass > whole) {
            low = probe + 1;
            advance(max(step, (i32)((mass - whole - 1) / slope) + 1), high + 1);
        } else if (mass_before <= whole && probe > low) {
            high = probe - 1;
            advance(-max(step, (i32)((whole - mass_before) / slope) + 1), high + 1);
        } else {
            low = high = probe;
        }
    }

    __device__ __forceinline__ void advance(i32 distance, i32 end) {
        move_to(probe + distance, end);
        if (step < high) step *= 2;
    }

    // Bisects instead, unless the offset is in [low, end).
    __device__ __forceinline__ void move_to(i32 offset, i32 end) { probe = offset < low || offset >= end ? (low + high) / 2 : offset; }
};

// The Gumbel noise that sampling adds to logits, as the protocol's `circuit::sampling` defines it.

// The noise of one row of logits, in the order of `Noise::parameters`. A greedy row has scale 0,
// which gives no noise.
struct Noise { u32 scale, key[2], position, prompt_hash[2]; };
// The uniform random words of four consecutive tokens.
struct NoiseWords { u32 word[4]; };

// A Gumbel table has 2^GUMBEL_STEPS_LOG nodes in each of 32 octaves, and one more at its end. Its
// entries have GUMBEL_FRACTION_BITS fractional bits.
#define GUMBEL_STEPS_LOG 7
#define GUMBEL_NODES ((32u << GUMBEL_STEPS_LOG) + 1)
#define GUMBEL_FRACTION_BITS 20

// Returns the random words of tokens 4 group to 4 group + 3, by Philox4x32-10.
__device__ __forceinline__ NoiseWords noise_words(const Noise& noise, u32 group) {
    u32 a = group, b = noise.position, c = noise.prompt_hash[0], d = noise.prompt_hash[1];
    u32 key0 = noise.key[0], key1 = noise.key[1];
    for (u32 round = 0; round < 10; round++) {
        u64 first = (u64)0xd2511f53u * a, second = (u64)0xcd9e8d57u * c;
        a = (u32)(second >> 32) ^ b ^ key0;
        b = (u32)second;
        c = (u32)(first >> 32) ^ d ^ key1;
        d = (u32)first;
        key0 += 0x9e3779b9u;
        key1 += 0xbb67ae85u;
    }
    return NoiseWords{{a, b, c, d}};
}

// Maps a uniform word to noise in the logits' fixed-point format. `tables` holds the protocol's two
// `gumbel_tables`, one after the other.
__device__ __forceinline__ i32 noise_from_word(const i32* tables, u32 scale, u32 word) {
    // `x` counts half steps from the nearer end of the unit interval. Shifting out its leading 1
    // leaves the node within the octave, followed by the weight of the interpolation.
    u32 is_upper_half = word >> 31, x = 2 * (is_upper_half ? ~word : word) + 1, octave = 31;
    for (u32 by = 16; by > 0; by >>= 1)
        if (x >> (32 - by) == 0) {
            x <<= by;
            octave -= by;
        }
    x <<= 1;
    const i32* node = tables + is_upper_half * GUMBEL_NODES + (octave << GUMBEL_STEPS_LOG) + (x >> (32 - GUMBEL_STEPS_LOG));
    i64 below = node[0], sample = below + (((node[1] - below) * (i64)(x << GUMBEL_STEPS_LOG)) >> 32);
    return (i32)(((i64)scale * sample + (1 << (GUMBEL_FRACTION_BITS - 1))) >> GUMBEL_FRACTION_BITS);
}

// Returns the noise on the logit of one token. For consecutive tokens, call `noise_words` once for
// every four instead.
__device__ __forceinline__ i32 noise_of_token(const i32* tables, const Noise& noise, u32 token) {
    NoiseWords words = noise_words(noise, token >> 2);
    u32 even = token & 2 ? words.word[2] : words.word[0], odd = token & 2 ? words.word[3] : words.word[1];
    return noise_from_word(tables, noise.scale, token & 1 ? odd : even);
}

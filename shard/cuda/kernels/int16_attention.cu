// Kernels for the attention of an int16 decoder layer, in the layouts of `int16.cu`.

// Attention channels are in proof order (`HeadOrder` in the protocol crate). From the slowest index
// to the fastest: part (a slice of a head's channels), block of heads (`groups` of them for
// queries, `key_groups` for keys), channel within the part (2^part_log), head within the block
// (2^low_log). A block of queries is 2^token_log consecutive rows.

// Applies the rotary embedding, pairing the first half of each head with the second, and writes the
// result's column. Cosines and sines have 14 fractional bits, and have `table_rows` values per pair.
extern "C" __global__ void turn_cells(const i32* y, const i32* cosines, const i32* sines, u64 table_rows, u32 pairs, u32 low_log, u32 part_log, u32 groups, const u64* at, u32 log, i32* out, u64 rows, u32 token_log, u64 n) {
    CellRun run(rows, token_log, n);
    if (run.index >= n) return;
    bool is_first = run.channel < pairs;
    u32 place = (is_first ? run.channel : run.channel - pairs) >> low_log;
    u64 angle = (((place >> part_log) / groups << part_log) | (place & ((1u << part_log) - 1))) * table_rows + run.row;
    CellValues c = run.load(cosines + angle), s = run.load(sines + angle);
    CellValues own = run.load(y + run.index), other = run.load(y + (is_first ? run.index + n / 2 : run.index - n / 2));
    CellValues turned = for_cells([&](u32 e) { return (short)round_off((u32)c[e] * own[e] + (u32)(is_first ? -s[e] : s[e]) * other[e], 14); });
    run.store(out + run.index, turned);
    run.write(at, 1, 0, log, turned);
}

// Joins fine attention's weighted sums, of the values' FINE_BITS low bits and of their rest, to the sum
// with 15 fractional bits. Writes the columns sum (of the whole values), coarse, and the carry's limb of
// `carry_bits` bits and its rest.
extern "C" __global__ void join_limb_sums(const i32* low, const i32* coarse, u64 rows, u32 token_log, u32 carry_bits, const u64* at, u32 log, u64 n, i32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 cell = by_blocks(i, n, rows, token_log);
        i32 carry = low[i] >> FINE_BITS;
        put(at, 4, 0, log, cell, (i64)coarse[i] * (1 << FINE_BITS) + low[i]);
        put(at, 4, 1, log, cell, coarse[i]);
        for (u32 l = 0; l < 2; l++) put(at, 4, 2 + l, log, cell, part_of(carry, carry_bits, l, 2));
        out[i] = coarse[i] + carry;
    }
}

// Interprets the expressions of lookups and tables, which `backend/program.rs` encodes. A thread
// evaluates four adjacent rows at once, so that it decodes each term once and loads 16 bytes at a
// time.

// Rows [first_row, first_row + rows) of one lookup or table, which lie at position `start` among
// the rows of all blocks. Their tuples are the `inputs` expressions from `first_input` on.
// `numerator` is the expression for their leaves' numerators, or ALL_ONES.
struct __align__(16) RowBlock {
    u64 start;
    u32 first_row, rows, first_input, inputs, numerator, table;
};
#define ALL_ONES 0xffffffffu

// Returns the last block that starts at or before `position`.
__device__ __forceinline__ u32 find_block(const RowBlock* blocks, u32 count, u64 position) {
    u32 first = 0;
    while (count > 1) {
        u32 half = count / 2;
        if (blocks[first + half].start <= position) first += half;
        count -= half;
    }
    return first;
}

// The values of four rows.
struct __align__(16) Quad { u32 v[4]; };

// The rows of a Quad: `count` rows from `first` on. They repeat if there are only one or two.
struct QuadRows { u32 first, count; };

__device__ __forceinline__ QuadRows quad_rows(const RowBlock& block, u64 position) {
    return {block.first_row + (u32)(position - block.start), block.rows < 4 ? block.rows : 4};
}

__device__ __forceinline__ Quad quad_at(const Source s, QuadRows rows) {
    const u32* first = (const u32*)s.data + source_index(s, rows.first);
    if (rows.count == 4 && (s.low_mask & 3) == 3 && (u64)first % sizeof(Quad) == 0) return *(const Quad*)first;
    Quad values;
    for (u32 j = 0; j < 4; j++) values.v[j] = base_at(s, rows.first + (j & (rows.count - 1)));
    return values;
}

// A list of expressions. Expression e is the sum of terms [ends[e], ends[e + 1]).
struct Program {
    const Source* sources;
    const BaseTerm* terms;
    const u32* ends;

    __device__ __forceinline__ Quad evaluate(u32 expression, QuadRows rows) const {
        u64 sums[4] = {0, 0, 0, 0};
        u32 end = ends[expression + 1];
#pragma unroll 1
        for (u32 t = ends[expression]; t < end; t++) {
            const BaseTerm term = terms[t];
            Quad product = {{1, 1, 1, 1}};
            if (term.factors[0] != NO_SOURCE) product = quad_at(sources[term.factors[0]], rows);
#pragma unroll 1
            for (u32 next = term.factors[1], last = term.factors[2]; next != NO_SOURCE; next = last, last = NO_SOURCE) {
                Quad factor = quad_at(sources[next], rows);
                for (u32 j = 0; j < 4; j++) product.v[j] = mmul(product.v[j], factor.v[j]);
            }
            for (u32 j = 0; j < 4; j++) sums[j] = mwide(term.coef, product.v[j], mease(sums[j]));
        }
        return Quad{{mfold(sums[0]), mfold(sums[1]), mfold(sums[2]), mfold(sums[3])}};
    }

    __device__ __forceinline__ Quad numerators(const RowBlock& block, QuadRows rows) const {
        return block.numerator == ALL_ONES ? Quad{{1, 1, 1, 1}} : evaluate(block.numerator, rows);
    }
};

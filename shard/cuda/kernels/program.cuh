// Interprets the expressions of lookups and tables, which `backend/program.rs` encodes. A thread
// evaluates several adjacent rows at once, so that it decodes each operand once and loads 16 bytes
// at a time.

// Rows [first_row, first_row + rows) of one lookup or table, which lie at position `start` among
// the rows of all blocks. Its expressions begin at `first_operand`: the leaves' numerator, unless
// that is 1, and then the `inputs` entries of the tuple.
struct __align__(16) RowBlock {
    u64 start;
    u32 first_row, rows, first_operand, inputs, has_numerator, table;
};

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

// The values of N adjacent rows. N is 4 or 8.
template <u32 N> struct __align__(16) Values { u32 v[N]; };
typedef Values<4> Quad;

// A thread's rows: `count` rows from `first` on. They repeat if the block has fewer than N.
struct RowSpan { u32 first, count; };

template <u32 N>
__device__ __forceinline__ RowSpan rows_at(const RowBlock& block, u64 position) {
    return {block.first_row + (u32)(position - block.start), smaller(block.rows, N)};
}

// A factor of a term. Row i reads data[(i & low_mask) | (i >> shift & high_mask)]. A term's last
// operand has its coefficient, and an expression's first operand has its constant.
struct __align__(16) Operand {
    u64 data;
    u32 low_mask, flags, shift, high_mask, coef, constant;
};

// The elements that a thread's rows read: adjacent and aligned ones, a single one, or any. An
// operand without one of these flags is 0.
#define READS_ADJACENT 1u
#define READS_ONE 2u
#define READS_ANY 4u
// The expression is this operand plus the constant.
#define IS_ALONE 8u
// The term has a further factor.
#define HAS_FACTOR 16u
// The sums have no room for a further term.
#define FILLS_SUMS 32u
#define ENDS_EXPRESSION 64u

// Loads from global memory that no running kernel writes. An address that comes from memory would
// otherwise be treated as generic.
__device__ __forceinline__ u32 load_word(u64 address) {
    u32 word;
    asm volatile("ld.global.nc.u32 %0, [%1];" : "=r"(word) : "l"(address));
    return word;
}
__device__ __forceinline__ void load_quad(u64 address, u32* v) {
    asm volatile("ld.global.nc.v4.u32 {%0, %1, %2, %3}, [%4];" : "=r"(v[0]), "=r"(v[1]), "=r"(v[2]), "=r"(v[3]) : "l"(address));
}

template <u32 N>
__device__ __forceinline__ Values<N> read_operand(const Operand& operand, RowSpan rows) {
    auto address = [&](u32 i) { return mwide((i & operand.low_mask) | (i >> operand.shift & operand.high_mask), 4, operand.data); };
    Values<N> x;
    if (operand.flags & READS_ADJACENT) {
        for (u32 j = 0; j < N; j += 4) load_quad(address(rows.first) + 4 * j, x.v + j);
    } else if (operand.flags & READS_ANY) {
        for (u32 j = 0; j < N; j++) x.v[j] = load_word(address(rows.first + (j & (rows.count - 1))));
    } else {
        u32 value = 0;
        if (operand.flags & READS_ONE) value = load_word(address(rows.first));
        for (u32 j = 0; j < N; j++) x.v[j] = value;
    }
    return x;
}

// Evaluates the expression that begins at `next`, and moves `next` to the following one.
template <u32 N>
__device__ __forceinline__ Values<N> evaluate(const Operand*& next, RowSpan rows) {
    Operand operand = *next++;
    Values<N> x = read_operand<N>(operand, rows);
    if (operand.flags & IS_ALONE) {
        for (u32 j = 0; j < N; j++) x.v[j] = madd(x.v[j], operand.constant);
        return x;
    }
    u64 sums[N];
    for (u32 j = 0; j < N; j++) sums[j] = operand.constant;
#pragma unroll 1
    while (true) {
#pragma unroll 1
        while (operand.flags & HAS_FACTOR) {
            operand = *next++;
            const Values<N> factor = read_operand<N>(operand, rows);
            for (u32 j = 0; j < N; j++) x.v[j] = mmul(x.v[j], factor.v[j]);
        }
        for (u32 j = 0; j < N; j++) sums[j] = mwide(operand.coef, x.v[j], sums[j]);
        if (operand.flags & ENDS_EXPRESSION) break;
        if (operand.flags & FILLS_SUMS)
            for (u32 j = 0; j < N; j++) sums[j] = mease(sums[j]);
        operand = *next++;
        x = read_operand<N>(operand, rows);
    }
    for (u32 j = 0; j < N; j++) x.v[j] = mfold(sums[j]);
    return x;
}

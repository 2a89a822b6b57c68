// Computes lookup multiplicities: the number of times each table row is looked up.

// Tags of the variants of the protocol's `RowIndex`, which maps a tuple to its table row.
#define FIRST_ENTRY 0
#define REMAINDER 1
#define SPLIT 2
#define OVER 3
#define FIELDS 5

// The protocol's `RowIndex`, encoded as `words`: the variant's tag, then its parameters. The first
// three words are also held in registers, because they are all that most variants need.
struct RowRule {
    i64 tag, a, b;
    const i64* words;
};

__device__ __forceinline__ RowRule read_rule(const i64* words) { return {words[0], words[1], words[2], words}; }

// Returns the table row that should contain a tuple, given its first two entries.
__device__ __forceinline__ i64 row_of(const RowRule& rule, i64 first, i64 second) {
    // For REMAINDER, a is a rounding shift: the row is the entry's low a bits, below its bits from
    // 16 + a up, which are offset to be non-negative. For SPLIT, the second entry sits above the
    // first one's a bits. For OVER, the entry is high 2^a - r with r < 2^b, and the row is high
    // 2^b + r.
    i64 a = rule.a, b = rule.b;
    if (rule.tag == FIRST_ENTRY) return first - a;
    if (rule.tag == REMAINDER) return (first & ((1ll << a) - 1)) + ((first >> (16 + a)) + (1ll << (14 - a))) * (1ll << a);
    if (rule.tag == SPLIT) return first + second * (1ll << a);
    if (rule.tag == OVER) {
        i64 high = (first + (1ll << b) - 1) >> a;
        return high * (1ll << a) - first + high * (1ll << b);
    }
    // RowIndex::Runs: the parameters are the number of runs, then the first row of each run.
    if (first < 0 || second < 0 || first >= a) return -1;
    i64 row = rule.words[2 + first] + second;
    return row < rule.words[3 + first] ? row : -1;
}

// Returns a tuple entry's contribution to the row index. `rule` holds the entry's offset, its
// number of fields, and then the first bit, length and scale of each field, highest field first. On
// return, `rule` points to the next entry's parameters.
__device__ __forceinline__ i64 fields_of(const i64*& rule, i64 entry) {
    i64 rest = entry - rule[0], count = rule[1], row = 0;
    for (rule += 2; count > 0; count--, rule += 3) {
        // In a tuple of the table, `rest` fits in 32 bits, whose division is much cheaper.
        i64 digit = rest < rule[2] ? 0 : smaller((u32)rest / (u32)rule[2], (1u << rule[1]) - 1);
        rest -= digit * rule[2];
        row += digit << rule[0];
    }
    return row;
}

// Returns the representative in (-p/2, p/2].
__device__ __forceinline__ i64 centred(u32 v) { return v > P31 / 2 ? (i64)v - P31 : v; }

// A table whose lookups are counted. Shared with `multiplicities.rs`.
struct __align__(16) CountedTable {
    // The columns, one after the other, and the multiplicities.
    const u32* values;
    u32* counts;
    // The index at which the table's rule starts among the rules.
    u32 rule;
    u32 rows;
    // The number of first entries of a tuple that match whenever the rule finds a row.
    u32 implied;
    u32 unused;
};

// Returns the row of the table that holds a tuple, or -1. The tuple's entries are `stride` apart.
__device__ __forceinline__ i64 find_row(const CountedTable& table, const RowRule& rule, const u32* tuple, u32 stride, u32 entries) {
    i64 row = 0;
    if (rule.tag == FIELDS) {
        const i64* fields = rule.words + 2;
#pragma unroll 1
        for (u32 k = 0; k < entries && k < rule.a; k++) row += fields_of(fields, centred(tuple[k * stride]));
    } else {
        row = row_of(rule, entries > 0 ? centred(tuple[0]) : 0, entries > 1 ? centred(tuple[stride]) : 0);
    }
    if ((u64)row >= table.rows) return -1;
#pragma unroll 1
    for (u32 k = table.implied; k < entries; k++)
        if (table.values[(u64)k * table.rows + row] != tuple[k * stride]) return -1;
    return row;
}

// Counters in shared memory for the rows that a thread block meets first. Atomic additions to one
// address in global memory run one after the other, and most lookups may hit a few rows, such as
// the row of zeros. A frequent row almost surely takes its slot before a rare one does, and every
// row of a short table has its own slot. The number of slots must match `multiplicities.rs`.
#define COUNTER_SLOTS 2048u
#define FREE_SLOT 0xffffffffu
struct NearCounters {
    u32 rows[COUNTER_SLOTS], counts[COUNTER_SLOTS];

    // Counts a row, unless another row has its slot.
    __device__ __forceinline__ bool count(u32 row) {
        u32 slot = (row ^ row / COUNTER_SLOTS) % COUNTER_SLOTS, owner = atomicCAS(rows + slot, FREE_SLOT, row);
        if (owner != FREE_SLOT && owner != row) return false;
        atomicAdd(counts + slot, 1u);
        return true;
    }
};

// Counts the tuples of all lookups by table row, except where a lookup's mask is 0, and sets
// `missing` if a tuple is not in its table. The blocks of rows are sorted by table, start at
// multiples of four, and end at position n. Each thread takes four rows `steps` times.
//
// Shared memory holds NearCounters for the thread block's first table, followed by the tuples of
// each thread's four rows.
extern "C" __global__ void count_rows(const Source* sources, const BaseTerm* terms, const u32* ends, const RowBlock* blocks, u32 block_count, const CountedTable* tables, const i64* rules, u32 steps, u64 n, u32* missing) {
    SHARED(NearCounters, near);
    u32* tuples = (u32*)(near + 1) + threadIdx.x;
    for (u32 slot = threadIdx.x; slot < COUNTER_SLOTS; slot += blockDim.x) {
        near->rows[slot] = FREE_SLOT;
        near->counts[slot] = 0;
    }
    __syncthreads();
    const Program program{sources, terms, ends};
    u32 stride = 4 * blockDim.x;
    u64 from = (u64)blockIdx.x * steps * stride, to = from + steps * stride < n ? from + steps * stride : n;
    u32 b = find_block(blocks, block_count, from), near_table = blocks[b].table;
    bool is_missing = false;
#pragma unroll 1
    for (u64 position = from + 4 * threadIdx.x; position < to; position += stride) {
        while (b + 1 < block_count && blocks[b + 1].start <= position) b++;
        const RowBlock block = blocks[b];
        const CountedTable table = tables[block.table];
        const RowRule rule = read_rule(rules + table.rule);
        QuadRows rows = quad_rows(block, position);
#pragma unroll 1
        for (u32 k = 0; k < block.inputs; k++) {
            Quad entries = program.evaluate(block.first_input + k, rows);
            for (u32 j = 0; j < 4; j++) tuples[k * stride + j * blockDim.x] = entries.v[j];
        }
        Quad mask = program.numerators(block, rows);
        u32 looked_up = 0;
        for (u32 j = 0; j < 4; j++) looked_up |= (u32)(mask.v[j] != 0) << j;
#pragma unroll 1
        for (u32 j = 0; j < rows.count; j++) {
            if (!(looked_up >> j & 1)) continue;
            i64 row = find_row(table, rule, tuples + j * blockDim.x, stride, block.inputs);
            if (row < 0) is_missing = true;
            else if (block.table != near_table || !near->count((u32)row)) atomicAdd(table.counts + row, 1u);
        }
    }
    if (is_missing) atomicAdd(missing, 1u);
    __syncthreads();
    u32* counts = tables[near_table].counts;
    for (u32 slot = threadIdx.x; slot < COUNTER_SLOTS; slot += blockDim.x)
        if (near->counts[slot] > 0) atomicAdd(counts + near->rows[slot], near->counts[slot]);
}

// Computes lookup multiplicities: the number of times each table row is looked up. A thread block
// counts its share of one table's lookups in shared memory, and then adds the counts to the totals.

// The rows that a thread takes at once, and log2 of the words of shared memory. Both must match
// `multiplicities.rs`.
#define COUNTED_ROWS 8u
#define COUNTER_WORDS_LOG 14u
// A row that no table has. It stays one when an entry's part of the row is added.
#define NO_ROW 0x80000000u

// The kinds of RowStep, which `row_steps.rs` describes.
#define STEP_MASK 0
#define STEP_ADD 1
#define STEP_DIGITS 2
#define STEP_EXACT_DIGITS 3
#define STEP_LIST 4
#define STEP_COMPARE 5

// The digit min(rest >> scale_log, max) of a number, which adds `weight` rows for each unit.
struct RowDigit { u32 scale_log, max, weight; };

// The use of one expression of a lookup in finding and checking the tuple's row.
struct __align__(16) RowStep {
    u32 kind, number;
    u64 values;
    RowDigit digits[2];
    u64 unused;
};

// A table whose lookups are counted. Its steps begin with the one for a mask, and add to `base_row`.
struct __align__(8) CountedTable {
    u32* counts;
    u32 log_size, first_step, base_row, unused;
};

// The positions that one thread block counts. They begin in `first_block`, and have one table.
struct __align__(16) CountedShare {
    u64 start;
    u32 len, first_block;
};

// A thread block's counters in shared memory, laid out by the size of the table:
//
// - Up to 2^14 rows have a word each. Spare words hold copies for different lanes, because atomic
//   additions to one bank run one after the other.
// - 2^15 rows have 16 bits each, and 2^16 rows have 8. A row's low 14 bits select the word, so that
//   similar values lie in different banks.
// - A longer table has 8 bits for each of the first 2^15 rows of its two halves. Those are the
//   common rows of the tables of scores. The others are counted in global memory.
struct RowCounters {
    u32* words;
    u32* totals;
    u32 table_log;

    __device__ __forceinline__ u32 word_rows_log() const { return smaller(table_log, COUNTER_WORDS_LOG); }
    __device__ __forceinline__ u32 copies_log() const { return smaller(COUNTER_WORDS_LOG - word_rows_log(), 5); }
    __device__ __forceinline__ u32 bits() const { return 32u >> smaller(table_log - word_rows_log(), 2); }
    __device__ __forceinline__ u32 largest() const { return ~0u >> (32 - bits()); }

    // Returns the bits that a row with a counter may have.
    __device__ __forceinline__ u32 row_bits() const { return ((1u << table_log) - 1) & ((2u << COUNTER_WORDS_LOG) - 1 | (1u << table_log) / 2); }

    // Returns the first bit of a row's counter, in a table whose rows share words.
    __device__ __forceinline__ u32 shift_of(u32 row) const { return (row >> (COUNTER_WORDS_LOG - 3) & bits() & 8) | (row >> (table_log - 5) & 16); }

    __device__ __forceinline__ u32* total_of(u32 word, u32 shift) const { return totals + (word | (shift & 8) << (COUNTER_WORDS_LOG - 3) | (shift / 16 << table_log) / 2); }

    __device__ __forceinline__ void clear() const {
        for (u32 word = threadIdx.x; word < 1u << (word_rows_log() + copies_log()); word += blockDim.x) words[word] = 0;
    }

    // Corrects the totals after the counter at `shift` overflowed in a word that was `old`. That
    // counter lost 2^bits, and the next one gained 1, which may have made it overflow too. Totals
    // wrap around, so it does not matter that one can be negative for a while.
    __device__ __forceinline__ void correct_overflow(u32 word, u32 shift, u32 old) const {
        atomicAdd(total_of(word, shift), largest() + 1);
#pragma unroll 1
        for (shift += bits(); shift < 32; shift += bits()) {
            bool is_full = (old >> shift & largest()) == largest();
            atomicAdd(total_of(word, shift), is_full ? largest() : ~0u);
            if (!is_full) break;
        }
    }

    // Adds `amount` for each of the rows that have a bit in `selected`.
    __device__ __forceinline__ void add(const Values<COUNTED_ROWS>& rows, u32 selected, u32 amount) const {
        if (table_log <= COUNTER_WORDS_LOG) {
            u32* copy = words + threadIdx.x % (1u << copies_log());
#pragma unroll
            for (u32 j = 0; j < COUNTED_ROWS; j++)
                if (selected & 1u << j) atomicAdd(copy + (rows.v[j] << copies_log()), amount);
            return;
        }
#pragma unroll
        for (u32 j = 0; j < COUNTED_ROWS; j++) {
            if (!(selected & 1u << j)) continue;
            u32 word = rows.v[j] % (1u << COUNTER_WORDS_LOG), shift = shift_of(rows.v[j]);
            u32 old = atomicAdd(words + word, amount << shift);
            if ((old >> shift & largest()) > largest() - amount) correct_overflow(word, shift, old);
        }
    }

    __device__ __forceinline__ void add_to_totals() const {
        u32 copies = 1u << copies_log();
#pragma unroll 1
        for (u32 word = threadIdx.x; word < 1u << word_rows_log(); word += blockDim.x) {
            u32 sum = 0;
#pragma unroll 1
            for (u32 k = 0; k < copies; k++) sum += words[word * copies + ((k + threadIdx.x) & (copies - 1))];
#pragma unroll 1
            for (u32 shift = 0; shift < 32 && sum >> shift; shift += bits())
                if (u32 count = sum >> shift & largest()) atomicAdd(total_of(word, shift), count);
        }
    }
};

// Moves a digit from the numbers to the rows.
__device__ __forceinline__ void take_digit(const RowDigit digit, Values<COUNTED_ROWS>& rest, Values<COUNTED_ROWS>& rows) {
    for (u32 j = 0; j < COUNTED_ROWS; j++) {
        u32 value = smaller(rest.v[j] >> digit.scale_log, digit.max);
        rest.v[j] -= value << digit.scale_log;
        rows.v[j] += value * digit.weight;
    }
}

// Finds the table rows of a thread's tuples. A tuple that the table lacks gets a row beyond its
// end. Returns a bit for each tuple that is looked up.
__device__ __forceinline__ u32 find_rows(const Operand* next, const RowStep* steps, const RowBlock& block, RowSpan span, u32 table_log, Values<COUNTED_ROWS>& rows) {
    u32 selected = (1u << span.count) - 1;
#pragma unroll 1
    for (u32 k = !block.has_numerator; k <= block.inputs && selected; k++) {
        const RowStep& step = steps[k];
        const u32 kind = step.kind;
        Values<COUNTED_ROWS> x = evaluate<COUNTED_ROWS>(next, span);
        if (kind == STEP_ADD) {
            for (u32 j = 0; j < COUNTED_ROWS; j++) rows.v[j] += x.v[j];
        } else if (kind == STEP_COMPARE) {
            for (u32 j = 0; j < COUNTED_ROWS; j++) x.v[j] ^= load_word(mwide(rows.v[j] & ((1u << table_log) - 1), 4, step.values));
        } else if (kind == STEP_MASK) {
            for (u32 j = 0; j < COUNTED_ROWS; j++) selected &= x.v[j] ? ~0u : ~(1u << j);
        } else if (kind == STEP_LIST) {
            for (u32 j = 0; j < COUNTED_ROWS; j++) rows.v[j] += load_word(mwide(smaller(x.v[j], step.number), 4, step.values));
        } else {
            for (u32 j = 0; j < COUNTED_ROWS; j++) x.v[j] -= step.number;
            take_digit(step.digits[0], x, rows);
            if (step.digits[1].max) take_digit(step.digits[1], x, rows);
        }
        if (kind == STEP_COMPARE || kind == STEP_EXACT_DIGITS)
            for (u32 j = 0; j < COUNTED_ROWS; j++) rows.v[j] = x.v[j] ? NO_ROW : rows.v[j];
    }
    return selected;
}

// Counts the tuples of all lookups by table row, except where a lookup's mask is 0, and sets
// `missing` if a tuple is not in its table. Blocks of rows start at multiples of COUNTED_ROWS.
extern "C" __global__ void count_rows(const Operand* operands, const RowBlock* blocks, const CountedShare* shares, const CountedTable* tables, const RowStep* steps, u32* missing) {
    SHARED(u32, words);
    const CountedShare share = shares[blockIdx.x];
    const CountedTable table = tables[blocks[share.first_block].table];
    const RowCounters counters{words, table.counts, table.log_size};
    counters.clear();
    __syncthreads();
    u32 b = share.first_block;
#pragma unroll 1
    for (u32 i = COUNTED_ROWS * threadIdx.x; i < share.len; i += COUNTED_ROWS * blockDim.x) {
        RowBlock block = blocks[b];
        while (share.start + i >= block.start + block.rows) block = blocks[++b];
        Values<COUNTED_ROWS> rows;
        for (u32& row : rows.v) row = table.base_row;
        u32 selected = find_rows(operands + block.first_operand, steps + table.first_step, block, rows_at<COUNTED_ROWS>(block, share.start + i), table.log_size, rows);
        u32 any_bits = 0, common_bits = ~0u;
        for (u32 row : rows.v) {
            any_bits |= row;
            common_bits &= row;
        }
        // Padding gives long runs of one row, whose additions would run one after the other.
        u32 amount = 1;
        if (any_bits == common_bits) {
            amount = __popc(selected);
            selected = selected != 0;
        }
        if (any_bits & ~counters.row_bits()) {
#pragma unroll
            for (u32 j = 0; j < COUNTED_ROWS; j++) {
                if (!(selected & 1u << j) || !(rows.v[j] & ~counters.row_bits())) continue;
                selected ^= 1u << j;
                if (rows.v[j] >> table.log_size) atomicOr(missing, 1u);
                else atomicAdd(table.counts + rows.v[j], amount);
            }
        }
        counters.add(rows, selected, amount);
    }
    __syncthreads();
    counters.add_to_totals();
}

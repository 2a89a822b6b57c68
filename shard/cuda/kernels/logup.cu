// Kernels that build the LogUp tree: tables and masks, and the layers of fractions above the leaves.
// A thread holds four adjacent fractions, so one pass writes two more layers.

// Writes the attention mask as a column over (i, head, j): 1 if row i may attend to key j.
// `visible` holds the key range [first, end) of each row.
extern "C" __global__ void mask_column(const u32* visible, u32 token_log, u32 heads_log, u64 n, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u64 row = i & ((1ull << token_log) - 1), key = i >> (token_log + heads_log);
        out[i] = key >= visible[2 * row] && key < visible[2 * row + 1];
    }
}

// A column of a table. Its value in a row is the sum of `offset`, of scale ((row >> from) & mask)
// for each field, and of listed[row] if the list is that long. Shared with `tables.rs`.
#define MAX_TABLE_FIELDS 2
struct TableField { u32 from, mask, scale; };
struct TableColumn {
    u32* out;
    const i32* listed;
    // Rows before `first_row` repeat it.
    u32 rows, listed_rows, offset, first_row;
    TableField fields[MAX_TABLE_FIELDS];
};

// Writes the columns of tables.
extern "C" __global__ void table_columns(const TableColumn* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const TableColumn column = jobs[task.job];
    for (u32 i = task.thread; i < column.rows; i += task.threads) {
        u32 row = i < column.first_row ? column.first_row : i;
        u32 value = madd(column.offset, row < column.listed_rows ? msigned(column.listed[row]) : 0);
        for (const TableField& field : column.fields) value = madd(value, mmul(field.scale, (row >> field.from) & field.mask));
        column.out[i] = value;
    }
}

// A fraction whose numerator is in the field N: the base field in the leaves, and else the
// extension field.
template <typename N> struct Fraction { N num; QM31 den; };

template <typename N> __device__ __forceinline__ Fraction<N> zero_fraction() { return {N{}, qone()}; }

// A layer of the tree. Only its first `stored` fractions are in memory; the rest are 0/1.
template <typename N>
struct FractionLayer {
    const N* num;
    const QM31* den;
    u64 stored;
    __device__ __forceinline__ Fraction<N> at(u64 i) const { return i < stored ? Fraction<N>{num[i], den[i]} : zero_fraction<N>(); }
};

// Maps the index of a fraction among some tiles of 2^log fractions to its index in the whole layer.
// `positions` has each tile's number there, or is null if all tiles are present.
struct TileMap {
    const u64* positions;
    u32 log;
    __device__ __forceinline__ u64 operator()(u64 i) const { return positions ? positions[i >> log] << log | (i & ((1u << log) - 1)) : i; }
};

// Where to write a layer. The pointers are null if the layer is not wanted.
template <typename N>
struct LayerOutput {
    N* num;
    QM31* den;
    TileMap tiles;
    __device__ __forceinline__ void put(u64 i, const Fraction<N>& f) const {
        if (!num) return;
        u64 index = tiles(i);
        num[index] = f.num;
        den[index] = f.den;
    }
};

// Returns x.num y.den + y.num x.den over x.den y.den.
__device__ __forceinline__ Fraction<QM31> add_fractions(const Fraction<u32>& x, const Fraction<u32>& y) {
    return {qfold(qwide(y.den, x.num, qwide(x.den, y.num, QSum{}))), qmul(x.den, y.den)};
}
__device__ __forceinline__ Fraction<QM31> add_fractions(const Fraction<QM31>& x, const Fraction<QM31>& y) {
    QFactor den = qfactor(x.den);
    QSum num = qwide(den, y.num, QSum{});
    qaccumulate(num, y.den, x.num);
    return {qfold(num), qmul(den, y.den)};
}

// Computes the two layers above a layer, with one thread for every four fractions. Their odd
// numerators are multiplied by the two weights, which are one unless the tree is weighted.
extern "C" __global__ void logup_layers(const QM31* num, const QM31* den, u64 stored, QM31* num1, QM31* den1, QM31* num2, QM31* den2, QM31 weight1, QM31 weight2) {
    u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x;
    if (4 * i >= stored) return;
    const FractionLayer<QM31> layer{num, den, stored};
    const Fraction<QM31> f[4] = {layer.at(4 * i), layer.at(4 * i + 1), layer.at(4 * i + 2), layer.at(4 * i + 3)};
    Fraction<QM31> even = add_fractions(f[0], f[1]), odd = add_fractions(f[2], f[3]);
    odd.num = qmul(weight1, odd.num);
    LayerOutput<QM31>{num1, den1}.put(2 * i, even);
    if (4 * i + 2 < stored) LayerOutput<QM31>{num1, den1}.put(2 * i + 1, odd);
    const Fraction<QM31> sum = add_fractions(even, odd);
    LayerOutput<QM31>{num2, den2}.put(i, {qmul(i % 2 ? weight2 : qone(), sum.num), sum.den});
}

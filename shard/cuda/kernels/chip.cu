// Sumcheck kernels for chips: sub-circuits whose constraints are sums of monomials over source
// columns (see `circuit.cuh`). Sources are in the base field until the first variable is bound.

// Evaluates a term's product of linear factors at X = 0..3 for row pair i, without the term's
// coefficient. X is the lowest bit of the row index, which the current round binds.
__device__ __forceinline__ void base_lines(const Source* sources, const ExtTerm& term, u64 i, u32 (&product)[4]) {
    for (u32 f = 0; f < term.count; f++) {
        const Source& s = sources[term.factors[f]];
        u32 v = base_at(s, 2 * i), d = msub(base_at(s, 2 * i + 1), v);
        for (u32 x = 0; x < 4; x++) {
            product[x] = f == 0 ? v : mmul(product[x], v);
            v = madd(v, d);
        }
    }
}

// Like base_lines, for sources that may be in the extension field.
__device__ __forceinline__ void ext_lines(const Source* sources, const ExtTerm& term, u64 i, QM31 (&product)[4]) {
    for (u32 f = 0; f < term.count; f++) {
        const Source& s = sources[term.factors[f]];
        QM31 v = ext_at(s, 2 * i), d = qsub(ext_at(s, 2 * i + 1), v);
        for (u32 x = 0; x < 4; x++) {
            product[x] = f == 0 ? v : qmul(product[x], v);
            v = qadd(v, d);
        }
    }
}

// Computes the sums of rest[i] sum_t coef_t prod sources(X, from + i) over i < n, at X = 0..3.
// `rest` holds the eq weights of the variables after X. Every source must be in the base field.
extern "C" __global__ void chip_round_base(const Source* sources, const ExtTerm* terms, u32 count, const QM31* rest, u64 from, u64 n, Total* totals) {
    SHARED(QM31, shared);
    QM31 sums[4] = {qzero(), qzero(), qzero(), qzero()};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 row[4] = {qzero(), qzero(), qzero(), qzero()};
        for (u32 t = 0; t < count; t++) {
            u32 product[4] = {1, 1, 1, 1};
            base_lines(sources, terms[t], from + i, product);
            for (u32 x = 0; x < 4; x++) row[x] = qadd(row[x], qscale(terms[t].coef, product[x]));
        }
        for (u32 x = 0; x < 4; x++) sums[x] = qadd(sums[x], qmul(rest[i], row[x]));
    }
    add_block_totals<4>(sums, shared, totals);
}

// Like chip_round_base, for sources that may be in the extension field.
extern "C" __global__ void chip_round_ext(const Source* sources, const ExtTerm* terms, u32 count, const QM31* rest, u64 from, u64 n, Total* totals) {
    SHARED(QM31, shared);
    QM31 sums[4] = {qzero(), qzero(), qzero(), qzero()};
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 row[4] = {qzero(), qzero(), qzero(), qzero()};
        for (u32 t = 0; t < count; t++) {
            QM31 product[4] = {qone(), qone(), qone(), qone()};
            ext_lines(sources, terms[t], from + i, product);
            for (u32 x = 0; x < 4; x++) row[x] = qadd(row[x], qmul(terms[t].coef, product[x]));
        }
        for (u32 x = 0; x < 4; x++) sums[x] = qadd(sums[x], qmul(rest[i], row[x]));
    }
    add_block_totals<4>(sums, shared, totals);
}

// Binds the lowest variable of several columns to r in one launch, with `per` thread blocks per
// column.
extern "C" __global__ void bind_all(const Binding* bindings, u32 per, QM31 r) {
    const Binding b = bindings[blockIdx.x / per];
    QM31* out = (QM31*)b.to;
    u64 step = (u64)per * blockDim.x;
    for (u64 i = (u64)(blockIdx.x % per) * blockDim.x + threadIdx.x; i < b.length; i += step) {
        if (b.is_ext) {
            const QM31* in = (const QM31*)b.from;
            out[i] = qline(in[2 * i], in[2 * i + 1], r);
        } else {
            const u32* in = (const u32*)b.from;
            u32 even = in[2 * i];
            out[i] = qadd(qbase(even), qscale(r, msub(in[2 * i + 1], even)));
        }
    }
}

// Computes sum_t coef_t prod sources(0) after every variable is bound. Runs as a single thread
// block.
extern "C" __global__ void chip_value(const Source* sources, const ExtTerm* terms, u32 count, Total* totals) {
    SHARED(QM31, shared);
    QM31 sums[1] = {qzero()};
    for (u32 t = threadIdx.x; t < count; t += blockDim.x) {
        QM31 product = terms[t].coef;
        for (u32 f = 0; f < terms[t].count; f++) product = qmul(product, ext_at(sources[terms[t].factors[f]], 0));
        sums[0] = qadd(sums[0], product);
    }
    add_block_totals<1>(sums, shared, totals);
}

// Helper for the claim kernels: moves bit k of i to position places[k].
//
// In these kernels, each bit of a column index either maps to a bit of the output index (`free`) or
// is summed over (`fixed`). `bits` lists the positions of the free bits in the column index, then
// their positions in the output index, then the positions of the fixed bits in the column index.
__device__ __forceinline__ u64 scatter_bits(u64 i, const u32* places, u32 count) {
    u64 out = 0;
    for (u32 k = 0; k < count; k++) out |= ((i >> k) & 1) << places[k];
    return out;
}

// Computes out[base | scatter(f)] += scale sum_j weights[j] column[f, j] with one thread per
// output. Used for short sums.
extern "C" __global__ void claim_wide(const u32* column, const QM31* weights, QM31 scale, const u32* bits, u32 free, u32 fixed, u64 base, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 f = (u64)blockIdx.x * blockDim.x + threadIdx.x; f < 1ull << free; f += step) {
        u64 at = scatter_bits(f, bits, free);
        QM31 sum = qzero();
        for (u64 j = 0; j < 1ull << fixed; j++)
            sum = qadd(sum, qscale(weights[j], column[at | scatter_bits(j, bits + 2 * free, fixed)]));
        u64 to = base | scatter_bits(f, bits + free, free);
        out[to] = qadd(out[to], qmul(scale, sum));
    }
}

// Like claim_wide, with one thread block per output. Used for long sums.
extern "C" __global__ void claim_deep(const u32* column, const QM31* weights, QM31 scale, const u32* bits, u32 free, u32 fixed, u64 base, QM31* out) {
    SHARED(QM31, shared);
    u64 at = scatter_bits(blockIdx.x, bits, free);
    QM31 sums[1] = {qzero()};
    for (u64 j = threadIdx.x; j < 1ull << fixed; j += blockDim.x)
        sums[0] = qadd(sums[0], qscale(weights[j], column[at | scatter_bits(j, bits + 2 * free, fixed)]));
    QM31* total = shared + blockDim.x;
    block_sums<1>(sums, shared, total);
    if (threadIdx.x == 0) {
        u64 to = base | scatter_bits(blockIdx.x, bits + free, free);
        out[to] = qadd(out[to], qmul(scale, *total));
    }
}

// Reports the sizes and field offsets of the structs shared with the host (see `circuit.cuh`).
extern "C" __global__ void layout(u32* out) {
    if (blockIdx.x != 0 || threadIdx.x != 0) return;
    Source s;
    BaseTerm b;
    ExtTerm e;
    Binding d;
    u32 k = 0;
    out[k++] = sizeof(QM31);
    out[k++] = sizeof(Source);
    out[k++] = (u32)((char*)&s.low_mask - (char*)&s);
    out[k++] = (u32)((char*)&s.is_ext - (char*)&s);
    out[k++] = sizeof(BaseTerm);
    out[k++] = (u32)((char*)&b.factors - (char*)&b);
    out[k++] = sizeof(ExtTerm);
    out[k++] = (u32)((char*)&e.count - (char*)&e);
    out[k++] = sizeof(Binding);
    out[k++] = (u32)((char*)&d.length - (char*)&d);
    out[k++] = (u32)((char*)&d.is_ext - (char*)&d);
}

// Sumcheck kernels for chips: sub-circuits whose constraints are sums of monomials over source
// columns (see `circuit.cuh`). Sources are in the base field until the first variable is bound.
//
// The monomials are interpreted. Those that share all factors but one form a group, which is summed
// as a linear combination before it is multiplied (see `backend/monomials.rs`).

// One chip's part of a round. Shared with `chip.rs`.
struct ChipJob {
    const Source* sources;
    const TermGroup* groups;
    // The coefficient and the source of each term of the groups' linear combinations.
    const QM31* coefs;
    const u32* factors;
    // The eq weight of each pair of rows, or null for a weight of 1.
    const QM31* weights;
    Total* totals;
    u32 first_pair, pairs;
    // The work is divided into items: item i covers pair i mod 2^pairs_log, and slice
    // i >> pairs_log of the groups.
    u32 pairs_log, group_count, groups_per_slice;
    // The sums are computed at X below this number: 4 for a cubic, 3 for a quadratic, whose value
    // at 3 follows, and 1 for the chip's final value.
    u32 points;
};

// A linear function of X, the lowest bit of the row, which the current round binds.
template <typename F>
struct Line {
    F value, slope;
    __device__ __forceinline__ void advance() { value = fadd(value, slope); }
};

// Reads rows 2 i and 2 i + 1 of a source.
__device__ __forceinline__ void read_pair(const Source* sources, u32 source, u32 i, u32 (&pair)[2]) {
    pair[0] = pair[1] = 1;
    if (source == NO_SOURCE) return;
    const Source s = sources[source];
    for (u32 x = 0; x < 2; x++) pair[x] = base_at(s, 2 * i + x);
}
__device__ __forceinline__ void read_pair(const Source* sources, u32 source, u32 i, QM31 (&pair)[2]) {
    pair[0] = pair[1] = qone();
    if (source == NO_SOURCE) return;
    const Source s = sources[source];
    for (u32 x = 0; x < 2; x++) pair[x] = ext_at(s, 2 * i + x);
}

template <typename F>
__device__ __forceinline__ Line<F> read_line(const Source* sources, u32 source, u32 i) {
    F pair[2];
    read_pair(sources, source, i, pair);
    return {pair[0], fsub(pair[1], pair[0])};
}

__device__ __forceinline__ u32 line_product(const Line<u32>& f, const Line<u32>& g) { return mmul(f.value, g.value); }
__device__ __forceinline__ QM31 line_product(const Line<QM31>& f, const Line<QM31>& g) { return qmul(f.value, g.value); }

// Adds a group's values for pair i of rows to the sums at X = 0..3.
template <typename F>
__device__ __forceinline__ void add_group(const ChipJob& job, const TermGroup group, u32 i, QSum (&sums)[4]) {
    QSum combined[2] = {};
#pragma unroll 1
    for (u32 t = group.first; t < group.end; t++) {
        F pair[2];
        read_pair(job.sources, job.factors[t], i, pair);
        const QM31 coef = job.coefs[t];
        for (u32 x = 0; x < 2; x++) qaccumulate(combined[x], coef, pair[x]);
    }
    QM31 at0 = qfold(combined[0]);
    Line<QM31> line = {at0, qsub(qfold(combined[1]), at0)};
    Line<F> f = read_line<F>(job.sources, group.common[0], i);
    if (group.common[1] == NO_SOURCE) {
#pragma unroll
        for (u32 x = 0; x < 4; x++, line.advance(), f.advance())
            if (x < job.points) qaccumulate(sums[x], line.value, f.value);
    } else {
        Line<F> g = read_line<F>(job.sources, group.common[1], i);
#pragma unroll
        for (u32 x = 0; x < 4; x++, line.advance(), f.advance(), g.advance())
            if (x < job.points) qaccumulate(sums[x], line.value, line_product(f, g));
    }
}

// Computes, for each chip, the sums of weights[i] sum_t coef_t prod sources(X, first_pair + i) over
// its pairs i, at X = 0..3.
template <typename F>
__device__ __forceinline__ void chip_rounds(const ChipJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const ChipJob job = jobs[task.job];
    QM31 sums[4] = {};
#pragma unroll 1
    for (u64 item = task.thread;; item += task.threads) {
        u64 first = (item >> job.pairs_log) * job.groups_per_slice;
        if (first >= job.group_count) break;
        u32 i = (u32)item & ((1u << job.pairs_log) - 1), end = smaller((u32)first + job.groups_per_slice, job.group_count);
        if (i >= job.pairs) continue;
        QSum values[4] = {};
#pragma unroll 1
        for (u32 g = (u32)first; g < end; g++) add_group<F>(job, job.groups[g], job.first_pair + i, values);
        const QFactor weight = qfactor(job.weights ? job.weights[i] : qone());
#pragma unroll
        for (u32 x = 0; x < 4; x++)
            if (x < job.points) sums[x] = qmuladd(weight, qfold(values[x]), sums[x]);
    }
    if (job.points == 1) return add_warp_totals<1>({sums[0]}, job.totals);
    if (job.points == 3) sums[3] = qadd(sums[0], qscale(qsub(sums[2], sums[1]), 3));
    add_warp_totals<4>(sums, job.totals);
}

// Runs a round of chips whose sources are all in the base field.
extern "C" __global__ void chip_round_base(const ChipJob* jobs, const u32* starts, u32 count) { chip_rounds<u32>(jobs, starts, count); }

// Runs a round of chips with sources in either field.
extern "C" __global__ void chip_round_ext(const ChipJob* jobs, const u32* starts, u32 count) { chip_rounds<QM31>(jobs, starts, count); }

// Binds the lowest variable of columns to r.
extern "C" __global__ void bind_all(const Binding* jobs, const u32* starts, u32 count, QM31 r) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const Binding b = jobs[task.job];
    const QFactor challenge = qfactor(r);
    QM31* out = (QM31*)b.to;
#pragma unroll 1
    for (u64 i = task.thread; i < b.length; i += task.threads) {
        if (b.is_ext) {
            const QM31* in = (const QM31*)b.from;
            out[i] = qline(in[2 * i], in[2 * i + 1], challenge);
        } else {
            const u32* in = (const u32*)b.from;
            out[i] = qline(in[2 * i], in[2 * i + 1], r);
        }
    }
}

// Reports the sizes and field offsets of the structs shared with the host (see `circuit.cuh`).
extern "C" __global__ void layout(u32* out) {
    if (blockIdx.x != 0 || threadIdx.x != 0) return;
    Source s;
    BaseTerm b;
    TermGroup e;
    Binding d;
    u32 k = 0;
    out[k++] = sizeof(QM31);
    out[k++] = sizeof(Source);
    out[k++] = (u32)((char*)&s.low_mask - (char*)&s);
    out[k++] = (u32)((char*)&s.is_ext - (char*)&s);
    out[k++] = sizeof(BaseTerm);
    out[k++] = (u32)((char*)&b.factors - (char*)&b);
    out[k++] = sizeof(TermGroup);
    out[k++] = (u32)((char*)&e.common - (char*)&e);
    out[k++] = sizeof(Binding);
    out[k++] = (u32)((char*)&d.length - (char*)&d);
    out[k++] = (u32)((char*)&d.is_ext - (char*)&d);
}

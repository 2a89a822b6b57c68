// Computes the tables that answer several rounds of a sumcheck (see `backend/sum_tables.rs`). The
// rows of a sum form runs, within which only the variables of these rounds change. A table adds up
// all runs, each with its eq weight:
//
//     linear: T[x]    = sum_j weights[j] sum_t coef_t v_t[64 j + x]
//     Gram:   T[x][y] = sum_j weights[j] sum_groups (sum_t coef_t v_t[8 j + x]) common[8 j + y]
//
// Monomials that share all factors but one form a group (see `backend/monomials.rs`). A warp works
// in steps, each of which covers one term or group and a range of runs.

#define TABLE_ENTRIES 64u
// The rows of a Gram table's run, which is also the number of runs that a lane holds in a step.
#define GRAM_SIDE 8u

// A vector whose index consists of the `row_bits` of a row. Those are the lowest bits, and a second
// range that starts `gap` bits after them.
struct __align__(16) RowVector { u64 data; u32 row_bits, gap; };

struct TableJob {
    const RowVector* vectors;
    const TermGroup* groups;
    // The coefficient and the vector of each term.
    const QM31* coefs;
    const u32* factors;
    const QM31* weights;
    // The table's unreduced totals. Each coordinate has TABLE_ENTRIES of them, so that the atomic
    // additions of a warp are adjacent.
    u64* totals;
    u32 first_row, runs;
    // Each term or group takes `ranges` steps of `step_runs` runs.
    u32 steps, ranges, step_runs;
    // The number of shares into which the steps are dealt. A warp sums a share, and then adds it
    // to the totals.
    u32 shares;
    // In a linear table, the last row of a run. In a Gram table, the row of a run at which a second
    // common factor is read.
    u32 row_in_run;
    // Only the host reads this.
    u32 step_cost;
};

__device__ __forceinline__ void add_to_table(u64* totals, u32 entry, QM31 v) {
    const u32 coordinates[4] = {v.a, v.b, v.c, v.d};
#pragma unroll
    for (u32 c = 0; c < 4; c++) atomicAdd(totals + entry + c * TABLE_ENTRIES, (u64)coordinates[c]);
}

// Adds RUNS products, at most four, of adjacent weights with values that are a run apart.
template <u32 RUNS>
__device__ __forceinline__ void add_runs(QSum& sum, const QM31* weights, const u32* values) {
    sum = qease(sum);
#pragma unroll
    for (u32 j = 0; j < RUNS; j++) sum = qwide(weights[j], values[j * TABLE_ENTRIES], sum);
}
template <u32 RUNS>
__device__ __forceinline__ void add_runs(QSum& sum, const QM31* weights, const QM31* values) {
#pragma unroll
    for (u32 j = 0; j < RUNS; j++) qaccumulate(sum, weights[j], values[j * TABLE_ENTRIES]);
}

// A lane sums the entries `lane` and `lane + 32`. Vectors must have an element for every row.
template <typename F, u32 UNROLLED>
__device__ __forceinline__ void linear_tables(const TableJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const TableJob& job = jobs[task.job];
    u32 lane = task.thread % WARP;
#pragma unroll 1
    for (u32 share = task.thread / WARP; share < job.shares; share += task.threads / WARP) {
        QM31 totals[2] = {};
#pragma unroll 1
        for (u32 step = share; step < job.steps; step += job.shares) {
            u32 term = step / job.ranges, first = step % job.ranges * job.step_runs, left = smaller(job.runs - first, job.step_runs);
            const F* run = (const F*)job.vectors[job.factors[term]].data + (job.first_row + first * TABLE_ENTRIES);
            const F *low = run + (lane & job.row_in_run), *high = run + ((lane + WARP) & job.row_in_run);
            const QM31* weights = job.weights + first;
            QSum sums[2] = {};
#pragma unroll 1
            for (; left >= UNROLLED; left -= UNROLLED, weights += UNROLLED, low += UNROLLED * TABLE_ENTRIES, high += UNROLLED * TABLE_ENTRIES) {
                add_runs<UNROLLED>(sums[0], weights, low);
                add_runs<UNROLLED>(sums[1], weights, high);
            }
#pragma unroll 1
            for (; left > 0; left--, weights++, low += TABLE_ENTRIES, high += TABLE_ENTRIES) {
                add_runs<1>(sums[0], weights, low);
                add_runs<1>(sums[1], weights, high);
            }
            const QFactor coef = qfactor(job.coefs[term]);
            for (u32 h = 0; h < 2; h++) totals[h] = qmuladd(coef, qfold(sums[h]), totals[h]);
        }
        for (u32 h = 0; h < 2; h++) add_to_table(job.totals, lane + h * WARP, totals[h]);
    }
}

extern "C" __global__ void linear_tables_base(const TableJob* jobs, const u32* starts, u32 count) { linear_tables<u32, 4>(jobs, starts, count); }
extern "C" __global__ void linear_tables_ext(const TableJob* jobs, const u32* starts, u32 count) { linear_tables<QM31, 2>(jobs, starts, count); }

// Operations on the values of either field.
__device__ __forceinline__ void set_to_one(u32& v) { v = 1; }
__device__ __forceinline__ void set_to_one(QM31& v) { v = qone(); }
__device__ __forceinline__ u32 fmul(u32 x, u32 y) { return mmul(x, y); }
__device__ __forceinline__ QM31 fmul(QM31 x, QM31 y) { return qmul(x, y); }

// Returns sum + weight v. For a base value, the coordinates of the sum and of the result are any 32
// bits, which is all that a Gram table needs.
__device__ __forceinline__ QM31 add_weighted(QM31 sum, QM31 weight, u32 v) {
    auto shorten = [](u64 x) { return ((u32)x & P31) + __funnelshift_r((u32)x, (u32)(x >> 32), 31); };
    QSum x = qwide(weight, v, qsum(sum));
    return QM31{shorten(x.a), shorten(x.b), shorten(x.c), shorten(x.d)};
}
__device__ __forceinline__ QM31 add_weighted(QM31 sum, QM31 weight, QM31 v) { return qmuladd(qfactor(weight), v, sum); }

// The values of the runs 4 s + t that lane 4 g + t holds, in two halves of 16 runs.
template <typename F>
struct RunValues {
    F halves[2][4];
    __device__ __forceinline__ F& operator[](u32 s) { return halves[s / 4][s % 4]; }
};

__device__ __forceinline__ void add_products(GramSums& sums, const RunValues<QM31>& left, const RunValues<u32>& right, u32) {
    sums.add(GramSums::term(left.halves[0], right.halves[0]), GramSums::term(left.halves[1], right.halves[1]));
}
__device__ __forceinline__ void add_products(GramSums& sums, const RunValues<QM31>& left, const RunValues<QM31>& right, u32 last_run) {
    sums.add(left.halves[0], right.halves[0]);
    if (last_run >= STEP_GROUPS) sums.add(left.halves[1], right.halves[1]);
}

// The vectors of a group, which a warp fetches once for all of the group's steps. The first lanes
// hold those of the terms, and the last two those of the common factors.
struct GroupVectors {
    static constexpr u32 COMMON = WARP - 2;
    u32 first_term, terms;
    bool is_cubic;
    // An absent factor has the gap NO_SOURCE.
    RowVector own;

    __device__ __forceinline__ GroupVectors(const TableJob& job, u32 index) {
        const TermGroup group = job.groups[index];
        first_term = group.first, terms = group.end - group.first, is_cubic = group.common[1] != NO_SOURCE;
        u32 lane = threadIdx.x % WARP, factor = lane == COMMON ? group.common[0] : group.common[1];
        if (lane < terms) factor = job.factors[first_term + lane];
        own = factor == NO_SOURCE ? RowVector{0, 0, NO_SOURCE} : job.vectors[factor];
    }

    // Reads the vector of lane `holder` at `row`, a row of run 0, and at that row of the other runs.
    // A run after `last_run` is replaced by that one.
    template <typename F>
    __device__ __forceinline__ void read(u32 holder, u32 row, u32 last_run, RunValues<F>& out) const {
        const F* data = (const F*)((u64)from_lane((u32)(own.data >> 32), holder) << 32 | from_lane((u32)own.data, holder));
        u32 bits = from_lane(own.row_bits, holder), gap = from_lane(own.gap, holder);
        u32 t = threadIdx.x % 4, low_bits = bits & ~(bits + 1);
        auto address = [&](u32 run) {
            u32 own_row = row + GRAM_SIDE * run;
            return data + ((own_row & low_bits) | (own_row & (bits ^ low_bits)) >> gap);
        };
        const u32 rows = WARP * GRAM_SIDE;
        if (low_bits >= rows - 1 && row % rows < GRAM_SIDE && last_run == WARP - 1) {
            const F* first = address(t);
#pragma unroll
            for (u32 s = 0; s < GRAM_SIDE; s++) out[s] = first[4 * GRAM_SIDE * s];
        } else if (gap != NO_SOURCE) {
#pragma unroll
            for (u32 s = 0; s < GRAM_SIDE; s++) out[s] = *address(smaller(4 * s + t, last_run));
        } else {
#pragma unroll
            for (u32 s = 0; s < GRAM_SIDE; s++) set_to_one(out[s]);
        }
    }
};

// Adds the 32 runs of a group from `first` on, or as many as are left.
template <typename F>
__device__ __forceinline__ void add_gram_step(GramSums& sums, const TableJob& job, const GroupVectors& group, u32 first) {
    u32 lane = threadIdx.x % WARP, first_row = job.first_row + GRAM_SIDE * first, last_run = smaller(job.runs - first, WARP) - 1;
    QM31 weight = job.weights[first + smaller(lane, last_run)];
    if (lane > last_run) weight = qzero();
    RunValues<QM31> left = {};
    RunValues<F> right, values;
    // Only base values leave the registers to load both sides at once.
    const bool reads_ahead = sizeof(F) == sizeof(u32);
    if (reads_ahead) group.read(group.COMMON, first_row + lane / 4, last_run, right);
#pragma unroll 1
    for (u32 term = 0; term < group.terms; term++) {
        const QM31 coef = job.coefs[group.first_term + term];
        group.read(term, first_row + lane / 4, last_run, values);
        // Each lane multiplies one run's weight by the coefficient, for the eight that read the run.
        const QM31 scaled = qmul(weight, coef);
#pragma unroll
        for (u32 s = 0; s < GRAM_SIDE; s++) left[s] = add_weighted(left[s], from_lane(scaled, 4 * s + lane % 4), values[s]);
    }
    if (!reads_ahead) group.read(group.COMMON, first_row + lane / 4, last_run, right);
    if (group.is_cubic) {
        group.read(group.COMMON + 1, first_row + job.row_in_run, last_run, values);
#pragma unroll
        for (u32 s = 0; s < GRAM_SIDE; s++) right[s] = fmul(right[s], values[s]);
    }
    add_products(sums, left, right, last_run);
}

// A share consists of consecutive steps, most of which have the same group.
template <typename F>
__device__ __forceinline__ void gram_tables(const TableJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const TableJob& job = jobs[task.job];
#pragma unroll 1
    for (u32 share = task.thread / WARP; share < job.shares; share += task.threads / WARP) {
        GramSums sums = {};
        u32 size = job.steps / job.shares, longer = job.steps % job.shares;
        u32 step = share * size + smaller(share, longer), steps_left = size + (share < longer);
#pragma unroll 1
        for (u32 index = step / job.ranges, first = step % job.ranges * WARP; steps_left > 0; index++, first = 0) {
            const GroupVectors group(job, index);
#pragma unroll 1
            for (; first < job.runs && steps_left > 0; first += WARP, steps_left--) add_gram_step<F>(sums, job, group, first);
        }
#pragma unroll
        for (u32 e = 0; e < 2; e++) add_to_table(job.totals, 2 * (threadIdx.x % WARP) + e, sums.entry(e, qzero()));
    }
}

extern "C" __global__ void gram_tables_base(const TableJob* jobs, const u32* starts, u32 count) { gram_tables<u32>(jobs, starts, count); }
extern "C" __global__ void gram_tables_ext(const TableJob* jobs, const u32* starts, u32 count) { gram_tables<QM31>(jobs, starts, count); }

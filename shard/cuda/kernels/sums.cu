// Computes the sums of a sumcheck round, other than those of chips, in one launch. X is the lowest
// variable: f(X, i) is the line through f[2i] at X = 0 and f[2i+1] at X = 1.

// The kinds of sums, as in `backend/sums.rs`.
#define SUM_FIRST 0u
#define SUM_COLUMN 1u
#define SUM_LINEAR 2u
#define SUM_PRODUCT 3u

// One sum over i < n. The functions below say what its inputs are.
struct SumJob {
    const QM31* inputs[4];
    Total* totals;
    u64 n;
    u32 kind, input_count;
};

// Sums weights[i] column[i]. The inputs are the weights and the base-field column.
__device__ __forceinline__ void column_sum(const SumJob& job, Task task) {
    const QM31* weights = job.inputs[0];
    const u32* column = (const u32*)job.inputs[1];
    QSum sum = {};
#pragma unroll 2
    for (u64 i = task.thread, n = job.n; i < n; i += task.threads) qaccumulate(sum, weights[i], column[i]);
    QM31 sums[1] = {qfold(sum)};
    add_warp_totals<1>(sums, job.totals);
}

// Sums weights[i] f(X, i) at X = 0, 1. The inputs are the weights and f.
__device__ __forceinline__ void linear_sums(const SumJob& job, Task task) {
    const QM31 *weights = job.inputs[0], *f = job.inputs[1];
    QSum at0 = {}, at1 = {};
#pragma unroll 1
    for (u64 i = task.thread, n = job.n; i < n; i += task.threads) {
        QFactor weight = qfactor(weights[i]);
        qaccumulate(at0, weight, f[2 * i]);
        qaccumulate(at1, weight, f[2 * i + 1]);
    }
    QM31 sums[2] = {qfold(at0), qfold(at1)};
    add_warp_totals<2>(sums, job.totals);
}

// Adds the product of f(X, i) over `count` factors f to the sums at X = 0..3, for a task's i < n.
__device__ __forceinline__ void add_factor_products(QM31 (&sums)[4], const QM31* const* factors, u32 count, u64 n, Task task) {
#pragma unroll 1
    for (u64 i = task.thread; i < n; i += task.threads) {
        // The first two factors form a quadratic. Its second difference is constant, so three
        // multiplications give all four values.
        QM31 at0 = factors[0][2 * i], at1 = factors[0][2 * i + 1], second_difference = qzero();
        if (count > 1) {
            QM31 g0 = factors[1][2 * i], g1 = factors[1][2 * i + 1];
            QM31 leading = qmul(qsub(at1, at0), qsub(g1, g0));
            second_difference = qadd(leading, leading);
            at0 = qmul(at0, g0);
            at1 = qmul(at1, g1);
        }
        QM31 difference = qadd(qsub(at1, at0), second_difference), at2 = qadd(at1, difference);
        QM31 product[4] = {at0, at1, at2, qadd(at2, qadd(difference, second_difference))};
#pragma unroll 1
        for (u32 k = 2; k < count; k++) {
            QM31 f0 = factors[k][2 * i], f1 = factors[k][2 * i + 1];
            QM31 slope = qsub(f1, f0), f2 = qadd(f1, slope);
            product[0] = qmul(product[0], f0);
            product[1] = qmul(product[1], f1);
            product[2] = qmul(product[2], f2);
            product[3] = qmul(product[3], qadd(f2, slope));
        }
        for (u32 x = 0; x < 4; x++) sums[x] = qadd(sums[x], product[x]);
    }
}

// Sums the product of f(X, i) over all inputs f, at X = 0..3.
__device__ __forceinline__ void product_sums(const SumJob& job, Task task) {
    QM31 sums[4] = {};
    add_factor_products(sums, job.inputs, job.input_count, job.n, task);
    add_warp_totals<4>(sums, job.totals);
}

// Adds each job's sums to its totals. A job of kind SUM_FIRST adds element 0 of its only input.
extern "C" __global__ void round_sums(const SumJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const SumJob& job = jobs[task.job];
    u32 kind = job.kind;
    if (kind == SUM_PRODUCT) product_sums(job, task);
    else if (kind == SUM_LINEAR) linear_sums(job, task);
    else if (kind == SUM_COLUMN) column_sum(job, task);
    else if (task.thread < 4) atomicAdd(&job.totals->coordinates[task.thread], (u64)((const u32*)job.inputs[0])[task.thread]);
}

// One term of a weighted sum of products.
struct ProductJob {
    const QM31* factors[4];
    u32 weight[4], pairs, factor_count;
};

// Adds the weighted sums of all products at X = 0..3 to the same four totals.
extern "C" __global__ void weighted_products(const ProductJob* jobs, const u32* starts, u32 count, Total* totals) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const ProductJob& job = jobs[task.job];
    QM31 sums[4] = {};
    add_factor_products(sums, job.factors, job.factor_count, job.pairs, task);
    const QFactor weight = qfactor(QM31{job.weight[0], job.weight[1], job.weight[2], job.weight[3]});
    for (QM31& sum : sums) sum = qmul(weight, sum);
    add_warp_totals<4>(sums, totals);
}

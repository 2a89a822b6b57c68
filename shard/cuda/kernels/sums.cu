// Computes many sums in one launch: values of columns, and the first round of products. X is the
// lowest variable: f(X, i) is the line through f[2i] at X = 0 and f[2i+1] at X = 1.

// The kinds of sums, as in `backend/sums.rs`.
#define SUM_FIRST 0u
#define SUM_COLUMN 1u
#define SUM_PRODUCT 2u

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

// Sums the product of f(X, i) over all inputs f, at X = 0..3.
__device__ __forceinline__ void product_sums(const SumJob& job, Task task) {
    const QM31* const* factors = job.inputs;
    u32 count = job.input_count;
    QM31 sums[4] = {};
#pragma unroll 1
    for (u64 i = task.thread, n = job.n; i < n; i += task.threads) {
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
    add_warp_totals<4>(sums, job.totals);
}

// Adds each job's sums to its totals. A job of kind SUM_FIRST adds element 0 of its only input.
extern "C" __global__ void round_sums(const SumJob* jobs, const u32* starts, u32 count) {
    Task task = find_task(starts, count);
    if (task.job == count) return;
    const SumJob& job = jobs[task.job];
    u32 kind = job.kind;
    if (kind == SUM_PRODUCT) product_sums(job, task);
    else if (kind == SUM_COLUMN) column_sum(job, task);
    else if (task.thread < 4) atomicAdd(&job.totals->coordinates[task.thread], (u64)((const u32*)job.inputs[0])[task.thread]);
}

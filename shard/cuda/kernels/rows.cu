// Kernels over stacked rows of field elements or signed bytes: linear combinations, inner products
// and gathers.

// Computes weighted column sums of int8 rows. A slab is `rows` rows of `columns` entries; slab s
// uses weights[s * stride ..] and writes its own vector of sums. Each thread handles one column, so
// a block's reads are coalesced. The grid is ordered by slab, then by block of columns.
extern "C" __global__ void fold_int8(const signed char* data, u64 columns, u64 total_rows, u64 rows, const QM31* weights, u64 stride, QM31* out) {
    u64 per_slab = (columns + blockDim.x - 1) / blockDim.x;
    u64 slab = blockIdx.x / per_slab, column = (blockIdx.x % per_slab) * blockDim.x + threadIdx.x;
    if (column >= columns) return;
    u64 first = slab * rows, end = first + rows < total_rows ? first + rows : total_rows;
    const QM31* w = weights + slab * stride;
    // |byte| < 2^8 and a coordinate is below 2^31, so up to 2^24 rows cannot overflow. No matrix has that many.
    i64 a = 0, b = 0, c = 0, d = 0;
    for (u64 row = first; row < end; row++) {
        signed char v = data[row * columns + column];
        QM31 k = w[row - first];
        a += wide(v, k.a);
        b += wide(v, k.b);
        c += wide(v, k.c);
        d += wide(v, k.d);
    }
    out[slab * columns + column] = QM31{msigned(a), msigned(b), msigned(c), msigned(d)};
}

// Returns the inner product of `count` base-field values with weights. Each has its own stride.
__device__ __forceinline__ QM31 base_dot(const u32* values, u64 stride, const QM31* weights, u32 weight_stride, u32 count) {
    QSum sum = {};
#pragma unroll 1
    for (; count >= 8; count -= 8) {
#pragma unroll
        for (u32 k = 0; k < 8; k++, values += stride, weights += weight_stride) sum = qwide(*weights, *values, k % 4 ? sum : qease(sum));
    }
#pragma unroll 1
    for (; count > 0; count--, values += stride, weights += weight_stride) qaccumulate(sum, *weights, *values);
    return qfold(sum);
}

// Like fold_int8, for base-field elements.
extern "C" __global__ void fold_base(const u32* data, u64 columns, u64 total_rows, u64 rows, const QM31* weights, u64 stride, QM31* out) {
    u64 per_slab = (columns + blockDim.x - 1) / blockDim.x;
    u64 slab = blockIdx.x / per_slab, column = (blockIdx.x % per_slab) * blockDim.x + threadIdx.x;
    if (column >= columns) return;
    u64 first = slab * rows, end = first + rows < total_rows ? first + rows : total_rows;
    const QM31* w = weights + slab * stride;
    out[slab * columns + column] = base_dot(data + first * columns + column, columns, w, 1, (u32)(end - first));
}

// Like fold_int8, for extension-field elements.
extern "C" __global__ void fold_ext(const QM31* data, u64 columns, u64 total_rows, u64 rows, const QM31* weights, u64 stride, QM31* out) {
    u64 per_slab = (columns + blockDim.x - 1) / blockDim.x;
    u64 slab = blockIdx.x / per_slab, column = (blockIdx.x % per_slab) * blockDim.x + threadIdx.x;
    if (column >= columns) return;
    u64 first = slab * rows, end = first + rows < total_rows ? first + rows : total_rows;
    const QM31* w = weights + slab * stride;
    QM31 sum = qzero();
    for (u64 row = first; row < end; row++) sum = qadd(sum, qmul(w[row - first], data[row * columns + column]));
    out[slab * columns + column] = sum;
}

// Computes out[i] = sum_s slabs[s * columns + i]. Outputs beyond `columns` are zero.
extern "C" __global__ void sum_slabs(const QM31* slabs, u64 columns, u64 count, u64 n, QM31* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        QM31 sum = qzero();
        if (i < columns)
            for (u64 s = 0; s < count; s++) sum = qadd(sum, slabs[s * columns + i]);
        out[i] = sum;
    }
}

// Computes the inner product <data[slot * length ..], weights> for every slot, with one thread
// block per slot.
extern "C" __global__ void dots_int8(const signed char* data, u64 length, const QM31* weights, QM31* out) {
    SHARED(QM31, shared);
    i64 a = 0, b = 0, c = 0, d = 0;
    for (u64 i = threadIdx.x; i < length; i += blockDim.x) {
        signed char v = data[(u64)blockIdx.x * length + i];
        QM31 k = weights[i];
        a += wide(v, k.a);
        b += wide(v, k.b);
        c += wide(v, k.c);
        d += wide(v, k.d);
    }
    QM31 sums[1] = {QM31{msigned(a), msigned(b), msigned(c), msigned(d)}};
    block_sums<1>(sums, shared, out + blockIdx.x);
}

// Like dots_int8, for base-field elements.
extern "C" __global__ void dots_base(const u32* data, u64 length, const QM31* weights, QM31* out) {
    SHARED(QM31, shared);
    u32 count = ((u32)length + blockDim.x - 1 - threadIdx.x) / blockDim.x;
    QM31 sums[1] = {base_dot(data + blockIdx.x * length + threadIdx.x, blockDim.x, weights + threadIdx.x, blockDim.x, count)};
    block_sums<1>(sums, shared, out + blockIdx.x);
}

// Like dots_int8, for extension-field elements.
extern "C" __global__ void dots_ext(const QM31* data, u64 length, const QM31* weights, QM31* out) {
    SHARED(QM31, shared);
    QM31 sums[1] = {qzero()};
    for (u64 i = threadIdx.x; i < length; i += blockDim.x) sums[0] = qadd(sums[0], qmul(weights[i], data[(u64)blockIdx.x * length + i]));
    block_sums<1>(sums, shared, out + blockIdx.x);
}

// Gathers Merkle leaves one after another: out[k] = words[row * n + positions[k / rows]], with
// row = k mod rows.
extern "C" __global__ void gather_leaves(const u32* words, u64 n, u64 rows, const u64* positions, u64 total, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 k = (u64)blockIdx.x * blockDim.x + threadIdx.x; k < total; k += step) out[k] = words[(k % rows) * n + positions[k / rows]];
}

// Gathers blocks: out[k * width + w] = data[positions[k] * width + w].
extern "C" __global__ void gather_blocks(const u32* data, u64 width, const u64* positions, u64 total, u32* out) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 k = (u64)blockIdx.x * blockDim.x + threadIdx.x; k < total; k += step) out[k] = data[positions[k / width] * width + k % width];
}

// Scatters tiles: to[tiles[i / 2^log] 2^log + i mod 2^log] = from[i].
extern "C" __global__ void place_tiles(const QM31* from, const u64* tiles, u32 log, u64 n, QM31* to) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) to[(tiles[i >> log] << log) | (i & ((1ull << log) - 1))] = from[i];
}

// Copies runs of words, each given as (source address, destination address, length), with `per`
// thread blocks per run.
extern "C" __global__ void copy_runs(const u64* runs, u32 per) {
    const u64* run = runs + 3ull * (blockIdx.x / per);
    u64 step = (u64)per * blockDim.x;
    for (u64 i = (u64)(blockIdx.x % per) * blockDim.x + threadIdx.x; i < run[2]; i += step) ((u32*)run[1])[i] = ((const u32*)run[0])[i];
}

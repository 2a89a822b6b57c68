// Mixtures of experts. Route `row * active + slot` is a row's use of an expert. Each expert has a
// queue of its routes, which is cut into batches of `batch_size`. Products run over the batches, so
// they never read an unused expert, and the host need not know the routes.
//
// `counts` has the number of batches, followed by the length of each queue. It is zero between
// layers. The order of queues and batches depends on timing, but no result does.

struct Route { u32 expert; i32 weight; };

// The routes from place `first` of an expert's queue.
struct Batch { u32 expert, first; };

// Returns the key by which a group is ranked: the sum of its two best affinities, then its index.
__device__ __forceinline__ i32 group_key(const i32* affinities, u32 experts, u32 groups, u32 group) {
    i32 best = 0, second = 0;
#pragma unroll 1
    for (u32 e = group; e < experts; e += groups) {
        second = max(second, min(best, affinities[e]));
        best = max(best, affinities[e]);
    }
    return (best + second) * 256 + 255 - (i32)group;
}

// Chooses and weighs the experts of one row in each block, which has a thread for each expert. A
// queue has room for all rows. `acc` may be overwritten. With sigmoid routing, `sigmoids` has the
// table's sigmoids, its scores and the experts' biases; otherwise it is null.
extern "C" __global__ void route_rows(u32* acc, const u32* bias, const i32* sigmoids, u32 groups, u32 active_groups, u32 experts, u32 active, u32 renormalise, u32 has_sink, u32 shift, const u32* exponentials, u32 batch_size, Route* routes, u32* counts, u32* queues, Batch* batches) {
    u64* shared = shared_array<u64>();
    acc += (u64)blockIdx.x * experts;
    u32 expert = threadIdx.x, slot = active;
    bool exists = expert < experts;
    i32 logit = exists ? (i32)(acc[expert] + bias[expert]) >> LOGIT_DROP_LOG : 0;
    i32 value = logit, score = logit * (1 << LOGIT_SCALE_LOG) >> shift;
    if (sigmoids && exists) {
        u32 index = (u32)((logit >> LOGIT_LOW_LOG) + 32768) & 65535;
        value = sigmoids[index] + sigmoids[2 * 65536 + expert];
        score = sigmoids[65536 + index] >> shift;
        acc[expert] = (u32)value;
    }
    if (groups > 1) {
        __syncthreads();
        i32 own = group_key((const i32*)acc, experts, groups, expert % groups);
        u32 better = 0;
#pragma unroll 1
        for (u32 group = 0; group < groups; group++) better += group_key((const i32*)acc, experts, groups, group) > own;
        // Affinities are not negative, so the experts of an unused group rank last.
        if (better >= active_groups) value = -1;
        __syncthreads();
    }
    u64 key = exists ? (u64)descending((u32)value) << 32 | expert : ~0ull;
#pragma unroll 1
    for (u32 i = 0; i < active; i++)
        if (block_reduce(slot < active ? ~0ull : key, Least(), shared) == key) slot = i;
    bool is_counted = renormalise ? slot < active : exists;
    const i32 counted[1] = {is_counted ? score : NO_LOGIT};
    // A sigmoid is the softmax of its argument against a sink at zero.
    u32 lambda = softmax_normaliser(exponentials, WHOLE_MASS, has_sink && expert == 0 ? 0 : NO_LOGIT, counted, 1, [](u32) {});
    if (slot == active) return;
    u32 route = blockIdx.x * active + slot, place = atomicAdd(counts + 1 + expert, 1u);
    routes[route] = Route{expert, (i32)softmax_weight(exponentials, lambda, score)};
    queues[(u64)expert * gridDim.x + place] = route;
    if (place % batch_size == 0) batches[atomicAdd(counts, 1u)] = Batch{expert, place};
}

// The columns of a batch. A route has 2^limb_log of them, and `sharing` routes have the same input.
struct RoutedColumns {
    u32 count, limb_log, sharing;
    const u32* queue;

    __device__ __forceinline__ u32 input(u32 column) const { return column < count ? output(column) / sharing : 0; }
    __device__ __forceinline__ u32 output(u32 column) const { return queue[column >> limb_log] << limb_log | (column & limb_log); }
};

// The work of a block of a product with the experts. If it has no columns, the other fields are unset.
struct BatchTask {
    RoutedColumns columns;
    // Offset of the expert's matrix. Matrices are stored one after the other.
    u64 weights;
};

// The input of a route is its row if `limbs` is 1, and otherwise two columns of its own.
__device__ __forceinline__ BatchTask batch_task(u32 outputs, u32 stride, u32 limbs, u32 rows, u32 active, const u32* counts, const u32* queues, const Batch* batches, u32 max_batches, u32 batch_size) {
    if (blockIdx.x % max_batches >= counts[0]) return BatchTask{};
    Batch batch = batches[blockIdx.x % max_batches];
    u32 routes = smaller(batch_size, counts[1 + batch.expert] - batch.first);
    RoutedColumns columns{limbs * routes, limbs - 1, limbs == 1 ? active : 1, queues + (u64)batch.expert * rows + batch.first};
    return BatchTask{columns, 2ull * batch.expert * outputs * stride};
}

// Multiplies every route's input by its expert's matrix. A block computes WARP_OUTPUTS outputs of a
// batch of NARROW_BATCH routes.
extern "C" __global__ void multiply_experts(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 limbs, u32 rows, u32 active, const u32* counts, const u32* queues, const Batch* batches, u32 max_batches, u32* out) {
    BatchTask task = batch_task(outputs, stride, limbs, rows, active, counts, queues, batches, max_batches, NARROW_BATCH);
    if (task.columns.count == 0) return;
    u32 first_output = blockIdx.x / max_batches * WARP_OUTPUTS;
    weights += task.weights;
#if TENSOR_CORES
    if (task.columns.count <= NARROW_BATCH) multiply_block<NARROW_BATCH / 8>(weights, outputs, stride, digits, task.columns, first_output, 0, out);
    else multiply_block<2 * NARROW_BATCH / 8>(weights, outputs, stride, digits, task.columns, first_output, 0, out);
#else
    u32 end = smaller(first_output + WARP_OUTPUTS, outputs);
#pragma unroll 1
    for (u32 n = first_output + threadIdx.x / WARP * PLAIN_SIDE; n < end; n += blockDim.x / WARP * PLAIN_SIDE)
#pragma unroll 1
        for (u32 column = 0; column < task.columns.count; column += PLAIN_SIDE) multiply_square(weights, outputs, stride, digits, task.columns, n, column, out);
#endif
}

// The same for prefill and large batches. A block computes TILE_LINES outputs of WIDE_COLUMNS routes.
extern "C" __global__ void multiply_expert_tiles(const unsigned char* weights, u32 outputs, u32 stride, const unsigned char* digits, u32 limbs, u32 rows, u32 active, const u32* counts, const u32* queues, const Batch* batches, u32 max_batches, u32* out) {
#if TENSOR_CORES
    BatchTask task = batch_task(outputs, stride, limbs, rows, active, counts, queues, batches, max_batches, WIDE_COLUMNS);
    if (task.columns.count == 0) return;
    TileProduct<RoutedColumns> product{weights + task.weights, digits, outputs, stride, task.columns, blockIdx.x / max_batches * TILE_LINES, 0, 0, stride / STEP_INPUTS};
    if (task.columns.count <= WIDE_COLUMNS) product.store(product.multiply<WIDE_COLUMNS>(), out);
    else product.store(product.multiply<TILE_COLUMNS>(), out);
#endif
}

// Like `activate`, for routes, whose up projection is clamped and weighted. `bias` has a row like
// those of `acc` for each expert. `n` is the number of routes times `stride`.
extern "C" __global__ void activate_experts(const u32* acc, const u32* bias, const i32* activation, const Route* routes, u32 active, u32 scales_input, u32 min_up, u32 max_up, u32 shift, u32 inner, u32 low_bits, u32 stride, u32 n, unsigned char* digits, u32 clipped, const Row* rows, u32 layer, u32* overflow) {
    u32 i = thread_index(), index = i / stride, k = i % stride;
    if (i >= n) return;
    i32 v = 0;
    if (k < inner) {
        Route route = routes[index];
        acc += 2ull * index * inner + k;
        bias += 2ull * route.expert * inner + k;
        i32 gate = round_accumulator(acc[0], bias[0]), up = round_accumulator(acc[inner], bias[inner]);
        if (scales_input) gate = round_accumulator((u32)(route.weight * gate), 0);
        u32 f = (u32)activation[gate + 32768];
        if (is_clipped(f, clipped)) report_overflow(rows, index / active, layer, overflow);
        i32 weighted = coarsen((u32)(route.weight * min(max(up, (i32)min_up), (i32)max_up)), 15 - WEIGHTED_FRACTION_LOG);
        u32 whole = (u32)(weighted >> WEIGHTED_FRACTION_LOG), fraction = (u32)weighted % (1u << WEIGHTED_FRACTION_LOG);
        v = coarsen(f * whole + (u32)coarsen(f, WEIGHTED_FRACTION_LOG) * fraction, shift);
    }
    put_limbs(digits, stride, index, k, v, low_bits);
}

// Adds up the `values` accumulators of each row's routes, which gives `n` sums, and clears `counts`.
extern "C" __global__ void sum_routes(const u32* routed, u32 active, u32 values, u32 n, u32* acc, u32 experts, u32* counts) {
    u32 i = thread_index(), sum = 0;
    if (i <= experts) counts[i] = 0;
    if (i >= n) return;
#pragma unroll 4
    for (u32 slot = 0; slot < active; slot++) sum += routed[((u64)(i / values) * active + slot) * values + i % values];
    acc[i] = sum;
}

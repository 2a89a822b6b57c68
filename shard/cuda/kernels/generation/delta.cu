// The gated delta rule (`docs/specification/delta-rule.md`, "The integer function").
//
// A *group* is a key head with the `ratio` value heads that read it. Its channels are those of the
// query, of the key, and of each value head in turn. A row of `acc` has the channels of all groups,
// and then the two gates of each value head.
//
// A sequence has a record of the state that enters a chunk, and one of each row of that chunk:
//   state: for each group, its 3 earlier inputs; for each of its heads, a `Clock` and S, by key channel
//   row:   for each group, its inputs and its key; for each of its heads, a `Clock` and the update

// A number in two limbs, of which the low one is centred on zero.
struct __align__(4) Limbs { short low, high; };

// The clock after a row: its steps since the chunk began, and the fraction of a step that it carries.
// The padding keeps records aligned, and is written so that they can be copied whole.
struct __align__(16) Clock { u32 steps, fraction, padding[2]; };

// The records of one chunk. A state without an address is zero.
struct Records {
    u64 address;
    // Distance between the records of two rows.
    u32 row_bytes;
    // Whether the layers take turns in this memory, because it does not outlive the pass.
    u32 is_scratch;

    __device__ __forceinline__ char* of_layer(u64 offset) const { return (char*)address + (is_scratch ? 0 : offset); }
};

// The rows of a pass that lie in one chunk of one sequence. A slot is a row's place in its chunk.
// A full chunk stays open until another row follows, so a sequence's first run may be empty.
struct Run {
    // A sequence's last run has no `next_state`.
    Records state, rows, next_state;
    u32 first_row, first_slot, end_slot;
    // Index of the sequence's first run. The sequence's rows are consecutive in the pass.
    u32 first_run;
};

// Finds one group's part of a layer's records.
struct Group {
    u32 index, ratio, dim;
    u64 state_offset, row_offset;

    __device__ __forceinline__ u32 channels() const { return (2 + ratio) * dim; }

    __device__ __forceinline__ u32 state_head_bytes() const { return sizeof(Clock) + dim * dim * sizeof(Limbs); }

    __device__ __forceinline__ u32 row_head_bytes() const { return sizeof(Clock) + dim * sizeof(Limbs); }

    // Returns the inputs of the TAPS - 1 rows before the chunk, the earliest first.
    __device__ __forceinline__ short* tail(const Records& state) const {
        u64 bytes = (TAPS - 1) * channels() * sizeof(short) + ratio * state_head_bytes();
        return (short*)(state.of_layer(state_offset) + index * bytes);
    }

    __device__ __forceinline__ Clock* state_clock(const Records& state, u32 head) const {
        return (Clock*)((char*)(tail(state) + (TAPS - 1) * channels()) + (u64)head * state_head_bytes());
    }

    __device__ __forceinline__ Limbs* state(const Records& records, u32 head) const { return (Limbs*)(state_clock(records, head) + 1); }

    __device__ __forceinline__ short* inputs(const Records& rows, u32 slot) const {
        u64 bytes = (channels() + dim) * sizeof(short) + ratio * row_head_bytes();
        return (short*)(rows.of_layer(row_offset) + (u64)slot * rows.row_bytes + index * bytes);
    }

    __device__ __forceinline__ short* key(const Records& rows, u32 slot) const { return inputs(rows, slot) + channels(); }

    __device__ __forceinline__ Clock* clock(const Records& rows, u32 slot, u32 head) const { return (Clock*)((char*)(key(rows, slot) + dim) + head * row_head_bytes()); }

    __device__ __forceinline__ Limbs* update(const Records& rows, u32 slot, u32 head) const { return (Limbs*)(clock(rows, slot, head) + 1); }
};

// Returns the low `bits` bits of a signed value. `wrapped` gets a bit if that changes it.
__device__ __forceinline__ i32 wrap_to(i32 v, u32 bits, u32& wrapped) {
    i32 result = wrap_stream((u32)v, bits);
    wrapped |= (u32)(v ^ result);
    return result;
}

// Returns the row of a function's table for an accumulator that is rounded to 16 bits.
__device__ __forceinline__ u32 function_row(u32 acc, u32 shift, u32& wrapped) { return (u32)(wrap_to(coarsen(acc, shift), 16, wrapped) + FUNCTION_ROWS / 2); }

// Returns the thread's channel of the norm of a head. Threads without a channel must pass 0.
__device__ __forceinline__ i32 normalise_channel(i32 v, u64 eps, const u32* reciprocals) {
    return (short)(scale_element(v, norm_mantissa(square(v), eps, reciprocals)) >> 14);
}

// Returns a channel's input `distance` rows before the first that its sequence has in this pass.
__device__ __forceinline__ i32 recorded_input(const Group& group, const Run& first, u32 distance, u32 channel) {
    if (distance <= first.first_slot) return group.inputs(first.rows, first.first_slot - distance)[channel];
    if (!first.state.address) return 0;
    return group.tail(first.state)[(TAPS - 1 + first.first_slot - distance) * group.channels() + channel];
}

// The scales of the queries, the keys or the values. Only the first two have a norm.
struct Convolution {
    u64 eps;
    u32 shift;
    // Index of the first row of its SiLU among `functions`.
    u32 silu;
};

// Step 1: convolves one query, key or value head of one row in each block, with a thread for each
// channel. It records the inputs and the key, and writes `queries` by group and `values` by head.
// `taps` has TAPS entries for each channel of a row of `acc`, beginning with the row's own.
extern "C" __global__ void convolve_heads(const Row* rows, const Run* runs, u32 groups, u32 ratio, u32 dim, u64 state_offset, u64 row_offset, const u32* acc, const i32* functions, u32 layer, u32* overflow, const u32* row_runs, const Convolution* convolutions, const i32* taps, const u32* reciprocals, short* queries, i32* values) {
    u32 part = blockIdx.x % (2 + ratio), row = blockIdx.x / (2 + ratio) / groups, c = threadIdx.x;
    Group group{blockIdx.x / (2 + ratio) % groups, ratio, dim, state_offset, row_offset};
    Convolution convolution = convolutions[smaller(part, 2)];
    Run run = runs[row_runs[row]];
    u32 slot = run.first_slot + row - run.first_row;
    i32 activated = 0;
    if (c < dim) {
        Run first = runs[run.first_run];
        u32 channel = part * dim + c, output = group.index * group.channels() + channel;
        u32 row_outputs = groups * (group.channels() + 2 * ratio), earlier_rows = row - first.first_row;
        u32 sum = 0, wrapped = 0;
#pragma unroll
        for (u32 s = 0; s < TAPS; s++) {
            // Other blocks are recording this pass's rows, so those are read from the accumulators.
            i32 x = s <= earlier_rows ? round_accumulator(acc[(u64)(row - s) * row_outputs + output], 0) : recorded_input(group, first, s - earlier_rows, channel);
            sum += (u32)taps[TAPS * output + s] * (u32)x;
            if (s == 0) group.inputs(run.rows, slot)[channel] = (short)x;
        }
        activated = functions[convolution.silu + function_row(sum, convolution.shift, wrapped)];
        if (wrapped) report_overflow(rows, row, layer, overflow);
    }
    u64 row_group = (u64)row * groups + group.index;
    if (part >= 2) {
        if (c < dim) values[(row_group * ratio + part - 2) * dim + c] = activated;
        return;
    }
    i32 normed = normalise_channel(256 * activated, convolution.eps, reciprocals);
    if (c < dim) (part == 0 ? queries + row_group * dim : group.key(run.rows, slot))[c] = (short)normed;
}

// The constants of a value head.
struct DeltaHead { u64 eps; u32 bias, offset, gain, padding; };

// The two accumulators of a sum with limbs.
struct LimbSums {
    u32 low, high;

    __device__ __forceinline__ void add(i32 factor, Limbs limbs) {
        low += (u32)(factor * limbs.low);
        high += (u32)(factor * limbs.high);
    }

    __device__ __forceinline__ i32 join() const { return (i32)(high + (u32)coarsen(low, LIMB_BITS)); }

    // Rounds the sum to an update or an entry of the state, with this many bits.
    __device__ __forceinline__ Limbs settle(u32 bits, u32& wrapped) const {
        i32 v = coarsen((u32)join(), SETTLE_SHIFT), low_limb = wrap_stream((u32)v, LIMB_BITS);
        return Limbs{(short)low_limb, (short)wrap_to((v - low_limb) >> LIMB_BITS, bits - LIMB_BITS, wrapped)};
    }
};

// The factors of one entry of the state or of one update: in a row's update, and in its output.
struct __align__(8) RowFactors { i32 update, output; };

// The shared memory of `run_delta_rule`. The first arrays have an entry for each slot.
struct ChunkMemory {
    u32 rates[CHUNK], steps[CHUNK];
    // Beta and mu.
    i32 strengths[CHUNK], gains[CHUNK];
    // -A and B of the current row.
    RowFactors pairs[CHUNK];
    // -k' and q' of the current row, for each key channel.
    RowFactors faded[MAX_DELTA_DIM];
    // k'' of some key channels, for each slot.
    i32 written[CHUNK][ADVANCED_CHANNELS];
};
static_assert(sizeof(ChunkMemory) == CHUNK_MEMORY_BYTES, "the host reserves this much");

__device__ __forceinline__ u32 dot_pairs(u32 a, u32 b) { return (u32)((short)a * (short)b) + (u32)(((i32)a >> 16) * ((i32)b >> 16)); }

// Returns the product of two queries or keys, with 15 bits rounded off.
__device__ __forceinline__ i32 head_product(const short* first, const short* second, u32 dim) {
    u32 sum = 0;
#pragma unroll 1
    for (u32 i = 0; i < dim / 8; i++) {
        Bytes16 a = ((const Bytes16*)first)[i], b = ((const Bytes16*)second)[i];
        sum += dot_pairs(a.x, b.x) + dot_pairs(a.y, b.y) + dot_pairs(a.z, b.z) + dot_pairs(a.w, b.w);
    }
    return coarsen(sum, 15);
}

__device__ __forceinline__ i32 scaled(i32 factor, i32 v, u32 shift) { return coarsen((u32)factor * (u32)v, shift); }

// One value head in one chunk. All threads of a block call each method. Thread t works for slot t
// where the steps are by slot, and for channel t where they are by channel. The updates and the
// state of a value channel are only ever touched by its own thread, so they need no barrier.
struct HeadChunk {
    Group group;
    // The head's index in its group.
    u32 head;
    Run run;
    const i32* functions;
    ChunkMemory* shared;

    __device__ __forceinline__ i32 decay(u32 steps) const { return functions[DECAYS + smaller(steps, DECAY_END)]; }

    // Steps 2 and 3 for the run's rows. `gates` has the accumulators of the thread's slot.
    __device__ __forceinline__ void start(const u32* gates, u32 shift, const DeltaHead& constants, u32& wrapped) const {
        u32 t = threadIdx.x;
        bool is_new = t >= run.first_slot && t < run.end_slot;
        if (t < run.first_slot) shared->steps[t] = group.clock(run.rows, t, head)->steps;
        if (is_new) {
            u32 a = function_row(gates[0] + constants.bias, shift, wrapped), b = function_row(gates[1], shift, wrapped);
            shared->rates[t] = (u32)functions[RATES + (u32)functions[SLOWNESSES + a] + constants.offset];
            shared->strengths[t] = functions[STRENGTHS + b];
            shared->gains[t] = scaled((i32)constants.gain, functions[SIGMOIDS + b], DELTA_GAIN_SHIFT);
        }
        __syncthreads();
        if (is_new) {
            Clock clock = {};
            if (run.first_slot > 0) clock = *group.clock(run.rows, run.first_slot - 1, head);
            else if (run.state.address) clock = *group.state_clock(run.state, head);
#pragma unroll 1
            for (u32 j = run.first_slot; j <= t; j++) {
                u32 sum = clock.fraction + shared->rates[j];
                clock.steps += sum >> DECAY_LOG;
                clock.fraction = sum % (1u << DECAY_LOG);
            }
            shared->steps[t] = clock.steps;
            *group.clock(run.rows, t, head) = clock;
        }
        __syncthreads();
    }

    // Steps 4 and 5: the factors of the row at `slot`.
    __device__ __forceinline__ void find_factors(u32 slot, const short* query) const {
        u32 t = threadIdx.x, steps = shared->steps[slot];
        const short* key = group.key(run.rows, slot);
        i32 strength = shared->strengths[slot];
        if (t <= slot) {
            const short* earlier = group.key(run.rows, t);
            i32 fading = decay(steps - shared->steps[t]);
            i32 a = scaled(strength, scaled(fading, head_product(key, earlier, group.dim), DECAY_LOG), 15);
            shared->pairs[t] = RowFactors{-a, scaled(fading, head_product(query, earlier, group.dim), 15)};
        }
        if (t < group.dim) {
            i32 fading = decay(steps);
            shared->faded[t] = RowFactors{-scaled(scaled(fading, strength, DECAY_LOG), key[t], 15), scaled(fading, query[t], 15)};
        }
        __syncthreads();
    }

    // Step 6: records the update of the row at `slot`, and replaces its values by its outputs.
    __device__ __forceinline__ void sum_row(u32 slot, i32* values, u32& wrapped) const {
        u32 t = threadIdx.x;
        if (t < group.dim) {
            u32 gain = (u32)shared->gains[slot], v = (u32)values[t];
            LimbSums update{gain % (1u << LIMB_BITS) * v, (gain >> LIMB_BITS) * v}, output = {};
            const Limbs* state = group.state(run.state, head) + t;
#pragma unroll 8
            for (u32 c = 0; c < (run.state.address ? group.dim : 0); c++) {
                RowFactors factors = shared->faded[c];
                Limbs entry = state[c * group.dim];
                update.add(factors.update, entry);
                output.add(factors.output, entry);
            }
#pragma unroll 8
            for (u32 j = 0; j < slot; j++) {
                RowFactors factors = shared->pairs[j];
                Limbs earlier = group.update(run.rows, j, head)[t];
                update.add(factors.update, earlier);
                output.add(factors.output, earlier);
            }
            Limbs own = update.settle(UPDATE_BITS, wrapped);
            group.update(run.rows, slot, head)[t] = own;
            output.add(shared->pairs[slot].output, own);
            values[t] = wrap_to(output.join(), OUTPUT_BITS, wrapped);
        }
        __syncthreads();
    }

    // Hands the clock's fraction and the last inputs of a whole chunk to the next state.
    __device__ __forceinline__ void carry_over() const {
        if (threadIdx.x == 0) *group.state_clock(run.next_state, head) = Clock{0, group.clock(run.rows, CHUNK - 1, head)->fraction, {0, 0}};
        // The heads of a group divide its channels.
#pragma unroll 1
        for (u32 c = head * blockDim.x + threadIdx.x; c < group.channels(); c += group.ratio * blockDim.x)
#pragma unroll
            for (u32 i = 0; i < TAPS - 1; i++) group.tail(run.next_state)[i * group.channels() + c] = group.inputs(run.rows, CHUNK - (TAPS - 1) + i)[c];
    }

    // Step 6: writes the state that follows a whole chunk, ADVANCED_CHANNELS key channels at a time.
    __device__ __forceinline__ void advance(u32& wrapped) const {
        u32 t = threadIdx.x, steps = shared->steps[CHUNK - 1];
        i32 fading = decay(steps);
#pragma unroll 1
        for (u32 first = 0; first < group.dim; first += ADVANCED_CHANNELS) {
            if (t < CHUNK) {
                i32 row_fading = decay(steps - shared->steps[t]);
#pragma unroll
                for (u32 i = 0; i < ADVANCED_CHANNELS; i++) shared->written[t][i] = scaled(row_fading, group.key(run.rows, t)[first + i], 15);
            }
            __syncthreads();
            if (t < group.dim) {
                LimbSums sums[ADVANCED_CHANNELS] = {};
#pragma unroll 2
                for (u32 j = 0; j < CHUNK; j++) {
                    Limbs update = group.update(run.rows, j, head)[t];
#pragma unroll
                    for (u32 i = 0; i < ADVANCED_CHANNELS; i++) sums[i].add(shared->written[j][i], update);
                }
#pragma unroll
                for (u32 i = 0; i < ADVANCED_CHANNELS; i++) {
                    u32 entry = (first + i) * group.dim + t;
                    if (run.state.address) sums[i].add(fading, group.state(run.state, head)[entry]);
                    group.state(run.next_state, head)[entry] = sums[i].settle(STATE_BITS, wrapped);
                }
            }
            __syncthreads();
        }
    }
};

// Steps 2 to 6: takes one value head of one sequence through its rows in each block, and replaces
// their `values` by their outputs. A block has CHUNK threads, or `dim` if that is more. Sequence s has
// the runs from `sequence_runs[s]` to `sequence_runs[s + 1]`.
extern "C" __global__ void run_delta_rule(const Row* rows, const Run* runs, u32 groups, u32 ratio, u32 dim, u64 state_offset, u64 row_offset, const u32* acc, const i32* functions, u32 layer, u32* overflow, const u32* sequence_runs, const DeltaHead* constants, u32 gate_shift, const short* queries, i32* values) {
    u32 heads = groups * ratio, head = blockIdx.x % heads, sequence = blockIdx.x / heads;
    Group group{head / ratio, ratio, dim, state_offset, row_offset};
    u32 first_gate = groups * group.channels(), row_outputs = first_gate + 2 * heads;
#pragma unroll 1
    for (u32 index = sequence_runs[sequence]; index < sequence_runs[sequence + 1]; index++) {
        HeadChunk chunk{group, head % ratio, runs[index], functions, shared_array<ChunkMemory>()};
        const Run& run = chunk.run;
        u32 wrapped = 0, own_row = run.first_row + threadIdx.x - run.first_slot;
        chunk.start(acc + (u64)own_row * row_outputs + first_gate + 2 * head, gate_shift, constants[head], wrapped);
#pragma unroll 1
        for (u32 slot = run.first_slot; slot < run.end_slot; slot++) {
            u64 row = run.first_row + slot - run.first_slot;
            chunk.find_factors(slot, queries + (row * groups + group.index) * dim);
            chunk.sum_row(slot, values + (row * heads + head) * dim, wrapped);
        }
        if (run.next_state.address) {
            chunk.carry_over();
            chunk.advance(wrapped);
        }
        // A sequence's rows in a pass are either all padding or none.
        if (wrapped) report_overflow(rows, run.first_row, layer, overflow);
    }
}

// Step 7: normalises one head's output for one row in each block, with a thread for each channel.
extern "C" __global__ void normalise_outputs(const DeltaHead* constants, u32 heads, u32 dim, const u32* reciprocals, i32* values) {
    i32* own = values + (u64)blockIdx.x * dim + threadIdx.x;
    i32 normed = normalise_channel(threadIdx.x < dim ? *own : 0, constants[blockIdx.x % heads].eps, reciprocals);
    if (threadIdx.x < dim) *own = normed;
}

// Like `split_mix`, for the mix of attention or the normalised outputs of the delta rule, but first
// multiplies each input by the activation of its gate. A row of `gates` has `inputs` accumulators.
extern "C" __global__ void gate_mix(const u32* mix, const u32* low_mix, u32 mix_width, const u32* sources, u32 inputs, u32 shift, u32 low_bits, u32 stride, u32 n, unsigned char* digits, const u32* gates, const i32* activation, u32 gate_shift, u32 clipped, const Row* rows, u32 layer, u32* overflow) {
    u32 i = thread_index(), row = i / stride, k = i % stride;
    if (i >= n) return;
    i32 gated = 0;
    if (k < inputs) {
        i32 gate = activation[round_accumulator(gates[(u64)row * inputs + k], 0) + 32768];
        if (is_clipped((u32)gate, clipped)) report_overflow(rows, row, layer, overflow);
        gated = scaled(gate, round_mix(mix, low_mix, (u64)row * mix_width + sources[k], shift), gate_shift);
    }
    put_limbs(digits, stride, row, k, gated, low_bits);
}

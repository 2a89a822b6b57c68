// The witness of a delta slice (`docs/specification/delta-rule.md`). The columns' order in each kernel
// is that of `backend/layer/int16/delta.rs`, which also checks the constants.
//
// A *unit* is one set of heads in one aligned block, and has its own columns. A *line* is one row of one
// head, numbered by set, block, head and row. Arrays are indexed by channel or key, and then by line.
#define DELTA_CHUNK 64u
#define DELTA_TAPS 4u
#define DELTA_MAX_DIM 128u
#define DELTA_DECAY_LOG 14
#define DELTA_DECAY_END 10647
#define DELTA_FAR ((1 << 20) + (1 << DELTA_DECAY_LOG))
#define DELTA_LIMB_BITS 10
#define DELTA_SETTLE_SHIFT 4
#define DELTA_GAIN_SHIFT 12
#define DELTA_UPDATE_BITS 20
#define DELTA_STATE_BITS 22
#define DELTA_OUTPUT_BITS 26

// One chunk of aligned rows.
struct DeltaChunk {
    // The slot that gets the state after the chunk, or null.
    short* slot;
    // The token rows of its sequence, and the number of them before the chunk.
    u32 first_row, end_row, position;
    // Whether the next state is computed, and whether a link is cut before the chunk.
    u32 is_advanced, starts_at_cut, unused;
};

// The constants of a value head.
struct DeltaConstants { u32 bias, offset, gain; };

// The sizes of a slice, and the rows of its text.
struct DeltaShape {
    const DeltaChunk* chunks;
    // The slot from which a link starts, or null.
    const short* inherited;
    u32 row_log, chunk_log, set_log, dim_log, blocks, key_sets, value_sets;
    // The token rows, and those that are not padding.
    u32 rows, tokens, unused;

    __device__ __forceinline__ u32 unit_log() const { return row_log + set_log; }
    __device__ __forceinline__ u32 lines(u32 sets) const { return sets * blocks << unit_log(); }

    // Returns the line of a head, counted from the first set of its array, in an aligned row.
    __device__ __forceinline__ u32 line(u32 head, u32 row) const {
        return (((((head >> set_log) * blocks + (row >> row_log)) << set_log) + (head & ((1u << set_log) - 1))) << row_log) + (row & ((1u << row_log) - 1));
    }
    __device__ __forceinline__ u32 head_of(u32 line) const { return ((line >> unit_log()) / blocks << set_log) + (line >> row_log & ((1u << set_log) - 1)); }
    __device__ __forceinline__ u32 row_of(u32 line) const { return ((line >> unit_log()) % blocks << row_log) + (line & ((1u << row_log) - 1)); }
    __device__ __forceinline__ u32 place(u32 row) const { return row & ((1u << chunk_log) - 1); }

    // Returns the line of the key head that a value head's line reads.
    __device__ __forceinline__ u32 key_line(u32 line) const { return line % lines(key_sets); }

    // Returns the cell of a line in the columns that have 2^index_log cells for each.
    __device__ __forceinline__ u64 cell(u32 line, u32 index, u32 index_log) const {
        return ((((u64)(line >> unit_log()) << index_log) + index) << unit_log()) + (line & ((1u << unit_log()) - 1));
    }

    // Returns the index of a head's channel, counted from the first set of its array.
    __device__ __forceinline__ u32 channel(u32 head, u32 c) const { return ((((head >> set_log) << dim_log) + c) << set_log) + (head & ((1u << set_log) - 1)); }

    // Returns the token row that is `back` positions before an aligned row, or NO_INDEX.
    __device__ __forceinline__ u32 source(u32 row, u32 back) const {
        const DeltaChunk& chunk = chunks[row >> chunk_log];
        u32 position = chunk.position + place(row), token_row = chunk.first_row + position - back;
        return position >= back && token_row < chunk.end_row ? token_row : NO_INDEX;
    }

    // Returns the offsets in a slot of one limb of a head's state, and of a projected channel's tail.
    __device__ __forceinline__ u32 state_offset(u32 head, u32 limb) const { return (head + (((head >> set_log) + limb) << set_log)) << 2 * dim_log; }
    __device__ __forceinline__ u32 tail_offset(u32 channel) const { return (2 * value_sets << (set_log + 2 * dim_log)) + DELTA_TAPS * channel; }
    __device__ __forceinline__ u32 first_value_head() const { return 2 * key_sets << set_log; }
};

// The values of one line that later kernels read.
struct DeltaLine { i32 clock, fraction, strength, gain, decay, weight, to_end, whole; };

// A number in two limbs, of which the low one is centred on zero.
struct __align__(4) DeltaLimbs { short low, high; };

// The factors of one entry of the state or of one update: in a row's update, and in its output.
struct __align__(4) DeltaFactors { short update, output; };

// Returns the low `bits` bits of a signed value. `wrapped` gets a bit if that changes it.
__device__ __forceinline__ i32 wrap_bits(i32 v, u32 bits, u32& wrapped) {
    i32 result = (i32)((u32)v << (32 - bits)) >> (32 - bits);
    wrapped |= (u32)(v ^ result);
    return result;
}

__device__ __forceinline__ i32 times(i32 factor, i32 v, u32 shift) { return round_off((u32)factor * (u32)v, shift); }
__device__ __forceinline__ i32 decay_after(const i32* decays, i32 steps) { return decays[smaller((u32)steps, DELTA_DECAY_END)]; }

// Returns the multiple of 2^14 that brings an index into the table of decays.
__device__ __forceinline__ i32 far_part(i32 index) { return max(index - DELTA_DECAY_END, 0) >> DELTA_DECAY_LOG; }

// The two accumulators of a sum with limbs.
struct DeltaSums {
    u32 low, high;

    __device__ __forceinline__ void add(i32 factor, DeltaLimbs limbs) {
        low += (u32)(factor * limbs.low);
        high += (u32)(factor * limbs.high);
    }

    __device__ __forceinline__ i32 join() const { return (i32)(high + (u32)round_off(low, DELTA_LIMB_BITS)); }

    // Rounds the sum to an update or an entry of the state, with this many bits.
    __device__ __forceinline__ DeltaLimbs settle(u32 bits, u32& wrapped) const {
        u32 unused = 0;
        i32 v = round_off((u32)join(), DELTA_SETTLE_SHIFT), low_limb = wrap_bits(v, DELTA_LIMB_BITS, unused);
        return DeltaLimbs{(short)low_limb, (short)wrap_bits((v - low_limb) >> DELTA_LIMB_BITS, bits - DELTA_LIMB_BITS, wrapped)};
    }

    // The bits of the low accumulator's carry above the low 16.
    __device__ __forceinline__ i32 top() const { return round_off(low, DELTA_LIMB_BITS) >> 16; }

    // The part of the sum that `result` lacks: the `shift` bits rounded off, and any wraparound.
    __device__ __forceinline__ i32 dropped(i32 result, u32 shift) const { return (i32)((u32)join() + (1u << shift >> 1) - ((u32)result << shift)); }
    __device__ __forceinline__ i32 dropped(DeltaLimbs result) const { return dropped(result.low + result.high * (1 << DELTA_LIMB_BITS), DELTA_SETTLE_SHIFT); }
};

// Rounds the accumulators of the gates, whose blocks have 2^block_log outputs. The result is indexed by
// decay or strength, head and token row.
extern "C" __global__ void delta_gates(const DeltaShape* shape, const u32* sums, const DeltaConstants* heads, u32 block_log, u32 shift, u32* has_wrapped, u64 n, i32* out) {
    const DeltaShape s = *shape;
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 gate = i / s.rows, row = i % s.rows, output = ((gate >> s.set_log) << block_log) + (gate & ((1u << s.set_log) - 1)), wrapped = 0;
        out[i] = wrap_bits(round_off(sums[output * s.rows + row] + (gate < s.value_sets << s.set_log ? heads[gate].bias : 0), shift), 16, wrapped);
        if (wrapped && row < s.tokens) *has_wrapped = 1;
    }
}

// Convolves the queries, the keys or the values, which begin at `first_set` of `projected`, and
// returns their SiLU, shifted left by `lift` bits. `taps` is indexed by the channel in its set, set and
// tap. Their columns exist once for each set, so its first block writes them.
extern "C" __global__ void delta_convolve(const DeltaShape* shape, const i32* projected, const i32* taps, u32 first_set, u32 shift, const i32* silus, u32 lift, const u64* at, u32 log, u32* has_wrapped, u64 n, i32* out) {
    const DeltaShape s = *shape;
    const u32 kinds = 4 + 4 * DELTA_TAPS, lines = (u32)(n >> s.dim_log);
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 c = i / lines, line = i % lines, head = (first_set << s.set_log) + s.head_of(line), row = s.row_of(line), channel = s.channel(head, c);
        u32 in_set = channel & ((1u << (s.set_log + s.dim_log)) - 1), sum = 0, wrapped = 0;
        u64 cell = s.cell(line, c, s.dim_log);
#pragma unroll 1
        for (u32 back = 0; back < DELTA_TAPS; back++) {
            u32 source = s.source(row, back);
            i32 x = source != NO_INDEX ? projected[channel * s.rows + source] : s.inherited && row < back ? s.inherited[s.tail_offset(channel + 1) + row - back] : 0;
            i32 tap = taps[(in_set * (2 * s.key_sets + s.value_sets) + (head >> s.set_log)) * DELTA_TAPS + back];
            sum += (u32)tap * (u32)x;
#pragma unroll 1
            for (u32 copy = 0; copy < 2; copy++) {
                put(at, kinds, 4 + 4 * back + copy, log, cell, x);
                if (row >> s.row_log == 0) put(at, kinds, 6 + 4 * back + copy, log, cell, tap);
            }
        }
        i32 y = wrap_bits(round_off(sum, shift), 16, wrapped), silu = silus[y + 32768];
        if (wrapped && s.source(row, 0) < s.tokens) *has_wrapped = 1;
        put(at, kinds, 0, log, cell, y);
        put(at, kinds, 1, log, cell, silu);
        put(at, kinds, 2, log, cell, silu & 255);
        put(at, kinds, 3, log, cell, silu >> 8);
        out[i] = silu * (1 << lift);
    }
}

// Multiplies each row's key and query by every key of its chunk, and rounds both products.
extern "C" __global__ void delta_products(const DeltaShape* shape, const i32* queries, const i32* keys, const u64* at, u32 log, u64 n, WordRun<2>* out) {
    const DeltaShape s = *shape;
    const u32 lines = s.lines(s.key_sets);
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 key = i / lines, line = i % lines, place = s.place(line), with_key = 0, with_query = 0;
#pragma unroll 4
        for (u32 c = 0; c < 1u << s.dim_log; c++) {
            u32 other = (u32)keys[c * lines + line - place + key];
            with_key += other * (u32)keys[c * lines + line];
            with_query += other * (u32)queries[c * lines + line];
        }
        i32 kk = key < place ? round_off(with_key, 15) : 0, qk = round_off(with_query, 15);
        u64 cell = s.cell(line, key, s.chunk_log);
        put(at, 4, 0, log, cell, kk);
        put(at, 4, 1, log, cell, (i32)with_key);
        put(at, 4, 2, log, cell, qk);
        put(at, 4, 3, log, cell, (i32)with_query);
        out[i] = WordRun<2>{{(u32)kk, (u32)qk}};
    }
}

// Takes one value head through all chunks in each block, with a thread for each place. It computes the
// gates' functions, the clock, and the factors that follow from them.
extern "C" __global__ void delta_clocks(const DeltaShape* shape, const i32* gates, const DeltaConstants* heads, const i32* slownesses, const i32* sigmoids, const i32* strengths, const i32* rates, const i32* decays, const u64* at, u32 log, DeltaLine* out) {
    SHARED(i32, chunk_rates);
    const DeltaShape s = *shape;
    const u32 head = blockIdx.x, places = 1u << s.chunk_log, t = threadIdx.x;
    const DeltaConstants constants = heads[head];
    u64 fraction = 0;
#pragma unroll 1
    for (u32 first = 0; first < s.blocks << s.row_log; first += places) {
        const DeltaChunk chunk = s.chunks[first >> s.chunk_log];
        if (chunk.position == 0) fraction = s.inherited ? s.inherited[s.tail_offset(s.channel(s.first_value_head() + head, 0))] : 0;
        u32 source = t < places ? s.source(first + t, 0) : NO_INDEX;
        i32 a = source != NO_INDEX ? gates[head * s.rows + source] : 0, b = source != NO_INDEX ? gates[(gridDim.x + head) * s.rows + source] : 0;
        i32 slowness = slownesses[a + 32768], index = slowness + (i32)constants.offset, rate = index < 65536 ? rates[index] : 0;
        if (t < places) chunk_rates[t] = rate;
        __syncthreads();
        // The sums of rates up to the row before, and up to the chunk's end.
        u64 before = fraction, total = fraction;
#pragma unroll 1
        for (u32 j = 0; j < places; j++) {
            total += chunk_rates[j];
            if (j < t) before = total;
        }
        __syncthreads();
        const u32 mask = (1u << DELTA_DECAY_LOG) - 1;
        fraction = total & mask;
        if (t >= places) continue;
        i32 sigmoid = sigmoids[b + 32768], last = (i32)(total >> DELTA_DECAY_LOG);
        DeltaLine own{(i32)((before + rate) >> DELTA_DECAY_LOG), (i32)((before + rate) & mask), strengths[b + 32768], times((i32)constants.gain, sigmoid, DELTA_GAIN_SHIFT)};
        own.decay = decay_after(decays, own.clock);
        own.weight = times(own.decay, own.strength, DELTA_DECAY_LOG);
        own.to_end = chunk.is_advanced ? decay_after(decays, last - own.clock) : 0;
        own.whole = chunk.is_advanced ? decay_after(decays, last) : 0;
        u32 line = s.line(head, first + t);
        out[line] = own;
        const i32 values[] = {a, a, b, b, slowness, rate, own.fraction, (i32)(before & mask), own.clock, (i32)(before >> DELTA_DECAY_LOG), chunk.is_advanced ? last : 0, sigmoid, own.strength,
                              own.gain % (1 << DELTA_LIMB_BITS), own.gain >> DELTA_LIMB_BITS, own.decay, far_part(own.clock), own.weight, own.to_end, far_part((chunk.is_advanced ? last : DELTA_FAR) - own.clock), own.whole, own.whole};
        const u32 kinds = sizeof(values) / sizeof(i32);
#pragma unroll
        for (u32 kind = 0; kind < kinds; kind++) put(at, kinds, kind, log, line, values[kind]);
    }
}

// Computes the factors with which each row reads each update of its chunk.
extern "C" __global__ void delta_pairs(const DeltaShape* shape, const DeltaLine* rows, const WordRun<2>* products, const i32* decays, const u64* at, u32 log, u64 n, DeltaFactors* out) {
    const DeltaShape s = *shape;
    const u32 lines = s.lines(s.value_sets);
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 key = i / lines, line = i % lines, place = s.place(line);
        WordRun<2> product = products[key * s.lines(s.key_sets) + s.key_line(line)];
        i32 key_clock = rows[line - place + key].clock, steps = rows[line].clock - key_clock, decay = key <= place ? decay_after(decays, steps) : 0;
        i32 overlap = times(decay, (i32)product.w[0], DELTA_DECAY_LOG);
        DeltaFactors factors{(short)times(rows[line].strength, overlap, 15), (short)times(decay, (i32)product.w[1], 15)};
        const i32 values[] = {key_clock, decay, far_part(steps + (key > place ? DELTA_FAR : 0)), overlap, factors.update, factors.output};
#pragma unroll
        for (u32 kind = 0; kind < 6; kind++) put(at, 6, kind, log, s.cell(line, key, s.chunk_log), values[kind]);
        out[i] = factors;
    }
}

// Scales each row's key and query by their decays. `written` gets the key as it enters the next state,
// indexed by line and then by channel.
extern "C" __global__ void delta_faded(const DeltaShape* shape, const DeltaLine* rows, const i32* queries, const i32* keys, const u64* at, u32 log, short* written, u64 n, DeltaFactors* out) {
    const DeltaShape s = *shape;
    const u32 lines = s.lines(s.value_sets);
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 c = i / lines, line = i % lines, own = c * s.lines(s.key_sets) + s.key_line(line);
        DeltaFactors factors{(short)times(rows[line].weight, keys[own], 15), (short)times(rows[line].decay, queries[own], 15)};
        const i32 values[] = {factors.update, factors.output, (short)times(rows[line].to_end, keys[own], 15)};
#pragma unroll
        for (u32 kind = 0; kind < 3; kind++) put(at, 3, kind, log, s.cell(line, c, s.dim_log), values[kind]);
        written[(line << s.dim_log) + c] = (short)values[2];
        out[i] = factors;
    }
}

// Runs the recurrence. Given the factors, the value channels are independent, so each block takes one
// channel of one head through all chunks. Its threads are the places of a chunk, and for the next state
// the key channels. `states` has the columns with a cell for each entry of each chunk's state. If every
// state is 0, it is null, like `faded` and `written`.
extern "C" __global__ void delta_recurrence(const DeltaShape* shape, const DeltaLine* rows, const i32* silu, const DeltaFactors* pairs, const DeltaFactors* faded, const short* written, const u64* at, u32 log, const u64* states, u32 state_log, u32* has_wrapped, i32* out) {
    SHARED(DeltaLimbs, state);
    DeltaLimbs* updates = state + DELTA_MAX_DIM;
    const DeltaShape s = *shape;
    const u32 dim = 1u << s.dim_log, head = blockIdx.x >> s.dim_log, c = blockIdx.x % dim, places = 1u << s.chunk_log, t = threadIdx.x, lines = s.lines(s.value_sets);
#pragma unroll 1
    for (u32 first = 0; first < s.blocks << s.row_log; first += places) {
        const DeltaChunk chunk = s.chunks[first >> s.chunk_log];
        for (u32 i = t; i < dim && chunk.position == 0; i += blockDim.x)
            state[i] = s.inherited ? DeltaLimbs{s.inherited[s.state_offset(head, 0) + c * dim + i], s.inherited[s.state_offset(head, 1) + c * dim + i]} : DeltaLimbs{0, 0};
        __syncthreads();
        // Threads without a place repeat the work of one that has it, and write nothing.
        const u32 first_line = s.line(head, first), line = first_line + s.place(t);
        DeltaSums predicted = {}, output = {}, update = {};
#pragma unroll 8
        for (u32 i = 0; i < (states ? dim : 0); i++) {
            DeltaFactors factors = faded[i * lines + line];
            predicted.add(factors.update, state[i]);
            output.add(factors.output, state[i]);
        }
        const u32 gain = (u32)rows[line].gain, value = (u32)silu[c * lines + line];
        u32 wrapped = 0;
#pragma unroll 1
        for (u32 j = 0; j < places; j++) {
            // A row's factors are 0 for the updates after its own, so its sums then stay as they are.
            DeltaFactors factors = pairs[j * lines + line];
            if (t == j) {
                update = DeltaSums{gain % (1u << DELTA_LIMB_BITS) * value - predicted.low, (gain >> DELTA_LIMB_BITS) * value - predicted.high};
                updates[j] = update.settle(DELTA_UPDATE_BITS, wrapped);
            }
            __syncthreads();
            predicted.add(factors.update, updates[j]);
            output.add(factors.output, updates[j]);
        }
        if (t < places) {
            i32 o = out[c * lines + line] = wrap_bits(output.join(), DELTA_OUTPUT_BITS, wrapped);
            const i32 values[] = {(i32)predicted.low, (i32)predicted.high, updates[t].low, updates[t].high, update.top(), update.dropped(updates[t]),
                                  (i32)output.low, (i32)output.high, o & 255, o >> 8 & 255, o >> 16, output.top(), output.dropped(o, 0)};
#pragma unroll
            for (u32 kind = 0; kind < 13; kind++) put(at, 13, kind, log, s.cell(line, c, s.dim_log), values[kind]);
            if (wrapped && s.source(first + t, 0) < s.tokens) *has_wrapped = 1;
        }
#pragma unroll 1
        for (u32 i = t; i < dim && states; i += blockDim.x) {
            DeltaSums added = {};
#pragma unroll 8
            for (u32 j = 0; j < places; j++) added.add(written[((first_line + j) << s.dim_log) + i], updates[j]);
            DeltaSums sums = added;
            DeltaLimbs own = state[i], start = chunk.starts_at_cut ? own : DeltaLimbs{0, 0};
            sums.add(rows[first_line].whole, own);
            wrapped = 0;
            DeltaLimbs next = state[i] = sums.settle(DELTA_STATE_BITS, wrapped);
            if (wrapped && s.source(first + places - 1, 0) < s.tokens) *has_wrapped = 1;
            const u32 entry = c * dim + i;
            const i32 values[] = {own.low, own.high, start.low, start.low, start.high, start.high, (i32)added.low, (i32)added.high, next.low, next.high, sums.top(), sums.dropped(next)};
#pragma unroll
            for (u32 kind = 0; kind < 12; kind++) put(states, 12, kind, state_log, s.cell(first_line + s.place(entry), entry >> s.chunk_log, 2 * s.dim_log - s.chunk_log), values[kind]);
            if (chunk.slot) {
                chunk.slot[s.state_offset(head, 0) + entry] = next.low;
                chunk.slot[s.state_offset(head, 1) + entry] = next.high;
            }
        }
        __syncthreads();
    }
}

// Writes the tails of the slot after a link's first `end` rows: for each of the `n` projected channels,
// its head's fraction if it has one, and the inputs that the convolution reads next.
extern "C" __global__ void delta_tails(const DeltaShape* shape, const DeltaLine* rows, const i32* projected, u32 end, u64 n, short* slot) {
    const DeltaShape s = *shape;
    for (u32 channel = blockIdx.x * blockDim.x + threadIdx.x; channel < n; channel += gridDim.x * blockDim.x) {
        u32 head = (channel >> (s.set_log + s.dim_log) << s.set_log) + (channel & ((1u << s.set_log) - 1));
        short* tail = slot + s.tail_offset(channel);
        tail[0] = head < s.first_value_head() ? 0 : (short)rows[s.line(head - s.first_value_head(), end - 1)].fraction;
        for (u32 i = 1; i < DELTA_TAPS; i++) tail[i] = (short)projected[channel * s.rows + end - DELTA_TAPS + i];
    }
}

// Moves the normalised outputs from their lines to the token rows, whose aligned rows are `destinations`.
extern "C" __global__ void delta_gather(const DeltaShape* shape, const i32* outputs, const u32* destinations, u64 n, i32* out) {
    const DeltaShape s = *shape;
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += gridDim.x * blockDim.x) {
        u32 channel = i / s.rows, head = (channel >> (s.set_log + s.dim_log) << s.set_log) + (channel & ((1u << s.set_log) - 1));
        out[i] = outputs[(channel >> s.set_log & ((1u << s.dim_log) - 1)) * s.lines(s.value_sets) + s.line(head, destinations[i % s.rows])];
    }
}

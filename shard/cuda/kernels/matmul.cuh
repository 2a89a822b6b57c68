// The tiled product of two matrices of one- or two-byte integers, which proving and generation
// share. Each byte of an operand has its own plane, and all planes are multiplied in one pass.
//
// A thread block of 256 threads computes MATMUL_SIDE by MATMUL_SIDE sums, and each warp 64 by 32 of
// them. A smaller tile would be bound by the L2 cache. A stage of shared memory holds MATMUL_STEP
// inputs of all four planes. One stage is multiplied while the others are being filled.
#define MATMUL_SIDE 128u
#define MATMUL_STEP_LOG 5
#define MATMUL_STEP (1u << MATMUL_STEP_LOG)
#define MATMUL_STAGES 3u
#define MATMUL_PLANE_BYTES (MATMUL_SIDE * MATMUL_STEP)
#define MATMUL_STAGE_BYTES (4 * MATMUL_PLANE_BYTES)

#if TENSOR_CORES
// Starts copying 16 aligned bytes to shared memory, or zeros unless `exists`.
__device__ __forceinline__ void start_copy(unsigned char* to, const unsigned char* from, bool exists) {
    asm volatile("cp.async.cg.shared.global.L2::128B [%0], [%1], 16, %2;" ::"r"((u32)__cvta_generic_to_shared(to)), "l"(__cvta_generic_to_global(from)), "r"(exists ? 16 : 0) : "memory");
}

// Ends the calling thread's current group of copies.
__device__ __forceinline__ void commit_copies() { asm volatile("cp.async.commit_group;" ::: "memory"); }

// Waits for all but the thread's last PENDING groups. Other threads see the data after a barrier.
template <u32 PENDING>
__device__ __forceinline__ void wait_for_copies() { asm volatile("cp.async.wait_group %0;" ::"n"(PENDING) : "memory"); }

// Loads four matrices of 8 rows by 16 bytes from shared memory. Lane 8 m + r names row r of matrix
// m, and lane 4 g + t receives word t of row g of each matrix.
__device__ __forceinline__ void load_fragments(u32 (&w)[4], const unsigned char* row) {
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];" : "=r"(w[0]), "=r"(w[1]), "=r"(w[2]), "=r"(w[3]) : "r"((u32)__cvta_generic_to_shared(row)) : "memory");
}
#else
__device__ __forceinline__ void start_copy(unsigned char* to, const unsigned char* from, bool exists) { *(uint4*)to = exists ? *(const uint4*)from : uint4{}; }
__device__ __forceinline__ void commit_copies() {}
template <u32 PENDING>
__device__ __forceinline__ void wait_for_copies() {}
#endif

// The row of an operand that a thread copies: number threadIdx.x / 2 of the block's tile. Its inputs
// are stored in runs of 2^run_log bytes, at least 16, which are `run_stride` bytes apart. Inputs from
// `end` on count as zero, so a row that does not exist has the end 0. All is aligned to 16 bytes.
struct MatmulRow {
    const unsigned char* data;
    u64 plane;
    u32 end, run_log, run_stride;

    // Starts copying the 16 inputs from k on.
    template <u32 PLANES>
    __device__ __forceinline__ void copy(unsigned char* to, u32 k) const {
        const unsigned char* from = data + ((u64)(k >> run_log) * run_stride + (k & ((1u << run_log) - 1)));
#pragma unroll
        for (u32 p = 0; p < PLANES; p++) start_copy(to + p * MATMUL_PLANE_BYTES, from + p * plane, k < end);
    }
};

// Returns the offset in a plane of one half of a row. Every other four rows have their halves
// swapped, so that the same half of eight rows covers all banks.
__device__ __forceinline__ u32 matmul_offset(u32 row, u32 half) { return MATMUL_STEP * row + 16 * (half ^ (row >> 2 & 1)); }

// The first left and right row of the calling warp in the tile. Neighbouring warps have different
// schedulers, so 64 right rows still occupy all four tensor cores.
__device__ __forceinline__ u32 matmul_left_corner() { return threadIdx.x / 32 % 2 * 64; }
__device__ __forceinline__ u32 matmul_right_corner() { return threadIdx.x / 64 * 32; }

// A lane's wrapping sums. The left operand has LEFT planes of signed bytes. The right one has RIGHT
// planes, of which the first is unsigned and the second signed.
template <u32 LEFT, u32 RIGHT>
struct MatmulSums {
    // The sums that weigh 256^w are the fragments at[w][i][j], of left rows from 16 i and right rows
    // from 8 j (see `tensor.cuh`).
    i32 at[LEFT + RIGHT - 1][4][4][4];

    // Returns the sum of left row 8 r + g and right row 8 j + 2 t + c for lane 4 g + t, counted from
    // the warp's corner.
    __device__ __forceinline__ u32 get(u32 r, u32 j, u32 c) const {
        u32 sum = 0;
#pragma unroll
        for (u32 w = 0; w < LEFT + RIGHT - 1; w++) sum += (u32)at[w][r / 2][j][2 * (r % 2) + c] << (8 * w);
        return sum;
    }

#if TENSOR_CORES
    // Multiplies a stage. Calls `release` as soon as the stage has been read, so that the last
    // products cover the barrier and the next loads.
    template <typename RELEASE>
    __device__ __forceinline__ void add_stage(const unsigned char* stage, bool is_needed, RELEASE release) {
        u32 lane = threadIdx.x % 32, a[LEFT][4], b[RIGHT][2][4];
        const unsigned char* left = stage + matmul_offset(matmul_left_corner() + lane % 16, lane / 16);
        const unsigned char* right = stage + 2 * MATMUL_PLANE_BYTES + matmul_offset(matmul_right_corner() + lane / 16 * 8 + lane % 8, lane / 8 % 2);
        auto multiply = [&](u32 i) {
#pragma unroll
            for (u32 n = 0; n < 4 * LEFT * RIGHT; n++) {
                // In this order, the two products that add to the same sums are far apart.
                u32 j = n % 4, q = RIGHT - 1 - n / 4 % RIGHT, p = n / 4 / RIGHT;
                const u32* words = b[q][j / 2] + j % 2 * 2;
                if (q == 0) tensor_add<true, false>(at[p][i][j], a[p], words[0], words[1]);
                else tensor_add(at[p + q][i][j], a[p], words[0], words[1]);
            }
        };
        if (is_needed) {
#pragma unroll
            for (u32 n = 0; n < 2 * RIGHT; n++) load_fragments(b[n / 2][n % 2], right + n / 2 * MATMUL_PLANE_BYTES + n % 2 * 16 * MATMUL_STEP);
#pragma unroll
            for (u32 i = 0; i < 4; i++) {
#pragma unroll
                for (u32 p = 0; p < LEFT; p++) load_fragments(a[p], left + p * MATMUL_PLANE_BYTES + 16 * i * MATMUL_STEP);
                if (i < 3) multiply(i);
            }
        }
        release();
        if (is_needed) multiply(3);
    }
#else
    // Computes the same sums with dp4a, four inputs at a time.
    template <typename RELEASE>
    __device__ __forceinline__ void add_stage(const unsigned char* stage, bool is_needed, RELEASE release) {
#pragma unroll 1
        for (u32 k = 0; is_needed && k < MATMUL_STEP; k += 4) {
            const unsigned char* left = stage + matmul_offset(matmul_left_corner() + threadIdx.x % 32 / 4, k / 16) + k % 16;
            const unsigned char* right = stage + 2 * MATMUL_PLANE_BYTES + matmul_offset(matmul_right_corner() + threadIdx.x % 4 * 2, k / 16) + k % 16;
#pragma unroll
            for (u32 n = 0; n < 64 * LEFT * RIGHT; n++) {
                u32 c = n % 2, j = n / 2 % 4, r = n / 8 % 8, p = n / 64 % LEFT, q = n / 64 / LEFT;
                u32 a = *(const u32*)(left + p * MATMUL_PLANE_BYTES + 8 * r * MATMUL_STEP), b = *(const u32*)(right + q * MATMUL_PLANE_BYTES + (8 * j + c) * MATMUL_STEP);
                i32& sum = at[p + q][r / 2][j][2 * (r % 2) + c];
                if (q == 0) asm("dp4a.s32.u32 %0, %1, %2, %0;" : "+r"(sum) : "r"(a), "r"(b));
                else sum = __dp4a((i32)a, (i32)b, sum);
            }
        }
        release();
    }
#endif

    // Adds the products of the inputs from `first` to `end`, of which the first is a multiple of
    // MATMUL_STEP. Neither row may end later. All threads must make the call, also those of a warp whose
    // sums are not needed. `shared` must hold MATMUL_STAGES stages.
    __device__ __forceinline__ void add_product(const MatmulRow& left, const MatmulRow& right, u32 first, u32 end, bool is_needed, unsigned char* shared) {
        auto fill = [&](u32 stage, u32 k) {
            unsigned char* to = shared + stage + matmul_offset(threadIdx.x / 2, threadIdx.x % 2);
            left.copy<LEFT>(to, k + threadIdx.x % 2 * 16);
            right.copy<RIGHT>(to + 2 * MATMUL_PLANE_BYTES, k + threadIdx.x % 2 * 16);
            commit_copies();
        };
#pragma unroll
        for (u32 s = 0; s < MATMUL_STAGES; s++) fill(s * MATMUL_STAGE_BYTES, first + s * MATMUL_STEP);
        wait_for_copies<MATMUL_STAGES - 1>();
        __syncthreads();
#pragma unroll 1
        for (u32 k = first, stage = 0; k < end; k += MATMUL_STEP) {
            // One barrier says both that this stage is free and that the next one is full.
            add_stage(shared + stage, is_needed, [] {
                wait_for_copies<MATMUL_STAGES - 2>();
                __syncthreads();
            });
            fill(stage, k + MATMUL_STAGES * MATMUL_STEP);
            stage = stage == (MATMUL_STAGES - 1) * MATMUL_STAGE_BYTES ? 0 : stage + MATMUL_STAGE_BYTES;
        }
        wait_for_copies<0>();
    }
};

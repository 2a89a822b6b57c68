// Runs CUDA kernels on the CPU. Each thread of a block is a fiber, so barriers and shuffles behave as on a GPU.
//
// Fibers run one at a time in an order chosen by a seed, so a missing barrier gives different results for different
// seeds. It is an error if only some threads of a block reach a barrier, or only some lanes of a warp join a shuffle.
// Uninitialised memory holds a pattern that is not a valid field element.
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <tuple>
#include <utility>
#include <sys/mman.h>

// Hidden visibility keeps a kernel from being confused with a system function of the same name.
#define __global__ __attribute__((visibility("hidden")))
#define __device__
#define __forceinline__ inline __attribute__((always_inline))
#define __align__(n) alignas(n)
#define __launch_bounds__(...)
#define SHARED(type, name) type* name = (type*)shim::shared_memory
#define HOST_SHIM 1
#ifndef TENSOR_CORES
#define TENSOR_CORES 1
#endif

namespace shim {
struct Dim { uint32_t x, y, z; };
enum Wait : uint32_t { FRESH, READY, AT_BLOCK, AT_WARP, DONE };
enum Fault : int { NONE = 0, DIVERGED = 1, NO_MEMORY = 2, OUT_OF_BOUNDS = 3 };
struct Fiber {
    void* stack_pointer;
    char* stack;
    Wait wait;
    uint32_t parity;
    uint32_t slot[2];
    // This lane's fragment of a matrix product: four words of the left matrix and two of the right.
    uint32_t fragment[2][6];
};

constexpr uint32_t MAX_THREADS = 1024;
// Not a multiple of the page size, so that the tops of the stacks do not map to the same cache lines.
constexpr size_t STACK_BYTES = 32 * 1024 + 320;
// The shared memory that every GPU gives a block by default.
constexpr size_t SHARED_BYTES = 48 * 1024;
// Guard region after a block's shared memory, which detects out-of-bounds writes.
constexpr size_t SHARED_GUARD = 4 * 1024;
constexpr unsigned char UNWRITTEN = 0xa5;

// Per-OS-thread state, created on the thread's first launch.
struct Machine {
    Fiber fibers[MAX_THREADS];
    char* stacks[MAX_THREADS];
    uint32_t free_stacks;
    char* shared;
};

static thread_local Machine* machine;
static thread_local char* shared_memory;
static thread_local void* scheduler;
static thread_local uint32_t current;
static thread_local void (*body)(void*);
static thread_local void* body_argument;
}  // namespace shim

static thread_local shim::Dim threadIdx, blockIdx, blockDim, gridDim;

namespace shim {
// Switches stacks, saving the callee-saved registers on the old one.
extern "C" void obelysk_shim_switch(void** from, void* to);
#if defined(__x86_64__)
asm(".text\n"
    ".type obelysk_shim_switch,@function\n"
    "obelysk_shim_switch:\n"
    "  push %rbp\n  push %rbx\n  push %r12\n  push %r13\n  push %r14\n  push %r15\n"
    "  mov %rsp, (%rdi)\n"
    "  mov %rsi, %rsp\n"
    "  pop %r15\n  pop %r14\n  pop %r13\n  pop %r12\n  pop %rbx\n  pop %rbp\n"
    "  ret\n");
constexpr size_t SAVED_WORDS = 6;
#elif defined(__aarch64__)
asm(".text\n"
    ".type obelysk_shim_switch,%function\n"
    "obelysk_shim_switch:\n"
    "  sub sp, sp, #160\n"
    "  stp x19, x20, [sp]\n  stp x21, x22, [sp, #16]\n  stp x23, x24, [sp, #32]\n  stp x25, x26, [sp, #48]\n"
    "  stp x27, x28, [sp, #64]\n  stp x29, x30, [sp, #80]\n  stp d8, d9, [sp, #96]\n  stp d10, d11, [sp, #112]\n"
    "  stp d12, d13, [sp, #128]\n  stp d14, d15, [sp, #144]\n"
    "  mov x9, sp\n  str x9, [x0]\n  mov sp, x1\n"
    "  ldp x19, x20, [sp]\n  ldp x21, x22, [sp, #16]\n  ldp x23, x24, [sp, #32]\n  ldp x25, x26, [sp, #48]\n"
    "  ldp x27, x28, [sp, #64]\n  ldp x29, x30, [sp, #80]\n  ldp d8, d9, [sp, #96]\n  ldp d10, d11, [sp, #112]\n"
    "  ldp d12, d13, [sp, #128]\n  ldp d14, d15, [sp, #144]\n"
    "  add sp, sp, #160\n  ret\n");
constexpr size_t SAVED_WORDS = 20;
#else
#error "kernels run on the host on x86-64 and aarch64 only"
#endif

static __attribute__((noinline)) void pause(Wait wait) {
    Fiber& self = machine->fibers[current];
    self.wait = wait;
    obelysk_shim_switch(&self.stack_pointer, scheduler);
}

static __attribute__((noinline)) void enter() {
    body(body_argument);
    pause(DONE);
    abort();
}

static bool prepare() {
    if (machine) return true;
    Machine* state = (Machine*)calloc(1, sizeof(Machine));
    if (!state) return false;
    size_t bytes = MAX_THREADS * STACK_BYTES + SHARED_BYTES + SHARED_GUARD;
    char* memory = (char*)mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) return free(state), false;
    for (uint32_t i = 0; i < MAX_THREADS; i++) state->stacks[i] = memory + i * STACK_BYTES;
    state->free_stacks = MAX_THREADS;
    state->shared = memory + MAX_THREADS * STACK_BYTES;
    machine = state;
    return true;
}

static void start(Fiber& fiber) {
    fiber.stack = machine->stacks[--machine->free_stacks];
    void** top = (void**)(fiber.stack + STACK_BYTES);
#if defined(__x86_64__)
    // As after a call: the stack is 8 below a multiple of 16 when `enter` begins.
    *--top = nullptr;
    *--top = (void*)enter;
    for (size_t i = 0; i < SAVED_WORDS; i++) *--top = nullptr;
#else
    top -= SAVED_WORDS;
    memset(top, 0, SAVED_WORDS * sizeof(void*));
    top[11] = (void*)enter;
#endif
    fiber.stack_pointer = top;
}

static void resume(uint32_t i) {
    Fiber& fiber = machine->fibers[i];
    if (fiber.wait == FRESH) start(fiber);
    current = i;
    threadIdx = Dim{i, 0, 0};
    obelysk_shim_switch(&scheduler, fiber.stack_pointer);
    if (fiber.wait == DONE) machine->stacks[machine->free_stacks++] = fiber.stack;
}

// Releases the fibers whose warp or block barrier is complete. Returns false on deadlock.
static bool release(uint32_t n) {
    bool any = false;
    for (uint32_t first = 0; first < n; first += 32) {
        uint32_t end = first + 32 < n ? first + 32 : n, waiting = 0;
        for (uint32_t i = first; i < end; i++) waiting += machine->fibers[i].wait == AT_WARP;
        if (waiting == 0) continue;
        if (waiting != end - first) continue;
        for (uint32_t i = first; i < end; i++) machine->fibers[i].wait = READY;
        any = true;
    }
    if (any) return true;
    for (uint32_t i = 0; i < n; i++)
        if (machine->fibers[i].wait != AT_BLOCK) return false;
    for (uint32_t i = 0; i < n; i++) machine->fibers[i].wait = READY;
    return true;
}

static uint64_t mix(uint64_t& seed) {
    seed += 0x9e3779b97f4a7c15ull;
    uint64_t z = (seed ^ (seed >> 30)) * 0xbf58476d1ce4e5b9ull;
    return z ^ (z >> 27);
}

static Fault run_block(uint64_t seed, size_t shared) {
    uint32_t n = blockDim.x, live = n;
    memset(machine->shared, UNWRITTEN, shared + SHARED_GUARD);
    shared_memory = machine->shared;
    for (uint32_t i = 0; i < n; i++) machine->fibers[i] = Fiber{nullptr, nullptr, FRESH, 0, {0, 0}, {}};
    while (live > 0) {
        // Seed 0 runs the threads in order. Other seeds start at a random thread and go up or down.
        uint64_t random_bits = seed ? mix(seed) : 0;
        uint32_t from = (uint32_t)((random_bits >> 8) % n), step = random_bits & 1 ? n - 1 : 1;
        for (uint32_t k = 0, i = from; k < n; k++, i = i + step < n ? i + step : i + step - n) {
            if (machine->fibers[i].wait > READY) continue;
            resume(i);
            live -= machine->fibers[i].wait == DONE;
        }
        if (live > 0 && !release(n)) {
            for (uint32_t i = 0; i < n; i++)
                if (machine->fibers[i].wait != DONE) machine->stacks[machine->free_stacks++] = machine->fibers[i].stack;
            return DIVERGED;
        }
    }
    // The guard is intact if its first byte is unchanged and all other bytes equal it.
    const char* guard = machine->shared + shared;
    bool intact = (unsigned char)guard[0] == UNWRITTEN && memcmp(guard, guard + 1, SHARED_GUARD - 1) == 0;
    return intact ? NONE : OUT_OF_BOUNDS;
}

template <typename... A, size_t... I>
static void call(void (*kernel)(A...), void** arguments, std::index_sequence<I...>) {
    kernel(*(A*)arguments[I]...);
}

// Runs blocks [from, to) of a launch.
template <typename... A>
static int launch(void (*kernel)(A...), uint32_t grid, uint32_t threads, size_t shared, void** arguments, uint32_t from, uint32_t to, uint64_t seed) {
    if (!prepare() || threads > MAX_THREADS || threads % 32 != 0 || shared > SHARED_BYTES) return NO_MEMORY;
    auto one = [&] { call(kernel, arguments, std::index_sequence_for<A...>{}); };
    body = [](void* run) { (*(decltype(one)*)run)(); };
    body_argument = &one;
    gridDim = Dim{grid, 1, 1};
    blockDim = Dim{threads, 1, 1};
    for (uint32_t k = from; k < to; k++) {
        uint64_t own = seed ? seed + k : 0;
        blockIdx = Dim{seed & 1 ? from + to - 1 - k : k, 0, 0};
        Fault fault = run_block(own, shared);
        if (fault != NONE) return fault;
    }
    return NONE;
}

static uint32_t exchange(uint32_t value, uint32_t lane) {
    Fiber& self = machine->fibers[current];
    uint32_t own = current, parity = self.parity ^= 1;
    self.slot[parity] = value;
    pause(AT_WARP);
    return machine->fibers[(own & ~31u) | (lane & 31u)].slot[parity];
}
}  // namespace shim

static inline void __syncthreads() { shim::pause(shim::AT_BLOCK); }
static inline void __syncwarp(uint32_t = ~0u) { shim::pause(shim::AT_WARP); }
static inline uint32_t __shfl_down_sync(uint32_t, uint32_t value, uint32_t by) {
    uint32_t lane = shim::current & 31u;
    return shim::exchange(value, lane + by < 32 ? lane + by : lane);
}
static inline uint32_t __shfl_sync(uint32_t, uint32_t value, uint32_t lane) { return shim::exchange(value, lane); }
static inline uint32_t __shfl_xor_sync(uint32_t, uint32_t value, uint32_t mask) { return shim::exchange(value, (shim::current & 31u) ^ mask); }
// Byte k of the result is the byte of y:x that nibble k of `selector` names.
static inline uint32_t __byte_perm(uint32_t x, uint32_t y, uint32_t selector) {
    uint64_t both = (uint64_t)y << 32 | x;
    uint32_t out = 0;
    for (int k = 0; k < 4; k++) out |= (uint32_t)(both >> (8 * (selector >> (4 * k) & 7)) & 0xff) << (8 * k);
    return out;
}
// Adds the dot product of four signed bytes to `sum`, with wrapping.
static inline int __dp4a(int x, int y, int sum) {
    for (int k = 0; k < 4; k++) sum = (int)((uint32_t)sum + (uint32_t)((int)(signed char)(x >> (8 * k)) * (int)(signed char)(y >> (8 * k))));
    return sum;
}
// Emulates mma.m16n8k32 on signed bytes; the right matrix may also be unsigned.
// Left entry (r, k) is in lane 4 (r mod 8) + (k mod 16) / 4, word r / 8 + 2 (k / 16), byte k mod 4.
// Right entry (k, c) is in lane 4 c + (k mod 16) / 4, word k / 16, byte k mod 4.
// Lane 4 g + t receives rows g, g, g + 8, g + 8 of columns 2 t, 2 t + 1, 2 t, 2 t + 1.
template <typename RIGHT>
static inline void multiply_matrices(int (&d)[4], const uint32_t (&a)[4], uint32_t b0, uint32_t b1) {
    shim::Fiber& self = shim::machine->fibers[shim::current];
    uint32_t own = shim::current, parity = self.parity ^= 1;
    const uint32_t operands[6] = {a[0], a[1], a[2], a[3], b0, b1};
    memcpy(self.fragment[parity], operands, sizeof operands);
    shim::pause(shim::AT_WARP);
    const shim::Fiber* warp = shim::machine->fibers + (own & ~31u);
    for (uint32_t i = 0; i < 4; i++) {
        uint32_t row = (own & 31u) / 4 + 8 * (i / 2), column = 2 * (own & 3u) + i % 2;
        for (uint32_t k = 0; k < 32; k += 4) {
            uint32_t left = warp[4 * (row % 8) + k % 16 / 4].fragment[parity][row / 8 + 2 * (k / 16)];
            uint32_t right = warp[4 * column + k % 16 / 4].fragment[parity][4 + k / 16];
            for (uint32_t byte = 0; byte < 4; byte++)
                d[i] = (int)((uint32_t)d[i] + (uint32_t)((int)(signed char)(left >> (8 * byte)) * (int)(RIGHT)(right >> (8 * byte))));
        }
    }
}
static inline void tensor_add(int (&d)[4], const uint32_t (&a)[4], uint32_t b0, uint32_t b1) { multiply_matrices<signed char>(d, a, b0, b1); }
static inline void tensor_add_unsigned(int (&d)[4], const uint32_t (&a)[4], uint32_t b0, uint32_t b1) { multiply_matrices<unsigned char>(d, a, b0, b1); }
template <typename T>
static inline T atomicMin(T* at, T value) {
    T seen = __atomic_load_n(at, __ATOMIC_RELAXED);
    while (value < seen && !__atomic_compare_exchange_n(at, &seen, value, false, __ATOMIC_RELAXED, __ATOMIC_RELAXED)) {}
    return seen;
}
template <typename T>
static inline T atomicAdd(T* at, T value) { return __atomic_fetch_add(at, value, __ATOMIC_RELAXED); }
static inline uint32_t atomicCAS(uint32_t* at, uint32_t expected, uint32_t value) {
    __atomic_compare_exchange_n(at, &expected, value, false, __ATOMIC_RELAXED, __ATOMIC_RELAXED);
    return expected;
}

//! Runs whole CUDA programs, as both of NVRTC's compilers translate them, and checks the counts.

use crate::cuda::{compile, run};
use obelysk_ptx::{Class, Launch, Memory};

const SOURCE: &str = r"
__device__ const unsigned TABLE[4] = {10, 20, 30};
__constant__ short SIGNED[3] = {-1, 2, -3};
__device__ const unsigned* SECOND = TABLE + 1;
struct Pair { unsigned a; unsigned char b; };
__device__ __noinline__ Pair step(Pair x, const unsigned* from) {
    unsigned copy[5];
    for (int i = 0; i < 5; i++) copy[i] = from[i] * 2;
    return Pair{x.a + copy[x.b % 5], (unsigned char)(x.b + 1)};
}
KERNEL(variables) { unsigned t = threadIdx.x; data[t] = TABLE[t % 4] + SIGNED[t % 3] + *SECOND; }
KERNEL(calls) {
    __shared__ unsigned fixed[5];
    unsigned t = threadIdx.x;
    if (t < 5) fixed[t] = t;
    __syncthreads();
    const unsigned* from = t & 1 ? fixed : data + 64;
    data[t] = step(step(Pair{t, (unsigned char)t}, from), from).a;
}
KERNEL(collatz) {
    unsigned steps = 0;
    for (unsigned x = threadIdx.x + 1; x != 1; steps++) x = x & 1 ? 3 * x + 1 : x / 2;
    data[threadIdx.x] = __shfl_xor_sync(~0u, steps, 1);
}
KERNEL(copy) { unsigned i = blockIdx.x * blockDim.x + threadIdx.x; data[1024 + i] = data[i * n]; }
";

#[test]
fn variables_calls_and_divergent_loops_work() {
    for architecture in ["compute_75", "compute_120"] {
        let Some(module) = compile(SOURCE, architecture) else {
            return;
        };
        let check = |kernel, expected: &dyn Fn(u32) -> u32| {
            let mut data = [100; 69];
            run(&module, kernel, &Launch::new(1, 64, 0), &mut data, 0).unwrap();
            assert_eq!(
                data[..64],
                (0..64).map(expected).collect::<Vec<_>>(),
                "{kernel}"
            );
        };
        check("variables", &|t| {
            [10, 20, 30, 0][t as usize % 4] + [19, 22, 17][t as usize % 3]
        });
        check("calls", &|t| {
            t + if t % 2 == 1 {
                2 * (t % 5 + (t + 1) % 5)
            } else {
                400
            }
        });
        check("collatz", &|t| {
            let next = |&x: &u32| (x != 1).then_some(if x % 2 == 1 { 3 * x + 1 } else { x / 2 });
            std::iter::successors(Some((t ^ 1) + 1), next).count() as u32 - 1
        });
    }
}

#[test]
fn instructions_and_traffic_are_counted() {
    let Some(module) = compile(SOURCE, "compute_90") else {
        return;
    };
    let kernel = module.kernel("copy").unwrap();
    let launch = Launch::new(2, 64, 0);
    for (stride, sectors) in [(0, 4), (1, 16), (8, 128)] {
        let counts = run(&module, "copy", &launch, &mut [0; 1152], stride).unwrap();
        assert_eq!(
            (
                counts.loads.bytes,
                counts.loads.sectors,
                counts.stores.sectors
            ),
            (512, sectors, 16)
        );
        assert_eq!(
            (
                counts.warp_instructions[Class::Memory],
                counts.thread_instructions[Class::Memory]
            ),
            (8, 256)
        );
        assert_eq!(
            (counts.longest_warp, counts.most_load_waits),
            (kernel.instructions().total(), 1)
        );
    }
    // Sparse memory runs one block of a launch on a terabit of memory.
    let mut memory = Memory::sparse();
    let address = memory.allocate(0, 1 << 37).unwrap();
    let arguments: [&[u8]; 2] = [&address.to_le_bytes(), &16u32.to_le_bytes()];
    let counts = memory
        .launch(
            kernel,
            &Launch::new(1 << 20, 64, 0).only_block(1 << 19),
            &arguments,
        )
        .unwrap();
    let loaded = &counts.footprints[0];
    assert_eq!(
        (loaded.sectors, loaded.span.start, counts.read_host_data),
        (64, 1 << 31, false)
    );
}

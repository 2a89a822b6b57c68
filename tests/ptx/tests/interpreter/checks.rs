//! Every kernel here is correct if `n` is 0 and has one fault if it is 1.

use crate::cuda::{compile, run};
use obelysk_ptx::{FaultKind, Launch, Memory};

const SOURCE: &str = r"
extern __shared__ unsigned shared[];
#define T threadIdx.x
#define I (blockIdx.x * blockDim.x + threadIdx.x)
KERNEL(too_far) { data[I + n] = 1; }
KERNEL(before_start) { data[(int)(I - n)] = 1; }
KERNEL(shared_too_far) { shared[T + n] = 1; }
KERNEL(local_too_far) { unsigned a[8]; for (int i = 0; i < 8; i++) a[i] = i * T; data[I] = a[T % 8 + n]; }
KERNEL(misaligned) { if (I == 5) data[0] = ((uint2*)(data + 2 + n))->x * ((uint2*)(data + 2 + n))->y; }
KERNEL(shared_unwritten) { if (blockIdx.x < 2 - n) shared[T] = 1; __syncthreads(); data[I] = shared[T]; }
KERNEL(byte_unwritten) { for (int i = n; i < 4; i++) ((char*)shared)[4 * T + i] = 1; __syncthreads(); data[I] = shared[T]; }
KERNEL(no_barrier) { shared[T] = 0; __syncthreads(); shared[T] = T; if (!n) __syncthreads(); data[I] = shared[T ^ 32]; }
KERNEL(no_second_barrier) { shared[T] = T; __syncthreads(); data[I] = shared[7]; if (!n) __syncthreads(); shared[T] = 0; }
KERNEL(no_warp_barrier) { shared[T] = T; if (!n) __syncwarp(); data[I] = shared[T ^ 1]; }
KERNEL(warp_barrier_too_weak) { shared[T] = 0; __syncthreads(); shared[T] = T; __syncwarp(); data[I] = shared[T ^ (n ? 32 : 1)]; }
KERNEL(blocks_write) { data[n ? T : I] = I; }
KERNEL(blocks_read) { data[I] = data[I ^ (n * 64)] + 1; }
KERNEL(lanes_write) { data[0] = n ? T : 7; }
KERNEL(gathered_read) { if (blockIdx.x == 0) data[T] = data[64 + T * 5 % 7]; else if (T == 9) data[n ? 66 : 99] = 1; }
KERNEL(strided_write) { if (T < 32) data[4 * T + (n ? 0 : blockIdx.x)] = I; }
KERNEL(bytes) { ((char*)data)[I >> n] = T; }
KERNEL(plain_sum) { if (n) data[0] += T; else atomicAdd(data, T); }
KERNEL(atomic_then_read) { shared[T] = 0; __syncthreads(); atomicAdd(shared, 1); if (!n) __syncthreads(); data[I] = shared[0]; }
KERNEL(no_fence) { if (T) return; data[1 + blockIdx.x] = 5; if (!n) __threadfence(); if (atomicAdd(data, 1) == 1) data[3] = data[1] + data[2]; }
KERNEL(barrier_skipped) { if (T < 64 - 24 * n) __syncthreads(); data[I] = 1; }
KERNEL(shuffle_skipped) { unsigned v = T; if (T < 64 - 16 * n) v = __shfl_down_sync(~0u, v, 1); data[I] = v; }
KERNEL(outside_mask) { data[I] = __ballot_sync(~n, T & 1); }
KERNEL(trapping) { if (n && I == 70) __trap(); }
KERNEL(spinning) { while (*(volatile unsigned*)data < n) {} }
KERNEL(reads) { if (I == 0) data[1] = data[0]; }
";

/// The source of a matrix product that a part of the warp skips.
const MATRIX_SOURCE: &str = r#"
KERNEL(mma_skipped) { if (threadIdx.x >= n) asm volatile("{ .reg .b32 d<4>; mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 {d0, d1, d2, d3}, {%0, %0, %0, %0}, {%0, %0}, {%0, %0, %0, %0}; }" :: "r"(n)); }
"#;

/// Asynchronous copies of a thread's 16 bytes, and loads of matrices.
const COPY_SOURCE: &str = r#"
extern __shared__ uint4 shared[];
#define T threadIdx.x
#define AT(i) "r"((unsigned)__cvta_generic_to_shared(shared + (i)))
#define COPY(size) asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" :: AT(T), "l"(__cvta_generic_to_global(data + 4 * T)), "r"(size) : "memory")
#define COMMIT asm volatile("cp.async.commit_group;" ::: "memory")
#define WAIT(pending) asm volatile("cp.async.wait_group " #pending ";" ::: "memory")
KERNEL(no_wait) { COPY(16); COMMIT; if (!n) COMMIT; WAIT(1); data[T * 4] = shared[T].y; }
KERNEL(no_commit) { COPY(16); if (!n) COMMIT; WAIT(0); data[T * 4] = shared[T].y; }
KERNEL(early_barrier) { COPY(16); COMMIT; __syncthreads(); WAIT(0); if (!n) __syncthreads(); data[T * 4] = shared[T ^ 1].y; }
KERNEL(overwritten) { COPY(16); COMMIT; if (n) shared[T].x = 1; WAIT(0); }
KERNEL(still_read) { shared[T].x = 1; __syncthreads(); if (T == 0) data[256] = shared[32].x; if (!n) __syncthreads(); COPY(16); COMMIT; WAIT(0); }
KERNEL(fragments) {
    COPY(T == 9 ? 0 : 16); COMMIT; WAIT(0); __syncthreads();
    uint4 w;
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];" : "=r"(w.x), "=r"(w.y), "=r"(w.z), "=r"(w.w) : AT(63 - T) : "memory");
    ((uint4*)data)[T] = w;
}
"#;

const FAULTS: [(&str, FaultKind); 25] = [
    ("too_far", FaultKind::OutOfBounds),
    ("before_start", FaultKind::OutOfBounds),
    ("shared_too_far", FaultKind::OutOfBounds),
    ("local_too_far", FaultKind::OutOfBounds),
    ("misaligned", FaultKind::Misaligned),
    ("shared_unwritten", FaultKind::Unwritten),
    ("byte_unwritten", FaultKind::Unwritten),
    ("no_barrier", FaultKind::Race),
    ("no_second_barrier", FaultKind::Race),
    ("no_warp_barrier", FaultKind::Race),
    ("warp_barrier_too_weak", FaultKind::Race),
    ("blocks_write", FaultKind::Race),
    ("blocks_read", FaultKind::Race),
    ("lanes_write", FaultKind::Race),
    ("gathered_read", FaultKind::Race),
    ("strided_write", FaultKind::Race),
    ("bytes", FaultKind::Race),
    ("plain_sum", FaultKind::Race),
    ("atomic_then_read", FaultKind::Race),
    ("no_fence", FaultKind::Race),
    ("barrier_skipped", FaultKind::Divergence),
    ("shuffle_skipped", FaultKind::Divergence),
    ("outside_mask", FaultKind::Divergence),
    ("trapping", FaultKind::Trap),
    ("spinning", FaultKind::Endless),
];

fn launch() -> Launch {
    Launch::new(2, 64, 256).with_max_warp_instructions(10_000)
}

#[test]
fn planted_faults_are_reported_at_their_lines_in_every_order() {
    let Some(module) = compile(SOURCE, "compute_90") else {
        return;
    };
    for (kernel, kind) in FAULTS {
        let line = 1 + SOURCE
            .lines()
            .position(|line| line.starts_with(&format!("KERNEL({kernel})")))
            .unwrap();
        for order in 0..4 {
            let launch = launch().with_order(order);
            let run = |n| run(&module, kernel, &launch, &mut [0; 128], n);
            assert_eq!(run(0).err(), None, "{kernel}");
            let fault = run(1).expect_err(kernel);
            let site = fault.site().unwrap();
            assert_eq!(
                (fault.kind(), &*site.kernel, site.call_line as usize),
                (kind, kernel, line),
                "{fault}"
            );
        }
    }
    let fault = run(&module, "too_far", &launch(), &mut [0; 128], 1).unwrap_err();
    assert_eq!(
        fault.to_string(),
        "a store of 4 bytes at offset 512 of a buffer exceeds its 512 bytes, in kernel too_far, \
         line 5, block 1, thread 63"
    );
}

#[test]
fn matrix_product_needs_the_whole_warp() {
    let Some(module) = compile(MATRIX_SOURCE, "compute_90") else {
        return;
    };
    let fault = |n| {
        run(&module, "mma_skipped", &launch(), &mut [], n)
            .err()
            .map(|fault| fault.kind())
    };
    assert_eq!(
        [fault(0), fault(1), fault(32)],
        [None, Some(FaultKind::Divergence), None]
    );
}

#[test]
fn asynchronous_copies_arrive_only_at_their_wait() {
    let Some(module) = compile(COPY_SOURCE, "compute_90") else {
        return;
    };
    let launch = Launch::new(1, 64, 1024);
    for (kernel, kind) in [
        ("no_wait", FaultKind::Unwritten),
        ("no_commit", FaultKind::Unwritten),
        ("early_barrier", FaultKind::Race),
        ("overwritten", FaultKind::Race),
        ("still_read", FaultKind::Race),
    ] {
        let fault = |n| run(&module, kernel, &launch, &mut [0; 257], n).err();
        assert_eq!(fault(0), None, "{kernel}");
        assert_eq!(fault(1).map(|fault| fault.kind()), Some(kind), "{kernel}");
    }
    let mut data: Vec<u32> = (0..256).collect();
    run(&module, "fragments", &launch, &mut data, 0).unwrap();
    for (i, word) in (0..).zip(data) {
        // Lanes 8 m to 8 m + 7 name the rows of matrix m, and four lanes share a row.
        let [warp, lane, matrix] = [i / 128, i / 4 % 32, i % 4];
        let row = 63 - (32 * warp + 8 * matrix + lane / 4);
        assert_eq!(word, if row == 9 { 0 } else { 4 * row + lane % 4 }, "{i}");
    }
}

#[test]
fn kernels_use_only_live_written_memory_of_their_own_device() {
    let Some(module) = compile(SOURCE, "compute_90") else {
        return;
    };
    let fault = |memory: &mut Memory, address: u64, device| {
        let arguments: [&[u8]; 2] = [&address.to_le_bytes(), &[0; 4]];
        let result = memory.launch(
            module.kernel("reads").unwrap(),
            &launch().on_device(device),
            &arguments,
        );
        result.err().map(|fault| fault.kind())
    };
    let mut memory = Memory::new();
    let address = memory.allocate(1, 8).unwrap();
    assert_eq!(fault(&mut memory, address, 1), Some(FaultKind::Unwritten));
    memory.write(address, &[1; 4]).unwrap();
    assert_eq!(fault(&mut memory, address, 1), None);
    assert_eq!(fault(&mut memory, address, 0), Some(FaultKind::OtherDevice));
    assert_eq!(fault(&mut memory, 0, 1), Some(FaultKind::OutOfBounds));
    memory.mark_unwritten(address + 3, 1).unwrap();
    assert_eq!(fault(&mut memory, address, 1), Some(FaultKind::Unwritten));
    memory.free(address).unwrap();
    memory.allocate(1, 8).unwrap();
    assert_eq!(
        fault(&mut memory, address, 1),
        Some(FaultKind::UseAfterFree)
    );
    let result = memory.launch(module.kernel("reads").unwrap(), &launch(), &[&[0; 8]]);
    assert_eq!(result.unwrap_err().kind(), FaultKind::InvalidLaunch);
}

#[test]
fn calls_from_the_host_are_checked() {
    let mut memory = Memory::new();
    let first = memory.allocate(0, 10).unwrap();
    let second = memory.allocate(1, 10).unwrap();
    assert_eq!(
        memory.write(first + 8, &[0; 3]).unwrap_err().kind(),
        FaultKind::OutOfBounds
    );
    memory.write(first + 1, &[1, 2, 3, 4, 5]).unwrap();
    memory.write(second, &[9; 10]).unwrap();
    memory.copy(second + 2, first, 8).unwrap();
    let mut out = [0; 5];
    memory.read(second + 3, &mut out).unwrap();
    assert_eq!(out, [1, 2, 3, 4, 5]);
    for offset in [2, 4] {
        assert_eq!(
            memory.read(second + offset, &mut out).unwrap_err().kind(),
            FaultKind::Unwritten
        );
    }
    assert!(memory.free(first + 1).is_err() && memory.free(first).is_ok());
    assert_eq!(
        memory.free(first).unwrap_err().kind(),
        FaultKind::UseAfterFree
    );
}

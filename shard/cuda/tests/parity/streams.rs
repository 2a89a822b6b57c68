//! Tests the GPU's streams, pinned copies and timeouts on the stand-in driver.

use crate::stand_in::{assert_fault_is_reported, on_stand_in, open, real_or_stand_in};
use obelysk_cuda::device::{Arg, LaunchShape, QUEUED_BYTES};
use obelysk_cuda::gpu::{Gpu, GpuMemory, GpuModule};
use obelysk_cuda::{CudaBackend, Device as _, DeviceError, is_responsive, self_test};
use obelysk_shard::kernels::InFlight;
use obelysk_test_driver::{Setting, StandIn};

/// A kernel in which each of a warp's threads increments one word.
const INCREMENT: &str =
    r#"extern "C" __global__ void increment(u32* words) { words[threadIdx.x] += 1; }"#;
/// Bytes that [`INCREMENT`] reads and writes.
pub const WARP_BYTES: usize = 4 * 32;
pub const INCREMENT_SHAPE: LaunchShape = LaunchShape {
    blocks: 1,
    threads: 32,
    shared: 0,
};

pub fn compile_increment(gpu: &Gpu) -> GpuModule {
    gpu.compile(&format!("typedef unsigned u32;\n{INCREMENT}\n"))
        .unwrap()
}

pub fn increment(gpu: &Gpu, module: &GpuModule, words: &GpuMemory) -> Result<(), DeviceError> {
    let args = [Arg::Address(gpu.address(words))];
    // SAFETY: the argument matches the kernel. Only the stand-in, which checks every access, is
    // given a buffer that is too short.
    unsafe { gpu.launch(Some(module), "increment", INCREMENT_SHAPE, &args) }
}

pub fn zeros(gpu: &Gpu, bytes: usize) -> GpuMemory {
    let memory = gpu.allocate(bytes).unwrap();
    gpu.upload(&memory, 0, &vec![0; bytes]).unwrap();
    memory
}

#[test]
fn copies_of_any_size_arrive_in_order_on_a_gpu() {
    let Some([gpu]) = real_or_stand_in() else {
        return;
    };
    let module = compile_increment(&gpu);
    // The last size goes round the ring of pinned buffers, and ends within a buffer.
    for bytes in [WARP_BYTES, QUEUED_BYTES + 4, (21 << 20) + 3] {
        let pattern = |period: u8| {
            let mut pattern = (0..period)
                .collect::<Vec<_>>()
                .repeat(bytes / usize::from(period) + 1);
            pattern.truncate(bytes);
            pattern
        };
        let mut expected = [pattern(251), pattern(241)];
        let memory = [gpu.allocate(bytes), gpu.allocate_idle(bytes)].map(Result::unwrap);
        gpu.upload(&memory[0], 0, &expected[0]).unwrap();
        gpu.upload_overlapped(&memory[1], 0, &expected[1][..5])
            .unwrap();
        gpu.upload_overlapped(&memory[1], 5, &expected[1][5..])
            .unwrap();
        assert!(gpu.upload_overlapped(&memory[1], 1, &expected[1]).is_err());
        for (memory, expected) in memory.iter().zip(&mut expected) {
            increment(&gpu, &module, memory).unwrap();
            expected[..WARP_BYTES]
                .iter_mut()
                .step_by(4)
                .for_each(|low| *low += 1);
            let mut received = vec![0; bytes - 4];
            gpu.download(memory, 4, &mut received).unwrap();
            assert!(received == expected[4..], "{bytes} bytes");
        }
    }
}

/// There are more threads than pinned buffers, and the large copies take several each.
#[test]
fn tasks_in_flight_get_their_own_bytes_and_pass_on_a_failure_on_a_gpu() {
    let Some([gpu]) = real_or_stand_in() else {
        return;
    };
    let module = compile_increment(&gpu);
    let round_trip = |number: usize| {
        let mut expected = vec![number as u8; [WARP_BYTES, 1 << 17, 5 << 20][number % 3]];
        let memory = gpu.allocate(expected.len()).unwrap();
        gpu.upload(&memory, 0, &expected).unwrap();
        increment(&gpu, &module, &memory).unwrap();
        (0..WARP_BYTES)
            .step_by(4)
            .for_each(|low| expected[low] += 1);
        let mut received = vec![0; expected.len()];
        gpu.download(&memory, 0, &mut received).unwrap();
        assert!(received == expected, "{number}");
    };
    let tasks = InFlight {
        count: 24,
        threads: 12,
        task: &round_trip,
    };
    gpu.run_in_flight(tasks);
    let fail = |number: usize| {
        if number == 7 {
            std::panic::resume_unwind(Box::new(DeviceError::NoDriver));
        }
    };
    let failing = InFlight {
        task: &fail,
        ..tasks
    };
    let outcome = obelysk_cuda::attempt(|| gpu.run_in_flight(failing));
    assert_eq!(outcome, Err(DeviceError::NoDriver));
}

#[test]
fn every_wait_for_a_hung_kernel_ends_with_an_error() {
    // The hung launch tells the cases apart, because each has its own process.
    for case in 0..5 {
        on_stand_in(&StandIn::default().with(Setting::HungLaunch, case), || {
            let gpu = open(0).unwrap();
            let module = compile_increment(&gpu);
            let words = zeros(&gpu, WARP_BYTES);
            let launch = || increment(&gpu, &module, &words);
            (0..=case).try_for_each(|_| launch()).unwrap();
            // The copy stream does not wait for the kernels.
            let idle = gpu.allocate_idle(1 << 20).unwrap();
            gpu.upload_overlapped(&idle, 0, &[1; 1 << 20]).unwrap();
            let outcome = match case {
                0 => gpu.download(&words, 0, &mut [0; 4]),
                1 => (0..2000).try_for_each(|_| launch()),
                2 => gpu.compile("").map(drop),
                3 => gpu
                    .mark()
                    .and_then(|mark| gpu.seconds(&mark, &mark))
                    .map(drop),
                // Nothing waits before the GPU is closed.
                _ => return,
            };
            let message = outcome.unwrap_err().to_string();
            assert!(
                message.contains("did not finish its work within"),
                "{message}"
            );
            assert!(!is_responsive(&gpu));
        });
    }
}

#[test]
#[ignore = "long: interprets a large proof"]
fn int16_layers_on_a_gpu_without_tensor_cores_match_the_cpu() {
    on_stand_in(&StandIn::default().with(Setting::Architecture, 79), || {
        let gpu = self_test(open(0).unwrap()).unwrap();
        assert!(!gpu.facts().has_tensor_cores());
        crate::layers::int16_layers(&CudaBackend::new(gpu));
    });
}

#[test]
fn a_fault_in_a_kernel_fails_the_wait_with_its_report() {
    assert_fault_is_reported(&StandIn::default(), "increment", || {
        let gpu = open(0).unwrap();
        let module = compile_increment(&gpu);
        increment(&gpu, &module, &zeros(&gpu, WARP_BYTES - 4)).unwrap();
        let message = gpu.synchronise().unwrap_err().to_string();
        assert!(
            message.contains("increment") && !is_responsive(&gpu),
            "{message}"
        );
    });
}

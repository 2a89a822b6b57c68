//! Tests the GPU's streams, pinned copies and timeouts on the stand-in driver. The controls call
//! the driver with a wait left out, to show that the stand-in exposes that.

use crate::stand_in::{child_command, on_stand_in, open, real_or_stand_in, runs_on};
use cudarc::driver::{CudaContext, CudaStream, DriverError, result, sys};
use obelysk_cuda::device::{Arg, LaunchShape, QUEUED_BYTES};
use obelysk_cuda::gpu::{Gpu, GpuMemory, GpuModule};
use obelysk_cuda::{CudaBackend, Device as _, DeviceError, is_responsive, self_test};
use obelysk_test_driver::{FAULT_PREFIX, Setting, StandIn};

/// A kernel in which each of a warp's threads increments one word.
const INCREMENT: &str =
    r#"extern "C" __global__ void increment(u32* words) { words[threadIdx.x] += 1; }"#;
/// Bytes that [`INCREMENT`] reads and writes.
const WARP_BYTES: usize = 4 * 32;

fn compile_increment(gpu: &Gpu) -> GpuModule {
    gpu.compile(&format!("typedef unsigned u32;\n{INCREMENT}\n"))
        .unwrap()
}

fn increment(gpu: &Gpu, module: &GpuModule, words: &GpuMemory) -> Result<(), DeviceError> {
    let shape = LaunchShape {
        blocks: 1,
        threads: 32,
        shared: 0,
    };
    let args = [Arg::Address(gpu.address(words))];
    // SAFETY: the argument matches the kernel. Only the stand-in, which checks every access, is
    // given a buffer that is too short.
    unsafe { gpu.launch(Some(module), "increment", shape, &args) }
}

fn zeros(gpu: &Gpu, bytes: usize) -> GpuMemory {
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

/// Runs `check` on the stand-in, and asserts that the stand-in reports this fault.
fn assert_fault_is_reported(fault: &str, check: impl FnOnce()) {
    let machine = StandIn::default();
    if runs_on(&machine) {
        check();
    }
    if let Some(mut command) = child_command(&machine) {
        let (output, _) = machine.run_unchecked(&mut command);
        let stderr = String::from_utf8_lossy(&output.stderr);
        let is_report = |line: &str| line.contains(FAULT_PREFIX) && line.contains(fault);
        assert!(
            output.status.success() && stderr.lines().any(is_report),
            "{stderr}"
        );
    }
}

#[test]
fn a_fault_in_a_kernel_fails_the_wait_with_its_report() {
    assert_fault_is_reported("increment", || {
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

fn write_byte(stream: &CudaStream, address: u64, byte: &u8) {
    // SAFETY: the stand-in checks the destination, and the controls keep pinned sources alive.
    unsafe { result::memcpy_htod_async(address, std::slice::from_ref(byte), stream.cu_stream()) }
        .unwrap();
}

fn read_byte(stream: &CudaStream, address: u64) -> Result<u8, DriverError> {
    let mut byte = [0];
    // SAFETY: the stand-in checks the source; a copy to pageable memory ends before the call does.
    unsafe { result::memcpy_dtoh_async(&mut byte, address, stream.cu_stream()) }.map(|()| byte[0])
}

#[test]
fn control_a_missing_wait_gives_a_wrong_result() {
    on_stand_in(&StandIn::default(), || {
        let context = CudaContext::new(0).unwrap();
        let default = context.default_stream();
        let second = context.new_stream().unwrap();
        // SAFETY: both are written before they are read, and last until the process ends.
        let (address, pinned) = unsafe {
            let pinned = result::malloc_host(1, 0).unwrap().cast::<u8>();
            pinned.write(3);
            (result::malloc_sync(1).unwrap(), &mut *pinned)
        };
        write_byte(&default, address, &1);
        assert_eq!(read_byte(&default, address), Ok(1));

        write_byte(&second, address, &2);
        assert_eq!(read_byte(&default, address), Ok(1));
        default.join(&second).unwrap();
        assert_eq!(read_byte(&default, address), Ok(2));

        // Pinned memory is read when the copy runs.
        write_byte(&default, address, pinned);
        *pinned = 4;
        assert_eq!(read_byte(&default, address), Ok(4));

        // A blocking stream needs no event, because the legacy default stream waits for it.
        let blocking = result::stream::create(result::stream::StreamKind::Default).unwrap();
        // SAFETY: the stream belongs to this context and is never destroyed.
        write_byte(
            &*unsafe { context.wrap_borrowed_stream(blocking) },
            address,
            &5,
        );
        assert_eq!(read_byte(&default, address), Ok(5));
    });
}

#[test]
fn control_pool_memory_is_unusable_before_its_stream_has_allocated_it() {
    assert_fault_is_reported("before its stream", || {
        let context = CudaContext::new(0).unwrap();
        let default = context.default_stream();
        let second = context.new_stream().unwrap();
        // SAFETY: the stand-in checks the use of this memory.
        let address = unsafe { result::malloc_async(second.cu_stream(), 1) }.unwrap();
        write_byte(&default, address, &1);
        assert!(read_byte(&default, address).is_err());
    });
}

#[test]
fn control_a_free_overtakes_a_copy_in_another_stream() {
    assert_fault_is_reported("not allocated", || {
        let context = CudaContext::new(0).unwrap();
        let default = context.default_stream();
        let second = context.new_stream().unwrap();
        // SAFETY: the stand-in checks the use of this memory.
        let address = unsafe { result::malloc_async(default.cu_stream(), 1) }.unwrap();
        second.join(&default).unwrap();
        write_byte(&second, address, &1);
        // SAFETY: as above.
        unsafe { result::free_async(address, default.cu_stream()) }.unwrap();
        default.record_event(None).unwrap().synchronize().unwrap();
        assert!(second.record_event(None).unwrap().synchronize().is_err());
    });
}

#[test]
fn control_a_call_needs_a_current_context() {
    assert_fault_is_reported("no context", || {
        let _context = CudaContext::new(0).unwrap();
        let on_other_thread = std::thread::spawn(result::mem_get_info).join().unwrap();
        assert_eq!(
            on_other_thread,
            Err(DriverError(sys::CUresult::CUDA_ERROR_INVALID_CONTEXT))
        );
    });
}

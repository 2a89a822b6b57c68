//! Checks that the CPU emulator detects kernel bugs that would be nondeterministic on a real GPU.

use crate::devices::{cache_folder, host};
use obelysk_cuda::device::{Arg, Device, DeviceError, LaunchShape};
use obelysk_test_gpu::host::Host;

/// Test kernels. In `neighbour`, each thread reads its neighbour's value; `BARRIER` is a
/// placeholder for the code between the write and the read.
const TEST_KERNELS: &str = r#"
extern "C" __global__ void neighbour(u32* out) {
    SHARED(u32, values);
    values[threadIdx.x] = threadIdx.x;
    BARRIER
    out[threadIdx.x] = values[(threadIdx.x + 1) % blockDim.x];
}
extern "C" __global__ void divergent(u32* out) {
    if (threadIdx.x < 40) __syncthreads();
    out[threadIdx.x] = 1;
}
extern "C" __global__ void half_a_warp(u32* out) {
    u32 v = threadIdx.x;
    if (threadIdx.x < 16) v = __shfl_down_sync(0xffffffffu, v, 1);
    out[threadIdx.x] = v;
}
extern "C" __global__ void behind(u32* out) {
    SHARED(u32, values);
    values[threadIdx.x + 1] = 1;
    out[threadIdx.x] = 1;
}
extern "C" __global__ void beside(u32* out) { out[threadIdx.x + 1] = 1; }
extern "C" __global__ void sums(u32* out) {
    u32 v = threadIdx.x;
    for (u32 step = 16; step > 0; step >>= 1) v += __shfl_down_sync(0xffffffffu, v, step);
    out[threadIdx.x] = v;
}
"#;

const SHAPE: LaunchShape = LaunchShape {
    blocks: 1,
    threads: 64,
    shared: 256,
};

/// Compiles the test kernels with `barrier` in place of `BARRIER`. `order` seeds the thread order.
fn device(barrier: &str, order: u64) -> Option<Host> {
    // Skip or fail under the same conditions as the tests of the real kernels.
    host()?;
    let text = format!(
        "{}\n{}",
        include_str!("../../kernels/prelude.cuh"),
        TEST_KERNELS.replace("BARRIER", barrier)
    );
    Some(Host::from_source(cache_folder(), &text, order).unwrap())
}

fn run(device: &Host, kernel: &'static str) -> Result<Vec<u32>, DeviceError> {
    run_with_shape(device, kernel, SHAPE)
}

fn run_with_shape(
    device: &Host,
    kernel: &'static str,
    shape: LaunchShape,
) -> Result<Vec<u32>, DeviceError> {
    let memory = device.allocate(256)?;
    let args = [Arg::Address(device.address(&memory))];
    // SAFETY: the emulator checks every access.
    unsafe { device.launch(None, kernel, shape, &args) }?;
    let mut out = vec![0u32; shape.threads as usize];
    device.download(&memory, 0, bytemuck::cast_slice_mut(&mut out))?;
    Ok(out)
}

#[test]
fn missing_barrier_is_reported_with_its_source_line() {
    let expected: Vec<u32> = (0..64).map(|i| (i + 1) % 64).collect();
    for order in [0, 1, 2, 3, 4, 5] {
        let (Some(with_barrier), Some(without_barrier)) =
            (device("__syncthreads();", order), device("", order))
        else {
            return;
        };
        assert_eq!(run(&with_barrier, "neighbour").unwrap(), expected);
        let error = run(&without_barrier, "neighbour").unwrap_err().to_string();
        assert!(
            error.contains("shared memory") && error.contains("`out[threadIdx.x] = values["),
            "order {order}: {error}"
        );
    }
}

#[test]
fn divergent_barriers_and_shuffles_are_errors() {
    for order in [0, 5] {
        let Some(device) = device("__syncthreads();", order) else {
            return;
        };
        for kernel in ["divergent", "half_a_warp"] {
            assert!(
                matches!(run(&device, kernel), Err(DeviceError::Failed { .. })),
                "{kernel}"
            );
        }
        // The emulator still works after these errors.
        let v = run(&device, "sums").unwrap();
        assert_eq!((v[0], v[32]), ((0..32).sum(), (32..64).sum()));
    }
}

#[test]
fn out_of_bounds_write_is_detected() {
    let Some(device) = device("__syncthreads();", 0) else {
        return;
    };
    assert!(matches!(
        run(&device, "beside"),
        Err(DeviceError::Failed { .. })
    ));
}

#[test]
fn memory_of_another_device_and_unwritten_memory_cannot_be_read() {
    let Some(device) = device("__syncthreads();", 0) else {
        return;
    };
    let devices = device.linked_devices(2, 0);
    let memory = devices[1].allocate(256).unwrap();
    assert!(devices[1].download(&memory, 0, &mut [0; 4]).is_err());
    let args = [Arg::Address(devices[1].address(&memory))];
    // SAFETY: the emulator checks every access.
    let launch = |device: &Host| unsafe { device.launch(None, "sums", SHAPE, &args) };
    assert!(
        launch(&devices[0])
            .unwrap_err()
            .to_string()
            .contains("another device")
    );
    assert_eq!(launch(&devices[1]), Ok(()));
}

#[test]
fn shared_memory_and_block_size_limits_are_enforced() {
    let Some(device) = device("__syncthreads();", 0) else {
        return;
    };
    let succeeds = |kernel, shape| run_with_shape(&device, kernel, shape).is_ok();
    assert!(
        succeeds(
            "behind",
            LaunchShape {
                shared: 260,
                ..SHAPE
            }
        ) && !succeeds("behind", SHAPE)
    );
    assert!(
        succeeds(
            "sums",
            LaunchShape {
                shared: 64 << 10,
                ..SHAPE
            }
        ) && !succeeds(
            "sums",
            LaunchShape {
                shared: (64 << 10) + 4,
                ..SHAPE
            }
        )
    );
    assert!(!succeeds(
        "sums",
        LaunchShape {
            threads: 40,
            ..SHAPE
        }
    ));
    assert!(succeeds(
        "sums",
        LaunchShape {
            threads: 32,
            ..SHAPE
        }
    ));
}

#[test]
fn allocation_beyond_the_budget_fails() {
    let Some(host) = host() else { return };
    let device = host.with_budget(1000);
    let first = device.allocate(600).unwrap();
    let error = DeviceError::Full {
        wanted: 401,
        used: 600,
        budget: 1000,
    };
    assert_eq!(device.allocate(401).err(), Some(error));
    drop(first);
    assert!(device.allocate(1000).is_ok());
}

//! Checks that every kernel compiles for every GPU generation, and that none spills registers to
//! memory. The run-time compiler needs no GPU.
//!
//! With `REQUIRE_KERNELS=1`, a missing compiler fails the test instead of skipping it.

use obelysk_cuda::estimate::GpuSpec;
use obelysk_cuda::gpu::compile::{compile, target, version};
use obelysk_cuda::{DeviceError, generation, source};
use obelysk_test_gpu::estimate::{KernelResources, kernel_resources};
use obelysk_test_support::quick_or_long;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The architecture of Blackwell's GeForce GPUs, which have no specification.
const GEFORCE_BLACKWELL: u32 = 120;

/// Returns the source of every module that a GPU may load.
fn modules() -> Vec<&'static str> {
    vec![
        source::text(),
        source::poseidon_text(),
        source::tiling_text(),
        generation::text(),
    ]
}

fn has_compiler() -> bool {
    let Err(error) = version() else { return true };
    assert!(
        std::env::var("REQUIRE_KERNELS").as_deref() != Ok("1"),
        "REQUIRE_KERNELS=1, and {error}"
    );
    println!("SKIPPED, no kernel was compiled: {error}");
    false
}

fn kernel_names(text: &str) -> BTreeSet<&str> {
    source::declarations(text).into_keys().collect()
}

/// Returns the assembler's report, from the cache that the tests of the cost model use too.
fn resources(text: &str, architecture: u32) -> BTreeMap<String, KernelResources> {
    kernel_resources(Path::new(env!("CARGO_TARGET_TMPDIR")), text, architecture).unwrap()
}

#[test]
fn every_kernel_compiles_for_every_generation_without_spills() {
    if !has_compiler() {
        return;
    }
    // An architecture takes half a minute. The tests of the cost model need the H100's anyway.
    let known = GpuSpec::all().iter().map(|spec| spec.architecture);
    let architectures: BTreeSet<u32> =
        quick_or_long([90].into(), known.chain([GEFORCE_BLACKWELL]).collect());
    for text in modules() {
        for &architecture in &architectures {
            let mut kernels = resources(text, architecture);
            assert!(kernels.keys().eq(kernel_names(text)), "sm_{architecture}");
            kernels.retain(|_, kernel| kernel.spilled_bytes > 0);
            assert!(kernels.is_empty(), "sm_{architecture} spills: {kernels:?}");
        }
    }
}

/// The first kernel keeps 96 values alive, and its launch bounds leave it 32 registers.
const SAMPLE_KERNELS: &str = r#"
extern "C" __global__ __launch_bounds__(1024, 2) void crowded(volatile unsigned* words) {
    unsigned values[96];
#pragma unroll
    for (int k = 0; k < 96; k++) values[k] = words[k];
#pragma unroll
    for (int k = 0; k < 96; k++) words[k] = values[95 - k];
}
extern "C" __global__ void reversed(unsigned* words) {
    __shared__ unsigned values[256];
    values[threadIdx.x] = words[threadIdx.x];
    __syncthreads();
    words[threadIdx.x] = values[255 - threadIdx.x];
}"#;

#[test]
fn assembler_reports_registers_shared_memory_and_spills() {
    if !has_compiler() {
        return;
    }
    // The second architecture is newer than the compiler, and the last report is cached.
    let folder = tempfile::tempdir().unwrap();
    for architecture in [90, 999, 90] {
        let kernels = kernel_resources(folder.path(), SAMPLE_KERNELS, architecture).unwrap();
        let [crowded, reversed] = ["crowded", "reversed"].map(|name| kernels[name]);
        assert!(
            crowded.registers <= 64 && crowded.spilled_bytes >= 32 * 4,
            "{crowded:?}"
        );
        assert!((4..32).contains(&reversed.registers), "{reversed:?}");
        assert_eq!(
            [
                crowded.shared_bytes,
                reversed.shared_bytes,
                reversed.spilled_bytes
            ],
            [0, 1024, 0]
        );
    }
    assert_eq!(folder.path().read_dir().unwrap().count(), 2);
}

#[test]
fn every_kernel_file_belongs_to_a_checked_module() {
    let checked: BTreeSet<&str> = modules().into_iter().flat_map(kernel_names).collect();
    let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("kernels")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else {
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(
                kernel_names(&text).is_subset(&checked),
                "{}",
                path.display()
            );
        }
    }
}

#[test]
fn compiler_returns_machine_code_or_ptx_or_its_log() {
    if !has_compiler() {
        return;
    }
    let empty = "extern \"C\" __global__ void empty() {}";
    let image = compile(empty, "sm_90").unwrap().bytes;
    assert!(image.starts_with(b"\x7fELF") && image.windows(5).any(|name| name == b"empty"));
    // A GPU newer than the compiler gets PTX for its driver to compile.
    let newer = target(999).unwrap();
    assert!(newer.starts_with("compute_"));
    assert!(compile(empty, &newer).unwrap().bytes.starts_with(b"//"));
    let log = compile("extern \"C\" __global__ void broken(", "sm_90").unwrap_err();
    assert!(
        matches!(&log, DeviceError::Compile { log, .. } if log.contains("obelysk.cu")),
        "{log}"
    );
}

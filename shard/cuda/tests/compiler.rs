//! Checks that every kernel compiles for every GPU generation, and that none spills registers to
//! memory. The run-time compiler needs no GPU.
//!
//! With `REQUIRE_KERNELS=1`, a missing compiler fails the test instead of skipping it.

use cudarc::nvrtc::result;
use obelysk_cuda::gpu::compile::{compile, options, target, version};
use obelysk_cuda::{DeviceError, generation, source};
use obelysk_test_support::sample;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::path::Path;
use std::time::Instant;

/// Returns the source of every module that a GPU may load.
fn modules() -> Vec<&'static str> {
    vec![source::text(), source::poseidon_text(), generation::text()]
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
    let declarations = text.split("extern \"C\" __global__ void ").skip(1);
    declarations
        .map(|rest| rest.split_once('(').unwrap().0)
        .collect()
}

/// Compiles a module with the product's options. Returns the number of bytes that each kernel
/// spills, as the assembler reports them.
fn spilled_bytes(text: &str, architecture: u32) -> BTreeMap<String, usize> {
    let mut options = options(&target(architecture).unwrap());
    options.push("--ptxas-options=-v".to_owned());
    let text = CString::new(text).unwrap();
    let program = result::create_program(&text, None).unwrap();
    // SAFETY: the program was just created, and is destroyed after its last use.
    let (compiled, log) = unsafe {
        let compiled = result::compile_program(program, &options);
        let log = result::get_program_log(program).unwrap();
        result::destroy_program(program).unwrap();
        (compiled, log)
    };
    let log: String = log.into_iter().map(|c| char::from(c as u8)).collect();
    assert!(compiled.is_ok(), "sm_{architecture}: {log}");
    let report = |entry: &str| {
        let (before, _) = entry.split_once(" bytes spill stores").unwrap();
        let words: Vec<&str> = before.split_whitespace().collect();
        (words[0].to_owned(), words[words.len() - 1].parse().unwrap())
    };
    let entries = log.split("Function properties for ").skip(1);
    entries.map(report).collect()
}

#[test]
fn every_kernel_compiles_for_every_generation_without_spills() {
    if !has_compiler() {
        return;
    }
    for text in modules() {
        let kernels = kernel_names(text);
        for architecture in sample(1, [80, 90, 120]) {
            // A compiler that is older than the architecture leaves the assembling to the driver.
            let target = target(architecture).unwrap();
            if !target.starts_with("sm_") {
                compile(text, &target).unwrap();
                continue;
            }
            let started = Instant::now();
            let mut spills = spilled_bytes(text, architecture);
            println!(
                "{target}: {} kernels in {:.1?}",
                kernels.len(),
                started.elapsed()
            );
            for &kernel in &kernels {
                assert!(spills.contains_key(kernel), "{target} lacks {kernel}");
            }
            spills.retain(|_, bytes| *bytes > 0);
            assert!(spills.is_empty(), "bytes spilled on {target}: {spills:?}");
        }
    }
}

/// This kernel keeps 96 values alive, and its launch bounds leave it 32 registers.
const SPILLING_KERNEL: &str = r#"
extern "C" __global__ void __launch_bounds__(1024, 2) crowded(volatile unsigned* words) {
    unsigned values[96];
#pragma unroll
    for (int k = 0; k < 96; k++) values[k] = words[k];
#pragma unroll
    for (int k = 0; k < 96; k++) words[k] = values[95 - k];
}"#;

#[test]
fn spills_are_noticed() {
    if has_compiler() {
        assert!(spilled_bytes(SPILLING_KERNEL, 90)["crowded"] > 0);
    }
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

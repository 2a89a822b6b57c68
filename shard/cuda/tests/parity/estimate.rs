//! Checks budgets on the cost model's kernel times, which follow from counts and so never vary. Run
//! with `--nocapture` to see the estimates by phase and by kernel.

use crate::devices::{cache_folder, host};
use obelysk_cuda::CudaBackend;
use obelysk_cuda::device::{Arg, Device as _, LaunchShape};
use obelysk_cuda::estimate::{GpuSpec, SampleGroup};
use obelysk_model::preset;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_shard::kernels::{CodeShape, CommitKernels as _};
use obelysk_shard::prover::group_tree::QueryPositions;
use obelysk_test_gpu::estimate::{Estimate, Tracer, estimate_group};

/// Number of kernels printed, slowest first.
const PRINTED_KERNELS: usize = 40;

/// Estimates an int16 layer of a preset at 1,024 tokens on an H100, with resident weights.
fn estimate(preset: &str) -> Option<Estimate> {
    host()?;
    let shape = Shape::from(&preset::named(preset).unwrap());
    let sample = SampleGroup::new(&shape, 64, &|shape| Ok(RandomModel::int16(shape, 1))).unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let spec = GpuSpec::named("h100").unwrap();
    let group = estimate_group(spec, &sample, 1024, cache_folder(), scratch.path()).unwrap();
    assert!(group.weights_resident);
    let layer = group.layer;
    let estimate = layer.resident;
    println!("{preset}, ms: launches  kernels   copies GPU idle     wall     host");
    for phase in estimate.phases.iter().chain([&estimate.total]) {
        let times = [
            phase.kernel_seconds,
            phase.copy_seconds,
            phase.idle_seconds,
            phase.wall_seconds,
            phase.host_seconds,
        ];
        println!(
            "{:<14} {:>8}{}",
            phase.phase,
            phase.launches,
            times.map(|s| format!("{:>9.1}", s * 1e3)).concat()
        );
    }
    println!(
        "phase     kernel                 launches       ms  slowest  bound      longest warp  \
         memory GB"
    );
    for k in estimate.kernels.iter().take(PRINTED_KERNELS) {
        println!(
            "{:<9} {:<24} {:>6} {:>8.2} {:>8.2}  {:<10} {:>12} {:>10.2}",
            k.phase,
            k.kernel,
            k.launches,
            k.seconds * 1e3,
            k.slowest_seconds * 1e3,
            k.bound,
            k.longest_warp,
            k.memory_bytes / 1e9
        );
    }
    println!(
        "{} driver calls; {} MB uploaded, or {} MB on first use",
        estimate.calls.total(),
        estimate.uploaded_bytes >> 20,
        layer.first_use.uploaded_bytes >> 20
    );
    Some(estimate)
}

fn assert_within(estimate: &Estimate, kernel_ms: f64, longest_warp: u64) {
    assert!(
        estimate.total.kernel_seconds * 1e3 <= kernel_ms,
        "{:?}",
        estimate.total
    );
    for kernel in &estimate.kernels {
        assert!(kernel.longest_warp <= longest_warp, "{kernel:?}");
    }
    for phase in ["forward", "encode", "logup", "products", "final", "open"] {
        assert!(
            estimate.kernels.iter().any(|kernel| kernel.phase == phase),
            "{phase}"
        );
    }
}

#[test]
#[ignore = "long: interprets a large proof"]
fn layer_of_llama_3_8b_stays_within_its_kernel_time() {
    if let Some(estimate) = estimate("llama3-8b") {
        assert_within(&estimate, 33.0, 200_000);
    }
}

#[test]
#[ignore = "long: takes longer than the smaller layer, and launches the same kernels"]
fn layer_of_llama_3_70b_stays_within_its_kernel_time() {
    if let Some(estimate) = estimate("llama3-70b") {
        assert_within(&estimate, 70.0, 300_000);
    }
}

#[test]
fn sixteen_neighbouring_leaves_of_weights_cost_less_than_two() {
    let Some(_) = host() else { return };
    let backend =
        CudaBackend::new(Tracer::new(GpuSpec::named("h100").unwrap(), cache_folder()).unwrap());
    let code = CodeShape {
        h: 22,
        blowup_log: 1,
    };
    let weights = backend.int8(vec![0; 256 << code.h]);
    let queried: Vec<usize> = (0..195).map(|query| query * 40_001).collect();
    let queries = QueryPositions::for_group_trees(code.log_n(), &queried);
    backend.device().set_recording(true);
    let [one, sixteen] = [queries.queried(), queries.wide()].map(|positions| {
        backend.symbols_digits(&weights, 2, code, positions);
        backend.device().take_estimate().total.kernel_seconds
    });
    println!("{one} s for one leaf a query, {sixteen} s for sixteen");
    assert!(sixteen < 2.0 * one);
}

const SIMPLE_KERNELS: &str = r#"
extern "C" __global__ void copy(const uint4* in, uint4* out, const unsigned* mask) {
    unsigned long long i = 256ull * blockIdx.x + threadIdx.x;
    out[i] = in[i & *mask];
}
extern "C" __global__ void chain(unsigned* out, const unsigned*, const unsigned* rounds) {
    unsigned x = threadIdx.x;
    for (unsigned i = 0; i < *rounds * 64; i++) x = x * x + 1;
    out[256 * blockIdx.x + threadIdx.x] = x;
}
"#;

/// Compares the model with times that can be worked out by hand.
#[test]
fn simple_kernels_take_the_time_of_their_bounds() {
    let Some(_) = host() else { return };
    let tracer = Tracer::new(GpuSpec::named("h100").unwrap(), cache_folder()).unwrap();
    let module = tracer.compile(SIMPLE_KERNELS).unwrap();
    let buffers = [1 << 33, 1 << 33, 4].map(|bytes| tracer.allocate(bytes).unwrap());
    let args = buffers
        .each_ref()
        .map(|buffer| Arg::Address(tracer.address(buffer)));
    tracer.set_recording(true);
    let check = |kernel, blocks, number: u32, bound, expected: f64| {
        tracer
            .upload(&buffers[2], 0, &number.to_le_bytes())
            .unwrap();
        // SAFETY: the tracer runs no foreign code.
        unsafe {
            tracer.launch(
                Some(&module),
                kernel,
                LaunchShape {
                    blocks,
                    threads: 256,
                    shared: 0,
                },
                &args,
            )
        }
        .unwrap();
        let estimate = tracer.take_estimate().kernels[0];
        assert!(
            estimate.bound == bound && (0.95..1.3).contains(&(estimate.seconds / expected)),
            "{expected}: {estimate:?}"
        );
    };
    let bytes = f64::from(1 << 30) * 8.0;
    // Reading and writing 8 GiB at 2.8 TB/s. If the source fits in L2, that limits at 4 TB/s.
    check("copy", 1 << 21, u32::MAX, "memory", 2.0 * bytes / 2.8e12);
    check("copy", 1 << 21, 0xffff, "L2", 2.0 * bytes / 4e12);
    // 64,000 dependent multiplications: in one block at 4 cycles each, and in 800 warps on each SM
    // at two per cycle and 80%.
    check("chain", 1, 1000, "latency", 1.5 * 64e3 * 4.0 / 1.75e9);
    check(
        "chain",
        132 * 100,
        1000,
        "multiplier",
        64e3 * 800.0 / 2.0 / 0.8 / 1.75e9,
    );
}

//! Compares the kernels built on the tiled matrix product with the CPU: the products of a forward
//! pass, and the opened symbols of weights.

use crate::devices::{cache_folder, host, host_with_source};
use crate::rng::Rng;
use obelysk_cuda::estimate::GpuSpec;
use obelysk_cuda::{CudaBackend, Device, source};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::masks::Key;
use obelysk_shard::kernels::proof::{ProofKernels as _, ResidentWeights};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::{CodeShape, CommitKernels as _, Masks};
use obelysk_test_gpu::estimate::Tracer;

/// Checks products with weights of two digits. The sizes end inside a thread block, a warp and a
/// stage. One case has planes that are not aligned, and the longest are divided among blocks.
pub fn weight_products<D: Device>(backend: &CudaBackend<D>) {
    for (inputs, outputs, tile_logs, columns, gap) in [
        (80, 130, (4, 1), 67, 16),
        (192, 3, (6, 0), 1, 0),
        (32, 8, (5, 2), 9, 4),
        (1024, 2, (7, 1), 2, 0),
        (1040, 9, (4, 0), 3, 0),
        (144, 70, (4, 1), 130, 0),
    ] {
        let mut rng = Rng::new(inputs as u64);
        let shape = MatrixShape { inputs, outputs };
        let plane = inputs * outputs + gap;
        let mut stack = rng.bytes(2 * plane);
        let edge = [i16::MIN, i16::MAX, 255, -1, 128];
        let value = |i: usize| edge.get(i % 11).copied().unwrap_or(rng.next() as i16);
        let mut x: Vec<i16> = (0..inputs * columns).map(value).collect();
        // In this case every sum wraps, also that of a single digit.
        if inputs == 1024 {
            stack.fill(i8::MIN);
            x.fill(i16::MIN + 255);
        }
        let on_host = ResidentWeights {
            weights: &stack,
            digits: 2,
            plane,
        };
        let on_device = ResidentWeights {
            weights: &backend.int8(stack.clone()),
            digits: 2,
            plane,
        };
        assert!(
            backend.multiply_digits(shape, &on_device, (0, tile_logs), (&x, columns))
                == Reference.multiply_digits(shape, &on_host, (0, tile_logs), (&x, columns)),
            "{inputs} {outputs} {columns}"
        );
    }
}

/// Checks opened symbols with and without masks: for rows too short for the matrix product, and
/// for longer ones at positions in any order, with a tail that ends inside its second part.
pub fn weight_symbols<D: Device>(backend: &CudaBackend<D>) {
    for (h, rows, position_count) in [(3, 3, 5), (4, 1, 515), (12, 1, 35), (5, 2, 0)] {
        let code = CodeShape { h, blowup_log: 2 };
        let mut rng = Rng::new(h.into());
        let mut values = rng.bytes((2 * rows) << h);
        values[..1 << h].fill(i8::MIN);
        let positions: Vec<usize> = (0..position_count)
            .map(|_| rng.next() as usize % (1 << code.log_n()))
            .collect();
        let masks = Masks {
            key: Key::new([h as u8; 32]),
            tail: if h < 12 { 4 } else { 40 },
            salt: 3,
        };
        let on_device = backend.int8(values.clone());
        assert!(
            backend.symbols_int8(&on_device, code, &positions)
                == Reference.symbols_int8(&values, code, &positions),
            "{h}"
        );
        assert!(
            backend.masked_digits(&on_device, 2, code, &masks, &positions)
                == Reference.masked_digits(&values, 2, code, &masks, &positions),
            "{h}"
        );
    }
}

/// GPUs before sm_80 have no int8 tensor cores, and compute the same tiles with dp4a.
#[test]
fn tiles_are_multiplied_without_tensor_cores_too() {
    let Some(_) = host() else { return };
    let text = format!(
        "#undef TENSOR_CORES\n#define TENSOR_CORES 0\n{}",
        source::text()
    );
    let kernels = [
        "clear",
        "split_columns",
        "multiply_tiles",
        "multiply_each",
        "encode_int8_first",
        "gather_leaves",
        "run_bases",
        "weight_symbols",
        "join_symbols",
        "tail_symbols",
        "key_symbols",
    ]
    .into();
    let backend = CudaBackend::new(host_with_source(&kernels, &text, 3));
    weight_products(&backend);
    weight_symbols(&backend);
    assert_eq!(backend.device().launched(), kernels);
}

/// The weights are larger than the L2 cache, so the cost model counts repeated loads as memory
/// traffic. The chunks' sums add a little.
#[test]
fn opening_loads_the_weights_once_for_every_32_slots() {
    const WEIGHT_BYTES: usize = 128 << 20;
    let Some(_) = host() else { return };
    let tracer = Tracer::new(GpuSpec::named("h100").unwrap(), cache_folder()).unwrap();
    let backend = CudaBackend::new(tracer);
    let weights = backend.int8(vec![0; WEIGHT_BYTES]);
    let code = CodeShape {
        h: 20,
        blowup_log: 2,
    };
    backend.device().set_recording(true);
    for (position_count, max_ratio) in [(32, 1.25), (240, 4.5)] {
        let positions: Vec<usize> = (0..position_count).map(|i| 17_389 * i).collect();
        backend.symbols_int8(&weights, code, &positions);
        let kernels = backend.device().take_estimate().kernels;
        let bytes: f64 = kernels.iter().map(|kernel| kernel.memory_bytes).sum();
        let ratio = bytes / WEIGHT_BYTES as f64;
        println!("{position_count} positions: {ratio:.2} times the weights");
        assert!((0.9..max_ratio).contains(&ratio), "{kernels:?}");
    }
}

//! Compares the kernels' field arithmetic with the CPU's on all combinations of edge values, at
//! which a delayed reduction would overflow first.

use crate::rng::Rng;
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_cuda::device::{Arg, LaunchShape};
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::field::{M31, P, QM31};

/// A kernel that applies every kind of product to each pair of elements.
const KERNEL: &str = r#"
extern "C" __global__ void field_products(const QM31* elements, u32 count, QM31* out) {
    u32 i = blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= count * count) return;
    QM31 x = elements[i / count], y = elements[i % count];
    QSum fullest = {~0ull, ~0ull, ~0ull, ~0ull}, scaled = qease(fullest), sum = fullest;
    for (u32 k = 0; k < 4; k++) scaled = qwide(x, y.a, scaled);
    qaccumulate(sum, x, y);
    qaccumulate(sum, x, y.b);
    out[4 * i] = qmul(x, y);
    out[4 * i + 1] = qline(y, x, x);
    out[4 * i + 2] = qfold(sum);
    out[4 * i + 3] = qadd(qfold(scaled), qline(y.c, y.d, x));
}
"#;
/// Number of results that the kernel writes for each pair.
const RESULTS: usize = 4;
/// The coordinates that are combined: with 0 and 1, the negated entries of a prepared factor are
/// largest.
const EDGES: [u32; 4] = [0, 1, P / 2 + 1, P - 1];
/// Number of random elements that are tested too.
const RANDOM_ELEMENTS: usize = 17;

fn expected(x: QM31, y: QM31) -> [QM31; RESULTS] {
    let fullest =
        QM31::from_m31_array([M31::from_u32_unchecked((u64::MAX % u64::from(P)) as u32); 4]);
    let [a, b, c, d] = y.to_m31_array().map(QM31::from);
    [
        x * y,
        y + x * (x - y),
        fullest + x * y + x * b,
        fullest + x * (a + a + a + a) + c + x * (d - c),
    ]
}

fn words(values: &[QM31]) -> Vec<u32> {
    values
        .iter()
        .flat_map(|v| v.to_m31_array().map(|c| c.0))
        .collect()
}

/// Checks products, interpolation and sums with delayed reduction.
pub fn arithmetic<D: Device>(backend: &CudaBackend<D>) {
    let edge = |i: usize| {
        let [a, b, c, d] = [0, 1, 2, 3].map(|k| EDGES[i / EDGES.len().pow(k) % EDGES.len()]);
        QM31::from_u32_unchecked(a, b, c, d)
    };
    let mut elements: Vec<QM31> = (0..EDGES.len().pow(4)).map(edge).collect();
    elements.extend(Rng::new(3).felts(RANDOM_ELEMENTS));
    let pairs = elements.len().pow(2);
    let device = backend.device();
    let text = [
        include_str!("../../kernels/prelude.cuh"),
        include_str!("../../kernels/field.cuh"),
        KERNEL,
    ];
    let module = device.compile(&text.concat()).unwrap();
    let input = device.allocate(16 * elements.len()).unwrap();
    device
        .upload(&input, 0, cast_slice(&words(&elements)))
        .unwrap();
    let output = device.allocate(16 * RESULTS * pairs).unwrap();
    let args = [
        Arg::Address(device.address(&input)),
        Arg::U32(elements.len() as u32),
        Arg::Address(device.address(&output)),
    ];
    let shape = LaunchShape {
        blocks: pairs.div_ceil(256) as u32,
        threads: 256,
        shared: 0,
    };
    // SAFETY: the arguments match the kernel, and the output has room for every pair.
    unsafe { device.launch(Some(&module), "field_products", shape, &args) }.unwrap();
    let mut actual = vec![0u32; 4 * RESULTS * pairs];
    device
        .download(&output, 0, cast_slice_mut(&mut actual))
        .unwrap();
    for (i, actual) in actual.as_chunks::<{ 4 * RESULTS }>().0.iter().enumerate() {
        let x = elements[i / elements.len()];
        let y = elements[i % elements.len()];
        assert_eq!(actual[..], words(&expected(x, y)), "{x:?} and {y:?}");
    }
}

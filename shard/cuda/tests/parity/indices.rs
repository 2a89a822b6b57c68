//! Compares the kernels for indexed scores with the reference backend.

use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::segment::log2_ceil;
use obelysk_protocol::circuit::shape::{join, kappa, rho};
use obelysk_protocol::field::{M31, P, QM31};
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;

/// log2 of the number of rows of the histogram. Larger indices wrap around.
const HISTOGRAM_LOG: usize = 9;

/// Returns all rounds and children of a tree, for random challenges.
fn tree_values<K: ProofKernels>(backend: &K, layers: Vec<K::Fractions>) -> Vec<QM31> {
    let mut rng = Rng::new(3);
    let mut layers = layers.into_iter().rev();
    let mut values = backend.children(&layers.next().unwrap()).to_vec();
    for (vars, layer) in (1..).zip(layers) {
        let mut layer = backend.gkr_start(layer, &rng.felts(vars), rng.felt());
        let mut challenge = None;
        for _ in 0..vars {
            values.extend(backend.gkr_round(&mut layer, challenge));
            challenge = Some(rng.felt());
        }
        values.extend(backend.gkr_end(layer, challenge.unwrap()));
    }
    values
}

/// Returns the results of each kernel on these blocks.
fn results<K: ProofKernels>(backend: &K, blocks: &[Vec<M31>], mass: Mass) -> [Vec<QM31>; 5] {
    let kernels = backend.index_kernels().unwrap();
    let mut rng = Rng::new(5);
    let block_log = blocks[0].len().ilog2() as usize;
    let point = rng.felts(block_log + log2_ceil(blocks.len()));
    let columns: Vec<_> = blocks.iter().map(|it| backend.column(it)).collect();
    let columns: Vec<_> = columns.iter().collect();
    let points = Points {
        rho: point.clone(),
        ..Points::default()
    };
    let coords = join(&[rho(0, 4), kappa(0, block_log - 4)]);
    let vectors = kernels.entry_vectors(&columns, mass, &coords, &points);
    let evaluate = |vector| {
        let variables = point[4..block_log].iter();
        backend.first(&variables.fold(vector, |vector, &r| backend.fold(&vector, r)))
    };
    let mut histogram = rng.felts(1 << HISTOGRAM_LOG);
    kernels.add_to_histogram(&columns, &point, rng.felt(), &mut histogram);
    let mut plain = vec![kernels.fractions(&histogram, &rng.felts(histogram.len()))];
    for below in 0..HISTOGRAM_LOG - 1 {
        plain.push(backend.next_layer(&plain[below]));
    }
    [
        vec![M31::from(kernels.largest_index(&columns)).into()],
        vectors
            .unwrap()
            .into_iter()
            .flatten()
            .map(evaluate)
            .collect(),
        histogram,
        tree_values(backend, plain),
        tree_values(backend, kernels.weighted_tree(&columns, rng.felt(), &point)),
    ]
}

/// Checks a tree with padding, and one whose columns a group of GPUs shards.
pub fn kernels<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(17);
    for (block_log, count, mass) in [(9, 3, Mass::Standard), (10, 1, Mass::Fine)] {
        let mut index = |_| M31::from(rng.next() as u32 % 20_000);
        let mut block = |_| (0..1 << block_log).map(&mut index).collect();
        let mut blocks: Vec<Vec<M31>> = (0..count).map(&mut block).collect();
        blocks[0][7] = M31::from_u32_unchecked(P);
        let found = results(&backend.with_shard_threshold(10), &blocks, mass);
        for (kernel, expected) in results(&Reference, &blocks, mass).iter().enumerate() {
            assert!(found[kernel] == *expected, "{block_log} {kernel}");
        }
    }
}

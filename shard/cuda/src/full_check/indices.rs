//! Compares the kernels for indexed scores with the CPU. Only a link with millions of scores reaches them.

use super::kernels::Inputs;
use super::{CheckError, ensure_equal};
use crate::{CudaBackend, Device};
use obelysk_protocol::circuit::int16::{MASKED_INDEX, Mass};
use obelysk_protocol::circuit::segment::log2_ceil;
use obelysk_protocol::circuit::shape::{join, kappa, rho};
use obelysk_protocol::field::{M31, P, QM31};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::indices::WeightedColumns;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::prover::logup::{TreeShape, prove_trees};

/// log2 of the number of rows of the histogram. Larger indices wrap around.
const HISTOGRAM_LOG: usize = 15;
/// log2 of the number of those rows that get a tree.
const TREE_LOG: usize = 9;

/// Returns the values that a weighted tree and a plain one send in turn, and their last points. A GPU
/// runs the transcript itself, unless it is stretched.
fn tree_values<K: ProofKernels>(
    backend: &K,
    trees: [Vec<K::Fractions>; 2],
    odd_weights: &[QM31],
    is_stretched: bool,
) -> Vec<QM31> {
    let shapes = [(0, odd_weights), (1, &[])].map(|(tree, odd_weights)| TreeShape {
        depth: trees[tree].len(),
        odd_weights,
    });
    let mut layers = trees.into_iter().flat_map(|tree| tree.into_iter().rev());
    let mut transcript = Transcript::<Blake2s>::new("trees").with_stretching(is_stretched);
    let mut values = Vec::new();
    for (layers, claim) in prove_trees(&mut transcript, backend, &shapes, &mut layers) {
        for layer in layers {
            values.extend(
                layer
                    .rounds
                    .iter()
                    .flat_map(|poly| poly.0)
                    .chain(layer.mask),
            );
        }
        values.extend(claim.point);
    }
    values
}

/// Returns the results of each kernel on these blocks.
fn results<K: ProofKernels>(
    backend: &K,
    blocks: &[Vec<M31>],
    mass: Mass,
    query_log: usize,
) -> Result<[(&'static str, Vec<QM31>); 4], CheckError> {
    let kernels = (backend.index_kernels()).ok_or_else(|| CheckError::stopped("no kernels"))?;
    let mut inputs = Inputs::new();
    let block_log = blocks[0].len().ilog2() as usize;
    let point = inputs.extensions(block_log + log2_ceil(blocks.len()));
    let columns: Vec<_> = blocks.iter().map(|it| backend.column(it)).collect();
    let columns: Vec<_> = columns.iter().collect();
    let points = Points {
        rho: point.clone(),
        ..Points::default()
    };
    let coords = join(&[rho(0, query_log), kappa(0, block_log - query_log)]);
    let vectors = kernels.entry_vectors(&columns, mass, &coords, &points);
    let vectors = vectors.map_err(CheckError::stopped)?.into_iter().flatten();
    let evaluate = |vector| {
        let variables = point[query_log..block_log].iter();
        backend.first(&variables.fold(vector, |vector, &r| backend.fold(&vector, r)))
    };
    let mut histogram = vec![inputs.extension(); 1 << HISTOGRAM_LOG];
    let trees = [&columns[..], &columns[..1]].map(|columns| WeightedColumns {
        columns: columns.to_vec(),
        point: &point[..block_log + log2_ceil(columns.len())],
        factor: inputs.extension(),
    });
    kernels.add_to_histogram(&trees, &mut histogram);
    let [numerators, denominators] = [(); 2].map(|()| inputs.extensions(1 << TREE_LOG));
    let mut plain = vec![kernels.fractions(&numerators, &denominators)];
    for below in 0..TREE_LOG - 1 {
        plain.push(backend.next_layer(&plain[below]));
    }
    let weighted = kernels.weighted_tree(&columns, inputs.extension(), &point);
    let trees = tree_values(backend, [weighted, plain], &point, blocks.len() == 1);
    let largest = M31::from(kernels.largest_index(&columns));
    Ok([
        ("the largest index", vec![largest.into()]),
        ("attention's weights", vectors.map(evaluate).collect()),
        ("a histogram", histogram),
        ("the trees of scores", trees),
    ])
}

/// Checks a tree with padding, and one with a single long column.
///
/// # Errors
/// [`CheckError::Differs`] with the result that is wrong.
pub fn indexed_scores<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let mut inputs = Inputs::new();
    for (block_log, count, mass, query_log) in [(9, 3, Mass::Standard, 1), (10, 1, Mass::Fine, 5)] {
        let mut index = |_| M31::from(inputs.base().0 % 40_000);
        let mut block = |_| (0..1 << block_log).map(&mut index).collect();
        let mut blocks: Vec<Vec<M31>> = (0..count).map(&mut block).collect();
        // The sum in this row wraps many times.
        blocks[0][100..200].fill(M31::from(MASKED_INDEX));
        blocks[0][7] = M31::from_u32_unchecked(P);
        let expected = results(&Reference, &blocks, mass, query_log)?;
        for ((what, found), (_, expected)) in results(gpu, &blocks, mass, query_log)?
            .into_iter()
            .zip(expected)
        {
            ensure_equal(what, found, expected)?;
        }
    }
    Ok(())
}

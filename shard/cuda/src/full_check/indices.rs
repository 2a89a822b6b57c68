//! Compares the kernels for indexed scores with the CPU. Only a link with millions of scores reaches them.

use super::kernels::Inputs;
use super::{CheckError, ensure_equal};
use crate::{CudaBackend, Device};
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
    let mut inputs = Inputs::new();
    let mut values = Vec::new();
    for (vars, layer) in layers.into_iter().rev().enumerate() {
        if vars == 0 {
            values.extend(backend.children(&layer));
            continue;
        }
        let mut layer = backend.gkr_start(layer, &inputs.extensions(vars), inputs.extension());
        let challenges = inputs.extensions(vars);
        for round in 0..vars {
            let previous = round.checked_sub(1).map(|it| challenges[it]);
            values.extend(backend.gkr_round(&mut layer, previous));
        }
        values.extend(backend.gkr_end(layer, challenges[vars - 1]));
    }
    values
}

/// Returns the results of each kernel on these blocks.
fn results<K: ProofKernels>(
    backend: &K,
    blocks: &[Vec<M31>],
    mass: Mass,
) -> Result<[(&'static str, Vec<QM31>); 5], CheckError> {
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
    let coords = join(&[rho(0, 4), kappa(0, block_log - 4)]);
    let vectors = kernels.entry_vectors(&columns, mass, &coords, &points);
    let vectors = vectors.map_err(CheckError::stopped)?.into_iter().flatten();
    let evaluate = |vector| {
        let variables = point[4..block_log].iter();
        backend.first(&variables.fold(vector, |vector, &r| backend.fold(&vector, r)))
    };
    let mut histogram = inputs.extensions(1 << HISTOGRAM_LOG);
    kernels.add_to_histogram(&columns, &point, inputs.extension(), &mut histogram);
    let mut plain = vec![kernels.fractions(&histogram, &inputs.extensions(histogram.len()))];
    for below in 0..HISTOGRAM_LOG - 1 {
        plain.push(backend.next_layer(&plain[below]));
    }
    let weighted = kernels.weighted_tree(&columns, inputs.extension(), &point);
    let largest = M31::from(kernels.largest_index(&columns));
    Ok([
        ("the largest index", vec![largest.into()]),
        ("attention's weights", vectors.map(evaluate).collect()),
        ("a histogram", histogram),
        ("a histogram's tree", tree_values(backend, plain)),
        ("a tree of scores", tree_values(backend, weighted)),
    ])
}

/// Checks a tree with padding, and one with a single long column.
///
/// # Errors
/// [`CheckError::Differs`] with the result that is wrong.
pub fn indexed_scores<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let mut inputs = Inputs::new();
    for (block_log, count, mass) in [(9, 3, Mass::Standard), (10, 1, Mass::Fine)] {
        let mut index = |_| M31::from(inputs.base().0 % 20_000);
        let mut block = |_| (0..1 << block_log).map(&mut index).collect();
        let mut blocks: Vec<Vec<M31>> = (0..count).map(&mut block).collect();
        blocks[0][7] = M31::from_u32_unchecked(P);
        let expected = results(&Reference, &blocks, mass)?;
        for ((what, found), (_, expected)) in results(gpu, &blocks, mass)?.into_iter().zip(expected)
        {
            ensure_equal(what, found, expected)?;
        }
    }
    Ok(())
}

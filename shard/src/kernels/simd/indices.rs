//! Implements [`IndexKernels`] for the SIMD backend. The weighted tree shares the code of LogUp's.

use super::ext::eq;
use super::fractions::Fractions;
use super::leaves::Leaves;
use super::proof::Column;
use super::{Simd, SimdExt};
use crate::kernels::indices::{IndexKernels, WeightedColumns, summed_vars};
use crate::packed::wide::WideSum;
use crate::packed::{
    Multiplier, N_LANES, PackedM31, PackedQM31, Registers, Unit, cast_packs, vectorised,
};
use crate::witness::int16::{ExpEntries, exp_entries};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::{M31, P, QM31, ZERO, eq_vector, multiply};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;

/// log2 of the number of scores whose weights are computed at once. No column is shorter.
const RUN_LOG: usize = 9;
const RUN_PACKS: usize = (1 << RUN_LOG) / N_LANES;
/// Number of scores for each row of the histogram from which a task's own copy of it pays off.
const MIN_SCORES_PER_ROW: usize = 4;

/// The four coordinates of an extension element, each in `[0, p]`.
type Coordinates = [u32; 4];

/// Returns the index in a cell, which may represent 0 as p.
#[inline(always)]
fn index_of(cell: u32) -> u32 {
    cell.min(cell.wrapping_sub(P))
}

impl IndexKernels<Self> for Simd {
    fn largest_index(&self, columns: &[&Column]) -> u32 {
        let of_column = |column: &&Column| {
            let cells: &[u32] = cast_slice(column.values());
            obelysk_model::wide!(cells.iter().map(|&cell| index_of(cell)).fold(0, u32::max))
        };
        columns.par_iter().map(of_column).reduce(|| 0, u32::max)
    }

    fn entry_vectors(
        &self,
        columns: &[&Column],
        mass: Mass,
        point: &[Coord],
        points: &Points,
    ) -> Result<Vec<[SimdExt; 2]>, VerifyError> {
        let queries = points.resolve(&point[..point.len() - summed_vars(point)])?;
        let weights = eq_vector(&queries);
        let entries = exp_entries(mass);
        let vectors = |column: &&Column| {
            let sums = entry_sums(self.registers, column, entries, &weights);
            sums.map(|sums| SimdExt::from_host(&sums))
        };
        Ok(columns.par_iter().map(vectors).into_vec())
    }

    fn add_to_histogram(&self, trees: &[WeightedColumns<'_, Column>], histogram: &mut [QM31]) {
        for tree in trees {
            add_tree(self.registers, tree, histogram);
        }
    }

    fn weighted_tree(&self, columns: &[&Column], beta: QM31, weights: &[QM31]) -> Vec<Fractions> {
        let leaves = Leaves::of_indices(self.registers, columns, beta, weights);
        let mut layers = vec![Fractions::from_leaves(leaves, self.max_stored_packs)];
        for below in 0..weights.len() - 1 {
            layers.push(layers[below].parents(self.registers));
        }
        layers
    }

    fn fractions(&self, numerators: &[QM31], denominators: &[QM31]) -> Fractions {
        let [num, den] = [numerators, denominators].map(SimdExt::from_host);
        Fractions::from_packs(&num.packs, &den.packs)
    }
}

/// Returns the weighted sums of `E(index)` and of `E(index - 1)` over each key's queries.
fn entry_sums(
    registers: Registers,
    column: &Column,
    entries: ExpEntries,
    weights: &[QM31],
) -> [Vec<QM31>; 2] {
    let keys = cast_slice::<_, u32>(column.values()).chunks_exact(weights.len());
    let mut sums = [(); 2].map(|()| Vec::with_capacity(keys.len()));
    // Fewer queries than a pack has lanes are padded with the weight 0.
    let weights = SimdExt::from_host(weights).packs;
    let mut cells = [(); 2].map(|()| vec![PackedM31::broadcast(M31::from(0)); weights.len()]);
    vectorised!(registers, U => for indices in keys {
        let [at, before] = cells.each_mut().map(|cells| cast_slice_mut::<_, u32>(cells));
        let mut any_entry = 0;
        for ((at, before), &cell) in at.iter_mut().zip(before).zip(indices) {
            [*at, *before] = entries.at(index_of(cell));
            any_entry |= *before;
        }
        for (sums, cells) in sums.iter_mut().zip(&cells) {
            // Many keys of a long text have no weight for any query.
            if any_entry == 0 {
                sums.push(ZERO);
                continue;
            }
            let mut sum = WideSum::<U>::zero();
            sum.add_inner_product(cast_packs::<_, U>(&weights), cast_packs::<_, U>(cells));
            sums.push(sum.total());
        }
    });
    sums
}

/// Adds the weights of one tree's indices to their rows.
fn add_tree(registers: Registers, tree: &WeightedColumns<'_, Column>, histogram: &mut [QM31]) {
    // A weight is the product of one for the place in a run, and one for the run.
    let (low, high) = tree.point.split_at(RUN_LOG);
    let low = eq(registers, low);
    let runs = tree
        .columns
        .iter()
        .flat_map(|it| it.packs.chunks(RUN_PACKS));
    let runs: Vec<(&[PackedM31], QM31)> = runs.zip(eq_vector(high)).collect();
    let rows = histogram.len();
    let max_tasks = (runs.len() << RUN_LOG) / (MIN_SCORES_PER_ROW * rows);
    let tasks = max_tasks.clamp(1, rayon::current_num_threads());
    let task = |runs: &[(&[PackedM31], QM31)]| {
        let mut sums = vec![Coordinates::default(); rows];
        vectorised!(registers, U => for &(indices, weight) in runs {
            let weight = Multiplier::<U>::new(multiply(weight, tree.factor));
            add_run(cast_slice(indices), cast_packs::<_, U>(&low.packs), &weight, &mut sums);
        });
        sums
    };
    let parts = runs.par_chunks(runs.len().div_ceil(tasks).max(1));
    for sums in parts.map(task).into_vec() {
        for (row, sum) in histogram.iter_mut().zip(sums) {
            *row += QM31::from_m31_array(sum.map(M31::partial_reduce));
        }
    }
}

/// Adds `factor weights[i]` to row `indices[i]`.
#[inline(always)]
fn add_run<U: Unit>(
    indices: &[u32],
    weights: &[PackedQM31<U>],
    factor: &Multiplier<U>,
    rows: &mut [Coordinates],
) {
    // The products are transposed first, so that a row takes one addition of four lanes.
    let mut products = [[PackedM31::<U>::broadcast(M31::from_u32_unchecked(0)); 4]; RUN_PACKS];
    for (out, &weight) in products.iter_mut().zip(weights) {
        let [a, b, c, d] = (weight * *factor).into_packed_m31s();
        let (even, odd) = (a.interleave(c), b.interleave(d));
        let (low, high) = (even.0.interleave(odd.0), even.1.interleave(odd.1));
        *out = [low.0, low.1, high.0, high.1];
    }
    let last_row = rows.len() - 1;
    let rows = &mut rows[..=last_row];
    for (&cell, product) in indices.iter().zip(cast_slice::<_, Coordinates>(&products)) {
        let row = &mut rows[index_of(cell) as usize & last_row];
        for (sum, &term) in row.iter_mut().zip(product) {
            *sum = index_of(*sum + term);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernels::proof::ProofKernels;
    use crate::kernels::reference::Reference;
    use crate::prover::logup::{TreeShape, prove_trees};
    use crate::prover::tests::Rng;
    use obelysk_protocol::circuit::segment::log2_ceil;
    use obelysk_protocol::circuit::shape::{join, kappa, rho};
    use obelysk_protocol::field::signed;
    use obelysk_protocol::transcript::{Blake2s, Transcript};
    use obelysk_protocol::verifier::logup::GkrLayer;

    const INDEX_LOG: usize = 15;

    /// The results of all kernels on some blocks.
    #[derive(PartialEq)]
    struct Results {
        largest: u32,
        vectors: Vec<QM31>,
        histogram: Vec<QM31>,
        trees: [Vec<GkrLayer>; 2],
    }

    fn results<K: ProofKernels + IndexKernels<K>>(
        backend: &K,
        blocks: &[Vec<M31>],
        query_log: usize,
        mass: Mass,
    ) -> Results {
        let mut rng = Rng::new(5);
        let block_log = blocks[0].len().ilog2() as usize;
        let depth = block_log + log2_ceil(blocks.len());
        let point: Vec<QM31> = (0..depth).map(|_| rng.felt()).collect();
        let columns: Vec<_> = blocks.iter().map(|it| backend.column(it)).collect();
        let columns: Vec<_> = columns.iter().collect();
        let points = Points {
            rho: point.clone(),
            ..Points::default()
        };
        let coords = join(&[rho(0, query_log), kappa(0, block_log - query_log)]);
        let vectors = backend.entry_vectors(&columns, mass, &coords, &points);
        let evaluate = |vector| {
            let variables = point[..block_log - query_log].iter();
            backend.first(&variables.fold(vector, |vector, &r| backend.fold(&vector, r)))
        };
        let mut histogram = vec![rng.felt(); 1 << INDEX_LOG];
        let tree = WeightedColumns {
            columns: columns.clone(),
            point: &point,
            factor: rng.felt(),
        };
        backend.add_to_histogram(&[tree], &mut histogram);
        let denominators: Vec<_> = histogram.iter().map(|_| rng.felt()).collect();
        let mut plain = vec![backend.fractions(&histogram, &denominators)];
        for below in 0..INDEX_LOG - 1 {
            plain.push(backend.next_layer(&plain[below]));
        }
        let weighted = backend.weighted_tree(&columns, rng.felt(), &point);
        let prove = |(layers, weights): (Vec<K::Fractions>, &[QM31])| {
            let transcript = &mut Transcript::<Blake2s>::new("test");
            let shape = TreeShape {
                depth: layers.len(),
                odd_weights: weights,
            };
            let layers = &mut layers.into_iter().rev();
            prove_trees(transcript, backend, &[shape], layers)
                .swap_remove(0)
                .0
        };
        Results {
            largest: backend.largest_index(&columns),
            vectors: vectors
                .unwrap()
                .into_iter()
                .flatten()
                .map(evaluate)
                .collect(),
            histogram,
            trees: [(weighted, &point[..]), (plain, &[])].map(prove),
        }
    }

    #[test]
    fn kernels_match_the_reference() {
        let mut rng = Rng::new(31);
        // Blocks are shorter and longer than a tile of leaves, and leave padding or none.
        for (block_log, count, query_log, mass) in [
            (9, 1, 0, Mass::Fine),
            (10, 7, 3, Mass::Standard),
            (12, 4, 4, Mass::Fine),
            (15, 5, 6, Mass::Standard),
        ] {
            let mut blocks: Vec<_> = (0..count).map(|_| rng.rows(1, block_log)).collect();
            for cell in blocks.iter_mut().flatten() {
                *cell = signed((cell.0 % (1 << INDEX_LOG)).into());
            }
            // The first key is far from all queries.
            blocks[0][..1 << query_log].fill(signed(20_000));
            blocks[0][300] = signed(0);
            let expected = results(&Reference, &blocks, query_log, mass);
            blocks[0][300] = M31::from_u32_unchecked(P);
            for registers in Registers::all() {
                for max_stored_packs in [None, Some(0), Some(300)] {
                    let simd = Simd {
                        registers,
                        max_stored_packs,
                        ..Simd::default()
                    };
                    let found = results(&simd, &blocks, query_log, mass);
                    assert!(
                        found == expected,
                        "{simd:?} {block_log} {max_stored_packs:?}"
                    );
                }
            }
        }
    }
}

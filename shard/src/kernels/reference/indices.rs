//! Implements [`IndexKernels`] in the simplest way.

use super::Reference;
use crate::kernels::indices::{IndexKernels, WeightedColumns, summed_vars};
use crate::kernels::proof::ProofKernels;
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::segment::{Coord, Eval};
use obelysk_protocol::field::{M31, ONE, P, QM31, ZERO, eq_vector, signed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;

type Fractions = (Vec<QM31>, Vec<QM31>);

fn indices<'a>(columns: &'a [&Vec<M31>]) -> impl Iterator<Item = u32> + 'a {
    columns.iter().copied().flatten().map(|cell| cell.0 % P)
}

impl IndexKernels<Self> for Reference {
    fn largest_index(&self, columns: &[&Vec<M31>]) -> u32 {
        indices(columns).fold(0, u32::max)
    }

    fn entry_vectors(
        &self,
        columns: &[&Vec<M31>],
        mass: Mass,
        point: &[Coord],
        points: &Points,
    ) -> Result<Vec<[Vec<QM31>; 2]>, VerifyError> {
        let eval = Eval {
            blocks: vec![0],
            lo: point.to_vec(),
            hi: Vec::new(),
        };
        let vector = |column: &Vec<M31>, table: &[i32]| {
            let entry = |index: u32| signed(table.get(index as usize).map_or(0, |&it| it.into()));
            let entries = indices(&[column]).map(entry).collect();
            self.claim_vector(&eval, &[entries], points, summed_vars(point))
        };
        let [at, before] = mass.exponentials();
        let both = |column: &&Vec<M31>| Ok([vector(column, &at)?, vector(column, &before)?]);
        columns.iter().map(both).collect()
    }

    fn add_to_histogram(&self, trees: &[WeightedColumns<'_, Vec<M31>>], histogram: &mut [QM31]) {
        for tree in trees {
            for (index, weight) in indices(&tree.columns).zip(eq_vector(tree.point)) {
                histogram[index as usize % histogram.len()] += tree.factor * weight;
            }
        }
    }

    fn weighted_tree(
        &self,
        columns: &[&Vec<M31>],
        beta: QM31,
        odd_weights: &[QM31],
    ) -> Vec<Fractions> {
        let leaf = |index: u32| (ONE, beta - signed(index.into()));
        let mut leaves: Vec<_> = indices(columns).map(leaf).collect();
        leaves.resize(1 << odd_weights.len(), (ZERO, ONE));
        let mut layer: Fractions = leaves.into_iter().unzip();
        let mut layers = Vec::new();
        for &weight in odd_weights {
            for numerator in layer.0.iter_mut().skip(1).step_by(2) {
                *numerator *= weight;
            }
            let parents = self.next_layer(&layer);
            layers.push(std::mem::replace(&mut layer, parents));
        }
        layers
    }

    fn fractions(&self, numerators: &[QM31], denominators: &[QM31]) -> Fractions {
        (numerators.to_vec(), denominators.to_vec())
    }
}

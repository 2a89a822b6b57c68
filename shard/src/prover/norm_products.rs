//! Runs the first rounds of the norms' sums of squares on their columns.
//!
//! Such a product is `sum_(t, c) eq(rho, t) a(t, c) b(t, c)`, for two limbs a and b, and it binds the
//! token t first. Its first rounds only mix tokens within a short run. They therefore follow from
//! each run's Gram matrix, `sum_c a(s, c) b(t, c)`. Only the later rounds need vectors, which are shorter
//! by the length of a run.

use super::product_stage::EqPoint;
use crate::kernels::proof::{Evals, ProofKernels};
use crate::kernels::stages::{MonomialSum, StageKernels, SumTable};
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::segment::{Circuit, Coord, Eval, Factor, Product};
use obelysk_protocol::field::{M31, P, QM31, ZERO, eq_vector, signed};
use obelysk_protocol::verifier::points::Points;
use std::collections::{BTreeMap, BTreeSet};

/// Number of rounds that need no vectors on a CPU.
pub(super) const ROUNDS: usize = 4;
/// Number of tokens in a run.
const RUN: usize = 1 << ROUNDS;
/// Number of a Gram matrix's rows whose sums fit in the registers.
const ROWS_PER_PASS: usize = 4;

/// The products of a circuit whose first rounds run here.
#[derive(Default)]
pub(super) struct NormProducts {
    /// The state of each, by its index in the circuit.
    pub matrices: BTreeMap<usize, SumTable>,
    /// The claims that they read, and no other product does.
    pub claims: BTreeSet<usize>,
}

/// The parts of a product of two limbs.
struct LimbProduct<'a> {
    index: usize,
    token_coords: &'a [Coord],
    claims: [usize; 2],
}

impl<'a> LimbProduct<'a> {
    fn detect(circuit: &Circuit, index: usize, product: &'a Product) -> Option<Self> {
        let [
            Factor::Eq {
                offset: 0,
                ref coords,
            },
            Factor::Claim(a),
            Factor::Claim(b),
        ] = product.factors[..]
        else {
            return None;
        };
        let is_in_order = |claim: usize| {
            let Eval { lo, hi, .. } = &circuit.claims[claim];
            lo.len() >= coords.len()
                && lo.len() == circuit.claims[a].lo.len()
                && lo
                    .iter()
                    .chain(hi)
                    .copied()
                    .eq((0..product.vars).map(Coord::Kappa))
        };
        (coords.len() >= ROUNDS && is_in_order(a) && is_in_order(b)).then_some(Self {
            index,
            token_coords: coords,
            claims: [a, b],
        })
    }
}

impl NormProducts {
    /// Computes the Gram matrices on the host, in integers. Returns `None` if other products read the
    /// same claims, or if a sum could exceed 32 bits.
    pub(crate) fn new(circuit: &Circuit, points: &Points, columns: &[&[M31]]) -> Option<Self> {
        Self::with_matrices(circuit, &|products| {
            // A norm lists the pairs of its limbs in order, and the next norm has later claims.
            let norms: Vec<&[LimbProduct<'_>]> = products
                .chunk_by(|a, b| a.token_coords == b.token_coords && b.claims[0] <= a.claims[1])
                .collect();
            let matrices: Option<Vec<_>> = norms
                .par_iter()
                .map(|norm| gram_matrices(circuit, points, columns, norm))
                .collect();
            Some(matrices?.into_iter().flatten().collect())
        })
    }

    /// Like [`Self::new`], for the first stage of a backend that has stages.
    pub(crate) fn for_stage<K: ProofKernels>(
        kernels: &dyn StageKernels<K>,
        circuit: &Circuit,
        points: &Points,
        columns: &[K::Base],
    ) -> Option<Self> {
        let sum = |product: &LimbProduct<'_>| {
            let [a, b] = product.claims.map(|claim| &circuit.claims[claim]);
            let point = points.resolve(product.token_coords).ok()?;
            let eq = EqPoint { offset: 0, point }.padded(&[], a.lo.len());
            let term = |(&a, &b): (&u32, &u32)| {
                (eq.scale, vec![&columns[a as usize], &columns[b as usize]])
            };
            Some(MonomialSum {
                terms: a.blocks.iter().zip(&b.blocks).map(term).collect(),
                point: eq.point,
            })
        };
        Self::with_matrices(circuit, &|products| {
            let sums: Option<Vec<_>> = products.iter().map(&sum).collect();
            Some(kernels.column_tables(&sums?))
        })
    }

    fn with_matrices(
        circuit: &Circuit,
        compute: &dyn Fn(&[LimbProduct<'_>]) -> Option<Vec<SumTable>>,
    ) -> Option<Self> {
        let mut products = Vec::new();
        let mut other_factors = Vec::new();
        for (index, product) in circuit.products.iter().enumerate() {
            match LimbProduct::detect(circuit, index, product) {
                Some(product) => products.push(product),
                None => other_factors.extend(&product.factors),
            }
        }
        let claims: BTreeSet<usize> = products.iter().flat_map(|product| product.claims).collect();
        if other_factors
            .iter()
            .any(|factor| matches!(factor, Factor::Claim(i) if claims.contains(i)))
        {
            return None;
        }
        let indices = products.iter().map(|product| product.index);
        Some(Self {
            matrices: indices.zip(compute(&products)?).collect(),
            claims,
        })
    }

    pub(crate) fn contains(&self, product: usize) -> bool {
        self.matrices.contains_key(&product)
    }

    /// Writes the round polynomials of these products among those of all.
    pub(crate) fn write_round(&self, evals: &mut [Evals]) {
        for (&product, matrix) in &self.matrices {
            evals[product] = matrix.round();
        }
    }

    pub(crate) fn bind(&mut self, r: QM31) {
        self.matrices.values_mut().for_each(|matrix| matrix.bind(r));
    }
}

/// Rewrites a limb's claim for the rounds after the first `rounds`, with their challenges in the place of `rho`.
pub(super) fn after_first_rounds(eval: &Eval, rounds: usize) -> Eval {
    let coord = |i: usize| i.checked_sub(rounds).map_or(Coord::Rho(i), Coord::Kappa);
    Eval {
        blocks: eval.blocks.clone(),
        lo: (0..eval.lo.len()).map(coord).collect(),
        hi: (eval.lo.len()..).take(eval.hi.len()).map(coord).collect(),
    }
}

/// Returns the matrices of products that have the same eq factor. Each is the sum over all runs,
/// weighted by their part of that factor.
fn gram_matrices(
    circuit: &Circuit,
    points: &Points,
    columns: &[&[M31]],
    products: &[LimbProduct<'_>],
) -> Option<Vec<SumTable>> {
    let point = points.resolve(products[0].token_coords).ok()?;
    let run_weights = eq_vector(&point[ROUNDS..]);
    let mut matrices = vec![vec![ZERO; RUN * RUN]; products.len()];
    let claims = products.iter().flat_map(|product| product.claims);
    let mut limbs: BTreeMap<usize, LimbRun> =
        claims.map(|claim| (claim, LimbRun::default())).collect();
    for (run, &weight) in run_weights.iter().enumerate() {
        for (&claim, limb) in &mut limbs {
            limb.read(&circuit.claims[claim], columns, run, run_weights.len());
        }
        for (product, matrix) in products.iter().zip(&mut matrices) {
            let [a, b] = product.claims.map(|claim| &limbs[&claim]);
            for (entry, &sum) in matrix.iter_mut().zip(a.times(b)?.as_flattened()) {
                *entry += weight * signed(sum.into());
            }
        }
    }
    let table = |entries| SumTable::new(&point[..ROUNDS], 2, entries);
    Some(matrices.into_iter().map(table).collect())
}

/// A limb's signed values in one run of tokens.
#[derive(Default)]
struct LimbRun {
    channels: Vec<[i32; RUN]>,
    max_magnitude: u32,
}

impl LimbRun {
    fn read(&mut self, eval: &Eval, columns: &[&[M31]], run: usize, runs: usize) {
        self.channels.clear();
        for &block in &eval.blocks {
            let cells: &[[i32; RUN]] = bytemuck::cast_slice(columns[block as usize]);
            self.channels.extend(cells[run..].iter().step_by(runs));
        }
        let values = self.channels.as_flattened_mut();
        self.max_magnitude = wide!({
            let mut max = 0;
            for value in values.iter_mut() {
                *value -= if *value > P as i32 / 2 { P as i32 } else { 0 };
                max = value.unsigned_abs().max(max);
            }
            max
        });
    }

    /// Returns the Gram matrix, unless it could overflow.
    fn times(&self, other: &Self) -> Option<[[i32; RUN]; RUN]> {
        let max_term = u128::from(self.max_magnitude) * u128::from(other.max_magnitude);
        i32::try_from(max_term * self.channels.len() as u128).ok()?;
        let mut matrix = [[0; RUN]; RUN];
        for (pass, rows) in matrix.as_chunks_mut().0.iter_mut().enumerate() {
            *rows = wide!({
                let mut sums = [[0; RUN]; ROWS_PER_PASS];
                for (a, b) in self.channels.iter().zip(&other.channels) {
                    for (sums, a) in sums.iter_mut().zip(a.as_chunks::<ROWS_PER_PASS>().0[pass]) {
                        for (sum, b) in sums.iter_mut().zip(b) {
                            *sum += a * b;
                        }
                    }
                    // Otherwise the compiler vectorises across channels, which needs gathers.
                    std::hint::black_box(());
                }
                sums
            });
        }
        Some(matrix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_model::toy::{Int16Toy, int16_with_features};
    use obelysk_protocol::circuit::descriptor::LayerFeatures;
    use obelysk_protocol::circuit::{self, PublicInput, exp_tables};

    #[test]
    fn a_layers_norms_start_here_unless_a_limb_is_too_large() {
        let toy = Int16Toy {
            layers: 1,
            ..Int16Toy::default()
        };
        let descriptor = int16_with_features(&toy, &[LayerFeatures::default()]).descriptor;
        let input = PublicInput::blank(&descriptor, 2 * RUN);
        let circuit = circuit::build(&descriptor, &exp_tables(), &input, 1).unwrap();
        let points = Points {
            rho: vec![ZERO; circuit.max_log()],
            ..Points::default()
        };
        let count = |value: u32| {
            let cells = vec![M31::from_u32_unchecked(value); 1 << circuit.max_log()];
            let columns: Vec<_> = circuit
                .columns
                .iter()
                .map(|column| &cells[..1 << column.log_size])
                .collect();
            NormProducts::new(&circuit, &points, &columns).map(|norms| norms.matrices.len())
        };
        let is_of_limbs = |product: &&Product| {
            product
                .name
                .split('.')
                .any(|part| matches!(part.as_bytes(), [b's', b'0'..=b'3', b'0'..=b'3']))
        };
        let expected = circuit.products.iter().filter(is_of_limbs).count();
        assert!(expected > 0);
        assert_eq!(
            [255, P, 1 << 16].map(count),
            [Some(expected), Some(expected), None]
        );
    }

    #[test]
    fn a_gram_matrix_is_exact_or_refused() {
        let limb = |value: i64| {
            let eval = Eval {
                blocks: vec![0, 0],
                lo: Vec::new(),
                hi: Vec::new(),
            };
            let mut limb = LimbRun::default();
            limb.read(&eval, &[&[signed(value); RUN]], 0, 1);
            limb
        };
        let product = |a, b| limb(a).times(&limb(b));
        assert_eq!(product(-32_768, 32_767), Some([[-2_147_418_112; RUN]; RUN]));
        assert_eq!(product(-32_768, -32_768), None);
        assert_eq!(product(1 << 30, 1 << 30), None);
    }
}

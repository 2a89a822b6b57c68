//! Tests that skipping the unselected slabs (runs of adjacent elements) of a sparse product does
//! not change the proof.

use super::Rng;
use crate::kernels::proof::{ProofKernels, Weights};
use crate::kernels::reference::Reference;
use crate::kernels::simd::Simd;
use crate::prover::product;
use crate::prover::sparse_product::SparseProduct;
use obelysk_protocol::circuit::segment::{Circuit, Eval, Factor, Product, Selection};
use obelysk_protocol::circuit::shape::kappa;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::product::ProductProof;

const BLOCK_LOG: usize = 12;
const VARS: usize = BLOCK_LOG + 2;

/// Builds a circuit with selections of two logical columns of three blocks each, and a dense
/// product between them.
fn test_circuit(token_log: usize, entries: Vec<(u32, u32)>) -> Circuit {
    let eval = |blocks: [u32; 3]| Eval {
        blocks: blocks.to_vec(),
        lo: kappa(0, BLOCK_LOG),
        hi: kappa(BLOCK_LOG, 2),
    };
    let product = |factors: [Factor; 2]| Product {
        name: String::new(),
        vars: VARS,
        factors: factors.to_vec(),
    };
    Circuit {
        token_log,
        selections: vec![Selection {
            entries,
            vars: VARS,
        }],
        claims: vec![eval([0, 1, 2]), eval([2, 3, 0]), eval([3, 1, 1])],
        products: vec![
            product([Factor::OneHot(0), Factor::Claim(2)]),
            product([Factor::Claim(1), Factor::Claim(1)]),
            product([Factor::OneHot(0), Factor::Claim(0)]),
        ],
        ..Circuit::default()
    }
}

fn proof<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    mut points: Points,
    columns: &[Vec<M31>],
) -> ProductProof {
    let columns: Vec<_> = columns
        .iter()
        .map(|values| backend.column(values))
        .collect();
    product::prove(
        &mut Transcript::<Blake2s>::new("t"),
        backend,
        circuit,
        &mut points,
        &columns,
        Weights::Rows(&[]),
    )
    .unwrap()
    .0
}

#[test]
fn sparse_proofs_equal_dense_proofs() {
    let backend = Simd::default();
    let mut rng = Rng::new(5);
    let columns: Vec<_> = (0..4).map(|_| rng.rows(1, BLOCK_LOG as u32)).collect();
    let packed: Vec<_> = columns
        .iter()
        .map(|values| backend.column(values))
        .collect();
    for token_log in 0..=6 {
        let rows = 1u32 << token_log;
        // Entries can also fall in the fourth block, which does not exist.
        let anywhere = (0..rows)
            .map(|row| (row, rng.next() as u32 % (1 << VARS)))
            .collect();
        let one_slab = (0..rows)
            .map(|row| (row, row | 37 << token_log.max(4)))
            .collect();
        let one_position = (0..rows).map(|row| (row, 4099)).collect();
        for entries in [anywhere, one_slab, one_position, Vec::new()] {
            let circuit = test_circuit(token_log, entries);
            let points = Points {
                rho: rng.felts(token_log),
                ..Points::default()
            };
            let sparse_product =
                SparseProduct::detect(&backend, &circuit, &circuit.products[0], &points, &packed)
                    .unwrap()
                    .expect("some slabs are skipped");
            assert!(
                sparse_product
                    .initial_vectors(&backend, &packed)
                    .iter()
                    .all(|v| backend.len(v) <= (rows << sparse_product.slab_log) as usize)
            );
            assert_eq!(
                proof(&backend, &circuit, points.clone(), &columns),
                proof(&Reference, &circuit, points, &columns),
                "{rows} rows"
            );
        }
    }
}

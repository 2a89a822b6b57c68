//! Tests the kernels that delay reductions or skip work, on the inputs where that could go wrong.

use super::combine::{add_combination, inner_product};
use super::fractions::Nodes;
use super::leaves::tests::test_circuit;
use super::lines::{At, Form, Lines};
use super::{Column, Simd};
use crate::kernels::chips::ChipKernels;
use crate::kernels::proof::{ProofKernels, Sum};
use crate::kernels::reference::Reference;
use crate::kernels::rows::table_column;
use crate::kernels::{CodeShape, CommitKernels};
use crate::packed::wide::Term;
use crate::packed::{N_LANES, PackedM31, PackedQM31, Registers};
use crate::prover::commitment::{CommittedValues, Oracle as _};
use crate::prover::logup;
use crate::prover::tests::Rng;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Lookup};
use obelysk_protocol::circuit::table::{Field, TableColumn};
use obelysk_protocol::field::{M31, ONE, P, QM31, ZERO, signed, signed_ext};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::merkle::proof_nodes;
use std::sync::Arc;

/// The largest lane values, and those around the middle. A lane may represent 0 as p.
const EXTREME_LANES: [u32; 6] = [P, P - 1, P - 2, 1 << 30, 1, 0];

fn element(lane: u32) -> M31 {
    signed(lane.into())
}

fn ext_element(lanes: [u32; 4]) -> QM31 {
    QM31::from_m31_array(lanes.map(element))
}

fn base_pack(lane: u32) -> PackedM31 {
    bytemuck::cast([lane; N_LANES])
}

fn ext_pack(lanes: [u32; 4]) -> PackedQM31 {
    PackedQM31::from_packed_m31s(lanes.map(base_pack))
}

#[test]
fn combinations_of_extreme_values_do_not_overflow() {
    for registers in Registers::all() {
        for (lane, weight) in EXTREME_LANES
            .iter()
            .flat_map(|&a| EXTREME_LANES.map(|b| (a, b)))
        {
            let values = [base_pack(lane)];
            let weight = ext_element([weight, P - 1, weight, 1]);
            for count in 0..36 {
                let mut out = [ext_pack([P, P - 1, 0, 1])];
                add_combination(
                    registers,
                    &mut out,
                    &vec![Term::new(weight, &values); count],
                );
                let sum = weight * element(lane) * signed(count as i64);
                let expected = ext_element([0, P - 1, 0, 1]) + sum;
                assert_eq!(
                    out[0].to_array(),
                    [expected; N_LANES],
                    "{registers:?} {count}"
                );
            }
        }
    }
}

#[test]
fn combinations_of_random_values_match_scalar_arithmetic() {
    let mut rng = Rng::new(3);
    for count in [1, 2, 3, 5, 16, 18, 41] {
        let columns: Vec<Vec<M31>> = (0..count).map(|_| rng.rows(1, 11)).collect();
        let weights = rng.felts(count);
        let terms: Vec<_> = columns.iter().zip(weights.clone()).collect();
        let expected = Reference.combine(11, &terms);
        let packed: Vec<Column> = columns.iter().map(|c| Column::new(c)).collect();
        let terms: Vec<_> = packed.iter().zip(weights).collect();
        for simd in Simd::all() {
            assert!(
                simd.combine(11, &terms).to_host() == expected,
                "{simd:?} {count}"
            );
        }
    }
}

/// Evaluates many columns with one vector, between sums of other kinds.
fn column_sums<K: ProofKernels>(backend: &K, log_size: u32) -> Vec<[QM31; 4]> {
    let mut rng = Rng::new(5);
    let columns = [(); 19].map(|()| backend.column(&rng.rows(1, log_size)));
    let [first, second] = [(); 2].map(|()| backend.eq(&rng.felts(log_size as usize)));
    let mut sums = vec![Sum::First(&first)];
    sums.extend(columns.iter().map(|column| Sum::Column(column, &first)));
    sums.extend([Sum::Column(&columns[0], &second), Sum::First(&second)]);
    backend.round_sums(&sums)
}

#[test]
fn columns_that_share_a_vector_match_the_reference() {
    for log_size in [0, 3, 4, 14] {
        let expected = column_sums(&Reference, log_size);
        for simd in Simd::all() {
            assert!(
                column_sums(&simd, log_size) == expected,
                "{simd:?} {log_size}"
            );
        }
    }
}

#[test]
fn long_sums_of_extreme_values_do_not_overflow() {
    for registers in Registers::all() {
        for (a, b) in EXTREME_LANES
            .iter()
            .flat_map(|&a| EXTREME_LANES.map(|b| (a, b)))
        {
            for packs in [1, 2, 3, 301] {
                let count = signed_ext((packs * N_LANES) as i64);
                let vector = |lanes| vec![ext_pack(lanes); packs];
                assert_eq!(
                    inner_product(registers, &vec![base_pack(a); packs], &vector([b; 4])),
                    count * ext_element([b; 4]) * element(a),
                    "{registers:?}"
                );
                let x = [a, b, a, b];
                let mut lines = Lines {
                    form: Form::OneProduct,
                    packs: [x, [1, 0, 0, 0]].map(ext_pack).repeat(2 * packs),
                };
                assert_eq!(
                    lines.round(registers, None, ONE, &[At::Zero], &vector([b; 4]))[0],
                    count * ext_element(x) * ext_element([b; 4]),
                    "{registers:?}"
                );
            }
        }
    }
}

/// The challenges of one layer's sumcheck.
struct Challenges {
    point: Vec<QM31>,
    mu: QM31,
    bound: Vec<QM31>,
}

/// Runs the sumcheck of the layer `level` levels above the leaves, and returns all its values.
fn layer_values<K: ProofKernels>(
    backend: &K,
    (circuit, columns): &(Circuit, Vec<Vec<M31>>),
    level: usize,
    challenges: &Challenges,
    first_values: Option<[QM31; 2]>,
) -> Vec<QM31> {
    let columns: Vec<K::Base> = columns.iter().map(|c| backend.column(c)).collect();
    let mut rng = Rng::new(1);
    let leaves = backend.leaves(circuit, &columns, rng.felt(), rng.felt());
    let fractions = (0..level).fold(leaves, |below, _| backend.next_layer(&below));
    let Challenges { point, mu, bound } = challenges;
    let mut layer = match first_values {
        Some(values) => backend.gkr_start_from(fractions, point, *mu, values),
        None => backend.gkr_start(fractions, point, *mu),
    };
    let mut values = Vec::new();
    let mut previous = None;
    for &r in bound {
        values.extend(backend.gkr_round(&mut layer, previous));
        previous = Some(r);
    }
    values.extend(backend.gkr_end(layer, previous.unwrap()));
    values
}

/// Compares every instruction set with the reference, also where `mu` or a coordinate is 0 or 1.
fn assert_layer_matches_reference(case: &(Circuit, Vec<Vec<M31>>), level: usize) {
    let vars = case.0.tree_log() - level - 1;
    let mut rng = Rng::new(7);
    for is_degenerate in [false, true] {
        let mut challenges = Challenges {
            point: rng.felts(vars),
            mu: if is_degenerate { ZERO } else { rng.felt() },
            bound: rng.felts(vars),
        };
        for (i, z) in challenges.point.iter_mut().enumerate() {
            *z = [*z, ZERO, ONE][if is_degenerate {
                i % 3
            } else {
                usize::from(i == 2)
            }];
        }
        let expected = layer_values(&Reference, case, level, &challenges, None);
        // The first round's values follow from the layer above, bound to the other coordinates.
        let above = Challenges {
            point: challenges.point[1..].to_vec(),
            mu: ONE,
            bound: challenges.point[1..].to_vec(),
        };
        let above = layer_values(&Reference, case, level + 1, &above, None);
        let children = &above[above.len() - 4..];
        let first_values = [0, 1].map(|x| children[x] + challenges.mu * children[2 + x]);
        for registers in Registers::all() {
            for (max_stored_packs, first_values) in [
                (None, None),
                (None, Some(first_values)),
                (Some(0), Some(first_values)),
            ] {
                let simd = Simd {
                    registers,
                    max_stored_packs,
                    ..Simd::default()
                };
                assert!(
                    layer_values(&simd, case, level, &challenges, first_values) == expected,
                    "{simd:?}, {vars} variables, level {level}, {max_stored_packs:?}"
                );
            }
        }
    }
}

#[test]
fn layers_with_every_kind_of_chunk_match_the_reference() {
    let mut case = test_circuit(&mut Rng::new(11));
    let lookup = |input, log_size, masked| Lookup {
        table: 1,
        inputs: vec![input],
        log_size,
        masked,
    };
    // Chunks with unit numerators come before and after chunks with other numerators.
    case.0.lookups.splice(
        ..2,
        [
            lookup(Expr::col(0).scale(5) + Expr::constant(9), 13, None),
            lookup(Expr::col(2), 11, Some(Source::Public(1))),
            lookup(Expr::constant(4), 11, None),
            lookup(Expr::col(2) * Expr::col(3), 11, None),
        ],
    );
    assert_layer_matches_reference(&case, 0);
    assert_layer_matches_reference(&case, 1);
    // These range checks fill a chunk of the third layer, which is then left out of the stored tree.
    case.0.lookups[0].log_size = 15;
    assert_layer_matches_reference(&case, 2);
    assert_layer_matches_reference(&case, 3);
}

#[test]
fn a_layer_beyond_the_limit_is_stored_in_part() {
    let mut rng = Rng::new(37);
    let (mut circuit, columns) = test_circuit(&mut rng);
    // The third layer has seven chunks of 512 packs, of which the first two are affine.
    circuit.lookups[0].log_size = 16;
    circuit.lookups[1].log_size = 16;
    let range_check = Lookup {
        table: 1,
        inputs: vec![Expr::col(0)],
        log_size: 16,
        masked: None,
    };
    circuit.lookups.insert(0, range_check);
    let (alpha, beta) = (rng.felt(), rng.felt());
    let run = |max_stored_packs| {
        let simd = Simd {
            max_stored_packs: Some(max_stored_packs),
            ..Simd::default()
        };
        let columns: Vec<Column> = columns.iter().map(|c| simd.column(c)).collect();
        let leaves = simd.leaves(&circuit, &columns, alpha, beta);
        let stored_chunks = match simd.next_layer(&simd.next_layer(&leaves)).nodes {
            Nodes::Stored(layer) => layer.chunks.iter().flatten().count(),
            _ => 0,
        };
        let mut transcript = Transcript::<Blake2s>::new("test");
        let proof = logup::prove(&mut transcript, &simd, &circuit, &columns, (alpha, beta));
        (stored_chunks, proof)
    };
    let (_, expected) = run(1 << 20);
    for (max_stored_packs, expected_chunks) in [(1500, 0), (1700, 1), (2200, 3), (4000, 5)] {
        let (stored_chunks, proof) = run(max_stored_packs);
        assert_eq!(stored_chunks, expected_chunks, "{max_stored_packs}");
        assert!(proof == expected, "{max_stored_packs}");
    }
}

#[test]
fn trees_of_every_small_size_match_the_reference() {
    let (mut circuit, columns) = test_circuit(&mut Rng::new(13));
    circuit.tables.remove(0);
    for log_size in 2..12 {
        circuit.lookups = vec![Lookup {
            table: 0,
            inputs: vec![Expr::col(6)],
            log_size,
            masked: None,
        }];
        assert_layer_matches_reference(&(circuit.clone(), columns.clone()), 0);
    }
}

/// Returns every value of a chip's sumcheck and of the product of the same columns.
fn short_sumcheck_values<K: ChipKernels>(backend: &K, log_size: usize) -> Vec<QM31> {
    let mut rng = Rng::new(17);
    let (circuit, _) = test_circuit(&mut rng);
    let columns = [(); 3].map(|()| backend.column(&rng.rows(1, log_size as u32)));
    let factors = [&[0][..], &[0, 1], &[2, 2], &[0, 1, 2]];
    let terms = factors.map(|ids| (rng.felt(), ids.iter().map(|&i| Source::Col(i)).collect()));
    let mut chip = backend.chip(&circuit, log_size, &terms, &columns);
    let mut vectors = [(); 3].map(|()| backend.vector(&rng.felts(1 << log_size)));
    // The first vector repeats in its lower half only, so that a product takes both of its paths.
    let mut repeating = rng.felts(1 << log_size);
    for i in 128..repeating.len() / 2 {
        repeating[i] = repeating[i - 128];
    }
    vectors[0] = backend.vector(&repeating);
    let mut weights = backend.eq(&rng.felts(log_size));
    let mut values = Vec::new();
    for r in rng.felts(log_size) {
        weights = backend.drop_low(&weights);
        values.extend(backend.chip_round(&chip, &weights));
        values.extend(backend.linear_round(&weights, &vectors[0]));
        for count in 1..=3 {
            let factors = &vectors.each_ref()[..count];
            let evals = backend.product_round(factors);
            values.extend(evals);
            values.extend(backend.product_round_of(factors, evals[0] + evals[1]));
        }
        backend.chip_fold(&mut chip, r);
        backend.fold_all(&mut vectors.each_mut(), r);
    }
    values.push(backend.chip_value(&chip));
    values
}

/// Returns every value of the sumcheck of all products of two columns, whose lengths differ.
fn periodic_sumcheck_values<K: ChipKernels>(backend: &K) -> Vec<QM31> {
    let mut rng = Rng::new(29);
    let (circuit, _) = test_circuit(&mut rng);
    let columns = [9, 9, 8, 7, 5, 5, 4, 3].map(|log| backend.column(&rng.rows(1, log)));
    let terms: Vec<_> = (0..64)
        .map(|i| (rng.felt(), vec![Source::Col(i / 8), Source::Col(i % 8)]))
        .collect();
    let point = rng.felts(9);
    let mut chip = backend.chip_at(&circuit, &point, &terms, &columns);
    let mut values = Vec::new();
    for round in 0..point.len() {
        values.extend(backend.chip_round(&chip, &backend.eq(&point[round + 1..])));
        backend.chip_fold(&mut chip, rng.felt());
    }
    values.push(backend.chip_value(&chip));
    values
}

#[test]
fn products_with_repeating_columns_match_the_reference() {
    let expected = periodic_sumcheck_values(&Reference);
    for simd in Simd::all() {
        assert!(periodic_sumcheck_values(&simd) == expected, "{simd:?}");
    }
}

#[test]
fn sumchecks_match_the_reference_down_to_one_element() {
    for log_size in [0, 1, 3, 4, 5, 13] {
        let expected = short_sumcheck_values(&Reference, log_size);
        for simd in Simd::all() {
            assert!(
                short_sumcheck_values(&simd, log_size) == expected,
                "{simd:?} {log_size}"
            );
        }
    }
}

#[test]
fn pruned_tree_opens_like_the_whole_tree() {
    let mut rng = Rng::new(29);
    for (h, blowup_log, rows) in [(8, 1, 1), (8, 2, 16), (9, 2, 35), (13, 1, 3)] {
        let code = CodeShape { h, blowup_log };
        let values = rng.rows(rows, h);
        let whole = CommittedValues::commit::<Blake2s>(&Reference, code, values.clone());
        let last = (1 << code.log_n()) - 1;
        let positions = [0, 1, 15, 16, 77, last / 2, last];
        let nodes = proof_nodes(code.log_n(), &positions);
        for simd in Simd::all() {
            let base = simd.base(values.clone());
            let pruned = CommittedValues::pruned::<Blake2s>(&simd, code, base, rows, true);
            assert_eq!(pruned.root(), whole.root());
            assert_eq!(16 * pruned.tree_bytes(), whole.tree_bytes());
            for (positions, nodes) in [
                (&positions[..], &nodes[..]),
                (&[last, 3, last], &[(0, 40), (3, 9), (4, 1)]),
                (&[], &nodes),
                (&[], &[]),
            ] {
                assert!(
                    pruned.opened(&simd, positions, nodes)
                        == whole.opened(&Reference, positions, nodes),
                    "{simd:?} {code:?}"
                );
            }
        }
    }
}

#[test]
fn a_tree_with_a_known_level_opens_like_the_whole_tree() {
    let code = CodeShape {
        h: 14,
        blowup_log: 1,
    };
    let simd = Simd::default();
    let values = Rng::new(30).rows(3, code.h);
    let whole = CommittedValues::commit::<Blake2s>(&simd, code, values.clone());
    let positions = [0, 1, 1023, 1024, 20_000, (1 << code.log_n()) - 1];
    let nodes = proof_nodes(code.log_n(), &positions);
    for level in [1, 10, code.log_n()] {
        let ids: Vec<_> = (0..1 << (code.log_n() - level))
            .map(|i| (level, i))
            .collect();
        let digests = whole.nodes(&simd, &ids);
        let base = simd.base(values.clone());
        let known = CommittedValues::<Simd>::with_known_level::<Blake2s>(code, base, 3, &digests);
        assert_eq!(known.root(), whole.root());
        assert!(known.opened(&simd, &positions, &nodes) == whole.opened(&simd, &positions, &nodes));
    }
}

#[test]
fn table_columns_equal_those_of_the_protocol() {
    let values = Arc::new((0..32).map(|i| i * i - 90).collect::<Vec<_>>());
    let field = |from, len, scale| Field { from, len, scale };
    for column in [
        TableColumn::Identity { offset: -9 },
        TableColumn::Fields {
            offset: -(1 << 30),
            fields: vec![field(0, 2, 1), field(2, 4, 1 << 27)],
        },
        TableColumn::Function(Arc::clone(&values)),
        TableColumn::Later(Box::new(TableColumn::Function(Arc::clone(&values)))),
        TableColumn::HalfFunction(values),
        TableColumn::TopBit,
        TableColumn::LowBits,
        TableColumn::Function(Arc::new(vec![i32::MIN, i32::MIN + 1, -1, i32::MAX])),
    ] {
        let expected: Vec<M31> = (0..64).map(|i| signed(column.value(i, 6))).collect();
        assert_eq!(table_column(&column, 6), expected, "{column:?}");
    }
}

#[test]
fn sparse_symbols_equal_those_of_the_whole_codeword() {
    let mut rng = Rng::new(31);
    let code = CodeShape {
        h: super::sparse_encode::MIN_ROW_LOG,
        blowup_log: 2,
    };
    let values = [rng.rows(1, code.h), vec![element(P - 1); 1 << code.h]].concat();
    let last = (1 << code.log_n()) - 1;
    let scattered: Vec<usize> = (0..120).map(|_| rng.next() as usize & last).collect();
    let crowded: Vec<usize> = (5000..7000).step_by(50).collect();
    let whole = Simd::default();
    let rows = whole.base(values);
    let codewords = whole.encode_base(&rows, code);
    for simd in Simd::all() {
        for positions in [&[][..], &[last, 0, last], &scattered, &crowded] {
            let expected = whole.words_at(&codewords, code, positions);
            assert_eq!(
                simd.symbols_base(&rows, code, positions),
                expected,
                "{simd:?}"
            );
        }
    }
}

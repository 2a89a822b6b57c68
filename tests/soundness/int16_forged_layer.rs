//! Forges the layers of int16 decoders: changed weights, masked keys, softmax normalisers, norms,
//! rotary embeddings, states between segments, the order of segments, and openings from another
//! model. A layer with index `l` is segment `l + 1`, because the embedding is segment 0.

use crate::equations::column_index;
use crate::harness::{
    AttentionPair, Columns, EQUATION_ERROR, Forger, Honest, Steps, segment_error,
};
use crate::int16_forger::{
    Case, Stage, assert_rejected, assert_rejected_with, exponential, forger, gated_case,
    honest_mask, input_stream, long_case, norm, recompute, recompute_attention, ungated_case,
    verdict,
};
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::{self, Int16Trace};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::OpeningError;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::product::ProductProof;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::matrix_rows;
use obelysk_test_models::reference::int16::run_reference;
use std::sync::OnceLock;

/// Returns a forger that offers the trace of a changed model as the registered model's witness.
fn with_changed_model(case: &'static Case, change: impl Fn(&mut IntegerModel)) -> Forger {
    let mut model = case.toy.model.clone();
    change(&mut model);
    forger(case, &run_reference(&model, &case.input).unwrap())
}

/// Proves the products with weights of the prover's choice.
struct ChosenWeights {
    model: IntegerModel,
    segment: usize,
}

impl Steps for ChosenWeights {
    fn product(
        &self,
        transcript: &mut Transcript<Blake2s>,
        circuit: &Circuit,
        points: &mut Points,
        columns: &Columns,
        _: &[&[i8]],
    ) -> ProductProof {
        Honest.product(
            transcript,
            circuit,
            points,
            columns,
            &matrix_rows(circuit, &self.model.weights.segments[self.segment].matrices),
        )
    }
}

#[test]
#[ignore = "slow"]
fn forging_a_weight_is_rejected() {
    let projection = |name: &str| vec![format!("{name}.0.acc")];
    let branch = |name: &str| vec![format!("{name}.0.0.high"), format!("{name}.0.0.low")];
    let layer = [
        projection("q"),
        projection("k"),
        projection("v"),
        branch("attn"),
        projection("gate"),
        projection("up"),
        branch("ffn"),
    ];
    let layer_matrices = layer
        .into_iter()
        .enumerate()
        .map(|(matrix_index, sums)| (1, matrix_index, sums));
    let case = gated_case();
    for (segment, matrix_index, sums) in layer_matrices.chain([
        (0, 0, vec!["x.0.sum".to_owned()]),
        (case.head_segment(), 0, vec!["gap.0.sum".to_owned()]),
    ]) {
        for is_high_byte in [false, true] {
            // In the embedding, change a token that the input uses. In the head, change a token
            // that does not compete with the last generated token.
            let weight_index = if segment == 0 {
                case.input.ids[0] as usize
            } else {
                7
            };
            let change = |model: &mut IntegerModel| {
                let matrix = &mut model.weights.segments[segment].matrices[matrix_index];
                let byte = &mut (if is_high_byte {
                    &mut matrix.high
                } else {
                    &mut matrix.data
                })[weight_index];
                *byte += if *byte > 0 { -1 } else { 1 };
            };
            let dishonest_prover = with_changed_model(case, change);
            let sums: Vec<&str> = sums.iter().map(String::as_str).collect();
            // The registered matrix gives a different sum than the witness uses.
            if segment == 1 {
                assert_rejected(case, &dishonest_prover, &sums, segment, EQUATION_ERROR);
                // With the prover's own matrix every equation holds, but the opening of the
                // registered weights does not match it.
                let mut model = case.toy.model.clone();
                change(&mut model);
                assert_rejected_with(
                    case,
                    &dishonest_prover,
                    &ChosenWeights { model, segment },
                    &[],
                    segment,
                    VerifyError::Opening(OpeningError::Joint.to_string()),
                );
            } else {
                let forged = dishonest_prover.prove_with(segment, &|_| &Honest);
                let violated: Vec<&str> = forged
                    .violations
                    .iter()
                    .filter_map(|b| b.split_once(' '))
                    .map(|b| b.1)
                    .collect();
                assert!(
                    sums.iter().all(|sum| violated.contains(sum)),
                    "{violated:?}"
                );
                assert!(verdict(case, &forged.proof).is_err());
            }
        }
    }
}

#[test]
fn forging_the_order_of_layers_is_rejected() {
    // Run the model with the weights of its two layers swapped.
    let case = gated_case();
    let dishonest_prover = with_changed_model(case, |m| m.weights.segments.swap(1, 2));
    let sums = [
        "q.0.acc",
        "k.0.acc",
        "v.0.acc",
        "attn.0.0.high",
        "attn.0.0.low",
        "gate.0.acc",
    ];
    let forged = dishonest_prover.prove_with(1, &|_| &Honest);
    assert!(
        sums.iter()
            .all(|sum| forged.violations.contains(&format!("1 {sum}"))),
        "{:?}",
        forged.violations
    );
    assert_eq!(
        verdict(case, &forged.proof),
        segment_error(1, EQUATION_ERROR)
    );
    // Swap two segments of an honest proof.
    let mut proof = forger(case, &case.honest_trace).prove().proof;
    proof.segments.swap(1, 2);
    assert!(matches!(
        verdict(case, &proof),
        Err(VerifyError::Segment { index: 1, .. })
    ));
}

#[test]
fn opening_from_another_model_is_rejected() {
    // Use the registered id, descriptor and roots with the weights and Merkle trees of another
    // model of the same shape. Every equation holds for that other model.
    static MIXED: OnceLock<(Case, Case, Registered)> = OnceLock::new();
    let (case, mixed, other_registration) = MIXED.get_or_init(|| {
        let toy = Int16Toy {
            layers: 1,
            ..Int16Toy::default()
        };
        let lengths = &[(3, 2)];
        let case = Case::new(toy::int16(&toy), lengths);
        let mut model = case.toy.model.clone();
        model.weights = toy::int16(&Int16Toy { seed: 9, ..toy }).weights;
        let mut mixed = Case::new(model, lengths);
        assert_ne!(mixed.toy.registered.roots, case.toy.registered.roots);
        let other_registration =
            std::mem::replace(&mut mixed.toy.registered, case.toy.registered.clone());
        (case, mixed, other_registration)
    });
    let forged = forger(mixed, &mixed.honest_trace).prove();
    assert_eq!(forged.violations, [""; 0]);
    // The other model's Merkle paths do not lead to the registered roots.
    let merkle_error = OpeningError::Oracle {
        oracle: 0,
        source: MerkleError::Root,
    };
    assert_eq!(
        verdict(case, &forged.proof),
        segment_error(0, VerifyError::Opening(merkle_error.to_string()))
    );
    // Against the other model's own registration, the proof has the wrong model id.
    assert!(matches!(
        verify::<Blake2s>(other_registration, &forged.proof),
        Err(VerifyError::Statement {
            field: "model id",
            ..
        })
    ));
}

/// The cells of a query-key pair and of its query's row sum, as column prefixes and rows.
struct PairCells {
    pair_prefix: String,
    pair_row: usize,
    row_sum_prefix: String,
    query_row: usize,
}

/// Locates a query-key pair in the witness.
fn pair_cells(case: &Case, pair: AttentionPair) -> PairCells {
    let AttentionPair {
        head: head_index,
        query: i,
        key: j,
    } = pair;
    // Pairs are split into columns by query block, key block and group of heads. A block has
    // `2^log` tokens. Within a column, the row's bits are the query (lowest), the head and the key.
    let log = TokenBlocks::blocks(case.input.tokens()).log;
    let block_heads_log = case.model_descriptor().order().low_log();
    let group = head_index >> block_heads_log;
    let head_in_block = head_index & ((1 << block_heads_log) - 1);
    let mask = (1 << log) - 1;
    let query = (i & mask) + (head_in_block << log);
    let name = format!("score.{}.{}.{group}", i >> log, j >> log);
    let groups = case.model_descriptor().heads as usize >> block_heads_log;
    PairCells {
        pair_prefix: name,
        pair_row: query + ((j & mask) << (block_heads_log + log)),
        row_sum_prefix: format!("mass.{}", (i >> log) * groups + group),
        query_row: query,
    }
}

/// Changes a pair's attention weights and updates its row sums to match. `change` applies to the
/// weight under the normaliser (`p`) and under the normaliser minus one (`before`). `below` and
/// `above` hold the distances of their respective sums from the limit of `2^15`.
fn add_pair_weights(
    dishonest_prover: &mut Forger,
    case: &Case,
    l: usize,
    pair: AttentionPair,
    change: [i64; 2],
) {
    let PairCells {
        pair_prefix: name,
        pair_row: row,
        row_sum_prefix: mass,
        query_row: query,
    } = pair_cells(case, pair);
    dishonest_prover.add(l + 1, &format!("{name}.p"), row, change[0]);
    dishonest_prover.add(l + 1, &format!("{name}.before"), row, change[1]);
    dishonest_prover.add(l + 1, &format!("{mass}.below"), query, -change[0]);
    dishonest_prover.add(l + 1, &format!("{mass}.above"), query, change[1]);
    dishonest_prover.recount(l + 1);
}

/// Returns a pair's attention weights under its row's softmax normaliser, and under that normaliser
/// minus one.
fn pair_weights(case: &Case, trace: &Int16Trace, l: usize, pair: AttentionPair) -> [i64; 2] {
    let AttentionPair {
        head: head_index,
        query: i,
        key: j,
    } = pair;
    let rows = case.rows();
    let x = &trace.layers[l];
    let key = x.scores[(head_index * rows + j) * rows + i]
        >> case.model_descriptor().layers[l].score_shift;
    exponential(i64::from(x.lambda[head_index * rows + i]) - i64::from(key))
}

#[test]
#[ignore = "slow"]
fn attending_to_a_masked_key_is_rejected() {
    // Rows 0..4 are the first sequence and 4..6 the second, which padding rows 6 and 7 continue.
    // The second layer has a sliding window of 2.
    let pairs = [
        ("a later key", gated_case(), 0, 1, 2),
        ("a later key in the window", gated_case(), 1, 2, 3),
        ("a key before the window", gated_case(), 1, 3, 0),
        ("another sequence's key", gated_case(), 0, 4, 1),
        ("a key beyond the text", gated_case(), 0, 5, 6),
        (
            "another sequence's key in another block of rows",
            long_case(),
            0,
            66,
            3,
        ),
        (
            "a later key in the same block of rows",
            long_case(),
            0,
            65,
            66,
        ),
    ];
    for (description, case, l, i, j) in pairs {
        let is_visible = honest_mask(case, l);
        assert!(!is_visible(0, i, j), "{description}");
        // Find a head that gives the key a non-zero weight.
        let run = |head_index: usize| {
            let mut trace = case.honest_trace.clone();
            recompute_attention(
                case,
                &mut trace,
                l,
                &|h, a, b| is_visible(h, a, b) || (h, a, b) == (head_index, i, j),
                &|_, _| 0,
            );
            recompute(case, &mut trace, l, Stage::Mix);
            (head_index, trace)
        };
        let heads = 0..case.model_descriptor().heads as usize;
        let (head_index, trace) = heads
            .map(run)
            .find(|(head_index, trace)| {
                pair_weights(case, trace, l, AttentionPair::new(*head_index, i, j))[0] > 0
            })
            .expect(description);
        let mut dishonest_prover = forger(case, &trace);
        let pair = AttentionPair::new(head_index, i, j);
        add_pair_weights(
            &mut dishonest_prover,
            case,
            l,
            pair,
            pair_weights(case, &trace, l, pair),
        );
        let name = pair_cells(case, pair).pair_prefix;
        assert_rejected(
            case,
            &dishonest_prover,
            &[&format!("{name}.masked"), &format!("{name}.masked_before")],
            l + 1,
            EQUATION_ERROR,
        );
    }
}

#[test]
fn omitting_a_visible_key_is_rejected() {
    let case = gated_case();
    let l = 0;
    let is_visible = honest_mask(case, l);
    let pairs = (0..case.model_descriptor().heads as usize).flat_map(|head_index| {
        (1..6).flat_map(move |i| (0..i).map(move |j| AttentionPair::new(head_index, i, j)))
    });
    let pair = pairs
        .into_iter()
        .find(|&pair| {
            is_visible(pair.head, pair.query, pair.key)
                && pair_weights(case, &case.honest_trace, l, pair)[0] > 0
        })
        .unwrap();
    let mut trace = case.honest_trace.clone();
    recompute_attention(
        case,
        &mut trace,
        l,
        &|head_index, i, j| {
            is_visible(head_index, i, j) && AttentionPair::new(head_index, i, j) != pair
        },
        &|_, _| 0,
    );
    recompute(case, &mut trace, l, Stage::Mix);
    let mut dishonest_prover = forger(case, &trace);
    // `exponential` returns `2^20` as a placeholder for a negative index.
    let [p, before] = pair_weights(case, &trace, l, pair).map(|v| if v == 1 << 20 { 0 } else { v });
    add_pair_weights(&mut dishonest_prover, case, l, pair, [-p, -before]);
    let forged = dishonest_prover.prove_with(l + 1, &|_| &Honest);
    // Lookups bind the pair's weight to the exponential at an index, and that index to the pair's
    // score.
    let tables = ["1 in language.exp", "1 in language.over.9"];
    assert!(
        !forged.violations.is_empty()
            && forged
                .violations
                .iter()
                .all(|b| tables.contains(&b.as_str())),
        "{:?}",
        forged.violations
    );
    assert_eq!(
        verdict(case, &forged.proof),
        segment_error(l + 1, VerifyError::Lookups)
    );
}

#[test]
fn forging_the_normaliser_is_rejected() {
    for (case, l) in [(gated_case(), 0), (gated_case(), 1), (ungated_case(), 0)] {
        let is_visible = honest_mask(case, l);
        let rows = case.rows();
        let x = &case.honest_trace.layers[l];
        // Find a row whose normaliser exceeds its largest key, so that the normaliser minus one
        // still gives a valid index.
        let max_key = |head_index: usize, i: usize| {
            let key = |j: usize| {
                x.scores[(head_index * rows + j) * rows + i]
                    >> case.model_descriptor().layers[l].score_shift
            };
            (0..rows)
                .filter(|&j| is_visible(head_index, i, j))
                .map(key)
                .max()
                .unwrap()
        };
        let mut queries = (0..case.model_descriptor().heads as usize)
            .flat_map(|head_index| (0..6).map(move |i| (head_index, i)));
        let forged_query = queries
            .find(|&(head_index, i)| x.lambda[head_index * rows + i] > max_key(head_index, i))
            .expect("some row has two keys of similar weight");
        for nudge in [1, -1, 5_000] {
            let mut trace = case.honest_trace.clone();
            recompute_attention(case, &mut trace, l, &is_visible, &|head_index, i| {
                if (head_index, i) == forged_query {
                    nudge
                } else {
                    0
                }
            });
            recompute(case, &mut trace, l, Stage::Mix);
            // The total weight is either too large, or so small that a smaller normaliser would
            // also fit.
            assert_rejected(
                case,
                &forger(case, &trace),
                &["in r16"],
                l + 1,
                VerifyError::Lookups,
            );
        }
    }
}

#[test]
fn forging_a_norm_is_rejected() {
    let case = gated_case();
    // Offsets the first row's sigma (the number of base-4 digits dropped from its sum of squares)
    // and scale.
    let forged = |d_sigma: i64, d_scale: i64| {
        let mut trace = case.honest_trace.clone();
        trace.layers[0].ffn_norm = norm(
            case,
            &trace.layers[0].attn.x,
            case.model_descriptor().layers[0].ffn_norm.eps,
            d_sigma,
            d_scale,
        );
        recompute(case, &mut trace, 0, Stage::Normed);
        forger(case, &trace)
    };
    assert!(forged(0, 0).columns == forger(case, &case.honest_trace).columns);
    // With a sigma larger than needed, the index is below the table and the previous sigma would
    // also fit.
    assert_rejected(
        case,
        &forged(1, 0),
        &["in r16", "in language.reciprocal"],
        1,
        VerifyError::Lookups,
    );
    // Use a scale that does not match the reciprocal. The scale is a quotient of the reciprocal for
    // large sums of squares, and a multiple of it for small sums.
    for scale in [1, -1, 1 << 8] {
        assert_rejected(
            case,
            &forged(0, scale),
            &["ffn_norm.0.same"],
            1,
            EQUATION_ERROR,
        );
        let mut trace = case.honest_trace.clone();
        trace.embed.norm = norm(
            case,
            &trace.embed.x,
            case.model_descriptor().norm_before(0).eps,
            0,
            scale,
        );
        assert_rejected(
            case,
            &forger(case, &trace),
            &["next_norm.0.multiple"],
            0,
            EQUATION_ERROR,
        );
    }
}

#[test]
fn forging_a_rotation_is_rejected() {
    let change = |m: &mut IntegerModel| {
        let Descriptor::Int16(descriptor) = &mut m.descriptor else {
            return;
        };
        descriptor.frequencies[1] /= 3;
    };
    assert_rejected(
        gated_case(),
        &with_changed_model(gated_case(), change),
        &["in r14"],
        1,
        VerifyError::Lookups,
    );
}

#[test]
fn forging_the_state_between_segments_is_rejected() {
    let case = gated_case();
    let l = 1;
    let descriptor = case.model_descriptor();
    let segment_weights = &case.toy.model.weights.segments;
    // Run the second layer honestly, but on a different residual stream than the first layer
    // produced.
    let mut trace = case.honest_trace.clone();
    trace.layers[0].ffn.x[5] ^= 1 << 14;
    trace.layers[l] = int16::layer(
        descriptor,
        l,
        &segment_weights[l + 1],
        input_stream(&trace, l + 1),
        &case.input,
    )
    .unwrap();
    trace.head = int16::head(
        descriptor,
        &segment_weights[case.head_segment()],
        input_stream(&trace, case.head_segment()),
        &case.input,
    )
    .unwrap();
    let mut dishonest_prover = forger(case, &case.honest_trace);
    let changed_prover = forger(case, &trace);
    dishonest_prover.columns[l + 1..].clone_from_slice(&changed_prover.columns[l + 1..]);
    assert_rejected(
        case,
        &dishonest_prover,
        &["boundary_in.0", "boundary_in.1"],
        l + 1,
        EQUATION_ERROR,
    );
    dishonest_prover.boundary_from_receiver = true;
    assert_rejected(
        case,
        &dishonest_prover,
        &["boundary_out.0", "boundary_out.1"],
        l,
        EQUATION_ERROR,
    );
    // Change only the normalised state, in a row that is never read.
    let mut dishonest_prover = forger(case, &case.honest_trace);
    dishonest_prover.add(case.head_segment(), "input.u.0", 0, 1);
    assert_rejected(
        case,
        &dishonest_prover,
        &["boundary_in.1"],
        case.head_segment(),
        EQUATION_ERROR,
    );
}

#[test]
fn every_committed_column_and_every_sum_is_read() {
    for case in [gated_case(), ungated_case(), long_case()] {
        for circuit in &forger(case, &case.honest_trace).circuits {
            let is_read = |source: Source| {
                let uses = |e: &Expr| e.sources().contains(&source);
                circuit.lookups.iter().any(|l| l.inputs.iter().any(uses))
                    || circuit.constraints.iter().any(|e| uses(&e.expr))
            };
            for (i, col) in circuit.columns.iter().enumerate() {
                let i = i as u32;
                let is_boundary_input = col.name.starts_with("input.")
                    && circuit
                        .relations
                        .iter()
                        .any(|r| r.terms.iter().any(|t| t.1.blocks.contains(&i)));
                let is_multiplicity = circuit.tables.iter().any(|t| t.multiplicity == i);
                assert!(
                    is_read(Source::Col(i)) || is_boundary_input || is_multiplicity,
                    "{} is unconstrained",
                    col.name
                );
                assert_eq!(
                    column_index(circuit, &col.name),
                    i as usize,
                    "two columns are named {}",
                    col.name
                );
            }
            for (i, sum) in circuit.sums.iter().enumerate() {
                assert!(is_read(Source::Sum(i as u32)), "nothing reads {}", sum.name);
            }
        }
    }
}

//! Tests the prover's shortcuts to a witness against the plain way: the reference executor's trace,
//! whose lookups are counted from the finished columns.

use super::feature_layer::only;
use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::at_half_rate;
use crate::decoder::fixture::TOY_SECURITY;
use crate::groups::grouped;
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::{Int16LayerTrace, run};
use obelysk_model::toy::{self, Int16Toy, all_features, int16_of, int16_with_features};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures};
use obelysk_protocol::circuit::{self, LayerForm, exp_tables};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed, ProverDevice};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::witness::int16::{Trace, columns, columns_without_multiplicities};
use obelysk_shard::witness::{WitnessError, count};
use obelysk_test_models::reference::int16::run_reference;

/// Returns a toy whose scores lose so few bits that many keys are beyond the exponential table.
fn with_far_keys(toy: &Int16Toy, shift: u8) -> IntegerModel {
    let mut model = toy::int16(toy);
    if let Descriptor::Int16(model) = &mut model.descriptor {
        model.layers.last_mut().unwrap().score_shift = shift;
    }
    model
}

#[test]
fn scores_that_are_computed_and_counted_in_one_pass_give_the_reference_witness() {
    let mut has_far_keys = false;
    for (i, (toy, shift)) in toys().iter().zip([12, 1, 4, 8]).enumerate() {
        let model = with_far_keys(toy, shift);
        let descriptor = int16_of(&model);
        let input = input(&model, SEQUENCE_LENGTHS[2 + i], 3);
        let reference = run_reference(&model, &input).unwrap();
        assert!(run(&model, &input).unwrap() == reference, "{toy:?}");
        let last = toy.layers - 1;
        let state =
            (last.checked_sub(1)).map_or(&reference.embed.x, |l| &reference.layers[l].ffn.x);
        let mut without_scores = Int16LayerTrace {
            scores: Vec::new(),
            ..reference.layers[last].clone()
        };
        for form in [LayerForm::Plain, LayerForm::Lean] {
            let circuit =
                &circuit::build_with_form(&model.descriptor, &exp_tables(), &input, last + 1, form)
                    .unwrap();
            let spec = &descriptor.layers[last];
            let witness = |trace: &Int16LayerTrace| {
                let trace = Trace::Layer {
                    spec,
                    input: state,
                    trace,
                };
                columns(descriptor, circuit, &input, trace)
            };
            let trace = Trace::Layer {
                spec,
                input: state,
                trace: &reference.layers[last],
            };
            let mut expected =
                columns_without_multiplicities(descriptor, circuit, &input, trace).unwrap();
            for (table, counts) in circuit
                .tables
                .iter()
                .zip(count(circuit, &expected).unwrap())
            {
                expected[table.multiplicity as usize] = counts;
            }
            assert!(
                witness(&without_scores).unwrap() == expected,
                "{toy:?} {form:?}"
            );
            has_far_keys |= (circuit.columns.iter().zip(&expected)).any(|(column, cells)| {
                column.name.ends_with(".beyond") && cells.iter().any(|cell| cell.0 == 1)
            });

            // The first query has one key, whose distance is now negative.
            without_scores.lambda[0] -= 1;
            let error = witness(&without_scores).unwrap_err();
            assert!(matches!(error, WitnessError::Lookup { .. }), "{error}");
            without_scores.lambda[0] += 1;
        }
    }
    assert!(has_far_keys);
}

#[test]
#[ignore = "slow"]
fn an_evicted_witness_is_rebuilt_from_its_retained_multiplicities() {
    const MULTIPLICITIES_ONLY_BYTES: usize = 8 << 20;
    // Multiplicities are retained only if the lookups far outnumber them.
    let toy = Int16Toy {
        group: 4,
        positions: 2000,
        ..Int16Toy::default()
    };
    let capped = only(|features| features.score_cap = all_features(&toy).score_cap);
    let model = int16_with_features(&toy, &[LayerFeatures::default(), capped]);
    let model = grouped::<Blake2s>(at_half_rate(model, 16), &[4], TOY_SECURITY);
    let registered = &model.registered;
    let input = input(&model.model, &[(1050, 2)], 0);
    let backend = &Simd::default();
    let devices = [ProverDevice {
        backend,
        model: &model.load::<Blake2s, _>(),
    }];
    let layout = registered.layout(input.tokens());
    let statement = LazyStatement::new::<Blake2s>(registered, input.clone(), 2).unwrap();
    let prover = |cache_bytes: usize| {
        GroupProver::new(&devices, &layout.groups()[0])
            .unwrap()
            .with_cache_bytes(cache_bytes)
    };
    let commit = |prover: &GroupProver<'_, Blake2s, Simd>| {
        (prover.commit(&input, HiddenState::new(Vec::new()), &drop)).unwrap()
    };
    let (roomy, cramped) = (prover(1 << 40), prover(MULTIPLICITIES_ONLY_BYTES));
    let (whole, evicted) = (commit(&roomy), commit(&cramped));
    // No layer's witness fits, so each is rebuilt for its proof and for the queries.
    assert!(whole.witness_bytes() > 8 * MULTIPLICITIES_ONLY_BYTES);
    assert!(evicted.witness_bytes() > MULTIPLICITIES_ONLY_BYTES / 8);
    let seed = ProofSeed::draw(backend, registered, &statement, whole.roots());
    let (expected, _) = roomy.prove(&statement, &seed, whole).unwrap();
    let (rebuilt, _) = cramped.prove(&statement, &seed, evicted).unwrap();
    assert!(rebuilt.write() == expected.write());
}

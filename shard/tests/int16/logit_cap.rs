//! Tests the soft cap on logits, which changes what is sampled.

use super::feature_layer::{only, rejected_equations};
use super::toys::{input, toys};
use crate::common::{segment_input_at, with_cheap_code};
use crate::decoder::fixture::ModelFixture;
use crate::equations::column_index;
use obelysk_model::IntegerModel;
use obelysk_model::check::check;
use obelysk_model::infer::int16::run;
use obelysk_model::toy::{Int16Toy, int16_of, int16_with_features};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures, SoftCap};
use obelysk_protocol::circuit::{build, exp_tables};
use obelysk_protocol::field::signed;
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::witness::int16::{Trace, columns_without_multiplicities};
use obelysk_test_models::reference::int16::run_reference;

/// A cap of 2 for logits with 24 fractional bits, whose slope at zero is 1.
pub const CAP: SoftCap = SoftCap::new(1 << 25, u64::MAX << 53);

fn capped_model() -> IntegerModel {
    let toy = Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..toys()[0]
    };
    let model = with_cheap_code(int16_with_features(
        &toy,
        &[only(|f| f.logit_cap = Some(CAP))],
    ));
    check(&model.descriptor, &model.weights).unwrap();
    model
}

#[test]
fn tokens_sampled_from_capped_logits_verify() {
    let backend = Simd::default();
    let fixture = ModelFixture::<Blake2s, _>::new(&backend, capped_model());
    let input = input(&fixture.model, &[(3, 70)], 1);
    assert!(
        run(&fixture.model, &input).unwrap().head
            == run_reference(&fixture.model, &input).unwrap().head
    );
    fixture.prove_and_verify(&backend, &input);
}

#[test]
fn tokens_sampled_without_the_cap_are_rejected() {
    let model = capped_model();
    let mut uncapped = model.clone();
    if let Descriptor::Int16(model) = &mut uncapped.descriptor {
        model.layers[0].features = LayerFeatures::default();
    }
    let input = input(&uncapped, &[(3, 30)], 1);
    let circuit = build(&model.descriptor, &exp_tables(), &input, 2).unwrap();
    let trace = run(&model, &input).unwrap();
    let layer = &trace.layers[0];
    let head = Trace::Head {
        input: &layer.ffn.x,
        norm: &layer.norm.u,
        trace: &trace.head,
    };
    let mut columns =
        columns_without_multiplicities(int16_of(&model), &circuit, &input, head).unwrap();
    let segment = segment_input_at(&model, &circuit, 2, &input, |_| &layer.ffn.x);
    let violated = rejected_equations(&model, &segment, columns.clone(), 2);
    assert!(
        !violated.is_empty() && violated.iter().all(|name| name == "in gap"),
        "{violated:?}"
    );
    columns[column_index(&circuit, "gap.0.cap.value")][0] += signed(1);
    assert!(rejected_equations(&model, &segment, columns, 2).contains(&"in soft_cap".to_owned()));
}

//! Provers that cheat in one step of a delta slice or an output gate. That step's equation rejects each.

use super::delta::slices;
use super::feature_layer::{FeatureLayer, LayerRun};
use super::forged_features::{change_features, matrix, violations};
use crate::equations::column_index;
use obelysk_model::toy::Int16Toy;
use obelysk_protocol::circuit::descriptor::DeltaRule;
use obelysk_protocol::circuit::int16::delta::{FAR, decays};
use obelysk_protocol::field::signed;
use obelysk_test_support::sample;

fn slice(rows: &[u32]) -> FeatureLayer {
    FeatureLayer::of_sequences(&Int16Toy::default(), &slices([2, 1, 8])[..2], rows)
}

fn assert_violates(layer: &FeatureLayer, run: &LayerRun, equation: &str) {
    let violated = violations(layer, run);
    assert!(
        violated.iter().any(|name| name == equation),
        "{equation}: {violated:?}"
    );
}

#[test]
fn other_constants_of_a_head_are_rejected() {
    type Change = fn(&mut DeltaRule);
    let cases: [(&str, Change); 6] = [
        ("in delta.rate", |rule| rule.heads[0].offset += 1),
        ("in r12", |rule| rule.heads[1].gain += 1),
        ("in delta.overflow.14.16", |rule| {
            rule.heads[0].bias += 1 << 14
        }),
        ("in delta.overflow.13.16", |rule| {
            rule.convolutions[1].shift += 1
        }),
        ("in delta.silu.11", |rule| {
            rule.convolutions[2].fraction += 1
        }),
        ("in delta.slowness", |rule| rule.gates.fraction -= 1),
    ];
    let layer = slice(&[3]);
    for (equation, change) in sample(2, cases) {
        let run =
            layer.run(|model| change_features(model, |it| change(it.delta_rule.as_mut().unwrap())));
        assert_violates(&layer, &run, equation);
    }
}

#[test]
fn other_taps_fail_only_their_copy() {
    let layer = slice(&[3]);
    let run = layer.run(|model| matrix(model, "delta.taps").data[2] ^= 1);
    let violated = violations(&layer, &run);
    assert!(
        !violated.is_empty()
            && violated
                .iter()
                .all(|name| name.starts_with("delta.tap.0.1")),
        "{violated:?}"
    );
}

#[test]
fn a_sequence_neither_reads_the_one_before_nor_forgets_its_own_past() {
    // The second sequence has a state of its own, so the circuit has columns for states.
    let separate = slice(&[64, 65]);
    assert_violates(&separate, &separate.run_as(&[129]), "delta.0.1.start0");
    let whole = slice(&[129]);
    assert_violates(&whole, &whole.run_as(&[64, 65]), "delta.0.0.clock.last");
}

#[test]
fn a_row_reads_neither_a_later_key_nor_its_own_update() {
    // This head decays so fast that every token takes the largest step.
    let mut features = slices([1, 1, 8]);
    features[0].delta_rule.as_mut().unwrap().heads[0].offset = 0;
    let layer = FeatureLayer::of_sequences(&Int16Toy::default(), &features[..2], &[3]);
    let run = layer.run(|_| ());
    // Cell 4 pairs row 0 with key 1. With another multiple of 2^14, its index has a decay above 0.
    let mut columns = layer.columns(&run);
    let clock = &columns[column_index(&layer.circuit, "delta.0.0.clock")];
    let index = FAR + clock[0].0 as i32 - clock[1].0 as i32;
    columns[column_index(&layer.circuit, "delta.0.0.pair.far")][4] = signed((index >> 14).into());
    let revived = decays()[index as usize % (1 << 14)];
    assert!(revived > 0);
    columns[column_index(&layer.circuit, "delta.0.0.pair")][4] = signed(revived.into());
    assert!(
        layer
            .rejected(&run, columns)
            .contains(&"delta.0.0.pair".to_owned())
    );

    let mut columns = layer.columns(&run);
    columns[column_index(&layer.circuit, "delta.keys.0.0.kk")][0] = signed(31_250);
    assert!(
        layer
            .rejected(&run, columns)
            .contains(&"delta.keys.0.0.kk".to_owned())
    );
}

#[test]
fn no_column_has_a_free_cell() {
    let layer = slice(&[3, 66]);
    let run = layer.run(|_| ());
    let honest = layer.columns(&run);
    let is_own = |name: &str| {
        ["delta.", "gate.", "inner."]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    let columns = layer.circuit.columns.iter().enumerate();
    // The norms have tests of their own.
    let own = columns.filter(|(_, column)| is_own(&column.name) && !column.name.contains(".row."));
    for (index, column) in sample(3, own) {
        let mut columns = honest.clone();
        let cell = (7 * index) % columns[index].len();
        columns[index][cell] += signed(1);
        assert!(!layer.rejected(&run, columns).is_empty(), "{}", column.name);
    }
}

#[test]
fn attention_cannot_skip_its_gate() {
    let [.., attention, _] = slices([1, 1, 8]);
    let layer = FeatureLayer::new(&Int16Toy::default(), attention, 3);
    let mut run = layer.run(|_| ());
    run.trace.act[0] += 1;
    assert_violates(&layer, &run, "in activation");
    let run = layer.run(|model| matrix(model, "output.gate").high.fill(1));
    assert_eq!(violations(&layer, &run), ["gate.0.acc", "gate.1.acc"]);
}

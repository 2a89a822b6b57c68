//! Provers that cheat in the steps that fine attention adds or changes.

use super::feature_layer::{FeatureLayer, LayerRun, only};
use super::forged_features::{change_features, violations};
use crate::equations::{Columns, column_index};
use obelysk_model::toy::Int16Toy;
use obelysk_protocol::field::{P, signed};

fn layer() -> FeatureLayer {
    FeatureLayer::new(&Int16Toy::default(), only(|f| f.fine_attention = true), 7)
}

/// Returns the index of a committed column or of a sum.
fn index(layer: &FeatureLayer, name: &str) -> usize {
    let circuit = &layer.circuit;
    let sum = circuit.sums.iter().position(|sum| sum.name == name);
    sum.map_or_else(
        || column_index(circuit, name),
        |i| circuit.columns.len() + i,
    )
}

/// Adds to one cell of each of these columns, and returns the equations that then fail.
fn violated_after(layer: &FeatureLayer, run: &LayerRun, changes: &[(&str, i64)]) -> Vec<String> {
    let mut columns: Columns = layer.columns(run);
    for &(name, change) in changes {
        columns[index(layer, name)][3] += signed(change);
    }
    layer.rejected(run, columns)
}

#[test]
fn a_normaliser_that_is_off_by_one_has_no_slack() {
    let layer = layer();
    for change in [-1, 1] {
        let mut run = layer.run(|_| ());
        // The last real row has the most keys, so its normaliser exceeds every score.
        run.trace.lambda[6] += change;
        let violated = violations(&layer, &run);
        assert!(violated.contains(&"in r16".to_owned()), "{violated:?}");
        assert!(
            !violated.contains(&"in fine.exp".to_owned()),
            "{violated:?}"
        );
    }
}

#[test]
fn the_weights_and_sums_of_standard_attention_are_rejected() {
    let layer = layer();
    let fine = layer.run(|_| ());
    let mut run = layer.run(|model| change_features(model, |f| f.fine_attention = false));
    assert_ne!(run.trace.mix_acc, fine.trace.mix_acc);
    run.features.low_sums = fine.features.low_sums;
    let violated = violations(&layer, &run);
    assert!(
        violated.iter().any(|name| name.contains("mix.")),
        "{violated:?}"
    );
}

#[test]
fn a_value_has_one_split() {
    let layer = layer();
    let run = layer.run(|_| ());
    // Dividing by 32 is a rotation mod p, so 2^26 changes the remainder by only one.
    for (change, table) in [(1, "in r5"), (-1, "in r5"), (1 << 26, "in r11")] {
        let violated = violated_after(&layer, &run, &[("v.0.coarse", change)]);
        assert!(violated.contains(&table.to_owned()), "{violated:?}");
    }
}

#[test]
fn a_false_carry_is_rejected_also_where_the_mix_stays_the_same() {
    let layer = layer();
    let run = layer.run(|_| ());
    let cases: [(&[(&str, i64)], &str); 4] = [
        (&[("mix.0.carry.0", 1)], "in r5"),
        (&[("mix.0.carry.0", -1)], "in r5"),
        (
            &[("mix.0.carry.0", 1 << 15), ("mix.0.carry.1", -1)],
            "in r15",
        ),
        // This moves the mix by its unit, with a carry to match.
        (&[("mix.0.carry.1", 1), ("mix.0.0", 1)], "in r5"),
    ];
    for (changes, table) in cases {
        let violated = violated_after(&layer, &run, changes);
        assert!(violated.contains(&table.to_owned()), "{violated:?}");
    }
}

#[test]
fn a_sum_with_the_same_residue_is_rejected_by_the_coarse_product() {
    let layer = layer();
    let mut run = layer.run(|_| ());
    // This changes the whole sum by exactly p, so its product cannot tell.
    let low_sums = run.features.low_sums.as_mut().unwrap();
    let cell =
        (0..low_sums.len()).find(|&i| low_sums[i] % 32 != 0 && run.trace.mix_acc[i] < 1 << 29);
    let cell = cell.unwrap();
    low_sums[cell] -= 1;
    run.trace.mix_acc[cell] += (P / 32 + 1) as i32;
    run.trace.mix[cell] += 1 << 11;
    let honest = layer.columns(&layer.run(|_| ()));
    let forged = layer.columns(&run);
    let whole = index(&layer, "mix.0.sum");
    assert_eq!(forged[whole], honest[whole]);
    let violated = layer.rejected(&run, forged);
    assert!(
        violated.iter().any(|name| name.ends_with("mix.0.coarse")),
        "{violated:?}"
    );
    assert!(
        !violated
            .iter()
            .any(|name| name.ends_with("mix.0.sum") || name.starts_with("in ")),
        "{violated:?}"
    );
}

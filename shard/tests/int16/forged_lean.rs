//! Provers that cheat where a lean layer omits a cell or a lookup.

use super::feature_layer::FeatureLayer;
use super::toys::toys;
use crate::equations::{Columns, column_index};
use obelysk_model::toy::{Int16Toy, all_features, slices};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures, MAX_TOKENS, Sections};
use obelysk_protocol::circuit::int16::{EXP_LOG, FAR_MARK_LOG};
use obelysk_protocol::circuit::{LayerForm, PublicInput, build_with_form, exp_tables};
use obelysk_protocol::field::{M31, signed};
use std::sync::LazyLock;

const MARK: i64 = 1 << FAR_MARK_LOG;
const TOKENS: u32 = 16;

/// With this shift, some of the toy's keys are far and others are not.
static LAYER: LazyLock<FeatureLayer> = LazyLock::new(|| lean_layer(LayerFeatures::default(), 5));

fn lean_layer(features: LayerFeatures, shift: u8) -> FeatureLayer {
    let mut layer = FeatureLayer::new(&toys()[0], features, TOKENS);
    let Descriptor::Int16(model) = &mut layer.model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    model.layers[0].score_shift = shift;
    model.positions = 2 * MAX_TOKENS as u32;
    layer.lean()
}

fn column<'a>(layer: &FeatureLayer, columns: &'a mut Columns, name: &str) -> &'a mut [M31] {
    &mut columns[column_index(&layer.circuit, name)]
}

fn violates(violated: &[String], name: &str) -> bool {
    violated.iter().any(|equation| equation.ends_with(name))
}

#[test]
fn honest_lean_layers_verify() {
    let toy = Int16Toy::default();
    let mut features = all_features(&toy);
    features.sinks.clone_from(&slices(&toy)[0].sinks);
    features.sinks[0] = -30_000;
    LAYER.assert_verifies();
    for (toy, features) in [(toy, features), (toys()[1], LayerFeatures::default())] {
        FeatureLayer::new(&toy, features, 5)
            .lean()
            .assert_verifies();
    }
}

#[test]
fn every_shift_has_a_witness_and_no_wraparound_in_the_longest_text() {
    for shift in 1..=12 {
        let toy = toys()[0];
        let mut features = LayerFeatures::default();
        features.sinks.clone_from(&slices(&toy)[0].sinks);
        let layer = lean_layer(features, shift);
        obelysk_shard::witness::count(&layer.circuit, &layer.columns(&layer.run(|_| ()))).unwrap();
        let descriptor = &layer.model.descriptor;
        let longest = PublicInput::blank(descriptor, MAX_TOKENS);
        assert_eq!(longest.sequences.len(), 1);
        build_with_form(descriptor, &exp_tables(), &longest, 1, LayerForm::Lean).unwrap();
    }
}

#[test]
fn a_far_key_cannot_get_a_weight_and_no_other_can_lose_it() {
    let run = LAYER.run(|_| ());
    let [at, before] = exp_tables().language;
    for is_far in [true, false] {
        let mut columns = LAYER.columns(&run);
        let row = column(&LAYER, &mut columns, "score.0.0.0.before")
            .iter()
            .position(|&cell| cell.0 != 0 && (cell == signed(MARK)) == is_far)
            .expect("the toy has both kinds of key");
        let index =
            column(&LAYER, &mut columns, "score.0.0.0.index")[row].0 as usize ^ 1 << EXP_LOG;
        let [p, before] = if is_far {
            [at[index].into(), before[index].into()]
        } else {
            [0, MARK]
        };
        for (name, value) in [("index", index as i64), ("p", p), ("before", before)] {
            column(&LAYER, &mut columns, &format!("score.0.0.0.{name}"))[row] = signed(value);
        }
        let violated = LAYER.rejected(&run, columns);
        assert!(
            violates(&violated, "lean.over.5") && !violates(&violated, "lean.exp"),
            "{violated:?}"
        );
    }
}

#[test]
fn no_count_of_far_keys_hides_a_normaliser_that_is_too_large() {
    let mut run = LAYER.run(|_| ());
    let row = column(&LAYER, &mut LAYER.columns(&run), "mass.0.far")[..TOKENS as usize]
        .iter()
        .position(|count| count.0 > 0)
        .expect("the toy has far keys");
    run.trace.lambda[row] += 1;
    let deficit = -column(&LAYER, &mut LAYER.columns(&run), "mass.0.above")[row];
    // The prover moves a whole mark into the slack, or just enough of one.
    for (moved, table) in [(signed(MARK), "r16"), (deficit, "r13")] {
        let mut columns = LAYER.columns(&run);
        column(&LAYER, &mut columns, "mass.0.above")[row] += moved;
        column(&LAYER, &mut columns, "mass.0.far")[row] -= moved / signed(MARK);
        let violated = LAYER.rejected(&run, columns);
        assert!(
            violates(&violated, table) && !violates(&violated, "mass.0.above"),
            "{violated:?}"
        );
    }
}

#[test]
fn the_activation_table_bounds_the_gate() {
    for (toy, table) in [(toys()[0], "activation"), (toys()[1], "activation.limbs")] {
        let mut layer = FeatureLayer::new(&toy, LayerFeatures::default(), 2);
        let sections = Sections::default().with_one_witness();
        layer.model.descriptor.set_sections(&sections).unwrap();
        let layer = layer.lean();
        let run = layer.run(|_| ());
        let mut columns = layer.columns(&run);
        // This changes the rounding remainder by only 2^31 = 1 mod p.
        column(&layer, &mut columns, "gate.0.y")[0] += signed(1 << 16);
        let violated = layer.rejected(&run, columns);
        assert!(
            violated.len() == 1 && violates(&violated, table),
            "{violated:?}"
        );

        let gates = |name| {
            let table = layer.circuit.tables.iter().find(|t| t.name == name);
            table.unwrap().materialise().swap_remove(0)
        };
        assert!(gates(table) == gates("signed") && !gates(table).contains(&signed(-1 << 15)));
    }
}

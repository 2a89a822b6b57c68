//! Provers that cheat in one step of a layer feature. That step's equation rejects each.

use super::feature_layer::{FeatureLayer, LayerRun, only};
use crate::equations::column_index;
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::ExpertsTrace;
use obelysk_model::toy::{Int16Toy, all_features};
use obelysk_model::weights::Matrix;
use obelysk_protocol::circuit::descriptor::{Descriptor, Experts, LayerFeatures};
use obelysk_protocol::field::signed;

/// Number of rows: three tokens and one row of padding.
const ROWS: usize = 4;
/// The lookup that bounds the high bits of a difference of keys.
const RANKING: &str = "in r13";

/// Returns a layer with three experts.
fn mixture(active: u32) -> FeatureLayer {
    let features = only(|f| f.experts = Some(Experts::new(3, active, true, 11)));
    FeatureLayer::new(&Int16Toy::default(), features, 3)
}

fn with_all_features() -> FeatureLayer {
    let toy = Int16Toy::default();
    let mut features = all_features(&toy);
    features.post_norms.as_mut().unwrap()[0].keeps_fraction = true;
    FeatureLayer::new(&toy, features, 3)
}

pub fn matrix<'a>(model: &'a mut IntegerModel, name: &str) -> &'a mut Matrix {
    let matrices = &mut model.weights.segments[1].matrices;
    matrices.iter_mut().find(|m| m.name == name).unwrap()
}

fn routing(run: &mut LayerRun) -> &mut ExpertsTrace {
    run.features.experts.as_mut().unwrap()
}

pub fn change_features(model: &mut IntegerModel, change: impl FnOnce(&mut LayerFeatures)) {
    let Descriptor::Int16(model) = &mut model.descriptor else {
        unreachable!()
    };
    let mut features = model.layers[0].features.clone();
    change(&mut features);
    model.layers[0].features = features;
}

pub fn violations(layer: &FeatureLayer, run: &LayerRun) -> Vec<String> {
    layer.rejected(run, layer.columns(run))
}

/// Routes each token to the one expert that another router prefers, but shows the true logits.
fn misrouted(layer: &FeatureLayer, router: Matrix) -> LayerRun {
    let logits = routing(&mut layer.run(|_| ())).router.clone();
    let mut run = layer.run(|model| *matrix(model, "router") = router);
    let trace = routing(&mut run);
    for t in 0..ROWS {
        trace.lambda[t] = logits[trace.slots[0].expert[t] as usize * ROWS + t] >> 17;
    }
    trace.router = logits;
    run
}

#[test]
fn worse_expert_and_larger_index_in_a_tie_are_rejected() {
    let mut varied = mixture(1);
    let mut tied = mixture(1);
    let zeros = matrix(&mut tied.model, "router");
    zeros.data.fill(0);
    zeros.high.fill(0);
    let run = misrouted(&varied, zeros.clone());
    assert_eq!(violations(&varied, &run), [RANKING]);
    // With equal logits, all tokens use expert 0.
    tied.assert_verifies();
    let run = misrouted(&tied, matrix(&mut varied.model, "router").clone());
    assert_eq!(violations(&tied, &run), [RANKING]);
}

#[test]
fn swapped_slots_are_rejected_even_if_their_difference_wraps() {
    let layer = mixture(2);
    let mut run = layer.run(|_| ());
    routing(&mut run).slots.swap(0, 1);
    assert_eq!(violations(&layer, &run), [RANKING]);
    let mut columns = layer.columns(&run);
    for high in &mut columns[column_index(&layer.circuit, "router.0.gap1")] {
        *high += signed(1 << 15);
    }
    assert_eq!(layer.rejected(&run, columns), [RANKING]);
}

#[test]
fn false_selections_and_weights_are_rejected() {
    type Change = fn(&mut ExpertsTrace);
    let layer = mixture(2);
    let cases: [(&str, Change); 6] = [
        ("router.0.uses", |r| r.slots[1] = r.slots[0].clone()),
        // An expert that does not exist, in the padding row.
        ("router.0.uses", |r| r.slots[1].expert[ROWS - 1] = 3),
        // An empty slot.
        ("router.0.selected1.one", |r| r.slots[1].expert[0] = 4),
        ("router.0.weight1", |r| {
            r.slots[1].weight = r.slots[0].weight.clone()
        }),
        ("in r16", |r| r.lambda[0] += 1),
        ("in r16", |r| r.lambda[0] -= 1),
    ];
    for (equation, change) in cases {
        let mut run = layer.run(|_| ());
        change(routing(&mut run));
        let violated = violations(&layer, &run);
        assert!(
            violated.iter().any(|name| name == equation),
            "{equation}: {violated:?}"
        );
    }
    // Selections of 2 and -1 still sum to 1.
    let mut run = layer.run(|_| ());
    let chosen = routing(&mut run).slots[0].expert[0] as usize;
    let mut columns = layer.columns(&run);
    let selected = &mut columns[column_index(&layer.circuit, "router.0.selected0")];
    selected[chosen * ROWS] = signed(2);
    selected[(chosen + 1) % 3 * ROWS] = signed(-1);
    assert!(
        layer
            .rejected(&run, columns)
            .contains(&"router.0.selected0".to_owned())
    );
}

#[test]
fn weights_of_another_expert_fail_only_their_products() {
    let layer = mixture(2);
    for (name, sums) in [("gate", ".gate."), ("up", ".up."), ("down", "ffn.0.")] {
        let run = layer.run(|model| {
            let Matrix {
                inputs, data, high, ..
            } = matrix(model, name);
            for row in data.chunks_mut(*inputs).chain(high.chunks_mut(*inputs)) {
                row.rotate_left(*inputs / 3);
            }
        });
        let violated = violations(&layer, &run);
        assert!(
            !violated.is_empty() && violated.iter().all(|v| v.contains(sums)),
            "{violated:?}"
        );
    }
}

#[test]
fn unregistered_gains_fail_only_their_copy() {
    let layer = with_all_features();
    for name in ["q.gain", "k.gain", "o.gain", "down.gain"] {
        let run = layer.run(|model| matrix(model, name).data[0] ^= 1);
        assert_eq!(violations(&layer, &run), [format!("{name}.0.0.sum")]);
    }
}

#[test]
fn other_parameters_than_the_registered_ones_are_rejected() {
    type Change = fn(&mut LayerFeatures);
    let layer = with_all_features();
    let cases: [(&str, Change); 5] = [
        ("in r14", |f| f.frequencies = None),
        ("in r16", |f| f.score_cap = None),
        ("k_norm.0.0.word0", |f| {
            f.qk_norm.as_mut().unwrap().eps[1] += 1
        }),
        ("ffn_post_norm.0.word0", |f| {
            f.post_norms.as_mut().unwrap()[1].eps += 1
        }),
        ("in r16", |f| {
            f.experts.as_mut().unwrap().renormalise = false
        }),
    ];
    for (equation, change) in cases {
        let violated = violations(&layer, &layer.run(|model| change_features(model, change)));
        assert!(
            violated.iter().any(|name| name == equation),
            "{equation}: {violated:?}"
        );
    }
}

#[test]
fn a_mix_that_is_rounded_or_split_otherwise_is_rejected() {
    // The remainder has 13 bits, the low limb 10 and the high limb 8.
    let layer = FeatureLayer::new(&Int16Toy::default(), only(|f| f.mix_fraction = 2), 3);
    let run = layer.run(|_| ());
    // The last change adds 2^31 to the scaled mix, which is only 1 mod p.
    for (table, low, high) in [
        ("in r13", 1, 0),
        ("in r13", 0, -1),
        ("in r10", 1024, -1),
        ("in r8", 0, 256),
    ] {
        let mut columns = layer.columns(&run);
        columns[column_index(&layer.circuit, "mix.0.0")][1] += signed(low);
        columns[column_index(&layer.circuit, "mix.0.1")][1] += signed(high);
        let mut violated = layer.rejected(&run, columns);
        violated.retain(|name| name.starts_with("in "));
        assert_eq!(violated, [table]);
    }
}

#[test]
fn scale_of_another_head_is_rejected() {
    let layer = with_all_features();
    let mut run = layer.run(|_| ());
    let norm = &mut run.features.qk_norm.as_mut().unwrap()[0].norm;
    norm.s.rotate_left(ROWS);
    norm.sigma.rotate_left(ROWS);
    norm.recip.rotate_left(ROWS);
    norm.mantissa.rotate_left(ROWS);
    assert!(
        violations(&layer, &run)
            .iter()
            .any(|name| name.starts_with("q_norm.0.0.word"))
    );
}

#[test]
fn false_roundings_and_splits_are_rejected() {
    let layer = with_all_features();
    let run = layer.run(|_| ());
    let cases: [(&str, &[(&str, i64)]); 11] = [
        ("in r2", &[("attn_post_norm.0.0.fraction", 1)]),
        (
            "in r12",
            &[
                ("attn_post_norm.0.0.fraction", 4096),
                ("attn_post_norm.0.0.u", -1),
            ],
        ),
        ("in r2", &[("shifted.0.0", 1)]),
        ("in bytes", &[("q.0.low", 256), ("q.0.high", -1)]),
        ("in r14", &[("k.0.scaled", 1)]),
        (
            "in r13",
            &[
                ("score.0.0.0.cap.point", 1),
                ("score.0.0.0.cap.offset", -8192),
            ],
        ),
        ("in soft_cap", &[("score.0.0.0.cap.slope", 1)]),
        ("in r10", &[("router.0.logit.1", 1)]),
        ("in fraction", &[("slot0.inner.0.fraction", 1)]),
        (
            "in fraction",
            &[("slot0.inner.0.fraction", 16), ("slot0.inner.0.whole", -1)],
        ),
        ("in activation.experts", &[("slot1.inner.0.coarse", 1)]),
    ];
    for (equation, changes) in cases {
        let mut columns = layer.columns(&run);
        for &(name, change) in changes {
            columns[column_index(&layer.circuit, name)][0] += signed(change);
        }
        let violated = layer.rejected(&run, columns);
        assert!(
            violated.iter().any(|name| name == equation),
            "{equation}: {violated:?}"
        );
    }
}

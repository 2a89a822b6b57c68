//! Provers that cheat in a dense block beside experts, or in the sum of the two. Each is rejected by
//! the equations of that step.

use super::feature_layer::FeatureLayer;
use super::forged_features::{change_features, matrix, violations};
use crate::equations::column_index;
use obelysk_model::check::check;
use obelysk_model::toy::{Int16Toy, dense_block_features};
use obelysk_protocol::field::signed;

fn layer() -> FeatureLayer {
    FeatureLayer::new(&Int16Toy::default(), dense_block_features(), 3)
}

#[test]
fn other_weights_or_gains_fail_only_their_own_products() {
    let layer = layer();
    layer.assert_verifies();
    for (name, equations) in [
        ("dense.gate", "gate."),
        ("dense.up", "up."),
        ("dense.down", "dense_branch."),
        ("down", "experts_branch."),
        ("dense.gain", "dense.gain."),
        ("experts.gain", "experts.gain."),
    ] {
        // Zeros leave out the whole dense block, or all experts.
        let run = layer.run(|model| {
            let weights = matrix(model, name);
            weights.data.fill(0);
            weights.high.fill(0);
        });
        let violated = violations(&layer, &run);
        assert!(
            !violated.is_empty() && violated.iter().all(|name| name.starts_with(equations)),
            "{name}: {violated:?}"
        );
    }
}

#[test]
fn other_epsilons_are_rejected() {
    let layer = layer();
    for (i, norm) in ["dense_post_norm", "experts_post_norm"]
        .into_iter()
        .enumerate()
    {
        let mut run = layer.run(|model| {
            change_features(model, |f| f.dense_block.as_mut().unwrap().eps[i] += 1);
        });
        let violated = violations(&layer, &run);
        assert!(
            violated.iter().any(|name| name.starts_with(norm)),
            "{violated:?}"
        );

        // The fraction must be the leading bits of the norm's remainder.
        run = layer.run(|_| ());
        run.features.block_norms.as_mut().unwrap()[i].fractions[0] ^= 1;
        assert!(violations(&layer, &run).contains(&"in r2".to_owned()));
    }
}

#[test]
fn false_sum_is_rejected() {
    let layer = layer();
    let run = layer.run(|_| ());
    for name in ["dense_branch", "experts_branch", "ffn_branch"] {
        // The bits that the addition drops are in no other equation, so only it can notice.
        let mut columns = layer.columns(&run);
        columns[column_index(&layer.circuit, &format!("{name}.0.0.wrap"))][0] += signed(1);
        let violated = layer.rejected(&run, columns);
        assert!(
            violated.iter().any(|name| name.starts_with("in carry.")),
            "{name}: {violated:?}"
        );
    }
}

#[test]
fn registration_checks_the_block_and_both_gains() {
    for name in [
        "dense.gate",
        "dense.up",
        "dense.down",
        "dense.gain",
        "experts.gain",
    ] {
        let mut model = layer().model;
        // With inputs so fine, large weights take the down projection beyond its bound too.
        change_features(&mut model, |features| {
            features.dense_block.as_mut().unwrap().product_shift = 8;
        });
        check(&model.descriptor, &model.weights).unwrap();
        matrix(&mut model, name).high.fill(126);
        let error = check(&model.descriptor, &model.weights).expect_err(name);
        let at = if name.ends_with("gain") {
            name.to_owned()
        } else {
            name.replace('.', " ")
        };
        assert!(error.to_string().contains(&at), "{name}: {error}");
    }
}

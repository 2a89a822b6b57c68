//! Tests the validation, encoding and cost of layer features.

use super::{Dimensions, build_all_segments, cost, model_with_shape};
use crate::circuit::descriptor::{Descriptor, Experts, LayerFeatures, PostNorm, QkNorm, SoftCap};
use crate::circuit::encode::{decode, encode};
use crate::circuit::exp_tables;
use crate::circuit::functions::FunctionLayout;
use crate::circuit::int16::{ScoreCapTable, dimensions, score_bound};

const QWEN3_30B: Dimensions = Dimensions {
    vocab: 151_936,
    width: 2048,
    heads: 32,
    kv_heads: 4,
    head_dim: 128,
    ffn: 768,
};

fn all_features() -> LayerFeatures {
    LayerFeatures {
        stream_shift: 3,
        frequencies: Some(vec![0; 64]),
        qk_norm: Some(QkNorm::new(true, [1 << 20, 1 << 40])),
        score_cap: Some(SoftCap::new(SoftCap::MAX_CAP, 0)),
        post_norms: Some([PostNorm::new(1 << 20, 2); 2]),
        experts: Some(Experts::new(128, 8, true, 12)),
    }
}

fn model(layers: &[LayerFeatures]) -> Descriptor {
    let mut model = model_with_shape(QWEN3_30B, false);
    model.hidden_weights = true;
    model.stream_log = 26;
    model.layers = vec![model.layers[0].clone(); layers.len()];
    for (layer, features) in model.layers.iter_mut().zip(layers) {
        layer.set_features(features);
    }
    Descriptor::Language(model)
}

#[test]
fn unused_experts_cost_only_their_router_cells() {
    let cells = |count| {
        let experts = Some(Experts::new(count, 8, true, 5));
        let model = model(&[LayerFeatures {
            experts,
            ..all_features()
        }]);
        cost(&build_all_segments(&model, 64, 1)[1])[0]
    };
    assert_eq!(cells(128) - cells(8), 64 * 120 * (8 + 9));
}

#[test]
fn features_outside_their_ranges_are_rejected() {
    let check = |layers: &[LayerFeatures]| dimensions(model(layers).int16().unwrap());
    assert_eq!(check(&[all_features(), LayerFeatures::default()]), Ok(()));
    let changes: [fn(&mut LayerFeatures); 11] = [
        |f| f.stream_shift = 9,
        |f| f.frequencies = Some(vec![0; 63]),
        |f| f.score_cap = Some(SoftCap::new(u32::MAX, 0)),
        |f| f.post_norms = Some([PostNorm::new(1 << 20, 3); 2]),
        |f| f.experts = Some(Experts::new(1, 1, true, 5)),
        |f| f.experts = Some(Experts::new(257, 1, true, 5)),
        |f| f.experts = Some(Experts::new(4, 0, true, 5)),
        |f| f.experts = Some(Experts::new(4, 5, true, 5)),
        |f| f.experts = Some(Experts::new(32, 17, true, 5)),
        |f| f.experts = Some(Experts::new(4, 2, true, 0)),
        |f| f.experts = Some(Experts::new(4, 2, true, 13)),
    ];
    for change in changes {
        let mut features = all_features();
        change(&mut features);
        assert!(
            check(std::slice::from_ref(&features)).is_err(),
            "{features:?}"
        );
    }
    let third = LayerFeatures {
        frequencies: Some(vec![1; 64]),
        ..all_features()
    };
    assert!(check(&[all_features(), LayerFeatures::default(), third]).is_err());
}

#[test]
fn features_need_one_witness_and_no_contract() {
    let descriptor = model(&[all_features()]);
    let error = FunctionLayout::of_model(&descriptor, &exp_tables()).unwrap_err();
    assert!(error.to_string().contains("the contract does not verify"));
    let mut model = descriptor.int16().unwrap().clone();
    model.hidden_weights = false;
    assert!(dimensions(&model).unwrap_err().contains("format 3"));
}

#[test]
fn section_has_one_encoding() {
    let descriptor = model(&[all_features(), LayerFeatures::default()]);
    let bytes = encode(&descriptor);
    assert!(decode(&bytes).unwrap() == descriptor);
    let plain = encode(&model(&[
        LayerFeatures::default(),
        LayerFeatures::default(),
    ]));
    for at in 4..6 + bytes.len() - plain.len() {
        assert!(decode(&bytes[..at]).is_err());
        for flip in [1, 2, 0x80] {
            let mut changed = bytes.clone();
            changed[at] ^= flip;
            assert!(
                decode(&changed).ok().is_none_or(|d| encode(&d) == changed),
                "byte {at}"
            );
        }
    }
    let empty_section = [12u32, 2, 0, 0].map(u32::to_le_bytes).concat();
    assert!(decode(&[&bytes[..8], &empty_section, &plain[6..]].concat()).is_err());
}

#[test]
fn soft_cap_follows_tanh() {
    let output_unit = 2f64.powi(-21);
    for largest_score in [100.0, 3000.0, 20_000.0] {
        let bound = score_bound(11) as i32;
        let unit = largest_score / f64::from(bound);
        let decay = (-2.0 * 8192.0 * unit / 50.0).exp() * 2f64.powi(64);
        let table = ScoreCapTable::new(SoftCap::new(50 << 21, decay as u64));
        for score in (-bound..=bound).step_by(4093).chain([bound]) {
            let expected = 50.0 * (f64::from(score) * unit / 50.0).tanh();
            let found = f64::from(table.apply(score)) * output_unit;
            assert!((found - expected).abs() < 0.002, "{found} for {expected}");
        }
    }
}

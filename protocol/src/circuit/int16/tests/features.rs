//! Tests the validation, encoding and cost of layer features.

use super::{Dimensions, build_all_segments, cost, model_with_shape};
use crate::circuit::descriptor::{
    DenseBlock, Descriptor, Experts, LayerFeatures, PostNorm, QkNorm, ResidualProjection, Sections,
    Slice, SoftCap,
};
use crate::circuit::encode::{decode, encode};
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
        mix_fraction: 2,
        frequencies: Some(vec![0; 64]),
        qk_norm: Some(QkNorm::new(true, [1 << 20, 1 << 40])),
        score_cap: Some(SoftCap::new(SoftCap::MAX_CAP, 0)),
        post_norms: Some([PostNorm::new(1 << 20, 2); 2]),
        experts: Some(Experts::new(128, 8, true, 12)),
        ..LayerFeatures::default()
    }
}

fn model(layers: &[LayerFeatures]) -> Descriptor {
    let mut model = model_with_shape(QWEN3_30B, false);
    model.hidden_weights = true;
    model.stream_log = 26;
    model.layers = vec![model.layers[0].clone(); layers.len()];
    for (layer, features) in model.layers.iter_mut().zip(layers) {
        layer.features = features.clone();
    }
    Descriptor::Int16(model)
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
    let changes: [fn(&mut LayerFeatures); 13] = [
        // This model's weights are hidden.
        |f| f.fine_attention = true,
        |f| f.stream_shift = 9,
        |f| f.mix_fraction = 5,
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

/// Returns attention with sinks, experts with biases and a clamp, and a shared expert.
fn slices() -> [LayerFeatures; 3] {
    let mut slices: [LayerFeatures; 3] = Default::default();
    slices[0].slice = Some(Slice::Attention);
    slices[0].sinks = vec![1 << 15; 32];
    slices[1].slice = feed_forward(256, false);
    slices[1].experts = Some(Experts {
        has_biases: true,
        up_clamp: Some([-5, 7]),
        ..Experts::new(3, 2, true, 9)
    });
    slices[1].router_bias = vec![1 << 29; 3];
    slices[2].slice = feed_forward(8192, true);
    slices
}

const fn feed_forward(inner: u32, shares_norm: bool) -> Option<Slice> {
    Some(Slice::FeedForward { inner, shares_norm })
}

#[test]
fn inconsistent_slices_sinks_and_caps_are_rejected() {
    let public = |layers: &[LayerFeatures]| {
        let mut model = model(layers).int16().unwrap().clone();
        model.hidden_weights = false;
        let mut descriptor = Descriptor::Int16(model);
        descriptor
            .set_sections(&Sections::default().with_one_witness())
            .unwrap();
        descriptor
    };
    assert_eq!(build_all_segments(&public(&slices()), 8, 1).len(), 5);
    assert!(
        dimensions(model(&slices()).int16().unwrap())
            .unwrap_err()
            .contains("hidden")
    );
    let changes: [fn(&mut [LayerFeatures; 3]); 14] = [
        |f| f[2].fine_attention = true,
        |f| f.swap(0, 2),
        |f| f.swap(1, 2),
        |f| f[2].slice = feed_forward(0, true),
        |f| f[2].slice = feed_forward(8191, true),
        |f| f[0].experts = all_features().experts,
        |f| f[2].qk_norm = all_features().qk_norm,
        |f| f[2].post_norms = all_features().post_norms,
        |f| f[0].sinks[3] += 1,
        |f| f[0].sinks.truncate(31),
        |f| f[1].router_bias.push(0),
        |f| f[1].experts.as_mut().unwrap().up_clamp = Some([1, 0]),
        |f| f[1].experts.as_mut().unwrap().scales_input = true,
        |f| f[1].logit_cap = all_features().score_cap,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut features = slices();
        change(&mut features);
        assert!(
            dimensions(public(&features).int16().unwrap()).is_err(),
            "{case}"
        );
    }
}

#[test]
fn features_need_one_witness() {
    let descriptor = model(&[all_features()]);
    let mut model = descriptor.int16().unwrap().clone();
    model.hidden_weights = false;
    assert!(dimensions(&model).unwrap_err().contains("format 3"));
}

#[test]
fn dense_block_is_encoded_and_checked() {
    let with_block = |inner, [product_shift, low, shift, sum_shift]: [u8; 4]| {
        let bias = Vec::new();
        let down = ResidualProjection { low, shift, bias };
        let eps = [1 << 20, 1 << 40];
        LayerFeatures {
            dense_block: Some(DenseBlock::new(inner, product_shift, &down, eps, sum_shift)),
            ..all_features()
        }
    };
    let check = |features: &LayerFeatures| {
        let mut model = model(std::slice::from_ref(features))
            .int16()
            .unwrap()
            .clone();
        model.hidden_weights = false;
        let mut descriptor = Descriptor::Int16(model);
        let sections = Sections::default().with_one_witness();
        descriptor.set_sections(&sections).unwrap();
        dimensions(descriptor.int16().unwrap())
    };
    let valid = with_block(2304, [12, 10, 1, 2]);
    assert_eq!(check(&valid), Ok(()));
    let words = valid.to_words();
    assert!(words.ends_with(&[23, 2304, 12, 10, 1, 1 << 20, 0, 0, 1 << 8, 2]));
    assert_eq!(LayerFeatures::from_words(&words).as_ref(), Some(&valid));
    let hidden = model(std::slice::from_ref(&valid));
    assert!(dimensions(hidden.int16().unwrap()).is_err());
    for invalid in [
        with_block(0, [12, 10, 1, 2]),
        with_block(2303, [12, 10, 1, 2]),
        with_block(65 << 8, [12, 10, 1, 2]),
        with_block(u32::MAX, [12, 10, 1, 2]),
        with_block(2304, [0, 10, 1, 2]),
        with_block(2304, [15, 10, 1, 2]),
        with_block(2304, [12, 4, 1, 2]),
        with_block(2304, [12, 13, 1, 2]),
        with_block(2304, [12, 10, 3, 2]),
        with_block(2304, [12, 10, 1, 3]),
        LayerFeatures {
            experts: None,
            ..valid.clone()
        },
        LayerFeatures {
            post_norms: None,
            ..valid
        },
    ] {
        assert!(check(&invalid).is_err(), "{invalid:?}");
    }
}

#[test]
fn section_has_one_encoding() {
    let [attention, mut experts, _] = slices();
    experts.logit_cap = all_features().score_cap;
    let mut all = all_features();
    all.post_norms.as_mut().unwrap()[0].keeps_fraction = true;
    all.experts.as_mut().unwrap().scales_input = true;
    let attention = LayerFeatures {
        sinks: vec![-1],
        v_bias: vec![2],
        ..attention
    };
    let descriptor = model(&[all, LayerFeatures::default(), attention, experts]);
    let bytes = encode(&descriptor);
    assert!(decode(&bytes).unwrap() == descriptor);
    let plain = encode(&model(&vec![LayerFeatures::default(); 4]));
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
    let empty_section = [20u32, 4, 0, 0, 0, 0].map(u32::to_le_bytes).concat();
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

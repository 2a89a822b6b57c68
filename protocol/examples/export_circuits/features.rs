//! Chooses the layers with features (`docs/specification/layer-features.md`) to export for the SMT
//! check.

use crate::Result;
use crate::models::{
    Case, CircuitVariant, GATED, LAYER, LIMB_BITS, SCORE_SHIFTS, STREAM_BITS, Shifts, all_shifts,
    build_circuit, build_layer, layer_with_largest_activation, tiny_model,
};
use obelysk_protocol::circuit::descriptor::{
    DenseBlock, Experts, Int16Model, Latents, LayerFeatures, PostNorm, QkNorm, SigmoidRouting,
    Slice, SoftCap,
};
use obelysk_protocol::circuit::{BuildError, Circuit, PublicInput, Sequence};

/// The verifier rejects features in any other variant.
const VARIANT: CircuitVariant = CircuitVariant::OneWitness;
const EPS: u64 = 1 << 20;
/// With larger limbs, post-norms would only repeat the queries of plain layers.
const MAX_POST_NORM_LIMB_BITS: u8 = 6;

/// Builds every layer with features, and passes each to `export`.
pub fn for_each_case(export: &mut dyn FnMut(Case) -> Result<()>) -> Result<()> {
    check_ranges()?;
    let mut add = |model: String, circuit: Circuit| {
        export(Case {
            model,
            stated_token: None,
            circuit,
        })
    };
    // One token halves the checker's work. The later models have two.
    let input = PublicInput {
        ids: vec![0, 1],
        sequences: vec![Sequence::greedy(1, 1)],
        output: Vec::new(),
    };
    let build = |model: Int16Model| build_circuit(VARIANT, &model, &input, LAYER);
    let mut limit = 1;
    let dropped_bits = (1..=LayerFeatures::MAX_STREAM_SHIFT).cycle();
    for (index, (mut shifts, dropped)) in all_shifts().into_iter().zip(dropped_bits).enumerate() {
        // The score shifts repeat, so each meets both kinds of softmax.
        let renormalise = (index / SCORE_SHIFTS.len()).is_multiple_of(2);
        let model = |shifts: Shifts, max_activation| {
            with_features(tiny_model(shifts, max_activation), |features| {
                features.stream_shift = dropped;
                features.post_norms = (shifts.limb_bits <= MAX_POST_NORM_LIMB_BITS)
                    .then_some([PostNorm::new(EPS, shifts.stream_shift); 2]);
                features.experts = shifts
                    .product_shift
                    .map(|_| Experts::new(2, 1, renormalise, shifts.score_shift));
            })
        };
        // A post-norm's zero stream admits some limbs that a plain layer refuses, but not all.
        if let Err(BuildError::Wraps { .. }) = build(model(shifts, 1)) {
            shifts = shifts.with_largest_stream();
        }
        add(
            format!("{shifts:?}, {:?}", model(shifts, 1).layers[0].features),
            layer_with_largest_activation(&mut limit, &|limit| build(model(shifts, limit)))?,
        )?;
    }
    for model in attention_models()
        .into_iter()
        .chain(router_models())
        .chain(slice_models())
        .chain(mix_models())
        .chain(latent_models())
        .chain(fine_models())
        .chain(fine_slices())
        .chain(dense_block_models())
    {
        add(
            format!("{} heads, {:?}", model.heads, model.layers[0].features),
            build_layer(VARIANT, &model)?,
        )?;
    }
    let capped = with_features(tiny_model(GATED, 1), |features| {
        features.logit_cap = Some(SoftCap::new(SoftCap::MAX_CAP, u64::MAX << 53));
    });
    for token in 0..capped.vocab {
        let input = PublicInput {
            ids: vec![0, token],
            ..input.clone()
        };
        export(Case {
            model: "capped logits".to_owned(),
            stated_token: Some(token),
            circuit: build_circuit(VARIANT, &capped, &input, LAYER + 1)?,
        })?;
    }
    Ok(())
}

pub fn with_features(mut model: Int16Model, edit: impl FnOnce(&mut LayerFeatures)) -> Int16Model {
    let mut features = LayerFeatures::default();
    edit(&mut features);
    model.layers[0].features = features;
    model
}

/// Returns models with both kinds of QK norm, and one with a soft cap and its own frequencies.
pub fn attention_models() -> Vec<Int16Model> {
    let qk_norm = |per_head, heads, kv_heads, head_dim: u32| {
        let model = Int16Model {
            heads,
            kv_heads,
            head_dim,
            frequencies: vec![1 << 58; head_dim as usize / 2],
            ..tiny_model(GATED, 1)
        };
        with_features(model, |features| {
            features.qk_norm = Some(QkNorm::new(per_head, [EPS; 2]));
        })
    };
    let capped = with_features(tiny_model(GATED, 1), |features| {
        features.frequencies = Some(vec![0, 1 << 60]);
        features.score_cap = Some(SoftCap::new(SoftCap::MAX_CAP, u64::MAX << 53));
    });
    vec![
        qk_norm(true, 4, 2, 4),
        qk_norm(false, 4, 2, 4),
        // The ranges of the sums of squares grow with the number of channels.
        qk_norm(false, 4, 1, 1 << 12),
        capped,
    ]
}

/// Returns models with several slots. Four experts of two tokens fill the exported rows.
pub fn router_models() -> Vec<Int16Model> {
    let mixture = |model, count, active, renormalise| {
        with_features(model, |features| {
            features.experts = Some(Experts::new(count, active, renormalise, GATED.score_shift));
        })
    };
    // The router of two experts repeats its outputs to fill this tile.
    let wide_tile = Int16Model {
        width: 4,
        ffn: 4,
        head_dim: 8,
        frequencies: vec![1 << 58; 4],
        tile_n_log: 2,
        ..tiny_model(GATED, 1)
    };
    vec![
        // Three experts are padded to four.
        mixture(tiny_model(GATED, 1), 3, 2, true),
        mixture(tiny_model(GATED, 1), 3, 2, false),
        mixture(tiny_model(GATED, 1), 4, 3, true),
        mixture(wide_tile, 2, 2, true),
    ]
}

/// Returns latents with a value norm, and sigmoid routing with and without groups.
pub fn latent_models() -> [Int16Model; 3] {
    let sigmoid = |count: u32, groups, active| {
        with_features(tiny_model(GATED, 1), |features| {
            let mut bias = vec![SigmoidRouting::MAX_BIAS; count as usize];
            bias[1..3].fill(0);
            features.experts = Some(Experts::new(count, active, true, GATED.score_shift));
            features.sigmoid_routing = Some(SigmoidRouting::new(groups, 1, bias));
        })
    };
    let latents = with_features(tiny_model(GATED, 1), |features| {
        features.latents = Some(Latents::new([4, 2, 2], [EPS; 2]));
        features.value_norm = Some(EPS);
    });
    [latents, sigmoid(3, 1, 2), sigmoid(4, 2, 1)]
}

/// Returns slices with sinks at every score shift, slices of each kind of experts, and post-norms
/// that keep their fractions.
pub fn slice_models() -> Vec<Int16Model> {
    let with_sinks = |score_shift| {
        let model = tiny_model(
            Shifts {
                score_shift,
                ..GATED
            },
            1,
        );
        let heads = model.heads as usize;
        let values = (model.kv_heads * model.head_dim) as usize;
        with_features(model, |features| {
            features.slice = Some(Slice::Attention);
            features.sinks = vec![LayerFeatures::MAX_SINK.cast_signed(); heads];
            features.v_bias = vec![1 << 29; values];
        })
    };
    let mixture = |edit: fn(&mut Experts)| {
        with_features(tiny_model(GATED, 1), |features| {
            features.slice = Some(Slice::FeedForward {
                inner: 2,
                shares_norm: false,
            });
            features.router_bias = vec![1 << 29, -1];
            edit(
                features
                    .experts
                    .insert(Experts::new(2, 1, true, GATED.score_shift)),
            );
        })
    };
    let others = [
        mixture(|experts| experts.scales_input = true),
        mixture(|experts| {
            experts.has_biases = true;
            experts.up_clamp = Some([-20_000, 30_000]);
        }),
        with_features(tiny_model(GATED, 1), |features| {
            let mut norm = PostNorm::new(EPS, GATED.stream_shift);
            norm.keeps_fraction = true;
            features.post_norms = Some([norm; 2]);
        }),
    ];
    SCORE_SHIFTS.map(with_sinks).chain(others).collect()
}

/// Returns layers with a dense block beside their experts, for each width of the stream and each
/// shift of their sum. The block itself has the gadgets of a plain layer.
pub fn dense_block_models() -> impl Iterator<Item = Int16Model> {
    let model = |stream_bits, sum_shift| {
        let shifts = Shifts {
            stream_bits,
            stream_shift: 0,
            ..GATED
        };
        let model = tiny_model(shifts, 1);
        let layer = model.layers[0].clone();
        let inner = 2 * model.ffn;
        with_features(model, |features| {
            features.post_norms = Some([PostNorm::new(EPS, 0); 2]);
            features.experts = Some(Experts::new(2, 1, true, GATED.score_shift));
            features.dense_block = (layer.gated)
                .map(|shift| DenseBlock::new(inner, shift, &layer.down, [EPS; 2], sum_shift));
        })
    };
    STREAM_BITS.flat_map(move |bits| (0..=STREAM_BITS.end() - bits).map(move |t| model(bits, t)))
}

/// Returns slices of attention whose mix has each number of fractional bits, in each split.
fn mix_models() -> impl Iterator<Item = Int16Model> {
    let model = |fraction, low_bits| {
        let shifts = Shifts {
            attention_limb_bits: low_bits,
            ..GATED.with_largest_stream()
        };
        with_features(tiny_model(shifts, 1), |features| {
            features.slice = Some(Slice::Attention);
            features.mix_fraction = fraction;
        })
    };
    (1..=LayerFeatures::MAX_MIX_FRACTION)
        .flat_map(move |fraction| LIMB_BITS.map(move |low_bits| model(fraction, low_bits)))
}

/// Returns whole layers with fine attention. The second has grouped heads, and every feature that
/// changes the scores or the values.
pub fn fine_models() -> [Int16Model; 2] {
    let plain = with_features(tiny_model(GATED, 1000), |features| {
        features.fine_attention = true;
    });
    let mut grouped = Int16Model {
        heads: 2,
        ..tiny_model(GATED, 1000)
    };
    grouped.layers[0].window = 2;
    let with_others = with_features(grouped, |features| {
        features.fine_attention = true;
        features.score_cap = Some(SoftCap::new(SoftCap::MAX_CAP, u64::MAX << 53));
        features.sinks = vec![LayerFeatures::MAX_SINK.cast_signed(), -1];
        features.value_norm = Some(EPS);
        features.mix_fraction = 2;
    });
    [plain, with_others]
}

/// Returns [`mix_models`] with fine attention. They also cover every score shift, with and without
/// sinks.
fn fine_slices() -> impl Iterator<Item = Int16Model> {
    let softmaxes = SCORE_SHIFTS.flat_map(|shift| [(shift, false), (shift, true)]);
    mix_models()
        .zip(softmaxes.cycle())
        .map(|(mut model, (score_shift, has_sinks))| {
            let mix_fraction = model.layers[0].features.mix_fraction;
            model.layers[0].score_shift = score_shift;
            with_features(model, |features| {
                features.slice = Some(Slice::Attention);
                features.mix_fraction = mix_fraction;
                features.fine_attention = true;
                if has_sinks {
                    features.sinks = vec![LayerFeatures::MAX_SINK.cast_signed()];
                }
            })
        })
}

/// Fails if the verifier admits a shift just outside the exported ranges.
fn check_ranges() -> Result<()> {
    let edits: [fn(&mut LayerFeatures); 5] = [
        |features| features.mix_fraction = LayerFeatures::MAX_MIX_FRACTION + 1,
        |features| features.stream_shift = LayerFeatures::MAX_STREAM_SHIFT + 1,
        |features| features.experts = Some(Experts::new(2, 1, true, SCORE_SHIFTS.start() - 1)),
        |features| features.experts = Some(Experts::new(2, 1, true, SCORE_SHIFTS.end() + 1)),
        |features| {
            let shift = STREAM_BITS.end() - GATED.stream_bits + 1;
            features.post_norms = Some([PostNorm::new(EPS, shift); 2]);
        },
    ];
    for edit in edits {
        let model = with_features(tiny_model(GATED, 1), edit);
        if build_layer(VARIANT, &model).is_ok() {
            let features = &model.layers[0].features;
            return Err(format!(
                "the verifier admits {features:?}, which is not exported: widen the ranges"
            )
            .into());
        }
    }
    Ok(())
}

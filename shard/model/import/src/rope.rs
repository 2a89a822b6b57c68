//! Computes the inverse frequencies of rotary position embeddings (RoPE), with the scaling that the
//! config specifies.
//!
//! Supported scalings are none, `linear`, `llama3` (Llama 3.1), `longrope`/`su` (Phi-3), `yarn`,
//! `proportional` (Gemma 4), and `dynamic`, which has no effect within a model's maximum length.
//! Others are rejected by name. For longrope only the short factors are used. They apply up to the
//! original length, so the model is limited to that length.

use super::config::MAX_DIMENSION;
use super::extras::SecondRope;
use super::families::Defaults;
use super::fields::Fields;
use super::heads::StoredHeads;
use super::{DecoderSpec, ImportError};
use serde_json::{Value, json};
use std::f64::consts::TAU;

/// Default RoPE base of Gemma 3's sliding-window layers.
const DEFAULT_LOCAL_THETA: f64 = 10_000.0;
const PARTIAL: &str = "partial_rotary_factor";
const FULL_ROTATION: &str = "1.0: all channels rotate";
const ORIGINAL_LENGTH: &str = "original_max_position_embeddings";

/// The RoPE parameters of one head.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rope {
    /// `head_dim / 2` values, radians per position.
    pub inverse_frequencies: Vec<f64>,
    /// Factor on cosine and sine.
    pub amplitude: f64,
    /// Number of positions for which `inverse_frequencies` is valid.
    pub positions: usize,
}

impl Rope {
    /// Makes this the model's rotation. Any further pairs of a head get the frequency zero.
    fn apply(self, config: &mut DecoderSpec) {
        config.rope = self.inverse_frequencies;
        config.rope.resize(config.head_dim / 2, 0.0);
        config.rope_amplitude = self.amplitude;
        config.positions = self.positions;
    }
}

/// Turns the rotation off in the layers that `no_rope_layers` or its interval mark, and returns them.
pub(super) fn skip_layers(
    config: &mut DecoderSpec,
    fields: &mut Fields,
) -> Result<Vec<bool>, ImportError> {
    let layers = unrotated_layers(fields, config.layers)?;
    config.extras.second_rope = layers.contains(&true).then(|| SecondRope {
        frequencies: vec![0.0; config.rope.len()],
        amplitude_ratio: 1.0 / config.rope_amplitude,
        layers: layers.clone(),
    });
    Ok(layers)
}

fn unrotated_layers(fields: &mut Fields, layers: usize) -> Result<Vec<bool>, ImportError> {
    let Some(list) = fields.take("no_rope_layers") else {
        let period = fields.take_size_or("no_rope_layer_interval", MAX_DIMENSION, 4)?;
        return Ok((1..=layers).map(|n| n.is_multiple_of(period)).collect());
    };
    // Despite the field's name, 1 marks a layer that rotates.
    (0..layers)
        .map(|l| Some(list.get(l)?.as_u64()? == 0))
        .collect::<Option<_>>()
        .ok_or_else(|| fields.unsupported_error("no_rope_layers", &list, "0 or 1 for each layer"))
}

/// Reads two rotations: for full attention, and for the layers with a window, which must be known.
/// `head_dims` has the stored width of their heads.
pub(super) fn read_by_layer_type(
    config: &mut DecoderSpec,
    fields: &mut Fields,
    defaults: &Defaults,
    head_dims: [usize; 2],
) -> Result<(), ImportError> {
    let positions = config.positions;
    fields.require(PARTIAL, &json!(1.0), FULL_ROTATION);
    let mut full = fields.take_object("rope_scaling")?;
    let mut sliding = None;
    if let Some(mut by_type) = fields.take_object("rope_parameters")? {
        sliding = by_type.take_object("sliding_attention")?;
        let older = std::mem::replace(&mut full, by_type.take_object("full_attention")?);
        if older.is_some() || !by_type.is_empty() {
            let supported = "only full_attention and sliding_attention there, and no rope_scaling";
            return Err(fields.unsupported_error(
                "rope_parameters",
                &json!("ambiguous"),
                supported,
            ));
        }
    } else if let Some(scaling) = &mut full {
        // Gemma 3's class does not read this older name of `rope_type`.
        scaling.take("type");
    }
    let mut read_one =
        |theta_field: &str, default_theta: f64, mut scaling: Option<Fields>, head_dim| {
            check_even(fields, head_dim)?;
            if let Some(scaling) = &mut scaling {
                // `transformers` ignores this setting of YaRN within a layer type.
                scaling.take("truncate");
            }
            let theta = fields.take_positive(theta_field)?.unwrap_or(default_theta);
            scaled_rope(scaling, head_dim, theta, positions, None)
        };
    let rope = read_one("rope_theta", defaults.rope_theta, full, head_dims[0])?;
    let mut local = read_one(
        "rope_local_base_freq",
        DEFAULT_LOCAL_THETA,
        sliding,
        head_dims[1],
    )?;
    local.inverse_frequencies.resize(config.head_dim / 2, 0.0);
    config.extras.second_rope = Some(SecondRope {
        frequencies: local.inverse_frequencies,
        amplitude_ratio: local.amplitude / rope.amplitude,
        layers: config.windows.iter().map(Option::is_some).collect(),
    });
    rope.apply(config);
    config.positions = config.positions.min(local.positions);
    Ok(())
}

pub(super) fn check_even(fields: &Fields, head_dim: usize) -> Result<(), ImportError> {
    if !head_dim.is_multiple_of(2) {
        return Err(fields.unsupported_error(
            "head_dim",
            &json!(head_dim),
            "an even number: rotation works on pairs",
        ));
    }
    Ok(())
}

/// Returns the name of the scaling object. The older one takes precedence.
fn scaling_field(fields: &Fields) -> &'static str {
    let older = fields.peek("rope_scaling");
    if older.is_null() || *older == json!({}) {
        "rope_parameters"
    } else {
        "rope_scaling"
    }
}

/// Returns the scaling object, or `null`, if the rotation has not been read yet.
pub(super) fn peek_scaling(fields: &Fields) -> &Value {
    fields.peek(scaling_field(fields))
}

/// Returns the factor that latent attention puts on the whole score under a rotary scaling.
pub(super) fn score_factor(fields: &Fields) -> f64 {
    let scaling = peek_scaling(fields);
    let kind = scaling["rope_type"].as_str().or(scaling["type"].as_str());
    match (
        kind,
        scaling["factor"].as_f64(),
        scaling["mscale_all_dim"].as_f64(),
    ) {
        (Some(kind), Some(factor), Some(weight)) if kind != "default" => {
            yarn_magnitude(factor, weight).powi(2)
        }
        _ => 1.0,
    }
}

fn yarn_magnitude(factor: f64, weight: f64) -> f64 {
    1.0 + 0.1 * weight * libm::log(factor.max(1.0))
}

/// Reads a model's one rotation, which may cover only the first channels of a head.
pub(super) fn read(
    config: &mut DecoderSpec,
    fields: &mut Fields,
    defaults: &Defaults,
) -> Result<(), ImportError> {
    check_even(fields, config.head_dim)?;
    let mut channels = config.head_dim;
    if let Some(default) = defaults.partial_rotation {
        let mut scaling = peek_scaling(fields).clone();
        if scaling["rope_type"] == "proportional" {
            fields.refuse(
                "rope_type",
                &scaling["rope_type"],
                "another scaling in this family",
            );
        }
        // Values inside the scaling object take precedence over top-level values.
        if let Some(share) = scaling
            .as_object_mut()
            .and_then(|scaling| scaling.remove(PARTIAL))
        {
            fields.set(PARTIAL, share);
            fields.set(scaling_field(fields), scaling);
        }
        let share = fields.take_positive(PARTIAL)?.unwrap_or(default);
        channels = (channels as f64 * share) as usize;
        if !(2..=config.head_dim).contains(&channels) || !channels.is_multiple_of(2) {
            return Err(fields.unsupported_error(PARTIAL, &json!(share), "whole pairs of a head"));
        }
    }
    if channels < config.head_dim {
        let heads = StoredHeads {
            rotary: 0..channels,
            ..config.stored_heads(0)
        };
        config.extras.stored_heads = vec![heads; config.layers];
    }
    read_for_channels(config, fields, defaults, channels)
}

/// Reads a rotation of so many `channels` of a head.
pub(super) fn read_for_channels(
    config: &mut DecoderSpec,
    fields: &mut Fields,
    defaults: &Defaults,
    channels: usize,
) -> Result<(), ImportError> {
    check_even(fields, channels)?;
    fields.require(PARTIAL, &json!(1.0), FULL_ROTATION);
    let theta = fields
        .take_positive("rope_theta")?
        .unwrap_or(defaults.rope_theta);
    let original_length = fields.take_size(ORIGINAL_LENGTH, config.positions)?;
    let scaling = fields.take_object(scaling_field(fields))?;
    let rope = scaled_rope(scaling, channels, theta, config.positions, original_length);
    if let Some(rope) = fields.defer(rope) {
        rope.apply(config);
    }
    Ok(())
}

/// Computes a rotation from its scaling object and the top-level `theta` and `original_length`.
fn scaled_rope(
    scaling: Option<Fields>,
    head_dim: usize,
    theta: f64,
    positions: usize,
    original_length: Option<usize>,
) -> Result<Rope, ImportError> {
    let Some(mut scaling) = scaling else {
        return Ok(unscaled_rope(head_dim, theta, positions));
    };
    for kind in ["full_attention", "sliding_attention"] {
        scaling.require_if_present(kind, &Value::Null, "one rotation for all layers")?;
    }

    let theta = scaling.take_positive("rope_theta")?.unwrap_or(theta);
    let legacy_type = scaling.take("type");
    let kind = scaling
        .take("rope_type")
        .or(legacy_type)
        .unwrap_or_else(|| json!("default"));
    let mut rope = unscaled_rope(head_dim, theta, positions);
    match kind.as_str() {
        // Dynamic scaling only takes effect beyond the model's maximum length, where nothing is
        // proven.
        Some("default" | "dynamic") => {}
        Some("linear") => {
            let factor = take_required(&mut scaling, "factor")?;
            rope.inverse_frequencies
                .iter_mut()
                .for_each(|f| *f /= factor);
        }
        Some("proportional") => {
            let share = scaling.take_positive(PARTIAL)?.unwrap_or(1.0);
            let factor = scaling.take_positive("factor")?.unwrap_or(1.0);
            let rotated = (share * head_dim as f64 / 2.0) as usize;
            for (pair, f) in rope.inverse_frequencies.iter_mut().enumerate() {
                *f = if pair < rotated { *f / factor } else { 0.0 };
            }
        }
        Some("llama3") => apply_llama3_scaling(&mut rope, &mut scaling)?,
        Some("yarn") => apply_yarn_scaling(&mut rope, &mut scaling, theta, original_length)?,
        Some("longrope" | "su") => {
            apply_longrope_scaling(&mut rope, &mut scaling, original_length)?
        }
        _ => {
            return Err(scaling.unsupported_error(
                "rope_type",
                &kind,
                "default, dynamic, linear, llama3, yarn, proportional, longrope or su",
            ));
        }
    }
    scaling.require_if_present(PARTIAL, &json!(1.0), FULL_ROTATION)?;
    Ok(rope)
}

fn unscaled_rope(head_dim: usize, theta: f64, positions: usize) -> Rope {
    let inverse = (0..head_dim / 2)
        .map(|i| libm::pow(theta, -((2 * i) as f64) / head_dim as f64))
        .collect();
    Rope {
        inverse_frequencies: inverse,
        amplitude: 1.0,
        positions,
    }
}

fn take_required(fields: &mut Fields, name: &str) -> Result<f64, ImportError> {
    fields
        .take_positive(name)?
        .ok_or_else(|| fields.missing_error(name, "a positive number"))
}

/// Applies Llama 3 scaling: wavelengths shorter than `original / high` are unchanged, those longer
/// than `original / low` are stretched by `factor`, and those in between are interpolated.
fn apply_llama3_scaling(rope: &mut Rope, fields: &mut Fields) -> Result<(), ImportError> {
    let factor = take_required(fields, "factor")?;
    let low = take_required(fields, "low_freq_factor")?;
    let high = take_required(fields, "high_freq_factor")?;
    let original = take_required(fields, ORIGINAL_LENGTH)?;
    if high < low {
        return Err(fields.unsupported_error(
            "high_freq_factor",
            &json!(high),
            "a number of at least low_freq_factor",
        ));
    }
    for f in &mut rope.inverse_frequencies {
        let cycles = original * *f / TAU;
        // Llama 4 Scout has equal factors, and so nothing in between.
        let unscaled_share = ((cycles - low) / (high - low).max(f64::MIN_POSITIVE)).clamp(0.0, 1.0);
        *f *= unscaled_share + (1.0 - unscaled_share) / factor;
    }
    Ok(())
}

/// Divides each frequency by its own factor; the amplitude grows with the logarithm of the stretch.
fn apply_longrope_scaling(
    rope: &mut Rope,
    fields: &mut Fields,
    top_level_length: Option<usize>,
) -> Result<(), ImportError> {
    const EXPECTED_FACTORS: &str = "head_dim / 2 positive numbers";
    let nested_length = fields.take_size(ORIGINAL_LENGTH, rope.positions)?;
    let original_length = top_level_length
        .or(nested_length)
        .ok_or_else(|| fields.missing_error(ORIGINAL_LENGTH, "a number"))?;
    let stretch = rope.positions as f64 / original_length as f64;
    if let Some(factor) = fields
        .take_positive("factor")?
        .filter(|f| (f / stretch - 1.0).abs() > 1e-9)
    {
        let supported = "max_position_embeddings / original_max_position_embeddings";
        return Err(fields.unsupported_error("factor", &json!(factor), supported));
    }
    for name in ["short_factor", "long_factor"] {
        let factors = fields
            .take_numbers(name)?
            .ok_or_else(|| fields.missing_error(name, EXPECTED_FACTORS))?;
        if factors.len() != rope.inverse_frequencies.len() {
            return Err(fields.unsupported_error(
                name,
                &Value::from(format!("{} numbers", factors.len())),
                EXPECTED_FACTORS,
            ));
        }
        if name == "short_factor" {
            rope.inverse_frequencies
                .iter_mut()
                .zip(&factors)
                .for_each(|(f, factor)| *f /= factor);
        }
    }
    let default_amplitude = if stretch <= 1.0 {
        1.0
    } else {
        (1.0 + libm::log(stretch) / libm::log(original_length as f64)).sqrt()
    };
    rope.amplitude = fields
        .take_positive("attention_factor")?
        .unwrap_or(default_amplitude);
    if !rope.amplitude.is_finite() {
        return Err(fields.unsupported_error(
            ORIGINAL_LENGTH,
            &json!(original_length),
            "a length above 1",
        ));
    }
    rope.positions = original_length;
    Ok(())
}

/// Applies YaRN (Peng et al., arXiv:2309.00071): pairs that turn more than `beta_fast` times within
/// the original length are unchanged, those that turn less than `beta_slow` times are stretched by
/// `factor`, and those in between are interpolated by their index.
fn apply_yarn_scaling(
    rope: &mut Rope,
    fields: &mut Fields,
    theta: f64,
    top_level_length: Option<usize>,
) -> Result<(), ImportError> {
    if theta <= 1.0 {
        return Err(fields.unsupported_error("rope_theta", &json!(theta), "a base above 1"));
    }
    let nested_length = fields.take_size(ORIGINAL_LENGTH, MAX_DIMENSION)?;
    let original = top_level_length.or(nested_length).unwrap_or(rope.positions) as f64;
    let factor = fields
        .take_positive("factor")?
        .unwrap_or(rope.positions as f64 / original);
    let pairs = rope.inverse_frequencies.len() as f64;
    let pair_with = |turns: f64| pairs * libm::log(original / (turns * TAU)) / libm::log(theta);
    let mut low = pair_with(fields.take_positive("beta_fast")?.unwrap_or(32.0)).max(0.0);
    let mut high =
        pair_with(fields.take_positive("beta_slow")?.unwrap_or(1.0)).min(2.0 * pairs - 1.0);
    if fields.take_flag("truncate", true)? {
        low = low.floor();
        high = high.ceil();
    }
    let ramp_width = if high == low { 0.001 } else { high - low };
    for (i, f) in rope.inverse_frequencies.iter_mut().enumerate() {
        let scaled_share = ((i as f64 - low) / ramp_width).clamp(0.0, 1.0);
        *f *= 1.0 - scaled_share + scaled_share / factor;
    }
    let magnitude = |weight: f64| yarn_magnitude(factor, weight);
    let weights = fields
        .take_positive("mscale")?
        .zip(fields.take_positive("mscale_all_dim")?);
    let default_amplitude = weights.map_or(magnitude(1.0), |(a, b)| magnitude(a) / magnitude(b));
    rope.amplitude = fields
        .take_positive("attention_factor")?
        .unwrap_or(default_amplitude);
    Ok(())
}

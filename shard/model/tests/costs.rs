//! Compares the estimates of time and memory with measured runs.

use obelysk_model::preset::{self, Preset};
use obelysk_model::validate::{self, Cost, Costs, DEFAULT_RATE, EstimateOptions};

fn costs(preset: &Preset, tokens: usize) -> Costs {
    let estimate = validate::preset(
        preset,
        EstimateOptions {
            tokens,
            rate: DEFAULT_RATE,
        },
    )
    .needs
    .unwrap();
    Costs::for_shape(&validate::preset_config(preset), &estimate)
}

fn resized_preset(name: &str, layers: u64, vocab: u64) -> Preset {
    Preset {
        layers,
        vocab,
        ..preset::named(name).unwrap()
    }
}

/// Returns a preset with a quarter of the width, heads and inner width of Llama 3 70B.
fn quarter_width_preset(layers: u64) -> Preset {
    Preset {
        width: 2048,
        heads: 16,
        kv_heads: 2,
        ffn: 7168,
        ..resized_preset("llama3-70b", layers, 2048)
    }
}

#[track_caller]
fn assert_within_factor_of_two(cost: Cost, core_seconds: f64, gigabytes: Option<f64>) {
    assert!(
        (0.5..2.0).contains(&(cost.core_seconds / core_seconds)),
        "estimated {cost:?}, measured {core_seconds} core-s"
    );
    let memory = gigabytes.map_or(1.0, |measured| cost.memory_bytes as f64 / 1e9 / measured);
    assert!(
        (0.5..2.0).contains(&memory),
        "estimated {cost:?}, measured {gigabytes:?} GB"
    );
}

#[test]
fn estimates_are_within_a_factor_of_two_of_measurements() {
    let named = |name: &str| preset::named(name).unwrap();
    assert_within_factor_of_two(costs(&named("smollm2"), 64).prove, 4.7, None);
    assert_within_factor_of_two(costs(&named("smollm2"), 256).prove, 19.6, None);
    assert_within_factor_of_two(costs(&named("smollm3"), 271).prove, 92.0, None);
    assert_within_factor_of_two(
        costs(&resized_preset("smollm2", 4, 1024), 1024).prove,
        10.1,
        Some(2.8),
    );
    assert_within_factor_of_two(
        costs(&resized_preset("smollm2", 1, 1024), 2048).prove,
        7.6,
        None,
    );
    assert_within_factor_of_two(
        costs(&resized_preset("llama3-8b", 1, 1024), 256).prove,
        4.8,
        Some(3.7),
    );
    assert_within_factor_of_two(
        costs(&named("smollm2"), 64).generate.unwrap(),
        1.7 + 64.0 * 0.020,
        None,
    );
    assert_within_factor_of_two(
        costs(&quarter_width_preset(4), 100).generate.unwrap(),
        2.2 + 100.0 * 0.038,
        Some(0.67),
    );
    // This time is from a slower CPU than the others.
    assert_within_factor_of_two(costs(&named("smollm2"), 1).register, 90.0, Some(0.43));
    assert_within_factor_of_two(costs(&named("smollm3"), 1).register, 840.0, None);
}

//! Checks that a device computes the CPU's columns and states for the links of continued proofs.

use crate::devices::host;
use crate::features::{circuit_on_device, model_with};
use crate::segments::assert_witness;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::{self, LayerState};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::continued::{Answer, Text};
use obelysk_protocol::circuit::descriptor::LayerFeatures;
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::{self, Circuit, LayerForm, exp_tables};
use obelysk_shard::witness::count;
use obelysk_shard::witness::int16::{Trace, columns_of_text};
use std::ops::Range;

/// Compares the layers of each link with the CPU, and returns the last circuit. Each link continues
/// the one before. The CPU alone takes the rows before the first.
pub fn assert_links_match<D: Device>(
    backend: &CudaBackend<D>,
    model: &IntegerModel,
    prompt_tokens: usize,
    links: &[Range<usize>],
    form: LayerForm,
) -> Circuit {
    let descriptor = toy::int16_of(model);
    let end = links.iter().map(|rows| rows.end).max().unwrap();
    let ids: Vec<u32> = (0..=end as u32).map(|i| i * i % descriptor.vocab).collect();
    let (prompt, completion) = ids.split_at(prompt_tokens);
    let answer = Answer::new(prompt, completion, None, SequenceLists::default()).unwrap();
    let mut states = vec![LayerState::default(); descriptor.layers.len()];
    let history = Some(0..links[0].start).filter(|rows| !rows.is_empty());
    let mut last = None;
    for rows in history.iter().chain(links) {
        let (input, prefix) = answer.link(rows.clone());
        let text = Text {
            input: &input,
            prefix: Some(&prefix),
        };
        let mut x = int16::embed_text(descriptor, &model.weights.segments[0], text)
            .unwrap()
            .x;
        for (layer, parent) in states.iter_mut().enumerate() {
            let weights = &model.weights.segments[layer + 1];
            let (trace, features) =
                int16::layer_of_link(descriptor, layer, weights, &x, text, parent, None).unwrap();
            let next = trace.output_state();
            let state = features.state.as_ref().map(|it| it.state.clone());
            if history.as_ref() != Some(rows) {
                let circuit = circuit::build_for_text(
                    &model.descriptor,
                    &exp_tables(),
                    text,
                    layer + 1,
                    form,
                )
                .unwrap();
                let trace = Trace::Layer {
                    spec: &descriptor.layers[layer],
                    input: &x,
                    trace: &trace,
                };
                let mut expected =
                    columns_of_text(descriptor, &circuit, text, trace, &features).unwrap();
                let counts = count(&circuit, &expected).unwrap();
                for (table, counts) in circuit.tables.iter().zip(counts) {
                    expected[table.multiplicity as usize] = counts;
                }
                let actual =
                    circuit_on_device(backend, model, text, parent, layer + 1, &x, &circuit);
                let found = actual.as_ref().map(|it| it.link_state.clone()).ok();
                assert_witness(actual, expected, Some(&next), model, &circuit);
                assert!(
                    found.flatten() == state,
                    "{rows:?}: the state of layer {layer}"
                );
                last = Some(circuit);
            }
            *parent = state.unwrap_or_default();
            x = next;
        }
    }
    last.unwrap()
}

fn long_toy() -> Int16Toy {
    Int16Toy {
        positions: 4096,
        ..Int16Toy::default()
    }
}

fn fine_attention() -> LayerFeatures {
    let mut features = LayerFeatures::default();
    features.fine_attention = true;
    features
}

/// Links of one row, within a page and across two, a branch from an earlier row, and one that starts
/// with a page.
pub fn pages<D: Device>(backend: &CudaBackend<D>) {
    let model = model_with(long_toy(), &[fine_attention()]);
    let links = [506..507, 507..510, 509..515, 512..514];
    assert_links_match(backend, &model, 509, &links, LayerForm::Plain);
}

/// The window leaves the first page behind, and the last rows see no inherited key.
#[test]
fn links_with_a_window_sinks_and_a_soft_cap_match_the_cpu() {
    let Some(host) = host() else { return };
    let backend = CudaBackend::new(host);
    let shape = Int16Toy {
        window: 5,
        kv_heads: 2,
        positions_learned: true,
        ..long_toy()
    };
    let mut features = toy::all_features(&shape);
    features.sinks.clone_from(&toy::slices(&shape)[0].sinks);
    features.experts = None;
    let model = model_with(shape, &[features]);
    for form in [LayerForm::Plain, LayerForm::Lean] {
        assert_links_match(&backend, &model, 520, &[514..518, 518..526], form);
    }
}

/// Heads of 40 channels fill one tile and part of another, and 1,088 keys take three thread blocks.
#[test]
fn link_with_wide_heads_after_several_pages_matches_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        head_dim: 40,
        group: 1,
        ..long_toy()
    };
    let model = model_with(shape, &[fine_attention()]);
    let links = std::slice::from_ref(&(1000..1040));
    assert_links_match(
        &CudaBackend::new(host),
        &model,
        1020,
        links,
        LayerForm::Plain,
    );
}

/// Heads of 136 channels take two thread blocks of the mix.
#[test]
fn link_with_very_wide_heads_matches_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        head_dim: 136,
        kv_heads: 1,
        group: 1,
        ..long_toy()
    };
    let model = model_with(shape, &[fine_attention()]);
    let links = std::slice::from_ref(&(0..5));
    assert_links_match(&CudaBackend::new(host), &model, 3, links, LayerForm::Plain);
}

/// Equal weights are all rounded the same way, so the first estimate of the normaliser is far off.
#[test]
fn link_whose_scores_are_all_equal_matches_the_cpu() {
    let Some(host) = host() else { return };
    let mut model = model_with(long_toy(), &[LayerFeatures::default()]);
    let mut matrices = model.weights.segments[1].matrices.iter_mut();
    let queries = matrices.find(|matrix| matrix.name == "q").unwrap();
    queries.data.fill(0);
    queries.high.fill(0);
    let links = std::slice::from_ref(&(500..508));
    assert_links_match(
        &CudaBackend::new(host),
        &model,
        505,
        links,
        LayerForm::Plain,
    );
}

#[test]
#[ignore = "slow: interprets the witness of two million scores"]
fn link_with_indexed_scores_has_the_cpus_columns() {
    let Some(host) = host() else { return };
    let backend = CudaBackend::new(host.with_budget(4 << 30));
    let shape = Int16Toy {
        group: 16,
        ..long_toy()
    };
    let model = model_with(shape, &[fine_attention()]);
    let links = std::slice::from_ref(&(1600..1660));
    let circuit = assert_links_match(&backend, &model, 1650, links, LayerForm::Indexed);
    let has = |name: &str| circuit.columns.iter().any(|column| column.name == name);
    assert!(has("score.0.1.0.index") && !has("score.0.1.0.p"));
}

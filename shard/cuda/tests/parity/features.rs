//! Checks that a device computes the CPU's columns for layer features, slices and passes.

use crate::circuits::{input_with_lengths, with_long_rows};
use crate::devices::host;
use crate::segments::{Int16Job, assert_witness, resident_weights};
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::{self, LayerState};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{
    Descriptor, Experts, Int16Model, Latents, LayerFeatures, QkNorm, SigmoidRouting,
};
use obelysk_protocol::circuit::{self, Circuit, LayerForm, PublicInput, Segments, exp_tables};
use obelysk_shard::job::forward_state;
use obelysk_shard::kernels::layer::{
    Int16Input, LayerKernels, LayerValues, NoWitness, WitnessInput,
};
use obelysk_shard::witness::count;
use obelysk_shard::witness::int16::{Trace, columns_with_features};

/// Computes the witness of the segment of a layer on the device.
pub fn layer_on_device<D: Device>(
    backend: &CudaBackend<D>,
    model: &IntegerModel,
    input: &PublicInput,
    segment: usize,
    x: &[i32],
) -> Result<LayerValues<CudaBackend<D>>, NoWitness> {
    let circuit = circuit::build(&model.descriptor, &exp_tables(), input, segment).unwrap();
    let no_parent = &LayerState::default();
    circuit_on_device(
        backend,
        model,
        input.into(),
        no_parent,
        segment,
        x,
        &circuit,
    )
}

pub fn circuit_on_device<D: Device>(
    backend: &CudaBackend<D>,
    model: &IntegerModel,
    text: Text<'_>,
    parent: &LayerState,
    segment: usize,
    x: &[i32],
    circuit: &Circuit,
) -> Result<LayerValues<CudaBackend<D>>, NoWitness> {
    let pass = Segments::new(&model.descriptor, text.input.tokens())
        .pass(segment)
        .unwrap();
    let input = Int16Input {
        model: toy::int16_of(model),
        layer: pass.layer,
        input: text.input,
        prefix: text.prefix,
        parent,
        circuit,
        tables: &exp_tables(),
        positions: &text.positions(),
        x,
    };
    let weights = resident_weights(backend, model, pass.layer + 1);
    backend.segment_witness(
        WitnessInput::Int16LayerPass(input, &pass),
        Some(&weights),
        None,
    )
}

/// Compares every pass of every layer with the CPU.
pub fn assert_layers_match<D: Device>(
    backend: &CudaBackend<D>,
    model: &IntegerModel,
    lengths: &[(u32, u32)],
) {
    assert_form_matches(backend, model, lengths, LayerForm::Plain);
}

fn assert_form_matches<D: Device>(
    backend: &CudaBackend<D>,
    model: &IntegerModel,
    lengths: &[(u32, u32)],
    form: LayerForm,
) {
    let input = &input_with_lengths(model, lengths);
    let descriptor = toy::int16_of(model);
    let segments = Segments::new(&model.descriptor, input.tokens());
    let mut x = forward_state(model, input, 0, &[]).unwrap().unwrap();
    for segment in 1..segments.count() - 1 {
        let pass = segments.pass(segment).unwrap();
        let circuit =
            circuit::build_with_form(&model.descriptor, &exp_tables(), input, segment, form)
                .unwrap();
        let weights = &model.weights.segments[pass.layer + 1];
        let (trace, features) = int16::layer_pass(descriptor, &pass, weights, &x, input).unwrap();
        let next = int16::state_after(descriptor, &pass, &x, &trace);
        let trace = Trace::Layer {
            spec: &descriptor.layers[pass.layer],
            input: &x,
            trace: &trace,
        };
        let mut expected =
            columns_with_features(descriptor, &circuit, input, trace, &features).unwrap();
        for (table, counts) in circuit
            .tables
            .iter()
            .zip(count(&circuit, &expected).unwrap())
        {
            expected[table.multiplicity as usize] = counts;
        }
        let no_parent = &LayerState::default();
        let actual = circuit_on_device(
            backend,
            model,
            input.into(),
            no_parent,
            segment,
            &x,
            &circuit,
        );
        assert_witness(actual, expected, Some(&next), model, &circuit);
        x = next;
    }
}

/// Returns a model that has a layer for each set of features.
pub fn model_with(shape: Int16Toy, features: &[LayerFeatures]) -> IntegerModel {
    with_long_rows(toy::int16_with_features(
        &Int16Toy {
            layers: features.len(),
            ..shape
        },
        features,
    ))
}

fn descriptor_mut(model: &mut IntegerModel) -> &mut Int16Model {
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    descriptor
}

/// Returns two layers, which have both forms of every norm and of the router's softmax.
fn varied_features(shape: &Int16Toy) -> [LayerFeatures; 2] {
    let mut second = toy::all_features(shape);
    second.frequencies = None;
    second.mix_fraction = 4;
    second.fine_attention = true;
    second.qk_norm = Some(QkNorm::new(false, [1 << 33, 1 << 14]));
    second.sinks.clone_from(&toy::slices(shape)[0].sinks);
    second.experts = Some(Experts::new(5, 3, false, 9));
    let mut first = toy::all_features(shape);
    first.experts = Some(Experts::new(6, 2, true, 11));
    first.sigmoid_routing = Some(SigmoidRouting::new(2, 1, vec![0, 9000, 70, 5, 0, 30_000]));
    for norm in second.post_norms.iter_mut().flatten() {
        norm.keeps_fraction = true;
    }
    [first, second]
}

/// Checks whole layers whose heads and channels form several blocks, and one with hidden biases.
pub fn layers<D: Device>(backend: &CudaBackend<D>) {
    let odd = Int16Toy {
        kv_heads: 6,
        head_dim: 12,
        width: 24,
        ..Int16Toy::default()
    };
    assert_layers_match(backend, &model_with(odd, &varied_features(&odd)), &[(2, 2)]);
    let hidden = Int16Toy {
        hidden_weights: true,
        biases: true,
        ..Int16Toy::default()
    };
    assert_layers_match(
        backend,
        &model_with(hidden, &[toy::all_features(&hidden)]),
        &[(1, 1)],
    );
}

#[test]
fn lean_layers_match_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy::default();
    let [_, mut sinks] = varied_features(&shape);
    sinks.sinks[0] = -30_000;
    let fine = sinks.clone();
    sinks.fine_attention = false;
    let mut model = model_with(shape, &[LayerFeatures::default(), sinks, fine]);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    // A smaller shift puts some keys beyond the exponential table.
    descriptor.layers[0].score_shift = 5;
    assert_form_matches(
        &CudaBackend::new(host),
        &model,
        &[(60, 1), (6, 1)],
        LayerForm::Lean,
    );
}

#[test]
fn latents_and_sigmoid_routing_match_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        kv_heads: 6,
        head_dim: 12,
        group: 1,
        ..Int16Toy::default()
    };
    let mut features = [toy::latent_features(&shape), toy::latent_features(&shape)];
    features[1].sigmoid_routing = Some(SigmoidRouting::new(
        1,
        1,
        (0..12).map(|e| e << 13).collect(),
    ));
    assert_layers_match(
        &CudaBackend::new(host),
        &model_with(shape, &features),
        &[(3, 2)],
    );
}

#[test]
fn dense_block_beside_experts_matches_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        width: 24,
        ..Int16Toy::default()
    };
    let model = model_with(shape, &[toy::dense_block_features()]);
    assert_layers_match(&CudaBackend::new(host), &model, &[(3, 2)]);
}

/// The mix has a low limb of one byte, whose 128 columns fill a tile of the output projection.
#[test]
fn a_tile_without_high_bytes_matches_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        ffn: 48,
        vocab: 32,
        ..Int16Toy::default()
    };
    let mut model = model_with(shape, &[LayerFeatures::default()]);
    descriptor_mut(&mut model).tile_k_log = 4;
    assert_layers_match(&CudaBackend::new(host), &model, &[(64, 2)]);
}

/// Checks slices, with sinks and every kind of experts, and a router whose logits are all equal,
/// before a clipped activation.
pub fn slices<D: Device>(backend: &CudaBackend<D>) {
    let shape = Int16Toy::default();
    let features = toy::slices(&shape);
    assert_layers_match(backend, &model_with(shape, &features), &[(4, 2), (2, 1)]);
    let mut tied = features[1].clone();
    tied.router_bias.clear();
    tied.experts = Some(Experts::new(3, 2, true, 11));
    let mut model = model_with(shape, &[tied]);
    toy::clip_activation(&mut descriptor_mut(&mut model).layers[0], 2000);
    for matrix in &mut model.weights.segments[1].matrices {
        if matrix.name == "router" {
            matrix.data.fill(0);
            matrix.high.fill(0);
        }
    }
    assert_layers_match(backend, &model, &[(2, 1)]);
}

/// Checks a head with capped logits, suppressed tokens and sampling noise.
pub fn capped_head<D: Device>(backend: &CudaBackend<D>) {
    let shape = Int16Toy {
        fraction: Some(19),
        vocab: 301,
        ..Int16Toy::default()
    };
    let mut features = LayerFeatures::default();
    features.logit_cap = toy::all_features(&shape).score_cap;
    features.suppressed_tokens = vec![0, 7, 300];
    let model = model_with(shape, &[features]);
    let input = input_with_lengths(&model, &[(2, 66)]);
    Int16Job::new(&model, input, None).assert_matches_cpu(backend, &[2]);
}

/// Checks three blocks of rows, and experts that each need several thread blocks of a tiled
/// product.
pub fn blocks_of_rows<D: Device>(backend: &CudaBackend<D>) {
    let shape = Int16Toy {
        kv_heads: 2,
        head_dim: 4,
        ffn: 48,
        vocab: 32,
        ..Int16Toy::default()
    };
    let lengths = [(100, 1), (40, 2)];
    assert_layers_match(
        backend,
        &model_with(shape, &varied_features(&shape)),
        &lengths,
    );
    let [_, mut mixture, ..] = toy::slices(&shape);
    mixture.experts = Some(Experts::new(3, 2, true, 11));
    let mut model = model_with(shape, &[mixture]);
    descriptor_mut(&mut model).tile_k_log = 4;
    assert_layers_match(backend, &model, &lengths);
}

/// Attention dominates the cost, so only one sequence crosses a block's end: that between the
/// passes.
#[test]
#[ignore = "long: interprets a large proof"]
fn passes_match_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        group: 1,
        width: 8,
        ffn: 8,
        positions: 1024,
        ..Int16Toy::default()
    };
    let [mut attention, experts, _, dense] = toy::slices(&shape);
    attention.qk_norm = toy::all_features(&shape).qk_norm;
    attention.stream_shift = 1;
    attention.latents = Some(Latents::new([8; 3], [1 << 14; 2]));
    attention.value_norm = Some(1 << 14);
    let mut model = model_with(shape, &[attention, experts, dense]);
    for (layer, i) in descriptor_mut(&mut model).layers.iter_mut().zip(1..) {
        layer.attn_norm.eps = i << 32;
        layer.window = 20;
    }
    let lengths = [512, 512, 512, 500, 524, 512, 512, 512, 5].map(|prompt| (prompt, 1));
    assert_layers_match(&CudaBackend::new(host), &model, &lengths);
}

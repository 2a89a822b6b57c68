//! Checks that layers computed on a device give the same columns, stacked rows
//! (the committed columns, concatenated and cut into rows) and hidden state as the CPU's executor
//! and witness generator.

use crate::circuits::{input_with_lengths, int16_decoders};
use crate::rng::Rng;
use crate::segments::resident_weights;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::infer;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{self, Circuit, PublicInput, exp_tables};
use obelysk_protocol::field::{M31, P, signed};
use obelysk_shard::kernels::layer::{
    EncoderInput, Int16Input, LayerKernels, LayerValues, WitnessInput,
};
use obelysk_shard::witness::{encoder, int16};

/// Prompt and completion lengths that give 1, 5 and 8 rows, with one sequence and with several.
const SEQUENCE_LENGTHS: [&[(u32, u32)]; 3] =
    [&[(1, 1)], &[(2, 1), (2, 2)], &[(3, 2), (1, 1), (2, 2)]];

/// Checks encoder layers on the states of a real run and on random states, some of which no layer
/// can output.
pub fn encoders<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(22);
    let tables = exp_tables();
    // Three heads take a block each, and six share three blocks.
    for (seed, tokens, layers, heads) in [(5, 1, 1, 3), (5, 3, 1, 6), (6, 8, 2, 3)] {
        let model = toy::model_with_shape(
            seed,
            toy::Shape {
                layers,
                heads,
                ..toy::SMALL
            },
        );
        let ids = (1..=tokens).collect::<Vec<u32>>();
        let Descriptor::Encoder(descriptor) = &model.descriptor else {
            panic!("a toy encoder")
        };
        let run = infer::run(&model, &ids).unwrap();
        let input = PublicInput::text(ids.clone());
        let mut hidden = run.embed.norm.u.clone();
        for (i, spec) in descriptor.layers.iter().enumerate() {
            let weights = &model.weights.segments[i + 1];
            let circuit = circuit::build(&model.descriptor, &tables, &input, i + 1).unwrap();
            let on_device = resident_weights(backend, &model, i + 1);
            // `bits` is the size of the random values; 0 selects the real state.
            for bits in [0, 5, 15] {
                let x: Vec<i16> = hidden
                    .iter()
                    .map(|&v| {
                        if bits == 0 {
                            v
                        } else {
                            rng.next() as i16 >> (15 - bits)
                        }
                    })
                    .collect();
                let trace =
                    infer::layer(descriptor, spec, weights, &x, ids.len(), run.t_pad).unwrap();
                let expected = encoder::columns(
                    descriptor,
                    &circuit,
                    encoder::Trace::Layer {
                        spec,
                        input: &x,
                        trace: &trace,
                    },
                )
                .ok();
                let wide: Vec<i32> = x.iter().map(|&v| v.into()).collect();
                let layer = EncoderInput {
                    encoder: descriptor,
                    spec,
                    circuit: &circuit,
                    tables: &tables,
                    x: &wide,
                };
                let actual = backend
                    .segment_witness(WitnessInput::EncoderLayer(layer), Some(&on_device), None)
                    .ok();
                let context = format!("{} {tokens} {i}, {bits} bits", descriptor.name);
                let expected_output: Vec<i32> =
                    trace.ffn.norm.u.iter().map(|&v| v.into()).collect();
                assert!(
                    actual
                        .as_ref()
                        .is_none_or(|actual| actual.x.as_ref() == Some(&expected_output)),
                    "{context}"
                );
                assert!(
                    assert_same_columns(&actual, expected, descriptor.row_log, &circuit, &context)
                        || bits > 0,
                    "{context}: a real run must have a witness"
                );
            }
            hidden = run.layers[i].ffn.norm.u.clone();
        }
    }
}

/// Checks int16 decoder layers on real and random states. The inputs have one block of rows, or
/// three blocks where the last does not attend to the first.
pub fn int16_layers<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(23);
    let tables = exp_tables();
    let mut outcomes = [0, 0];
    let windowed = Int16Toy {
        seed: 4,
        kv_heads: 2,
        head_dim: 4,
        window: 40,
        biases: true,
        ..Int16Toy::default()
    };
    let [first, second] = int16_decoders();
    for (toy, lengths) in [
        (first, SEQUENCE_LENGTHS[2]),
        (second, SEQUENCE_LENGTHS[0]),
        (second, SEQUENCE_LENGTHS[1]),
        (windowed, &[(100, 2), (30, 1)]),
    ] {
        let model = toy::int16(&toy);
        let descriptor = toy::int16_of(&model);
        let input = input_with_lengths(&model, lengths);
        let run = infer::int16::run(&model, &input).unwrap();
        let layer = toy.layers - 1;
        let weights = &model.weights.segments[layer + 1];
        let layer_state = run.layers[..layer]
            .last()
            .map_or(&run.embed.x, |t| &t.ffn.x);
        let circuit = circuit::build(&model.descriptor, &tables, &input, layer + 1).unwrap();
        let on_device = resident_weights(backend, &model, layer + 1);
        let positions = infer::int16::positions_of(&input);
        // `bits` is the size of the random values; 0 selects the real state.
        for bits in if toy.window == 0 {
            &[0, 4, 24, 31][..]
        } else {
            &[0]
        } {
            let x: Vec<i32> = layer_state
                .iter()
                .map(|&v| {
                    if *bits == 0 {
                        v
                    } else {
                        rng.next() as i32 >> (32 - bits)
                    }
                })
                .collect();
            let trace = infer::int16::layer(descriptor, layer, weights, &x, &input).unwrap();
            let expected = int16::columns(
                descriptor,
                &circuit,
                &input,
                int16::Trace::Layer {
                    spec: &descriptor.layers[layer],
                    input: &x,
                    trace: &trace,
                },
            );
            let layer_input = Int16Input {
                model: descriptor,
                layer,
                input: &input,
                prefix: None,
                parent: &obelysk_model::infer::int16::LayerState::default(),
                circuit: &circuit,
                tables: &tables,
                positions: &positions,
                x: &x,
            };
            let actual = backend
                .segment_witness(
                    WitnessInput::Int16Layer(layer_input),
                    Some(&on_device),
                    None,
                )
                .ok();
            let context = format!("{} {lengths:?}, {bits} bits", descriptor.name);
            let has_witness = assert_same_columns(
                &actual,
                expected.ok(),
                descriptor.row_log,
                &circuit,
                &context,
            );
            assert!(
                actual.is_none_or(|actual| actual.x == Some(trace.ffn.x))
                    && (has_witness || *bits > 0),
                "{context}"
            );
            outcomes[usize::from(has_witness)] += 1;
        }
    }
    assert!(outcomes[0] > 0 && outcomes[1] > 6, "{outcomes:?}");
}

/// Checks the compressed upload of CPU columns for every byte width, and with a short last chunk.
pub fn compressed_upload<D: Device>(backend: &CudaBackend<D>) {
    let max_magnitude = i64::from(P / 2);
    let column = |(min, max): (i64, i64), len| {
        (0..len)
            .map(|i| signed([min, max, min + i % (max - min + 1)][i as usize % 3]))
            .collect()
    };
    let mut columns: Vec<Vec<M31>> = [
        (0, 255),
        (-7, -7),
        (-1, 255),
        (0, 1 << 16),
        (-max_magnitude, max_magnitude),
    ]
    .map(|ends| column(ends, 1024))
    .into();
    columns.extend([
        column((-300, 5), 64),
        column((9, 1 << 20), 16),
        column((0, 1), 2),
    ]);
    let witness = backend.laid(columns.clone(), &[0, 1024, 2048, 3072, 4096, 5120], 5248);
    assert!(
        witness
            .columns
            .iter()
            .map(|column| column.to_host())
            .eq(columns.iter().cloned())
    );
    assert!(witness.rows.to_host() == [columns[..6].concat(), vec![signed(0); 64]].concat());
}

/// Asserts that the device's columns equal the expected columns, or that both are absent. Returns
/// whether there is a witness.
pub fn assert_same_columns<D: Device>(
    actual: &Option<LayerValues<CudaBackend<D>>>,
    expected: Option<Vec<Vec<M31>>>,
    row_log: u8,
    circuit: &Circuit,
    context: &str,
) -> bool {
    let Some(expected) = expected else {
        assert!(
            actual.is_none(),
            "{context}: the device gives a witness, but the CPU does not"
        );
        return false;
    };
    let actual = actual
        .as_ref()
        .unwrap_or_else(|| panic!("{context}: the device gives no witness"));
    let stacked = actual.stacked.to_host();
    let (offsets, end) = circuit.stack();
    for (((column, expected), device_column), offset) in circuit
        .columns
        .iter()
        .zip(&expected)
        .zip(&actual.columns)
        .zip(offsets)
    {
        let device_column = device_column.to_host();
        let first_difference = device_column.iter().zip(expected).position(|(a, b)| a != b);
        assert!(
            device_column.len() == expected.len() && first_difference.is_none(),
            "{context}: {} in row {first_difference:?}",
            column.name
        );
        assert!(
            stacked[offset..offset + device_column.len()] == device_column,
            "{context}: {} differs in the stacked rows",
            column.name
        );
    }
    for ((sum, expected), device_column) in circuit
        .sums
        .iter()
        .zip(&expected[circuit.columns.len()..])
        .zip(&actual.columns[circuit.columns.len()..])
    {
        assert!(
            device_column.to_host() == *expected,
            "{context}: {}",
            sum.name
        );
    }
    assert!(
        actual.columns.len() == expected.len()
            && stacked[end..].iter().all(|v| v.0 == 0)
            && stacked.len().is_multiple_of(1 << row_log),
        "{context}"
    );
    true
}

//! Provides toy models and their circuits, which together cover every kind of expression input
//! (source), lookup table and sub-circuit (chip).

use obelysk_model::infer::sample_batch;
use obelysk_model::toy::{self, Int16Toy, Prng};
use obelysk_model::{IntegerModel, infer};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{self, PublicInput, Sampling, Sequence, exp_tables, segment_count};

/// Prompt and completion lengths of the default test sequence.
const SEQUENCE_LENGTHS: (u32, u32) = (3, 2);

/// Gives the model commitment rows that are long enough for the CPU emulator to run quickly.
pub fn with_long_rows(mut model: IntegerModel) -> IntegerModel {
    match &mut model.descriptor {
        Descriptor::Encoder(d) => d.row_log = 10,
        Descriptor::Int8(d) => d.row_log = 10,
        Descriptor::Int16(d) => d.row_log = 10,
    }
    model
}

/// Returns a default toy int16 decoder with long commitment rows.
pub fn default_decoder(layers: usize) -> IntegerModel {
    with_long_rows(toy::int16(&Int16Toy {
        layers,
        ..Int16Toy::default()
    }))
}

/// Returns toy int16 decoders that together cover every option.
pub fn int16_decoders() -> [Int16Toy; 2] {
    let base_config = Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    };
    [
        Int16Toy {
            seed: 2,
            group: 3,
            head_dim: 24,
            biases: true,
            fraction: Some(24),
            ..base_config
        },
        Int16Toy {
            seed: 1,
            group: 1,
            kv_heads: 3,
            rotates: false,
            positions_learned: true,
            gated: false,
            width: 24,
            ..base_config
        },
    ]
}

/// Returns a random prompt with the model's own completion.
pub fn default_input(model: &IntegerModel) -> PublicInput {
    input_with_lengths(model, &[SEQUENCE_LENGTHS])
}

/// Returns random prompts of the given lengths, each with the model's completion. Tokens are
/// sampled if the model supports sampling.
pub fn input_with_lengths(model: &IntegerModel, lengths: &[(u32, u32)]) -> PublicInput {
    let descriptor = &model.descriptor;
    let mut rng = Prng::new(7);
    let mut ids = Vec::new();
    let sampling = descriptor.logit_fraction().map(|_| Sampling {
        temperature: 900,
        seed: 3,
    });
    for &(prompt, completion) in lengths {
        let start = ids.len();
        ids.extend((0..prompt).map(|_| rng.range(0, descriptor.vocab() as i32 - 1) as u32));
        let completions = sample_batch(
            descriptor,
            &model.weights,
            &[&ids[start..]],
            sampling,
            completion as usize,
            &[],
        )
        .unwrap();
        ids.extend(&completions[0]);
    }
    let sequences = lengths
        .iter()
        .map(|&(prompt, completion)| Sequence {
            prompt,
            completion,
            sampling,
        })
        .collect();
    PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    }
}

/// Returns the circuits of all segments of a toy encoder and of the toy int16 decoders.
pub fn circuits() -> Vec<Circuit> {
    let encoder = toy::model(3);
    let ids = vec![1, 2, 3];
    let output = infer::run(&encoder, &ids).unwrap().pooled;
    let mut models = vec![(
        PublicInput {
            ids,
            sequences: Vec::new(),
            output,
        },
        encoder,
    )];
    let decoders = int16_decoders().map(|shape| toy::int16(&shape));
    models.extend(decoders.map(|m| (default_input(&m), m)));
    let exp = exp_tables();
    let segment_circuits = |(input, m): &(PublicInput, IntegerModel)| -> Vec<Circuit> {
        (0..segment_count(&m.descriptor))
            .map(|s| circuit::build(&m.descriptor, &exp, input, s).unwrap())
            .collect()
    };
    models.iter().flat_map(segment_circuits).collect()
}

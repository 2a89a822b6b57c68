//! Provides the toy int8 decoders and the inputs for these tests.

use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::generate;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_test_models::toy::{self, DecoderToy, Prng};

/// Returns toy models that together cover every option, both on and off. Each dimension that
/// determines the order of attention channels in a proof has an odd factor in some model and an
/// even factor in some model.
pub fn toys() -> Vec<DecoderToy> {
    let base = DecoderToy {
        layers: 1,
        ..DecoderToy::default()
    };
    vec![
        base,
        DecoderToy {
            seed: 1,
            accumulators: 2,
            group: 1,
            kv_heads: 2,
            head_dim: 12,
            head_norm: true,
            limbs: 2,
            ..base
        },
        DecoderToy {
            seed: 2,
            group: 3,
            head_dim: 24,
            cap: true,
            window: 3,
            layers: 2,
            branch_norm: true,
            ..base
        },
        DecoderToy {
            seed: 3,
            group: 5,
            kv_heads: 6,
            head_norm: true,
            cap: true,
            window: 1,
            layers: 2,
            limbs: 2,
            ..base
        },
        DecoderToy {
            seed: 4,
            accumulators: 2,
            group: 7,
            kv_heads: 3,
            head_dim: 10,
            branch_norm: true,
            width: 20,
            ffn: 36,
            ..base
        },
        DecoderToy {
            seed: 5,
            head_dim: 6,
            window: 2,
            head_norm: true,
            branch_norm: true,
            limbs: 2,
            layers: 2,
            ..base
        },
        DecoderToy {
            seed: 6,
            accumulators: 2,
            kv_heads: 4,
            cap: true,
            vocab: 300,
            ..base
        },
    ]
}

/// Returns decoders so wide that one position of a norm's carry chain could reach p, so the sums of
/// products are split. All other dimensions are tiny.
pub fn wide_decoders() -> [IntegerModel; 2] {
    let narrow = DecoderToy {
        seed: 9,
        group: 1,
        layers: 1,
        ffn: 16,
        vocab: 16,
        limbs: 2,
        ..DecoderToy::default()
    };
    let toys = [
        DecoderToy {
            width: 6144,
            ..narrow
        },
        DecoderToy {
            width: 8192,
            branch_norm: true,
            head_norm: true,
            ..narrow
        },
    ];
    toys.map(|toy| {
        let mut model = toy::decoder(&toy);
        // The committed rows must be long enough for columns of this width.
        toy::decoder_mut(&mut model).row_log = 12;
        model
    })
}

/// Batches of (prompt length, completion length) pairs that give 1, 2, 3, 5 and 8 rows. Every token
/// of a sequence except the last is a row.
pub const SEQUENCE_LENGTHS: [&[(u32, u32)]; 6] = [
    &[(1, 1)],
    &[(1, 2)],
    &[(2, 2)],
    &[(2, 1), (2, 2)],
    &[(3, 2), (1, 1), (2, 2)],
    &[(1, 8)],
];

/// Generates random prompts, each followed by the model's own completion.
pub fn input(model: &IntegerModel, lengths: &[(u32, u32)], seed: u64) -> PublicInput {
    let descriptor = toy::decoder_of(model);
    let mut rng = Prng::new(seed ^ 0x5eed);
    let mut ids = Vec::new();
    for &(prompt, completion) in lengths {
        let start = ids.len();
        ids.extend((0..prompt).map(|_| rng.range(0, descriptor.vocab as i32 - 1) as u32));
        let generated = generate(
            descriptor,
            &model.weights,
            &ids[start..],
            completion as usize,
            &[],
        )
        .unwrap();
        assert_eq!(generated.len(), completion as usize);
        ids.extend(generated);
    }
    let sequences = lengths
        .iter()
        .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
        .collect();
    PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    }
}

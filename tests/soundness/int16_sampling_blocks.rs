//! Tests sampled completions that span several blocks of rows and of logits: the sampling noise
//! matches its definition, the verifier's multilinear extension matches the noise, and false tokens
//! are rejected in batches that also have greedy rows.

use crate::harness::{Honest, Toy};
use crate::int16_forger::{Case, forger, forger_claiming, verdict};
use obelysk_model::infer::sample_batch;
use obelysk_model::toy::{self, Int16Toy, Prng};
use obelysk_protocol::circuit::segment::{Circuit, PublicColumn};
use obelysk_protocol::circuit::{self, PublicInput, Sampling, Sequence, exp_tables, segment_count};
use obelysk_protocol::field::{QM31, mle_eval_base, signed};
use obelysk_protocol::verifier::points::public_eval;
use obelysk_shard::kernels::rows::public_column;
use obelysk_test_models::reference::int16::run_reference;
use std::sync::OnceLock;

/// Number of fractional bits in the toy model's logits.
const LOGIT_FRACTION_BITS: u8 = 24;
const SAMPLINGS: [Sampling; 2] = [
    Sampling {
        temperature: 900,
        seed: 11,
    },
    Sampling {
        temperature: 300,
        seed: (1 << 53) - 4,
    },
];
/// The sequences, as (prompt length, completion length, sampling). They give 103 checked rows (rows
/// that predict a completion token) in blocks of 64 and 39. The greedy rows are between sampled
/// rows, which occur on both sides of the block boundary.
const SEQUENCES: [(u32, u32, Option<Sampling>); 4] = [
    (1, 60, Some(SAMPLINGS[0])),
    (2, 3, None),
    (1, 3, Some(SAMPLINGS[1])),
    (3, 37, Some(SAMPLINGS[0])),
];

fn case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    CASE.get_or_init(|| {
        let small = Int16Toy {
            seed: 7,
            layers: 1,
            head_dim: 4,
            width: 8,
            ffn: 8,
            vocab: 300,
            ..Int16Toy::default()
        };
        let model = toy::int16(&Int16Toy {
            fraction: Some(LOGIT_FRACTION_BITS),
            ..small
        });
        let mut rng = Prng::new(5);
        let mut ids = Vec::new();
        let mut sequences = Vec::new();
        for (prompt, completion, sampling) in SEQUENCES {
            let start = ids.len();
            ids.extend((0..prompt).map(|_| rng.range(0, 299) as u32));
            let generated = sample_batch(
                &model.descriptor,
                &model.weights,
                &[&ids[start..]],
                sampling,
                completion as usize,
                &[],
            );
            ids.extend(&generated.unwrap()[0]);
            sequences.push(Sequence {
                sampling,
                ..Sequence::greedy(prompt, completion)
            });
        }
        let input = PublicInput {
            ids,
            sequences,
            output: Vec::new(),
        };
        let honest = run_reference(&model, &input).unwrap();
        Case {
            toy: Toy::new(model),
            input,
            honest_trace: honest,
        }
    })
}

fn head_circuit(input: &PublicInput) -> Circuit {
    let descriptor = &case().toy.model.descriptor;
    circuit::build(
        descriptor,
        &exp_tables(),
        input,
        segment_count(descriptor) - 1,
    )
    .unwrap()
}

/// The counter-based random number generator Philox4x32-10.
fn philox(mut counter: [u64; 4], mut key: [u64; 2]) -> [u64; 4] {
    for _ in 0..10 {
        let a = counter[0] * 0xd251_1f53;
        let b = counter[2] * 0xcd9e_8d57;
        counter = [
            (b >> 32) ^ counter[1] ^ key[0],
            b & 0xffff_ffff,
            (a >> 32) ^ counter[3] ^ key[1],
            a & 0xffff_ffff,
        ];
        key = [
            (key[0] + 0x9e37_79b9) & 0xffff_ffff,
            (key[1] + 0xbb67_ae85) & 0xffff_ffff,
        ];
    }
    counter
}

/// Computes the Gumbel noise on a logit in floating point, as defined in
/// `docs/specification/quantisation.md`.
fn reference_noise(sampling: Sampling, prompt: &[u32], position: u32, id: u32) -> f64 {
    let prompt_hash = prompt.iter().fold([0, 0], |prompt_hash, &id| {
        let [a, b, ..] = philox([id.into(), 0, 0, 0], prompt_hash);
        [a, b]
    });
    let random_words = philox(
        [
            u64::from(id / 4),
            position.into(),
            prompt_hash[0],
            prompt_hash[1],
        ],
        [sampling.seed & 0xffff_ffff, sampling.seed >> 32],
    );
    let uniform = (random_words[id as usize % 4] as f64 + 0.5) / 2f64.powi(32);
    f64::from(sampling.temperature) / 1000.0
        * 2f64.powi(LOGIT_FRACTION_BITS.into())
        * -(-uniform.ln()).ln()
}

#[test]
fn noise_matches_its_definition_and_the_verifier_extension_in_every_block() {
    let input = &case().input;
    let head = head_circuit(&case().input);
    let checked = input.checked();
    assert_eq!((checked.len(), head.token_log), (103, 6));
    // The sampling parameters and prompt of each checked row, taken directly from the statement.
    let mut row_samplings = Vec::new();
    let mut offset = 0;
    for sequence in &input.sequences {
        let prompt = &input.ids[offset..offset + sequence.prompt as usize];
        row_samplings.extend(vec![
            sequence.sampling.map(|sampling| (sampling, prompt));
            sequence.completion as usize
        ]);
        offset += (sequence.prompt + sequence.completion) as usize;
    }
    let columns: Vec<(u32, &PublicColumn)> = (0..)
        .zip(&head.public)
        .filter(|(_, p)| matches!(p, PublicColumn::Noise(_)))
        .collect();
    // Each of the two blocks of 64 rows has `blocks` noise columns, and each column covers `2^log`
    // tokens of the vocabulary.
    let blocks = columns.len() / 2;
    let log = columns[0].1.upper_log();
    assert!(
        blocks > 1 && blocks << log >= 300 && !300usize.is_multiple_of(1 << log),
        "{blocks} blocks of 2^{log}"
    );
    for (i, &(id, column)) in columns.iter().enumerate() {
        let first_row = i / blocks * 64;
        let first_id = (i % blocks) << log;
        let n = head.token_log + log;
        let rows = public_column(&head, id, n);
        for (cell, &found) in rows.iter().enumerate() {
            let row = first_row + cell % 64;
            let token = first_id + cell / 64;
            let sampling = row_samplings
                .get(row)
                .copied()
                .flatten()
                .filter(|_| token < 300);
            let expected = sampling.map_or(0.0, |(sampling, prompt)| {
                reference_noise(sampling, prompt, checked[row].position, token as u32)
            });
            assert_eq!(found, signed(column.value(cell, head.token_log)));
            assert!(
                (column.value(cell, head.token_log) as f64 - expected).abs()
                    < 2f64.powi(i32::from(LOGIT_FRACTION_BITS) - 15),
                "{row} {token}"
            );
        }
        let point: Vec<QM31> = (0..n as u32 + 2)
            .map(|k| QM31::from_u32_unchecked(7 * k + 3, k * k + i as u32, 11, 5 + k))
            .collect();
        assert_eq!(
            public_eval(&head, column, &point).unwrap(),
            mle_eval_base(&rows, &point[..n])
        );
    }
}

#[test]
fn false_tokens_in_any_block_are_rejected() {
    let honest = forger(case(), &case().honest_trace).prove();
    assert_eq!(
        (honest.violations, verdict(case(), &honest.proof)),
        (Vec::new(), Ok(()))
    );
    let mut offset = 0;
    for (prompt, completion, _) in SEQUENCES {
        offset += (prompt + completion) as usize;
        let mut claimed = case().input.clone();
        claimed.ids[offset - 1] = (claimed.ids[offset - 1] + 1) % 300;
        let forged = forger_claiming(case(), &case().honest_trace, &claimed)
            .prove_with(case().head_segment(), &|_| &Honest);
        assert!(
            !forged.violations.is_empty() && verdict(case(), &forged.proof).is_err(),
            "{offset}"
        );
    }
}

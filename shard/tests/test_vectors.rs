//! Proves the specification's test vectors with token lists, masks and experts.

mod hybrid;

use crate::groups::grouped;
use crate::int16::toys::{input, toys};
use crate::joint::JointModel;
use obelysk_model::IntegerModel;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::toy::{
    Int16Toy, dense_block_features, int16_with_features, latent_features, slices,
};
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::descriptor::{Descriptor, Experts, LayerFeatures, SigmoidRouting};
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask, Truncation};
use obelysk_protocol::circuit::{LayerForm, PublicInput, Sampling};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::{VerifyOptions, verify};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use std::fs;
use std::path::Path;

const GOLDEN: &str = "../../tests/golden";
/// A mask has three words, and the last block of logits has padding.
const VOCABULARY: u32 = 70;
const PROMPT: [u32; 2] = [4, 9];
const SAMPLING: Sampling = Sampling {
    temperature: 1000,
    seed: 5_000_000_000,
};

/// Registers a toy whose last layer is in a group with the head.
fn register(toy: Int16Toy, features: &[LayerFeatures]) -> JointModel {
    let toy = Int16Toy {
        layers: features.len(),
        ..toy
    };
    let mut model = int16_with_features(&toy, features);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    // The lowest rate needs the fewest queries, so the files stay small.
    descriptor.blowup_log = 4;
    descriptor.row_log = 14;
    grouped::<Blake2s>(model, &[toy.layers, 2], SecurityParams::standard(4))
}

fn proof(model: &JointModel, input: &PublicInput) -> Vec<u8> {
    let devices = [ProverDevice {
        backend: &Simd::default(),
        model: &model.load::<Blake2s, _>(),
    }];
    let (proof, _) =
        prove_across_devices(&devices, input, Mode::Aggregated, &|_, _, _| ()).unwrap();
    let options = VerifyOptions::any_statement()
        .any_masks(true)
        .any_decoding(true);
    verify(&model.registered, &proof.write(), &options).unwrap();
    proof.write()
}

/// One sequence of a statement.
struct Answer {
    given: GivenCompletion,
    lists: SequenceLists,
}

impl Answer {
    fn measured(model: &IntegerModel, given: GivenCompletion) -> Self {
        let measured = measure(&model.descriptor, &model.weights, &given).unwrap();
        Self {
            given,
            lists: measured.lists,
        }
    }

    /// Returns the model's answer, with one token for each mask.
    fn decoded(model: &IntegerModel, decoding: Decoding, masks: Vec<TokenMask>) -> Self {
        let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
        let sequence = generator.join_with(&PROMPT, &decoding).unwrap();
        let next = |mask: &TokenMask| {
            generator.set_mask(sequence, mask.clone()).unwrap();
            generator.step(&model.weights).unwrap()[0].id
        };
        let given = after_prompt(masks.iter().map(next));
        Self::measured(model, given.decoded(decoding).masked(masks))
    }

    fn masked(model: &IntegerModel, sampling: Option<Sampling>, masks: Vec<TokenMask>) -> Self {
        Self::decoded(model, sampling.into(), masks)
    }

    fn truncated(model: &IntegerModel, top_logprobs: Option<u32>) -> Self {
        Self::decoded(model, top_5().with_top_logprobs(top_logprobs), free(4))
    }
}

fn top_5() -> Decoding {
    let truncation = Truncation::new(Some(5), Some(0.9)).unwrap();
    Decoding::new(Some(SAMPLING)).with_truncation(truncation)
}

fn free(count: usize) -> Vec<TokenMask> {
    vec![TokenMask::free(); count]
}

fn after_prompt(completion: impl IntoIterator<Item = u32>) -> GivenCompletion {
    GivenCompletion::new(PROMPT.to_vec(), completion.into_iter().collect())
}

fn statement(answers: &[Answer]) -> PublicInput {
    let all_lists: Vec<_> = answers.iter().map(|answer| answer.lists.clone()).collect();
    let given = || answers.iter().map(|answer| &answer.given);
    PublicInput {
        ids: given().flat_map(GivenCompletion::ids).collect(),
        sequences: given().map(GivenCompletion::sequence).collect(),
        output: lists::encode(&all_lists),
    }
}

/// Returns a statement in each of the formats 1 to 3 of token lists.
fn listed_statements(model: &IntegerModel) -> [PublicInput; 3] {
    let with_gaps = || Answer::measured(model, after_prompt([8, 2, 69]));
    // The second block of the head has the last rows with noise, and then scored rows whose sources
    // lie in an earlier token block. The third block has no list.
    let long = after_prompt((0..59).map(|index| index * 11 % VOCABULARY));
    let scored = [
        with_gaps(),
        Answer::truncated(model, Some(2)),
        Answer::measured(model, long.sampled(Some(SAMPLING)).logprobs(Some(1))),
        Answer::masked(model, None, free(5)),
    ];

    // Their bases are the empty set, the largest mask and an equal mask.
    let large = |absent| {
        (0..VOCABULARY)
            .filter(|id| id % 3 != 0 && *id != absent)
            .collect()
    };
    let small = TokenMask::from_iter([3, 33, 69]);
    let masks = vec![small.clone(), large(0), large(40), small];
    let always_masked = || Answer::masked(model, None, masks.clone());
    // The second of the head's three blocks has no mask.
    let runs = [&free(2)[..], &masks, &free(116), &masks[2..], &free(1)].concat();
    let partly_masked = [
        with_gaps(),
        Answer::truncated(model, None),
        Answer::masked(model, Some(SAMPLING), runs),
        always_masked(),
    ];
    [&scored[..], &[always_masked()], &partly_masked].map(statement)
}

/// Returns a statement with token lists of format 4. The first block of its head has bounded rows beside
/// masked, noisy and scored ones, the second has only bounded rows, and the third has none.
fn decoding_statement(model: &IntegerModel) -> PublicInput {
    let with = |decoding: Decoding, option, value| decoding.with_option(option, value).unwrap();
    let biases = [(3, -100.0), (33, 2.5), (69, -0.125)];
    let biased = with(top_5(), DecodingOption::MinP, 0.05).with_logit_bias(biases);
    let penalties = [
        (DecodingOption::RepetitionPenalty, 1.3),
        (DecodingOption::PresencePenalty, -0.5),
        (DecodingOption::FrequencyPenalty, 2.0),
    ];
    let penalised = |decoding| {
        let add = |decoding, (option, value)| with(decoding, option, value);
        penalties.into_iter().fold(decoding, add)
    };
    let odd = (1..VOCABULARY).step_by(2).collect();
    let masks = vec![TokenMask::from_iter([3, 69]), TokenMask::free(), odd];
    let scored = Decoding::new(Some(SAMPLING)).with_top_logprobs(Some(2));
    // The penalty of a token that is forced so often exceeds the range of logits.
    let forced = vec![TokenMask::from_iter([7]); 40];
    statement(&[
        Answer::decoded(model, penalised(biased.unwrap()), masks.clone()),
        Answer::decoded(model, top_5().with_top_logprobs(Some(0)), masks.clone()),
        Answer::decoded(model, scored.clone(), masks.clone()),
        Answer::decoded(model, penalised(scored), free(3)),
        Answer::decoded(
            model,
            penalised(Decoding::default()),
            [forced, free(67)].concat(),
        ),
        Answer::masked(model, None, masks),
    ])
}

/// Returns a statement with token lists of format 7, whose lists grow.
fn growing_statement(model: &IntegerModel) -> PublicInput {
    let with = |options: &[(DecodingOption, f64)]| {
        let add = |all: Decoding, &(option, value)| all.with_option(option, value).unwrap();
        options.iter().fold(Decoding::new(Some(SAMPLING)), add)
    };
    let top_p = with(&[(DecodingOption::TopP, 0.7)]);
    let penalised = with(&[
        (DecodingOption::TopK, 101.0),
        (DecodingOption::TopP, 0.9),
        (DecodingOption::MinP, 0.05),
        (DecodingOption::RepetitionPenalty, 1.3),
    ]);
    let odd = (1..VOCABULARY).step_by(2).collect();
    let masks = vec![TokenMask::from_iter([3, 69]), TokenMask::free(), odd];
    statement(&[
        Answer::decoded(model, top_p.clone(), free(12)),
        Answer::decoded(model, top_p.with_top_logprobs(Some(1)), masks),
        Answer::decoded(model, with(&[(DecodingOption::MinP, 0.3)]), free(8)),
        Answer::decoded(model, penalised, free(8)),
        Answer::truncated(model, None),
    ])
}

/// Returns a lean model with latents, a value norm and every kind of router and expert.
fn model_with_experts() -> JointModel {
    let toy = Int16Toy {
        kv_heads: 32,
        group: 1,
        head_dim: 4,
        ..toys()[0]
    };
    let [_, with_offsets, scaled, mut over_all_experts] = slices(&toy);
    let mut one_group = over_all_experts.clone();
    over_all_experts.experts = Some(Experts::new(2, 1, false, 10));
    // This slice is not merged, so its tables have their own tags.
    let experts = one_group.experts.insert(Experts::new(3, 2, true, 7));
    experts.up_clamp = Some([-2000, 1000]);
    one_group.sigmoid_routing = Some(SigmoidRouting::new(1, 1, vec![0, 70_000, 9]));
    let latents = latent_features(&toy);
    register(
        toy,
        &[latents, with_offsets, scaled, over_all_experts, one_group],
    )
}

/// Returns the path below `tests/golden` and the bytes of each file.
fn files() -> Vec<(String, Vec<u8>)> {
    let toy = Int16Toy {
        vocab: VOCABULARY,
        biases: true,
        fraction: Some(24),
        ..toys()[0]
    };
    let model = register(toy, &[LayerFeatures::default()]);
    let adjusted = decoding_statement(&model.model);
    assert_eq!(lists::format(&adjusted), Some(4));
    let mut files = vec![
        (
            "reference-2/lists/registered.obr".to_owned(),
            model.registered.write(),
        ),
        (
            "reference-3/decoding/registered.obr".to_owned(),
            model.registered.write(),
        ),
        (
            "reference-3/decoding/format-4.obk".to_owned(),
            proof(&model, &adjusted),
        ),
        (
            "reference-3/decoding/format-7.obk".to_owned(),
            proof(&model, &growing_statement(&model.model)),
        ),
    ];
    for (input, format) in listed_statements(&model.model).iter().zip(1u32..) {
        assert_eq!(input.output[0] as u32, format);
        files.push((
            format!("reference-2/lists/format-{format}.obk"),
            proof(&model, input),
        ));
    }

    let model = model_with_experts();
    let input = input(&model.model, &[(66, 2)], 0);
    assert!(model.registered.short_block(input.tokens()).is_some());
    assert_eq!(model.registered.layer_form(input.tokens()), LayerForm::Lean);
    files.push((
        "reference-2/experts/registered.obr".to_owned(),
        model.registered.write(),
    ));
    files.push((
        "reference-2/experts/greedy.obk".to_owned(),
        proof(&model, &input),
    ));
    files
}

/// Returns a proof of lean layers with a dense block beside their experts, two of them merged.
fn dense_block_files() -> Vec<(String, Vec<u8>)> {
    let toy = Int16Toy {
        kv_heads: 32,
        group: 1,
        head_dim: 4,
        width: 24,
        ..toys()[0]
    };
    let mut shifted = dense_block_features();
    shifted.stream_shift = 1;
    let model = register(
        toy,
        &[dense_block_features(), shifted, dense_block_features()],
    );
    let input = input(&model.model, &[(66, 2)], 0);
    assert!(model.registered.short_block(input.tokens()).is_some());
    assert_eq!(model.registered.layer_form(input.tokens()), LayerForm::Lean);
    let path = |name| format!("reference-5/dense-block/{name}");
    vec![
        (path("registered.obr"), model.registered.write()),
        (path("greedy.obk"), proof(&model, &input)),
    ]
}

fn assert_golden(files: Vec<(String, Vec<u8>)>) {
    for (path, bytes) in files {
        let golden = fs::read(format!("{GOLDEN}/{path}")).unwrap();
        assert!(bytes == golden, "{path}");
    }
}

fn write_golden(files: Vec<(String, Vec<u8>)>) {
    for (path, bytes) in files {
        let path = Path::new(GOLDEN).join("new").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

#[test]
fn the_prover_gives_the_golden_proofs_with_lists_and_experts() {
    assert_golden(files());
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proofs_with_lists_and_experts() {
    write_golden(files());
}

#[test]
#[ignore = "slow"]
fn the_prover_gives_the_golden_proof_with_a_dense_block() {
    assert_golden(dense_block_files());
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proof_with_a_dense_block() {
    write_golden(dense_block_files());
}

//! Proves toy models in continued proofs, and verifies their chains.

use crate::common::at_half_rate;
use crate::groups::grouped;
use crate::int16::toys::toys;
use crate::joint::JointModel;
use obelysk_model::IntegerModel;
use obelysk_model::cuts::{LinkLimits, LinkModel, LinkSize, plan_links};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::toy::{
    Int16Toy, Prng, all_features, dense_block_features, int16_with_features, latent_features,
    slices,
};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures};
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask, Truncation};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::{
    Checkpoint, CompletionScore, Rejection, Verdict, VerifyOptions, needed_checkpoint, verify,
};
use obelysk_shard::continued::{ProvedChain, TextState, prove_chain};
use obelysk_shard::job::{Backend, JobError};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::ProverDevice;
use obelysk_test_support::sample;
use std::fs;
use std::ops::Range;
use std::path::Path;

pub const GOLDEN: &str = "../../tests/golden";
const SAMPLING: Sampling = Sampling {
    temperature: 1000,
    seed: 5_000_000_000,
};

/// Returns a toy that can sample, and whose context has room for several pages.
pub fn toy(index: usize) -> Int16Toy {
    Int16Toy {
        vocab: 70,
        positions: 4400,
        fraction: Some(24),
        ..toys()[index]
    }
}

/// Registers a model whose groups have these sizes, with short rows at the rate `2^-blowup_log`.
pub fn register(model: IntegerModel, sizes: &[usize], blowup_log: u8) -> JointModel {
    let mut model = at_half_rate(model, 13);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    descriptor.blowup_log = blowup_log;
    grouped::<Blake2s>(model, sizes, SecurityParams::standard(blowup_log))
}

/// Returns a dense model of one layer. Its second group has only the head, and so no state.
pub fn smallest_model(blowup_log: u8) -> JointModel {
    let model = int16_with_features(&toy(0), &[LayerFeatures::default()]);
    register(model, &[2, 1], blowup_log)
}

pub fn random_ids(count: usize, seed: u64) -> Vec<u32> {
    let mut random = Prng::new(seed);
    (0..count).map(|_| random.range(0, 69) as u32).collect()
}

/// Returns the model's answer, with one token for each mask.
pub fn generate(
    model: &JointModel,
    prompt: &[u32],
    decoding: Decoding,
    masks: &[TokenMask],
) -> Answer {
    let model = &model.model;
    let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
    let sequence = generator.join_with(prompt, &decoding).unwrap();
    let next = |mask: &TokenMask| {
        generator.set_mask(sequence, mask.clone()).unwrap();
        // A long prompt takes several steps.
        let mut steps = std::iter::repeat_with(|| generator.step(&model.weights).unwrap());
        steps.find_map(|tokens| Some(tokens.first()?.id)).unwrap()
    };
    let completion: Vec<u32> = masks.iter().map(next).collect();
    let sampling = decoding.sampling();
    let given = GivenCompletion::new(prompt.to_vec(), completion.clone());
    let given = given.decoded(decoding).masked(masks.to_vec());
    let measured = measure(&model.descriptor, &model.weights, &given).unwrap();
    Answer::new(prompt, &completion, sampling, measured.lists).unwrap()
}

pub fn sampled(model: &JointModel, prompt: &[u32], tokens: usize) -> Answer {
    let masks = vec![TokenMask::free(); tokens];
    generate(model, prompt, Some(SAMPLING).into(), &masks)
}

/// Returns the links that start at these rows.
pub fn links(answer: &Answer, starts: &[usize]) -> Vec<Range<usize>> {
    let ends = starts[1..].iter().copied().chain([answer.rows()]);
    let pairs = starts.iter().zip(ends);
    pairs.map(|(&start, end)| start..end).collect()
}

pub fn prove_on<B: Backend>(
    backends: &[B],
    model: &JointModel,
    answer: &Answer,
    parent: Option<&TextState>,
    starts: &[usize],
) -> Result<ProvedChain, JobError> {
    let loaded: Vec<_> = backends
        .iter()
        .map(|_| model.load::<Blake2s, B>())
        .collect();
    let pairs = backends.iter().zip(&loaded);
    let devices: Vec<_> = pairs
        .map(|(backend, model)| ProverDevice { backend, model })
        .collect();
    let links = links(answer, starts);
    prove_chain(&devices, answer, parent, &links, &|_, _, _| ())
}

pub fn verdict(
    model: &JointModel,
    proof: &[u8],
    parent: Option<&Checkpoint>,
) -> Result<Verdict, Rejection> {
    let options = VerifyOptions::any_statement()
        .any_masks(true)
        .any_decoding(true);
    let options = parent.into_iter().fold(options, VerifyOptions::checkpoint);
    verify(&model.registered, proof, &options)
}

/// Proves an answer, and requires that the verdict states exactly it.
pub fn prove(
    model: &JointModel,
    answer: &Answer,
    parent: Option<&TextState>,
    starts: &[usize],
) -> ProvedChain {
    let proved = prove_on(&[Simd::default()], model, answer, parent, starts).unwrap();
    let verdict = verdict(model, &proved.proof, parent.map(TextState::checkpoint)).unwrap();
    assert_eq!(verdict.accepted().ids, answer.ids());
    assert_eq!(verdict.accepted().sequences, [answer.sequence()]);
    let scores = CompletionScore::of_answer(&model.registered.descriptor, answer).unwrap();
    assert_eq!(verdict.scores(), scores);
    assert_eq!(verdict.inherited_tokens(), starts[0]);
    let checkpoint = verdict.checkpoint().unwrap();
    assert_eq!(checkpoint.id(), proved.state.checkpoint().id());
    assert_eq!(checkpoint.ids(), &answer.ids()[..answer.rows()]);
    proved
}

pub fn state_of(model: &JointModel, ids: &[u32]) -> TextState {
    TextState::compute(&Simd::default(), &model.load::<Blake2s, _>(), ids).unwrap()
}

/// Returns a model with each kind of layer, and the sizes of its groups.
fn families() -> Vec<(IntegerModel, Vec<usize>)> {
    let with = |toy: Int16Toy, features: &[LayerFeatures]| {
        let layers = features.len();
        int16_with_features(&Int16Toy { layers, ..toy }, features)
    };
    let plain = [LayerFeatures::default(), LayerFeatures::default()];
    // This window ends within the second inherited page, and the next one hides all pages.
    let windowed = Int16Toy {
        window: 530,
        ..toy(2)
    };
    let own_key_only = Int16Toy {
        window: 1,
        ..toy(3)
    };
    let sinks_and_experts = slices(&toy(0));
    vec![
        (with(windowed, &plain), vec![3, 1]),
        (with(own_key_only, &plain), vec![2, 2]),
        (with(toy(0), &[all_features(&toy(0))]), vec![1, 2]),
        (with(toy(0), &[latent_features(&toy(0))]), vec![2, 1]),
        (with(toy(0), &sinks_and_experts), vec![3, 3]),
        (with(toy(0), &[dense_block_features()]), vec![2, 1]),
    ]
}

#[test]
#[ignore = "slow"]
fn every_family_continues_any_prefix_of_a_state_that_a_forward_pass_restored() {
    for (model, sizes) in families() {
        let model = register(model, &sizes, 1);
        let history = random_ids(1600, 1);
        let parent = state_of(&model, &history);
        // The branch starts within the third of four pages, or at the end of the second.
        for (inherited, new) in sample(1, [(1100, 9), (1024, 70), (1020, 6)]) {
            let prompt = [&history[..inherited], &random_ids(new, 2)].concat();
            let answer = sampled(&model, &prompt, 3);
            let proved = prove(&model, &answer, Some(&parent), &[inherited]);
            let restored = state_of(&model, &answer.ids()[..answer.rows()]);
            assert_eq!(restored.checkpoint(), proved.state.checkpoint());
        }
    }
}

#[test]
#[ignore = "slow"]
fn layers_stay_provable_on_both_sides_of_the_limit_of_lean_ones() {
    let model = smallest_model(1);
    let history = random_ids(4200, 1);
    let parent = state_of(&model, &history);
    for inherited in [4096 - 64, 4096 - 63] {
        let prompt = [&history[..inherited], &random_ids(63, 2)].concat();
        prove(
            &model,
            &sampled(&model, &prompt, 2),
            Some(&parent),
            &[inherited],
        );
    }
}

/// Returns an answer for every form of token lists. Only the middle tokens have masks.
fn decodings(model: &JointModel, prompt: &[u32]) -> Vec<Answer> {
    let free = vec![TokenMask::free(); 6];
    let mut masks = free.clone();
    masks[2] = TokenMask::from_iter([3, 69]);
    masks[3] = (1..70).step_by(2).collect();
    let plain = || Decoding::new(Some(SAMPLING));
    let top_5 = plain().with_truncation(Truncation::new(Some(5), Some(0.9)).unwrap());
    let penalties = [
        (DecodingOption::RepetitionPenalty, 1.3),
        (DecodingOption::PresencePenalty, -1.5),
        (DecodingOption::FrequencyPenalty, -0.5),
    ];
    let add = |decoding: Decoding, (option, value)| decoding.with_option(option, value).unwrap();
    let penalised = penalties.into_iter().fold(top_5.clone(), add);
    let scored = |decoding: Decoding| decoding.with_top_logprobs(Some(2));
    let cases = [
        (scored(penalised), &masks),
        (top_5.clone(), &masks),
        (scored(Decoding::default()), &masks),
        (scored(plain()), &masks),
        (top_5, &free),
        (Decoding::default(), &free),
    ];
    let answers = cases.map(|(decoding, masks)| generate(model, prompt, decoding, masks));
    answers.to_vec()
}

#[test]
#[ignore = "slow"]
fn cutting_an_answer_changes_neither_its_verdict_nor_its_checkpoint() {
    let model = smallest_model(1);
    for answer in sample(3, decodings(&model, &random_ids(5, 3))) {
        // The first link ends within the prompt, and only the third has masks.
        let proved = prove(&model, &answer, None, &[0, 2, 6, 8]);
        let whole = state_of(&model, &answer.ids()[..answer.rows()]);
        assert_eq!(proved.state.checkpoint(), whole.checkpoint());
    }
}

#[test]
fn a_step_needs_the_callers_checkpoint_and_a_repeated_one_has_the_same_state() {
    let model = smallest_model(1);
    let answer = sampled(&model, &random_ids(9, 4), 2);
    let first = prove(&model, &answer, None, &[0]);
    assert_eq!(needed_checkpoint(&first.proof), None);
    let again = prove(&model, &answer, Some(&first.state), &[8]);
    let checkpoint = first.state.checkpoint();
    assert_eq!(again.state.checkpoint(), checkpoint);

    assert_eq!(needed_checkpoint(&again.proof), Some(*checkpoint.id()));
    let other = state_of(&model, &answer.ids()[..9]);
    for offered in [None, Some(other.checkpoint())] {
        let rejection = verdict(&model, &again.proof, offered).unwrap_err();
        assert_eq!(rejection, Rejection::NeedsCheckpoint(*checkpoint.id()));
    }
    // This link is its own parent, but no chain can repeat it.
    let endless = again.proof.repeat(2);
    assert!(verdict(&model, &endless, Some(checkpoint)).is_err());
}

#[test]
#[ignore = "slow"]
fn bytes_depend_on_neither_the_devices_nor_the_kernels() {
    let (model, sizes) = families().remove(0);
    let model = register(model, &sizes, 1);
    let history = random_ids(40, 5);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[&history[..30], &[1, 2]].concat(), 2);
    let alone = prove(&model, &answer, Some(&parent), &[30]);
    let devices = [(); 5].map(|()| Simd::default());
    let shared = prove_on(&devices, &model, &answer, Some(&parent), &[30]).unwrap();
    assert!(shared.proof == alone.proof);
    let reference = prove_on(&[Reference], &model, &answer, Some(&parent), &[30]).unwrap();
    assert!(reference.proof == alone.proof);
}

#[test]
fn a_prover_refuses_links_and_parents_that_do_not_fit() {
    let model = smallest_model(1);
    let answer = sampled(&model, &random_ids(6, 6), 3);
    let parent = state_of(&model, answer.ids());
    let backend = [Simd::default()];
    // A missing parent, a parent that reaches into the answer, and an empty link.
    let cases = [(None, &[3][..]), (Some(&parent), &[6]), (None, &[0, 4, 4])];
    for (parent, starts) in cases {
        let error = prove_on(&backend, &model, &answer, parent, starts).err();
        assert!(error.unwrap().to_string().contains("do not cover"));
    }
    let claimed = Checkpoint::claimed(
        *parent.checkpoint().model_id(),
        &[1, 2],
        &[[9; 32], [0; 32]],
        None,
    );
    let error = TextState::restore(&backend[0], &model.load::<Blake2s, _>(), &claimed).err();
    assert!(error.unwrap().to_string().contains("does not commit"));
}

#[test]
fn planned_links_cover_the_new_rows_within_the_memory() {
    let model = smallest_model(1);
    let model = LinkModel::new(&model.registered).unwrap();
    let answer = Answer::new(&[1; 9000], &[2; 5000], None, SequenceLists::default()).unwrap();
    for (inherited, memory_bytes) in [(0, u64::MAX), (0, 1 << 28), (8999, 1 << 28), (77, 0)] {
        let limits = LinkLimits {
            memory_bytes,
            max_rows: usize::MAX,
        };
        let planned = plan_links(model, &answer, inherited, limits);
        let starts: Vec<_> = planned.iter().map(|rows| rows.start).collect();
        assert_eq!((starts[0], &planned), (inherited, &links(&answer, &starts)));
        for rows in planned {
            assert!((1..=4096).contains(&rows.len()));
            let size = LinkSize::new(model, &rows, 0);
            assert!(size.memory_bytes <= memory_bytes || rows.len() <= 64);
        }
    }
}

/// Returns the path below `tests/golden` and the bytes of each test vector.
fn files() -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut add = |name: &str, bytes| files.push((format!("continued-1/{name}"), bytes));
    // The lowest rate needs the fewest queries, so the files stay small.
    let model = smallest_model(4);
    add("dense/registered.obr", model.registered.write());
    let answer = decodings(&model, &random_ids(5, 3)).remove(0);
    add(
        "dense/cut-answer.obk",
        prove(&model, &answer, None, &[0, 2, 7]).proof,
    );

    // One span merges a layer with sinks, a slice without a state, and a layer with a window.
    let [sinks, experts, ..] = slices(&toy(0));
    let windowed = Int16Toy {
        layers: 4,
        window: 40,
        ..toy(0)
    };
    let features = [
        sinks,
        experts,
        latent_features(&toy(0)),
        all_features(&toy(0)),
    ];
    let model = register(int16_with_features(&windowed, &features), &[5, 1], 4);
    add("features/registered.obr", model.registered.write());
    let history = random_ids(1600, 1);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[&history[..1000], &random_ids(70, 2)].concat(), 2);
    let step = prove(&model, &answer, Some(&parent), &[1000]);
    let verdict = verdict(&model, &step.proof, Some(parent.checkpoint())).unwrap();
    add("features/parent.obc", parent.checkpoint().write());
    add("features/step.obk", step.proof);
    add("features/step.obc", verdict.checkpoint().unwrap().write());
    files
}

#[test]
fn the_prover_gives_the_golden_continued_proofs() {
    for (path, bytes) in files() {
        let golden = fs::read(format!("{GOLDEN}/{path}")).unwrap();
        assert!(bytes == golden, "{path}");
    }
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_continued_proofs() {
    for (path, bytes) in files() {
        let path = Path::new(GOLDEN).join("new").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

//! Proves links of toy models whose layers have enough scores to be indexed.

use crate::common::at_half_rate;
use crate::continued::{prove, prove_on, random_ids, register, sampled, state_of, toy, verdict};
use crate::fine_attention::with_fine_attention;
use crate::groups::grouped;
use crate::joint::JointModel;
use obelysk_model::IntegerModel;
use obelysk_model::toy::{Int16Toy, all_features, int16_with_features, latent_features, slices};
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::continued::Link;
use obelysk_protocol::verifier::continued::histogram::indexed_scores;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::size::{expected_bytes, largest_group_bytes};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use std::fs;
use std::ops::Range;
use std::path::Path;

const GOLDEN: &str = "../../tests/golden";

fn shape() -> Int16Toy {
    Int16Toy {
        positions: 1 << 16,
        ..toy(0)
    }
}

fn dense(shape: &Int16Toy) -> IntegerModel {
    int16_with_features(shape, &[LayerFeatures::default()])
}

/// Returns the statement of the link that proves these rows of a blank text.
fn statement(model: &JointModel, rows: Range<usize>) -> LazyStatement {
    let answer = Answer::new(&vec![1; rows.end], &[1], None, SequenceLists::default()).unwrap();
    let (input, prefix) = answer.link(rows.clone());
    let roots = [[1; 32], [0; 32]];
    let parent = Checkpoint::claimed(model.registered.id(), prefix.ids(), &roots, None);
    let link = Link::new(prefix, (rows.start > 0).then_some(parent), roots.to_vec());
    LazyStatement::for_link(&model.registered, input, link).unwrap()
}

/// Returns the variables and the number of the blocks in each tree of a layer.
fn trees(model: &JointModel, layer: usize, rows: Range<usize>) -> Vec<(usize, usize)> {
    let statement = statement(model, rows);
    let model = &model.registered;
    let span = layer + 1..layer + 2;
    let circuit = statement.span_circuit(model, span.clone()).unwrap();
    let scores = indexed_scores(model, &statement, &span, &circuit).unwrap();
    let trees = scores.into_iter().flat_map(|scores| scores.trees);
    trees.map(|it| (it.point.len(), it.blocks.len())).collect()
}

#[test]
fn counting_alone_decides_which_scores_are_indexed() {
    let model = register(dense(&shape()), &[2, 1], 1);
    // Two heads and 256 rows have 2^21 scores from the eighth page on.
    assert_eq!(trees(&model, 0, 3584..3840), []);
    assert_eq!(trees(&model, 0, 3585..3841), [(15, 64), (12, 20)]);
    // Own blocks of 512 rows are as large as pages, and 2^24 scores fill a tree.
    assert_eq!(trees(&model, 0, 0..4096), [(18, 64), (18, 8)]);

    let with = |change: fn(&mut Descriptor)| {
        let mut model = at_half_rate(dense(&shape()), 13);
        change(&mut model.descriptor);
        grouped::<Blake2s>(model, &[2, 1], SecurityParams::standard(1))
    };
    let long_rows = with(|descriptor| match descriptor {
        Descriptor::Int16(model) => model.row_log = 19,
        _ => unreachable!(),
    });
    assert_eq!(trees(&long_rows, 0, 3585..3841), []);
    assert_eq!(trees(&long_rows, 0, 7681..7937).len(), 2);
}

#[test]
fn a_stretched_registration_has_no_indexed_scores() {
    let params = SecurityParams::standard(1).stretched();
    let model = grouped::<Blake2s>(at_half_rate(dense(&shape()), 13), &[2, 1], params);
    assert_eq!(trees(&model, 0, 0..4096), []);
    assert_eq!(model.registered.min_indexed_scores(), None);
}

#[test]
#[ignore = "slow"]
fn indexed_links_give_the_checkpoint_of_any_other_cuts() {
    let model = register(with_fine_attention(dense(&shape())), &[2, 1], 1);
    let answer = sampled(&model, &random_ids(1600, 1), 2);
    let checkpoint = |starts: &[usize]| {
        let proved = prove(&model, &answer, None, starts);
        let verdict = verdict(&model, &proved.proof, None).unwrap();
        (*verdict.checkpoint().unwrap().id(), proved.proof.len())
    };
    assert_eq!(trees(&model, 0, 0..1601).len(), 1);
    let cuts = [0..768, 768..1280, 1280..1601];
    assert_eq!(cuts.map(|rows| trees(&model, 0, rows).len()), [0; 3]);
    let (indexed, bytes) = checkpoint(&[0]);
    assert_eq!(indexed, checkpoint(&[0, 768, 1280]).0);
    // A coordinator refuses a piece that is far larger than this estimate.
    let expected = expected_bytes(&model.registered, &statement(&model, 0..1601)).unwrap();
    assert!(
        (0.7..1.4).contains(&(bytes as f64 / expected as f64)),
        "{bytes} {expected}"
    );
    let largest = largest_group_bytes(&model.registered, &statement(&model, 0..1601)).unwrap();
    assert!(largest.iter().sum::<u64>() > expected);
}

#[test]
#[ignore = "slow"]
fn a_few_rows_of_many_heads_keep_the_cells_of_their_own_block() {
    let many_heads = Int16Toy {
        group: 16,
        kv_heads: 2,
        ..shape()
    };
    let model = register(dense(&many_heads), &[2, 1], 1);
    let history = random_ids(7700, 1);
    assert_eq!(trees(&model, 0, 7700..7708), [(13, 256)]);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[history, random_ids(6, 2)].concat(), 3);
    let proved = prove(&model, &answer, Some(&parent), &[7700]);
    verdict(&model, &proved.proof, Some(parent.checkpoint())).unwrap();
}

/// Returns a model with a layer that has sinks, a slice without attention, a layer with latents, and
/// a layer with a soft cap, norms and a window.
fn model_with_features(window: u32, blowup_log: u8) -> JointModel {
    let [sinks, experts, ..] = slices(&toy(0));
    let shape = Int16Toy {
        layers: 4,
        window,
        ..shape()
    };
    let features = [
        sinks,
        experts,
        latent_features(&toy(0)),
        all_features(&toy(0)),
    ];
    let model = with_fine_attention(int16_with_features(&shape, &features));
    register(model, &[5, 1], blowup_log)
}

#[test]
#[ignore = "slow"]
fn layer_features_work_with_indexed_scores_on_any_number_of_devices() {
    let model = model_with_features(3500, 1);
    let rows = 4000..4301;
    let indexed = [0, 1, 2, 3].map(|layer| !trees(&model, layer, rows.clone()).is_empty());
    assert_eq!(indexed, [true, false, true, true]);
    // A narrow window leaves a layer too few scores.
    assert_eq!(trees(&model_with_features(40, 1), 3, rows), []);
    let history = random_ids(4000, 1);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[history, random_ids(300, 2)].concat(), 2);
    let proved = prove(&model, &answer, Some(&parent), &[4000]);
    verdict(&model, &proved.proof, Some(parent.checkpoint())).unwrap();
    let backends = [Simd::default(), Simd::default(), Simd::default()];
    let on_several = prove_on(&backends, &model, &answer, Some(&parent), &[4000]);
    assert!(on_several.unwrap().proof == proved.proof);
}

#[test]
#[ignore = "long: the reference kernels are slow"]
fn the_reference_kernels_give_the_same_link() {
    let model = register(dense(&shape()), &[2, 1], 1);
    let answer = sampled(&model, &random_ids(1500, 1), 2);
    let on_reference = prove_on(&[Reference], &model, &answer, None, &[0]);
    assert!(on_reference.unwrap().proof == prove(&model, &answer, None, &[0]).proof);
}

/// Returns the path below `tests/golden` and the bytes of each test vector.
fn files() -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut add = |name: &str, bytes| files.push((format!("indexed-1/{name}"), bytes));
    // A text from nothing has only own blocks.
    let model = register(dense(&shape()), &[2, 1], 3);
    add("dense/registered.obr", model.registered.write());
    let answer = sampled(&model, &random_ids(1500, 1), 2);
    add("dense/prompt.obk", prove(&model, &answer, None, &[0]).proof);

    // Two layers in one group have sets of heads. The second has a window and a soft cap.
    let grouped_heads = Int16Toy {
        layers: 2,
        group: 2,
        kv_heads: 1,
        window: 1000,
        ..shape()
    };
    let mut features = [LayerFeatures::default(), LayerFeatures::default()];
    features[1].score_cap = all_features(&toy(0)).score_cap;
    let model = register(int16_with_features(&grouped_heads, &features), &[3, 1], 3);
    let blocks = [0, 1].map(|layer| trees(&model, layer, 0..1501)[0].1);
    assert!(
        blocks[1] < blocks[0],
        "the window hides no block: {blocks:?}"
    );
    add("window/registered.obr", model.registered.write());
    let answer = sampled(&model, &random_ids(1500, 1), 2);
    add(
        "window/prompt.obk",
        prove(&model, &answer, None, &[0]).proof,
    );

    // A step has two sizes of blocks, a masked page, fine attention and sinks.
    let [mut sinks, ..] = slices(&toy(0));
    sinks.slice = None;
    let model = int16_with_features(&shape(), &[sinks]);
    let model = register(with_fine_attention(model), &[2, 1], 3);
    add("sinks/registered.obr", model.registered.write());
    let history = random_ids(3900, 1);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[history, random_ids(250, 2)].concat(), 2);
    let step = prove(&model, &answer, Some(&parent), &[3900]);
    let verdict = verdict(&model, &step.proof, Some(parent.checkpoint())).unwrap();
    add("sinks/parent.obc", parent.checkpoint().write());
    add("sinks/step.obk", step.proof);
    add("sinks/step.obc", verdict.checkpoint().unwrap().write());
    files
}

#[test]
#[ignore = "slow"]
fn the_prover_gives_the_golden_indexed_proofs() {
    for (path, bytes) in files() {
        let golden = fs::read(format!("{GOLDEN}/{path}")).unwrap();
        assert!(bytes == golden, "{path}");
    }
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_indexed_proofs() {
    for (path, bytes) in files() {
        let path = Path::new(GOLDEN).join("new").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

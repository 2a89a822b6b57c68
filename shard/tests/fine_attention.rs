//! Proves toy models with fine attention, as whole texts and in links of the longest texts.

use crate::continued::{prove, random_ids, register, sampled, state_of, toy, verdict};
use crate::groups::proof;
use crate::int16::toys::input;
use crate::joint::JointModel;
use obelysk_model::IntegerModel;
use obelysk_model::toy::{Int16Toy, all_features, int16_with_features, latent_features, slices};
use obelysk_protocol::circuit::continued::{Answer, MAX_CONTINUED_TOKENS, Text};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::circuit::{LayerForm, build_for_text, exp_tables};
use obelysk_protocol::field::P;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::continued::Link;
use obelysk_protocol::verifier::plan::item_count;
use std::fs;
use std::path::Path;

const GOLDEN: &str = "../../tests/golden";

pub fn with_fine_attention(mut model: IntegerModel) -> IntegerModel {
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    descriptor.set_fine_attention(true);
    model
}

/// Returns a model of one layer that has room for any text.
fn long_model() -> IntegerModel {
    let shape = Int16Toy {
        positions: 2 * MAX_CONTINUED_TOKENS as u32,
        ..toy(0)
    };
    int16_with_features(&shape, &[LayerFeatures::default()])
}

/// Returns whether a link of one row may end a text of this many.
fn admits(model: &JointModel, rows: usize) -> bool {
    let answer = Answer::new(&vec![1; rows], &[1], None, SequenceLists::default()).unwrap();
    let (input, prefix) = answer.link(rows - 1..rows);
    let roots = [[1; 32], [0; 32]];
    let parent = Checkpoint::claimed(model.registered.id(), prefix.ids(), &roots, None);
    let link = Link::new(prefix, Some(parent), roots.to_vec());
    LazyStatement::for_link(&model.registered, input, link).is_ok()
}

#[test]
fn only_fine_attention_continues_beyond_16384_rows() {
    let standard = register(long_model(), &[2, 1], 1);
    let fine = register(with_fine_attention(long_model()), &[2, 1], 1);
    for (model, limit) in [(standard, MAX_LONG_TOKENS), (fine, MAX_CONTINUED_TOKENS)] {
        assert!(admits(&model, limit) && !admits(&model, limit + 1));
    }
}

/// A link has a product for each block and page, and no grinding protects the challenge that batches
/// them. The guide on security levels states these figures.
#[test]
fn a_late_link_has_more_than_108_bits_but_not_110() {
    let inherited = MAX_CONTINUED_TOKENS - 512;
    let prompt = vec![1; MAX_CONTINUED_TOKENS];
    let answer = Answer::new(&prompt, &[1], None, SequenceLists::default()).unwrap();
    let (input, prefix) = answer.link(inherited..prompt.len());
    let text = Text {
        input: &input,
        prefix: Some(&prefix),
    };
    let small = register(with_fine_attention(long_model()), &[2, 1], 1);
    let form = small.registered.layer_form_of(text);
    // The first are SmolLM2's heads.
    for (kv_heads, group, expected_bits) in [(3, 3, 109.0), (10, 4, 108.0)] {
        let shape = Int16Toy {
            kv_heads,
            group,
            head_dim: 64,
            positions: 2 * MAX_CONTINUED_TOKENS as u32,
            ..toy(0)
        };
        let model = with_fine_attention(int16_with_features(&shape, &[LayerFeatures::default()]));
        let layer = build_for_text(&model.descriptor, &exp_tables(), text, 1, form).unwrap();
        let degree = item_count(&layer).max(layer.products.len());
        let bits = 4.0 * f64::from(P).log2() - (degree as f64).log2();
        assert_eq!(bits.floor(), expected_bits, "degree {degree}");
    }
}

#[test]
#[ignore = "slow"]
fn the_longest_text_is_proved_even_if_all_its_keys_are_equal() {
    // Equal keys all step at once, which gives the largest slacks.
    let mut flat = with_fine_attention(long_model());
    let matrices = &mut flat.weights.segments[1].matrices;
    let keys = matrices.iter_mut().find(|it| it.name == "k").unwrap();
    keys.data.fill(0);
    keys.high.fill(0);
    let model = register(flat, &[2, 1], 1);
    let ids = random_ids(MAX_CONTINUED_TOKENS - 1, 1);
    let inherited = ids.len() - 3;
    let parent = state_of(&model, &ids[..inherited]);
    let proved = prove(
        &model,
        &sampled(&model, &ids, 2),
        Some(&parent),
        &[inherited],
    );
    let stored = proved.state.checkpoint().write();
    assert_eq!(
        Checkpoint::read(&stored).unwrap().ids().len(),
        MAX_CONTINUED_TOKENS
    );
}

/// Returns the name and the bytes of each test vector.
fn files() -> [(&'static str, Vec<u8>); 5] {
    let [sinks, experts, ..] = slices(&toy(0));
    let shape = Int16Toy {
        layers: 4,
        window: 600,
        ..toy(0)
    };
    let features = [
        sinks,
        experts,
        latent_features(&shape),
        all_features(&shape),
    ];
    let model = with_fine_attention(int16_with_features(&shape, &features));
    // The lowest rate needs the fewest queries, so the files stay small.
    let model = register(model, &[5, 1], 4);

    let whole = input(&model.model, &[(515, 2)], 0);
    let descriptor = model.registered.descriptor.int16().unwrap();
    assert_eq!(
        LayerForm::for_tokens(descriptor, whole.tokens()),
        LayerForm::Lean
    );
    assert!(model.registered.short_block(whole.tokens()).is_some());

    let history = random_ids(1600, 1);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[&history[..1000], &random_ids(70, 2)].concat(), 2);
    let step = prove(&model, &answer, Some(&parent), &[1000]);
    let verdict = verdict(&model, &step.proof, Some(parent.checkpoint())).unwrap();
    [
        ("registered.obr", model.registered.write()),
        ("whole.obk", proof::<Blake2s>(&model, &whole)),
        ("parent.obc", parent.checkpoint().write()),
        ("step.obk", step.proof),
        ("step.obc", verdict.checkpoint().unwrap().write()),
    ]
}

#[test]
#[ignore = "slow"]
fn the_prover_gives_the_golden_proofs_with_fine_attention() {
    for (name, bytes) in files() {
        let golden = fs::read(format!("{GOLDEN}/fine-1/{name}")).unwrap();
        assert!(bytes == golden, "{name}");
    }
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proofs_with_fine_attention() {
    let folder = Path::new(GOLDEN).join("new/fine-1");
    fs::create_dir_all(&folder).unwrap();
    for (name, bytes) in files() {
        fs::write(folder.join(name), bytes).unwrap();
    }
}

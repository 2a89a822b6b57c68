//! Proves the test vectors with delta slices and an output gate.

use super::{GOLDEN, proof};
use crate::continued::{register, toy};
use crate::int16::toys::input;
use crate::joint::JointModel;
use obelysk_model::toy::{Int16Toy, delta_rule, hybrid, hybrid_features, int16_with_features};
use obelysk_protocol::circuit::descriptor::HeadOrder;
use std::fs;
use std::path::Path;

/// Returns a hybrid whose first delta slice is a span of its own, so that its tables have their tags.
/// The second has three sets of key heads, and is merged with gated attention.
fn model() -> JointModel {
    let shape = Int16Toy {
        layers: 3,
        biases: true,
        ..toy(0)
    };
    let slices = |heads, kv_heads, head_dim| {
        let order = HeadOrder {
            heads,
            kv_heads,
            head_dim,
        };
        hybrid_features(&shape, delta_rule(order))
    };
    let [first, _, attention, _] = slices(4, 2, 16);
    let [mut second, ..] = slices(6, 3, 8);
    second.stream_shift = 1;
    let model = int16_with_features(&shape, &[first, attention, second]);
    // The lowest rate needs the fewest queries, so the files stay small.
    register(model, &[2, 3], 4)
}

/// Returns the name and the bytes of each test vector.
fn files() -> [(&'static str, Vec<u8>); 3] {
    let model = model();
    let proved = |lengths| proof(&model, &input(&model.model, lengths, 0));
    [
        ("registered.obr", model.registered.write()),
        ("text.obk", proved(&[(66, 2)])),
        // The second sequence starts within a chunk, and has a second one only with its padding.
        ("batch.obk", proved(&[(5, 1), (59, 3)])),
    ]
}

#[test]
#[ignore = "slow"]
fn the_prover_gives_the_golden_proofs_of_a_hybrid() {
    for (name, bytes) in files() {
        let golden = fs::read(format!("{GOLDEN}/delta-1/{name}")).unwrap();
        assert!(bytes == golden, "{name}");
    }
}

#[test]
fn the_spans_of_a_hybrid_count_the_padding_of_its_last_block() {
    let shape = Int16Toy {
        layers: 4,
        ..toy(0)
    };
    let model = register(hybrid(&shape), &[2, 4], 1).registered;
    // With a short block, 513 tokens would have 516 rows in place of 640, and longer spans.
    let spans = |tokens| model.layout(tokens).spans().count();
    assert_eq!(spans(513), spans(640));
    assert!(spans(513) > spans(512));
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proofs_of_a_hybrid() {
    let folder = Path::new(GOLDEN).join("new/delta-1");
    fs::create_dir_all(&folder).unwrap();
    for (name, bytes) in files() {
        fs::write(folder.join(name), bytes).unwrap();
    }
}

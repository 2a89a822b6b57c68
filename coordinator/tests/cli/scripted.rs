//! Writes a checkpoint whose greedy answers a test can predict: each token determines the next.

use crate::toy::TestHome;
use obelysk_test_models::tiny::{self, Family, MIN_VOCAB, Options, WeightFormat};
use serde_json::{Value, json};
use std::path::Path;

const WIDTH: usize = 64;
const END: &str = "<|end|>";
/// The prompt ends with the last message, so that its last letter chooses the answer.
const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}\
    {% for message in messages %}{{ message.content }}{% for call in message.tool_calls %}\
    <tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}{% endfor %}";

/// Each piece is one token, after which the model writes the next piece. Any other token is
/// followed by the end token.
const SCRIPTS: &[&[&str]] = &[
    &[
        "T",
        "<think>",
        "Hm.",
        "</think>",
        "<tool_call>",
        "\n{\"name\": \"pay\"",
        ",",
        " \"arguments\": {\"euros\": ",
        "5",
        "}}",
        "\n</tool_call>",
    ],
    &["3", "}}"],
    &["E", "{\"rate\": 3", "e-4", "}"],
    &["S", "{\"rate\": 7", "}"],
    &["G", "Hello"],
    &["L", "\"", "x", "x"],
];
/// The tokens that the model prefers, in this order, where its script is forbidden.
const FALLBACKS: [&str; 4] = [END, "{\"rate\": 7", "3", "}"];

/// Writes the checkpoint into `folder` of a home.
pub fn write_checkpoint(home: &TestHome, folder: &str) {
    write_scripted(home, folder, |path, options| {
        tiny::write(Family::Mistral, path, 7, options).unwrap();
    });
}

/// Like [`write_checkpoint`], for a hybrid with one layer of each kind.
pub fn write_hybrid_checkpoint(home: &TestHome, folder: &str) {
    write_scripted(home, folder, |path, &options| {
        tiny::write_hybrid(
            path,
            7,
            &Options {
                layers: 2,
                ..options
            },
        )
        .unwrap();
    });
}

/// Gives the scripts to the random model that `write_random` writes.
fn write_scripted(home: &TestHome, folder: &str, write_random: fn(&Path, &Options)) {
    let file = |name: &str| format!("{folder}/{name}");
    let mut pieces: Vec<&str> = SCRIPTS.concat();
    pieces.retain(|piece| piece.len() > 1);
    pieces.sort_unstable();
    pieces.dedup();
    let options = Options {
        vocab: MIN_VOCAB,
        width: WIDTH,
        layers: 1,
        positions: 2048,
        stored: WeightFormat::F32,
        ..Options::for_family(Family::Mistral)
    };
    std::fs::create_dir_all(home.path(folder)).unwrap();
    write_random(&home.path(folder), &options);
    let mut tokenizer: Value = serde_json::from_slice(&home.read(&file("tokenizer.json"))).unwrap();
    let vocab = MIN_VOCAB + pieces.len();
    let options = Options { vocab, ..options };
    write_random(&home.path(folder), &options);
    for (piece, id) in pieces.iter().zip(MIN_VOCAB..) {
        let mut token = tokenizer["added_tokens"][0].clone();
        token["id"] = json!(id);
        token["content"] = json!(piece);
        token["special"] = json!(false);
        tokenizer["added_tokens"]
            .as_array_mut()
            .unwrap()
            .push(token);
    }
    home.write(&file("tokenizer.json"), tokenizer.to_string().as_bytes());
    home.write(&file("chat_template.jinja"), TEMPLATE.as_bytes());
    home.write_short_texts(folder);

    let id = |text: &str| match pieces.binary_search(&text) {
        Ok(index) => MIN_VOCAB + index,
        Err(_) => tokenizer["model"]["vocab"][text].as_u64().unwrap() as usize,
    };
    // Each step of a script has a channel, which its token's embedding sets and the head reads.
    let mut channels = vec![0; vocab];
    let mut head = vec![[0.0; WIDTH]; vocab];
    for (text, rank) in FALLBACKS.into_iter().zip(0u8..) {
        head[id(text)] = [1.0 - f32::from(rank) / 8.0; WIDTH];
    }
    for (step, channel) in SCRIPTS.iter().flat_map(|script| script.windows(2)).zip(1..) {
        channels[id(step[0])] = channel;
        head[id(step[1])][channel] = 2.0;
    }
    let mut weights = home.read(&file("model.safetensors"));
    change_weights(&mut weights, |name, index, random| {
        let (row, column) = (index / WIDTH, index % WIDTH);
        match name {
            "model.embed_tokens.weight" => random / 100.0 + f32::from(channels[row] == column),
            "lm_head.weight" => random / 100.0 + head[row][column],
            _ if name.contains("norm") => 1.0,
            _ => random / 10.0,
        }
    });
    home.write(&file("model.safetensors"), &weights);
}

/// Maps each weight of a safetensors file, given with its tensor's name and its index.
fn change_weights(file: &mut [u8], change: impl Fn(&str, usize, f32) -> f32) {
    let (length, rest) = file.split_first_chunk_mut::<8>().unwrap();
    let (header, data) = rest.split_at_mut(u64::from_le_bytes(*length) as usize);
    let header: Value = serde_json::from_slice(header).unwrap();
    for (name, tensor) in header.as_object().unwrap() {
        let [start, end] = [0, 1].map(|side| tensor["data_offsets"][side].as_u64().unwrap_or(0));
        let (weights, _) = data[start as usize..end as usize].as_chunks_mut();
        for (index, bytes) in weights.iter_mut().enumerate() {
            *bytes = change(name, index, f32::from_le_bytes(*bytes)).to_le_bytes();
        }
    }
}

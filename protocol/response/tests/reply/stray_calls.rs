//! Lets a model without any discipline write replies under their masks, from tokens that split
//! markers and run past them, and checks that nothing invalid is read as a call or as content.

use crate::constraints::{END, NOTATIONS, Notation, Prepared, output, tools};
use obelysk_response::reply::Completion;
use obelysk_response::schema::Matcher;
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};
use tokenizers::AddedToken;

const ANSWERS: usize = 60;
const MAX_TOKENS: usize = 300;

/// Texts that a model may want to write besides calls in its own notation.
const DISTRACTIONS: [&str; 14] = [
    "<think>",
    "</think>",
    "[THINK]",
    "[/THINK]",
    "<|channel|>analysis<|message|>",
    "<|end|><|start|>assistant",
    "<|channel|>final<|message|>",
    "Hello ",
    "\u{a0}",
    "{\"ok\": \"",
    "\"}",
    r#"{"arguments": {"euros": 9}, "name": "pay"}"#,
    r#"[{"n\u0061me": "pay", "arguments": {"euros": 9}}]"#,
    r#"<tool_call>{"name": "pay", "arguments": {"euros": 9}}</tool_call>"#,
];

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = self.0.wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }
}

/// Returns the text that the model would write without masks.
fn intention(notation: &Notation, random: &mut Random) -> String {
    let piece = |_| match random.below(3) {
        0 => notation
            .calls
            .replace('N', ["5", "9", "\"x\""][random.below(3)]),
        _ => DISTRACTIONS[random.below(DISTRACTIONS.len())].to_owned(),
    };
    (0..4).map(piece).collect()
}

/// Writes `wanted` in any allowed tokens. Where none is allowed, it skips a byte, and writes
/// something else.
fn generate(
    prepared: &Prepared<'_>,
    spellings: &[Vec<u8>],
    mut wanted: &[u8],
    random: &mut Random,
) -> Vec<u32> {
    let mut matcher = Matcher::new(prepared.constraint(), prepared.vocabulary.clone()).unwrap();
    let mut ids = Vec::new();
    while ids.len() < MAX_TOKENS && ids.last() != Some(&END) {
        let mask = matcher.mask_after(&ids).unwrap();
        let allowed: Vec<u32> = (0..spellings.len() as u32)
            .filter(|&id| mask.allows(id))
            .collect();
        let spelling = |id: u32| &spellings[id as usize][..];
        let mut fitting = allowed.clone();
        fitting.retain(|&id| wanted.starts_with(spelling(id)));
        if fitting.is_empty() {
            let mut closing = [END, b'}'.into(), b'"'.into()].into_iter();
            fitting = closing
                .find(|&id| mask.allows(id))
                .map_or(allowed, |id| vec![id]);
        }
        let id = fitting[random.below(fitting.len())];
        let skipped = wanted.get(1..).unwrap_or_default();
        wanted = wanted.strip_prefix(spelling(id)).unwrap_or(skipped);
        ids.push(id);
    }
    ids
}

/// Checks a reply against the schemas of `tools` and `output`, without the grammar.
fn assert_is_valid(completion: &Completion, has_schema: bool) {
    let reply = &completion.reply;
    let only_value = |text: &str, key: &str| {
        let object: Value = serde_json::from_str(text).unwrap();
        assert_eq!(object.as_object().unwrap().len(), 1, "{completion:?}");
        object[key].clone()
    };
    for call in reply.calls.iter().filter(|call| call.name != "note") {
        let euros = only_value(&call.arguments, "euros").as_f64().unwrap();
        assert!(euros.fract() == 0.0 && (1.0..=8.0).contains(&euros));
    }
    match completion.finish_reason {
        "stop" if has_schema => assert!(only_value(&reply.content, "ok").is_string()),
        "tool_calls" if has_schema => assert_eq!(reply.content, ""),
        _ => {}
    }
}

#[test]
#[ignore = "slow"]
fn every_call_and_all_finished_content_is_valid() {
    let mut random = Random(76);
    for notation in NOTATIONS {
        let mut model = notation.model();
        let mut pieces = vec![">Hello".to_owned(), ">{".to_owned(), "]pay".to_owned()];
        for _ in 0..40 {
            let text = intention(&notation, &mut random).replace('\u{a0}', "");
            let start = random.below(text.len() - 2);
            pieces.push(text[start..text.len().min(start + 2 + random.below(20))].to_owned());
        }
        // The prompt keeps its plain tokens, because the pieces would split its special ones.
        let plain = notation.model();
        let pieces: Vec<_> = pieces
            .iter()
            .map(|text| AddedToken::from(text, false))
            .collect();
        model.tokenizer.add_tokens(&pieces);
        let size = model.tokenizer.get_vocab_size(true) as u32;
        let spelling = |id: u32| match u8::try_from(id) {
            Ok(byte) => vec![byte],
            Err(_) => model.tokenizer.to_text(&[id], true).unwrap().into_bytes(),
        };
        let spellings: Vec<Vec<u8>> = (0..size).map(spelling).collect();
        for format in [Value::Null, output()] {
            let fields = json!({ "tools": tools(), "response_format": format });
            let prepared = Prepared::with_tokens(&plain, &model, fields).unwrap();
            let (mut calls, mut contents) = (0, 0);
            for _ in 0..ANSWERS {
                let wanted = intention(&notation, &mut random);
                let ids = generate(&prepared, &spellings, wanted.as_bytes(), &mut random);
                let completion = prepared.read(&ids);
                assert_is_valid(&completion, !format.is_null());
                calls += usize::from(completion.finish_reason == "tool_calls");
                contents += usize::from(completion.finish_reason == "stop");
            }
            assert!(
                calls >= 5 && contents >= 2,
                "{calls}, {contents}: {}",
                notation.calls
            );
        }
    }
}

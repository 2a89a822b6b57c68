//! Mutates honest bodies at random. Whenever one is accepted, parsers with other habits must read
//! the verified answer from it.

use crate::golden::{FALSE_TEXT, check_receipt, chunks, signed, stream, verify};
use obelysk_response::verify::VerifiedMessage;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Value, json};

const MUTANTS: usize = 3000;
/// A proof takes longer than a receipt, so only this many accepted mutants get one.
const PROVED_MUTANTS: usize = 12;
const INSERTIONS: [&str; 20] = [
    " ", "\n", "\n\n", "\r", "\r\n", ":", ":\n\n", "\u{2028}", "\u{85}", "\u{feff}", "\0",
    "\\u0000", "data: ", "_", "e0", ".0", "-", "\"", "{", "}",
];

/// A seeded source of choices.
struct Choices(blake3::OutputReader);

impl Choices {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        items[u32::from_le_bytes(bytes) as usize % items.len()].clone()
    }
}

/// The fields of an object, with repetitions.
struct Pairs(Vec<(String, Box<RawValue>)>);

impl<'de> Deserialize<'de> for Pairs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Pairs {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(pair) = map.next_entry()? {
            self.0.push(pair);
        }
        Ok(self)
    }
}

/// Parses JSON without regard to the case of keys or what follows NUL in them.
fn parse_loosely(text: &str, keeps_first: bool) -> Value {
    if let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(text) {
        let parse = |item: &&RawValue| parse_loosely(item.get(), keeps_first);
        return items.iter().map(parse).collect();
    }
    let Ok(Pairs(mut pairs)) = serde_json::from_str(text) else {
        return serde_json::from_str(text).unwrap_or_default();
    };
    if keeps_first {
        pairs.reverse();
    }
    let field = |(key, value): &(String, Box<RawValue>)| {
        let key = key
            .split('\0')
            .next()
            .unwrap()
            .to_uppercase()
            .to_lowercase();
        (key, parse_loosely(value.get(), keeps_first))
    };
    Value::Object(pairs.iter().map(field).collect())
}

/// Reads the content and the calls as a client that splits lines like Python and skips errors.
fn read_loosely(body: &str, keeps_first: bool) -> (String, Vec<Value>) {
    let whole = parse_loosely(body.trim_start_matches('\u{feff}'), keeps_first);
    let lines = body.split(['\n', '\r', '\u{85}', '\u{2028}']);
    let data = lines.filter_map(|line| line.strip_prefix("data:"));
    let deltas = data.map(|data| parse_loosely(data, keeps_first)["choices"][0]["delta"].clone());
    let mut read = (String::new(), Vec::new());
    for piece in deltas.chain([whole["choices"][0]["message"].clone()]) {
        read.0 += piece["content"].as_str().unwrap_or_default();
        let calls = piece["tool_calls"].as_array().into_iter().flatten();
        let functions = calls.map(|call| &call["function"]);
        read.1
            .extend(functions.map(|function| json!([function["name"], function["arguments"]])));
    }
    read
}

fn essence(message: &VerifiedMessage) -> (String, Vec<Value>) {
    let calls = message.tool_calls.iter();
    let calls = calls.map(|call| json!([call.name, call.arguments]));
    (message.content.clone().unwrap(), calls.collect())
}

fn mutate(body: &mut String, choices: &mut Choices) {
    let places = |pattern: &[char]| -> Vec<usize> {
        body.match_indices(pattern)
            .map(|(place, _)| place)
            .collect()
    };
    if choices.pick(&[true, false]) {
        let place = choices.pick(&places(&['\n', '"', ',', ':', '{', '}']));
        body.insert_str(place + choices.pick(&[0, 1]), choices.pick(&INSERTIONS));
        return;
    }
    let key = choices.pick(&[
        "choices",
        "message",
        "delta",
        "content",
        "tool_calls",
        "name",
        "note",
    ]);
    let key = choices.pick(&[
        key.to_owned(),
        key.to_uppercase(),
        key.replace('s', "\u{17f}"),
        key.replace('e', "\\u0065"),
        format!("{key}\\u0000"),
        format!("{key}x"),
    ]);
    let message = json!({ "content": FALSE_TEXT });
    let value = choices.pick(&[
        json!([{ "message": message, "delta": message }]),
        message.clone(),
        json!(FALSE_TEXT),
        json!("\u{2028}"),
        Value::Null,
    ]);
    let place = choices.pick(&places(&['{', '}']));
    if body[place..].starts_with('{') {
        body.insert_str(place + 1, &format!("\"{key}\":{value},"));
    } else {
        body.insert_str(place, &format!(",\"{key}\":{value}"));
    }
}

#[test]
fn every_accepted_mutant_has_one_reading() {
    let response = signed(|_| ());
    let bodies = [response.to_string(), stream(&chunks(&response))];
    let honest = read_loosely(&bodies[0], true);
    let mut choices = Choices(blake3::Hasher::new().update(b"mutants").finalize_xof());
    let mut accepted = 0;
    let mut misread = 0;
    for _ in 0..MUTANTS {
        let mut body = choices.pick(&bodies);
        for _ in 0..choices.pick(&[1, 1, 2]) {
            mutate(&mut body, &mut choices);
        }
        let is_misread = [true, false]
            .iter()
            .any(|&first| read_loosely(&body, first) != honest);
        let signed = check_receipt(&body);
        if is_misread {
            misread += 1;
            assert!(signed.is_err(), "{body}");
            // A body that the parser lets through reaches the proof, so only some are tried.
            assert!(misread % 16 != 0 || verify(&body).is_err(), "{body}");
        } else if let Ok(signed) = signed {
            accepted += 1;
            assert_eq!(essence(&signed.choices[0].message), honest, "{body}");
            if accepted <= PROVED_MUTANTS
                && let Ok(verified) = verify(&body)
            {
                assert_eq!(essence(&verified.choices[0].message), honest, "{body}");
            }
        }
    }
    assert!(
        accepted > MUTANTS / 20 && misread > MUTANTS / 20,
        "{accepted} {misread}"
    );
}

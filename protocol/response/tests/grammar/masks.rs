//! Compares masks with their definition, with those of grammar 1, and with a recorded hash.

use crate::{END, Random, byte_tokens, compile, keywords};
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_response::grammar::{Cursor, TokenTrie};
use obelysk_response::schema::{Constraint, Matcher, Vocabulary};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};

/// Single bytes, and tokens that cross the ends of characters, strings and values.
pub struct Tokens(pub Vec<Vec<u8>>);

impl Tokens {
    pub fn new() -> Self {
        let pieces = r#"a|ab|abc|abcabc|é|éa|😀|{"|":|": "|",|","|"}|"]|a"|b":|\"|\u|\u00|\ud83d|e9|12|007|.5|e-|1}|1,|],|null|true| "|{}|[]"#;
        let mut tokens = byte_tokens();
        tokens.extend(pieces.split('|').map(Vec::from));
        tokens.extend([b"a\xc3".to_vec(), b"\xa9\"".to_vec(), "\u{2028}".into()]);
        Self(tokens)
    }

    /// Picks an allowed token. Those of JSON's structure are preferred, so that answers end.
    fn pick(&self, mask: &TokenMask, random: &mut Random) -> u32 {
        let allowed: Vec<u32> = (0..self.0.len() as u32)
            .filter(|&id| mask.allows(id))
            .collect();
        let mut preferred = allowed.clone();
        preferred.retain(|&id| id >= END || b"\"]},".contains(&(id as u8)));
        let is_free = preferred.is_empty() || random.below(3) == 0;
        random.pick(if is_free { &allowed } else { &preferred })
    }
}

impl Tokenize for Tokens {
    fn to_ids(&self, _: &str, _: bool) -> Option<Vec<u32>> {
        None
    }

    fn to_text(&self, ids: &[u32], _: bool) -> Option<String> {
        let bytes: Vec<u8> = ids
            .iter()
            .flat_map(|&id| self.0[id as usize].clone())
            .collect();
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn spelling(&self, id: u32) -> Option<String> {
        Some(format!("<0x{}>", hex::encode(&self.0[id as usize])))
    }
}

#[test]
fn masks_follow_their_definition_and_never_change() {
    let tokens = Tokens::new();
    let trie = TokenTrie::new(&tokens.0, &[END]);
    let mut random = Random(7);
    let mut hasher = blake3::Hasher::new();
    let formats = "date-time duration email hostname ipvanynetwork iri-reference uri-template uuid regex idn-hostname";
    let formats = formats
        .split(' ')
        .map(|name| json!({ "type": "string", "format": name }));
    for schema in keywords::schemas().chain(formats) {
        let grammar = compile(&schema).unwrap();
        let start = || Cursor::new(grammar.clone(), trie.clone()).unwrap();
        for _ in 0..3 {
            let mut cursor = start();
            let mut text = Vec::new();
            for step in 0..30 {
                // A dead end would have no mask.
                let mask = cursor.mask().unwrap();
                for word in mask.words() {
                    hasher.update(&word.to_le_bytes());
                }
                assert_eq!(mask.allows(END), cursor.is_complete());
                for (bytes, id) in tokens.0.iter().zip(0..).skip(258).filter(|_| step < 8) {
                    let can_read = start().read(&[&text[..], bytes].concat()).is_ok();
                    assert_eq!(mask.allows(id), can_read, "{schema}: {text:?} {bytes:?}");
                }
                let id = tokens.pick(&mask, &mut random);
                cursor.push(id).unwrap();
                text.extend(&tokens.0[id as usize]);
                if id == END {
                    serde_json::from_slice::<Value>(&text).unwrap();
                    break;
                }
            }
        }
    }
    assert_eq!(
        hasher.finalize().to_hex().as_str(),
        "98c13bcaf86bb51f7bc5d28eae2f0c53f62f7dbfa149c99ddc1add80eff369b0"
    );
}

/// Returns a schema of the keywords that grammar 1 has.
fn earlier_schema(random: &mut Random, depth: usize) -> Value {
    let bounds = [-20, -1, 0, 1, 7, 100, 999_999, 1_000_000, 1 << 53, i64::MAX];
    let constants =
        json!(["a", "é\n/", 1, -12, 0.25, 0.00001, null, true, [1, "a"], { "b": 1, "a": {} }]);
    let names = ["a", "ab", "é", "\"", ""];
    let count = |random: &mut Random| json!(random.below(4));
    let mut schema = json!({});
    let (type_name, keywords) = random.pick(
        &[
            (
                "integer",
                "minimum maximum exclusiveMinimum exclusiveMaximum",
            ),
            (
                "number",
                "minimum maximum exclusiveMinimum exclusiveMaximum",
            ),
            ("string", "minLength maxLength"),
            ("", "enum"),
            ("array", "items minItems maxItems"),
            ("object", "properties required additionalProperties"),
            ("", "properties additionalProperties items minimum"),
            ("", "anyOf"),
            ("", "$ref"),
        ][..if depth == 0 { 4 } else { 9 }],
    );
    if !type_name.is_empty() {
        schema["type"] = random.pick(&[json!(type_name), json!([type_name, "null"])]);
    }
    for keyword in keywords.split(' ') {
        schema[keyword] = match keyword {
            _ if random.below(3) == 0 => continue,
            // Grammar 1 accepts these where it does not read them.
            "items" | "additionalProperties" | "minimum" if random.below(3) == 0 => random.pick(&[
                json!({ "uniqueItems": true }),
                json!({ "pattern": "(" }),
                json!({ "$ref": "other" }),
                json!({ "not": 1 }),
            ]),
            "enum" => (0..3)
                .map(|_| constants[random.below(10)].clone())
                .collect(),
            "items" | "additionalProperties" => earlier_schema(random, depth - 1),
            "properties" => (0..random.below(4))
                .map(|_| (random.pick(&names), earlier_schema(random, depth - 1)))
                .collect(),
            "required" => (0..random.below(3)).map(|_| random.pick(&names)).collect(),
            "anyOf" => (0..2).map(|_| earlier_schema(random, depth - 1)).collect(),
            "$ref" => json!("#"),
            _ if keyword.ends_with("mum") => json!(random.pick(&bounds)),
            _ => count(random),
        };
    }
    schema
}

#[test]
#[ignore = "slow"]
fn every_schema_of_grammar_1_is_accepted_and_its_masks_are_subsets() {
    let tokens = Tokens::new();
    let trie = TokenTrie::new(&tokens.0, &[END]);
    let size = tokens.0.len() as u32;
    let vocabulary = Vocabulary::new(&tokens, size, &[END]).unwrap();
    let mut random = Random(8);
    let mut compared = 0;
    for round in 0..3000 {
        let schema = earlier_schema(&mut random, 3);
        let stored = json!({ "grammar": 1, "schema": schema.to_string() });
        let constraint: Constraint = serde_json::from_value(stored).unwrap();
        let Ok(mut earlier) = Matcher::new(&constraint, vocabulary.clone()) else {
            continue;
        };
        let grammar = compile(&schema).unwrap_or_else(|error| panic!("{schema}: {error}"));
        if round >= 600 {
            continue;
        }
        let mut cursor = Cursor::new(grammar, trie.clone()).unwrap();
        let mut ids = Vec::new();
        while ids.len() < 40 && ids.last() != Some(&END) {
            let smaller = earlier.mask_after(&ids).unwrap();
            let mask = cursor.mask().unwrap();
            let lost = (0..size).find(|&id| smaller.allows(id) && !mask.allows(id));
            assert_eq!(lost, None, "{schema}: {:?}", tokens.to_text(&ids, false));
            let id = tokens.pick(&smaller, &mut random);
            cursor.push(id).unwrap();
            ids.push(id);
            compared += 1;
        }
    }
    assert!(compared > 2000, "{compared}");
}

//! Compares the masks of choices with their definition, and those of regular expressions with
//! fancy-regex.

use crate::masks::Tokens;
use crate::{END, Random};
use obelysk_protocol::circuit::lists::{
    self, MAX_LONG_MASK_VALUES, MAX_LONG_MASKED_TOKENS, MAX_MASKED_TOKENS, SequenceLists,
};
use obelysk_response::schema::{Constraint, Matcher, SchemaError, Vocabulary};
use serde_json::json;
use std::sync::{Arc, LazyLock};
use tokenizers::utils::SysRegex;

static TOKENS: LazyLock<Tokens> = LazyLock::new(Tokens::new);
static VOCABULARY: LazyLock<Arc<Vocabulary>> =
    LazyLock::new(|| Vocabulary::new(&*TOKENS, TOKENS.0.len() as u32, &[END]).unwrap());

/// Characters of every length in UTF-8, and those that JSON would escape.
const LETTERS: [&str; 10] = ["a", "b", "1", " ", "\n", "\"", "é", "è", "€", "😀"];

/// Whether the masks allow these bytes, one in each token, and then the tokens `more`.
fn allows(constraint: &Constraint, bytes: &[u8], more: &[u32]) -> bool {
    let mut ids: Vec<u32> = bytes.iter().map(|&byte| byte.into()).collect();
    ids.extend(more);
    match constraint.masks(&VOCABULARY, &ids) {
        Err(SchemaError::Violated) => false,
        result => result.map(|_| true).unwrap(),
    }
}

/// Writes a random answer of up to 12 tokens, and passes each mask's tokens to `check` with the
/// bytes before it. Returns the answer if it has ended.
fn walk(
    constraint: &Constraint,
    random: &mut Random,
    mut check: impl FnMut(&[u8], &[u32]),
) -> Option<String> {
    let mut matcher = Matcher::new(constraint, VOCABULARY.clone()).unwrap();
    let mut ids = Vec::new();
    let mut text = Vec::new();
    while ids.len() < 12 {
        // A dead end would have no mask.
        let mask = matcher.mask_after(&ids).unwrap();
        let all = 0..TOKENS.0.len() as u32;
        let allowed: Vec<u32> = all.filter(|&id| mask.allows(id)).collect();
        check(&text, &allowed);
        let id = random.pick(&allowed);
        if id == END || (mask.allows(END) && random.below(4) == 0) {
            return Some(String::from_utf8(text).unwrap());
        }
        ids.push(id);
        text.extend(&TOKENS.0[id as usize]);
    }
    None
}

#[test]
fn a_token_is_allowed_exactly_if_it_continues_a_choice() {
    let mut random = Random(21);
    let pieces = [&LETTERS[..], &["abc", "\\", "\0", "\u{10ffff}"]].concat();
    let mut ended = 0;
    for _ in 0..300 {
        // Each choice extends an earlier one by up to two pieces, so that there are prefixes,
        // duplicates and empty choices.
        let mut choices = vec![random.text(&pieces, 1)];
        for _ in 0..random.below(6) {
            let start = random.pick(&[&choices[..], &[String::new()]].concat());
            choices.push(start + &random.text(&pieces, 2));
        }
        let constraint = Constraint::choices(&choices).unwrap();
        let answer = walk(&constraint, &mut random, |text, allowed| {
            let is_allowed = |&id: &u32| {
                let bytes = &TOKENS.0[id as usize];
                let longer = [text, bytes].concat();
                choices.iter().map(String::as_bytes).any(|choice| match id {
                    END => choice == text,
                    _ => !bytes.is_empty() && choice.starts_with(&longer),
                })
            };
            let expected: Vec<u32> = (0..TOKENS.0.len() as u32).filter(is_allowed).collect();
            assert_eq!(allowed, expected, "{choices:?} after {text:?}");
        });
        ended += usize::from(answer.is_some());
    }
    assert!(ended > 250, "{ended}");
}

/// Returns a random pattern in the dialect of ECMA-262, and the same one in that of fancy-regex.
fn pattern(random: &mut Random, depth: usize) -> [String; 2] {
    let atoms = [
        ["a", "a"],
        ["b", "b"],
        ["é", "é"],
        [r"\u20ac", "€"],
        [r"\ud83d\ude00", "😀"],
        ["\"", "\""],
        [r"\n", r"\n"],
        [".", r"[^\n\r\x{2028}\x{2029}]"],
        [r"\d", "[0-9]"],
        [r"\W", "[^0-9A-Za-z_]"],
        ["[a-é]", "[a-é]"],
        ["[^aé]", "[^aé]"],
        ["[è-😀]", "[è-😀]"],
    ];
    if depth == 0 {
        return random.pick(&atoms).map(str::to_owned);
    }
    let first = pattern(random, depth - 1);
    let second = pattern(random, depth - 1);
    let count = random.pick(&["*", "+", "?", "{2}", "{0,2}", "{1,}", "+?"]);
    let form = random.below(12);
    [0, 1].map(|dialect| {
        let (a, b) = (&first[dialect], &second[dialect]);
        match form {
            0..3 => format!("(?:{a})(?:{b})"),
            3..6 => format!("{a}|{b}"),
            6..9 => format!("(?:{a}){count}"),
            9 => format!("(?!{a})(?:{b})"),
            10 => format!("^(?:{a})$|(?:{b})?"),
            _ => a.clone(),
        }
    })
}

#[test]
fn regular_expressions_allow_the_texts_that_fancy_regex_matches_whole() {
    let mut random = Random(22);
    let mut matched = 0;
    let mut refused = 0;
    for _ in 0..100 {
        let [ours, theirs] = pattern(&mut random, 3);
        let regex = SysRegex::new(&format!(r"\A(?:{theirs})\z")).unwrap();
        let is_match = |text: &str| regex.find_iter(text).next().is_some();
        let mut texts: Vec<String> = (0..20).map(|_| random.text(&LETTERS, 3)).collect();
        let constraint = match Constraint::regex(&ours) {
            Ok(constraint) => constraint,
            Err(error) => {
                assert!(
                    error.to_string().ends_with("allows no text"),
                    "{ours}: {error}"
                );
                assert!(!texts.iter().any(|text| is_match(text)), "{ours}");
                continue;
            }
        };
        for _ in 0..3 {
            if let Some(answer) = walk(&constraint, &mut random, |_, _| {}) {
                assert!(is_match(&answer), "{ours} on {answer:?}");
                let letter = random.pick(&LETTERS);
                texts.extend([
                    format!("{answer}{letter}"),
                    format!("{letter}{answer}"),
                    answer,
                ]);
            }
        }
        for text in texts {
            let is_allowed = allows(&constraint, text.as_bytes(), &[END]);
            assert_eq!(is_allowed, is_match(&text), "{ours} on {text:?}");
            matched += usize::from(is_allowed);
            refused += usize::from(!is_allowed);
        }
    }
    assert!(matched > 300 && refused > 300, "{matched}, {refused}");
}

/// Stored proofs have these masks. Other ones need a new grammar number.
#[test]
fn masks_do_not_depend_on_how_tokens_split_a_text_and_never_change() {
    let mut random = Random(23);
    let mut hasher = blake3::Hasher::new();
    for source in [
        ".*",
        r"[\s\S]+",
        ".{0,3}",
        r#"[^"]*"\}"#,
        "(é|è|a)*😀",
        r"\w+@\d{2}",
    ] {
        let constraint = Constraint::regex(source).unwrap();
        for _ in 0..2 {
            walk(&constraint, &mut random, |text, allowed| {
                hasher.update(json!(allowed).to_string().as_bytes());
                let longer = TOKENS
                    .0
                    .iter()
                    .zip(0..)
                    .filter(|(bytes, _)| bytes.len() > 1);
                for (bytes, id) in longer.filter(|_| text.len() < 5) {
                    let by_bytes = allows(&constraint, &[text, bytes].concat(), &[]);
                    assert_eq!(
                        allowed.contains(&id),
                        by_bytes,
                        "{source}: {text:?} {bytes:?}"
                    );
                }
            });
        }
    }
    assert_eq!(&hasher.finalize().to_hex()[..16], "6c8b9a43ab962942");
}

#[test]
fn a_refusal_gives_its_reason() {
    for (source, reason) in [
        (r"(a)\1", "backreference"),
        (r"(?<=a)b", "lookbehind"),
        (r"(?i)yes", "flag"),
        (r"\bword", "word boundary"),
        (r"\p{L}+", "Unicode property"),
        (r"\Aa\Z", "the whole answer must match"),
        (r"\q", "unknown escape"),
        ("a{,3}", "write `{0,n}`"),
        ("[[:alpha:]]", "POSIX"),
        ("[^]]+", "dialects read differently"),
        ("a++", "repeats a repetition"),
        ("(a", "is not valid"),
        ("[z-a]", "is not valid"),
        (r"\ud83d", "is not valid"),
        (&"(".repeat(40), "too deeply"),
        ("a$b", "allows no text"),
        ("a{4000000000}", "too large"),
        (&"a".repeat(65_537), "65,536 bytes"),
    ] {
        let message = Constraint::regex(source).unwrap_err().to_string();
        assert!(message.starts_with("the regular expression "), "{message}");
        assert!(message.contains(reason), "{source}: {message}");
    }
    let refusal = |choices: &[String]| Constraint::choices(choices).unwrap_err().to_string();
    assert_eq!(refusal(&[]), "the list of choices allows no text");
    assert!(refusal(&["a".repeat(65_533)]).contains("65,536 bytes"));
}

#[test]
fn the_largest_lists_of_choices_are_followed() {
    let many: Vec<String> = (1000..10_000).map(|number| number.to_string()).collect();
    let many = Constraint::choices(&many).unwrap();
    assert!(allows(&many, b"4711", &[END]) && !allows(&many, b"471", &[END]));
    let long = Constraint::choices(&["a".repeat(65_532)]).unwrap();
    assert!(allows(&long, b"aaa", &[]));
}

#[test]
fn new_kinds_have_keys_of_their_own_in_the_log() {
    let choices = ["no", "yes", "no"].map(str::to_owned);
    let schema = Constraint::new(json!({ "minProperties": 1 }), "").unwrap();
    let constraints = [
        schema.clone(),
        schema.with_long_masks(),
        Constraint::choices(&choices).unwrap(),
        Constraint::regex("").unwrap(),
    ];
    let logged = [
        r#"{"grammar":2,"schema":"{\"minProperties\":1}"}"#,
        r#"{"grammar":2,"schema":"{\"minProperties\":1}","has_long_masks":true}"#,
        r#"{"grammar":2,"text":{"choices":["no","yes"]}}"#,
        r#"{"grammar":2,"text":{"regex":""}}"#,
    ];
    for (index, (constraint, logged)) in constraints.iter().zip(logged).enumerate() {
        assert_eq!(serde_json::to_string(constraint).unwrap(), logged);
        assert_eq!(
            serde_json::from_str::<Constraint>(logged).unwrap(),
            *constraint
        );
        assert_eq!(constraint.is_new(), index > 0);
        assert_eq!(constraint.has_same_content(&constraints[0]), index < 2);
        assert_eq!(constraint.has_same_content(&constraints[2]), index == 2);
    }
    for forged in [
        json!({ "grammar": 2, "text": { "regex": "a" }, "schema": "{}" }),
        json!({ "grammar": 2, "text": { "choices": ["é", "a", "ab"] } }),
        json!({ "grammar": 2, "text": { "grammar": "a" } }),
        json!({ "grammar": 2, "text": { "regex": "a", "choices": ["b"] } }),
        json!({ "grammar": 1, "text": { "regex": "a" }, "schema": "{}" }),
        json!({ "grammar": 1, "schema": "{}", "has_long_masks": true }),
    ] {
        let is_usable = |constraint: Constraint| constraint.masks(&VOCABULARY, &[]).is_ok();
        assert!(
            !serde_json::from_value(forged.clone()).is_ok_and(is_usable),
            "{forged}"
        );
    }
}

#[test]
fn long_masks_lift_the_limit_and_change_no_mask() {
    let short = Constraint::new(json!({ "type": "string" }), "").unwrap();
    let long = short.clone().with_long_masks();
    let mut ids = vec![u32::from(b'a'); MAX_LONG_MASKED_TOKENS];
    ids[0] = b'"'.into();
    let first = &ids[..MAX_MASKED_TOKENS];
    assert!(short.is_exhausted_by(&VOCABULARY, first));
    assert!(!long.is_exhausted_by(&VOCABULARY, first));
    assert!(long.is_exhausted_by(&VOCABULARY, &ids));
    let masks = long.masks(&VOCABULARY, &ids).unwrap();
    assert_eq!(
        masks[..first.len()],
        short.masks(&VOCABULARY, first).unwrap()
    );
    assert!(lists::encode(&[SequenceLists::masked(masks)]).len() <= MAX_LONG_MASK_VALUES);
    assert_eq!(long.released(), short.released());
    assert!(!short.released().unwrap().with_long_masks().is_new());
}

#[test]
fn allowed_ids_mask_their_positions_and_no_others() {
    let constraint = Constraint::tokens(vec![vec![9, 7, 9], vec![], vec![END], vec![]]).unwrap();
    let same = Constraint::tokens(vec![vec![7, 9], vec![], vec![END]]).unwrap();
    assert_eq!(constraint, same);
    let masks = constraint.masks(&VOCABULARY, &[7, 3, END]).unwrap();
    assert_eq!(masks[0], [7, 9].into_iter().collect());
    assert!(masks[1].is_free());
    assert_eq!(masks[2], std::iter::once(END).collect());
    for completion in [&[8][..], &[7, 3, 3], &[7, END, END]] {
        let masks = constraint.masks(&VOCABULARY, completion);
        assert_eq!(masks, Err(SchemaError::Violated));
    }
    let first = Constraint::tokens(vec![vec![7]]).unwrap();
    assert!(first.masks(&VOCABULARY, &[7, 1, 2]).unwrap()[2].is_free());
}

#[test]
fn allowed_ids_are_limited_like_the_choices_of_a_padded_statement() {
    assert!(Constraint::tokens(vec![vec![1, 2]; 64]).is_ok());
    for positions in [vec![vec![]], vec![vec![1]; 65], vec![(0..129).collect()]] {
        let refusal = Constraint::tokens(positions);
        assert!(matches!(refusal, Err(SchemaError::TokenChoices(_))));
    }
    let unknown = Constraint::tokens(vec![vec![1, u32::MAX]]).unwrap();
    let masks = unknown.masks(&VOCABULARY, &[1]);
    assert_eq!(masks, Err(SchemaError::UnknownToken(u32::MAX)));
    let mixed = json!({ "grammar": 2, "tokens": [[1]], "schema": "true" });
    let mixed: Constraint = serde_json::from_value(mixed).unwrap();
    assert_eq!(mixed.masks(&VOCABULARY, &[1]), Err(SchemaError::Malformed));
}

//! Tests the parts of a reply beside JSON, and the tokens that have no bytes.

use crate::{BYTES, END, Random, SPECIAL, accepts, cursor, outcome};
use obelysk_response::grammar::Expression::{
    self, Choice, Json, Repeat, Sequence, Space, TextWithout, Token,
};
use obelysk_response::grammar::{Cursor, Grammar, GrammarError, TokenTrie};
use serde_json::json;

fn text(text: &str) -> Expression {
    Expression::Text(text.to_owned())
}

#[test]
fn parts_combine_and_those_without_replies_are_left_out() {
    let call = Sequence(vec![text("<"), Space, Json(json!({ "type": "integer" }))]);
    let impossible = Sequence(vec![text("!"), Json(json!(false))]);
    let calls = Repeat(Repeat(Choice(vec![call, impossible.clone()]).into()).into());
    let grammar = Grammar::compile(&calls).unwrap();
    for reply in ["", "<1", "<12< \t\r\n    -3"] {
        assert!(accepts(&grammar, reply), "{reply}");
    }
    for reply in ["!", "<1 ", "<         ", "1"] {
        assert_eq!(outcome(&grammar, reply), None, "{reply}");
    }
    let error = Grammar::compile(&impossible).unwrap_err();
    assert_eq!(error, GrammarError::Unsatisfiable);
}

#[test]
fn free_text_ends_at_the_first_delimiter_and_is_utf8() {
    let mut random = Random(1);
    for delimiter in ["a", "aab", "abab", "aéa"] {
        let grammar = Grammar::compile(&TextWithout(delimiter.into())).unwrap();
        for _ in 0..200 {
            let reply = random.text(&["a", "b", "ab", "é", "😀"], 6);
            let expected = match reply.find(delimiter) {
                Some(start) => (start + delimiter.len() == reply.len()).then_some(true),
                None => Some(false),
            };
            assert_eq!(outcome(&grammar, &reply), expected, "{reply}");
        }
    }
    let grammar = Grammar::compile(&TextWithout("!".into())).unwrap();
    let edges = [
        0x41, 0x80, 0x8f, 0x90, 0x9f, 0xa0, 0xbf, 0xc1, 0xc2, 0xe0, 0xed, 0xf0, 0xf4, 0xf5,
    ];
    for _ in 0..2000 {
        let bytes: Vec<u8> = (0..=random.below(4)).map(|_| random.pick(&edges)).collect();
        let is_broken = str::from_utf8(&bytes).is_err_and(|error| error.error_len().is_some());
        assert_eq!(outcome(&grammar, &bytes).is_none(), is_broken, "{bytes:x?}");
    }
}

#[test]
fn named_tokens_and_end_tokens_are_allowed_only_in_their_places() {
    let grammar = Grammar::compile(&Sequence(vec![text("a"), Token(SPECIAL), text("b")])).unwrap();
    let mut cursor = cursor(&grammar);
    let ids = [b'a'.into(), SPECIAL, b'b'.into(), END];
    for id in ids {
        assert_eq!(cursor.mask(), Ok([id].into_iter().collect()));
        assert_eq!(cursor.is_complete(), id == END);
        for other in ids.into_iter().chain([9999]).filter(|&other| other != id) {
            assert_eq!(cursor.push(other), Err(GrammarError::Violated));
        }
        cursor.push(id).unwrap();
    }
    assert!(cursor.is_complete());
    assert_eq!(cursor.mask(), Err(GrammarError::Violated));
    assert_eq!(cursor.push(END), Err(GrammarError::Violated));
    let unknown = Grammar::compile(&Token(9999)).unwrap();
    let error = Cursor::new(unknown, BYTES.clone()).unwrap_err();
    assert_eq!(error, GrammarError::Vocabulary);
}

#[test]
fn a_named_token_with_bytes_is_read_in_both_ways() {
    let tokens = TokenTrie::new(&["a", "b", "c", "a", "b"].map(Vec::from), &[4]);
    let either = Choice(vec![
        Sequence(vec![Token(0), text("b")]),
        text("ac"),
        text("x!"),
    ]);
    let grammar = Grammar::compile(&either).unwrap();
    for (first, next) in [(0, vec![1, 2]), (3, vec![2])] {
        let mut cursor = Cursor::new(grammar.clone(), tokens.clone()).unwrap();
        assert_eq!(cursor.mask(), Ok([0, 3].into_iter().collect()));
        cursor.push(first).unwrap();
        assert_eq!(cursor.mask(), Ok(next.into_iter().collect()));
    }
    let mut cursor = Cursor::new(grammar, tokens).unwrap();
    cursor.read(b"x").unwrap();
    assert_eq!(cursor.mask(), Err(GrammarError::Vocabulary));
}

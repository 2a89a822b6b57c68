//! Compares numbers, patterns and formats with independent implementations.

use crate::{Random, accepts, compile, cursor, outcome};
use obelysk_response::grammar::{Grammar, GrammarError, is_same_schema, parse_exactly};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

fn strings(keyword: &str, value: &str) -> Arc<Grammar> {
    compile(&json!({ "type": "string", keyword: value })).unwrap()
}

fn has(grammar: &Arc<Grammar>, text: &str) -> bool {
    accepts(grammar, Value::from(text).to_string())
}

/// Returns a schema with bounds and a step in hundredths, and those three.
fn number_schema(random: &mut Random, type_name: &str) -> (Value, [i64; 3]) {
    let min = random.below(3000) as i64 - 1500;
    let width = random.pick(&[3, 100, 3000]);
    let max = min + random.below(width) as i64;
    let step = random.pick(&[1, 7, 25, 100, 150]);
    let [low, high, unit] = [min, max, step].map(|hundredths| hundredths as f64 / 100.0);
    let schema =
        json!({ "type": type_name, "minimum": low, "exclusiveMaximum": high, "multipleOf": unit });
    (schema, [min, max, step])
}

#[test]
fn numbers_agree_with_integer_arithmetic() {
    let mut random = Random(2);
    for _ in 0..60 {
        let (schema, [min, max, step]) = number_schema(&mut random, "number");
        let is_valid = |hundredths: i64| (min..max).contains(&hundredths) && hundredths % step == 0;
        let Ok(grammar) = compile(&schema) else {
            assert!(!(min..max).any(is_valid), "{schema}");
            continue;
        };
        for _ in 0..30 {
            let near = random.pick(&[min, max, (min + max) / 2 / step * step]);
            let hundredths = near + random.below(3) as i64 - 1;
            let value = hundredths as f64 / 100.0;
            for text in [
                format!("{value}"),
                format!("{value:.4}"),
                format!("{value:E}"),
            ] {
                assert_eq!(
                    accepts(&grammar, &text),
                    is_valid(hundredths),
                    "{schema}: {text}"
                );
            }
        }
    }
}

#[test]
fn an_integer_may_begin_exactly_as_a_valid_one_does() {
    let mut random = Random(3);
    for _ in 0..40 {
        let (schema, [min, max, step]) = number_schema(&mut random, "integer");
        let valid = (min..max).filter(|x| x % step == 0 && x % 100 == 0);
        let texts: Vec<String> = valid.map(|x| (x / 100).to_string()).collect();
        let Ok(grammar) = compile(&schema) else {
            assert!(texts.is_empty(), "{schema}");
            continue;
        };
        for text in (-31..50).map(|x| x.to_string()).chain(["-".into()]) {
            let can_end = texts.iter().any(|valid| valid.starts_with(&text));
            let expected = can_end.then(|| texts.contains(&text));
            assert_eq!(outcome(&grammar, &text), expected, "{schema}: {text}");
        }
    }
}

#[test]
fn every_allowed_beginning_of_a_number_ends_within_its_bounds() {
    let mut random = Random(4);
    let bounds = [
        -1e300, -12.5, -1e-9, 0.0, 5e-324, 0.1, 0.125, 1.0, 99.0, 1e22,
    ];
    for _ in 0..100 {
        let first = random.below(bounds.len() - 1);
        let [low, high] = [bounds[first], random.pick(&bounds[first + 1..])];
        let grammar =
            compile(&json!({ "type": "number", "exclusiveMinimum": low, "maximum": high }));
        let mut cursor = cursor(&grammar.unwrap());
        let mut text = String::new();
        loop {
            let mask = cursor.mask().unwrap();
            let mut letters: Vec<u8> = b"0123456789-+.e".to_vec();
            letters.retain(|&letter| mask.allows(letter.into()));
            if letters.is_empty() {
                break;
            }
            let letter = random.pick(&letters);
            cursor.push(letter.into()).unwrap();
            text.push(letter.into());
        }
        let value: f64 = text.parse().unwrap();
        assert!(
            cursor.is_complete() && low < value && value <= high,
            "{low} {text} {high}"
        );
    }
}

#[test]
fn a_schema_has_the_doubles_that_were_printed() {
    let mut random = Random(9);
    for _ in 0..2000 {
        random.below(1);
        let double = f64::from_bits(random.0);
        let schema = json!({ "é\"1.5\\": [double, f64::MAX, 5e-324, u64::MAX, -1, true, "-2e3"] });
        assert_eq!(parse_exactly(&schema.to_string()).unwrap(), schema);
    }
    assert_eq!(parse_exactly("[-0,1.5]").unwrap(), json!([-0.0, 1.5]));
    for text in ["1e309", "01.5", "1.", "[1.5", "\"1.5", "-"] {
        assert!(parse_exactly(text).is_err(), "{text}");
    }
}

#[test]
fn a_schema_stays_the_same_when_its_doubles_drift() {
    let schema = r#"{"enum":[90.15260301538721,1e-23]}"#;
    let is_same = |list| is_same_schema(schema, &format!(r#"{{"enum":{list}}}"#));
    assert!(is_same("[90.1526030153872,1.0000000000000001e-23]"));
    assert!(!is_same("[90.15260301538,1e-23]"));
    assert!(!is_same("[90.15260301538721]"));
    assert!(!is_same_schema(schema, "") && is_same_schema("", ""));
    assert!(is_same_schema("[5]", "[5.0]"));
    for neighbour in ["9007199254740992", "9007199254740992.0"] {
        assert!(!is_same_schema("9007199254740993", neighbour));
    }
}

#[test]
fn patterns_have_the_meaning_of_ecma_262() {
    for (pattern, matches, others) in [
        (r"b\d", "b1|ab1c", "b|b٣"),
        (
            r"^\w\s.$",
            "_\u{feff}😀|a \t",
            "é a|a\u{85}a|a \n|a \u{2028}|a a\n",
        ),
        (r"^a|b$", "ax|xb", "xa|bx"),
        (r"^(?<n>ab){2,3}?$", "abab|ababab", "ab|abababab"),
        (r"^[\w-.][[&&~~][^][+--]$", "-[\n,|.&a-", "/[a+|a]a+"),
        (
            r"^a{b}\-\/\cJ\x41\ud83d\ude00[\b]$",
            "a{b}-/\nA😀\u{8}",
            "ab",
        ),
        (
            r"^(?!\.)(?!.*\.\.)(?=.*\d)[a\d.]+$",
            "a.1|1.",
            ".1|a..1|a.a",
        ),
        (r"^(?!^[-.]*$)-?\d*\.?\d*$", "-.5|1", "|-|-."),
        (r"^(a(?!b)|b)*$", "|bbaa", "ab"),
        (r"a[]|b", "b", "a"),
        (r"^a{1,2,3}b{0}$", "a{1,2,3}", "a|aa"),
    ] {
        let grammar = strings("pattern", pattern);
        for (texts, expected) in [(matches, true), (others, false)] {
            for text in texts.split('|') {
                assert_eq!(has(&grammar, text), expected, "{pattern}: {text:?}");
            }
        }
    }
    for pattern in
        r"\p{L} \bx (?i)a (?<=a)b (a)\1 a++ (b++){0} ^*a a$? a{,2} a{2,1} [[:alpha:]] [b-a] \A \ud800 ( ) [ * \"
            .split(' ')
    {
        let error = compile(&json!({ "pattern": pattern })).unwrap_err();
        assert!(matches!(error, GrammarError::Keyword { .. }), "{pattern}");
    }
}

#[test]
fn no_pattern_causes_a_panic() {
    let pieces: Vec<&str> = r"a é ( ) (?= (?! (?< > [ [^ ] - : \ \u { } {2} , d8 0 * ? | ^ $ . \d"
        .split(' ')
        .collect();
    let mut random = Random(5);
    let compiles = |_: &u32| compile(&json!({ "pattern": random.text(&pieces, 7) })).is_ok();
    let compiled = (0..2000).filter(compiles).count();
    assert!((200..1800).contains(&compiled), "{compiled}");
}

#[test]
fn dates_follow_the_calendar() {
    let grammar = strings("format", "date");
    for year in [0, 1, 4, 100, 400, 1900, 1996, 2000, 2023, 2024, 9999] {
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let lengths = [
            0,
            31,
            28 + u32::from(is_leap),
            31,
            30,
            31,
            30,
            31,
            31,
            30,
            31,
            30,
            31,
            0,
        ];
        for (month, length) in lengths.into_iter().enumerate() {
            for day in [0, 1, 28, 29, 30, 31, 32] {
                let text = format!("{year:04}-{month:02}-{day:02}");
                let exists = year > 0 && (1..=length).contains(&day);
                assert_eq!(has(&grammar, &text), exists, "{text}");
            }
        }
    }
}

#[test]
fn addresses_agree_with_the_standard_library() {
    let [ipv4, ipv6] = ["ipv4", "ipv6"].map(|name| strings("format", name));
    let mut random = Random(6);
    let mut valid = [0, 0];
    for _ in 0..1500 {
        let octets = [(); 4].map(|()| random.pick(&["0", "01", "99", "199", "255", "256"]));
        let dotted = octets.join(".");
        let groups = random.text(&["1:", "aB0f:", "0:0:", "2:3:", ":", "12345:"], 6);
        let text = groups + random.pick(&["", ":", "f", &dotted]);
        assert_eq!(
            has(&ipv4, &dotted),
            dotted.parse::<Ipv4Addr>().is_ok(),
            "{dotted}"
        );
        assert_eq!(
            has(&ipv6, &text),
            text.parse::<Ipv6Addr>().is_ok(),
            "{text}"
        );
        valid[0] += u32::from(has(&ipv4, &dotted));
        valid[1] += u32::from(has(&ipv6, &text));
    }
    assert!(valid.iter().all(|&count| count > 100), "{valid:?}");
}

#[test]
fn other_formats_have_the_specified_strings() {
    for (format, valid, invalid) in [
        (
            "date-time",
            "1985-04-12T23:20:50.52Z 1996-12-19t16:39:57-08:00",
            "1985-04-12T23:20:50 1990-12-31T23:59:60Z",
        ),
        ("time", "00:00:00z", "24:00:00Z 12:00Z"),
        ("duration", "P1Y2M3DT4H5M6S PT36H P2W", "P PT P1W2D P1D2H"),
        (
            "email",
            "a.b+c@example.com \"a..b\"@[IPv6:::1]",
            "a..b@example.com a@-b a",
        ),
        ("idn-hostname", "a-b.example", "-a xn--a a..b"),
        ("idn-email", "a@example.com", "a a@"),
        (
            "regex",
            r"^[a-z0-9_-]+(\.\d{1,3}|(?:x*?))?$ a{2,10}",
            r"( a) [a * a** ^* a{2,1} [z-a] \ \q",
        ),
        ("hostname", "a-b.example 1a", "-a a..b a_b"),
        (
            "uri",
            "http://a@[::1]:8/b?c#d urn:a:b%20c file:///a",
            "//a a:% http://a:b/ a:é",
        ),
        ("uri-reference", "//a ../b:c #d", "1:b a\\b"),
        ("iri", "http://é.example/ü", "é"),
        ("uri-template", "/a{?b,c*}{+d:3}", "{a {}"),
        ("json-pointer", "/a~0/", "a /~2"),
        ("relative-json-pointer", "0# 12/a", "01 /a"),
        (
            "uuid4",
            "123e4567-E89B-42d3-a456-426614174000",
            "123e4567-e89b-12d3-a456-426614174000",
        ),
        ("ipvanyinterface", "192.0.2.1/32 ::1/128", "192.0.2.1/33"),
    ] {
        let grammar = strings("format", format);
        for (texts, expected) in [(valid, true), (invalid, false)] {
            for text in texts.split(' ') {
                assert_eq!(has(&grammar, text), expected, "{format}: {text}");
            }
        }
    }
}

//! Tests of the text formats of join tokens and identities: round trips, and many kinds of
//! corruption.

use super::*;
use crate::transport::Fingerprint;
use obelysk_test_support::SplitMix64;

fn token() -> Token {
    let addresses = vec![
        "c1.example:7450".to_owned(),
        "[2001:db8::1]:7450".to_owned(),
    ];
    let seed = TokenSeed::generate().expect("random");
    seed.build_token(
        Id([1; 16]),
        Fingerprint::from_bytes([2; 32]),
        Id([3; 16]),
        1_800_000_000,
        addresses,
    )
}

fn comparable_fields(token: &Token) -> impl PartialEq + std::fmt::Debug + use<> {
    (
        token.cluster,
        token.pin,
        token.id,
        token.expires_unix_s,
        token.addresses.clone(),
        token.to_line().to_string(),
    )
}

#[test]
fn token_parsing_ignores_case_whitespace_and_the_printed_command() {
    let token = token();
    let line = token.to_line();
    for text in [
        line.to_string(),
        line.to_ascii_uppercase(),
        format!(" \t{}\r\n", *line),
        format!("obelysk node join {}\n", *line),
    ] {
        assert_eq!(
            comparable_fields(&text.parse().expect("reads")),
            comparable_fields(&token)
        );
    }
    assert!(
        line.bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()),
        "one word for a shell: {}",
        line.len()
    );
    assert_eq!(token.coordinator_addresses().expect("addresses").len(), 2);
}

#[test]
fn debug_output_hides_the_token_secret() {
    let token = token();
    let line = token.to_line();
    let printed = format!("{token:?} {:?}", TokenSeed::generate().expect("random"));
    assert!(
        !printed.contains(line.get(20..40).expect("long")),
        "{printed}"
    );
    assert!(!printed.contains("seed:"), "{printed}");
}

/// Every single-character change and every truncation is detected.
#[test]
fn every_typo_and_truncation_is_rejected() {
    let line = token().to_line().to_string();
    for cut in 0..line.len() {
        assert!(line[..cut].parse::<Token>().is_err(), "{cut}");
    }
    for at in 0..line.len() {
        let replacement = if line.as_bytes()[at] == b'q' {
            "r"
        } else {
            "q"
        };
        let mut typo = line.clone();
        typo.replace_range(at..=at, replacement);
        let error = typo.parse::<Token>().expect_err("typo").to_string();
        assert!(
            error.contains("copy") && !error.contains(&line[20..40]),
            "{error}"
        );
    }
}

/// Any text parses either to a token that serialises to the original line, or to an error that
/// includes a remedy.
#[test]
fn token_parsing_never_panics() {
    let line = token().to_line().to_string();
    let mut random = SplitMix64::new(0x70_6b_65_6e);
    let alphabet: Vec<char> = "obelysk1aq7 \u{0}é\u{1F980}=-_A\n".chars().collect();
    let mut parsed = 0;
    let mut rejected = 0;
    for round in 0..60_000 {
        let mut text: Vec<char> = if round % 3 == 0 {
            Vec::new()
        } else {
            line.chars().collect()
        };
        for _ in 0..random.below(6) {
            let at = random.below(text.len() as u64 + 1) as usize;
            match random.below(3) {
                0 => text.insert(at, alphabet[random.below(alphabet.len() as u64) as usize]),
                1 => text.truncate(at.max(1)),
                _ => text.extend(std::iter::repeat_n('a', random.below(40) as usize)),
            }
        }
        match text.iter().collect::<String>().parse::<Token>() {
            Ok(token) => {
                assert_eq!(token.to_line().to_string(), line);
                parsed += 1;
            }
            Err(error) => {
                assert!(error.to_string().contains(';'), "no remedy: {error}");
                rejected += 1;
            }
        }
    }
    assert!(parsed > 1000 && rejected > 10_000, "{parsed} {rejected}");
}

/// Payloads with a valid checksum and invalid content exercise the checks that follow the checksum.
#[test]
fn malformed_tokens_with_a_valid_checksum_are_rejected() {
    let encode_with_checksum = |payload: &[u8]| {
        let mut hasher = blake3::Hasher::new();
        let checksum = *hasher
            .update(b"obelysk token checksum\0")
            .update(payload)
            .finalize()
            .as_bytes();
        let text = data_encoding::BASE32_NOPAD.encode(&[payload, &checksum[..4]].concat());
        format!("obelysk1{}", text.to_ascii_lowercase())
    };
    // Version, cluster, pin, token id, seed and expiry. The address list follows them.
    let fixed_fields = [&[1_u8][..], &[0; 16], &[0; 32], &[0; 16], &[7; 32], &[0; 8]].concat();
    let with_addresses =
        |address_bytes: &[u8]| encode_with_checksum(&[&fixed_fields[..], address_bytes].concat());
    let good = with_addresses(b"\x01\x03\0a:1");
    good.parse::<Token>()
        .expect("the layout written out here is the one that is read");
    assert_eq!(
        encode_with_checksum(&[2])
            .parse::<Token>()
            .expect_err("newer"),
        TokenError::Version { theirs: 2 }
    );
    let cases: [&[u8]; 9] = [
        b"",
        b"\0",
        b"\x09",
        b"\x01",
        b"\x01\x04\0a:1",
        b"\x01\x03\0a:1x",
        b"\x01\x03\0a:0",
        b"\x01\x03\0a 1",
        b"\x01\x03\0a\xff1",
    ];
    for address_bytes in cases {
        let error = with_addresses(address_bytes)
            .parse::<Token>()
            .expect_err("senseless");
        assert!(
            matches!(error, TokenError::Senseless(_)),
            "{address_bytes:?}: {error}"
        );
    }
    let mut random = SplitMix64::new(5);
    for _ in 0..20_000 {
        let bytes: Vec<u8> = (0..random.below(200))
            .map(|_| random.next_u64() as u8)
            .collect();
        let _ = encode_with_checksum(&bytes).parse::<Token>();
        let _ = with_addresses(&bytes).parse::<Token>();
    }
}

fn credential() -> Credential {
    let token = token();
    Credential {
        cluster: token.cluster,
        pin: token.pin,
        addresses: token.addresses,
        key: NodeKey::generate().expect("random"),
        certificate: vec![1, 2, 3],
        authority: vec![4, 5],
        issued_unix_s: unix_now(),
        expires_unix_s: unix_now() + 1000,
    }
}

#[test]
fn stored_identity_takes_precedence_over_a_spent_token() {
    let dir = tempfile::tempdir().expect("folder");
    let store = IdentityStore::folder(dir.path()).expect("free");
    let error = Identity::start(&store, None)
        .expect_err("nothing there")
        .to_string();
    assert!(error.contains("obelysk cluster token create"), "{error}");
    assert!(matches!(
        Identity::start(&store, Some(token())),
        Ok(Identity::New { .. })
    ));
    let stored = credential();
    store.save(&stored).expect("saved");
    for given in [None, Some(token())] {
        match Identity::start(&store, given) {
            Ok(Identity::Member(found)) => assert_eq!(
                (found.id(), found.certificate),
                (stored.id(), vec![1, 2, 3])
            ),
            other => panic!("{other:?}"),
        }
    }
    // The token is used if it belongs to another cluster, or if the identity has expired.
    let mut other_cluster = token();
    other_cluster.pin = Fingerprint::from_bytes([9; 32]);
    assert!(matches!(
        Identity::start(&store, Some(other_cluster)),
        Ok(Identity::New { .. })
    ));
    store
        .save(&Credential {
            expires_unix_s: unix_now() - 1,
            ..stored
        })
        .expect("saved");
    assert!(matches!(
        Identity::start(&store, Some(token())),
        Ok(Identity::New { .. })
    ));
}

#[test]
fn errors_for_a_damaged_identity_do_not_leak_the_key() {
    let text = credential().to_text().expect("writes").to_string();
    let key = text
        .lines()
        .find(|l| l.starts_with("key = "))
        .expect("a key")
        .split('"')
        .nth(1)
        .expect("quoted");
    Credential::from_text(&text).expect("reads");
    for at in (0..text.len()).step_by(7) {
        for damaged in [
            text[..at].to_owned(),
            [&text[..at], "\"", &text[at..]].concat(),
            text.replace(&key[at % 64..][..8], ""),
        ] {
            if let Err(error) = Credential::from_text(&damaged) {
                assert!(!error.to_string().contains(&key[..8]), "{error}");
            }
        }
    }
    let foreign = text.replace(
        key,
        &data_encoding::HEXLOWER.encode(&NodeKey::generate().expect("random").to_pkcs8()),
    );
    assert!(
        Credential::from_text(&foreign)
            .expect_err("another key")
            .to_string()
            .contains("another node")
    );
}

//! Tests key derivation against vectors from other libraries, and the text encodings of phrases,
//! viewing keys, addresses and openings.

use super::*;
use crate::address;
use obelysk_notes::Note;

/// Returns the recovery phrase whose entropy is `byte` repeated 32 times.
pub(crate) fn test_phrase(byte: u8) -> String {
    bip39::Mnemonic::from_entropy(&[byte; 32])
        .unwrap()
        .to_string()
}

pub(crate) fn test_keys(byte: u8) -> Keys {
    Keys::read(&test_phrase(byte)).unwrap()
}

#[test]
fn keys_of_the_first_bip39_vector_match_python() {
    assert_eq!(test_phrase(0), "abandon ".repeat(23) + "art");
    let keys = test_keys(0);
    let hex = |key: Option<Digest>| key.unwrap().felt().to_hex_string();
    assert_eq!(
        hex(keys.spend),
        "0x3f326b4f4c7bff30ed48ee8e4bc4013e435ccb70c9299dbe07200b96eace2e"
    );
    assert_eq!(
        hex(keys.nullifier),
        "0x2c65154025aa467fceb0203078f78e801b41a5c340f27de6c22cf0b6b1211c"
    );
    assert_eq!(
        hex::encode(*keys.viewing),
        "d6c8d289ee44d8709183f5daef2cfc871adf3d6a7d5a089a9dba031f550248ae"
    );
    assert_eq!(
        hex::encode(keys.address().viewing),
        "37fcb8b65b92b89cbd8a1d1a2829be2d29622ae6072136974d62e5359be9cd78"
    );
}

#[test]
fn phrase_layouts_are_normalised_and_errors_leak_no_words() {
    let phrase = test_phrase(0x7f);
    let words: Vec<&str> = phrase.split(' ').collect();
    let columns: String = (0..12)
        .map(|row| {
            format!(
                "{}. {}\t{}){}\r\n",
                row + 1,
                words[row],
                row + 13,
                words[row + 12]
            )
        })
        .collect();
    for written in [
        phrase.to_uppercase(),
        words.join(",\n"),
        format!("  \"{phrase}\"\n"),
        columns,
    ] {
        assert_eq!(*phrase::normalise(&written), phrase);
    }
    let error_for = |text: String| Keys::read(&text).err().unwrap().to_string();
    assert!(error_for(words[..12].join(" ")).contains("12 words"));
    assert!(error_for(phrase.replacen("winner", "winnerr", 1)).ends_with("check word 2"));
    let swapped = error_for(phrase.replacen("legal winner", "winner legal", 1));
    assert!(swapped.contains("checksum") && !swapped.contains("winner"));
}

#[test]
fn viewing_keys_keep_the_address_but_cannot_spend() {
    let spending = test_keys(1);
    let [incoming, full] =
        [false, true].map(|full| Keys::read(&spending.viewing_key(full).unwrap()).unwrap());
    assert_eq!(
        [incoming.address(), full.address()],
        [spending.address(); 2]
    );
    assert_eq!(
        (
            incoming.nullifier,
            incoming.spend,
            full.nullifier,
            full.spend
        ),
        (None, None, spending.nullifier, None)
    );
    assert!(incoming.viewing_key(true).is_none());
    let key = spending.viewing_key(true).unwrap();
    assert!(Keys::read(&key[..key.len() - 1]).is_err());
    assert!(
        !key.parse::<Address>()
            .unwrap_err()
            .to_string()
            .contains(&key[10..30])
    );
}

#[test]
fn mistyped_or_truncated_addresses_are_rejected() {
    let original = test_keys(2).address();
    let text = original.to_string();
    for written in [
        text.clone(),
        text.to_uppercase(),
        format!(" {}\r\n{}", &text[..60], &text[60..]),
    ] {
        assert_eq!(written.parse::<Address>().unwrap(), original);
    }
    for position in 0..text.len() {
        let changed = format!(
            "{}{}{}",
            &text[..position],
            if &text[position..=position] == "q" {
                'p'
            } else {
                'q'
            },
            &text[position + 1..]
        );
        assert!(
            changed.parse::<Address>().is_err() && text[..position].parse::<Address>().is_err(),
            "{position}"
        );
    }
    let address_parts = (
        original.owner.felt().to_hex_string(),
        hex::encode(original.viewing),
    );
    assert_eq!(
        Address::from_args(&address_parts.0, Some(&address_parts.1)).unwrap(),
        original
    );
    assert!(
        Address::from_args(&address_parts.0, None).is_err()
            && Address::from_args(&address_parts.0, Some(&address_parts.1[2..])).is_err()
    );
    assert!(
        Address {
            viewing: [0; 32],
            ..original
        }
        .to_string()
        .parse::<Address>()
        .is_err(),
        "a key of small order"
    );
    let note = Note {
        owner: original.owner,
        blinding: test_keys(3).address().owner,
        asset: 7,
        value: 1 << 111,
    };
    assert_eq!(
        address::decode_opening(&address::encode_opening(&note)).unwrap(),
        note
    );
    assert!(address::decode_opening(&text).is_err());
}

#[test]
fn invalid_account_addresses_are_rejected() {
    let account = "0x04718F5A0fc34cc1af16a1cdee98ffb20c31f5cd61d6ab07201858f4287c938d";
    assert_eq!(
        address::parse_account(account).unwrap(),
        obelysk_starknet::chain::STRK
    );
    let wallet = test_keys(2).address().to_string();
    for bad in [
        "",
        "0x0",
        &account[..42],
        &account[2..],
        &format!("0x8{}", "0".repeat(62)),
        &format!("{account}0"),
        &wallet,
    ] {
        assert!(address::parse_account(bad).is_err(), "{bad}");
    }
}

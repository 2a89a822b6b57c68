//! Tests loading accounts from files: which files are accepted, which are rejected, and that no
//! error message contains the private key.

use super::*;
use starknet_rust_core::crypto::{Signature, ecdsa_verify};
use std::io::Write as _;

const KEY_TEXT: &str = "0x43bf2314aef7278e5cdfdefdd714b179";

fn write_private_file(folder: &Path, name: &str, text: &str) -> PathBuf {
    use std::os::unix::fs::OpenOptionsExt as _;
    let path = folder.join(name);
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path)
        .expect("opens");
    file.write_all(text.as_bytes()).expect("writes");
    path
}

fn load_file(path: PathBuf) -> Result<Account, ChainError> {
    Account::load(&Source {
        file: Some(path),
        ..Source::default()
    })
}

#[test]
fn account_loaded_from_file_signs_deterministically() {
    let folder = tempfile::tempdir().expect("folder");
    let path = write_private_file(
        folder.path(),
        "a.json",
        &format!(r#"{{"address": "0x7", "private_key": "{KEY_TEXT}"}}"#),
    );
    let account = load_file(path).expect("an account");
    assert_eq!(account.address(), Felt::from(7));
    // The public key that starknet-devnet prints for this private key.
    let public_key = Felt::from_hex_unchecked(
        "0x364cd6b8471f46f83552cf04151fcd2d073b7edccfaf9705ad9aa9219a85320",
    );
    assert_eq!(account.public_key(), public_key);
    let hash = Felt::from(12_345);
    let signature = account.sign(hash).expect("signs");
    assert!(
        ecdsa_verify(
            &public_key,
            &hash,
            &Signature {
                r: signature[0],
                s: signature[1]
            }
        )
        .expect("valid input")
    );
    assert_eq!(
        signature,
        account.sign(hash).expect("signs"),
        "signing is deterministic"
    );
    assert!(!format!("{account:?}").contains(&KEY_TEXT[2..]));
}

#[test]
fn files_with_byte_order_marks_or_utf16_are_read() {
    let folder = tempfile::tempdir().expect("folder");
    let text = format!("\u{feff}{{\"address\": \"0x7\",\r\n\"private_key\": \"{KEY_TEXT}\"}}\r\n");
    let path = write_private_file(folder.path(), "a.json", "");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for bytes in [
        text.as_bytes().to_vec(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        std::fs::write(&path, bytes).expect("written");
        assert_eq!(
            *load_file(path.clone()).expect("an account").key_text(),
            KEY_TEXT
        );
    }
}

#[test]
fn malformed_files_are_rejected_without_leaking_their_contents() {
    let folder = tempfile::tempdir().expect("folder");
    let order = format!("{CURVE_ORDER:#x}");
    let cases = [
        (
            format!(r#"{{"address": "0x7", "private_key": "{KEY_TEXT}Z"}}"#),
            "begins with 0x",
        ),
        (
            format!(r#"{{"address": "0x7", "private_key": {KEY_TEXT}}}"#),
            "line 1",
        ),
        (
            format!(r#"{{"address": "0x7", "private_key": "{KEY_TEXT}", "mode": "{KEY_TEXT}"}}"#),
            "line 1",
        ),
        (
            format!(r#"{{"address": "0x7", "private_key": "{KEY_TEXT}", "keystore": "k"}}"#),
            "either",
        ),
        (r#"{"address": "0x7"}"#.to_owned(), "either"),
        (
            r#"{"address": "0x7", "private_key": "0x0"}"#.to_owned(),
            "Stark curve",
        ),
        (
            format!(r#"{{"address": "0x7", "private_key": "{order}"}}"#),
            "Stark curve",
        ),
        (KEY_TEXT.to_owned(), "line 1"),
    ];
    for (text, expected) in cases {
        let error = load_file(write_private_file(folder.path(), "a.json", &text))
            .expect_err(&text)
            .to_string();
        assert!(error.contains(expected), "{error}");
        assert!(
            !error.contains(&KEY_TEXT[2..20]) && !error.contains(&order[2..20]),
            "{error}"
        );
    }
}

#[test]
fn files_readable_by_other_users_are_rejected() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().expect("folder");
    let path = write_private_file(
        folder.path(),
        "a.json",
        &format!(r#"{{"address": "0x7", "private_key": "{KEY_TEXT}"}}"#),
    );
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).expect("changes");
    let error = load_file(path.clone())
        .expect_err("the file is readable by its group")
        .to_string();
    assert!(
        error.contains("mode 640") && error.contains("chmod 600"),
        "{error}"
    );
    assert!(load_file(folder.path().join("none.json")).is_err());
    let long = write_private_file(folder.path(), "long.json", &"x".repeat(70_000));
    assert!(
        load_file(long)
            .expect_err("too long")
            .to_string()
            .contains("longer than")
    );
}

#[test]
fn keystore_path_is_relative_to_the_account_file() {
    let folder = tempfile::tempdir().expect("folder");
    write_private_file(folder.path(), "key.json", keystore::SAMPLE);
    let file = write_private_file(
        folder.path(),
        "a.json",
        r#"{"address": "0x7", "keystore": "key.json"}"#,
    );
    let password = write_private_file(folder.path(), "password", "testpassword\n");
    let source = Source {
        file: Some(file.clone()),
        password_file: Some(password),
        ..Source::default()
    };
    let account = Account::load(&source).expect("an account");
    assert_eq!(account.sign(Felt::ONE).expect("signs").len(), 2);
    let wrong = write_private_file(folder.path(), "wrong", "testpasswort");
    let error = Account::load(&Source {
        file: Some(file),
        password_file: Some(wrong),
        ..Source::default()
    })
    .expect_err("wrong");
    assert!(
        error.to_string().contains("password is wrong") && !error.to_string().contains("passwort"),
        "{error}"
    );
}

/// Uses account files in the formats of sncast and starkli, including the fields that Obelysk
/// ignores.
#[test]
fn sncast_and_starkli_accounts_are_loaded() {
    let folder = tempfile::tempdir().expect("folder");
    let entry = |address: u8| {
        format!(
            r#"{{"address": "{address:#x}", "class_hash": "0x5", "deployed": true, "legacy": false, "private_key": "{KEY_TEXT}", "type": "open_zeppelin"}}"#
        )
    };
    let sncast_v1 = format!(
        r#"{{"alpha-mainnet": {{"a": {}}}, "alpha-sepolia": {{"a": {}, "b": {}}}}}"#,
        entry(1),
        entry(2),
        entry(3)
    );
    let signer = |fields: &str| {
        format!(r#"{{"address": "0x9", "public_key": "0x1", "signer": {{{fields}}}}}"#)
    };
    let sncast_v2 = format!(
        r#"{{"version": 2, "accounts": {{"SN_MAIN": {{"a": {}}}, "SN_SEPOLIA": {{"k": {}, "l": {}}}}}}}"#,
        signer(&format!(
            r#""type": "private_key", "private_key": "{KEY_TEXT}""#
        )),
        signer(r#""type": "keystore", "path": "key.json", "password_env": "P""#),
        signer(r#""type": "ledger", "derivation_path": "m/1""#),
    );
    let starkli = r#"{"version": 1, "variant": {"type": "open_zeppelin", "version": 1, "public_key": "0x1", "legacy": false},
        "deployment": {"status": "deployed", "class_hash": "0x5", "address": "0x7"}}"#;
    write_private_file(folder.path(), "key.json", keystore::SAMPLE);
    let password = Some(write_private_file(
        folder.path(),
        "password",
        "testpassword\n",
    ));
    let load = |text: &str, network: &str, name: Option<&str>, keystore: Option<&str>| {
        let file = Some(write_private_file(folder.path(), "theirs.json", text));
        let network = Some(network.to_owned());
        let (name, keystore) = (
            name.map(str::to_owned),
            keystore.map(|name| folder.path().join(name)),
        );
        let loaded = Account::load(&Source {
            file,
            name,
            network,
            keystore,
            password_file: password.clone(),
            address: None,
        });
        loaded
            .map(|account| account.address())
            .map_err(|error| error.to_string())
    };
    for (text, network, name, keystore, address) in [
        (sncast_v1.as_str(), "mainnet", None, None, 1u8),
        (&sncast_v1, "sepolia", Some("a"), None, 2),
        (&sncast_v1, "devnet", Some("b"), None, 3),
        (&sncast_v2, "mainnet", None, None, 9),
        (&sncast_v2, "sepolia", Some("k"), None, 9),
        (starkli, "sepolia", None, Some("key.json"), 7),
    ] {
        assert_eq!(
            load(text, network, name, keystore),
            Ok(Felt::from(address)),
            "{network} {name:?}"
        );
    }
    for (text, network, name, reason) in [
        (
            sncast_v1.as_str(),
            "sepolia",
            None,
            "--account-name, one of a, b",
        ),
        (&sncast_v1, "sepolia", Some("c"), "available accounts: a, b"),
        (&sncast_v2, "sepolia", Some("l"), "another device"),
        (
            &sncast_v2.replace("2,", "3,"),
            "sepolia",
            Some("k"),
            "newer",
        ),
        (starkli, "sepolia", None, "--keystore"),
        (
            &starkli.replace(r#", "address": "0x7""#, ""),
            "sepolia",
            None,
            "not deployed",
        ),
        (
            r#"{"alpha-mainnet": {}}"#,
            "sepolia",
            None,
            "no account for this network",
        ),
    ] {
        let error = load(text, network, name, None).expect_err(reason);
        assert!(
            error.contains(reason) && !error.contains(&KEY_TEXT[2..]),
            "{error}"
        );
    }
}

//! Tests the wallet file and the commands that need no node.

use super::user::{
    self, Cli, PASSWORD, assert_fails, phrase, run, set_prompt_handler, take_messages, utf16,
    write_secret,
};
use crate::support::repository_path;
use clap::CommandFactory as _;
use obelysk_pool::Wallet;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt as _;
use tempfile::TempDir;
use zeroize::Zeroizing;

const PASSWORD_FLAG: &str = "--wallet-password-file @password";

/// Creates a home folder with a password file. If `name` is given, also creates the default wallet,
/// with a phrase derived from that name.
fn temp_home(name: Option<&str>) -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    write_secret(&folder.path().join("password"), format!("{PASSWORD}\n"));
    if let Some(name) = name {
        // The last argument is the lowest accepted scrypt cost, which keeps the tests fast.
        Wallet::create(
            &folder.path().join("wallet.obw"),
            &phrase(name),
            PASSWORD,
            10,
        )
        .expect("is made");
    }
    folder
}

#[test]
fn clap_definitions_are_consistent() {
    Cli::command().debug_assert();
}

#[tokio::test]
async fn a_new_wallet_is_encrypted_private_and_never_replaced() {
    let folder = temp_home(None);
    let home = folder.path();
    let file = folder.path().join("wallet.obw");
    assert_fails(
        run(home, &format!("wallet info {PASSWORD_FLAG}")).await,
        "wallet create",
    );
    assert_fails(run(home, "wallet create").await, "OBELYSK_WALLET_PASSWORD");
    write_secret(&home.join("short"), "1234567");
    assert_fails(
        run(home, "wallet create --wallet-password-file @short").await,
        "at least 8",
    );
    let created = run(home, &format!("wallet create {PASSWORD_FLAG}"))
        .await
        .expect("is made");
    let words = created.json["phrase"].as_str().expect("text");
    let bytes = std::fs::read(&file).expect("a file");
    assert!(
        words.split(' ').count() == 24
            && created.text.contains("24. ")
            && created.text.contains("so is the money")
    );
    assert!(!String::from_utf8_lossy(&bytes).contains(&words[..10]) && bytes[16] == Wallet::COST);
    assert_eq!(
        file.metadata().expect("a file").permissions().mode() & 0o777,
        0o600
    );
    // Save the printed phrase as Notepad would: UTF-16 with CRLF line endings.
    write_secret(
        &home.join("words"),
        utf16(
            &created
                .text
                .split("\n\n")
                .nth(1)
                .expect("the words")
                .replace('\n', "\r\n"),
        ),
    );
    for line in ["create", "restore --from @words"] {
        assert_fails(
            run(home, &format!("wallet {line} {PASSWORD_FLAG}")).await,
            "never replaced",
        );
    }
    assert!(std::fs::read(&file).expect("a file") == bytes);
    let restored = run(
        home,
        &format!("wallet restore --from @words --wallet @new/folder/w {PASSWORD_FLAG}"),
    )
    .await
    .expect("restores");
    assert_eq!(restored.json["address"], created.json["address"]);
}

#[tokio::test]
async fn interactive_creation_confirms_the_phrase_before_writing() {
    let folder = temp_home(None);
    set_prompt_handler(|question, _| Some(question.to_owned()));
    assert_fails(
        run(folder.path(), "wallet create").await,
        "passwords differ",
    );
    set_prompt_handler(|_, _| Some(PASSWORD.to_owned()));
    assert_fails(
        run(folder.path(), "wallet create").await,
        "no wallet was made",
    );
    assert!(take_messages().contains("24. ") && !folder.path().join("wallet.obw").exists());
    set_prompt_handler(|question, notes| {
        match question
            .strip_prefix("word ")
            .and_then(|rest| rest.split(' ').next())
        {
            Some(number) => notes
                .split_whitespace()
                .skip_while(|word| *word != format!("{number}."))
                .nth(1)
                .map(str::to_uppercase),
            None => Some(PASSWORD.to_owned()),
        }
    });
    assert_eq!(
        run(folder.path(), "wallet create")
            .await
            .expect("is made")
            .json["phrase"],
        Value::Null
    );
    set_prompt_handler(|_, _| None);
}

#[tokio::test]
async fn only_the_current_password_opens_the_wallet() {
    let folder = temp_home(Some("password"));
    let home = folder.path();
    write_secret(&home.join("other"), "battery staple");
    assert_fails(
        run(home, "wallet phrase --wallet-password-file @other").await,
        "the password is wrong",
    );
    write_secret(&home.join("saved"), utf16(&format!("{PASSWORD}\r\n")));
    assert_eq!(
        run(home, "wallet phrase --wallet-password-file @saved")
            .await
            .expect("opens")
            .json["phrase"],
        phrase("password")
    );
    std::fs::set_permissions(home.join("saved"), std::fs::Permissions::from_mode(0o644))
        .expect("opened");
    assert_fails(
        run(home, "wallet phrase --wallet-password-file @saved").await,
        "chmod 600",
    );
    run(
        home,
        &format!("wallet password --new-password-file @other {PASSWORD_FLAG}"),
    )
    .await
    .expect("changes it");
    assert_fails(
        run(home, &format!("wallet phrase {PASSWORD_FLAG}")).await,
        "the password is wrong",
    );
    assert_eq!(
        run(home, "wallet phrase --wallet-password-file @other")
            .await
            .expect("opens")
            .json["phrase"],
        phrase("password")
    );
}

#[tokio::test]
async fn a_truncated_or_corrupted_file_is_refused_and_not_modified() {
    let folder = temp_home(Some("cut"));
    let file = folder.path().join("wallet.obw");
    let info = format!("wallet info {PASSWORD_FLAG}");
    let original = std::fs::read(&file).expect("a file");
    let assert_refused = async |bytes: &[u8], expected: &str| {
        std::fs::write(&file, bytes).expect("written");
        assert_fails(run(folder.path(), &info).await, expected);
        assert!(std::fs::read(&file).expect("a file") == bytes);
    };
    for length in 0..original.len() {
        assert_refused(&original[..length], "cut off").await;
    }
    assert_refused(&[&original[..], b"\n"].concat(), "damaged").await;
    for offset in 0..original.len() {
        // The file starts with 15 magic bytes, the format version, the scrypt cost at byte 16, and
        // 16 bytes each of salt and password check value.
        let expected = match offset {
            0..15 => "not a wallet file",
            15 => "format 0",
            16..49 => "password",
            _ => "damaged",
        };
        assert_refused(
            &[
                &original[..offset],
                &[original[offset] ^ 1],
                &original[offset + 1..],
            ]
            .concat(),
            expected,
        )
        .await;
    }
    assert_refused(
        &[&original[..16], &[40], &original[17..]].concat(),
        "damaged",
    )
    .await;
}

#[tokio::test]
async fn the_write_lock_is_exclusive_even_through_a_symlink() {
    let folder = temp_home(Some("lock"));
    let home = folder.path();
    std::os::unix::fs::symlink(home.join("wallet.obw"), home.join("link")).expect("links");
    let change =
        format!("wallet password --new-password-file @password --wallet @link {PASSWORD_FLAG}");
    let first = Wallet::open(&home.join("wallet.obw"), true, &|| {
        Ok(Zeroizing::new(PASSWORD.to_owned()))
    })
    .expect("opens");
    assert_fails(run(home, &change).await, "another process");
    run(home, &format!("wallet info {PASSWORD_FLAG}"))
        .await
        .expect("reading needs no lock");
    drop(first);
    // A child process forked by another test holds the lock's file descriptor until it calls
    // `exec`, so retry for a while.
    for _ in 0..100 {
        if run(home, &change).await.is_ok() {
            return assert!(home.join("link").is_symlink());
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    panic!("the lock was never released");
}

#[tokio::test]
async fn mainnet_is_refused_before_opening_a_wallet_or_a_node() {
    let folder = temp_home(None);
    let commands = [
        "scan",
        "pool status",
        "pool deploy",
        "pool relay --fee A=1",
        "deposit --asset A --amount 1",
        "batch none",
    ];
    for (command, network) in commands.into_iter().zip(
        ["mainnet", "SN_MAIN", "0x534e5f4d41494e"]
            .into_iter()
            .cycle(),
    ) {
        let refusal = assert_fails(
            user::run(
                folder.path(),
                &format!("{command} --network {network} --rpc none"),
            )
            .await,
            "no outsider has reviewed",
        );
        assert!(!refusal.is_network());
    }
}

#[tokio::test]
async fn a_format_1_wallet_opens_without_data_loss() {
    let folder = temp_home(None);
    let golden = repository_path("coordinator/pool/tests/wallet/golden");
    std::fs::copy(
        golden.join("format-1.obw"),
        folder.path().join("wallet.obw"),
    )
    .expect("copied");
    let expected: Value =
        serde_json::from_slice(&std::fs::read(golden.join("format-1.json")).expect("a file"))
            .expect("JSON");
    // Check the golden file as committed, then again after the current code has saved it.
    for _ in 0..2 {
        let info = run(folder.path(), &format!("wallet info {PASSWORD_FLAG}"))
            .await
            .expect("opens")
            .json;
        assert_eq!(
            [&info["address"], &info["pools"]],
            [&expected["address"], &expected["pools"]]
        );
        run(
            folder.path(),
            &format!("wallet password --new-password-file @password {PASSWORD_FLAG}"),
        )
        .await
        .expect("saves");
    }
    for (line, key) in [
        ("phrase", "phrase"),
        ("info --viewing-key full", "viewing_key"),
    ] {
        assert_eq!(
            run(folder.path(), &format!("wallet {line} {PASSWORD_FLAG}"))
                .await
                .expect("opens")
                .json[key],
            expected[key]
        );
    }
}

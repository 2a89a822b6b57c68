//! Implements the `wallet` subcommands, which create, restore and inspect a wallet. They never
//! contact a node, and they print a secret only when that is the purpose of the command.

use super::{
    InfoArgs, PasswordArgs, Report, RestoreArgs, ViewingKeyKind, WalletArgs, WalletCommand,
    balances, no_password,
};
use crate::{Keys, PoolError, Wallet, phrase, random, text};
use obelysk_starknet::terminal::{note, secret};
use serde_json::{Value, json};
use std::path::Path;
use zeroize::Zeroizing;

/// Minimum length of a new password, in characters. An attacker who has the wallet file can make
/// unlimited guesses.
const MIN_PASSWORD_CHARS: usize = 8;
/// Number of words that the user must type back, one from each third of the recovery phrase.
const CONFIRMED_WORDS: usize = 3;
/// Number of tries allowed for each word.
const TRIES_PER_WORD: usize = 3;
const PHRASE_WARNING: &str = "Write these words down and keep them secret. Anyone who has them \
                              can spend all your funds; if both they and the wallet file are \
                              lost, so is the money.";

pub fn run(command: &WalletCommand, home: &Path) -> Result<Report, PoolError> {
    match command {
        WalletCommand::Create(args) => create(args, home),
        WalletCommand::Restore(args) => restore(args, home),
        WalletCommand::Info(args) => info(args, home),
        WalletCommand::Phrase(args) => show_phrase(args, home),
        WalletCommand::Password(args) => change_password(args, home),
    }
}

fn wallet_report(wallet: &Wallet, path: &Path) -> Report {
    let address = wallet.keys().address();
    let kind = wallet.keys().kind();
    let viewing_only_suffix = if wallet.keys().spend.is_some() {
        String::new()
    } else {
        format!(", with the {kind} viewing key only")
    };
    Report {
        text: format!(
            "wallet  {}{viewing_only_suffix}\naddress {address}",
            path.display()
        ),
        json: json!({
            "file": path.display().to_string(),
            "keys": kind,
            "address": address.to_string(),
            "owner": address.owner.felt(),
            "public_viewing_key": hex::encode(address.viewing),
        }),
    }
}

/// Returns the provided password, or prompts for one twice. Checks its minimum length.
fn new_password(
    provided_password: Option<Zeroizing<String>>,
    missing_error: fn() -> PoolError,
) -> Result<Zeroizing<String>, PoolError> {
    let interactive = provided_password.is_none();
    let password = provided_password
        .or_else(|| secret("new wallet password: "))
        .ok_or_else(missing_error)?;
    if password.chars().count() < MIN_PASSWORD_CHARS {
        return Err(PoolError::Input(format!(
            "a wallet password must have at least {MIN_PASSWORD_CHARS} characters: choose a \
             longer one"
        )));
    }
    if interactive && secret("repeat the password: ").as_ref() != Some(&password) {
        return Err(PoolError::Input(
            "the two passwords differ: nothing was written".to_owned(),
        ));
    }
    Ok(password)
}

fn format_phrase(phrase: &str) -> String {
    let words: Vec<String> = phrase
        .split(' ')
        .enumerate()
        .map(|(index, word)| format!("{:>2}. {word:<9}", index + 1))
        .collect();
    words
        .chunks(6)
        .map(|row| row.concat().trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Creates a wallet. If the password was typed at a terminal, the user is shown the recovery phrase
/// and must type some words back before the file is written.
fn create(args: &WalletArgs, home: &Path) -> Result<Report, PoolError> {
    let path = args.path(home);
    Wallet::check_absent(&path)?;
    let provided_password = args.configured_password()?;
    let interactive = provided_password.is_none();
    let password = new_password(provided_password, no_password)?;
    let phrase = phrase::create()?;
    let phrase_text = Zeroizing::new(format!("{PHRASE_WARNING}\n\n{}\n", format_phrase(&phrase)));
    if interactive {
        note(&phrase_text);
        confirm_phrase(&phrase)?;
    }
    let mut report = wallet_report(
        &Wallet::create(&path, &phrase, &password, Wallet::COST)?,
        &path,
    );
    if !interactive {
        report.text = format!("{}\n{}", *phrase_text, report.text);
        report.json["phrase"] = json!(*phrase);
    }
    Ok(report)
}

fn confirm_phrase(phrase: &str) -> Result<(), PoolError> {
    let words: Vec<&str> = phrase.split(' ').collect();
    let section_len = phrase::WORDS / CONFIRMED_WORDS;
    for (section, random_byte) in random::bytes::<CONFIRMED_WORDS>()?.into_iter().enumerate() {
        let index = section * section_len + usize::from(random_byte) % section_len;
        let is_right = |_| {
            secret(&format!(
                "word {} of the phrase you wrote down: ",
                index + 1
            ))
            .is_some_and(|answer| answer.trim().eq_ignore_ascii_case(words[index]))
        };
        if !(0..TRIES_PER_WORD).any(is_right) {
            return Err(PoolError::Input(format!(
                "word {} is wrong, so no wallet was made: run the command again to get a new \
                 phrase",
                index + 1
            )));
        }
    }
    Ok(())
}

fn restore(args: &RestoreArgs, home: &Path) -> Result<Report, PoolError> {
    let path = args.wallet.path(home);
    Wallet::check_absent(&path)?;
    let input = args
        .from
        .as_deref()
        .map(text::read_secret_file)
        .transpose()?
        .or_else(|| secret("the 24 words on one line, or a viewing key: "));
    let input = input.ok_or_else(|| {
        PoolError::Input("no recovery phrase was given: use --from FILE".to_owned())
    })?;
    let input = if Keys::is_viewing_key(&input) {
        input
    } else {
        phrase::normalise(&input)
    };
    Keys::read(&input)?;
    let mut report = wallet_report(
        &Wallet::create(
            &path,
            &input,
            &new_password(args.wallet.configured_password()?, no_password)?,
            Wallet::COST,
        )?,
        &path,
    );
    report.text += "\nrun `pool scan` to find its notes";
    Ok(report)
}

fn info(args: &InfoArgs, home: &Path) -> Result<Report, PoolError> {
    let wallet = args.wallet.open(home, false)?;
    let mut report = wallet_report(&wallet, &args.wallet.path(home));
    if let Some(key_kind) = args.viewing_key {
        let missing_key_error = || {
            PoolError::Input(
                "this wallet has only the incoming viewing key: the full viewing key requires the \
                 recovery phrase"
                    .to_owned(),
            )
        };
        let key = wallet
            .keys()
            .viewing_key(key_kind == ViewingKeyKind::Full)
            .ok_or_else(missing_key_error)?;
        let visibility = if key_kind == ViewingKeyKind::Full {
            "receives and spends"
        } else {
            "receives"
        };
        report.text += &format!(
            "\nAnyone who has this key can permanently see everything the wallet {visibility}, \
             but cannot spend:\n{}",
            *key
        );
        report.json["viewing_key"] = json!(*key);
        return Ok(report);
    }
    let pools: Vec<Report> = wallet
        .ledgers()
        .iter()
        .map(|ledger| balances::balance_report(ledger, wallet.keys()))
        .collect();
    pools
        .iter()
        .for_each(|pool| report.text += &format!("\n{}", pool.text));
    report.json["pools"] = Value::Array(pools.into_iter().map(|pool| pool.json).collect());
    Ok(report)
}

fn show_phrase(args: &WalletArgs, home: &Path) -> Result<Report, PoolError> {
    let wallet = args.open(home, false)?;
    if wallet.keys().spend.is_none() {
        return Err(PoolError::Input(
            "this wallet was created from a viewing key and has no recovery phrase".to_owned(),
        ));
    }
    Ok(Report {
        text: format!("{PHRASE_WARNING}\n\n{}", format_phrase(wallet.secret())),
        json: json!({ "phrase": wallet.secret() }),
    })
}

fn change_password(args: &PasswordArgs, home: &Path) -> Result<Report, PoolError> {
    let mut wallet = args.wallet.open(home, true)?;
    let provided_password = args
        .new_password_file
        .as_deref()
        .map(text::read_secret_file)
        .transpose()?;
    wallet.change_password(&new_password(provided_password, || {
        PoolError::Input("no new password: give --new-password-file FILE".to_owned())
    })?)?;
    let mut report = wallet_report(&wallet, &args.wallet.path(home));
    report.text +=
        "\nthe password was changed; existing copies of the file still open with the old password";
    Ok(report)
}

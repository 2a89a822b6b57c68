//! Implements `obelysk secrets`, which stores tokens and keys in encrypted files using the `age`
//! format and ciphers.
//!
//! Decrypted values go only to the code that requests them. This module adds them to no process's
//! environment and puts them into no message.

pub(crate) mod args;
pub(crate) mod loaded;
mod variables;

use crate::cli::common::encryption::{
    Key, Recipients, decrypt_bytes, encrypt_bytes, is_armored, is_encrypted, key_for, new_key,
    parse_recipients,
};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{read_bounded, write_atomic};
use crate::cli::common::output::Out;
use args::{EncryptedFileArgs, RecipientArgs, SecretsCommand};
use obelysk_net::identity::write_private;
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use variables::Variables;
use zeroize::Zeroizing;

/// Environment variable with the new passphrase or secret key for `secrets rotate`.
const NEW_KEY_VARIABLE: &str = "OBELYSK_SECRETS_NEW_KEY";
/// Maximum size of a plaintext file, far more than any file of tokens needs.
const MAX_BYTES: u64 = 1 << 20;
/// Maximum size of an encrypted file, which allows for the overhead of ASCII armor.
const MAX_ENCRYPTED_BYTES: u64 = 2 << 20;

/// Name prefixes of the environment variables that contain Obelysk's own keys, tokens and
/// passwords.
const SECRET_VARIABLE_PREFIXES: [&str; 12] = [
    "OBELYSK_SECRETS_",
    "OBELYSK_STORE_TOKEN",
    "OBELYSK_ARWEAVE_KEY",
    crate::cli::serving::stores::IRYS_KEY_VARIABLE,
    crate::cli::serving::stores::MARKETPLACE_KEY_VARIABLE,
    "OBELYSK_TOKEN",
    crate::cli::serving::upstream::KEY_VARIABLE,
    "OBELYSK_STARKNET_KEY",
    "OBELYSK_STARKNET_PASSWORD",
    "OBELYSK_WALLET_PASSWORD",
    "OBELYSK_PAYMASTER_KEY",
    "STARKNET_PRIVATE_KEY",
];

/// Builds a command for an external program, with Obelysk's own secrets removed from the inherited
/// environment.
pub(crate) fn command_without_secrets(program: &str) -> std::process::Command {
    let mut command = std::process::Command::new(program);
    for (name, _) in std::env::vars_os() {
        if SECRET_VARIABLE_PREFIXES
            .iter()
            .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs `secrets …`.
pub(crate) fn run(out: &Out, command: &SecretsCommand) -> Result<(), Failure> {
    match command {
        SecretsCommand::Encrypt {
            file,
            to: recipients,
            out: path,
            replace,
        } => encrypt(out, file, recipients, path.as_deref(), *replace),
        SecretsCommand::Decrypt {
            of: input,
            out: path,
        } => decrypt(out, input, path.as_deref()),
        SecretsCommand::Rotate {
            of: input,
            to: recipients,
        } => rotate(out, input, recipients),
        SecretsCommand::Names { of: input } => {
            let variables = read_variables(input)?.1;
            let names: Vec<&str> = variables.names().collect();
            out.json(&json!({ "names": names }));
            names.iter().for_each(|name| out.line(name));
            Ok(())
        }
    }
}

/// Decrypts a secrets file and returns a function that looks up its values by name.
pub(crate) fn load_values(
    file: &Path,
) -> Result<impl Fn(&str) -> Option<Zeroizing<String>> + use<>, Failure> {
    let variables = read_variables(&EncryptedFileArgs {
        file: file.to_owned(),
        identity: None,
    })?
    .1;
    Ok(move |name: &str| variables.get(name).cloned())
}

fn read_variables(input: &EncryptedFileArgs) -> Result<(DecryptedFile, Variables), Failure> {
    let decrypted = decrypt_file(input)?;
    let variables = Variables::parse(&decrypted.bytes)
        .map_err(|reason| Failure::input(format!("{}: {reason}", input.file.display())))?;
    Ok((decrypted, variables))
}

/// The contents of a decrypted file, and whether the file used ASCII armor.
struct DecryptedFile {
    bytes: Zeroizing<Vec<u8>>,
    armored: bool,
}

fn decrypt_file(input: &EncryptedFileArgs) -> Result<DecryptedFile, Failure> {
    let ciphertext = read_bounded(&input.file, MAX_ENCRYPTED_BYTES)?;
    let name = input.file.display().to_string();
    let key = key_for(&ciphertext, input.identity.as_deref(), &name)?;
    Ok(DecryptedFile {
        bytes: decrypt_bytes(&ciphertext, &key, &name)?,
        armored: is_armored(&ciphertext),
    })
}

fn encrypt(
    out: &Out,
    file: &Path,
    recipients: &RecipientArgs,
    path: Option<&Path>,
    replace: bool,
) -> Result<(), Failure> {
    let is_stdin = file == Path::new("-");
    let path = match path {
        Some(path) => path.to_owned(),
        None if is_stdin => {
            return Err(Failure::input(
                "give --out FILE when reading from standard input",
            ));
        }
        None => {
            let mut name = file.as_os_str().to_owned();
            name.push(".age");
            PathBuf::from(name)
        }
    };
    if path.exists() && !replace {
        return Err(Failure::input(format!(
            "{} already exists: pass --replace to overwrite it, or --out FILE",
            path.display()
        )));
    }
    let bytes = if is_stdin {
        read_stdin()?
    } else {
        Zeroizing::new(read_bounded(file, MAX_BYTES)?)
    };
    if is_encrypted(&bytes) {
        return Err(Failure::input(format!(
            "{} is encrypted already: use `obelysk secrets rotate` to change its passphrase or \
             recipients",
            file.display()
        )));
    }
    write_atomic(
        &path,
        &encrypt_bytes(
            &bytes,
            &resolve_recipients(recipients, crate::cli::common::encryption::KEY_VARIABLE)?,
            true,
        )?,
    )?;
    print_written(out, &path, "encrypted")
}

fn read_stdin() -> Result<Zeroizing<Vec<u8>>, Failure> {
    // The buffer never reallocates, so no unwiped copy of the plaintext is left in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_BYTES as usize + 64));
    std::io::stdin()
        .lock()
        .take(MAX_BYTES + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(Failure::input(format!(
            "standard input has more than {MAX_BYTES} bytes, which is too large for a secrets file"
        )));
    }
    Ok(bytes)
}

fn resolve_recipients(recipients: &RecipientArgs, variable: &str) -> Result<Recipients, Failure> {
    if recipients.recipient.is_empty() {
        new_key(variable).and_then(|key: Key| key.recipients())
    } else {
        parse_recipients(&recipients.recipient)
    }
}

fn decrypt(out: &Out, input: &EncryptedFileArgs, path: Option<&Path>) -> Result<(), Failure> {
    let Some(path) = path else {
        if out.json {
            return Err(Failure::input(
                "the decrypted contents cannot be printed as JSON: remove --json, or give --out \
                 FILE",
            ));
        }
        // A closed pipe is an error here, because the reader would be left with a partial file.
        return Ok(std::io::stdout().write_all(&decrypt_file(input)?.bytes)?);
    };
    if path.exists() {
        return Err(Failure::input(format!(
            "{} already exists: remove it, or choose another name",
            path.display()
        )));
    }
    write_private(path, &decrypt_file(input)?.bytes)?;
    print_written(out, path, "decrypted")
}

fn rotate(out: &Out, input: &EncryptedFileArgs, recipients: &RecipientArgs) -> Result<(), Failure> {
    let old = decrypt_file(input)?;
    write_atomic(
        &input.file,
        &encrypt_bytes(
            &old.bytes,
            &resolve_recipients(recipients, NEW_KEY_VARIABLE)?,
            old.armored,
        )?,
    )?;
    print_written(out, &input.file, "re-encrypted")?;
    out.note(
        "older copies of the file, such as those in version control, can still be decrypted with \
         the old key: change the secret values if that matters",
    );
    Ok(())
}

fn print_written(out: &Out, path: &Path, label: &str) -> Result<(), Failure> {
    out.json(&json!({ "file": path }));
    out.field(label, path.display());
    Ok(())
}

//! Encrypts and decrypts files in the `age` format, so that they interoperate with the `age` tool
//! in both directions.
//!
//! This module implements no cryptography of its own, and never puts keys or plaintext into
//! messages.

use super::exit::Failure;
use age::armor::{ArmoredReader, ArmoredWriter, Format};
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, Recipient, scrypt};
use obelysk_files::decode_text;
use obelysk_net::identity::read_private_text;
use std::borrow::Cow;
use std::io::{Read as _, Write as _};
use std::path::Path;
use zeroize::Zeroizing;

/// Environment variable with a passphrase or an `AGE-SECRET-KEY-1…`.
pub(crate) const KEY_VARIABLE: &str = "OBELYSK_SECRETS_KEY";
/// The log2 of the scrypt work factor for new files. One passphrase attempt takes about a second on
/// a typical machine.
const LOG_WORK_FACTOR: u8 = 18;
/// The maximum log2 work factor when decrypting. A file that demands more would block the user for
/// minutes and is rejected.
const MAX_LOG_WORK_FACTOR: u8 = 22;
/// Maximum size of an identity file, far more than any real one needs.
const MAX_IDENTITY_BYTES: u64 = 64 << 10;
/// Prefix of age secret keys, matched case-insensitively.
const SECRET_KEY_PREFIX: &str = "AGE-SECRET-KEY-";
const ARMOR_HEADER: &[u8] = b"-----BEGIN AGE";
const BINARY_HEADER: &[u8] = b"age-encryption.org/";

/// A secret that decrypts files.
pub(crate) enum Key {
    /// A passphrase.
    Passphrase(Zeroizing<String>),
    /// Secret keys, one per line, as `age-keygen` writes them.
    Identities(Zeroizing<String>),
}

/// The recipients to which a file is encrypted.
pub(crate) type Recipients = Vec<Box<dyn Recipient + Send>>;

impl Key {
    /// Interprets user input as a secret key if it has the key prefix, and as a passphrase
    /// otherwise.
    pub(crate) fn parse(text: Zeroizing<String>) -> Result<Self, Failure> {
        if text.is_empty() {
            return Err(Failure::input(
                "an empty passphrase protects nothing: give another",
            ));
        }
        let is_secret_key = text
            .trim_start()
            .get(..SECRET_KEY_PREFIX.len())
            .is_some_and(|head| head.eq_ignore_ascii_case(SECRET_KEY_PREFIX));
        if is_secret_key {
            Self::from_identities(Zeroizing::new(text.trim().to_uppercase()), KEY_VARIABLE)
        } else {
            Ok(Self::Passphrase(text))
        }
    }

    /// Reads an identity file written by `age-keygen`.
    pub(crate) fn from_file(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let text = read_private_text(path, MAX_IDENTITY_BYTES)?;
        let text = text.ok_or_else(|| Failure::input(format!("there is no file {name}")))?;
        Self::from_identities(text, &name)
    }

    fn from_identities(text: Zeroizing<String>, name: &str) -> Result<Self, Failure> {
        // The library's error gives the line number but not the line's content, so it is safe to
        // print.
        let identity_file = IdentityFile::from_buffer(text.as_bytes())
            .map_err(|error| Failure::input(format!("{name}: {error}")))?;
        let has_identities = identity_file
            .into_identities()
            .is_ok_and(|identities| !identities.is_empty());
        if has_identities {
            Ok(Self::Identities(text))
        } else {
            Err(Failure::input(format!(
                "{name} has no line that begins with {SECRET_KEY_PREFIX}"
            )))
        }
    }

    /// Returns the recipients to encrypt to, so that this key can decrypt the result.
    pub(crate) fn recipients(&self) -> Result<Recipients, Failure> {
        match self {
            Self::Passphrase(text) => {
                let mut recipient = scrypt::Recipient::new(text.as_str().into());
                recipient.set_work_factor(LOG_WORK_FACTOR);
                Ok(vec![Box::new(recipient)])
            }
            Self::Identities(text) => {
                let identity_file = IdentityFile::from_buffer(text.as_bytes())?;
                identity_file
                    .to_recipients()
                    .map_err(|error| Failure::input(error.to_string()))
            }
        }
    }

    /// Returns the public keys of the identities, one per line. A passphrase has none.
    pub(crate) fn public_keys(&self) -> Result<String, Failure> {
        let mut lines = Vec::new();
        if let Self::Identities(text) = self {
            IdentityFile::from_buffer(text.as_bytes())?.write_recipients_file(&mut lines)?;
        }
        Ok(String::from_utf8(lines)?)
    }

    fn age_identities(&self) -> Result<Vec<Box<dyn age::Identity + Send + Sync>>, Failure> {
        match self {
            Self::Passphrase(text) => {
                let mut identity = scrypt::Identity::new(text.as_str().into());
                identity.set_max_work_factor(MAX_LOG_WORK_FACTOR);
                Ok(vec![Box::new(identity)])
            }
            Self::Identities(text) => {
                let identity_file = IdentityFile::from_buffer(text.as_bytes())?;
                identity_file
                    .into_identities()
                    .map_err(|error| Failure::input(error.to_string()))
            }
        }
    }
}

/// Parses public keys given on the command line.
pub(crate) fn parse_recipients(recipients: &[String]) -> Result<Recipients, Failure> {
    recipients
        .iter()
        .map(|text| decode_recipient(text).map_err(Failure::input))
        .collect()
}

/// Validates a `--recipient` argument.
pub(crate) fn parse_recipient(text: &str) -> Result<String, String> {
    decode_recipient(text).map_err(|error| error.to_string())?;
    Ok(text.trim().to_owned())
}

/// The reason why a text is not a recipient. The messages never quote it, because it may be a
/// secret key.
#[derive(Debug, thiserror::Error)]
enum RecipientError {
    #[error(
        "this is the secret half of the key pair: give the public key, which begins with age1 and \
         is printed by `age-keygen -y`"
    )]
    SecretKey,
    #[error("give a complete public key that begins with age1")]
    Malformed,
}

fn decode_recipient(text: &str) -> Result<Box<dyn Recipient + Send>, RecipientError> {
    let text = text.trim();
    if text
        .get(..SECRET_KEY_PREFIX.len())
        .is_some_and(|head| head.eq_ignore_ascii_case(SECRET_KEY_PREFIX))
    {
        return Err(RecipientError::SecretKey);
    }
    let text = text.to_lowercase();
    if let Some(recipient) = x25519_recipient(&text) {
        return Ok(recipient);
    }
    let post_quantum: Result<age::pq::Recipient, _> = text.parse();
    post_quantum
        .map(|recipient| Box::new(recipient) as _)
        .map_err(|_| RecipientError::Malformed)
}

#[expect(
    deprecated,
    reason = "every release of `age` supports X25519 keys; post-quantum keys are accepted too"
)]
fn x25519_recipient(text: &str) -> Option<Box<dyn Recipient + Send>> {
    text.parse::<age::x25519::Recipient>()
        .ok()
        .map(|recipient| Box::new(recipient) as _)
}

/// Returns whether the bytes are an age-encrypted file.
pub(crate) fn is_encrypted(bytes: &[u8]) -> bool {
    let bytes = as_written(bytes);
    bytes.starts_with(ARMOR_HEADER) || bytes.starts_with(BINARY_HEADER)
}

/// Returns whether the bytes are an age-encrypted file in ASCII armor.
pub(crate) fn is_armored(bytes: &[u8]) -> bool {
    as_written(bytes).starts_with(ARMOR_HEADER)
}

/// Returns a file as age wrote it. One in ASCII armor may have been saved by an editor or a shell.
fn as_written(bytes: &[u8]) -> Cow<'_, [u8]> {
    let text = (!bytes.starts_with(BINARY_HEADER)).then(|| decode_text(bytes).ok());
    match text.flatten() {
        Some(Cow::Borrowed(text)) => text.trim_start().as_bytes().into(),
        Some(Cow::Owned(text)) => text.trim_start().as_bytes().to_vec().into(),
        None => bytes.into(),
    }
}

fn encryptor(recipients: &Recipients) -> Result<Encryptor, Failure> {
    let recipients = recipients
        .iter()
        .map(|recipient| &**recipient as &dyn Recipient);
    Encryptor::with_recipients(recipients).map_err(|error| {
        Failure::input(format!(
            "these recipients cannot be combined in one file: {error}"
        ))
    })
}

/// Encrypts a file of any size as a stream. The copy appears complete or not at all.
pub(crate) fn encrypt_file(
    source: &Path,
    copy: &Path,
    recipients: &Recipients,
) -> Result<(), Failure> {
    let encryptor = encryptor(recipients)?;
    obelysk_files::replace_with(copy, obelysk_files::Access::Umask, |file| {
        let mut writer = encryptor.wrap_output(file)?;
        std::io::copy(&mut std::fs::File::open(source)?, &mut writer)?;
        writer.finish().map(drop)
    })
    .map_err(|error| Failure::input(format!("cannot write {}: {error}", copy.display())))
}

/// Encrypts bytes to the recipients, in ASCII armor if `armored` is set.
pub(crate) fn encrypt_bytes(
    bytes: &[u8],
    recipients: &Recipients,
    armored: bool,
) -> Result<Vec<u8>, Failure> {
    let encryptor = encryptor(recipients)?;
    let format = if armored {
        Format::AsciiArmor
    } else {
        Format::Binary
    };
    let mut writer = encryptor.wrap_output(ArmoredWriter::wrap_output(Vec::new(), format)?)?;
    writer.write_all(bytes)?;
    Ok(writer.finish()?.finish()?)
}

/// Decrypts a file's bytes. `name` identifies the file in error messages.
pub(crate) fn decrypt_bytes(
    ciphertext: &[u8],
    key: &Key,
    name: &str,
) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let failed = |reason: &str| Failure::input(format!("{name} {reason}"));
    let ciphertext = as_written(ciphertext);
    let decryptor = Decryptor::new(ArmoredReader::new(&*ciphertext))
        .map_err(|error| failed(&describe_error(&error)))?;
    match (key, decryptor.is_scrypt()) {
        (Key::Identities(_), true) => {
            return Err(failed(&format!(
                "is encrypted for a passphrase: set {KEY_VARIABLE} to the passphrase, or leave it \
                 empty to be prompted"
            )));
        }
        (Key::Passphrase(_), false) => {
            return Err(failed(
                "is encrypted for recipients: give a recipient's secret key with --identity FILE",
            ));
        }
        _ => {}
    }
    let identities = key.age_identities()?;
    let decrypted = decryptor.decrypt(
        identities
            .iter()
            .map(|identity| &**identity as &dyn age::Identity),
    );
    let mut reader = decrypted.map_err(|error| failed(&describe_error(&error)))?;
    // The buffer never reallocates, so no unwiped copy of the plaintext is left in memory.
    let mut plaintext = Zeroizing::new(Vec::with_capacity(ciphertext.len()));
    reader
        .read_to_end(&mut plaintext)
        .map_err(|_| failed("is damaged: it was changed or cut short"))?;
    Ok(plaintext)
}

/// Describes a decryption error as a phrase that follows the file name.
fn describe_error(error: &DecryptError) -> String {
    match error {
        DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed => {
            "cannot be decrypted: the passphrase is wrong, or the file was changed".to_owned()
        }
        DecryptError::NoMatchingKeys => {
            "is encrypted for other recipients: none of these secret keys decrypts it".to_owned()
        }
        DecryptError::ExcessiveWork { required, .. } => {
            format!(
                "requires 2^{required} steps per passphrase attempt, but the limit is \
                 2^{MAX_LOG_WORK_FACTOR}"
            )
        }
        DecryptError::InvalidMac => "is damaged: its header was changed".to_owned(),
        _ => "was not written by `age` or `obelysk secrets encrypt`, or is damaged".to_owned(),
    }
}

/// Returns the key for decrypting a file: the identity file if given, otherwise the key in the
/// environment, otherwise a passphrase typed by the user.
pub(crate) fn key_for(
    ciphertext: &[u8],
    identity: Option<&Path>,
    name: &str,
) -> Result<Key, Failure> {
    if let Some(path) = identity {
        return Key::from_file(path);
    }
    if let Some(text) = from_env(KEY_VARIABLE) {
        return Key::parse(text);
    }
    let ciphertext = as_written(ciphertext);
    let decryptor = Decryptor::new(ArmoredReader::new(&*ciphertext));
    if !decryptor
        .map_err(|error| Failure::input(format!("{name} {}", describe_error(&error))))?
        .is_scrypt()
    {
        return Err(Failure::input(format!(
            "{name} is encrypted for recipients: give a recipient's secret key with --identity \
             FILE"
        )));
    }
    Key::parse(prompt_secret(
        &format!("Passphrase of {name}: "),
        KEY_VARIABLE,
    )?)
}

/// Reads a new passphrase or secret key from the environment variable, or else prompts for it
/// twice.
pub(crate) fn new_key(variable: &str) -> Result<Key, Failure> {
    if let Some(text) = from_env(variable) {
        return Key::parse(text);
    }
    let first = prompt_secret("New passphrase: ", variable)?;
    let second = prompt_secret("Repeat the passphrase: ", variable)?;
    if *first != *second {
        Err(Failure::input(
            "the passphrases differ: nothing was written",
        ))
    } else {
        Key::parse(first)
    }
}

fn from_env(variable: &str) -> Option<Zeroizing<String>> {
    std::env::var(variable)
        .ok()
        .filter(|text| !text.is_empty())
        .map(Zeroizing::new)
}

/// Prompts for a secret on the terminal without echoing it.
fn prompt_secret(prompt: &str, variable: &str) -> Result<Zeroizing<String>, Failure> {
    let terminal = console::Term::stderr();
    if !terminal.is_term() {
        return Err(Failure::input(format!(
            "there is no terminal to ask for a passphrase: set {variable}"
        )));
    }
    let _pause = super::output::heartbeat::pause();
    terminal.write_str(prompt)?;
    Ok(Zeroizing::new(terminal.read_secure_line()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::sample;

    /// Generates a secret key. Keys from Debian's `age` are tested in
    /// `coordinator/tests/cli/secrets.rs`.
    fn generate_secret_key() -> String {
        age::secrecy::ExposeSecret::expose_secret(&age::pq::Identity::generate().to_string())
            .to_owned()
    }

    fn key(text: &str) -> Key {
        Key::parse(Zeroizing::new(text.to_owned())).expect("a key")
    }

    fn error_message<T>(outcome: Result<T, Failure>) -> String {
        outcome.err().expect("refused").error.to_string()
    }

    #[test]
    fn only_recipients_can_decrypt_a_file() {
        let recipient_key = key(&generate_secret_key());
        let other_key = key(&generate_secret_key());
        for armored in [false, true] {
            let ciphertext = encrypt_bytes(
                b"A=1",
                &recipient_key.recipients().expect("readers"),
                armored,
            )
            .expect("sealed");
            assert_eq!(
                (is_encrypted(&ciphertext), is_armored(&ciphertext)),
                (true, armored)
            );
            assert_eq!(
                &**decrypt_bytes(&ciphertext, &recipient_key, "it").expect("opens"),
                b"A=1"
            );
            assert!(
                error_message(decrypt_bytes(&ciphertext, &other_key, "it"))
                    .contains("for other recipients")
            );
            assert!(
                error_message(decrypt_bytes(&ciphertext, &key("a word"), "it"))
                    .contains("--identity")
            );
            for offset in sample(12, (0..ciphertext.len()).step_by(7)) {
                let mut changed = ciphertext.clone();
                changed[offset] ^= 1;
                assert!(
                    decrypt_bytes(&changed, &recipient_key, "it").is_err(),
                    "byte {offset} of {}",
                    ciphertext.len()
                );
            }
            assert!(
                decrypt_bytes(&ciphertext[..ciphertext.len() - 3], &recipient_key, "it").is_err()
            );
        }
        let ciphertext = encrypt_bytes(b"A=1", &recipient_key.recipients().expect("readers"), true)
            .expect("sealed");
        // Simulate an editor that adds a byte order mark and CRLF line endings.
        let text = format!(
            "\u{feff}\r\n{}",
            String::from_utf8(ciphertext)
                .expect("armor is ASCII")
                .replace('\n', "\r\n")
        );
        assert_eq!(
            &**decrypt_bytes(text.as_bytes(), &recipient_key, "it").expect("opens"),
            b"A=1"
        );
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(
            &**decrypt_bytes(&utf16, &recipient_key, "it").expect("opens"),
            b"A=1"
        );
    }

    #[test]
    fn secret_keys_are_distinguished_from_passphrases_and_never_printed() {
        assert!(matches!(key("correct horse"), Key::Passphrase(_)));
        let secret = generate_secret_key();
        assert!(matches!(key(&secret), Key::Identities(_)));
        assert!(matches!(
            key(&format!(" {}\r\n", secret.to_lowercase())),
            Key::Identities(_)
        ));
        assert!(
            !error_message(Key::parse(Zeroizing::new(secret[..40].to_owned())))
                .contains(&secret[16..30])
        );
        assert!(error_message(Key::parse(Zeroizing::default())).contains("protects nothing"));
        assert!(parse_recipient(&secret).is_err_and(|text| text.contains("secret half")));
        assert!(parse_recipient("age1short").is_err());
    }
}

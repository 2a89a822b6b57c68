//! Signs and verifies log checkpoints. A checkpoint states the log's size and Merkle root, so that
//! the log cannot later be truncated or replaced undetected.
//!
//! Checkpoints use the C2SP formats `tlog-checkpoint`, `signed-note` and `tlog-cosignature`, which
//! other tools can read. Each has two Ed25519 signatures: one of the text, and one of the text and
//! a timestamp. The timestamp is only the log's claim; recipients should rely on their own time of
//! receipt.

use data_encoding::BASE64;
use obelysk_protocol::transcript::Digest;
use obelysk_response::receipt::{self, TEXT_SIGNATURE};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use std::fmt;
use std::str::FromStr;

/// The type of a signature of the text with a timestamp.
const TIMESTAMPED_SIGNATURE: u8 = 4;
/// Prefix of a signature line.
const SIGNATURE_PREFIX: &str = "\u{2014} ";
/// Prefix of the message that a timestamped signature signs.
const COSIGNATURE_HEADER: &str = "cosignature/v1\ntime ";
/// Size limit, far above any real checkpoint even with third-party signatures.
const MAX_CHECKPOINT_BYTES: usize = 64 << 10;

/// A log's public key and signer name. Its text form is a `signed-note` verifier key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogKey {
    name: String,
    public_key: receipt::LogKey,
}

/// The signed content of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Number of answers in the log.
    pub size: u64,
    /// Merkle root of those answers.
    pub root: Digest,
    /// Signing time by the log's clock; `None` if the timestamped signature was omitted.
    pub unix_s: Option<u64>,
}

/// The reason why a text is not a valid checkpoint of this log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The text is not in the checkpoint format.
    #[error("it is not a checkpoint: expected name, size and root, an empty line, and signatures")]
    Format,
    /// The checkpoint has no signature by this key.
    #[error("it is signed by another log: check the key with the checkpoint's sender")]
    Other,
    /// A signature is invalid.
    #[error("its signature is invalid: it was changed")]
    Forged,
}

impl LogKey {
    /// Creates a log key. The name is derived from the public key.
    fn new(public: [u8; 32]) -> Self {
        let public_key = receipt::LogKey::from_bytes(public);
        Self {
            name: public_key.log_name(),
            public_key,
        }
    }

    /// Returns the key id for a signature type, as `signed-note` defines it.
    fn key_id(&self, signature_type: u8) -> [u8; 4] {
        self.public_key.id(&self.name, signature_type)
    }

    /// Returns the key without the log's name.
    #[must_use]
    pub const fn public_key(&self) -> &receipt::LogKey {
        &self.public_key
    }

    /// Verifies and parses a checkpoint signed by this key.
    ///
    /// # Errors
    /// [`CheckpointError`] if the text is malformed, belongs to another log, or has an invalid
    /// signature.
    pub fn read(&self, text: &str) -> Result<Checkpoint, CheckpointError> {
        // Mail clients and editors may add carriage returns. A valid note contains none.
        let text = text.replace('\r', "");
        let (body, unix_s) = self.verify_note(&text)?;
        let mut lines = body.lines();
        let mut next_line = || lines.next().ok_or(CheckpointError::Format);
        if next_line()? != self.name {
            return Err(CheckpointError::Other);
        }
        let size = next_line()?.parse().map_err(|_| CheckpointError::Format)?;
        let root = BASE64
            .decode(next_line()?.as_bytes())
            .ok()
            .and_then(|root| root.try_into().ok())
            .ok_or(CheckpointError::Format)?;
        Ok(Checkpoint { size, root, unix_s })
    }

    /// Verifies a note's signatures by this key. A note is a text, an empty line and signature
    /// lines, as in `signed-note`. Returns the signed text and the claimed signing time.
    fn verify_note<'t>(&self, text: &'t str) -> Result<(&'t str, Option<u64>), CheckpointError> {
        let separator = text
            .rfind("\n\n")
            .filter(|_| text.len() <= MAX_CHECKPOINT_BYTES)
            .ok_or(CheckpointError::Format)?;
        let body = &text[..=separator];
        let signatures = &text[separator + 2..];
        let mut is_signed = false;
        let mut unix_s = None;
        for line in signatures.lines().filter(|line| !line.is_empty()) {
            let (name, signature) = line
                .strip_prefix(SIGNATURE_PREFIX)
                .and_then(|rest| rest.split_once(' '))
                .ok_or(CheckpointError::Format)?;
            let bytes = BASE64
                .decode(signature.as_bytes())
                .map_err(|_| CheckpointError::Format)?;
            let Some((id, signature)) =
                bytes.split_first_chunk::<4>().filter(|_| name == self.name)
            else {
                continue;
            };
            if *id == self.key_id(TEXT_SIGNATURE) {
                self.verify_signature(body, signature)?;
                is_signed = true;
            } else if *id == self.key_id(TIMESTAMPED_SIGNATURE) {
                let (time, signature) = signature
                    .split_first_chunk()
                    .ok_or(CheckpointError::Forged)?;
                let time = u64::from_be_bytes(*time);
                self.verify_signature(&format!("{COSIGNATURE_HEADER}{time}\n{body}"), signature)?;
                unix_s = Some(time);
            }
        }
        if is_signed {
            Ok((body, unix_s))
        } else {
            Err(CheckpointError::Other)
        }
    }

    fn verify_signature(&self, text: &str, signature: &[u8]) -> Result<(), CheckpointError> {
        let is_valid = self.public_key.has_signed(text, signature);
        is_valid.then_some(()).ok_or(CheckpointError::Forged)
    }
}

impl fmt::Display for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.public_key.to_named(&self.name))
    }
}

impl FromStr for LogKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, public_key) =
            receipt::LogKey::parse_named(text).map_err(|error| error.to_string())?;
        Ok(Self {
            name: name.to_owned(),
            public_key,
        })
    }
}

/// A log's signing key.
pub struct Signer {
    key_pair: Ed25519KeyPair,
    key: LogKey,
}

impl Signer {
    /// Generates a key and returns it with its PKCS#8 encoding for storage. Returns `None` if the
    /// system's random number generator fails.
    #[must_use]
    pub fn generate() -> Option<(Self, Vec<u8>)> {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new()).ok()?;
        Some((Self::open(pkcs8.as_ref())?, pkcs8.as_ref().to_vec()))
    }

    /// Loads a key from its PKCS#8 encoding.
    #[must_use]
    pub fn open(pkcs8: &[u8]) -> Option<Self> {
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8).ok()?;
        let key = LogKey::new(pair.public_key().as_ref().try_into().ok()?);
        Some(Self {
            key_pair: pair,
            key,
        })
    }

    /// Returns the public key that verifies this signer's checkpoints.
    #[must_use]
    pub const fn key(&self) -> &LogKey {
        &self.key
    }

    /// Signs a text, whose first line must say what kind of message it is.
    pub(crate) fn sign_text(&self, text: &str) -> Vec<u8> {
        self.key_pair.sign(text.as_bytes()).as_ref().to_vec()
    }

    /// Signs a checkpoint.
    #[must_use]
    pub fn sign(&self, size: u64, root: &Digest, unix_s: u64) -> String {
        let name = &self.key.name;
        let text = format!("{name}\n{size}\n{}\n", BASE64.encode(root));
        let plain = [&self.key.key_id(TEXT_SIGNATURE)[..], &self.sign_text(&text)].concat();
        let timestamped = [
            &self.key.key_id(TIMESTAMPED_SIGNATURE)[..],
            &unix_s.to_be_bytes(),
            &self.sign_text(&format!("{COSIGNATURE_HEADER}{unix_s}\n{text}")),
        ]
        .concat();
        format!(
            "{text}\n{SIGNATURE_PREFIX}{name} {}\n{SIGNATURE_PREFIX}{name} {}\n",
            BASE64.encode(&plain),
            BASE64.encode(&timestamped)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_verifies_only_unmodified_and_with_its_own_key() {
        let (signer, pkcs8) = Signer::generate().unwrap();
        let (other, _) = Signer::generate().unwrap();
        let text = signer.sign(12, &[5; 32], 1_700_000_000);
        let key: LogKey = signer.key().to_string().parse().unwrap();
        assert_eq!(&key, Signer::open(&pkcs8).unwrap().key());
        let signed = Checkpoint {
            size: 12,
            root: [5; 32],
            unix_s: Some(1_700_000_000),
        };
        assert_eq!(key.read(&text), Ok(signed));
        assert_eq!(key.read(&text.replace('\n', "\r\n")), Ok(signed));
        // Third parties may cosign, and the timestamped signature may be omitted.
        assert_eq!(
            key.read(&(text.clone() + "\u{2014} witness.example AAAAAAAA\n")),
            Ok(signed)
        );
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            key.read(&(lines[..5].join("\n") + "\n")),
            Ok(Checkpoint {
                unix_s: None,
                ..signed
            })
        );
        assert_eq!(other.key().read(&text), Err(CheckpointError::Other));
        assert_eq!(
            key.read(&text.replace("\n12\n", "\n13\n")),
            Err(CheckpointError::Forged)
        );
        for offset in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[offset] ^= 1;
            assert_ne!(
                String::from_utf8(changed).map(|text| key.read(&text)),
                Ok(Ok(signed)),
                "byte {offset}"
            );
        }
        assert_eq!(key.read(""), Err(CheckpointError::Format));
        let key_text = signer.key().to_string();
        assert!(key_text[..key_text.len() - 2].parse::<LogKey>().is_err());
    }

    /// Uses a test vector from Go's `golang.org/x/mod/sumdb/note`.
    #[test]
    fn notes_of_other_tools_are_read() {
        let key: LogKey = "PeterNeumann+c74f20a3+ARpc2QcUPDhMQegwxbzhKqiBfsVkmqq/LDE4izWy10TW"
            .parse()
            .unwrap();
        let body = "If you think cryptography is the answer to your problem,\nthen you don't know \
                    what your problem is.\n";
        let signature = "x08go/ZJkuBS9UG/\
             SffcvIAQxVBtiFupLLr8pAcElZInNIuGUgYN1FFYC2pZSNXgKvqfqdngotpRZb6KE6RyyBwJnAM=";
        assert_eq!(
            key.verify_note(&format!("{body}\n\u{2014} PeterNeumann {signature}\n")),
            Ok((body, None))
        );
    }
}

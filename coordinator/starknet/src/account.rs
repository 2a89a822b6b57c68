//! Loads the Starknet account that signs transactions: an address and a Stark private key, from an
//! account file, a keystore or the environment. The key is never displayed.

mod third_party;

use crate::fee::Bid;
use crate::paymaster::Paymaster;
use crate::terminal::{note, secret};
use crate::variables::variable;
use crate::{ChainError, keystore};
use serde::Deserialize;
use starknet_rust_core::crypto::{EcdsaSignError, Signature};
use starknet_rust_core::types::Felt;
use starknet_rust_signers::{
    Infallible, Signer, SignerInteractivityContext, SigningKey, VerifyingKey,
};
use std::fmt;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use third_party::KeySource;
use zeroize::Zeroizing;

/// Environment variable with the account's address.
pub const ADDRESS: &str = "OBELYSK_STARKNET_ADDRESS";
/// Environment variable with the account's private key.
pub const KEY: &str = "OBELYSK_STARKNET_KEY";
/// Environment variable with the password of a keystore.
pub const PASSWORD: &str = "OBELYSK_STARKNET_PASSWORD";
/// Names that other tools use for the address and key variables. They are read only if neither
/// Obelysk variable is set.
pub(crate) const FALLBACK_VARIABLES: (&str, &str) =
    ("STARKNET_ACCOUNT_ADDRESS", "STARKNET_PRIVATE_KEY");
/// Maximum size of an account, keystore or password file.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// Order of the Stark curve. Private keys must be smaller.
const CURVE_ORDER: Felt =
    Felt::from_hex_unchecked("0x800000000000010ffffffffffffffffb781126dcae7b2321e66a241adc64d2f");

/// An account that can sign. Its key is wiped when it is dropped.
pub struct Account {
    address: Felt,
    key: Zeroizing<[u8; 32]>,
    paymaster: Option<Paymaster>,
    bid: Bid,
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Account({:#x}, key hidden)", self.address)
    }
}

/// Options that specify where to load an account from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// Account file: JSON with `address` and either `private_key` or `keystore` (a path relative to
    /// the file), or an account file of sncast or starkli.
    pub file: Option<PathBuf>,
    /// Name of the account to use if the file contains several.
    pub name: Option<String>,
    /// Network whose account is selected from the file.
    pub network: Option<String>,
    /// Keystore with the encrypted key. The address comes from `address` or from the environment.
    pub keystore: Option<PathBuf>,
    /// File with the keystore's password. If unset, the password comes from the environment or from
    /// a prompt.
    pub password_file: Option<PathBuf>,
    /// Address for a keystore, in hexadecimal.
    pub address: Option<String>,
}

/// Whether a file that other users can read causes an error or only a warning. Other tools write
/// their account files world-readable.
#[derive(Clone, Copy)]
pub(crate) enum PermissionCheck {
    Enforce,
    Warn,
}

/// An account and, if its key came from a keystore, the bytes of that keystore.
pub(crate) type LoadedAccount = (Account, Option<Zeroizing<Vec<u8>>>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccountFile {
    address: String,
    #[serde(default)]
    private_key: Option<Zeroizing<String>>,
    #[serde(default)]
    keystore: Option<PathBuf>,
}

impl Account {
    /// Creates an account from its address and private key.
    ///
    /// # Errors
    /// Fails if the key is zero or not below the order of the curve.
    pub fn new(address: Felt, key: &Felt) -> Result<Self, ChainError> {
        if !is_valid_key(key) {
            return Err(account_error(
                "private key",
                "it is not a valid key for the Stark curve: check that it was copied correctly",
            ));
        }
        Ok(Self {
            address,
            key: Zeroizing::new(key.to_bytes_be()),
            paymaster: None,
            bid: Bid::default(),
        })
    }

    /// Sets a paymaster, a service that submits and pays for the account's contract calls. The
    /// account still sends class declarations itself.
    #[must_use]
    pub fn with_paymaster(self, paymaster: Option<Paymaster>) -> Self {
        Self { paymaster, ..self }
    }

    /// Sets the fee bid, that is, the tip and safety margins, of the account's transactions.
    #[must_use]
    pub fn with_bid(self, bid: Bid) -> Self {
        Self { bid, ..self }
    }

    pub(crate) fn bid(&self) -> Bid {
        self.bid
    }

    /// Returns the private key in the hexadecimal form used in account files.
    pub(crate) fn key_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{:#x}", Felt::from_bytes_be(&self.key)))
    }

    /// Returns the paymaster that submits the account's calls, if there is one.
    pub(crate) fn paymaster(&self) -> Option<&Paymaster> {
        self.paymaster.as_ref()
    }

    /// Loads an account from the source's file if it has one, otherwise from its keystore,
    /// otherwise from the environment.
    ///
    /// # Errors
    /// Fails if no account is given, if a file is missing, malformed or readable by other users, or
    /// if the password is wrong. Error messages never contain the secrets that were read.
    pub fn load(source: &Source) -> Result<Self, ChainError> {
        Ok(Self::read(source, PermissionCheck::Enforce)?.0)
    }

    /// Like [`Self::load`], but also returns the keystore's bytes if the key came from a keystore.
    pub(crate) fn read(
        source: &Source,
        permission_check: PermissionCheck,
    ) -> Result<LoadedAccount, ChainError> {
        if let Some(path) = &source.file {
            return Self::from_file(path, source, permission_check);
        }
        // Never combine an address from one pair of variables with a key from the other.
        let (address_variable, key_variable) = if variable(ADDRESS).or(variable(KEY)).is_some() {
            (ADDRESS, KEY)
        } else {
            FALLBACK_VARIABLES
        };
        let address = source
            .address
            .clone()
            .or_else(|| variable(address_variable).map(|text| text.to_string()));
        let Some(address) = address else {
            return Err(account_error(
                "account",
                format!("none was given: give --account FILE, or set {ADDRESS} and {KEY}"),
            ));
        };
        let address = parse_hex("address", &address)?;
        if let Some(path) = &source.keystore {
            return open_keystore(address, path, source, permission_check);
        }
        match variable(key_variable) {
            Some(text) => from_plain_key(address, &parse_hex(key_variable, &text)?),
            None => Err(account_error(
                "account",
                format!("an address was given without a key: set {KEY}, or give --keystore FILE"),
            )),
        }
    }

    fn from_file(
        path: &Path,
        source: &Source,
        permission_check: PermissionCheck,
    ) -> Result<LoadedAccount, ChainError> {
        let name = path.display().to_string();
        let text = read_text(path, permission_check)?;
        // serde's error messages may quote the offending value, which could be the key, so they are
        // not passed on.
        let file: AccountFile = match serde_json::from_str(&text) {
            Ok(file) => file,
            Err(e) => {
                let position = format!("line {} column {}", e.line(), e.column());
                let expected_format = "an account file must be JSON with \"address\" and either \
                                       \"private_key\" or \"keystore\", or an sncast or starkli \
                                       account file";
                let selected_account = third_party::select_account(
                    text.as_bytes(),
                    source.network.as_deref(),
                    source.name.as_deref(),
                );
                let selected_account = selected_account
                    .ok_or_else(|| account_error(&name, format!("{position}: {expected_format}")))?
                    .map_err(|reason| account_error(&name, reason.to_string()))?;
                let address = parse_hex(&format!("address in {name}"), &selected_account.address)?;
                return match (selected_account.key, &source.keystore) {
                    (_, Some(keystore)) => {
                        open_keystore(address, keystore, source, permission_check)
                    }
                    (KeySource::Inline(key), None) => from_plain_key(
                        address,
                        &parse_hex(&format!("private_key in {name}"), &key)?,
                    ),
                    (KeySource::Keystore(Some(keystore)), None) => open_keystore(
                        address,
                        &resolve_relative(path, &keystore),
                        source,
                        permission_check,
                    ),
                    (KeySource::Keystore(None), None) => Err(account_error(
                        &name,
                        "its key is in a keystore: give --keystore FILE, too",
                    )),
                };
            }
        };
        if source.keystore.is_some() {
            return Err(account_error(
                &name,
                "the account file already specifies its key: remove --keystore",
            ));
        }
        let address = parse_hex(&format!("address in {name}"), &file.address)?;
        match (file.private_key, file.keystore) {
            (Some(key), None) => from_plain_key(
                address,
                &parse_hex(&format!("private_key in {name}"), &key)?,
            ),
            (None, Some(keystore)) => open_keystore(
                address,
                &resolve_relative(path, &keystore),
                source,
                permission_check,
            ),
            _ => Err(account_error(
                &name,
                "the file must contain either \"private_key\" or \"keystore\", but not both",
            )),
        }
    }

    /// Returns the account's address.
    pub fn address(&self) -> Felt {
        self.address
    }

    /// Returns the public key, in the form that account contracts store.
    pub fn public_key(&self) -> Felt {
        self.signing_key().verifying_key().scalar()
    }

    fn signing_key(&self) -> SigningKey {
        SigningKey::from_secret_scalar(Felt::from_bytes_be(&self.key))
    }

    /// Signs a hash. Signing is deterministic, so an identical transaction can be rebuilt after a
    /// crash.
    ///
    /// # Errors
    /// Fails if the hash is not below 2^251, which happens for a transaction hash only with
    /// negligible probability.
    pub fn sign(&self, hash: Felt) -> Result<Vec<Felt>, ChainError> {
        let signature = self.signing_key().sign(&hash).map_err(|e| {
            ChainError::Input(format!(
                "hash {hash:#x} cannot be signed ({e}): repeat the command"
            ))
        })?;
        Ok(vec![signature.r, signature.s])
    }
}

/// Signs for starknet-rust's accounts. Unlike its `LocalWallet`, this borrows the key, so no copy
/// is left on the heap without being wiped.
pub(crate) struct AccountSigner<'a>(pub(crate) &'a Account);

#[async_trait::async_trait]
impl Signer for AccountSigner<'_> {
    type GetPublicKeyError = Infallible;
    type SignError = EcdsaSignError;

    async fn get_public_key(&self) -> Result<VerifyingKey, Infallible> {
        Ok(self.0.signing_key().verifying_key())
    }

    async fn sign_hash(&self, hash: &Felt) -> Result<Signature, EcdsaSignError> {
        self.0.signing_key().sign(hash)
    }

    fn is_interactive(&self, _context: SignerInteractivityContext<'_>) -> bool {
        false
    }
}

/// Returns whether a number is a valid private key for the Stark curve.
pub(crate) fn is_valid_key(key: &Felt) -> bool {
    *key != Felt::ZERO && *key < CURVE_ORDER
}

fn account_error(subject: &str, reason: impl Into<String>) -> ChainError {
    ChainError::Account {
        what: subject.to_owned(),
        reason: reason.into(),
    }
}

/// Resolves a path given in `file` relative to that file's folder.
fn resolve_relative(file: &Path, path: &Path) -> PathBuf {
    file.parent()
        .map_or_else(|| path.to_owned(), |folder| folder.join(path))
}

fn parse_hex(label: &str, text: &str) -> Result<Felt, ChainError> {
    crate::number::parse_hex(text.trim())
        .ok_or_else(|| account_error(label, "it is not a hexadecimal number that begins with 0x"))
}

fn from_plain_key(address: Felt, key: &Felt) -> Result<LoadedAccount, ChainError> {
    Ok((Account::new(address, key)?, None))
}

fn open_keystore(
    address: Felt,
    path: &Path,
    source: &Source,
    permission_check: PermissionCheck,
) -> Result<LoadedAccount, ChainError> {
    let bytes = Zeroizing::new(read_text(path, permission_check)?.as_bytes().to_vec());
    let password = match &source.password_file {
        Some(file) => {
            let text = read_text(file, PermissionCheck::Enforce)?;
            Zeroizing::new(text.trim_end_matches(['\r', '\n']).to_owned())
        }
        None => variable(PASSWORD)
            .or_else(|| secret(&format!("password of {}: ", path.display())))
            .ok_or_else(|| {
                account_error(
                    &path.display().to_string(),
                    format!("no password: set {PASSWORD} or give --password-file FILE"),
                )
            })?,
    };
    let key = keystore::open(&bytes, password.as_bytes())
        .map_err(|reason| account_error(&path.display().to_string(), reason.to_string()))?;
    Ok((Account::new(address, &key)?, Some(bytes)))
}

/// Reads a small file that contains a secret.
///
/// # Errors
/// Fails if the file is missing, larger than 64 KiB, or readable by other users.
pub fn read_secret(path: &Path) -> Result<Zeroizing<Vec<u8>>, ChainError> {
    read_private(path, PermissionCheck::Enforce)
}

/// Like [`read_secret`], for a text file.
fn read_text(
    path: &Path,
    permission_check: PermissionCheck,
) -> Result<Zeroizing<String>, ChainError> {
    let bytes = read_private(path, permission_check)?;
    let text = obelysk_files::decode_text(&bytes)
        .map_err(|error| account_error(&path.display().to_string(), error.to_string()))?;
    Ok(Zeroizing::new(text.into_owned()))
}

/// Reads a file that should be readable only by its owner.
fn read_private(
    path: &Path,
    permission_check: PermissionCheck,
) -> Result<Zeroizing<Vec<u8>>, ChainError> {
    let name = path.display().to_string();
    let read_error = |e: std::io::Error| account_error(&name, format!("cannot be read ({e})"));
    let file = std::fs::File::open(path).map_err(read_error)?;
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = file.metadata().map_err(read_error)?.permissions().mode();
        if mode & 0o077 != 0 {
            let permission_error = account_error(
                &name,
                format!(
                    "others may read it (mode {:03o}): run `chmod 600 {name}`",
                    mode & 0o777
                ),
            );
            match permission_check {
                PermissionCheck::Enforce => return Err(permission_error),
                PermissionCheck::Warn => note(&permission_error.to_string()),
            }
        }
    }
    let mut bytes = Zeroizing::new(Vec::new());
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(read_error)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(account_error(
            &name,
            format!("longer than {MAX_FILE_BYTES} bytes: this is probably the wrong file"),
        ));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;

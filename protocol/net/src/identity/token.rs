//! One-time join tokens: a line of text that admits a new machine to a cluster. Parsing never
//! panics, whatever the input.
//!
//! A token is `obelysk1` followed by the base32 encoding of: version (1 byte), cluster (16),
//! SHA-256 of the authority's public key (32), token id (16), Ed25519 seed (32), expiry (8,
//! little-endian, Unix seconds), number of addresses (1), each address after its length (2), and
//! the first 4 bytes of the BLAKE3 hash of all this. The seed is the secret: it is used for signing
//! and is never sent to the coordinator.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_wire::{MAX_ADDRESS_BYTES, MAX_ADDRESSES};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use zeroize::Zeroizing;

use super::{ClusterId, Id, TokenId};
use crate::address::CoordinatorAddress;
use crate::transport::Fingerprint;

/// Prefix of every token. The base32 alphabet does not contain `1`.
const PREFIX: &str = "obelysk1";
/// Version of the binary layout.
const VERSION: u8 = 1;
/// Separates the checksum from other digests of the same bytes.
const CHECKSUM_DOMAIN: &[u8] = b"obelysk token checksum\0";
const CHECKSUM_BYTES: usize = 4;
/// Maximum length of a token: the most and longest addresses in base32, plus space for the fields
/// of a later version.
pub const MAX_TOKEN_BYTES: usize = 8192;

/// The reason why a token cannot be parsed or created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not look like a token.
    #[error(
        "this is not a token (a token starts with `{PREFIX}`); copy the whole line that `obelysk \
         cluster token create` printed"
    )]
    NotAToken,
    /// The checksum is wrong.
    #[error(
        "this token is cut off or mistyped; copy it again, whole, from \
         `obelysk cluster token create`"
    )]
    Damaged,
    /// The token was created by a release with another format.
    #[error(
        "this token has version {theirs}, but this release reads version {VERSION}; install the \
         same release on both machines"
    )]
    Version {
        /// The token's format version.
        theirs: u8,
    },
    /// The checksum is correct, but the content is invalid.
    #[error("this token is not usable: {0}; make a new one with `obelysk cluster token create`")]
    Senseless(&'static str),
    /// The system's random number generator failed.
    #[error("cannot create a token: the system's random number generator failed")]
    NoRandom,
}

/// A join token, including its secret.
#[derive(Clone)]
pub struct Token {
    /// The cluster that the token is valid for.
    pub cluster: ClusterId,
    /// SHA-256 of the authority's public key: a new machine's only trust anchor.
    pub pin: Fingerprint,
    /// The token's id, which is not secret.
    pub id: TokenId,
    /// Time of expiry, in Unix seconds by the coordinator's clock.
    pub expires_unix_s: u64,
    /// The coordinators' addresses, as `host:port`.
    pub addresses: Vec<String>,
    seed: Zeroizing<[u8; 32]>,
}

/// The secret seed of a token that the coordinator has not issued yet.
pub struct TokenSeed(Zeroizing<[u8; 32]>);

impl TokenSeed {
    /// Generates a random seed.
    ///
    /// # Errors
    /// [`TokenError::NoRandom`] if the system's random number generator fails.
    pub fn generate() -> Result<Self, TokenError> {
        let mut seed = Zeroizing::new([0; 32]);
        SystemRandom::new()
            .fill(seed.as_mut_slice())
            .map_err(|_| TokenError::NoRandom)?;
        Ok(Self(seed))
    }

    /// Returns the public key, which the cluster stores.
    ///
    /// # Errors
    /// [`TokenError::Senseless`] if no key can be derived from the seed.
    pub fn public_key(&self) -> Result<[u8; 32], TokenError> {
        let key = key_from_seed(&self.0)?;
        key.public_key()
            .as_ref()
            .try_into()
            .map_err(|_| TokenError::Senseless("its key has the wrong length"))
    }

    /// Builds the token from this seed and the fields that the coordinator returned.
    #[must_use]
    pub fn build_token(
        self,
        cluster: ClusterId,
        pin: Fingerprint,
        id: TokenId,
        expires_unix_s: u64,
        addresses: Vec<String>,
    ) -> Token {
        Token {
            cluster,
            pin,
            id,
            expires_unix_s,
            addresses,
            seed: self.0,
        }
    }
}

fn key_from_seed(seed: &[u8; 32]) -> Result<Ed25519KeyPair, TokenError> {
    Ed25519KeyPair::from_seed_unchecked(seed)
        .map_err(|_| TokenError::Senseless("no key can be derived from its seed"))
}

impl Token {
    /// Returns the key that signs join statements.
    pub(super) fn key(&self) -> Result<Ed25519KeyPair, TokenError> {
        key_from_seed(&self.seed)
    }

    /// Derives another secret from the seed. The coordinator, which has only the public key, cannot.
    pub(super) fn derive_secret(&self, context: &str, label: &[u8]) -> Zeroizing<[u8; 32]> {
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(self.seed.as_slice()).update(label);
        Zeroizing::new(hasher.finalize().into())
    }

    /// Returns the coordinators' addresses, each with the pinned fingerprint.
    ///
    /// # Errors
    /// [`TokenError::Senseless`] for an invalid address.
    pub fn coordinator_addresses(&self) -> Result<Vec<CoordinatorAddress>, TokenError> {
        let parse = |address: &String| {
            CoordinatorAddress::from_host_port(address, self.pin)
                .map_err(|_| TokenError::Senseless("it contains an invalid address"))
        };
        self.addresses.iter().map(parse).collect()
    }

    /// Encodes the token as the line of text to give to the new machine. The line is secret.
    #[must_use]
    pub fn to_line(&self) -> Zeroizing<String> {
        let mut bytes = Zeroizing::new(vec![VERSION]);
        let pin = self.pin.bytes();
        let expires = self.expires_unix_s.to_le_bytes();
        for part in [
            &self.cluster.0[..],
            &pin,
            &self.id.0,
            self.seed.as_slice(),
            &expires,
        ] {
            bytes.extend_from_slice(part);
        }
        bytes.push(u8::try_from(self.addresses.len()).unwrap_or(u8::MAX));
        for address in &self.addresses {
            bytes.extend_from_slice(
                &u16::try_from(address.len())
                    .unwrap_or(u16::MAX)
                    .to_le_bytes(),
            );
            bytes.extend_from_slice(address.as_bytes());
        }
        let checksum_bytes = checksum(&bytes);
        bytes.extend_from_slice(&checksum_bytes);
        let text = Zeroizing::new(BASE32_NOPAD.encode(&bytes));
        Zeroizing::new(format!("{PREFIX}{}", text.to_ascii_lowercase()))
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = blake3::Hasher::new()
        .update(CHECKSUM_DOMAIN)
        .update(bytes)
        .finalize();
    let [a, b, c, d, ..] = *digest.as_bytes();
    [a, b, c, d]
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        // `cluster token create` prints this command, and people save its whole output.
        let text = text.strip_prefix("obelysk node join ").unwrap_or(text);
        if text.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::NotAToken);
        }
        let head = text
            .get(..PREFIX.len())
            .filter(|head| head.eq_ignore_ascii_case(PREFIX))
            .ok_or(TokenError::NotAToken)?;
        let body = Zeroizing::new(text[head.len()..].to_ascii_uppercase());
        let bytes = Zeroizing::new(
            BASE32_NOPAD
                .decode(body.as_bytes())
                .map_err(|_| TokenError::Damaged)?,
        );
        let (payload, checksum_bytes) = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .ok_or(TokenError::Damaged)?;
        if *checksum_bytes != checksum(payload) {
            return Err(TokenError::Damaged);
        }
        let mut reader = Reader::new(payload);
        match reader.u8().map_err(ends_early)? {
            VERSION => read_token(reader),
            theirs => Err(TokenError::Version { theirs }),
        }
    }
}

fn ends_early(_: BytesError) -> TokenError {
    TokenError::Senseless("it ends early")
}

fn read_token(mut reader: Reader<'_>) -> Result<Token, TokenError> {
    let cluster = Id(reader.array().map_err(ends_early)?);
    let pin = Fingerprint::from_bytes(reader.array().map_err(ends_early)?);
    let id = Id(reader.array().map_err(ends_early)?);
    let seed = Zeroizing::new(reader.array().map_err(ends_early)?);
    let expires_unix_s = reader.u64().map_err(ends_early)?;
    let address_count = reader.u8().map_err(ends_early)?;
    if address_count == 0 || usize::from(address_count) > MAX_ADDRESSES {
        return Err(TokenError::Senseless(
            "it names no coordinator, or too many",
        ));
    }
    let addresses = (0..address_count)
        .map(|_| read_address(&mut reader))
        .collect::<Result<_, _>>()?;
    if reader.remaining() > 0 {
        return Err(TokenError::Senseless("it has trailing bytes"));
    }
    let token = Token {
        cluster,
        pin,
        id,
        expires_unix_s,
        addresses,
        seed,
    };
    token.coordinator_addresses()?;
    Ok(token)
}

fn read_address(reader: &mut Reader<'_>) -> Result<String, TokenError> {
    let length = usize::from(u16::from_le_bytes(reader.array().map_err(ends_early)?));
    let text = reader.take(length).map_err(ends_early)?;
    if length > MAX_ADDRESS_BYTES || !text.iter().all(u8::is_ascii_graphic) {
        return Err(TokenError::Senseless("it contains an invalid address"));
    }
    Ok(text.iter().copied().map(char::from).collect())
}

impl fmt::Debug for Token {
    /// Never prints the seed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token")
            .field("id", &self.id)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for TokenSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSeed(…)")
    }
}

//! Derives a wallet's keys from a recovery phrase, or a subset of them from a viewing key. [`Keys`]
//! implements neither `Debug` nor `Display`, so it cannot be printed by accident.

use crate::address::{
    DIGEST_BYTES, decode_bech32, digest_from_bytes, digest_to_bytes, encode_bech32, has_prefix,
};
use crate::random::{SAMPLE_BYTES, sample_digest};
use crate::{Address, PoolError, memo, phrase};
use obelysk_notes::{Digest, owner};
use ring::hkdf::{HKDF_SHA512, KeyType, Prk, Salt};
use zeroize::Zeroizing;

/// HKDF salt that separates these keys from anything else derived from the same phrase.
const SALT: &[u8] = b"obelysk pool keys 1";
const INCOMING_PREFIX: &str = "obkincoming";
const FULL_PREFIX: &str = "obkfull";

/// The address and secret keys of a wallet.
pub struct Keys {
    address: Address,
    /// Viewing key, which decrypts memos (the encrypted contents of notes).
    pub(crate) viewing: Zeroizing<[u8; 32]>,
    /// Nullifier key, which shows which notes are spent.
    pub(crate) nullifier: Option<Digest>,
    /// Spend key, which together with the nullifier key authorises spends.
    pub(crate) spend: Option<Digest>,
}

impl Keys {
    /// Derives the keys from a lower-case recovery phrase or from a viewing key.
    ///
    /// # Errors
    /// Fails if `secret` is neither a valid phrase nor a valid viewing key.
    pub fn read(secret: &str) -> Result<Self, PoolError> {
        if Self::is_viewing_key(secret) {
            let invalid = || {
                PoolError::Input(
                    "the viewing key is mistyped or truncated: copy it again".to_owned(),
                )
            };
            return Self::from_viewing_key(secret).ok_or_else(invalid);
        }
        let root = Salt::new(HKDF_SHA512, SALT).extract(&*phrase::seed(secret)?);
        let spend = sample_digest(&*derive_key_bytes(&root, "spend key")?);
        let nullifier = sample_digest(&*derive_key_bytes(&root, "nullifier key")?);
        let mut viewing = Zeroizing::new([0; 32]);
        viewing.copy_from_slice(&derive_key_bytes(&root, "viewing key")?[..32]);
        let address = Address {
            owner: owner(&spend, &nullifier),
            viewing: memo::public_key(&viewing)?,
        };
        Ok(Self {
            address,
            viewing,
            nullifier: Some(nullifier),
            spend: Some(spend),
        })
    }

    pub(crate) fn is_viewing_key(secret: &str) -> bool {
        has_prefix(secret, INCOMING_PREFIX) || has_prefix(secret, FULL_PREFIX)
    }

    fn from_viewing_key(text: &str) -> Option<Self> {
        let is_full_key = has_prefix(text, FULL_PREFIX);
        let bytes = decode_bech32(
            if is_full_key {
                FULL_PREFIX
            } else {
                INCOMING_PREFIX
            },
            text,
        )?;
        let (owner, rest) = bytes.split_at_checked(DIGEST_BYTES)?;
        let (viewing, rest) = rest.split_first_chunk::<32>()?;
        let nullifier = match (is_full_key, rest.len()) {
            (true, DIGEST_BYTES) => Some(digest_from_bytes(rest)?),
            (false, 0) => None,
            _ => return None,
        };
        let address = Address {
            owner: digest_from_bytes(owner)?,
            viewing: memo::public_key(viewing).ok()?,
        };
        Some(Self {
            address,
            viewing: Zeroizing::new(*viewing),
            nullifier,
            spend: None,
        })
    }

    /// Returns the address at which this wallet receives payments.
    pub fn address(&self) -> Address {
        self.address
    }

    /// Encodes the incoming viewing key, which shows received notes, or with `full` the full
    /// viewing key, which also shows spends. Returns `None` if the full key is requested and this
    /// wallet lacks the nullifier key.
    pub(crate) fn viewing_key(&self, full: bool) -> Option<Zeroizing<String>> {
        let owner = digest_to_bytes(&self.address.owner);
        if full {
            Some(encode_bech32(
                FULL_PREFIX,
                &[&owner, &*self.viewing, &digest_to_bytes(&self.nullifier?)],
            ))
        } else {
            Some(encode_bech32(INCOMING_PREFIX, &[&owner, &*self.viewing]))
        }
    }

    /// Returns the kind of keys, as named in reports.
    pub(crate) fn kind(&self) -> &'static str {
        match (self.spend, self.nullifier) {
            (Some(_), _) => "spending",
            (None, Some(_)) => "full",
            (None, None) => "incoming",
        }
    }
}

/// Tells HKDF how many bytes to output.
struct OutputLength;

impl KeyType for OutputLength {
    fn len(&self) -> usize {
        SAMPLE_BYTES
    }
}

fn derive_key_bytes(root: &Prk, label: &str) -> Result<Zeroizing<[u8; SAMPLE_BYTES]>, PoolError> {
    let mut bytes = Zeroizing::new([0; SAMPLE_BYTES]);
    let filled = root
        .expand(&[label.as_bytes()], OutputLength)
        .and_then(|output| output.fill(&mut *bytes));
    filled
        .map(|()| bytes)
        .map_err(|_| PoolError::Internal(format!("cannot derive the {label}")))
}

#[cfg(test)]
pub mod tests;

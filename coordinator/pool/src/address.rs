//! Parses and formats the values that users exchange: wallet addresses, payment openings and
//! Starknet accounts. The first two use Bech32m, whose checksum catches typos.
//!
//! A note is a hidden amount in the shielded pool. Its opening is the content behind its
//! commitment, and its memo is that content encrypted to the owner.

use crate::{PoolError, memo};
use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32m, Hrp};
use obelysk_notes::{Digest, Note};
use obelysk_starknet::Felt;
use obelysk_starknet::command::felt;
use std::fmt;
use std::str::FromStr;
use zeroize::Zeroizing;

/// Size of an encoded digest.
pub const DIGEST_BYTES: usize = 31;
const ADDRESS_PREFIX: &str = "obk";
const OPENING_PREFIX: &str = "obkpay";

/// A wallet's address: the owner of its notes, and the key to which their memos are encrypted. Both
/// parts may be public.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The owner digest: the hash of the wallet's spend key and nullifier key.
    pub owner: Digest,
    /// The public viewing key (X25519), to which memos are encrypted.
    pub viewing: [u8; 32],
}

impl Address {
    /// Parses `--to` and `--to-viewing-key`: either a full address, or its two parts in
    /// hexadecimal.
    pub(crate) fn from_args(to: &str, viewing: Option<&str>) -> Result<Self, PoolError> {
        let input_error = |reason: &str| PoolError::Input(reason.to_owned());
        let Some(viewing) = viewing.map(str::trim) else {
            return to.parse();
        };
        let owner = felt(to.trim())
            .ok()
            .and_then(|owner| Digest::from_felt(&owner).ok());
        let owner = owner.ok_or_else(|| {
            input_error(
                "with a viewing key, the payee must be the `owner` shown by `pool wallet info`, \
                 like 0x2a…",
            )
        })?;
        let viewing = hex::decode(viewing.trim_start_matches("0x")).ok();
        let viewing = viewing.and_then(|bytes| bytes.try_into().ok());
        let viewing = viewing.ok_or_else(|| {
            input_error(
                "the viewing key is the `public_viewing_key` of `pool wallet info`: 64 hexadecimal \
                 digits",
            )
        })?;
        Self { owner, viewing }.validated()
    }

    /// Whether a text has the prefix of a wallet address.
    pub(crate) fn has_address_prefix(text: &str) -> bool {
        has_prefix(text, ADDRESS_PREFIX)
    }

    fn validated(self) -> Result<Self, PoolError> {
        memo::check_key(&self.viewing).map(|()| self)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode_bech32(
            ADDRESS_PREFIX,
            &[&digest_to_bytes(&self.owner), &self.viewing],
        ))
    }
}

impl FromStr for Address {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let parsed = decode_bech32(ADDRESS_PREFIX, text).and_then(|bytes| {
            let (owner, viewing) = bytes.split_at_checked(DIGEST_BYTES)?;
            Some(Self {
                owner: digest_from_bytes(owner)?,
                viewing: viewing.try_into().ok()?,
            })
        });
        // The input may be a secret key pasted by mistake, so the error does not echo it.
        let reason = match parsed {
            Some(address) => return address.validated(),
            None if Self::has_address_prefix(text) => {
                "the payee's address is mistyped or cut off: copy it again"
            }
            None => {
                "the payee is not a wallet address, which begins with obk1; to pay a Starknet \
                 account, use `pool withdraw`"
            }
        };
        Err(PoolError::Input(reason.to_owned()))
    }
}

/// Encodes a note's opening as text. Its holder can check that this note is in the pool, and
/// nothing else.
pub(crate) fn encode_opening(note: &Note) -> String {
    encode_bech32(
        OPENING_PREFIX,
        &[&digest_to_bytes(&note.owner), &memo::encode_note(note)],
    )
    .to_string()
}

/// Decodes the output of [`encode_opening`].
pub(crate) fn decode_opening(text: &str) -> Result<Note, PoolError> {
    let parsed = decode_bech32(OPENING_PREFIX, text).and_then(|bytes| {
        let (owner, note_bytes) = bytes.split_at_checked(DIGEST_BYTES)?;
        memo::decode_note(digest_from_bytes(owner)?, note_bytes)
    });
    parsed.ok_or_else(|| {
        PoolError::Input(
            "that is not a payment opening, which begins with obkpay1: copy it again".to_owned(),
        )
    })
}

/// Parses the Starknet account that is to receive tokens. Accounts have no checksum, so only
/// impossible values are rejected.
pub(crate) fn parse_account(text: &str) -> Result<Felt, PoolError> {
    let text = text.trim().to_ascii_lowercase();
    let reason = match felt(&text)
        .ok()
        .filter(|_| text.starts_with("0x"))
        .map(|parsed| (parsed, parsed.bits()))
    {
        // The ranges are bit lengths: an Ethereum address has 160 bits, a Starknet one at most 251.
        Some((parsed, 161..=251)) => return Ok(parsed),
        Some((_, ..=160)) => {
            "the account's address is too short for Starknet: is it cut off, or an Ethereum \
             address?"
        }
        _ if Address::has_address_prefix(&text) => {
            "that is the address of a wallet, which is paid by `pool transfer`; accounts begin \
             with 0x"
        }
        _ => "that is not a Starknet account: write its address like 0x4a7…, with up to 64 digits",
    };
    Err(PoolError::Input(reason.to_owned()))
}

pub(crate) fn digest_to_bytes(digest: &Digest) -> [u8; DIGEST_BYTES] {
    let [_, bytes @ ..] = digest.felt().to_bytes_be();
    bytes
}

pub(crate) fn digest_from_bytes(bytes: &[u8]) -> Option<Digest> {
    Digest::from_felt(&Felt::from_bytes_be_slice(bytes)).ok()
}

pub(crate) fn has_prefix(text: &str, prefix: &str) -> bool {
    text.trim()
        .split_once('1')
        .is_some_and(|(actual, _)| actual.eq_ignore_ascii_case(prefix))
}

pub(crate) fn encode_bech32(prefix: &str, parts: &[&[u8]]) -> Zeroizing<String> {
    // Encoding fails only above about 1,000 characters.
    let bytes = Zeroizing::new(parts.concat());
    Zeroizing::new(
        bech32::encode::<Bech32m>(Hrp::parse_unchecked(prefix), &bytes).unwrap_or_default(),
    )
}

/// Decodes Bech32m, ignoring letter case and the whitespace that mail clients insert.
pub(crate) fn decode_bech32(prefix: &str, text: &str) -> Option<Zeroizing<Vec<u8>>> {
    let text: Zeroizing<String> = Zeroizing::new(
        text.split_whitespace()
            .flat_map(str::chars)
            .map(|c| c.to_ascii_lowercase())
            .collect(),
    );
    let checked = CheckedHrpstring::new::<Bech32m>(&text)
        .ok()
        .filter(|checked| checked.hrp().as_str() == prefix)?;
    Some(Zeroizing::new(checked.byte_iter().collect()))
}

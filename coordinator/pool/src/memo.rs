//! Encrypts and decrypts memos. A memo is a note's opening (the blinding, asset and value behind
//! its commitment), encrypted to the note's owner with HPKE (RFC 9180; X25519, HKDF-SHA256,
//! ChaCha20-Poly1305) and bound to the pool and the commitment.
//!
//! All memos have the same length and do not identify the recipient's key. A decrypted memo is
//! accepted only if it opens the commitment published with it.

use crate::address::{DIGEST_BYTES, digest_from_bytes, digest_to_bytes};
use crate::{Address, Keys, PoolError};
use hpke::aead::{AeadTag, ChaCha20Poly1305};
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256 as Curve;
use hpke::{Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _};
use obelysk_notes::{Digest, Domain, MEMO_FELTS, Memo, Note};
use obelysk_starknet::Felt;

/// HPKE `info` string. A new memo format must use a new version number.
const FORMAT: &[u8] = b"obelysk pool memo 1";
/// Number of bytes that always fit into a felt.
const FELT_BYTES: usize = 31;
const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// Length of the padded plaintext: blinding, asset and value, followed by zeros.
const PADDED_BYTES: usize = MEMO_FELTS * FELT_BYTES - KEY_BYTES - TAG_BYTES;
/// Length of an encoded note: blinding, `u32` asset and `u128` value.
const NOTE_BYTES: usize = DIGEST_BYTES + 4 + 16;

/// Encrypts a note's opening to an address, bound to the leaf `commitment` and to `domain`, which
/// identifies the pool and its chain.
///
/// # Errors
/// Fails if the address's public key is a point of small order.
pub fn seal(
    domain: &Domain,
    commitment: &Digest,
    note: &Note,
    to: &Address,
) -> Result<Memo, PoolError> {
    let mut plaintext = [0; PADDED_BYTES];
    plaintext[..NOTE_BYTES].copy_from_slice(&encode_note(note));
    let bytes = encrypt(&to.viewing, &associated_data(domain, commitment), plaintext)?;
    Ok(std::array::from_fn(|i| {
        Felt::from_bytes_be_slice(&bytes[i * FELT_BYTES..][..FELT_BYTES])
    }))
}

/// Decrypts a memo. Returns the note only if the memo is addressed to these keys and opens the leaf
/// `commitment`.
pub fn open(domain: &Domain, commitment: &Digest, memo: &Memo, keys: &Keys) -> Option<Note> {
    let mut bytes = Vec::with_capacity(MEMO_FELTS * FELT_BYTES);
    for felt in memo {
        let [0, felt_bytes @ ..] = felt.to_bytes_be() else {
            return None;
        };
        bytes.extend(felt_bytes);
    }
    let (encapped_key, rest) = bytes.split_at_mut(KEY_BYTES);
    let (payload, tag) = rest.split_at_mut(PADDED_BYTES);
    let key = <Curve as Kem>::PrivateKey::from_bytes(&*keys.viewing).ok()?;
    let encapped_key = <Curve as Kem>::EncappedKey::from_bytes(encapped_key).ok()?;
    let tag = AeadTag::from_bytes(tag).ok()?;
    let mut context = hpke::setup_receiver::<ChaCha20Poly1305, HkdfSha256, Curve>(
        &OpModeR::Base,
        &key,
        &encapped_key,
        FORMAT,
    )
    .ok()?;
    context
        .open_inout_detached(
            (&mut *payload).into(),
            &associated_data(domain, commitment),
            &tag,
        )
        .ok()?;
    decode_note(keys.address().owner, &payload[..NOTE_BYTES])
        .filter(|note| note.commitment(domain) == Ok(*commitment))
}

fn encrypt(
    to: &[u8; 32],
    aad: &[u8],
    mut plaintext: [u8; PADDED_BYTES],
) -> Result<Vec<u8>, PoolError> {
    let invalid_key = |_| {
        PoolError::Input("cannot encrypt to this address: its public key is invalid".to_owned())
    };
    let key = <Curve as Kem>::PublicKey::from_bytes(to).map_err(invalid_key)?;
    let (encapped_key, mut context) =
        hpke::setup_sender::<ChaCha20Poly1305, HkdfSha256, Curve>(&OpModeS::Base, &key, FORMAT)
            .map_err(invalid_key)?;
    let tag = context
        .seal_inout_detached((&mut plaintext[..]).into(), aad)
        .map_err(invalid_key)?;
    Ok([
        &encapped_key.to_bytes()[..],
        &plaintext,
        &tag.to_bytes()[..],
    ]
    .concat())
}

/// Checks that memos can be encrypted to this public key.
pub(crate) fn check_key(key: &[u8; 32]) -> Result<(), PoolError> {
    encrypt(key, &[], [0; PADDED_BYTES]).map(drop)
}

pub(crate) fn public_key(private_key: &[u8; 32]) -> Result<[u8; 32], PoolError> {
    let key = <Curve as Kem>::PrivateKey::from_bytes(private_key)
        .map_err(|e| PoolError::Internal(e.to_string()))?;
    Ok(Curve::sk_to_pk(&key).to_bytes().into())
}

fn associated_data(domain: &Domain, commitment: &Digest) -> Vec<u8> {
    [domain.felt().to_bytes_be(), commitment.felt().to_bytes_be()].concat()
}

/// Serialises a note without its owner.
pub(crate) fn encode_note(note: &Note) -> Vec<u8> {
    [
        &digest_to_bytes(&note.blinding)[..],
        &note.asset.to_be_bytes(),
        &note.value.to_be_bytes(),
    ]
    .concat()
}

/// Parses the output of [`encode_note`].
pub(crate) fn decode_note(owner: Digest, bytes: &[u8]) -> Option<Note> {
    let (blinding, rest) = bytes.split_at_checked(DIGEST_BYTES)?;
    let (asset, value) = rest.split_first_chunk()?;
    let asset = u32::from_be_bytes(*asset);
    let value = u128::from_be_bytes(value.try_into().ok()?);
    Some(Note {
        owner,
        blinding: digest_from_bytes(blinding)?,
        asset,
        value,
    })
}

#[cfg(test)]
mod tests;

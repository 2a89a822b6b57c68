//! Decrypts password-protected keystores in the format that Starknet tools write: Web3 Secret
//! Storage version 3, with scrypt or PBKDF2 and AES-128-CTR.
//!
//! The file specifies its own key derivation cost, so parameters that would take minutes or
//! gigabytes are rejected without being tried.

use aes::cipher::{KeyIvInit as _, StreamCipher as _};
use serde::Deserialize;
use sha3::{Digest as _, Keccak256};
use starknet_rust_core::types::Felt;
use std::num::NonZeroU32;
use zeroize::Zeroizing;

/// Maximum memory for scrypt, which uses 128 * n * r bytes.
const MAX_SCRYPT_BYTES: u64 = 1 << 30;
/// Maximum value of scrypt's parameter `p`, the number of passes over that memory.
const MAX_SCRYPT_P: u32 = 16;
/// Maximum number of PBKDF2 rounds. Common tools use 262,144.
const MAX_PBKDF2_ROUNDS: u32 = 10_000_000;
/// Length of the derived key: 16 bytes for the cipher and 16 for the MAC.
const DERIVED_KEY_BYTES: usize = 32;

type Cipher = ctr::Ctr128BE<aes::Aes128>;

#[derive(Deserialize)]
struct KeystoreFile {
    version: u32,
    #[serde(alias = "Crypto")]
    crypto: Crypto,
}

#[derive(Deserialize)]
struct Crypto {
    cipher: String,
    ciphertext: String,
    cipherparams: CipherParams,
    kdf: String,
    kdfparams: KdfParams,
    mac: String,
}

#[derive(Deserialize)]
struct CipherParams {
    iv: String,
}

/// Parameters of either key derivation function: `n`, `r` and `p` for scrypt, `c` and `prf` for
/// PBKDF2.
#[derive(Deserialize)]
struct KdfParams {
    dklen: u32,
    salt: String,
    n: Option<u64>,
    r: Option<u32>,
    p: Option<u32>,
    c: Option<u32>,
    prf: Option<String>,
}

/// The reason why a keystore cannot be opened. No message quotes the file or the password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeystoreError {
    #[error("it is not a version 3 keystore (Web3 Secret Storage)")]
    Format,
    #[error("it contains a malformed hexadecimal number")]
    Hex,
    #[error("its key derivation is neither scrypt nor PBKDF2 with SHA-256")]
    UnsupportedKdf,
    #[error(
        "its key derivation parameters are invalid or too expensive: create the keystore again"
    )]
    KdfParams,
    #[error("the password is wrong, or the file was changed")]
    WrongPassword,
    #[error("it contains no Stark key")]
    NoStarkKey,
}

/// Decrypts the keystore and returns its private key.
pub(crate) fn open(bytes: &[u8], password: &[u8]) -> Result<Felt, KeystoreError> {
    let plaintext = decrypt(bytes, password)?;
    let mut padded = Zeroizing::new([0_u8; 32]);
    if plaintext.is_empty() || plaintext.len() > padded.len() {
        return Err(KeystoreError::NoStarkKey);
    }
    padded[32 - plaintext.len()..].copy_from_slice(&plaintext);
    let key = Felt::from_bytes_be(&padded);
    // Reject values outside the field, which would silently be reduced to a different key.
    if key.to_bytes_be() != *padded {
        return Err(KeystoreError::NoStarkKey);
    }
    Ok(key)
}

fn decrypt(bytes: &[u8], password: &[u8]) -> Result<Zeroizing<Vec<u8>>, KeystoreError> {
    let file: KeystoreFile = serde_json::from_slice(bytes).map_err(|_| KeystoreError::Format)?;
    if file.version != 3 || file.crypto.cipher != "aes-128-ctr" {
        return Err(KeystoreError::Format);
    }
    let crypto = file.crypto;
    let derived_key = derive_key(&crypto.kdf, &crypto.kdfparams, password)?;
    let mut buffer = Zeroizing::new(decode_hex(&crypto.ciphertext)?);
    let mac = Keccak256::new()
        .chain_update(&derived_key[16..])
        .chain_update(buffer.as_slice())
        .finalize();
    if mac.as_slice() != decode_hex(&crypto.mac)?.as_slice() {
        return Err(KeystoreError::WrongPassword);
    }
    let iv = decode_hex(&crypto.cipherparams.iv)?;
    let mut cipher =
        Cipher::new_from_slices(&derived_key[..16], &iv).map_err(|_| KeystoreError::Format)?;
    cipher.apply_keystream(&mut buffer);
    Ok(buffer)
}

fn derive_key(
    kdf: &str,
    params: &KdfParams,
    password: &[u8],
) -> Result<Zeroizing<[u8; DERIVED_KEY_BYTES]>, KeystoreError> {
    if params.dklen as usize != DERIVED_KEY_BYTES {
        return Err(KeystoreError::KdfParams);
    }
    let salt = decode_hex(&params.salt)?;
    let mut derived_key = Zeroizing::new([0_u8; DERIVED_KEY_BYTES]);
    match (kdf, params) {
        (
            "scrypt",
            KdfParams {
                n: Some(n),
                r: Some(r),
                p: Some(p),
                ..
            },
        ) => {
            let memory = n
                .checked_mul(u64::from(*r))
                .and_then(|v| v.checked_mul(128));
            if !n.is_power_of_two()
                || memory.is_none_or(|m| m > MAX_SCRYPT_BYTES)
                || *p > MAX_SCRYPT_P
            {
                return Err(KeystoreError::KdfParams);
            }
            let log_n = u8::try_from(n.trailing_zeros()).map_err(|_| KeystoreError::KdfParams)?;
            let params =
                scrypt::Params::new(log_n, *r, *p).map_err(|_| KeystoreError::KdfParams)?;
            scrypt::scrypt(password, &salt, &params, &mut *derived_key)
                .map_err(|_| KeystoreError::KdfParams)?;
        }
        (
            "pbkdf2",
            KdfParams {
                c: Some(c),
                prf: Some(prf),
                ..
            },
        ) if prf == "hmac-sha256" => {
            let rounds = NonZeroU32::new(*c)
                .filter(|c| c.get() <= MAX_PBKDF2_ROUNDS)
                .ok_or(KeystoreError::KdfParams)?;
            ring::pbkdf2::derive(
                ring::pbkdf2::PBKDF2_HMAC_SHA256,
                rounds,
                &salt,
                password,
                &mut *derived_key,
            );
        }
        _ => return Err(KeystoreError::UnsupportedKdf),
    }
    Ok(derived_key)
}

fn decode_hex(encoded: &str) -> Result<Vec<u8>, KeystoreError> {
    hex::decode(encoded).map_err(|_| KeystoreError::Hex)
}

/// A key generated by starknet-devnet, encrypted by another implementation with the password
/// `testpassword`.
#[cfg(test)]
pub(crate) const SAMPLE: &str = r#"{"crypto":{"cipher":"aes-128-ctr","cipherparams":{"iv":"02b62f02d1aaf4b8dd292abf48c49881"},
"ciphertext":"40445609a28fb38c15f7a9541f33d55a549b94ae640c3cff6f3b2ae003e06bf3","kdf":"scrypt",
"kdfparams":{"dklen":32,"n":8192,"r":8,"p":1,"salt":"896354e05c44a9986ff5530ed6477808"},
"mac":"74dee9228cf966031e57bf081a12af7c01ffa59615b262bdbde4fe57780af248"},"id":"05b0d832-076f-4ca0-953e-82d410bfc0fd","version":3}"#;

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "7a28b5ba57c53603b0b07b56bba752f7784bf506fa95edc395f5cf6c7514fe9d";
    /// Both test vectors come from the specification of the format.
    const PBKDF2: &str = r#"{"crypto":{"cipher":"aes-128-ctr","cipherparams":{"iv":"6087dab2f9fdbbfaddc31a909735c1e6"},
        "ciphertext":"5318b4d5bcd28de64ee5559e671353e16f075ecae9f99c7a79a38af5f869aa46","kdf":"pbkdf2","kdfparams":{"c":262144,
        "dklen":32,"prf":"hmac-sha256","salt":"ae3cd4e7013836a3df6bd7241b12db061dbe2c6785853cce422d148a624ce0bd"},
        "mac":"517ead924a9d0dc3124507e3393d175ce3ff7c1e96529c6c555ce9e51205e9b2"},"version":3}"#;
    const SCRYPT: &str = r#"{"crypto":{"cipher":"aes-128-ctr","cipherparams":{"iv":"83dbcc02d8ccb40e466191a123791e0e"},
        "ciphertext":"d172bf743a674da9cdad04534d56926ef8358534d458fffccd4e6ad2fbde479c","kdf":"scrypt","kdfparams":{"dklen":32,
        "n":262144,"r":1,"p":8,"salt":"ab0c7876052600dd703518d6fc3fe8984592145b591fc8fb5c6d43190334ba19"},
        "mac":"2103ac29920d71da29f15d75b4a16dbe95cfd7ff8faea1056c33131d846e3097"},"version":3}"#;

    #[test]
    fn published_test_vectors_are_decrypted() {
        for file in [PBKDF2, SCRYPT] {
            assert_eq!(
                *decrypt(file.as_bytes(), b"testpassword").expect("opens"),
                decode_hex(SECRET).expect("hex")
            );
            // The vectors contain a key for a different curve, which is larger than the Stark
            // field.
            assert!(
                open(file.as_bytes(), b"testpassword")
                    .expect_err("no Stark key")
                    .to_string()
                    .contains("no Stark key")
            );
        }
    }

    #[test]
    fn a_keystore_from_another_implementation_is_decrypted() {
        let key = open(SAMPLE.as_bytes(), b"testpassword").expect("opens");
        assert_eq!(
            key,
            Felt::from_hex_unchecked("0x43bf2314aef7278e5cdfdefdd714b179")
        );
        assert!(
            open(SAMPLE.as_bytes(), b"testpasswort")
                .expect_err("wrong")
                .to_string()
                .contains("password is wrong")
        );
    }

    #[test]
    fn damaged_or_too_expensive_keystores_are_rejected() {
        let cases = [
            ("\"n\":8192", "\"n\":8193"),
            ("\"n\":8192", "\"n\":1099511627776"),
            ("\"n\":8192", "\"n\":0"),
            ("\"r\":8", "\"r\":0"),
            ("\"r\":8", "\"r\":4294967295"),
            ("\"p\":1", "\"p\":1000"),
            ("\"dklen\":32", "\"dklen\":16"),
            ("\"scrypt\"", "\"pbkdf2\""),
            ("\"scrypt\"", "\"argon2\""),
            ("aes-128-ctr", "aes-128-cbc"),
            ("02b62f02", "02b62f"),
            ("4044560", "404456"),
            ("4044560", "zz44560"),
            ("\"version\":3", "\"version\":1"),
        ];
        for (from, to) in cases {
            let changed = SAMPLE.replacen(from, to, 1);
            assert_ne!(changed, SAMPLE, "{from}");
            assert!(open(changed.as_bytes(), b"testpassword").is_err(), "{to}");
        }
        for cut in (0..SAMPLE.len()).step_by(7) {
            assert!(open(&SAMPLE.as_bytes()[..cut], b"testpassword").is_err());
        }
    }
}

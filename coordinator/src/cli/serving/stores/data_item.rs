//! Signs files as ANS-104 data items, the format that Arweave's upload services and Irys accept.

use super::local_file::{LocalFile, hash_stream};
use ring::digest::{Context, Digest, SHA256, SHA384, digest};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use std::fs::File;
use std::io::{self, Read};
use zeroize::Zeroizing;

/// The ANS-104 signature type for Ed25519.
const ED25519_SIGNATURE_TYPE: u16 = 2;
/// Size of an item without its data: the signature's type, the signature, the owner, and
/// [`EMPTY_FIELDS`].
pub(crate) const HEADER_BYTES: u64 = 2 + 64 + 32 + EMPTY_FIELDS.len() as u64;
/// No target and no anchor (2 bytes), then a tag count and a tag length of zero (16 bytes).
const EMPTY_FIELDS: [u8; 18] = [0; 18];

/// A signed item without target, anchor or tags. It is the same for a given wallet and content, so
/// a repeated upload is not paid twice.
pub(crate) struct DataItem {
    header: Vec<u8>,
    /// The digest of the signature. It cannot refer to other data.
    pub id: Digest,
    /// Size of the header and the data.
    pub bytes: u64,
}

impl DataItem {
    /// Signs a file, reading it once.
    pub(crate) fn sign(wallet: &Ed25519KeyPair, file: &LocalFile) -> io::Result<Self> {
        let owner = wallet.public_key().as_ref();
        let signature_type = ED25519_SIGNATURE_TYPE.to_string();
        // ANS-104 signs the format's name and version, the signature type, the owner, the target,
        // the anchor, the tags and the data.
        let fields: [&[u8]; 7] = [
            b"dataitem",
            b"1",
            signature_type.as_bytes(),
            owner,
            b"",
            b"",
            b"",
        ];
        let mut blobs = Vec::from(fields.map(|field| (digest(&SHA384, field), field.len() as u64)));
        blobs.push(hash_stream(&SHA384, File::open(&file.path)?)?);
        let signature = wallet.sign(deep_hash(&blobs).as_ref());
        let signature = signature.as_ref();
        let signature_type = ED25519_SIGNATURE_TYPE.to_le_bytes();
        Ok(Self {
            header: [&signature_type, signature, owner, &EMPTY_FIELDS].concat(),
            id: digest(&SHA256, signature),
            bytes: HEADER_BYTES + file.bytes,
        })
    }

    /// Returns the item's bytes, given those of the signed file.
    pub(crate) fn stream(&self, data: File) -> impl Read {
        self.header.as_slice().chain(data)
    }
}

/// Computes the ANS-104 deep hash of a list of blobs, from the SHA-384 and length of each.
fn deep_hash(blobs: &[(Digest, u64)]) -> Digest {
    let hash_pair = |left: Digest, right: Digest| {
        let mut context = Context::new(&SHA384);
        context.update(left.as_ref());
        context.update(right.as_ref());
        context.finish()
    };
    let list_tag = digest(&SHA384, format!("list{}", blobs.len()).as_bytes());
    blobs.iter().fold(list_tag, |accumulator, (blob, length)| {
        let blob_tag = digest(&SHA384, format!("blob{length}").as_bytes());
        hash_pair(accumulator, hash_pair(blob_tag, *blob))
    })
}

/// Decodes a key given as a JSON array of bytes or in base58.
pub(crate) fn decode_key(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    let text = text.trim();
    serde_json::from_str(text)
        .ok()
        .or_else(|| bs58::decode(text).into_vec().ok())
        .map(Zeroizing::new)
}

/// Parses a wallet key: 64 bytes (seed and public key) or 32 bytes (seed only), as a JSON array or
/// in base58.
pub(crate) fn parse_wallet(text: &str) -> Option<Ed25519KeyPair> {
    let bytes = decode_key(text)?;
    match bytes.split_at_checked(32)? {
        (seed, []) => Ed25519KeyPair::from_seed_unchecked(seed).ok(),
        (seed, public) => Ed25519KeyPair::from_seed_and_public_key(seed, public).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wallet_keys_are_parsed_in_all_common_formats() {
        // The first test vector of RFC 8032.
        let bytes = |text: &str| hex::decode(text).unwrap();
        let seed = bytes("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60");
        let public = bytes("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a");
        let key_pair = [seed.clone(), public.clone()].concat();
        for text in [
            serde_json::to_string(&key_pair).unwrap(),
            serde_json::to_string(&seed).unwrap(),
            format!(" {}\n", bs58::encode(&key_pair).into_string()),
        ] {
            assert_eq!(
                parse_wallet(&text).expect("a key").public_key().as_ref(),
                public
            );
        }
        // The expected length and id are those that turbo-sdk 0.1 produces for these bytes.
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("report");
        std::fs::write(&path, b"a report").unwrap();
        let wallet = parse_wallet(&serde_json::to_string(&seed).unwrap()).unwrap();
        let signed = DataItem::sign(&wallet, &LocalFile::open(&path).unwrap()).unwrap();
        let mut item = Vec::new();
        signed
            .stream(File::open(&path).unwrap())
            .read_to_end(&mut item)
            .unwrap();
        assert_eq!(item.len() as u64, signed.bytes);
        let id = data_encoding::BASE64URL_NOPAD.encode(signed.id.as_ref());
        assert_eq!(
            (item.len(), id.as_str()),
            (
                2 + 64 + 32 + 2 + 16 + 8,
                "ZLkyb-M8PoDZlBNAmf0zMOcYb4NyBYp0rGSTMhXw6Fk"
            )
        );
        let mismatched_pair = [seed, vec![1; 32]].concat();
        for invalid_key in [
            "",
            "[]",
            "[1,2]",
            "0OIl",
            &serde_json::to_string(&mismatched_pair).unwrap(),
        ] {
            assert!(parse_wallet(invalid_key).is_none(), "{invalid_key}");
        }
    }
}

//! Fuzzes the inputs that are read when a node joins a cluster: pasted join tokens, certificates
//! and certificate requests from untrusted peers, and possibly corrupt state files.

use obelysk_coordinator::identity::{Authority, Registry};
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::{Credential, Token};
use obelysk_net::transport::rustls::pki_types::CertificateDer;
use obelysk_net::transport::{Fingerprint, public_key};
use std::sync::LazyLock;
use std::time::Duration;

/// The prefix before a token's base32 text.
const PREFIX: &str = "obelysk1";
/// The base32 alphabet of RFC 4648.
const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Parses the bytes as a token, as an address, and as the payload of a token with a valid checksum,
/// which the fuzzer could not find unaided.
pub fn tokens(data: &[u8]) -> bool {
    let mut accepted = token(&token_with_checksum(data));
    if let Ok(text) = std::str::from_utf8(data) {
        accepted |= token(text);
        if let Ok(address) = text.parse::<CoordinatorAddress>() {
            let reparsed = address.to_string().parse::<CoordinatorAddress>();
            assert!(
                reparsed.is_ok_and(|reparsed| reparsed == address),
                "{address}"
            );
            accepted = true;
        }
    }
    accepted
}

/// Returns whether the text parses as a join token. A parsed token must round-trip and have usable
/// addresses.
fn token(text: &str) -> bool {
    let Ok(token) = text.parse::<Token>() else {
        return false;
    };
    assert_eq!(*token.to_line(), text.trim().to_ascii_lowercase());
    token
        .coordinator_addresses()
        .expect("a parsed token has usable addresses");
    true
}

/// Encodes a payload as a join token: the prefix, then the payload and a four-byte checksum in
/// base32.
fn token_with_checksum(payload: &[u8]) -> String {
    let check = *blake3::Hasher::new()
        .update(b"obelysk token checksum\0")
        .update(payload)
        .finalize()
        .as_bytes();
    let mut text = PREFIX.to_owned();
    let mut buffer = 0_u32;
    let mut bits = 0;
    for byte in payload.iter().chain(&check[..4]) {
        buffer = buffer << 8 | u32::from(*byte);
        bits += 8;
        while bits >= 5 {
            bits -= 5;
            text.push(char::from(BASE32[(buffer >> bits & 31) as usize]));
        }
        buffer &= (1 << bits) - 1;
    }
    if bits > 0 {
        text.push(char::from(BASE32[(buffer << (5 - bits) & 31) as usize]));
    }
    text
}

static AUTHORITY: LazyLock<Authority> =
    LazyLock::new(|| Authority::generate().expect("random bytes"));

/// Parses the bytes as a peer's certificate and as a certificate request. An issued certificate
/// must contain the key of the request.
pub fn certificates(data: &[u8]) -> bool {
    let certificate = CertificateDer::from(data);
    let pinned = Fingerprint::of_certificate(&certificate).is_ok();
    assert_eq!(pinned, public_key(&certificate).is_ok());
    let Ok((id, _)) = Authority::parse_csr(data) else {
        return pinned;
    };
    let issued = AUTHORITY
        .certify_node(data, 1_800_000_000, Duration::from_secs(86_400))
        .expect("a parsed request can be certified");
    let key = public_key(&issued).expect("an issued certificate has a public key");
    assert_eq!(id.0, *blake3::hash(&key).as_bytes());
    true
}

/// Parses the bytes as the state files of a coordinator, an admin and a node.
pub fn state(data: &[u8]) -> bool {
    let authority = Authority::from_bytes(data);
    if let Ok(authority) = &authority {
        let encoded = authority.to_bytes().expect("writes");
        assert_eq!(
            Authority::from_bytes(&encoded).expect("reads").pin(),
            authority.pin()
        );
    }
    let registry = Registry::from_bytes(data);
    if let Ok(registry) = &registry {
        let encoded = registry.to_bytes().expect("writes");
        assert_eq!(Registry::from_bytes(&encoded).expect("reads"), *registry);
    }
    let credential = std::str::from_utf8(data)
        .ok()
        .and_then(|text| Credential::from_text(text).ok());
    if let Some(credential) = &credential {
        let encoded = credential.to_text().expect("writes");
        assert_eq!(
            Credential::from_text(&encoded).expect("reads").id(),
            credential.id()
        );
    }
    authority.is_ok() || registry.is_ok() || credential.is_some()
}

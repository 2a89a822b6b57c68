//! The statement that a joining machine signs with the key of its join token. It binds the
//! signature to one connection, certificate signing request (`csr`), token and time, so that the
//! signature cannot be reused.

use obelysk_wire::Enrol;
use quinn::Connection;
use ring::signature::{ED25519, UnparsedPublicKey};

use super::{ClusterId, Id, Token, TokenId};
use crate::error::TransportError;

/// Label of the exported keying material, which only the two ends of a TLS connection can compute
/// (RFC 8446 §7.5).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-obelysk-join-1";
/// Domain separator at the start of every statement, so that a token's signature is not valid for
/// any other purpose.
const DOMAIN: &[u8] = b"obelysk join statement 1\0";

/// The bytes that are signed for one join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinStatement(Vec<u8>);

impl JoinStatement {
    /// Builds the statement that a machine signs to join with `token` on this connection.
    ///
    /// # Errors
    /// [`TransportError::Lost`] when the connection has no keys.
    pub fn for_token(
        connection: &Connection,
        csr: &[u8],
        token: &Token,
        unix_s: u64,
        name: &str,
    ) -> Result<Self, TransportError> {
        Self::from_fields(connection, csr, token.cluster, token.id, unix_s, name)
    }

    /// Builds the statement that the sender of a request on this connection must have signed.
    ///
    /// # Errors
    /// [`TransportError::Lost`] when the connection has no keys.
    pub fn for_request(connection: &Connection, request: &Enrol) -> Result<Self, TransportError> {
        Self::from_fields(
            connection,
            &request.csr,
            Id(request.cluster),
            Id(request.token),
            request.unix_s,
            &request.name,
        )
    }

    /// Concatenates the domain, the TLS keying material exported for this signing request (32
    /// bytes), BLAKE3 of the request (32), cluster (16), token (16), the machine's clock (8,
    /// little-endian) and BLAKE3 of its name (32).
    pub(crate) fn from_fields(
        connection: &Connection,
        csr: &[u8],
        cluster: ClusterId,
        token: TokenId,
        unix_s: u64,
        name: &str,
    ) -> Result<Self, TransportError> {
        let csr = blake3::hash(csr);
        let mut keying_material = [0; 32];
        connection
            .export_keying_material(&mut keying_material, EXPORTER_LABEL, csr.as_bytes())
            .map_err(|_| {
                TransportError::Lost("the connection has no keys to bind to".to_owned())
            })?;
        let name = blake3::hash(name.as_bytes());
        let parts: [&[u8]; 7] = [
            DOMAIN,
            &keying_material,
            csr.as_bytes(),
            &cluster.0,
            &token.0,
            &unix_s.to_le_bytes(),
            name.as_bytes(),
        ];
        Ok(Self(parts.concat()))
    }

    /// Signs the statement with the token's key.
    ///
    /// # Errors
    /// [`super::TokenError`] if no key can be derived from the token's seed, which never happens
    /// for tokens that this crate generates.
    pub fn sign(&self, token: &Token) -> Result<Vec<u8>, super::TokenError> {
        Ok(token.key()?.sign(&self.0).as_ref().to_vec())
    }

    /// Returns whether `signature` is a valid signature of this statement under `public_key`.
    #[must_use]
    pub fn is_signed(&self, public_key: &[u8; 32], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, public_key)
            .verify(&self.0, signature)
            .is_ok()
    }
}

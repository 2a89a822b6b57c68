//! Reads and verifies compressed proofs (`docs/specification/compressed.md`).
//!
//! A compressed proof is the last proof of a [`Tree`] of gate proofs, which shows that the verifier has
//! accepted a model's proof. It has the [standard shape](Shape::STANDARD) for every model and length, so
//! one further circuit, the [wrap](WrappedProof), can verify it for a contract.

mod key_list;
mod limits;
mod statement;
#[cfg(test)]
mod tests;
mod tree;
mod wrap;

pub use key_list::{DEFAULT_LIST_TOKENS, KeyList};
pub(crate) use limits::DEFAULT_MODE;
pub use limits::MAX_TOKENS;
pub(crate) use statement::WITHDRAWN_DERIVATIONS;
pub use statement::{DERIVATION, InvalidKey, PADDED_DERIVATION, Statement, VerificationKey};
pub use tree::{Tree, TreeStep};
pub use wrap::{WRAP_KEY, WrappedProof};

use crate::circuit::Shape;
use crate::{GateError, Key};
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::{COMPRESSED_MAGIC, Header};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::verdict::verdict_on_compressed;
use obelysk_protocol::verifier::{Rejection, Verdict, VerifyError, VerifyOptions};

/// The number of the file's format.
pub const FORMAT: u32 = 1;
/// The security of a compressed proof in bits. A gate proof has more, and no key is derived for a group
/// that has fewer.
pub(crate) const SECURITY_BITS: f64 = 100.0;
/// The size of the largest file. The gate proof takes less than half of it.
const MAX_BYTES: usize = 1 << 20;
/// The bytes before the header: the magic number, the format, the derivation and the root.
const PREFIX_BYTES: usize = 44;

/// Returns whether a file is meant to be a compressed proof.
#[must_use]
pub fn is_compressed(proof: &[u8]) -> bool {
    proof.starts_with(&COMPRESSED_MAGIC)
}

/// Returns the rejection of an ordinary proof for which a key is expected. The key may be all that the
/// caller trusts, so the prover must not be able to avoid it.
#[must_use]
pub fn not_compressed() -> Rejection {
    malformed("a key is given, but the proof is not compressed").into()
}

/// Returns a proof from its header on, whether or not it is compressed.
#[must_use]
pub fn skip_to_header(proof: &[u8]) -> &[u8] {
    let rest = proof.get(PREFIX_BYTES..).filter(|_| is_compressed(proof));
    rest.unwrap_or(proof)
}

/// A statement and the proof of its claim, under a key that the prover names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompressedProof {
    statement: Statement,
    /// The root of the last step's fixed columns.
    root: Digest,
    gates: Vec<u8>,
}

impl CompressedProof {
    /// Joins a statement with the key and the proof of its tree's last step.
    #[must_use]
    pub const fn new(statement: Statement, key: &Key, gates: Vec<u8>) -> Self {
        Self {
            statement,
            root: *key.fixed_root(),
            gates,
        }
    }

    /// Returns the statement, which is not verified.
    #[must_use]
    pub const fn statement(&self) -> &Statement {
        &self.statement
    }

    /// Returns the key that the prover names.
    #[must_use]
    pub fn named_key(&self) -> VerificationKey {
        self.statement.key(&self.root)
    }

    /// Returns the file's bytes.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = COMPRESSED_MAGIC.to_vec();
        out.extend(FORMAT.to_le_bytes());
        out.extend(self.statement.derivation.to_le_bytes());
        out.extend(self.root);
        self.statement.header.write(&mut out);
        out.extend(&self.gates);
        out
    }

    /// Reads a file up to its gate proof, which [`Self::check`] reads.
    ///
    /// # Errors
    /// [`VerifyError::Malformed`] if it is too large, has another format, or is not canonical.
    pub fn read(bytes: &[u8]) -> Result<Self, VerifyError> {
        let reader = &mut Reader::new(bytes);
        if reader.take(4).map_err(malformed)? != COMPRESSED_MAGIC {
            return Err(malformed("it is not compressed"));
        }
        let format = reader.u32().map_err(malformed)?;
        if format != FORMAT {
            return Err(malformed(format!(
                "it is compressed in format {format}, but this verifier reads format {FORMAT}: use the matching release"
            )));
        }
        if bytes.len() > MAX_BYTES {
            return Err(malformed("a compressed proof has at most 1 MiB"));
        }
        let derivation = reader.u32().map_err(malformed)?;
        let root = reader.digest().map_err(malformed)?;
        let header = Header::read(reader).map_err(malformed)?;
        if Statement::of(&header).header != header {
            return Err(malformed(
                "the header of a compressed proof has no commitments",
            ));
        }
        Ok(Self {
            statement: Statement { derivation, header },
            root,
            gates: reader.rest().to_vec(),
        })
    }

    /// Verifies the proof under the key that it names.
    ///
    /// # Errors
    /// [`GateError`] from the first step that fails.
    ///
    /// # Soundness
    /// This shows nothing about a model until [`Self::named_key`] is compared with a trusted key.
    pub fn check(&self) -> Result<(), GateError> {
        let key = Key::new(Shape::STANDARD, self.root);
        crate::verify::<Blake2s>(&key, &self.statement.claim(), &self.gates)
    }
}

fn malformed(reason: impl ToString) -> VerifyError {
    VerifyError::Malformed(reason.to_string())
}

/// Verifies a compressed proof against the registration whose id is `model_id`, and applies the options
/// as for any proof. Terminates without panicking on any input.
///
/// `trusted_key` returns the statement's key. Deriving one is slow, so it is called only once the proof
/// has passed under the key that it names.
///
/// # Errors
/// [`Rejection`], which may be the error of `trusted_key`.
///
/// # Soundness
/// As for [`obelysk_protocol::verifier::verify`]. `trusted_key` must not take its key from the prover.
pub fn verify(
    model: &Registered,
    model_id: &Digest,
    proof: &[u8],
    options: &VerifyOptions,
    trusted_key: impl FnOnce(&Statement) -> Result<VerificationKey, VerifyError>,
) -> Result<Verdict, Rejection> {
    let proof = CompressedProof::read(proof)?;
    let header = &proof.statement.header;
    require_equal(
        "model id",
        hex::encode(header.model_id),
        hex::encode(model_id),
    )?;
    let derivation = proof.statement.derivation;
    check_not_withdrawn(derivation, WITHDRAWN_DERIVATIONS)?;
    proof.check()?;
    let (found, expected) = (proof.named_key(), trusted_key(&proof.statement)?);
    if found != expected {
        // The usual cause is a key for other lengths, so the message has the proof's.
        let found = format!("{found} ({})", proof.statement.describe_lengths());
        require_equal("key", found, expected.to_string())?;
    }
    // A rejection by the options says that the proof is valid, so they come after the key.
    let verdict = verdict_on_compressed(model, header, SECURITY_BITS, proof.wrap_output(), options);
    Ok(verdict?.with_derivation(derivation))
}

fn check_not_withdrawn(derivation: u32, withdrawn: &[u32]) -> Result<(), VerifyError> {
    if !withdrawn.contains(&derivation) {
        return Ok(());
    }
    Err(VerifyError::Input(format!(
        "the proof's key comes from version {derivation} of the derivation, which has been withdrawn as unsound: derive a new key, and have the original proof compressed again"
    )))
}

fn require_equal(field: &'static str, found: String, expected: String) -> Result<(), VerifyError> {
    if found == expected {
        return Ok(());
    }
    Err(VerifyError::Statement {
        field,
        found,
        expected,
    })
}

impl From<GateError> for VerifyError {
    fn from(error: GateError) -> Self {
        match error {
            GateError::Circuit(error) => error,
            GateError::Opening(error) => Self::Opening(error.to_string()),
            GateError::Bytes(_) | GateError::TrailingBytes(_) => malformed(error),
            _ => Self::Input(error.to_string()),
        }
    }
}

impl From<GateError> for Rejection {
    fn from(error: GateError) -> Self {
        VerifyError::from(error).into()
    }
}

//! Defines what a server signs about an answer's proof: its file, or that there will be none.
//! Specified in `docs/specification/run-files.md`.

use super::LogKey;
use super::statement::parse_hex;
use obelysk_protocol::transcript::Digest;
use std::fmt;

const PROOF_FORMAT: &str = "obelysk.proof/1";
const REFUSAL_FORMAT: &str = "obelysk.refusal/1";

/// A server's word on the proof of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProofClaim {
    /// The file with this BLAKE3 hash proves it.
    Proof(Digest),
    /// The server gives no proof of it.
    Refusal {
        /// The time by the server's clock.
        unix_s: u64,
    },
}

/// A claim with a signature, which may be anyone's. It is written as four lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProofStatement {
    proof_id: String,
    claim: ProofClaim,
    signature: Vec<u8>,
}

fn signed_message(proof_id: &str, claim: ProofClaim) -> String {
    match claim {
        ProofClaim::Proof(hash) => format!("{PROOF_FORMAT}\n{proof_id}\n{}\n", hex::encode(hash)),
        ProofClaim::Refusal { unix_s } => format!("{REFUSAL_FORMAT}\n{proof_id}\n{unix_s}\n"),
    }
}

impl ProofStatement {
    /// Makes a statement, with the signature that `sign` gives a text.
    pub fn sign(proof_id: &str, claim: ProofClaim, sign: impl FnOnce(&str) -> Vec<u8>) -> Self {
        Self {
            proof_id: proof_id.to_owned(),
            claim,
            signature: sign(&signed_message(proof_id, claim)),
        }
    }

    /// Reads a statement in its one spelling, without checking its signature.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let mut lines = text.split('\n');
        let (format, proof_id, value) = (lines.next()?, lines.next()?, lines.next()?);
        parse_hex::<16>(proof_id.strip_prefix("prf_")?)?;
        let claim = match format {
            PROOF_FORMAT => ProofClaim::Proof(parse_hex(value)?),
            REFUSAL_FORMAT => ProofClaim::Refusal {
                unix_s: value.parse().ok()?,
            },
            _ => return None,
        };
        let statement = Self {
            proof_id: proof_id.to_owned(),
            claim,
            signature: parse_hex::<64>(lines.next()?)?.into(),
        };
        (statement.to_string() == text).then_some(statement)
    }

    /// Returns the proof id of the answer that it is about.
    #[must_use]
    pub fn proof_id(&self) -> &str {
        &self.proof_id
    }

    /// Returns what it says.
    #[must_use]
    pub const fn claim(&self) -> ProofClaim {
        self.claim
    }

    /// Whether this key has signed it.
    #[must_use]
    pub fn is_signed_by(&self, key: &LogKey) -> bool {
        key.has_signed(&signed_message(&self.proof_id, self.claim), &self.signature)
    }
}

impl fmt::Display for ProofStatement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = signed_message(&self.proof_id, self.claim);
        write!(f, "{message}{}", hex::encode(&self.signature))
    }
}

//! Plans the download of compressed proofs, and finds their keys (`docs/specification/padded.md`).
//!
//! Anyone can prove anything under a key of their own. So a key comes from the caller or from a list
//! that ships with the verifier, and a server's list counts only if its hash is the caller's key. The
//! server's states only direct the downloads: a proof's own bytes say whether it is compressed.

use super::error::ResponseError;
use super::evidence::Collector;
use obelysk_gates::compressed::{self, CompressedProof, KeyList, Statement, VerificationKey};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Rejection, Verdict, VerifyError, VerifyOptions};
use serde_json::Value;

/// The name of a model's key list, among its files on a server and in the evidence.
pub const KEY_LIST_FILE: &str = "keys.obkl";
/// A list has 40 bytes for each of at most 43 classes.
const MAX_KEY_LIST_BYTES: u64 = 4 << 10;
/// The parameters that ask for a compressed proof of the conversation, under grammar 2.
pub(super) const COMPRESSED_PROOF: &str = "scope=conversation&grammar=2&form=compressed";
/// The reason why a compressed proof is of no use.
pub(super) const NO_KEY: &str = "this verifier has no key for the model's compressed proofs: give \
    the model key as `key`, from `obelysk chain key` and not from the server";

/// The keys under which one model's compressed proofs are accepted.
pub(super) struct TrustedKeys {
    model_id: Digest,
    /// The caller's key: a model key, or that of one statement. Their hashes have different domains.
    key: Option<VerificationKey>,
    /// The list with that model key, or without one the model's known list.
    list: Option<KeyList>,
}

impl TrustedKeys {
    pub fn new(model_id: Digest, key: Option<VerificationKey>) -> Self {
        let is_meant = |list: &KeyList| key.is_none_or(|key| list.model_key() == key);
        Self {
            model_id,
            key,
            list: KeyList::known(&model_id).filter(is_meant),
        }
    }

    pub const fn is_empty(&self) -> bool {
        self.key.is_none() && self.list.is_none()
    }

    fn key_of(&self, statement: &Statement) -> Result<VerificationKey, VerifyError> {
        let key = statement.trusted_key(self.key, self.list.as_ref())?;
        key.ok_or_else(|| VerifyError::Input(NO_KEY.to_owned()))
    }

    pub fn verify(
        &self,
        model: &Registered,
        proof: &[u8],
        options: &VerifyOptions,
    ) -> Result<Verdict, Rejection> {
        compressed::verify(model, &self.model_id, proof, options, |it| self.key_of(it))
    }
}

/// The progress of asking for an answer's compressed proof.
pub(super) enum Attempt {
    /// A download must come first.
    Pending,
    /// The proof has this state.
    Proved(Value),
    /// The server makes none, for this reason.
    Declined(String),
}

impl Collector<'_> {
    /// Demands an answer's compressed proof, and waits for it.
    pub(super) fn compressed_state(&mut self, id: &str) -> Result<Attempt, ResponseError> {
        let name = format!("{id} compressed");
        let has_other_form = |state: &[u8]| {
            serde_json::from_slice::<Value>(state).is_ok_and(|state| state["form"] != "compressed")
        };
        if self.file(&name).is_some_and(has_other_form) {
            let reason = "the server's release makes no compressed proofs";
            return Ok(Attempt::Declined(reason.to_owned()));
        }
        match self.named_state(&name, id, COMPRESSED_PROOF) {
            Ok(state) => Ok(state.map_or(Attempt::Pending, Attempt::Proved)),
            Err(ResponseError::NotProved { reason, .. }) => {
                Ok(Attempt::Declined(format!("the server says: {reason}")))
            }
            Err(error) => Err(error),
        }
    }

    /// Makes sure that `keys` has one for each compressed proof, which may take the model's list. Returns
    /// `false` if a download must come first.
    pub(super) fn complete_keys(
        &mut self,
        keys: &mut TrustedKeys,
        proofs: &[&[u8]],
    ) -> Result<bool, ResponseError> {
        // A proof that is unreadable or of another model is rejected when it is verified.
        let model_id = keys.model_id;
        let readable = (proofs.iter()).filter_map(|proof| CompressedProof::read(proof).ok());
        for proof in readable.filter(|proof| proof.statement().header().model_id == model_id) {
            let statement = proof.statement();
            if let Some(key) = keys.key.filter(|&key| key != proof.named_key())
                && keys.list.is_none()
                && statement.is_padded()
            {
                let Some(bytes) = self.model_file(KEY_LIST_FILE, MAX_KEY_LIST_BYTES)? else {
                    return Ok(false);
                };
                keys.list = Some(list_of(key, bytes)?);
            }
            // An honest server's proof can be beyond the caller's list, so that is no verdict.
            if let Err(error) = keys.key_of(statement) {
                let problem = format!("the compressed proof cannot be checked: {error}");
                return Err(ResponseError::Unusable(problem));
            }
        }
        Ok(true)
    }
}

/// Reads the list that a model key names.
fn list_of(model_key: VerificationKey, bytes: &[u8]) -> Result<KeyList, ResponseError> {
    let list = KeyList::read(bytes).ok();
    list.filter(|list| list.model_key() == model_key).ok_or_else(|| {
        // Trying again would only have another proof made and billed.
        ResponseError::Unusable(format!(
            "{KEY_LIST_FILE} is not the key list that your model key names, or needs a newer verifier"
        ))
    })
}

//! Authenticates the files that verifying needs, and plans the download of those that are missing.
//!
//! The caller performs each [`Download`] and asks again, so every language follows the same routes
//! under the same limits. No URL comes from the server.

use super::compressed::{Attempt, COMPRESSED_PROOF, NO_KEY};
use super::error::{ResponseError, printable, quoted};
use super::exchange::Exchange;
use super::parents::ChainVerifier;
use crate::reply::{Kind, SeedSource};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_text::files::{ENCODER_FILES, FileError};
use obelysk_text::{chat, eos};
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const REGISTRATION_FILE: &str = "registered.obr";
const MANIFEST_FILE: &str = "manifest.json";
/// A manifest has some 150 bytes for each file of a checkpoint.
const MAX_MANIFEST_BYTES: u64 = 1 << 20;
/// A proof's state has a few hundred bytes, and perhaps an error message.
const MAX_STATE_BYTES: u64 = 64 << 10;
/// The server holds a request for an unfinished proof's state this long.
const POLL_S: u64 = 20;
/// Time allowed for any download, in addition to the time for its bytes.
const BASE_TIMEOUT_S: u64 = POLL_S + 10;
/// A slower server counts as stalled.
const MIN_BYTES_PER_S: u64 = 32 << 10;

/// The parameters with which a server sends the stored proof of a conversation, if it has one.
const STORED_PROOF: &str = "scope=conversation&grammar=2";
/// The parameter that asks for a continued proof. The server may still send another.
pub(super) const CONTINUED_PROOF: &str = "continued=true";

/// Returns the names of a model's files that verifying reads, as far as the model has them.
pub fn model_files() -> impl Iterator<Item = &'static str> {
    [REGISTRATION_FILE, MANIFEST_FILE, "tokenizer.json"]
        .into_iter()
        .chain(chat::FILES)
        .chain(eos::FILES)
        .chain(ENCODER_FILES)
}

/// The files that a caller has. None of them is trusted.
#[derive(Default)]
pub struct Evidence<'a> {
    /// The [`model_files`] and the results of downloads, by name.
    pub files: BTreeMap<&'a str, &'a [u8]>,
    /// The response's proofs. Without any, they are downloaded.
    pub proofs: Vec<&'a [u8]>,
}

impl<'a> Evidence<'a> {
    /// Borrows files, and has no proofs.
    #[must_use]
    pub fn of_files(files: &'a BTreeMap<String, Vec<u8>>) -> Self {
        let files = files.iter();
        Self {
            files: files.map(|(name, bytes)| (&**name, &**bytes)).collect(),
            proofs: Vec::new(),
        }
    }
}

/// An HTTP request that the caller must make. Any status but 200 is a failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Download {
    /// The name under which the body belongs in [`Evidence::files`]. It replaces an earlier one.
    pub name: String,
    /// `GET` or `POST`.
    pub method: &'static str,
    /// The path below the server's base URL.
    pub path: String,
    /// The limit on the body's size.
    pub max_bytes: u64,
    /// The limit on the time for the whole request.
    pub timeout_s: u64,
    /// The pause before the request.
    pub delay_s: u64,
    /// How far the server says it has come with the proof that this request waits for, or 0. The
    /// server is working as long as this changes from one download of this `name` to the next.
    pub progress: u64,
    /// The name of a file that is no longer needed. Remove it from [`Evidence::files`] first.
    pub discard: Option<String>,
    /// The id of a checkpoint that makes this download unnecessary. A caller that passes only some
    /// of its checkpoints looks that one up, and passes it instead.
    pub checkpoint: Option<String>,
}

impl Download {
    fn get(name: &str, path: String, max_bytes: u64) -> Self {
        Self {
            name: name.to_owned(),
            method: "GET",
            path,
            max_bytes,
            timeout_s: BASE_TIMEOUT_S + max_bytes / MIN_BYTES_PER_S,
            delay_s: 0,
            progress: 0,
            discard: None,
            checkpoint: None,
        }
    }
}

/// Takes files from the evidence, and notes those that it lacks.
pub(super) struct Collector<'a> {
    model_id: Digest,
    /// The limit on the size of all files together.
    max_bytes: u64,
    evidence: &'a Evidence<'a>,
    pub missing: Vec<Download>,
    /// The names of the proofs that have been compared with their announced digests.
    hashed: BTreeSet<String>,
    /// The name of an earlier proof, which its checkpoint now replaces.
    pub obsolete: Option<String>,
    /// The reason why an answer gets its ordinary proof, although the caller wants a compressed one.
    pub declined: Option<String>,
}

impl<'a> Collector<'a> {
    pub const fn new(model_id: Digest, max_bytes: u64, evidence: &'a Evidence<'a>) -> Self {
        Self {
            model_id,
            max_bytes,
            evidence,
            missing: Vec::new(),
            hashed: BTreeSet::new(),
            obsolete: None,
            declined: None,
        }
    }

    /// Returns the number of bytes that may still be downloaded.
    fn budget(&self) -> u64 {
        let present = (self.evidence.files.iter())
            .filter(|(name, _)| Some(**name) != self.obsolete.as_deref())
            .map(|(_, file)| file.len() as u64);
        let planned = self.missing.iter().map(|download| download.max_bytes);
        present
            .chain(planned)
            .fold(self.max_bytes, u64::saturating_sub)
    }

    /// Returns a file, if the evidence has it.
    pub fn file(&self, name: &str) -> Option<&'a [u8]> {
        self.evidence.files.get(name).copied()
    }

    /// Returns a file, or else plans its download.
    fn take(&mut self, download: Download) -> Result<Option<&'a [u8]>, ResponseError> {
        let file = self.file(&download.name);
        if file.is_none() && self.missing.iter().all(|other| other.name != download.name) {
            if download.max_bytes > self.budget() {
                return Err(ResponseError::Unavailable(format!(
                    "with {} the files would exceed {} bytes: raise that limit if the model is so \
                     large",
                    download.path, self.max_bytes
                )));
            }
            self.missing.push(download);
        }
        Ok(file)
    }

    /// Returns one of the model's files, or else plans its download.
    pub fn model_file(
        &mut self,
        name: &str,
        max_bytes: u64,
    ) -> Result<Option<&'a [u8]>, ResponseError> {
        let path = format!("models/obk:{}/{name}", hex::encode(self.model_id));
        self.take(Download::get(name, path, max_bytes))
    }

    /// Returns the registration with the caller's id, once all of the model's files are there.
    pub fn model(&mut self) -> Result<Option<Registered>, ResponseError> {
        // The small file comes first, so that a server that stalls is noticed early.
        let manifest = self.model_file(MANIFEST_FILE, MAX_MANIFEST_BYTES)?;
        let registration = self.model_file(REGISTRATION_FILE, self.budget())?;
        let Some((manifest, registration)) = manifest.zip(registration) else {
            return Ok(None);
        };
        let registered = Registered::read(registration)
            .ok()
            .filter(|registered| registered.id() == self.model_id)
            .ok_or_else(|| {
                ResponseError::Unavailable(format!(
                    "{REGISTRATION_FILE} is not the registration that the model id names, or needs \
                     a newer verifier"
                ))
            })?;
        if blake3::hash(manifest) != registered.manifest {
            return Err(FileError::DigestMismatch(MANIFEST_FILE).into());
        }
        let manifest: Value = serde_json::from_slice(manifest).unwrap_or_default();
        for entry in manifest["files"].as_array().into_iter().flatten() {
            if let Some(name) = model_files().find(|name| entry["name"] == *name) {
                self.model_file(name, entry["bytes"].as_u64().unwrap_or_default())?;
            }
        }
        Ok(self.missing.is_empty().then_some(registered))
    }

    /// Returns the proofs, once all are there. Answers often share one. With `continued`, it asks
    /// for continued proofs, and first verifies those that they need.
    pub fn proofs(
        &mut self,
        exchange: &Exchange,
        verifier: &mut ChainVerifier<'_>,
        continued: bool,
    ) -> Result<Option<Vec<&'a [u8]>>, ResponseError> {
        if !self.evidence.proofs.is_empty() {
            return Ok(Some(self.evidence.proofs.clone()));
        }
        let obstacle = match exchange.kind {
            Kind::Embedding => Some("servers compress no encoder's proof"),
            _ => verifier.keys.is_empty().then_some(NO_KEY),
        };
        self.declined = obstacle.map(str::to_owned);
        let mut states = Vec::new();
        let mut queries = Vec::new();
        for index in 0..exchange.choice_count {
            let id = exchange.proof_id(index);
            if exchange.options.compressed && obstacle.is_none() {
                match self.compressed_state(&id)? {
                    Attempt::Pending => continue,
                    Attempt::Proved(state) => {
                        states.push((id, state));
                        queries.push(COMPRESSED_PROOF.to_owned());
                        continue;
                    }
                    Attempt::Declined(reason) => self.declined = Some(reason),
                }
            }
            // A server that has no continued proof may send a conversation's in its place.
            let accepts_any = !exchange.needs_own_proof(index);
            let may_continue = continued && (accepts_any || exchange.asks_for_continued_proofs());
            let stored = accepts_any.then_some(STORED_PROOF).into_iter();
            let parameters = stored.chain(may_continue.then_some(CONTINUED_PROOF));
            let query = parameters.collect::<Vec<_>>().join("&");
            if let Some(state) = self.proved_state(&id, &query)? {
                states.push((id, state));
                queries.push(query);
            }
        }
        if continued && !(self.missing.is_empty() && self.verify_parents(&states, verifier)?) {
            return Ok(None);
        }
        let mut proofs = BTreeMap::new();
        for ((id, state), query) in states.iter().zip(&queries) {
            proofs.extend(self.proof(id, query, state)?);
        }
        Ok(self
            .missing
            .is_empty()
            .then(|| proofs.into_values().collect()))
    }

    /// Returns the name and the bytes of the proof with this state, once it is there.
    pub fn proof(
        &mut self,
        id: &str,
        query: &str,
        state: &Value,
    ) -> Result<Option<(String, &'a [u8])>, ResponseError> {
        let digest = state["file_blake3"]
            .as_str()
            .and_then(|digits| blake3::Hash::from_hex(digits).ok());
        let (digest, size) = digest
            .zip(state["file_bytes"].as_u64())
            .ok_or_else(|| invalid_state(state))?;
        let name = format!("{digest}.obk");
        // An earlier proof can be an answer's too.
        self.obsolete.take_if(|obsolete| *obsolete == name);
        let path = with_query(&format!("proofs/{id}/proof.obk"), &[query]);
        let Some(proof) = self.take(Download::get(&name, path, size))? else {
            return Ok(None);
        };
        if self.hashed.insert(name.clone()) && blake3::hash(proof) != digest {
            return Err(ResponseError::Unavailable(format!(
                "the file of {id} is not the one that the server announced"
            )));
        }
        Ok(Some((name, proof)))
    }

    /// Returns the downloads that must come before a verdict.
    pub(crate) fn into_downloads(mut self) -> Vec<Download> {
        if let Some(first) = self.missing.first_mut() {
            first.discard = self.obsolete;
        }
        self.missing
    }

    /// Returns the size of the states that have been downloaded for a proof.
    pub fn state_bytes(&self, id: &str) -> usize {
        let size = |name: &str| self.evidence.files.get(name).map_or(0, |state| state.len());
        size(id) + size(&demanded(id))
    }

    /// Returns a proof's state once it is proved. Demands the proof if the request did not.
    pub(crate) fn proved_state(
        &mut self,
        id: &str,
        query: &str,
    ) -> Result<Option<Value>, ResponseError> {
        self.named_state(id, id, query)
    }

    /// Like [`Self::proved_state`], with the name of the state among the files.
    pub(crate) fn named_state(
        &mut self,
        name: &str,
        id: &str,
        query: &str,
    ) -> Result<Option<Value>, ResponseError> {
        let route = format!("proofs/{id}");
        let demand = Download {
            method: "POST",
            ..Download::get(
                &demanded(name),
                with_query(&route, &[query]),
                MAX_STATE_BYTES,
            )
        };
        let was_demanded = self.evidence.files.contains_key(demand.name.as_str());
        let name = if was_demanded { &demand.name } else { name };
        let path = with_query(&route, &[&format!("wait={POLL_S}"), query]);
        let poll = Download::get(name, path, MAX_STATE_BYTES);
        let Some(state) = self.take(poll.clone())? else {
            return Ok(None);
        };
        let state: Value = serde_json::from_slice(state).unwrap_or_default();
        match state["state"].as_str().unwrap_or_default() {
            "proved" => return Ok(Some(state)),
            "answering" | "queued" | "proving" => {
                // One pause per round, in case the server responds without waiting.
                let delay_s = self.missing.is_empty().into();
                // A status without `progress` may have `percent`.
                let progress = state["progress"].as_f64().or(state["percent"].as_f64());
                let progress = progress.unwrap_or_default() as u64;
                self.missing.push(Download {
                    delay_s,
                    progress,
                    ..poll
                });
            }
            "not_asked" | "expired" if !was_demanded => self.missing.push(demand),
            name @ ("not_asked" | "expired" | "failed") => {
                return Err(ResponseError::NotProved {
                    state: name.to_owned(),
                    reason: printable(state["reason"].as_str().unwrap_or("ask its operator")),
                });
            }
            _ => return Err(invalid_state(&state)),
        }
        Ok(None)
    }
}

impl Exchange {
    pub(super) fn asks_for_continued_proofs(&self) -> bool {
        self.request().is_ok_and(|request| request.continued_proofs)
    }

    /// Whether a choice's seed is only in its own proof: the server chose it, and the client did not
    /// keep the field that names it.
    fn needs_own_proof(&self, index: usize) -> bool {
        self.claimed_seed(index).is_none()
            && self.claims()["sampling"] != "greedy"
            && self.request().is_ok_and(|request| {
                // A default sampling may have top-k or top-p too.
                let may_have_default =
                    request.sampling().is_none() && self.options.default_sampling.is_some();
                (request.decoding.parameters.truncation().is_some() || may_have_default)
                    && !matches!(request.seed_source, SeedSource::Client)
            })
    }
}

/// Returns the name of a proof's state after it has been demanded.
fn demanded(name: &str) -> String {
    format!("{name} demanded")
}

/// Appends those of the parameters that are not empty.
fn with_query(route: &str, parameters: &[&str]) -> String {
    let path = format!("{route}?{}", parameters.join("&"));
    path.trim_end_matches(['?', '&']).to_owned()
}

pub(super) fn invalid_state(state: &Value) -> ResponseError {
    ResponseError::Unavailable(format!(
        "the server sent an invalid proof state: {}",
        quoted(state)
    ))
}

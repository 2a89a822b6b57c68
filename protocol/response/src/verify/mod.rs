//! Verifies a whole API response. The command line, the SDK, the packages and the web page all call
//! [`Exchange::verify`], and only convert its arguments and perform its downloads.
//!
//! The verifier repeats the server's work, with proofs in place of the model: it reads the request,
//! finds a proved answer for each choice, writes the response, and compares that with the one that
//! the client received.

mod answer;
mod compressed;
pub mod download;
mod encoders;
mod error;
mod evidence;
mod exchange;
mod expected;
mod parents;
mod replay;
mod rerun;
mod stored;
mod unproved;
mod verdict;

pub use crate::received::{VerifiedCall, VerifiedMessage};
pub use crate::reply::{DefaultSampling, DefaultSamplingError};
pub use compressed::KEY_LIST_FILE;
pub use error::{Mismatch, ResponseError, printable};
pub(crate) use error::{malformed, quoted, unusable_request};
pub use evidence::{Download, Evidence, model_files};
pub(crate) use exchange::check_new_ids;
pub use exchange::{Exchange, MAX_SKEW_SECONDS};
pub(crate) use parents::verify_parent;
pub use rerun::{GenerationRequest, Generator};
pub use unproved::Description;
pub use verdict::{VerifiedChoice, VerifiedResponse};

use crate::known::is_known;
use crate::receipt::LogKey;
use crate::reply::{Api, Dialect, Kind, Terms};
use crate::warnings::WarningPolicy;
use compressed::TrustedKeys;
use evidence::Collector;
use obelysk_gates::compressed::VerificationKey;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Checkpoint, Tolerance, VerifierCache, VerifyOptions};
use obelysk_text::files::CoveredFiles;
use parents::ChainVerifier;
use replay::{ProvedModel, Replay};
use serde::Serialize;

/// The default limit on all files together. SmolLM2 needs 5 MiB.
const DEFAULT_MAX_BYTES: u64 = 256 << 20;

/// The options of verifying a response. The default accepts only complete, exact answers.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ResponseOptions {
    /// Accepts answers this close to the model's own, with a warning. Never take it from the
    /// server.
    pub tolerance: Tolerance,
    /// The Unix time at which the request was sent, in seconds. The response's time, which a chat
    /// template may put into the prompt, must be within five minutes of it.
    pub sent_at: Option<u64>,
    /// The verifier's Unix time, in seconds. It stands for a missing `sent_at` if the response is that
    /// recent.
    pub now: Option<u64>,
    /// Accepts the beginning of a streamed chat or text completion, with a warning.
    pub unfinished: bool,
    /// Declares that a trusted party ran `obelysk model check`, which removes a warning.
    pub weights_checked: bool,
    /// Declares that it did so with `--source`, which removes the warning about the logits' scale.
    pub source_checked: bool,
    /// The limit on the size of all downloaded files together.
    pub max_bytes: u64,
    /// The warnings with which the response is accepted, beside those of `tolerance` and `unfinished`.
    pub warnings: WarningPolicy,
    /// The key of the server's log. With it, the response must have a valid receipt, and the request
    /// must have exactly the fields that were sent.
    pub log_key: Option<LogKey>,
    /// Declares that the request and the response are the bytes that were sent and received. A
    /// response that only a client could have joined, decoded or added to is then rejected.
    pub raw: bool,
    /// The sampling that the server is expected to give a request without a temperature. Any other
    /// gives a warning. Never take it from the response.
    pub default_sampling: Option<DefaultSampling>,
    /// Accepts a continued proof, which servers make for the turns of a chat, and downloads its parents.
    /// This is the default. Without it, only a request with `"continued_proofs": true` gets one.
    pub continued_proofs: bool,
    /// The API to which the request was sent. Without it, the request must leave no doubt whether it
    /// is for Chat Completions or for the Messages API.
    pub api: Option<Api>,
    /// Asks the server for compressed proofs. An answer without one is verified with its ordinary
    /// proof, and the verdict says why.
    pub compressed: bool,
    /// The model key, which compressed proofs need unless the model is a known one. The key list is
    /// then downloaded and compared with it. Never take it from the server.
    pub key: Option<VerificationKey>,
}

impl Default for ResponseOptions {
    fn default() -> Self {
        Self {
            tolerance: Tolerance::EXACT,
            sent_at: None,
            now: None,
            unfinished: false,
            weights_checked: false,
            source_checked: false,
            max_bytes: DEFAULT_MAX_BYTES,
            warnings: WarningPolicy::default(),
            log_key: None,
            raw: false,
            default_sampling: None,
            continued_proofs: true,
            api: None,
            compressed: false,
            key: None,
        }
    }
}

/// The result of [`Exchange::verify`], unless it fails.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
#[must_use]
#[expect(
    clippy::large_enum_variant,
    reason = "a released variant cannot be boxed"
)]
pub enum Progress {
    /// There is no verdict yet: add these files to the evidence, and call again.
    Downloads(Vec<Download>),
    /// The response is accepted.
    Verified(VerifiedResponse),
}

impl Exchange {
    /// Verifies the response, or returns the downloads that must come first. It never asks the
    /// server for a continued proof, but accepts one that is given with those that it continues.
    ///
    /// # Errors
    /// [`ResponseError::Rejected`] if the proofs do not show that the model gives this response.
    ///
    /// # Soundness
    /// The model id, the model key, and the request's seed or nonce, must not come from the server.
    pub fn verify(&self, evidence: &Evidence<'_>) -> Result<Progress, ResponseError> {
        self.verify_proofs(evidence, &mut Vec::new(), false)
    }

    /// Like [`Self::verify`], for a caller that keeps checkpoints. It asks for continued proofs, and
    /// downloads the earlier proofs whose checkpoints are missing.
    ///
    /// The checkpoint of each valid proof is appended to `checkpoints`, whatever the outcome. Pass
    /// them again with the downloads, and for later responses.
    ///
    /// # Errors
    /// As [`Self::verify`], or [`ResponseError::NeedsCheckpoint`].
    ///
    /// # Soundness
    /// As [`Self::verify`]. Each checkpoint must come from a proof that the caller has verified, or
    /// have an id that it trusts.
    pub fn verify_from(
        &self,
        evidence: &Evidence<'_>,
        checkpoints: &mut Vec<Checkpoint>,
    ) -> Result<Progress, ResponseError> {
        let continued = self.kind != Kind::Embedding
            && (self.options.continued_proofs || self.asks_for_continued_proofs());
        self.verify_proofs(evidence, checkpoints, continued)
    }

    fn verify_proofs(
        &self,
        evidence: &Evidence<'_>,
        checkpoints: &mut Vec<Checkpoint>,
        continued: bool,
    ) -> Result<Progress, ResponseError> {
        let mut collector = Collector::new(self.model_id, self.options.max_bytes, evidence);
        let Some(registered) = collector.model()? else {
            return Ok(Progress::Downloads(collector.into_downloads()));
        };
        // An unusable model is refused before any proof is demanded. The rounds after that do not
        // hash its tokenizer, which a long chain of proofs would repeat a thousand times.
        let is_model_file =
            |name: &str| name == KEY_LIST_FILE || model_files().any(|it| it == name);
        let is_first_round =
            evidence.proofs.is_empty() && evidence.files.keys().all(|name| is_model_file(name));
        if is_first_round {
            authenticate(&registered, evidence)?;
        }
        // A proof may also have the answers to other requests, so decodings, gaps and masks are
        // judged later, for each answer that this response uses.
        let is_known = is_known(&self.model_id);
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true)
            .weights_checked(self.options.weights_checked || is_known)
            .source_checked(self.options.source_checked || is_known);
        let mut verifier = ChainVerifier {
            registered: &registered,
            options,
            checkpoints,
            keys: TrustedKeys::new(self.model_id, self.options.key),
        };
        let Some(proofs) = collector.proofs(self, &mut verifier, continued)? else {
            return Ok(Progress::Downloads(collector.into_downloads()));
        };
        if !collector.complete_keys(&mut verifier.keys, &proofs)? {
            return Ok(Progress::Downloads(collector.into_downloads()));
        }
        let files = authenticate(&registered, evidence)?;
        if proofs.len() > 1 {
            verifier.options = verifier.options.cache(&VerifierCache::default());
        }
        let verdicts = verifier.verify_all(&proofs)?;
        let model = ProvedModel::load(self, &files, registered, verdicts, &proofs)?;
        if self.kind == Kind::Embedding {
            return self.conclude(self.check_encoder(&files, &model)?, collector.declined);
        }
        let check =
            |(terms, dialect): (Terms, Dialect)| Replay::check_in(self, &model, terms, dialect);
        let in_dialect = |dialect| self.terms.iter().map(move |&terms| (terms, dialect));
        let mut readings = Dialect::ALL.into_iter().flat_map(in_dialect);
        // The first reading is the usual one, so its error is the most useful.
        let verified = check(readings.next().unwrap_or_default())
            .or_else(|error| readings.find_map(|other| check(other).ok()).ok_or(error));
        self.conclude(verified?, collector.declined)
    }
}

/// Returns the registration with this id, if the evidence has it with all of the model's files.
pub(crate) fn authenticate_model(
    model_id: Digest,
    evidence: &Evidence<'_>,
) -> Result<Registered, ResponseError> {
    let missing = || ResponseError::Unavailable("a file of the model is missing".to_owned());
    let registered = Collector::new(model_id, u64::MAX, evidence).model()?;
    let registered = registered.ok_or_else(missing)?;
    authenticate(&registered, evidence)?;
    Ok(registered)
}

fn authenticate<'a>(
    registered: &Registered,
    evidence: &'a Evidence<'a>,
) -> Result<CoveredFiles<'a>, ResponseError> {
    let files = CoveredFiles::authenticate(registered.manifest, &evidence.files)?;
    if !files.cover_generation() {
        return Err(ResponseError::Unusable(
            "this model id does not cover the chat template and the end tokens, so the server \
             could choose them: register the model again"
                .to_owned(),
        ));
    }
    Ok(files)
}

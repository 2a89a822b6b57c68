//! Defines the reasons why an answer fails an audit, and why the clients' requests cannot be read.
//!
//! An answer's log entry has a line, which is a leaf of the log's Merkle tree, and a body with the
//! texts and token ids. A seed derivation is the evidence that the sampling seed was computed from
//! the server's key and a client's nonce.

use super::requests::LOG_ENTRIES;
use obelysk_protocol::verifier::Tolerance;

/// The reason why an answer in a report fails verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AnswerError {
    /// The log line is not valid JSON of the expected form.
    #[error("its log entry is malformed")]
    MalformedLine,
    /// The Merkle path does not place the line at the selected position under the root.
    #[error("its log entry is not the one at the selected position in the log")]
    NotInLog,
    /// The body does not have the hash that the line commits to.
    #[error("its text and token ids were changed after they were logged")]
    BodyChanged,
    /// The body is not valid JSON of the expected form.
    #[error("its logged text and token ids are malformed")]
    MalformedBody,
    /// The line has an unknown format version.
    #[error("its log entry has version {0}, which this release cannot check")]
    Version(u8),
    /// The line announces a seed derivation that the body does not have.
    #[error("the derivation of its seed is missing or malformed")]
    MalformedDerivation,
    /// The seed is derived for an answer index above the limit.
    #[error("its seed is derived for answer index {0}, but no response has that many answers")]
    SeedIndex(u32),
    /// A greedy answer has a seed derivation.
    #[error("it has a derived seed, but was not sampled")]
    NotSampled,
    /// The body has fewer token ids than the line states for the prompt.
    #[error("its log entry has fewer token ids than the stated length of its prompt")]
    MissingPrompt,
    /// The seed derivation is invalid, for the given reason.
    #[error("{0}")]
    Derivation(String),
    /// The caller's reader could not supply the proof file, for the given reason.
    #[error("{0}")]
    ProofFile(String),
    /// The verifier rejected the proof, for the given reason.
    #[error("its proof is invalid: {0}")]
    InvalidProof(String),
    /// The proof is valid, but not for this answer.
    #[error("its proof is valid, but for a different answer")]
    OtherAnswer,
    /// The entry names no upstream, but its tokens are not all the model's choices.
    #[error("its proof is valid, but shows that the model would have chosen other tokens")]
    NotExact,
    /// The masks of a constrained answer cannot be computed, for the given reason.
    #[error("its schema cannot be checked: {0}")]
    Schema(String),
    /// An upstream served the answer, and its gaps exceed the tolerance.
    #[error("{}", describe_gaps(*tolerance, *least))]
    Gaps {
        /// The auditor's tolerance.
        tolerance: Tolerance,
        /// The least tolerance that admits the answer, if any does.
        least: Option<Tolerance>,
    },
}

fn describe_gaps(tolerance: Tolerance, least: Option<Tolerance>) -> String {
    match least {
        None => "its tokens are so far from the model's choices that no tolerance admits them"
            .to_owned(),
        Some(least) if tolerance == Tolerance::EXACT => format!(
            "another engine served it, and it differs from the model's own answer: it needs \
             --tolerance {least} or more"
        ),
        Some(least) => format!(
            "its tokens are too far from the model's choices: they need tolerance {least}, and \
             {tolerance} is allowed"
        ),
    }
}

/// The reason why a file of the clients' requests cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestsError {
    /// The file has another encoding.
    #[error(transparent)]
    NotText(#[from] obelysk_files::TextError),
    /// The file is not JSON.
    #[error("it is not JSON: {0}")]
    NotJson(serde_json::Error),
    /// One request is invalid.
    #[error("request {number}: {reason}")]
    Request {
        /// The request's position in the file, starting at 1.
        number: usize,
        /// The problem with it.
        reason: InvalidRequest,
    },
}

/// The problem with a client's copy of one request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidRequest {
    /// The request is another kind of JSON value.
    #[error("it is not a JSON object")]
    NotAnObject,
    /// The server would refuse the request, with the given message.
    #[error("{0}")]
    Refused(String),
    /// The list of entry numbers does not match the given number of answers.
    #[error("`{LOG_ENTRIES}` must be a list with one entry number for each of its {0} answers")]
    EntryList(usize),
    /// Two answers have the given entry number.
    #[error(
        "entry {0} is named twice: the server gave two answers one number, or a request was saved \
         twice"
    )]
    DuplicateEntry(u64),
}

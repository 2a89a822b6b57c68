//! Gives the warnings of all verifiers stable codes, and defines the policy that rejects
//! them. `docs/reference/warnings.md` lists the codes.
//!
//! The WebAssembly module for proofs also compiles this file, so it uses only `obelysk-protocol`
//! and `thiserror`.

use obelysk_protocol::verifier::Warning;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// The kind of a warning. Unlike a warning's text, its code never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WarningCode(&'static str);

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal;)*) => {
        impl WarningCode {
            $($(#[$doc])* pub const $name: Self = Self($code);)*
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

codes! {
    /// The registration may admit several answers to one input.
    UNCHECKED_WEIGHTS = "unchecked_weights";
    /// The registrar chose the scale of the logits, on which the verdict relies.
    UNCHECKED_SCALE = "unchecked_scale";
    /// The prover chose a registration of the named model that is not the newest.
    EARLIER_REGISTRATION = "earlier_registration";
    /// A file that gives meaning to the tokens or the output is missing or invalid.
    UNCHECKED_FILES = "unchecked_files";
    /// The model id does not cover the chat template.
    UNCHECKED_TEMPLATE = "unchecked_template";
    /// It is not known whether a completion stops at its end token.
    UNCHECKED_END = "unchecked_end";
    /// The prover could have chosen the seed.
    SERVER_SEED = "server_seed";
    /// An answer is only close to the model's own.
    TOLERANCE = "tolerance";
    /// A completion is the prover's text, which the model only scored.
    SCORED_TEXT = "scored_text";
    /// The prover chose the texts that are ranked, or their tokens.
    PROVER_CANDIDATES = "prover_candidates";
    /// The prover could have chosen the schema of an answer.
    UNCOMPARED_MASKS = "uncompared_masks";
    /// A completion was compared without its prompt.
    UNCOMPARED_PROMPT = "uncompared_prompt";
    /// The proof hides a prompt.
    HIDDEN_PROMPT = "hidden_prompt";
    /// The proof hides a completion.
    HIDDEN_COMPLETION = "hidden_completion";
    /// The server declined a parameter that the model supports.
    WAIVED_PARAMETER = "waived_parameter";
    /// The request has a parameter that no server obeys with this model.
    IGNORED_PARAMETER = "ignored_parameter";
    /// The server could have chosen the time in the prompt.
    SERVER_TIME = "server_time";
    /// An answer ends before the model or the request ends it.
    EARLY_CUTOFF = "early_cutoff";
    /// Only the beginning of a stream was received.
    UNFINISHED_STREAM = "unfinished_stream";
    /// A stream has a character at which some clients split its lines.
    LINE_SEPARATOR = "line_separator";
    /// A response has a field that `serve` does not send.
    ADDED_FIELD = "added_field";
    /// A response does not have the form that the server must have sent.
    CONVERTED_RESPONSE = "converted_response";
    /// The server read the request in a dialect other than the current one.
    EARLIER_DIALECT = "earlier_dialect";
    /// The answer follows the first grammar, which forbids some valid JSON.
    GRAMMAR_1 = "grammar_1";
    /// A saved response repeats the receipt of an earlier one.
    REPEATED_RECEIPT = "repeated_receipt";
    /// A requested answer has no receipt, or is not in the log.
    MISSING_ANSWER = "missing_answer";
    /// The clients' requests do not tie answers to their log entries or their model.
    UNMATCHED_REQUEST = "unmatched_request";
    /// A text in the log is not the one that its tokens give.
    LOGGED_TEXT = "logged_text";
    /// An audit relies on a cluster's word for an answer or for a model's name.
    TRUSTED_CLUSTER = "trusted_cluster";
    /// The prover could have chosen the bias or the penalties of an answer.
    UNCOMPARED_DECODING = "uncompared_decoding";
    /// The server chose the sampling of a request that has no temperature.
    DEFAULT_SAMPLING = "default_sampling";
    /// The chat template leaves out a message of the request.
    LOST_MESSAGE = "lost_message";
    /// A message's text became a control token.
    CONTROL_TOKEN = "control_token";
    /// The prompt has the id of a call, which the server chose.
    SERVER_CALL_ID = "server_call_id";
    /// The operator could have chosen the sample of an audit.
    OPERATOR_SAMPLE = "operator_sample";
    /// A run file has a step without a proof.
    UNPROVED_ANSWER = "unproved_answer";
}

// A policy has one bit for each code.
const _: () = assert!(WarningCode::ALL.len() <= u64::BITS as usize);

impl WarningCode {
    /// Returns the code as it is written, such as `server_seed`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.0
    }

    /// A code that is not listed has no bit, so it cannot be allowed.
    fn bit(self) -> u64 {
        let position = Self::ALL.iter().position(|&code| code == self);
        position.map_or(0, |position| 1 << position)
    }
}

impl From<&Warning> for WarningCode {
    fn from(warning: &Warning) -> Self {
        Self(warning.code())
    }
}

impl fmt::Display for WarningCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl FromStr for WarningCode {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let found = Self::ALL.iter().find(|code| code.0 == text);
        found
            .copied()
            .ok_or_else(|| PolicyError::UnknownCode(text.to_owned()))
    }
}

fn join(codes: &[WarningCode]) -> String {
    let names: Vec<&str> = codes.iter().map(|code| code.0).collect();
    names.join(", ")
}

/// The warnings of a verdict, each with its code. It dereferences to their texts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Warnings {
    texts: Vec<String>,
    codes: Vec<WarningCode>,
}

impl Warnings {
    /// Adds a warning.
    pub fn add(&mut self, code: WarningCode, text: impl ToString) {
        self.codes.push(code);
        self.texts.push(text.to_string());
    }

    /// Adds warnings of one kind, such as the content of an `Option`.
    pub fn add_all(&mut self, code: WarningCode, texts: impl IntoIterator<Item: ToString>) {
        texts.into_iter().for_each(|text| self.add(code, text));
    }

    /// Adds the warnings of a proof's verdict.
    pub fn add_proved<'a>(&mut self, warnings: impl IntoIterator<Item = &'a Warning>) {
        for warning in warnings {
            self.add(warning.into(), warning);
        }
    }

    /// Adds those of the other warnings that are new.
    pub fn append(&mut self, other: &Self) {
        for (&code, text) in other.codes.iter().zip(&other.texts) {
            if !self.texts.contains(text) {
                self.add(code, text);
            }
        }
    }

    /// Returns the sentences.
    #[must_use]
    pub fn texts(&self) -> &[String] {
        &self.texts
    }

    /// Returns the code of each sentence.
    #[must_use]
    pub fn codes(&self) -> &[WarningCode] {
        &self.codes
    }
}

impl std::ops::Deref for Warnings {
    type Target = [String];

    fn deref(&self) -> &[String] {
        &self.texts
    }
}

/// The warnings with which a verifier accepts. The default is none, so that no other answer would
/// have passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WarningPolicy {
    /// The bits of the allowed codes.
    allowed: u64,
}

impl WarningPolicy {
    /// Accepts a verdict with any warnings.
    pub const ALLOW_ALL: Self = Self { allowed: u64::MAX };

    /// Rejects any verdict with a warning, unless its code is among these.
    #[must_use]
    pub fn strict(allow: &[WarningCode]) -> Self {
        Self {
            allowed: allow.iter().fold(0, |bits, code| bits | code.bit()),
        }
    }

    /// Also allows a code if the caller gave the option that accepts its risk, such as a tolerance.
    #[must_use]
    pub fn allowing(self, code: WarningCode, is_accepted: bool) -> Self {
        Self {
            allowed: self.allowed | if is_accepted { code.bit() } else { 0 },
        }
    }

    /// Also allows the codes that a proof has only if the caller's options accept them: a tolerance,
    /// a scored text, and any seed.
    #[must_use]
    pub fn for_proof(self, accepts_any_seed: bool) -> Self {
        self.allowing(WarningCode::TOLERANCE, true)
            .allowing(WarningCode::SCORED_TEXT, true)
            .allowing(WarningCode::SERVER_SEED, accepts_any_seed)
    }

    /// Reads the options `strict` and `allow`. Without `strict`, all warnings are allowed.
    ///
    /// # Errors
    /// A code is unknown, or is given without `strict`.
    pub fn parse(strict: bool, allow: &[impl AsRef<str>]) -> Result<Self, PolicyError> {
        let codes = allow.iter().map(|code| code.as_ref().parse());
        match codes.collect::<Result<Vec<_>, _>>()? {
            codes if strict => Ok(Self::strict(&codes)),
            codes if codes.is_empty() => Ok(Self::ALLOW_ALL),
            _ => Err(PolicyError::AllowWithoutStrict),
        }
    }

    /// Applies the policy to the warnings of a verdict.
    ///
    /// # Errors
    /// Some are not allowed.
    pub fn check(self, warnings: &Warnings) -> Result<(), RefusedWarnings> {
        let mut refused = Warnings::default();
        for (&code, text) in warnings.codes.iter().zip(&warnings.texts) {
            if self.allowed & code.bit() == 0 {
                refused.add(code, text);
            }
        }
        if refused.is_empty() {
            Ok(())
        } else {
            Err(RefusedWarnings(refused))
        }
    }
}

/// The reason why the options `strict` and `allow` are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyError {
    /// No warning has this code.
    #[error("no warning has the code {0:?}; the codes are {codes}", codes = join(WarningCode::ALL))]
    UnknownCode(String),
    /// The caller may believe that other warnings fail.
    #[error("allow needs strict, because without it all warnings are allowed")]
    AllowWithoutStrict,
}

/// The rejection of a valid proof or response, because another answer could have passed too.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}. To accept that risk, allow {}", self.reasons(), self.allowance())]
pub struct RefusedWarnings(Warnings);

impl RefusedWarnings {
    /// Returns the codes of the warnings that are not allowed.
    #[must_use]
    pub fn codes(&self) -> &[WarningCode] {
        self.0.codes()
    }

    /// Returns the sentences of those warnings, as one.
    #[must_use]
    pub fn reasons(&self) -> String {
        self.0.texts().join("; also, ")
    }

    /// Returns their codes, each once and with commas between, as `--allow` takes them.
    #[must_use]
    pub fn allowance(&self) -> String {
        let names: BTreeSet<&str> = self.codes().iter().map(|code| code.0).collect();
        Vec::from_iter(names).join(",")
    }
}

//! Defines the outcome of a step, and the verdict on a whole file.

use crate::receipt::LogKey;
use crate::verify::VerifiedMessage;
use crate::warnings::{RefusedWarnings, WarningCode, WarningPolicy, Warnings};
use obelysk_protocol::transcript::Digest;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A verdict lists this many steps of each outcome, so that its size does not grow with the file.
const MAX_LISTED_STEPS: u64 = 20;

/// The outcome of one step. The variants are in the order of rising severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Its proofs give the response.
    Proved,
    /// It has no valid proof, but the verifier's own weights give its answers.
    Reproduced,
    /// It lacks a proof, so it may be true or false.
    Unproved,
    /// The server has signed a refusal of its proof, or an invalid proof.
    Refused,
    /// It does not match its signatures or its proofs, and nothing shows who is to blame.
    Invalid,
    /// The server has signed a response that its own proofs, or the weights, contradict.
    False,
}

impl Outcome {
    /// All outcomes, the gravest last.
    pub const ALL: [Self; 6] = [
        Self::Proved,
        Self::Reproduced,
        Self::Unproved,
        Self::Refused,
        Self::Invalid,
        Self::False,
    ];

    /// Returns its name, as in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Proved => "proved",
            Self::Reproduced => "reproduced",
            Self::Unproved => "unproved",
            Self::Refused => "refused",
            Self::Invalid => "invalid",
            Self::False => "false",
        }
    }
}

/// The result of checking one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The step's number in its file, from 1.
    pub step: u64,
    /// The step's outcome.
    pub outcome: Outcome,
    /// The reason, unless it is proved or reproduced.
    pub reason: Option<String>,
    /// The proof id of its first answer, by which the server finds it.
    pub proof_id: Option<String>,
    /// The answers that its response has, true or not. A verdict does not keep them.
    #[serde(skip)]
    pub messages: Vec<VerifiedMessage>,
}

/// The reason why a file is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum RunRejection {
    /// A step is refused, invalid or false, as this summary says.
    #[error("{0}")]
    Step(String),
    /// The policy does not allow these warnings.
    #[error(transparent)]
    Warnings(#[from] RefusedWarnings),
}

/// The findings on all steps of a file.
#[derive(Clone, Debug)]
pub struct RunVerdict {
    /// The model's id.
    pub model_id: Digest,
    /// The key under which the signatures were checked.
    pub log_key: Option<LogKey>,
    /// Whether that key is the user's, and not just the file's.
    pub is_key_pinned: bool,
    /// The first steps of each outcome that has a reason, in the file's order.
    pub findings: Vec<Finding>,
    /// The first warning of each code.
    pub warnings: Warnings,
    counts: BTreeMap<Outcome, u64>,
}

impl RunVerdict {
    pub(super) fn new(model_id: Digest, log_key: Option<LogKey>, is_key_pinned: bool) -> Self {
        Self {
            model_id,
            log_key,
            is_key_pinned,
            findings: Vec::new(),
            warnings: Warnings::default(),
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn add(&mut self, mut finding: Finding) {
        let count = self.counts.entry(finding.outcome).or_default();
        *count += 1;
        if finding.reason.is_some() && *count <= MAX_LISTED_STEPS {
            finding.messages = Vec::new();
            self.findings.push(finding);
        }
    }

    pub(super) fn add_warnings(&mut self, codes: &[WarningCode], texts: &[String]) {
        for (&code, text) in codes.iter().zip(texts) {
            if !self.warnings.codes().contains(&code) {
                self.warnings.add(code, text);
            }
        }
    }

    /// Returns the number of steps with an outcome.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> u64 {
        self.counts.get(&outcome).copied().unwrap_or_default()
    }

    /// Returns the number of all steps.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Returns the gravest outcome of a step.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        (self.counts.keys().copied().max()).unwrap_or(Outcome::Unproved)
    }

    /// Decides whether the file is accepted.
    ///
    /// # Errors
    /// A step is graver than unproved, or the policy does not allow a warning.
    pub fn check(&self, policy: WarningPolicy) -> Result<(), RunRejection> {
        if self.outcome() > Outcome::Unproved {
            return Err(RunRejection::Step(self.summary()));
        }
        // A verdict has this warning only if the caller gave a tolerance.
        let policy = policy.allowing(WarningCode::TOLERANCE, true);
        Ok(policy.check(&self.warnings)?)
    }

    /// Writes the verdict, with the reason of [`Self::check`] if that has failed.
    #[must_use]
    pub fn to_json(&self, reason: Option<String>) -> Value {
        let counts = Outcome::ALL.map(|outcome| (outcome.as_str(), self.count(outcome)));
        json!({
            "accepted": reason.is_none(), "reason": reason, "outcome": self.outcome(),
            "summary": self.summary(), "model_id": hex::encode(self.model_id),
            "log_key": self.log_key.map(|key| key.to_string()), "log_key_pinned": self.is_key_pinned,
            "steps": self.steps(), "counts": BTreeMap::from(counts), "findings": self.findings,
            "warnings": self.warnings.texts(), "warning_codes": self.warnings.codes(),
        })
    }

    /// Says what the gravest outcome means.
    #[must_use]
    pub fn summary(&self) -> String {
        let outcome = self.outcome();
        let steps = format!("{} of {} steps", self.count(outcome), self.steps());
        let signer = match self.is_key_pinned {
            true => "the server",
            false => "the holder of the file's unpinned key",
        };
        match outcome {
            Outcome::Proved => format!("the model gives the response in {steps}"),
            Outcome::Reproduced => {
                format!("the weights give the answers in {steps}, and any others are proved")
            }
            Outcome::Unproved => format!("{steps} have no proof, so they may be true or false"),
            Outcome::Refused => format!("{signer} refused a valid proof in {steps}"),
            Outcome::Invalid => format!(
                "{steps} do not match their signatures or proofs, and the file does not show that \
                 the server is to blame"
            ),
            Outcome::False => format!("{signer} signed a false response in {steps}"),
        }
    }
}

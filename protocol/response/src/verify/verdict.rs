//! Defines the verdict on a response, and applies the caller's policy to its warnings.

use super::error::{Mismatch, ResponseError, printable};
use super::{Exchange, Progress, VerifiedMessage};
use crate::received::Unverified;
use crate::warnings::{WarningCode, Warnings};
use serde::Serialize;
use std::collections::BTreeMap;

/// The verdict on an accepted response.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct VerifiedResponse {
    /// The model id, in hexadecimal.
    pub model_id: String,
    /// The security of the weakest proof.
    pub security_bits: f64,
    /// One entry for each choice.
    pub choices: Vec<VerifiedChoice>,
    /// The paths of the response's fields about which the proofs say nothing.
    pub unverified: Vec<String>,
    /// The ways in which the server or the registrar could have influenced the response.
    pub warnings: Vec<String>,
    /// The code of each warning.
    pub warning_codes: Vec<WarningCode>,
    /// The request's parameters that the server declined, although the model supports them.
    pub waived: Vec<String>,
    /// Those that no server obeys with this model.
    pub ignored: Vec<String>,
    /// Whether the response's receipt was checked too.
    pub receipt: bool,
    /// What later requests to the Responses API may refer to, by id. Their verification needs it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stored_items: BTreeMap<String, String>,
    /// The reason why a choice was verified with an ordinary proof, if a compressed one was wanted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_compressed: Option<String>,
}

/// The proved answer behind one choice of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct VerifiedChoice {
    /// The answer itself. Act on this, instead of parsing the response again.
    pub message: VerifiedMessage,
    /// The identifier of its proof, in hexadecimal.
    pub digest: String,
    /// Its sequence in that proof, counted from 0.
    pub sequence: usize,
    /// The number of tokens in its prompt.
    pub prompt_tokens: usize,
    /// The number of tokens that were generated.
    pub completion_tokens: usize,
    /// Whether each of them is the model's own choice, and not only within the tolerance.
    pub exact: bool,
    /// The seed, if the answer was sampled.
    pub seed: Option<u64>,
    /// Whether the server could have chosen that seed, or declined the requested sampling.
    pub server_chose_sampling: bool,
    /// Whether it follows the request's schema. A server may decline that for strict tools.
    pub constrained: bool,
    /// The id of its proof's checkpoint, in hexadecimal, if that is a continued proof.
    pub checkpoint: Option<String>,
    /// The number of its prompt's tokens that its proof inherits from an earlier one.
    pub inherited_tokens: usize,
    /// The derivation of its proof's key, if that proof is compressed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub derivation: Option<u32>,
}

/// The result of comparing a response with its proofs.
pub(super) struct Findings {
    pub security_bits: f64,
    pub choices: Vec<VerifiedChoice>,
    pub unverified: Unverified,
    pub waived: Vec<String>,
    pub ignored: Vec<String>,
    /// Those of `ignored` that could have changed the answer.
    pub disobeyed: Vec<String>,
    /// The warnings other than those about parameters.
    pub warnings: Warnings,
}

impl Exchange {
    /// `declined` is the reason why an ordinary proof was downloaded instead of a compressed one.
    pub(super) fn conclude(
        &self,
        findings: Findings,
        declined: Option<String>,
    ) -> Result<Progress, ResponseError> {
        let mut warnings = findings.warnings;
        for (code, names) in [
            (WarningCode::WAIVED_PARAMETER, &findings.waived),
            (WarningCode::IGNORED_PARAMETER, &findings.disobeyed),
        ] {
            if !names.is_empty() {
                let names: Vec<String> = names.iter().map(|name| printable(name)).collect();
                let names = names.join("`, `");
                warnings.add(
                    code,
                    format!("the server did not obey the request's `{names}`"),
                );
            }
        }
        warnings.append(&self.warnings);
        warnings.append(&findings.unverified.warnings());
        // A verdict has these warnings only if the caller's options accept them.
        let policy = (self.options.warnings)
            .allowing(WarningCode::TOLERANCE, true)
            .allowing(WarningCode::UNFINISHED_STREAM, self.options.unfinished);
        policy.check(&warnings).map_err(Mismatch::Warnings)?;
        let receipt = self.options.log_key.is_some();
        let mut unverified = findings.unverified.paths;
        unverified.retain(|path| !(receipt && path == "obelysk.receipt"));
        let has_ordinary = findings.choices.iter().any(|it| it.derivation.is_none());
        let not_compressed = (self.options.compressed && has_ordinary)
            .then(|| declined.unwrap_or_else(|| "the proof is an ordinary one".to_owned()));
        Ok(Progress::Verified(VerifiedResponse {
            model_id: hex::encode(self.model_id),
            security_bits: findings.security_bits,
            choices: findings.choices,
            unverified: unverified.into_iter().collect(),
            warnings: warnings.to_vec(),
            warning_codes: warnings.codes().to_vec(),
            waived: findings.waived,
            ignored: findings.ignored,
            receipt,
            stored_items: self.stored_items.clone(),
            not_compressed,
        }))
    }
}

//! Decides which warnings the options of a proof allow, for both modules.

use crate::warnings::{PolicyError, WarningCode, WarningPolicy};

/// Returns the warnings that the options `strict`, `allow`, `drawn` and `hidden` allow.
pub(crate) fn proof_policy(
    strict: bool,
    allow: &[impl AsRef<str>],
    accepts_sampled: bool,
    accepts_hidden: bool,
) -> Result<WarningPolicy, PolicyError> {
    let policy = WarningPolicy::parse(strict, allow)?.for_proof(accepts_sampled);
    Ok(policy.allowing(WarningCode::HIDDEN_PROMPT, accepts_hidden))
}

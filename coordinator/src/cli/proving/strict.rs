//! Defines the option with which a verifying command accepts warnings.

use anyhow::anyhow;
use clap::Args;
use obelysk_response::warnings::RefusedWarnings;
use obelysk_sdk::{WarningCode, WarningPolicy, Warnings};

/// Arguments that decide with which warnings a verdict passes.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct StrictArgs {
    /// Fail, with exit code 1, on any warning that `--allow` does not name. This is the default.
    #[arg(long)]
    strict: bool,
    /// Accept the risk of the warning with this code, such as `server_seed`. Can be repeated, or be a
    /// list with commas.
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    pub allow: Vec<WarningCode>,
}

impl StrictArgs {
    /// Returns the policy that the arguments select.
    pub(crate) fn policy(&self) -> WarningPolicy {
        WarningPolicy::strict(&self.allow)
    }
}

/// Applies a policy. The reason for a rejection names the option that would accept the warnings.
pub(crate) fn check(policy: WarningPolicy, warnings: &Warnings) -> anyhow::Result<()> {
    policy.check(warnings).map_err(|refused| explain(&refused))
}

/// Returns the reason for rejecting these warnings, with the option that would accept them.
pub(crate) fn explain(refused: &RefusedWarnings) -> anyhow::Error {
    let (reasons, codes) = (refused.reasons(), refused.allowance());
    anyhow!("{reasons}. To accept that risk, pass --allow {codes}")
}

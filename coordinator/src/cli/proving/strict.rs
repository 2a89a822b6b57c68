//! Defines the options with which a verifying command fails on warnings.

use clap::Args;
use obelysk_sdk::{WarningCode, WarningPolicy};

/// Arguments that decide with which warnings a verdict passes.
#[derive(Clone, Debug, Default, Args)]
pub struct StrictArgs {
    /// Fail, with exit code 1, on any warning that `--allow` does not name.
    #[arg(long)]
    pub strict: bool,
    /// Code of a warning that `--strict` allows, such as `server_seed`. Can be repeated, or be a
    /// list with commas.
    #[arg(long, value_name = "CODE", value_delimiter = ',', requires = "strict")]
    pub allow: Vec<WarningCode>,
}

impl StrictArgs {
    /// Returns the policy that the arguments select.
    pub fn policy(&self) -> WarningPolicy {
        if self.strict {
            WarningPolicy::strict(&self.allow)
        } else {
            WarningPolicy::default()
        }
    }
}

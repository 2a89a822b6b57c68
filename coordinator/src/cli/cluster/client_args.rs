//! Defines the arguments of `client`.

use super::access::AccessArgs;
use super::args::{AdminArgs, parse_seconds};
use chrono::NaiveDate;
use clap::{Args, Subcommand, value_parser};
use obelysk_net::service::accounts::{Limits, MAX_JOBS, MAX_WEIGHT};
use obelysk_net::service::teams::Rules;
use obelysk_wire::MAX_NAME_BYTES;
use std::path::PathBuf;

pub(crate) const GIGABYTE: u64 = 1_000_000_000;

/// Subcommands of `client`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Create a credential file that only allows submitting jobs, and managing its own.
    Create(CreateArgs),
    /// Give a client's team a new credential, and revoke the old one. Jobs, limits and usage remain.
    Replace(ReplaceArgs),
    /// Change a client's share, highest priority, quotas or models.
    Update {
        /// The client's name, its id, or a unique prefix of the id.
        #[arg(value_name = "ID_OR_NAME")]
        client: String,
        /// The limits to change.
        #[command(flatten)]
        limits: LimitArgs,
        /// The rules to change.
        #[command(flatten)]
        rules: RuleArgs,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List all client credentials, with their limits.
    List {
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show the jobs, tokens, and CPU and GPU time that each credential has used.
    Usage(UsageArgs),
    /// Revoke a client credential, so that it can no longer submit jobs.
    Revoke {
        /// Client id, or a unique prefix of it.
        id: String,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Arguments of `client create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the client, shown in lists and logs.
    #[arg(value_parser = parse_name)]
    pub name: String,
    /// How long the credential is valid: a number followed by s, m, h or d, up to one year. Without
    /// this option, the credential renews itself [default: 90d].
    #[arg(long, value_parser = parse_seconds)]
    pub ttl: Option<u64>,
    /// Credential file to write. Keep it secret: it contains a private key.
    #[arg(long, default_value = "client.toml")]
    pub out: PathBuf,
    /// The client's limits.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// The client's rules.
    #[command(flatten)]
    pub rules: RuleArgs,
    /// The admin credential.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Refuses a name for which a coordinator would close the connection.
fn parse_name(text: &str) -> Result<String, String> {
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.contains(char::is_control) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "a name has 1 to {MAX_NAME_BYTES} bytes, and no line break or other control character"
    ))
}

/// Arguments of `client replace`.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// The client's name, its id, or a unique prefix of the id. It may have expired or been revoked.
    #[arg(value_name = "ID_OR_NAME")]
    pub client: String,
    /// How long the new credential is valid [default: as long as the old one was].
    #[arg(long, value_parser = parse_seconds)]
    pub ttl: Option<u64>,
    /// Credential file to write. Keep it secret: it contains a private key.
    #[arg(long, default_value = "client.toml")]
    pub out: PathBuf,
    /// Leave the old credential valid until you revoke it, so that the team has no outage.
    #[arg(long)]
    pub keep_old: bool,
    /// The admin credential.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The options that set a team's rules.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct RuleArgs {
    /// Allow only this model, by its name on the cluster or its id. Can be repeated, and replaces the
    /// earlier list. A new client may use all.
    #[arg(long, value_name = "MODEL")]
    model: Vec<String>,
    /// Allow all models again.
    #[arg(long, conflicts_with = "model")]
    all_models: bool,
    /// Whether the credential renews itself while it is in use. A new client does unless it has a
    /// `--ttl`.
    #[arg(long, value_name = "BOOL")]
    renew: Option<bool>,
    /// Let it push models of its own, of this many GB in all. No other client sees them. A new client
    /// has 0.
    #[arg(long, value_name = "GB")]
    push_gb: Option<u32>,
}

impl RuleArgs {
    /// Returns whether no rule is given.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns `rules` with the given ones replaced.
    pub(crate) fn apply(&self, mut rules: Rules) -> Rules {
        rules.renews = self.renew.or(rules.renews);
        if let Some(gigabytes) = self.push_gb {
            rules.push_bytes = u64::from(gigabytes) * GIGABYTE;
        }
        if self.all_models || !self.model.is_empty() {
            rules.models.clone_from(&self.model);
        }
        rules
    }
}

/// Arguments of `client usage`.
#[derive(Debug, Args)]
pub(crate) struct UsageArgs {
    /// The days, and the form of the report.
    #[command(flatten)]
    pub period: PeriodArgs,
    /// Print a row for each model, and also the compressed proofs and the fees on chain.
    #[arg(long)]
    pub by_model: bool,
    /// The cluster and the credential.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The options of a report of usage.
#[derive(Debug, Args)]
pub(crate) struct PeriodArgs {
    /// First day, in UTC, such as 2027-01-01 [default: the first of the last day's month].
    #[arg(long, value_name = "DAY", value_parser = parse_day)]
    pub from: Option<NaiveDate>,
    /// Last day, which is included [default: today in UTC].
    #[arg(long, value_name = "DAY", value_parser = parse_day)]
    pub to: Option<NaiveDate>,
    /// Print the rows of each day separately.
    #[arg(long)]
    pub daily: bool,
    /// Print CSV, for a spreadsheet or a billing system.
    #[arg(long)]
    pub csv: bool,
}

/// A monthly quota, or `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quota(pub Option<u64>);

/// The options that set a client's limits.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct LimitArgs {
    /// Share of a busy cluster relative to the other credentials, from 1 to 1000. A new client
    /// has 1.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(MAX_WEIGHT)))]
    weight: Option<u32>,
    /// Highest priority, from 0 to 9. A job that asks for more gets this one. A new client has 9.
    #[arg(long, value_name = "P", value_parser = value_parser!(u8).range(0..=9))]
    max_priority: Option<u8>,
    /// Maximum number of jobs in progress, from 1 to 192. A new client has 64.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(MAX_JOBS)))]
    max_jobs: Option<u32>,
    /// Quota of prompt, generated, proved and compressed tokens per calendar month in UTC, or `none`.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    monthly_tokens: Option<Quota>,
    /// Quota of the nodes' CPU seconds per month, or `none`.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    monthly_cpu_seconds: Option<Quota>,
    /// Quota of GPU seconds per month, or `none`.
    #[arg(long, value_name = "N", value_parser = parse_quota)]
    monthly_gpu_seconds: Option<Quota>,
}

impl LimitArgs {
    /// Returns whether no limit is given.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns `limits` with the given ones replaced.
    pub(crate) fn apply(&self, mut limits: Limits) -> Limits {
        let quota = |given: Option<Quota>, current| given.map_or(current, |quota| quota.0);
        limits.weight = self.weight.unwrap_or(limits.weight);
        limits.max_priority = self.max_priority.unwrap_or(limits.max_priority);
        limits.max_jobs = self.max_jobs.unwrap_or(limits.max_jobs);
        limits.monthly_tokens = quota(self.monthly_tokens, limits.monthly_tokens);
        limits.monthly_cpu_seconds = quota(self.monthly_cpu_seconds, limits.monthly_cpu_seconds);
        limits.monthly_gpu_seconds = quota(self.monthly_gpu_seconds, limits.monthly_gpu_seconds);
        limits
    }
}

/// Parses a whole number, or `none`.
pub(crate) fn parse_quota(text: &str) -> Result<Quota, String> {
    let quota = (text != "none").then(|| text.parse()).transpose();
    quota
        .map(Quota)
        .map_err(|_| "give a whole number, or `none`".to_owned())
}

fn parse_day(text: &str) -> Result<NaiveDate, String> {
    // The coordinator compares days as text, so only the form with all digits is accepted.
    text.parse()
        .ok()
        .filter(|day: &NaiveDate| text.len() == 10 && day.to_string() == text)
        .ok_or_else(|| "give a day as YEAR-MONTH-DAY, such as 2027-01-31".to_owned())
}

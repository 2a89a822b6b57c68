//! Defines the arguments of `job`.

use crate::cli::cluster::access::{AccessArgs, CredentialArgs};
use crate::cli::cluster::args::parse_seconds;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Subcommands of `job`.
#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// List jobs that are in progress or finished recently: a client's own, or everyone's for an
    /// administrator.
    List {
        /// List all retained jobs, not only the last 20 that finished.
        #[arg(long)]
        all: bool,
        /// The cluster and the credential.
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Wait until a job has ended; exits with 0 only if it has succeeded.
    Wait {
        /// Job id, or a unique prefix of it.
        id: String,
        /// Exit with code 5 after this long: a number followed by s, m, h or d. The job continues.
        #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
        timeout: Option<u64>,
        /// The cluster and the credential.
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Download a job's proof, verify it, and show what it proves.
    Fetch(FetchArgs),
    /// Cancel a job.
    Cancel {
        /// Job id, or a unique prefix of it.
        id: String,
        /// The cluster and the credential.
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Show a job's progress, its work items, and the node that produced each result.
    Show {
        /// Job id, or a unique prefix of it.
        id: String,
        /// The credential.
        #[command(flatten)]
        credential: CredentialArgs,
    },
    /// Show a job's event log.
    Logs {
        /// Job id, or a unique prefix of it.
        id: String,
        /// Keep printing new events until the job ends.
        #[arg(long, short)]
        follow: bool,
        /// The credential.
        #[command(flatten)]
        credential: CredentialArgs,
    },
}

/// Arguments of `job fetch`.
#[derive(Debug, Args)]
pub(crate) struct FetchArgs {
    /// Job id, or a unique prefix of it.
    pub id: String,
    /// Proof file to write.
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
    /// Wait for a job that is in progress, instead of exiting with code 5.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long: a number followed by s, m, h or d.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, requires = "wait")]
    pub timeout: Option<u64>,
    /// Require this model, named as for `prove` [default: the job's model, from the home folder or
    /// the cluster].
    #[arg(long)]
    pub model: Option<String>,
    /// The cluster and the credential.
    #[command(flatten)]
    pub access: AccessArgs,
}

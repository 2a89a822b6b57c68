//! Defines and dispatches `obelysk cluster`, which monitors and administers a running cluster.

use super::args::{AdminCommand, TokenCommand};
use super::autoscale::args::AutoscaleArgs;
use super::client_args::ClientCommand;
use super::jobs::args::JobCommand;
use super::monitor::args::StatusArgs;
use super::{admin_client, admin_credentials, autoscale, client_credentials, jobs, monitor};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use clap::Subcommand;

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show a cluster's nodes, jobs and problems in a few lines.
    Status(StatusArgs),
    /// Monitor a cluster's nodes, jobs and work items live.
    #[cfg(feature = "tools")]
    Top(monitor::args::TopArgs),
    /// List, wait for, fetch, inspect and cancel a cluster's jobs.
    #[command(subcommand)]
    Job(JobCommand),
    /// Manage the tokens that nodes use to join a cluster.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage a cluster's clients: their credentials, limits and usage.
    #[command(subcommand)]
    Client(ClientCommand),
    /// Manage a cluster's admin credentials.
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Start and stop machines as a cluster's demand changes.
    Autoscale(AutoscaleArgs),
}

impl ClusterCommand {
    /// Returns whether the command mostly waits for events, and so prints no progress lines.
    pub(crate) const fn waits_for_events(&self) -> bool {
        match self {
            Self::Autoscale(_) | Self::Job(JobCommand::Logs { follow: true, .. }) => true,
            #[cfg(feature = "tools")]
            Self::Top(_) => true,
            _ => false,
        }
    }
}

/// Runs a subcommand of `cluster`.
pub(crate) fn run(out: &Out, home: &Home, command: ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Status(args) => monitor::status::run(out, home, &args),
        #[cfg(feature = "tools")]
        ClusterCommand::Top(args) => monitor::top::run(out, home, &args),
        ClusterCommand::Job(command) => jobs::run(out, home, command),
        ClusterCommand::Token(command) => admin_client::run_token(out, home, command),
        ClusterCommand::Client(command) => client_credentials::run(out, home, command),
        ClusterCommand::Admin(command) => admin_credentials::run(out, home, &command),
        ClusterCommand::Autoscale(args) => autoscale::run(out, home, &args),
    }
}

//! Defines the arguments of `obelysk relay …`.

use crate::cli::cluster::args::parse_seconds;
use clap::{Args, Subcommand};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Subcommands of `relay`.
#[derive(Debug, Subcommand)]
pub(crate) enum RelayCommand {
    /// Run a relay without a coordinator.
    Serve {
        /// Settings file; see configs/relay.toml for an example.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Address to listen on [default: 127.0.0.1:7470].
        #[arg(long, value_name = "ADDRESS")]
        listen: Option<SocketAddr>,
        /// The relay's state folder.
        #[command(flatten)]
        folder: RelayFolderArgs,
    },
    /// Manage the keys of owners who are not members of the cluster.
    #[command(subcommand)]
    Key(RelayKeyCommand),
    /// Print a secret link that signs you in to the page of your cluster's relay.
    Link {
        /// The cluster, at the address that its coordinator printed [default: the cluster that the
        /// home folder belongs to].
        #[arg(long, value_name = "ADDRESS")]
        coordinator: Option<String>,
        /// Credential file of a client, administrator or node [default: the one in the home
        /// folder].
        #[arg(long, value_name = "FILE")]
        client: Option<PathBuf>,
    },
}

/// Subcommands of `relay key`.
#[derive(Debug, Subcommand)]
pub(crate) enum RelayKeyCommand {
    /// Create a key for a new owner; it is printed only once.
    Create {
        /// Name of the key, shown in lists.
        name: String,
        /// How long the key is valid: a number followed by s, m, h or d [default: until revoked].
        #[arg(long, value_parser = parse_seconds)]
        ttl: Option<u64>,
        /// The relay's state folder.
        #[command(flatten)]
        folder: RelayFolderArgs,
    },
    /// List the keys; their secrets are not stored and cannot be shown.
    List {
        /// The relay's state folder.
        #[command(flatten)]
        folder: RelayFolderArgs,
    },
    /// Replace a key's secret and print the new one; its owner keeps their reports.
    Renew {
        /// Id or name of the key.
        key: String,
        /// The relay's state folder.
        #[command(flatten)]
        folder: RelayFolderArgs,
    },
    /// Revoke a key.
    Revoke {
        /// Id or name of the key.
        key: String,
        /// The relay's state folder.
        #[command(flatten)]
        folder: RelayFolderArgs,
    },
}

/// Selects the folder that holds a relay's keys and reports.
#[derive(Debug, Args)]
pub(crate) struct RelayFolderArgs {
    /// The relay's state folder [default: `relay` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
}

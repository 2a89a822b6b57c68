//! Implements the commands that run, administer and monitor a cluster.

pub(crate) mod access;
pub(crate) mod admin_client;
pub(crate) mod admin_credentials;
pub(crate) mod args;
pub(crate) mod autoscale;
pub(crate) mod client_args;
pub(crate) mod client_credentials;
pub(crate) mod client_usage;
pub(crate) mod command;
pub(crate) mod coordinator;
pub(crate) mod jobs;
pub(crate) mod local_cluster;
pub(crate) mod monitor;
pub(crate) mod node;

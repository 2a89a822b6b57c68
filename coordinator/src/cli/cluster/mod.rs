//! Implements the commands that run, administer and monitor a cluster.

pub mod access;
pub mod admin_client;
pub mod admin_credentials;
pub mod args;
pub mod autoscale;
pub mod client_args;
pub mod client_credentials;
pub mod client_usage;
pub mod command;
pub mod coordinator;
pub mod jobs;
pub mod local_cluster;
pub mod monitor;
pub mod node;

//! Reads a node's settings file.

use crate::cli::cluster::coordinator::daemon::read_settings;
use crate::cli::common::exit::Failure;
use obelysk_node::NodeSettings;
use std::path::Path;

/// Reads the file at `path`, or returns the defaults if there is none.
pub(crate) fn read(path: Option<&Path>) -> Result<NodeSettings, Failure> {
    path.map_or_else(|| Ok(NodeSettings::new("node")), read_settings)
}

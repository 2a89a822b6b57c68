//! Implements `obelysk coordinator`, which runs a coordinator and manages those of a cluster.

mod admin_key;
pub(crate) mod alive;
pub(crate) mod daemon;
mod empty_folder;
pub(crate) mod evidence;
pub(crate) mod raft_membership;
pub(crate) mod recovery;
pub(crate) mod referee;
mod registrar;

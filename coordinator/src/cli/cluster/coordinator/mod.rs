//! Implements `obelysk coordinator`, which runs a coordinator and manages those of a cluster.

mod admin_key;
pub mod alive;
pub mod daemon;
mod empty_folder;
pub mod evidence;
pub mod raft_membership;
pub mod recovery;
pub mod referee;
mod registrar;

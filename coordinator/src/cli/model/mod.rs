//! Implements `obelysk model`, which lists, downloads, registers and inspects models.

pub mod check;
pub mod commands;
pub mod register;
pub mod register_cluster;
pub mod validate;

//! Implements `obelysk model`, which lists, downloads, registers and inspects models.

pub(crate) mod check;
pub(crate) mod commands;
pub(crate) mod register;
pub(crate) mod register_cluster;
pub(crate) mod validate;

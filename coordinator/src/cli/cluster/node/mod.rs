//! Implements `obelysk node join` and `obelysk node doctor`.

pub mod doctor;
pub mod join;
pub mod join_token;
pub mod settings;

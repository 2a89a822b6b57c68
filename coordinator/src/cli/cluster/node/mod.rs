//! Implements `obelysk node join`, `list` and `doctor`.

pub(crate) mod doctor;
pub(crate) mod join;
pub(crate) mod join_token;
pub(crate) mod list;
pub(crate) mod settings;

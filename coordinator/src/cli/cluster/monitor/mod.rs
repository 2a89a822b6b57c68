//! Implements the commands that monitor a cluster: `status`, `top` and `job`.

pub(crate) mod args;
pub(crate) mod health;
pub(crate) mod job;
pub(crate) mod observe;
pub(crate) mod service_watch;
pub(crate) mod status;
#[cfg(feature = "tools")]
pub(crate) mod top;

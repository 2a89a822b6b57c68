//! Holds what commands of several groups share: output, exit codes, the home folder and devices.

pub(crate) mod bid;
pub(crate) mod device;
#[cfg(feature = "serve")]
pub(crate) mod encryption;
pub(crate) mod exit;
pub(crate) mod generation_device;
pub(crate) mod home;
pub(crate) mod job_progress;
pub(crate) mod log_append;
#[cfg(feature = "otlp")]
pub(crate) mod otlp;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod shell;
pub(crate) mod signals;
pub(crate) mod transport;

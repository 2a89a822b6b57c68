//! Holds what commands of several groups share: output, exit codes, the home folder and devices.

pub mod bid;
pub mod device;
#[cfg(feature = "serve")]
pub mod encryption;
pub mod exit;
pub mod generation_device;
pub mod home;
pub mod job_progress;
pub mod log_append;
#[cfg(feature = "otlp")]
pub mod otlp;
pub mod output;
pub mod progress;
pub mod shell;
pub mod signals;
pub mod transport;

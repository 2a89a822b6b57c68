//! Forwards the raft crate's `slog` output to `tracing`.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record};

/// Returns a `slog` logger for one member.
pub(super) fn tracing_logger() -> Logger {
    Logger::root(TracingDrain, slog::o!())
}

#[derive(Debug)]
struct TracingDrain;

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        // Warnings and below are lowered by one level: elections are routine for a coordinator, so
        // they are logged as debug detail.
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{}", record.msg()),
            Level::Warning => tracing::info!(target: "raft", "{}", record.msg()),
            Level::Info => tracing::debug!(target: "raft", "{}", record.msg()),
            Level::Debug | Level::Trace => tracing::trace!(target: "raft", "{}", record.msg()),
        }
        Ok(())
    }
}

//! Defines how long operations report their progress. This crate never prints.

pub use obelysk_net::usage::format_bytes;

use obelysk_wire::Event;
use serde_json::Value;
use std::pin::Pin;

/// The program that runs an operation. It shows progress and owns the allocator.
pub trait Host: Sync {
    /// Reports something that the user should know, but that is not an error.
    fn note(&self, text: &str);
    /// Starts a stage with a known number of steps.
    fn bar(&self, steps: usize, label: &'static str) -> Box<dyn Stage + '_>;
    /// Starts a stage that counts bytes. Its length is set later.
    fn byte_bar(&self, label: String) -> Box<dyn Stage + '_>;
    /// Starts a stage of unknown length.
    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_>;
    /// Receives the fidelity report of hidden weights, which is not stored.
    fn fidelity(&self, _report: &Value) {}
    /// Returns freed memory to the operating system, if the allocator can.
    fn release_memory(&self) {}
    /// Returns the receiver of a cluster job's events, which is dropped when the job ends. The job
    /// has `items_per_kind` work items in each phase.
    fn watch_job(&self, _items_per_kind: usize) -> Box<dyn FnMut(&Event) + '_> {
        Box::new(|_| ())
    }
    /// Announces that the next job is one of the `count` links of a continued proof.
    fn start_link(&self, _index: usize, _count: usize) {}
    /// Completes when the user cancels a cluster job.
    fn interrupted(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(std::future::pending())
    }
}

/// The progress of one stage of an operation, such as a download. It is unrelated to the stages of
/// pipeline-parallel generation.
pub trait Stage: Sync {
    /// Sets the number of steps.
    fn set_length(&self, steps: u64);
    /// Sets the number of finished steps.
    fn set_position(&self, done: u64);
    /// Adds to the number of finished steps.
    fn inc(&self, steps: u64);
    /// Describes the current step.
    fn set_message(&self, message: &str);
    /// Like [`Host::note`], while the stage is shown.
    fn note(&self, text: &str);
    /// Ends the stage, whether or not it succeeded.
    fn finish(&self);
}

/// Writes notes and the start of each stage to the log, for work that a coordinator does itself.
#[derive(Debug)]
pub struct LogHost;

impl Host for LogHost {
    fn note(&self, text: &str) {
        tracing::warn!("{text}");
    }

    fn bar(&self, _steps: usize, label: &'static str) -> Box<dyn Stage + '_> {
        self.spinner(label)
    }

    fn byte_bar(&self, _label: String) -> Box<dyn Stage + '_> {
        Box::new(Self)
    }

    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_> {
        tracing::info!("{label}");
        Box::new(Self)
    }

    fn release_memory(&self) {
        crate::machine::release_memory();
    }
}

impl Stage for LogHost {
    fn set_length(&self, _steps: u64) {}

    fn set_position(&self, _done: u64) {}

    fn inc(&self, _steps: u64) {}

    fn set_message(&self, _message: &str) {}

    fn note(&self, text: &str) {
        Host::note(self, text);
    }

    fn finish(&self) {}
}

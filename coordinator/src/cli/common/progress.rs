//! Implements the progress-reporting traits ([`Host`], and [`Stage`] for one phase of work)
//! with the command line's progress bars and notes.

use super::job_progress::JobBar;
use super::output::Out;
use indicatif::ProgressBar;
use obelysk_runtime::host::{Host, Stage};
use obelysk_wire::Event;
use serde_json::Value;
use std::pin::Pin;

/// Prints nothing, for a command that makes requests of its own and reports only their results.
pub(crate) struct Muted(Out);

impl Muted {
    pub(crate) const fn new() -> Self {
        Self(Out::silent())
    }
}

impl Host for Muted {
    fn note(&self, _text: &str) {}

    fn bar(&self, steps: usize, label: &'static str) -> Box<dyn Stage + '_> {
        Host::bar(&self.0, steps, label)
    }

    fn byte_bar(&self, label: String) -> Box<dyn Stage + '_> {
        Host::byte_bar(&self.0, label)
    }

    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_> {
        Host::spinner(&self.0, label)
    }

    fn interrupted(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        self.0.interrupted()
    }
}

impl Host for Out {
    fn note(&self, text: &str) {
        Out::note(self, text);
    }

    fn bar(&self, steps: usize, label: &'static str) -> Box<dyn Stage + '_> {
        Box::new(StageBar {
            out: self,
            bar: Out::bar(self, steps, label),
        })
    }

    fn byte_bar(&self, label: String) -> Box<dyn Stage + '_> {
        Box::new(StageBar {
            out: self,
            bar: Out::byte_bar(self, label),
        })
    }

    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_> {
        Box::new(StageBar {
            out: self,
            bar: Out::spinner(self, label),
        })
    }

    fn fidelity(&self, report: &Value) {
        crate::cli::model::commands::print_fidelity(self, report);
    }

    fn release_memory(&self) {
        crate::release_freed_memory();
    }

    fn watch_job(&self, items_per_kind: usize) -> Box<dyn FnMut(&Event) + '_> {
        let mut bar = JobBar::new(self, items_per_kind);
        Box::new(move |event| {
            let has_text = !event.text.is_empty();
            bar.update(&event.phase, event.done, event.total, &event.text, has_text);
        })
    }

    fn interrupted(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(super::signals::cancellation())
    }
}

/// Shows one phase of an SDK operation as a progress bar.
struct StageBar<'a> {
    out: &'a Out,
    bar: ProgressBar,
}

impl Stage for StageBar<'_> {
    fn set_length(&self, steps: u64) {
        self.bar.set_length(steps);
    }

    fn set_position(&self, done: u64) {
        self.bar.set_position(done);
    }

    fn inc(&self, steps: u64) {
        self.bar.inc(steps);
    }

    fn set_message(&self, message: &str) {
        self.bar
            .set_message(super::output::escape::one_line(message));
    }

    fn note(&self, text: &str) {
        self.bar.suspend(|| self.out.note(text));
    }

    fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

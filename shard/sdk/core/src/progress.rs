//! Delivers the progress of long operations to the caller's callback.

use obelysk_runtime::host::{Host, Stage};
use obelysk_wire as wire;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// An update from a long operation. See [`Home::on_event`](crate::Home::on_event).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<'a> {
    /// A stage has started or advanced.
    #[non_exhaustive]
    Progress {
        /// The stage, such as `calibrating`. Names are for display, and may change.
        stage: &'a str,
        /// Finished steps, or bytes of a download.
        done: u64,
        /// All steps, if their number is known.
        total: Option<u64>,
    },
    /// Something that the user should know, but that is not an error.
    Note(&'a str),
}

/// The receiver of progress and notes. The default drops them.
#[derive(Clone)]
pub(crate) struct Reporter(pub Arc<dyn Host + Send>);

impl Reporter {
    pub(crate) fn new(callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        Self(Arc::new(Callback(Box::new(callback))))
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.0
    }
}

impl Default for Reporter {
    fn default() -> Self {
        Self::new(|_| ())
    }
}

impl std::fmt::Debug for Reporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reporter").finish_non_exhaustive()
    }
}

/// The caller's handler of events.
struct Callback(Box<dyn Fn(Event<'_>) + Send + Sync>);

impl Callback {
    fn send(&self, event: Event<'_>) {
        self.0(event);
    }

    /// Starts a progress stage of `total` steps (0 if unknown) and reports it.
    fn start(&self, label: String, total: u64) -> Box<dyn Stage + '_> {
        let stage = CallbackStage {
            callback: self,
            label,
            done: AtomicU64::new(0),
            total: AtomicU64::new(total),
        };
        stage.report(0);
        Box::new(stage)
    }
}

impl Host for Callback {
    fn note(&self, text: &str) {
        self.send(Event::Note(text));
    }

    fn bar(&self, steps: usize, label: &'static str) -> Box<dyn Stage + '_> {
        self.start(label.to_owned(), steps as u64)
    }

    fn byte_bar(&self, label: String) -> Box<dyn Stage + '_> {
        self.start(label, 0)
    }

    fn spinner(&self, label: &'static str) -> Box<dyn Stage + '_> {
        self.start(label.to_owned(), 0)
    }

    fn watch_job(&self, _items_per_kind: usize) -> Box<dyn FnMut(&wire::Event) + '_> {
        Box::new(|event| {
            self.send(Event::Progress {
                stage: &event.phase,
                done: event.done.into(),
                total: (event.total > 0).then_some(event.total.into()),
            });
            if !event.text.is_empty() {
                self.note(event.text.trim());
            }
        })
    }
}

/// A progress stage that reports every advance to the callback.
struct CallbackStage<'a> {
    callback: &'a Callback,
    label: String,
    done: AtomicU64,
    /// The number of steps, or 0 if it is unknown.
    total: AtomicU64,
}

impl CallbackStage<'_> {
    fn report(&self, done: u64) {
        let total = Some(self.total.load(Relaxed)).filter(|&total| total > 0);
        self.callback.send(Event::Progress {
            stage: &self.label,
            done,
            total,
        });
    }
}

impl Stage for CallbackStage<'_> {
    fn set_length(&self, steps: u64) {
        self.total.store(steps, Relaxed);
    }

    fn set_position(&self, done: u64) {
        self.done.store(done, Relaxed);
        self.report(done);
    }

    fn inc(&self, steps: u64) {
        self.report(self.done.fetch_add(steps, Relaxed) + steps);
    }

    fn set_message(&self, _message: &str) {}

    fn note(&self, text: &str) {
        self.callback.note(text);
    }

    fn finish(&self) {}
}

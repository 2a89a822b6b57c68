//! Tells the tracer which phase of a proof is running, from the prover's `tracing` spans.

use super::tracer::{SharedState, Tracer};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Event, Metadata, Subscriber};

struct SpanListener {
    state: SharedState,
    /// The names seen so far. A span's id is the position of its name, counted from 1.
    names: Mutex<Vec<&'static str>>,
}

impl SpanListener {
    fn names(&self) -> MutexGuard<'_, Vec<&'static str>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Subscriber for SpanListener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_span()
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let name = span.metadata().name();
        let mut names = self.names();
        let index = names
            .iter()
            .position(|known| *known == name)
            .unwrap_or_else(|| {
                names.push(name);
                names.len() - 1
            });
        Id::from_u64(index as u64 + 1)
    }

    fn enter(&self, span: &Id) {
        let name = self.names()[span.into_u64() as usize - 1];
        self.state.call(|state| state.spans.push(name));
    }

    fn exit(&self, _: &Id) {
        self.state.call(|state| state.spans.pop());
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}
}

impl Tracer {
    /// Runs `work`, which uses this device, on one core. The tracer then sees all of the host's CPU
    /// time, and attributes it and the device's calls to the spans in which they occur.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn observe<T: Send>(&self, work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(1)
            .build()
            .map_err(std::io::Error::other)?;
        // While only one subscriber exists, `tracing` disables for everyone a span that a thread
        // without a subscriber reaches first.
        let _second_subscriber = Dispatch::new(NoSubscriber::default());
        let listener = SpanListener {
            state: self.state.clone(),
            names: Mutex::default(),
        };
        Ok(pool.install(|| tracing::subscriber::with_default(listener, work)))
    }
}

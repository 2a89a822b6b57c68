//! Records the self time of tracing spans by name, that is, each span's time excluding its child
//! spans.

use obelysk_net::usage;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tracing::span::Id;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::{LookupSpan, Registry};

/// Total time of all spans with the same name.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpanTime {
    /// CPU time of all threads.
    pub core_seconds: f64,
    /// Wall time.
    pub seconds: f64,
    /// Number of spans.
    pub count: usize,
}

/// The times of a run, by span name. The part of a name before the first dot is the span's phase.
#[derive(Clone, Debug, Default)]
pub struct Spans(BTreeMap<String, SpanTime>);

impl Spans {
    /// Inside [`record`], returns the times of the spans that have ended so far, and resets them.
    pub fn take_recorded() -> Self {
        tracing::dispatcher::get_default(|dispatch| {
            dispatch
                .downcast_ref::<Recorder>()
                .map_or_else(Self::default, |recorder| {
                    std::mem::take(
                        &mut recorder
                            .0
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .spans,
                    )
                })
        })
    }

    /// Iterates over the names of the spans and their times.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &SpanTime)> {
        self.0.iter()
    }

    /// Returns the total for spans with exactly this name.
    pub fn time_of(&self, name: &str) -> SpanTime {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// Returns the CPU time of a phase, including all its parts.
    pub fn phase_core_seconds(&self, phase: &str) -> f64 {
        self.parts(phase)
            .map(|span_time| span_time.core_seconds)
            .sum()
    }

    /// Returns the wall time of a phase, including all its parts.
    pub fn phase_seconds(&self, phase: &str) -> f64 {
        self.parts(phase).map(|span_time| span_time.seconds).sum()
    }

    fn parts<'a>(&'a self, phase: &'a str) -> impl Iterator<Item = &'a SpanTime> {
        self.0
            .iter()
            .filter(move |(name, _)| name.split('.').next() == Some(phase))
            .map(|(_, span_time)| span_time)
    }
}

#[derive(Default)]
struct RecorderState {
    spans: Spans,
    open_spans: Vec<OpenSpan>,
}

/// A span that has been entered but not exited.
struct OpenSpan {
    name: String,
    /// CPU time and wall clock at entry.
    start: (Duration, Instant),
    /// CPU time and wall time spent in child spans.
    child_time: (Duration, Duration),
}

struct Recorder(Arc<Mutex<RecorderState>>);

impl<S: tracing::Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_enter(&self, id: &Id, ctx: Context<'_, S>) {
        if let Some(span) = ctx.span(id) {
            let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let start = (usage::cpu_time(), Instant::now());
            state.open_spans.push(OpenSpan {
                name: span.name().to_owned(),
                start,
                child_time: Default::default(),
            });
        }
    }

    fn on_exit(&self, _: &Id, _: Context<'_, S>) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(span) = state.open_spans.pop() else {
            return;
        };
        let elapsed = (
            usage::cpu_time().saturating_sub(span.start.0),
            span.start.1.elapsed(),
        );
        if let Some(parent) = state.open_spans.last_mut() {
            parent.child_time = (
                parent.child_time.0 + elapsed.0,
                parent.child_time.1 + elapsed.1,
            );
        }
        let total = state.spans.0.entry(span.name).or_default();
        total.core_seconds += elapsed.0.saturating_sub(span.child_time.0).as_secs_f64();
        total.seconds += elapsed.1.saturating_sub(span.child_time.1).as_secs_f64();
        total.count += 1;
    }
}

/// Runs `f` on this thread, and returns its result and the times of its spans.
pub fn record<T>(f: impl FnOnce() -> T) -> (T, Spans) {
    let times = Arc::new(Mutex::new(RecorderState::default()));
    let subscriber = Registry::default().with(Recorder(Arc::clone(&times)));
    let value = tracing::subscriber::with_default(subscriber, f);
    let spans = std::mem::take(&mut times.lock().unwrap_or_else(PoisonError::into_inner).spans);
    (value, spans)
}

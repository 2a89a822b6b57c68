//! Keeps a working command from being silent for more than ten seconds.
//!
//! Progress bars are drawn only on a terminal. A background thread therefore prints a plain
//! progress line on stderr whenever nothing else was shown for a while: the state of the newest
//! progress bar or, if there is none, that the command is still running.

use indicatif::{ProgressBar, WeakProgressBar};
use std::io::Write as _;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Log target of the progress lines when logs are written as JSON.
pub(crate) const LOG_TARGET: &str = "obelysk::progress";
/// Silence after which a progress line is printed. It leaves a margin for a busy machine.
const MAX_SILENCE: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

static STATE: LazyLock<Mutex<Heartbeat>> =
    LazyLock::new(|| Mutex::new(Heartbeat::new(Instant::now())));

fn state() -> MutexGuard<'static, Heartbeat> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decides when a progress line is due, and what it says.
struct Heartbeat {
    started: Instant,
    last_output: Instant,
    /// The progress bars, oldest first.
    bars: Vec<WeakProgressBar>,
    /// Number of live [`Pause`] guards.
    pauses: usize,
}

impl Heartbeat {
    const fn new(now: Instant) -> Self {
        Self {
            started: now,
            last_output: now,
            bars: Vec::new(),
            pauses: 0,
        }
    }

    fn add_bar(&mut self, bar: &ProgressBar) {
        self.bars.retain(|bar| bar.upgrade().is_some());
        self.bars.push(bar.downgrade());
    }

    /// Returns the progress line that is due at `now`, if any.
    fn poll(&mut self, now: Instant) -> Option<String> {
        let mut bars = self.bars.iter().filter_map(WeakProgressBar::upgrade);
        let bar = bars.rfind(|bar| !bar.is_finished());
        if self.pauses > 0 || bar.as_ref().is_some_and(|bar| !bar.is_hidden()) {
            self.last_output = now;
        }
        if now.duration_since(self.last_output) < MAX_SILENCE {
            return None;
        }
        self.last_output = now;
        let activity = bar
            .as_ref()
            .map_or_else(|| "still working".to_owned(), describe);
        Some(format!(
            "{activity} ({} s elapsed)",
            now.duration_since(self.started).as_secs()
        ))
    }
}

/// Describes a progress bar in plain text. Only bars that count bytes have a prefix.
fn describe(bar: &ProgressBar) -> String {
    let prefix = bar.prefix();
    let done = bar.position();
    match bar.length().filter(|total| *total > 0) {
        Some(total) if prefix.is_empty() => format!("{} {done}/{total}", bar.message()),
        Some(total) => format!(
            "{prefix} {}/{}",
            super::format_size(done),
            super::format_size(total)
        ),
        None if prefix.is_empty() => bar.message(),
        None => prefix,
    }
}

/// Starts printing progress lines, until the process exits. With `as_log`, they are log events, so
/// that a stream of JSON log lines stays JSON.
pub(crate) fn start(as_log: bool) {
    note_output();
    let report = move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            // The lock is held while printing, so that no line can follow the start of a pause.
            let mut state = state();
            match state.poll(Instant::now()) {
                Some(text) if as_log => tracing::info!(target: LOG_TARGET, text),
                Some(text) => drop(writeln!(std::io::stderr(), "progress: {text}")),
                None => {}
            }
        }
    };
    // A command can do its work without progress lines.
    let _ = std::thread::Builder::new()
        .name("progress".to_owned())
        .spawn(report);
}

/// Reports this bar in the progress lines while it is unfinished and not drawn.
pub(super) fn track(bar: &ProgressBar) {
    state().add_bar(bar);
}

/// Records that the user has just been shown something.
pub(super) fn note_output() {
    state().last_output = Instant::now();
}

/// Suppresses progress lines until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Pause(());

/// Suppresses progress lines while the command is not working, but waiting for input or requests.
pub(crate) fn pause() -> Pause {
    state().pauses += 1;
    Pause(())
}

impl Drop for Pause {
    fn drop(&mut self) {
        state().pauses -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use indicatif::ProgressDrawTarget;

    fn hidden_bar(len: Option<u64>) -> ProgressBar {
        ProgressBar::with_draw_target(len, ProgressDrawTarget::hidden())
    }

    #[test]
    fn progress_line_describes_the_newest_unfinished_bar() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut heartbeat = Heartbeat::new(start);
        assert_eq!(heartbeat.poll(at(7)), None);
        assert_eq!(
            heartbeat.poll(at(8)).unwrap(),
            "still working (8 s elapsed)"
        );
        assert_eq!(heartbeat.poll(at(9)), None);

        let spinner = hidden_bar(None).with_message("loading");
        let layers = hidden_bar(Some(30))
            .with_message("committing")
            .with_position(3);
        let download = hidden_bar(Some(2048))
            .with_prefix("fetching")
            .with_position(1024);
        for bar in [&spinner, &layers, &download] {
            heartbeat.add_bar(bar);
        }
        assert_eq!(
            heartbeat.poll(at(16)).unwrap(),
            "fetching 1.00 KiB/2.00 KiB (16 s elapsed)"
        );
        drop(download);
        assert_eq!(
            heartbeat.poll(at(24)).unwrap(),
            "committing 3/30 (24 s elapsed)"
        );
        layers.finish_and_clear();
        assert_eq!(heartbeat.poll(at(32)).unwrap(), "loading (32 s elapsed)");
    }

    #[test]
    fn a_pause_does_not_count_as_silence() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut heartbeat = Heartbeat::new(start);
        heartbeat.pauses = 1;
        assert_eq!(heartbeat.poll(at(60)), None);
        heartbeat.pauses = 0;
        assert_eq!(heartbeat.poll(at(61)), None);
        assert!(heartbeat.poll(at(68)).is_some());
    }
}

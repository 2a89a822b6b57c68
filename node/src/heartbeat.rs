//! Renews a lease during long stretches of work that report no progress themselves.
//!
//! Only an increasing progress value (in permille) renews a lease. A heartbeat adds one permille
//! for each interval in which the work advanced, and nothing otherwise, so a hung node still loses
//! its lease. Work that loops endlessly eventually runs out of permille.

use obelysk_parallel::WorkMeter;
use obelysk_wire::PERMILLE;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Several beats may be missed or delayed before a lease ends.
const BEATS_PER_LEASE: u32 = 6;
/// The interval used when the lease period is unknown. It suits leases of 30 s or more.
pub(crate) const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the time between heartbeats for this lease period. A zero period means that it is
/// unknown.
pub(crate) fn interval(lease: Duration) -> Duration {
    if lease.is_zero() {
        DEFAULT_INTERVAL
    } else {
        lease / BEATS_PER_LEASE
    }
}

/// Tracks the progress of one piece of work, combining its own reports with heartbeats in between.
pub struct Heartbeat<'a> {
    /// A counter that the work increments as it advances.
    meter: WorkMeter,
    send: &'a (dyn Fn(u32) + Sync),
    state: Mutex<State>,
}

struct State {
    /// The highest permille so far, heartbeats included.
    highest_sent: u32,
    /// The highest permille that the work reported itself.
    highest_reported: u32,
    /// The meter's count at the last heartbeat.
    ticks_at_last_beat: u64,
}

impl<'a> Heartbeat<'a> {
    /// Creates a heartbeat that watches `meter` and calls `send` with increasing values.
    pub fn new(meter: WorkMeter, send: &'a (dyn Fn(u32) + Sync)) -> Self {
        let state = Mutex::new(State {
            highest_sent: 0,
            highest_reported: 0,
            ticks_at_last_beat: meter.ticks(),
        });
        Self { meter, send, state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the work's own report if it is the highest so far.
    pub fn report(&self, permille: u32) {
        let permille = permille.min(PERMILLE);
        let mut state = self.state();
        if permille > state.highest_sent {
            state.highest_sent = permille;
            (self.send)(permille);
        } else if permille > state.highest_reported {
            // Heartbeats have overtaken this value. It still shows progress, so the next heartbeat
            // sends an increment.
            self.meter.tick();
        }
        state.highest_reported = state.highest_reported.max(permille);
    }

    /// Records a report that the caller sends itself, and returns the value to send. This
    /// suppresses the next heartbeat: during a slow download, heartbeats would otherwise use up all
    /// values.
    pub fn record(&self, permille: u32) -> u32 {
        let mut state = self.state();
        state.ticks_at_last_beat = self.meter.ticks();
        state.highest_sent = state.highest_sent.max(permille.min(PERMILLE));
        state.highest_sent
    }

    /// Sends one permille more if the work has advanced since the last call. It never claims that
    /// the work is complete.
    fn beat(&self) {
        let ticks = self.meter.ticks();
        let mut state = self.state();
        if std::mem::replace(&mut state.ticks_at_last_beat, ticks) != ticks
            && state.highest_sent + 1 < PERMILLE
        {
            state.highest_sent += 1;
            (self.send)(state.highest_sent);
        }
    }

    /// Runs and meters `work` on this thread, while another thread sends heartbeats.
    pub(crate) fn during<T>(&self, interval: Duration, work: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            // The sender is dropped when the work returns or unwinds, which ends the other thread.
            let (_running, ended) = channel::<()>();
            let beat = move || {
                while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    self.beat();
                }
            };
            if let Err(error) = std::thread::Builder::new()
                .name("heartbeat".to_owned())
                .spawn_scoped(scope, beat)
            {
                tracing::warn!(%error, "cannot start a thread to report progress, so a long item may lose its lease");
            }
            self.meter.measure(work)
        })
    }

    /// Awaits `work` while sending heartbeats. The work must tick the meter itself.
    pub(crate) async fn during_async<T>(
        &self,
        interval: Duration,
        work: impl Future<Output = T>,
    ) -> T {
        tokio::pin!(work);
        loop {
            match tokio::time::timeout(interval, &mut work).await {
                Ok(outcome) => return outcome,
                Err(_) => self.beat(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_rise_only_with_work_and_never_reach_the_end() {
        let sent = Mutex::new(Vec::new());
        let send = |permille| sent.lock().expect("not poisoned").push(permille);
        let meter = WorkMeter::default();
        let heartbeat = Heartbeat::new(meter.clone(), &send);
        heartbeat.beat();
        heartbeat.report(100);
        for _ in 0..2 {
            meter.tick();
            heartbeat.beat();
            heartbeat.beat();
        }
        // A report that heartbeats have overtaken counts once.
        for _ in 0..2 {
            heartbeat.report(101);
            heartbeat.beat();
        }
        heartbeat.report(998);
        for _ in 0..3 {
            meter.tick();
            heartbeat.beat();
        }
        assert_eq!(
            *sent.lock().expect("not poisoned"),
            [100, 101, 102, 103, 998, 999]
        );
    }
}

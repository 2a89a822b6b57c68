//! Makes the prover yield a GPU to generation.
//!
//! A stream's priority only decides which blocks start next. Each kernel of a pass could still wait
//! for the prover's running blocks, and each all-reduce for the slowest GPU. So the prover queues
//! nothing during a pass, and gets a turn after it. The time by which the prover's last kernels run
//! into a pass is taken off its later turns.
//!
//! Let a pass take `T` on idle GPUs, and the prover's longest kernel `K`. A token then takes
//! `(1 + PROVING_SHARE) T` at most on average, and a single one `QUEUED_OPERATIONS * K` more.
//!
//! A prover that never runs out of work has a backlog, because answers arrive faster than they are
//! proved. Its share then rises, which slows the answers until the two rates meet.

use super::queue::Queue;
use super::{driver_error, lock};
use crate::device::DeviceError;
use cudarc::driver::CudaEvent;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The time of a prover without a backlog, as a fraction of the time of the passes. It slows tokens
/// by a third. The switches and the copies that run alongside add to that.
pub(crate) const PROVING_SHARE: f64 = 1.0 / 3.0;
/// Most operations that the prover has queued while generation is active: one that runs, and one
/// that keeps the GPU busy while the host queues the next.
pub const QUEUED_OPERATIONS: usize = 2;
/// Longest time for which one pass stops the prover. A longer pass uploads weights or has hung.
const MAX_YIELD: Duration = Duration::from_secs(1);
/// The time for which generation counts as active after a pass. It covers a token's latency
/// through other nodes.
const ACTIVE_TIME: Duration = Duration::from_secs(1);
/// The longest wait for the next pass by a prover that owes time. The host needs less between two
/// tokens.
const MAX_GAP: Duration = Duration::from_millis(5);

/// The share of a prover that stays behind. Four fifths of an answer's GPU time are for its proof.
const MAX_PROVING_SHARE: f64 = 4.0;
/// A prover's share stays as it is for this long, which is about one proof, and then doubles in
/// each such time.
const DOUBLING_TIME: Duration = Duration::from_secs(10);
/// The longest pause of a prover that has more work: it fetches the next item.
const MAX_WORKING_PAUSE: Duration = Duration::from_secs(2);
/// The share falls this many times as fast as it rises, so that answers soon regain their speed.
const RELIEF_FACTOR: u32 = 5;

/// Measures the backlog by how long the prover has had work, while generation was active.
#[derive(Default)]
struct Pressure {
    busy: Duration,
    last_operation: Option<Instant>,
}

impl Pressure {
    /// Returns the busy time, less the relief of any pause since the latest operation.
    fn busy_at(&self, now: Instant) -> Duration {
        let pause = self.last_operation.map_or(Duration::ZERO, |at| now - at);
        let idle = pause.saturating_sub(MAX_WORKING_PAUSE);
        (self.busy).saturating_sub(idle.saturating_mul(RELIEF_FACTOR))
    }

    fn note_operation(&mut self, now: Instant) {
        let pause = self.last_operation.map_or(Duration::ZERO, |at| now - at);
        // The limit keeps a long backlog from outlasting its end.
        let doublings = (MAX_PROVING_SHARE / PROVING_SHARE).log2();
        let limit = DOUBLING_TIME.mul_f64(1.0 + doublings);
        self.busy = (self.busy_at(now) + pause.min(MAX_WORKING_PAUSE)).min(limit);
        self.last_operation = Some(now);
    }

    fn share(&self, now: Instant) -> f64 {
        let rising = self.busy_at(now).saturating_sub(DOUBLING_TIME);
        PROVING_SHARE * rising.div_duration_f64(DOUBLING_TIME).exp2()
    }
}

/// The times of a finished pass.
#[derive(Clone, Copy)]
struct PassTimes {
    length: Duration,
    /// For how much of that time the prover's work still ran, on any of the pass's GPUs.
    overlap: Duration,
}

/// The rule by which one GPU is shared. It reads no clock.
#[derive(Default)]
struct Schedule {
    /// The start of the pass that is running.
    pass_start: Option<Instant>,
    /// The end of the latest pass.
    pass_end: Option<Instant>,
    /// The length of the prover's turn after the latest pass.
    credit: Duration,
    /// The time that the prover has taken beyond its turns.
    debt: Duration,
    /// Number of the prover's threads that wait for a turn.
    waiting: usize,
    /// Number of turns so far. A waiting thread takes its turn even if it wakes up too late.
    turns: u64,
    /// Whether the prover was waiting when its latest turn began.
    is_turn_taken: bool,
    /// Number of passes that are waiting for the prover's threads.
    suspensions: usize,
    pressure: Pressure,
}

impl Schedule {
    /// Returns the time left of a period that began when the latest pass ended.
    fn left_of(&self, period: Duration, now: Instant) -> Duration {
        self.pass_end
            .map_or(Duration::ZERO, |end| (end + period) - now)
    }

    fn is_active(&self, now: Instant) -> bool {
        self.pass_start.is_some() || !self.left_of(ACTIVE_TIME, now).is_zero()
    }

    /// Returns how long the prover must wait, unless a pass starts or ends meanwhile.
    fn prover_delay(&self, now: Instant) -> Duration {
        match self.pass_start {
            _ if self.suspensions > 0 => Duration::ZERO,
            Some(start) => (start + MAX_YIELD) - now,
            None if self.debt.is_zero() => Duration::ZERO,
            None => self.left_of(MAX_GAP, now),
        }
    }

    /// Returns how long the next pass must wait.
    fn pass_delay(&self, now: Instant) -> Duration {
        if self.is_turn_taken {
            self.left_of(self.credit, now)
        } else {
            Duration::ZERO
        }
    }

    fn start_pass(&mut self, now: Instant) {
        if self.left_of(MAX_GAP, now).is_zero() {
            self.debt = Duration::ZERO;
        }
        self.pass_start = Some(now);
    }

    fn end_pass(&mut self, now: Instant, times: PassTimes) {
        let length = times.length.min(MAX_YIELD);
        let overlap = times.overlap.min(length);
        // After a longer turn, generation would no longer count as active.
        let earned = ((length - overlap).mul_f64(self.pressure.share(now))).min(ACTIVE_TIME);
        let owed = self.debt + overlap;
        self.credit = earned.saturating_sub(owed);
        // The limit bounds the prover's wait after a long queue has run into the first passes.
        self.debt = owed
            .saturating_sub(earned)
            .min(MAX_YIELD.mul_f64(PROVING_SHARE));
        self.is_turn_taken = self.debt.is_zero() && self.waiting > 0;
        self.turns += u64::from(self.is_turn_taken);
        self.pass_start = None;
        self.pass_end = Some(now);
    }
}

/// Holds back the prover's operations on one GPU.
#[derive(Default)]
pub(super) struct Gate {
    /// Spares the prover the lock and the clock while nothing generates.
    is_active: AtomicBool,
    /// Whether the prover may have work in its queue.
    has_prover_work: AtomicBool,
    schedule: Mutex<Schedule>,
    changed: Condvar,
    /// Held during a pass, so that the passes of different models alternate.
    pass: Mutex<()>,
}

impl Gate {
    /// Returns whether the prover must keep its queue short.
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Waits until the prover may queue an operation.
    pub(super) fn admit_prover(&self) {
        if self.is_active() {
            let mut schedule = lock(&self.schedule);
            let turns = schedule.turns;
            schedule.pressure.note_operation(Instant::now());
            schedule.waiting += 1;
            loop {
                let delay = schedule.prover_delay(Instant::now());
                if delay.is_zero() || schedule.turns != turns {
                    break;
                }
                let woken = self.changed.wait_timeout(schedule, delay);
                schedule = woken.unwrap_or_else(PoisonError::into_inner).0;
            }
            schedule.waiting -= 1;
            let is_active = schedule.is_active(Instant::now());
            self.is_active.store(is_active, Ordering::Relaxed);
        }
        self.has_prover_work.store(true, Ordering::Relaxed);
    }

    fn update(&self, change: impl FnOnce(&mut Schedule)) {
        let mut schedule = lock(&self.schedule);
        change(&mut schedule);
        self.is_active.store(true, Ordering::Relaxed);
        self.changed.notify_all();
    }
}

/// Generation's right to take a GPU from the prover.
#[derive(Clone)]
pub struct Turns {
    pub(super) prover: Arc<Queue>,
    pub(super) generation: Arc<Queue>,
}

impl Turns {
    fn gate(&self) -> &Gate {
        self.prover.gate()
    }

    /// Runs a pass while the prover yields on all of these GPUs. Calls must not be nested.
    pub(crate) fn run<T>(mut gpus: Vec<Self>, pass: impl FnOnce() -> T) -> T {
        // All threads take the locks in the same order.
        gpus.sort_by_key(|gpu| std::ptr::from_ref(gpu.gate()));
        gpus.dedup_by_key(|gpu| std::ptr::from_ref(gpu.gate()));
        let _exclusive: Vec<_> = gpus.iter().map(|gpu| lock(&gpu.gate().pass)).collect();
        let delay = |gpu: &Self| lock(&gpu.gate().schedule).pass_delay(Instant::now());
        std::thread::sleep(gpus.iter().map(delay).max().unwrap_or_default());
        let _running = RunningPass::start(&gpus);
        pass()
    }

    /// Lets the prover run during a call that waits for its threads.
    pub(crate) fn suspend(&self, call: impl FnOnce()) {
        self.gate().update(|schedule| schedule.suspensions += 1);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(call));
        self.gate().update(|schedule| schedule.suspensions -= 1);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
}

/// The work that the prover had queued on one GPU when a pass began.
struct Backlog<'a> {
    gate: &'a Gate,
    pass_start: CudaEvent,
    end: CudaEvent,
}

impl<'a> Backlog<'a> {
    /// Returns `None` if there is no such work, or if the GPU has failed, which the pass reports.
    fn of(gpu: &'a Turns) -> Option<Self> {
        let gate = gpu.gate();
        if !gate.has_prover_work.swap(false, Ordering::Relaxed) {
            return None;
        }
        Some(Self {
            gate,
            pass_start: gpu.generation.mark().ok()?,
            end: gpu.prover.mark().ok()?,
        })
    }

    /// Returns how far the work has run into the pass, without waiting for it.
    fn overlap(&self) -> Result<Duration, DeviceError> {
        let failed = driver_error("reading a timing event");
        self.end.context().bind_to_thread().map_err(&failed)?;
        for event in [&self.pass_start, &self.end] {
            if !event.try_is_complete().map_err(&failed)? {
                self.gate.has_prover_work.store(true, Ordering::Relaxed);
                return Ok(Duration::MAX);
            }
        }
        let milliseconds = self.pass_start.elapsed_ms(&self.end).map_err(failed)?;
        // The time is negative if the work had ended before.
        Ok(Duration::try_from_secs_f32(milliseconds / 1e3).unwrap_or_default())
    }
}

/// Keeps the prover off some GPUs until it is dropped.
struct RunningPass<'a> {
    gpus: &'a [Turns],
    start: Instant,
    backlogs: Vec<Backlog<'a>>,
}

impl<'a> RunningPass<'a> {
    fn start(gpus: &'a [Turns]) -> Self {
        let start = Instant::now();
        for gpu in gpus {
            gpu.gate().update(|schedule| schedule.start_pass(start));
        }
        Self {
            gpus,
            start,
            backlogs: gpus.iter().filter_map(Backlog::of).collect(),
        }
    }
}

impl Drop for RunningPass<'_> {
    fn drop(&mut self) {
        // One GPU's backlog delays all GPUs of the pass, so the prover pays for it on all.
        let overlaps = self.backlogs.iter().flat_map(Backlog::overlap);
        let overlap = overlaps.max().unwrap_or_default();
        let now = Instant::now();
        let length = now - self.start;
        for gpu in self.gpus {
            let times = PassTimes { length, overlap };
            gpu.gate().update(|schedule| schedule.end_pass(now, times));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASS: Duration = Duration::from_millis(9);
    const TOKENS: u32 = 3000;

    /// The result of simulating a GPU's schedule.
    #[derive(Default)]
    struct Outcome {
        total: Duration,
        proving: Duration,
        slowest_token: Duration,
    }

    /// Simulates generation without a break, beside a prover that always has a kernel of this
    /// length to queue. A pass makes no progress while a kernel runs, which is the worst case.
    fn simulate(kernel: Duration) -> Outcome {
        let mut schedule = Schedule {
            waiting: 1,
            ..Schedule::default()
        };
        let mut now = Instant::now();
        let mut outcome = Outcome::default();
        for _ in 0..TOKENS {
            let turn = schedule.pass_delay(now);
            let overlap = if schedule.is_turn_taken {
                assert!(schedule.prover_delay(now).is_zero());
                kernel * QUEUED_OPERATIONS as u32
            } else {
                assert!(outcome.total.is_zero() || !schedule.prover_delay(now).is_zero());
                Duration::ZERO
            };
            schedule.start_pass(now + turn);
            let length = overlap + PASS;
            now += turn + length;
            assert!(!schedule.prover_delay(now).is_zero());
            schedule.end_pass(now, PassTimes { length, overlap });
            outcome.total += turn + length;
            outcome.proving += turn + overlap;
            outcome.slowest_token = outcome.slowest_token.max(turn + length);
        }
        outcome
    }

    #[test]
    fn tokens_and_proofs_get_their_shares_whatever_the_length_of_the_kernels() {
        let fair = PASS.mul_f64(PROVING_SHARE);
        for microseconds in [5, 200, 3000, 20_000, 100_000] {
            let kernel = Duration::from_micros(microseconds);
            let backlog = kernel * QUEUED_OPERATIONS as u32;
            let outcome = simulate(kernel);
            assert!(outcome.slowest_token <= PASS + fair + backlog);
            assert!(outcome.total <= (PASS + fair) * TOKENS + backlog);
            assert!(outcome.proving >= fair * (TOKENS - 2));
        }
    }

    /// Returns the prover's turn after a pass at `now`, as a multiple of the pass.
    fn turn_at(schedule: &mut Schedule, now: Instant) -> f64 {
        let times = PassTimes {
            length: PASS,
            overlap: Duration::ZERO,
        };
        schedule.start_pass(now);
        schedule.end_pass(now, times);
        schedule.credit.div_duration_f64(PASS)
    }

    #[test]
    fn the_provers_share_rises_while_it_has_a_backlog_and_falls_after_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut schedule = Schedule::default();
        let mut turns = Vec::new();
        for second in 0..=3600 {
            schedule.pressure.note_operation(at(second));
            turns.push(turn_at(&mut schedule, at(second)));
        }
        let is_near = |turn: f64, share: f64| (turn / share - 1.0).abs() < 0.01;
        assert!(turns.is_sorted());
        assert!(is_near(turns[10], PROVING_SHARE) && is_near(turns[20], 2.0 * PROVING_SHARE));
        assert!(is_near(turns[50], MAX_PROVING_SHARE) && is_near(turns[3600], MAX_PROVING_SHARE));
        assert!(is_near(turn_at(&mut schedule, at(3610)), PROVING_SHARE));

        // Proofs of 8 s with pauses of 5 s between them are no backlog.
        for second in (4000..5000).filter(|second| second % 13 < 8) {
            schedule.pressure.note_operation(at(second));
            assert!(is_near(turn_at(&mut schedule, at(second)), PROVING_SHARE));
        }
    }

    /// Returns a schedule whose only pass has ended at `end`.
    fn after_pass(end: Instant, waiting: usize, times: PassTimes) -> Schedule {
        let mut schedule = Schedule {
            waiting,
            ..Schedule::default()
        };
        schedule.start_pass(end);
        schedule.end_pass(end, times);
        schedule
    }

    #[test]
    fn neither_side_waits_for_one_that_is_idle() {
        let now = Instant::now();
        let unused = Schedule::default();
        assert!(!unused.is_active(now) && unused.prover_delay(now).is_zero());
        let times = |overlap| PassTimes {
            length: PASS,
            overlap,
        };
        let pass_delay = |waiting| after_pass(now, waiting, times(Duration::ZERO)).pass_delay(now);
        assert!(pass_delay(0).is_zero() && !pass_delay(1).is_zero());

        let mut in_debt = after_pass(now, 1, times(Duration::MAX));
        assert_eq!(in_debt.prover_delay(now), MAX_GAP);
        assert!(in_debt.is_active(now + MAX_GAP) && !in_debt.is_active(now + ACTIVE_TIME));
        in_debt.start_pass(now + MAX_GAP);
        assert!(in_debt.debt.is_zero());
    }

    #[test]
    fn a_pass_that_hangs_or_waits_for_the_prover_does_not_stop_it() {
        let now = Instant::now();
        let mut schedule = Schedule::default();
        schedule.start_pass(now);
        assert_eq!(schedule.prover_delay(now), MAX_YIELD);
        assert!(schedule.prover_delay(now + MAX_YIELD).is_zero());
        schedule.suspensions = 1;
        assert!(schedule.prover_delay(now).is_zero());
    }

    #[test]
    fn a_waiting_prover_gets_its_turn_even_if_the_next_pass_has_begun() {
        let gate = Gate::default();
        // Passes that start in the future never exceed their time, however slow the test runs.
        let start = Instant::now() + Duration::from_secs(3600);
        gate.update(|schedule| schedule.start_pass(start));
        std::thread::scope(|scope| {
            scope.spawn(|| gate.admit_prover());
            while lock(&gate.schedule).waiting == 0 {
                std::thread::yield_now();
            }
            assert!(!gate.has_prover_work.load(Ordering::Relaxed));
            gate.update(|schedule| {
                let times = PassTimes {
                    length: PASS,
                    overlap: Duration::ZERO,
                };
                schedule.end_pass(start, times);
                schedule.start_pass(start);
            });
        });
        assert!(gate.has_prover_work.load(Ordering::Relaxed));
    }
}

//! Replays a stream of device calls on two clocks, the host's and the GPU's, and adds up where the
//! time goes.

use super::cost::LaunchCost;
use super::flight::{Flight, Step};
use crate::host::DriverCalls;
use obelysk_cuda::estimate::assumptions::{CALL_SECONDS, COPY_BYTES_PER_SECOND, WAIT_SECONDS};
use obelysk_cuda::estimate::{PROVING_SLOWDOWN, TimeRange, upload_time};
use serde::Serialize;
use std::collections::BTreeMap;

/// Host time for an allocation together with its free.
pub(super) const ALLOCATION_SECONDS: f64 = 2e-6;
/// The prover's own work on the host after each wait, on average. For a layer of Llama 3 70B with
/// 1,024 tokens, this gives the 22 ms of idle time that a release build causes on an EPYC.
pub(super) const ROUND_SECONDS: f64 = 80e-6;

/// The estimated times of one phase, or of all. Kernels, copies and idle time add up to the wall
/// time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PhaseEstimate {
    /// Name of the phase.
    pub phase: &'static str,
    /// Number of kernel launches.
    pub launches: usize,
    /// Time in kernels.
    pub kernel_seconds: f64,
    /// Time in copies that no kernel overlaps.
    pub copy_seconds: f64,
    /// Time in which the GPU waits for the host or the driver.
    pub idle_seconds: f64,
    /// The sum of the three.
    pub wall_seconds: f64,
    /// The wall time if every kernel takes [`PROVING_SLOWDOWN`] times as long.
    pub high_wall_seconds: f64,
    /// Time that the host spends computing and in the driver, whether the GPU waits for it or not.
    pub host_seconds: f64,
    /// The CPU time that the prover took on this machine. No other time depends on it.
    pub measured_host_seconds: f64,
}

impl PhaseEstimate {
    /// Returns the range of the wall time.
    #[must_use]
    pub const fn wall_range(&self) -> TimeRange {
        TimeRange::new(self.wall_seconds, self.high_wall_seconds)
    }

    /// Returns what was added to an earlier total, as a phase with this name.
    pub(super) fn since(&self, earlier: &Self, phase: &'static str) -> Self {
        Self {
            phase,
            launches: self.launches - earlier.launches,
            kernel_seconds: self.kernel_seconds - earlier.kernel_seconds,
            copy_seconds: self.copy_seconds - earlier.copy_seconds,
            idle_seconds: self.idle_seconds - earlier.idle_seconds,
            wall_seconds: self.wall_seconds - earlier.wall_seconds,
            high_wall_seconds: self.high_wall_seconds - earlier.high_wall_seconds,
            host_seconds: self.host_seconds - earlier.host_seconds,
            measured_host_seconds: self.measured_host_seconds - earlier.measured_host_seconds,
        }
    }
}

/// The estimated times of one kernel within one phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct KernelEstimate {
    /// Name of the phase.
    pub phase: &'static str,
    /// Name of the kernel.
    pub kernel: &'static str,
    /// Number of launches.
    pub launches: usize,
    /// Time of all launches.
    pub seconds: f64,
    /// Time of the slowest launch.
    pub slowest_seconds: f64,
    /// The resource that limits the slowest launch.
    pub bound: &'static str,
    /// The most PTX instructions of any sampled warp.
    pub longest_warp: u64,
    /// Bytes read from and written to the GPU's memory, past the caches.
    pub memory_bytes: f64,
    /// Registers of each thread, as the assembler allots them.
    pub registers: u32,
    /// Shared memory of each block of the slowest launch.
    pub shared_bytes: u32,
    /// Threads of the slowest launch that one multiprocessor can run at once.
    pub resident_threads: u32,
}

/// The estimated times of a stream of device calls.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Estimate {
    /// The phases, in the order in which they began.
    pub phases: Vec<PhaseEstimate>,
    /// The sums over all phases.
    pub total: PhaseEstimate,
    /// The kernels, slowest first.
    pub kernels: Vec<KernelEstimate>,
    /// The calls of the driver.
    pub calls: DriverCalls,
    /// Bytes copied to the GPU.
    pub uploaded_bytes: usize,
}

impl Estimate {
    /// Returns the average over this many equal layers. Counts are rounded up.
    pub(super) fn divided_by(mut self, layers: usize) -> Self {
        let calls = &mut self.calls;
        let mut counts = vec![
            &mut self.uploaded_bytes,
            &mut calls.allocations,
            &mut calls.uploads,
            &mut calls.downloads,
        ];
        counts.extend(calls.launches.values_mut());
        let mut amounts = Vec::new();
        for phase in self.phases.iter_mut().chain([&mut self.total]) {
            counts.push(&mut phase.launches);
            amounts.extend([
                &mut phase.kernel_seconds,
                &mut phase.copy_seconds,
                &mut phase.idle_seconds,
                &mut phase.wall_seconds,
                &mut phase.high_wall_seconds,
                &mut phase.host_seconds,
                &mut phase.measured_host_seconds,
            ]);
        }
        for kernel in &mut self.kernels {
            counts.push(&mut kernel.launches);
            amounts.extend([&mut kernel.seconds, &mut kernel.memory_bytes]);
        }
        for count in counts {
            *count = count.div_ceil(layers);
        }
        for amount in amounts {
            *amount /= layers as f64;
        }
        self
    }

    /// Returns the share of the wall time in which the GPU waits for the host.
    #[must_use]
    pub fn idle_share(&self) -> f64 {
        self.total.idle_seconds / self.total.wall_seconds
    }

    /// Returns the time of the slowest launch.
    #[must_use]
    pub fn longest_kernel(&self) -> TimeRange {
        let times = self.kernels.iter().map(|kernel| kernel.slowest_seconds);
        TimeRange::up_to(times.fold(0.0, f64::max), PROVING_SLOWDOWN)
    }
}

#[derive(Clone, Default)]
pub(super) struct Timeline {
    /// How long the work that is queued now will keep the GPU busy.
    backlog: TimeRange,
    /// The steps of the tasks in flight, whose idle time is known only when all are recorded.
    flight: Option<Flight>,
    phases: Vec<PhaseEstimate>,
    kernels: BTreeMap<[&'static str; 2], KernelEstimate>,
    calls: DriverCalls,
    uploaded_bytes: usize,
}

impl Timeline {
    fn phase(&mut self, phase: &'static str) -> &mut PhaseEstimate {
        let index = self
            .phases
            .iter()
            .position(|known| known.phase == phase)
            .unwrap_or_else(|| {
                self.phases.push(PhaseEstimate {
                    phase,
                    ..PhaseEstimate::default()
                });
                self.phases.len() - 1
            });
        &mut self.phases[index]
    }

    /// Lets time pass on the host, and returns the part of it in which the GPU has no work.
    fn pass(&mut self, phase: &'static str, seconds: f64) -> f64 {
        if let Some(flight) = &mut self.flight {
            flight.push(phase, Step::Host(seconds));
            return 0.0;
        }
        let [idle, high_idle] = [&mut self.backlog.low, &mut self.backlog.high].map(|backlog| {
            let hidden = seconds.min(*backlog);
            *backlog -= hidden;
            seconds - hidden
        });
        self.phase(phase).high_wall_seconds += high_idle;
        idle
    }

    /// Adds work to the GPU's queue.
    fn queue(&mut self, phase: &'static str, time: TimeRange) {
        match &mut self.flight {
            Some(flight) => flight.push(phase, Step::Queue(time)),
            None => self.backlog = self.backlog + time,
        }
        self.phase(phase).high_wall_seconds += time.high;
    }

    /// Starts the next of several tasks, of which `threads` run at once.
    pub(super) fn start_task(&mut self, threads: usize) {
        let flight = self.flight.get_or_insert_with(|| Flight::new(threads));
        flight.start_task();
    }

    /// Interleaves the tasks, and adds the time in which none of them keeps the GPU busy.
    pub(super) fn end_flight(&mut self) {
        let Some(flight) = self.flight.take() else {
            return;
        };
        let backlog = self.backlog;
        let low = flight.replay(backlog, |time| time.low, &mut |phase, seconds| {
            self.phase(phase).idle_seconds += seconds;
        });
        let high = flight.replay(backlog, |time| time.high, &mut |phase, seconds| {
            self.phase(phase).high_wall_seconds += seconds;
        });
        self.backlog.low = low;
        self.backlog.high = high;
    }

    pub(super) fn add_measured_host_time(&mut self, phase: &'static str, seconds: f64) {
        self.phase(phase).measured_host_seconds += seconds;
    }

    fn compute_on_host(&mut self, phase: &'static str, seconds: f64) {
        let idle_seconds = self.pass(phase, seconds);
        let phase = self.phase(phase);
        phase.host_seconds += seconds;
        phase.idle_seconds += idle_seconds;
    }

    pub(super) fn launch(&mut self, phase: &'static str, kernel: &'static str, cost: LaunchCost) {
        self.compute_on_host(phase, CALL_SECONDS);
        self.queue(phase, TimeRange::up_to(cost.seconds, PROVING_SLOWDOWN));
        self.phase(phase).launches += 1;
        self.phase(phase).kernel_seconds += cost.seconds;
        *self.calls.launches.entry(kernel).or_default() += 1;
        let sum = self
            .kernels
            .entry([phase, kernel])
            .or_insert(KernelEstimate {
                phase,
                kernel,
                ..KernelEstimate::default()
            });
        sum.launches += 1;
        sum.seconds += cost.seconds;
        sum.memory_bytes += cost.memory_bytes;
        sum.longest_warp = sum.longest_warp.max(cost.longest_warp);
        if cost.seconds > sum.slowest_seconds {
            sum.slowest_seconds = cost.seconds;
            sum.bound = cost.bound;
            sum.registers = cost.registers;
            sum.shared_bytes = cost.shared_bytes;
            sum.resident_threads = cost.resident_threads;
        }
    }

    /// Lets the host rearrange weights. Their upload is a call of its own.
    pub(super) fn prepare_weights(&mut self, phase: &'static str, bytes: usize) {
        let time = upload_time(bytes);
        self.compute_on_host(phase, time.low - bytes as f64 / COPY_BYTES_PER_SECOND);
        self.phase(phase).high_wall_seconds += time.high - time.low;
    }

    pub(super) fn allocate(&mut self, phase: &'static str) {
        self.calls.allocations += 1;
        self.compute_on_host(phase, ALLOCATION_SECONDS);
    }

    fn queue_copy(&mut self, phase: &'static str, bytes: usize) {
        let seconds = bytes as f64 / COPY_BYTES_PER_SECOND;
        self.queue(phase, TimeRange::exact(seconds));
        self.phase(phase).copy_seconds += seconds;
    }

    /// Copies to the GPU. An overlapped copy is on a second stream, beside the queued kernels.
    pub(super) fn upload(&mut self, phase: &'static str, bytes: usize, is_overlapped: bool) {
        self.calls.uploads += 1;
        self.uploaded_bytes += bytes;
        self.compute_on_host(phase, CALL_SECONDS);
        if !is_overlapped {
            self.queue_copy(phase, bytes);
        }
        // The host fills pinned buffers for as long as the copy lasts.
        let uncovered_seconds = self.pass(phase, bytes as f64 / COPY_BYTES_PER_SECOND);
        self.phase(phase).copy_seconds += uncovered_seconds;
    }

    pub(super) fn download(&mut self, phase: &'static str, bytes: usize) {
        self.calls.downloads += 1;
        self.queue_copy(phase, bytes);
        self.wait(phase);
    }

    pub(super) fn wait(&mut self, phase: &'static str) {
        match &mut self.flight {
            Some(flight) => flight.push(phase, Step::Wait),
            None => self.backlog = TimeRange::default(),
        }
        self.compute_on_host(phase, WAIT_SECONDS + ROUND_SECONDS);
    }

    pub(super) fn finish(mut self) -> Estimate {
        self.end_flight();
        let mut total = PhaseEstimate {
            phase: "layer",
            ..PhaseEstimate::default()
        };
        for phase in &mut self.phases {
            phase.wall_seconds = phase.kernel_seconds + phase.copy_seconds + phase.idle_seconds;
            total.launches += phase.launches;
            total.kernel_seconds += phase.kernel_seconds;
            total.copy_seconds += phase.copy_seconds;
            total.idle_seconds += phase.idle_seconds;
            total.wall_seconds += phase.wall_seconds;
            total.high_wall_seconds += phase.high_wall_seconds;
            total.host_seconds += phase.host_seconds;
            total.measured_host_seconds += phase.measured_host_seconds;
        }
        let mut kernels: Vec<KernelEstimate> = self.kernels.into_values().collect();
        kernels.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        Estimate {
            phases: self.phases,
            total,
            kernels,
            calls: self.calls,
            uploaded_bytes: self.uploaded_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_work_and_overlapped_copies_hide_behind_queued_kernels() {
        let cost = LaunchCost {
            seconds: 5.0,
            ..LaunchCost::default()
        };
        let one_second = COPY_BYTES_PER_SECOND as usize;
        let mut timeline = Timeline::default();
        timeline.compute_on_host("first", 1.0);
        timeline.launch("first", "kernel", cost);
        timeline.compute_on_host("second", 2.0);
        timeline.upload("second", one_second, true);
        timeline.compute_on_host("second", 4.0);
        timeline.launch("third", "kernel", cost);
        timeline.upload("third", one_second, false);
        timeline.download("third", 2 * one_second);
        timeline.compute_on_host("third", 1.0);
        let estimate = timeline.finish();
        let rounded =
            |p: &PhaseEstimate| [p.kernel_seconds, p.copy_seconds, p.idle_seconds].map(f64::round);
        let times: Vec<_> = estimate.phases.iter().map(rounded).collect();
        assert_eq!(times, [[5.0, 0.0, 1.0], [0.0, 0.0, 2.0], [5.0, 3.0, 1.0]]);
        assert_eq!(estimate.total.wall_seconds.round(), 17.0);
        // Kernels of 13 s hide all of the second phase.
        assert_eq!(estimate.total.high_wall_seconds.round(), 31.0);
    }

    #[test]
    fn tasks_in_flight_hide_each_others_host_work() {
        let cost = LaunchCost {
            seconds: 3.0,
            ..LaunchCost::default()
        };
        let idle_seconds = |threads| {
            let mut timeline = Timeline::default();
            for _ in 0..2 {
                timeline.start_task(threads);
                for _ in 0..3 {
                    timeline.launch("round", "kernel", cost);
                    timeline.wait("round");
                    timeline.compute_on_host("round", 2.0);
                }
            }
            timeline.finish().total.idle_seconds.round()
        };
        // With two threads, only the host's very last step is left.
        assert_eq!([1, 2].map(idle_seconds), [12.0, 2.0]);
    }
}

//! Defines the coordinator's Prometheus metrics. Their labels come from fixed sets, and never
//! contain names or addresses. `overview::series` adds the gauges whose series come and go.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use obelysk_net::engine::WorkKind;
use obelysk_net::metrics::{advance_to, work_seconds};
use obelysk_net::traffic::{Bytes, frames};
use obelysk_net::usage;
use obelysk_wire::{ItemPhase, JobState, NodeState};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};

use super::gauges::PolledGauges;
use crate::delivery::state::STATES as SUBMISSION_STATES;

/// One low-cardinality label.
type Label = [(&'static str, &'static str); 1];
/// Two low-cardinality labels.
type Labels = [(&'static str, &'static str); 2];
/// A counter of seconds.
type Seconds = Counter<f64, AtomicU64>;

/// Value of the `pool` label. GPU nodes would be a separate pool.
const POOL: &str = "cpu";

/// The outcomes counted for each kind of work, in the order of
/// [`Status::events`](obelysk_wire::Status), without quarantines.
pub(crate) const WORK_OUTCOMES: [&str; 6] = [
    "accepted", "redone", "rejected", "disputed", "failed", "lost",
];

/// All metrics of a coordinator.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub(crate) events: Family<Labels, Counter>,
    pub(crate) leases: Family<Label, Counter>,
    pub(crate) lease_seconds: Family<Label, Histogram>,
    pub(crate) check_seconds: Family<Label, Histogram>,
    pub(crate) core_seconds: Family<Label, Seconds>,
    pub(crate) jobs_ended: Family<Label, Counter>,
    pub(crate) submissions: Family<Label, Counter>,
    pub(crate) quarantines: Counter,
    gpu_retests: Family<Label, Counter>,
    pub(crate) polled: Arc<PolledGauges>,
    jobs: Family<Label, Gauge>,
    submission_jobs: Family<Label, Gauge>,
    items: Family<Labels, Gauge>,
    nodes: Family<Label, Gauge>,
    cores: Gauge,
    desired_nodes: Family<Label, Gauge>,
    queued_core_seconds: Gauge<f64, AtomicU64>,
    store_bytes: Gauge,
    store_limit_bytes: Gauge,
    network_bytes: Family<Label, Counter>,
    frame_bytes: Family<Labels, Counter>,
    queued_commands: Gauge,
    is_leader: Gauge,
    is_store_failing: Gauge,
    certificate_expiry: Family<Label, Gauge>,
    dropped_log_lines: Counter,
    cpu_seconds: Seconds,
    peak_memory: Gauge,
}

/// A snapshot of the values that are polled instead of counted as they change.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MetricsSnapshot {
    pub(crate) jobs: [u32; JobState::ALL.len()],
    /// Work items by kind, then by phase.
    pub(crate) items: [[u32; ItemPhase::ALL.len()]; WorkKind::EVERY.len()],
    pub(crate) nodes: [u32; NodeState::ALL.len()],
    pub(crate) cores: u32,
    pub(crate) submission_jobs: [u64; SUBMISSION_STATES.len()],
    pub(crate) desired_nodes: u32,
    /// CPU time of the queued work, in core-microseconds.
    pub(crate) queued_core_us: u64,
    /// Bytes of blobs in memory, and their limit.
    pub(crate) store_bytes: [u64; 2],
    pub(crate) queued_commands: usize,
    pub(crate) is_leader: bool,
    pub(crate) is_store_failing: bool,
    pub(crate) traffic: Bytes,
    pub(crate) own_expiry_unix_s: u64,
    pub(crate) node_expiry_unix_s: Option<u64>,
    pub(crate) dropped_log_lines: u64,
}

fn gauge_value(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn register<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn register_with_unit<M: Metric + Clone>(
    registry: &mut Registry,
    name: &str,
    unit: Unit,
    help: &str,
    metric: M,
) -> M {
    registry.register_with_unit(name, help, unit, metric.clone());
    metric
}

/// Returns a histogram for check durations, from a millisecond to about a minute.
fn check_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 17))
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("obelysk");
        let polled = Arc::new(PolledGauges::default());
        registry.register_collector(Box::new(polled.clone()));
        let r = &mut registry;
        let metrics = Self {
            polled,
            events: register(r, "results", "Outcomes of work items, by kind"),
            leases: register(r, "leases", "Leases issued, by kind"),
            lease_seconds: register_with_unit(
                r,
                "lease_duration",
                Unit::Seconds,
                "Time from lease to result, by kind",
                Family::new_with_constructor(work_seconds as fn() -> Histogram),
            ),
            check_seconds: register_with_unit(
                r,
                "check_duration",
                Unit::Seconds,
                "Time the checker took, by step",
                Family::new_with_constructor(check_histogram as fn() -> Histogram),
            ),
            core_seconds: register_with_unit(
                r,
                "core",
                Unit::Seconds,
                "CPU time of accepted results, by kind",
                Family::default(),
            ),
            jobs_ended: register(r, "jobs_ended", "Jobs that ended, by outcome"),
            submissions: register(
                r,
                "submissions",
                "Events of proof submissions to a contract, by event",
            ),
            submission_jobs: register(
                r,
                "submission_jobs",
                "Retained jobs, by the state of their submission to a contract",
            ),
            quarantines: register(r, "quarantines", "Nodes quarantined for wrong results"),
            gpu_retests: register(
                r,
                "gpu_retests",
                "Tests of a GPU node after its first wrong result, by event",
            ),
            jobs: register(r, "jobs", "Jobs in progress, by state"),
            items: register(
                r,
                "items",
                "Work items of jobs in progress, by kind and phase",
            ),
            nodes: register(
                r,
                "nodes",
                "Nodes seen since the coordinator started, by state",
            ),
            cores: register(r, "cores", "Cores of the connected nodes"),
            desired_nodes: register(
                r,
                "desired_nodes",
                "Nodes needed to finish the queued work within the drain target",
            ),
            queued_core_seconds: register_with_unit(
                r,
                "queued_core",
                Unit::Seconds,
                "CPU time of the queued work",
                Gauge::default(),
            ),
            store_bytes: register_with_unit(
                r,
                "blob_store",
                Unit::Bytes,
                "Size of the blobs cached in memory; obelysk_stored_blob_bytes has the store's",
                Gauge::default(),
            ),
            store_limit_bytes: register_with_unit(
                r,
                "blob_store_limit",
                Unit::Bytes,
                "Limit on the size of the blobs held in memory",
                Gauge::default(),
            ),
            network_bytes: register_with_unit(
                r,
                "network",
                Unit::Bytes,
                "Bytes over connections, by direction",
                Family::default(),
            ),
            frame_bytes: register_with_unit(
                r,
                "frame",
                Unit::Bytes,
                "Bytes of frames, by class and direction",
                Family::default(),
            ),
            queued_commands: register(r, "command_queue", "Commands queued for the scheduler"),
            is_store_failing: register(
                r,
                "blob_store_failing",
                "1 while the leader cannot store blobs, otherwise 0",
            ),
            is_leader: register(r, "leader", "1 while this coordinator leads, otherwise 0"),
            certificate_expiry: register_with_unit(
                r,
                "certificate_expiry",
                Unit::Seconds,
                "Certificate expiry as Unix time: the coordinator's, and the earliest among \
                 connected nodes",
                Family::default(),
            ),
            dropped_log_lines: register(r, "log_lines_dropped", "Job events that were not logged"),
            cpu_seconds: register_with_unit(
                r,
                "processor",
                Unit::Seconds,
                "CPU time of this process",
                Seconds::default(),
            ),
            peak_memory: register_with_unit(
                r,
                "peak_memory",
                Unit::Bytes,
                "Largest resident memory so far",
                Gauge::default(),
            ),
            registry: Registry::default(),
        };
        // Create every series at 0. Otherwise a collector would never see its increase from 0 at
        // the first event.
        for kind in WorkKind::EVERY {
            for event in WORK_OUTCOMES {
                let _ = metrics.outcome_counter(kind, event);
            }
            let _ = (
                metrics.leases.get_or_create(&kind_label(kind)),
                metrics.core_seconds.get_or_create(&kind_label(kind)),
            );
        }
        for event in ["submitting", "verified", "unverified", "delayed", "skipped"] {
            let _ = metrics.submissions.get_or_create(&[("event", event)]);
        }
        for event in ["requested", "passed", "failed"] {
            let _ = metrics.gpu_retests.get_or_create(&[("event", event)]);
        }
        for outcome in ["done", "failed", "cancelled"] {
            let _ = metrics.jobs_ended.get_or_create(&[("outcome", outcome)]);
        }
        Self {
            registry,
            ..metrics
        }
    }
}

/// Returns the label for a kind of work.
pub(crate) const fn kind_label(kind: WorkKind) -> Label {
    [("kind", kind.name())]
}

impl Metrics {
    /// Returns the counter for one outcome of one kind of work.
    pub(crate) fn outcome_counter(&self, kind: WorkKind, event: &'static str) -> Counter {
        self.events
            .get_or_create(&[("kind", kind.name()), ("result", event)])
            .clone()
    }

    /// Counts one event of a GPU node's retest.
    pub(crate) fn count_retest(&self, event: &'static str) {
        self.gpu_retests.get_or_create(&[("event", event)]).inc();
    }

    /// Returns the count of one outcome over all kinds of work.
    pub(crate) fn events_total(&self, event: &'static str) -> u64 {
        WorkKind::EVERY
            .into_iter()
            .map(|kind| self.outcome_counter(kind, event).get())
            .sum()
    }

    /// Updates the metrics from a snapshot.
    pub(crate) fn update(&self, snapshot: &MetricsSnapshot) {
        let in_progress = [JobState::Running, JobState::Waiting, JobState::Finishing];
        for state in in_progress {
            self.jobs
                .get_or_create(&[("state", state.name())])
                .set(snapshot.jobs[state as usize].into());
        }
        for (kind, phases) in WorkKind::EVERY.into_iter().zip(snapshot.items) {
            for (phase, count) in ItemPhase::ALL.into_iter().zip(phases) {
                self.items
                    .get_or_create(&[("kind", kind.name()), ("phase", phase.name())])
                    .set(count.into());
            }
        }
        for (state, count) in NodeState::ALL
            .into_iter()
            .zip(snapshot.nodes)
            .filter(|(state, _)| *state != NodeState::Evicted)
        {
            self.nodes
                .get_or_create(&[("state", state.name())])
                .set(count.into());
        }
        for (state, count) in SUBMISSION_STATES.into_iter().zip(snapshot.submission_jobs) {
            self.submission_jobs
                .get_or_create(&[("state", state)])
                .set(gauge_value(count));
        }
        self.cores.set(snapshot.cores.into());
        self.desired_nodes
            .get_or_create(&[("pool", POOL)])
            .set(snapshot.desired_nodes.into());
        self.queued_core_seconds
            .set(snapshot.queued_core_us as f64 / 1e6);
        self.store_bytes.set(gauge_value(snapshot.store_bytes[0]));
        self.store_limit_bytes
            .set(gauge_value(snapshot.store_bytes[1]));
        self.queued_commands
            .set(gauge_value(snapshot.queued_commands as u64));
        self.is_leader.set(snapshot.is_leader.into());
        self.is_store_failing.set(snapshot.is_store_failing.into());
        for (direction, total) in [
            ("received", snapshot.traffic.received),
            ("sent", snapshot.traffic.sent),
        ] {
            advance_to(
                &self
                    .network_bytes
                    .get_or_create(&[("direction", direction)]),
                total,
            );
        }
        self.certificate_expiry
            .get_or_create(&[("holder", "coordinator")])
            .set(gauge_value(snapshot.own_expiry_unix_s));
        match snapshot.node_expiry_unix_s {
            Some(expiry) => {
                self.certificate_expiry
                    .get_or_create(&[("holder", "node")])
                    .set(gauge_value(expiry));
            }
            None => {
                self.certificate_expiry.remove(&[("holder", "node")]);
            }
        }
        advance_to(&self.dropped_log_lines, snapshot.dropped_log_lines);
    }

    /// Renders all metrics in the OpenMetrics text format.
    pub(crate) fn render(&self) -> String {
        for (class, direction, total) in frames().labelled() {
            advance_to(
                &self
                    .frame_bytes
                    .get_or_create(&[("class", class), ("direction", direction)]),
                total,
            );
        }
        self.cpu_seconds
            .inc_by((usage::cpu_time().as_secs_f64() - self.cpu_seconds.get()).max(0.0));
        self.peak_memory
            .set(gauge_value(usage::peak_memory_bytes()));
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = encode(&mut text, &self.registry);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gauges_and_counters_are_rendered_with_their_labels() {
        let metrics = Metrics::default();
        metrics.outcome_counter(WorkKind::Prove, "rejected").inc();
        metrics
            .lease_seconds
            .get_or_create(&kind_label(WorkKind::Prove))
            .observe(0.5);
        let mut snapshot = MetricsSnapshot {
            desired_nodes: 3,
            store_bytes: [5, 10],
            own_expiry_unix_s: 77,
            node_expiry_unix_s: Some(66),
            ..MetricsSnapshot::default()
        };
        snapshot.items[2][ItemPhase::Leased as usize] = 4;
        snapshot.jobs[JobState::Waiting as usize] = 2;
        snapshot.traffic.sent = 9;
        metrics.update(&snapshot);
        let text = metrics.render();
        for line in [
            "obelysk_results_total{kind=\"prove\",result=\"rejected\"} 1",
            "obelysk_results_total{kind=\"forward\",result=\"accepted\"} 0",
            "obelysk_items{kind=\"prove\",phase=\"leased\"} 4",
            "obelysk_jobs{state=\"waiting\"} 2",
            "obelysk_jobs_ended_total{outcome=\"done\"} 0",
            "obelysk_desired_nodes{pool=\"cpu\"} 3",
            "obelysk_blob_store_bytes 5",
            "obelysk_network_bytes_total{direction=\"sent\"} 9",
            "obelysk_certificate_expiry_seconds{holder=\"node\"} 66",
            "obelysk_lease_duration_seconds_count{kind=\"prove\"} 1",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
        // The frame count is process-wide, and other tests run in this process, so only its
        // presence is checked.
        assert!(
            text.contains("obelysk_frame_bytes_total{class=\"control\",direction=\"received\"} "),
            "{text}"
        );
        metrics.update(&MetricsSnapshot {
            traffic: snapshot.traffic,
            ..MetricsSnapshot::default()
        });
        let text = metrics.render();
        assert!(
            text.contains("direction=\"sent\"} 9") && !text.contains("holder=\"node\""),
            "{text}"
        );
    }
}

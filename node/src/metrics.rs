//! Exposes a node's Prometheus metrics: work items by kind and outcome, time, bytes, connection
//! state and certificate expiry. They contain no names or ids.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use obelysk_net::metrics::{advance_to, work_seconds};
use obelysk_net::service::stages::PassTime;
use obelysk_runtime::inference::products;
use obelysk_wire::WorkKind;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use obelysk_net::engine::{EngineError, WorkOutput};
use obelysk_net::traffic::{Traffic, frames};
use obelysk_net::usage;

/// A single low-cardinality label.
type Label = [(&'static str, &'static str); 1];
/// Two low-cardinality labels.
type Labels = [(&'static str, &'static str); 2];
/// A counter of seconds.
type Seconds = Counter<f64, AtomicU64>;

/// The time that this process has reported for passes of generation and scoring, in microseconds.
static GENERATION_CPU_US: AtomicU64 = AtomicU64::new(0);
static GENERATION_GPU_US: AtomicU64 = AtomicU64::new(0);

pub(crate) fn record_pass(time: PassTime) {
    GENERATION_CPU_US.fetch_add(time.cpu_us, Ordering::Relaxed);
    GENERATION_GPU_US.fetch_add(time.gpu_us, Ordering::Relaxed);
}

/// The counters and gauges of one node process.
#[derive(Debug)]
pub(crate) struct NodeMetrics {
    registry: Registry,
    items: Family<Labels, Counter>,
    /// CPU time of finished work items, by kind.
    core_seconds: Family<Label, Seconds>,
    item_duration: Family<Label, Histogram>,
    running_items: Gauge,
    /// 1 while a session with a coordinator is open, otherwise 0.
    connected: Gauge,
    connections: Counter,
    certificate_expiry: Gauge,
    peak_memory: Gauge,
    network_bytes: Family<Label, Counter>,
    frame_bytes: Family<Labels, Counter>,
    cpu_seconds: Seconds,
    generation_cpu: Seconds,
    generation_gpu: Seconds,
    /// Columns of matrix products, by segment and by where their product came from.
    product_columns: Family<[(&'static str, String); 2], Counter>,
    product_bytes: Family<Label, Gauge>,
    /// Bytes sent and received over this process's connections.
    pub traffic: Traffic,
}

impl Default for NodeMetrics {
    fn default() -> Self {
        let items = Family::default();
        let core_seconds = Family::default();
        let item_duration = Family::<Label, Histogram>::new_with_constructor(work_seconds);
        let running_items = Gauge::default();
        let connected = Gauge::default();
        let connections = Counter::default();
        let certificate_expiry = Gauge::default();
        let peak_memory = Gauge::default();
        let network_bytes = Family::default();
        let cpu_seconds = Seconds::default();
        let frame_bytes = Family::default();
        let mut registry = Registry::with_prefix("obelysk_node");
        let registry_mut = &mut registry;
        registry_mut.register("items", "Work items by kind and outcome", items.clone());
        registry_mut.register_with_unit(
            "item_core",
            "CPU time of finished items",
            Unit::Seconds,
            core_seconds.clone(),
        );
        registry_mut.register_with_unit(
            "item_duration",
            "Time from start to end of an item",
            Unit::Seconds,
            item_duration.clone(),
        );
        registry_mut.register("running", "Work items on the device", running_items.clone());
        registry_mut.register(
            "connected",
            "1 while this node is connected to a coordinator",
            connected.clone(),
        );
        registry_mut.register(
            "connections",
            "Sessions with a coordinator so far",
            connections.clone(),
        );
        registry_mut.register_with_unit(
            "certificate_expiry",
            "Expiry of the certificate, as Unix time",
            Unit::Seconds,
            certificate_expiry.clone(),
        );
        registry_mut.register_with_unit(
            "peak_memory",
            "Largest resident memory so far",
            Unit::Bytes,
            peak_memory.clone(),
        );
        registry_mut.register_with_unit(
            "network",
            "Bytes over the coordinator's connection",
            Unit::Bytes,
            network_bytes.clone(),
        );
        registry_mut.register_with_unit(
            "frame",
            "Bytes of frames by class and direction",
            Unit::Bytes,
            frame_bytes.clone(),
        );
        registry_mut.register_with_unit(
            "processor",
            "CPU time of this process",
            Unit::Seconds,
            cpu_seconds.clone(),
        );
        let generation_cpu = Seconds::default();
        registry_mut.register_with_unit(
            "generation_cpu",
            "CPU time of generation and scoring",
            Unit::Seconds,
            generation_cpu.clone(),
        );
        let generation_gpu = Seconds::default();
        registry_mut.register_with_unit(
            "generation_gpu",
            "Time for which generation and scoring occupied a GPU",
            Unit::Seconds,
            generation_gpu.clone(),
        );
        let product_columns = Family::default();
        registry_mut.register(
            "product_columns",
            "Columns that generation or a proof multiplied, or that a proof took from the cache",
            product_columns.clone(),
        );
        let product_bytes = Family::default();
        registry_mut.register_with_unit(
            "product_cache",
            "Cached matrix products, in memory and on disk",
            Unit::Bytes,
            product_bytes.clone(),
        );
        let traffic = Traffic::default();
        let metrics = Self {
            registry,
            items,
            core_seconds,
            item_duration,
            running_items,
            connected,
            connections,
            certificate_expiry,
            peak_memory,
            network_bytes,
            frame_bytes,
            cpu_seconds,
            generation_cpu,
            generation_gpu,
            product_columns,
            product_bytes,
            traffic,
        };
        // Create these series up front. Otherwise each would first appear with a non-zero value,
        // and its first increase would be missed.
        // `ALL` has the four kinds that every job goes through, and omits aggregated steps.
        for kind in WorkKind::ALL {
            let _ = metrics
                .items
                .get_or_create(&[("kind", kind.name()), ("outcome", "done")]);
            let _ = metrics.core_seconds.get_or_create(&[("kind", kind.name())]);
        }
        metrics
    }
}

impl NodeMetrics {
    /// Creates metrics with all values at zero.
    #[must_use]
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Runs a work item and records its outcome and duration.
    pub(crate) fn measure_item(
        &self,
        kind: WorkKind,
        run: impl FnOnce() -> Result<WorkOutput, EngineError>,
    ) -> Result<WorkOutput, EngineError> {
        let started = std::time::Instant::now();
        self.running_items.inc();
        let outcome = run();
        self.running_items.dec();
        self.record_item(kind, &outcome, started.elapsed());
        outcome
    }

    fn record_item(
        &self,
        kind: WorkKind,
        outcome: &Result<WorkOutput, EngineError>,
        duration: Duration,
    ) {
        // `disagrees` means that an item's inputs contradict this node's own result, and `unwanted`
        // that the item was cancelled.
        let label = match outcome {
            Ok(_) => "done",
            Err(EngineError::Disagrees(_)) => "disagrees",
            Err(EngineError::Unwanted) => "unwanted",
            Err(_) => "failed",
        };
        self.items
            .get_or_create(&[("kind", kind.name()), ("outcome", label)])
            .inc();
        self.item_duration
            .get_or_create(&[("kind", kind.name())])
            .observe(duration.as_secs_f64());
        if let Ok(output) = outcome {
            self.core_seconds
                .get_or_create(&[("kind", kind.name())])
                .inc_by(output.core_us as f64 / 1e6);
        }
    }

    /// Records that a session with a coordinator began.
    pub(crate) fn record_connected(&self) {
        self.connected.set(1);
        self.connections.inc();
    }

    /// Records that the session ended.
    pub(crate) fn record_disconnected(&self) {
        self.connected.set(0);
    }

    /// Records the expiry of the current certificate, in seconds since 1970.
    pub(crate) fn set_certificate_expiry(&self, unix_s: u64) {
        self.certificate_expiry
            .set(i64::try_from(unix_s).unwrap_or(i64::MAX));
    }

    fn record_products(&self) {
        let usage = products::usage();
        for (medium, bytes) in [("memory", usage.memory_bytes), ("disk", usage.disk_bytes)] {
            let gauge = self.product_bytes.get_or_create(&[("medium", medium)]);
            gauge.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        }
        for (segment, counts) in usage.columns {
            for (source, columns) in [
                ("generation", counts.generated),
                ("proof", counts.multiplied),
                ("cache", counts.reused),
            ] {
                let labels = [("segment", segment.to_string()), ("source", source.into())];
                advance_to(&self.product_columns.get_or_create(&labels), columns);
            }
        }
    }

    /// Renders all metrics in the OpenMetrics text format.
    #[must_use]
    pub(crate) fn text(&self) -> String {
        let total = self.traffic.total();
        for (direction, bytes) in [("received", total.received), ("sent", total.sent)] {
            advance_to(
                &self
                    .network_bytes
                    .get_or_create(&[("direction", direction)]),
                bytes,
            );
        }
        for (class, direction, bytes) in frames().labelled() {
            advance_to(
                &self
                    .frame_bytes
                    .get_or_create(&[("class", class), ("direction", direction)]),
                bytes,
            );
        }
        self.record_products();
        self.peak_memory
            .set(i64::try_from(usage::peak_memory_bytes()).unwrap_or(i64::MAX));
        let micros = |total: &AtomicU64| Duration::from_micros(total.load(Ordering::Relaxed));
        for (counter, total) in [
            (&self.cpu_seconds, usage::cpu_time()),
            (&self.generation_cpu, micros(&GENERATION_CPU_US)),
            (&self.generation_gpu, micros(&GENERATION_GPU_US)),
        ] {
            counter.inc_by((total.as_secs_f64() - counter.get()).max(0.0));
        }
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &self.registry);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_counted_by_kind_and_outcome() {
        let metrics = NodeMetrics::new();
        let output = || WorkOutput {
            blob: Vec::new(),
            core_us: 1_500_000,
            peak_bytes: 0,
        };
        let _ = metrics.measure_item(WorkKind::Prove, || Ok(output()));
        let _ = metrics.measure_item(WorkKind::Prove, || Ok(output()));
        let _ = metrics.measure_item(WorkKind::Open, || {
            Err(EngineError::Internal("x".to_owned()))
        });
        let _ = metrics.measure_item(WorkKind::Open, || {
            Err(EngineError::Disagrees("x".to_owned()))
        });
        metrics.record_connected();
        metrics.set_certificate_expiry(1_800_000_000);
        let text = metrics.text();
        for line in [
            "obelysk_node_items_total{kind=\"prove\",outcome=\"done\"} 2",
            "obelysk_node_items_total{kind=\"open\",outcome=\"failed\"} 1",
            "obelysk_node_items_total{kind=\"open\",outcome=\"disagrees\"} 1",
            "obelysk_node_items_total{kind=\"forward\",outcome=\"done\"} 0",
            "obelysk_node_item_core_seconds_total{kind=\"prove\"} 3.0",
            "obelysk_node_item_duration_seconds_count{kind=\"prove\"} 2",
            "obelysk_node_running 0",
            "obelysk_node_connected 1",
            "obelysk_node_certificate_expiry_seconds 1800000000",
            "obelysk_node_network_bytes_total{direction=\"received\"} 0",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }
}

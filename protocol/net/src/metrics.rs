//! Helpers shared by the Prometheus metrics of nodes and coordinators.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// Returns a histogram for the duration of work items. Its buckets double from 10 ms up to about 87
/// minutes.
#[must_use]
pub fn work_seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 2.0, 20))
}

/// Increases a counter to match a total that is tracked elsewhere.
pub fn advance_to(counter: &Counter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

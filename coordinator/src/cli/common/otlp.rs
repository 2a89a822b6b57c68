//! Exports traces to an OpenTelemetry collector, as JSON-encoded OTLP over HTTP to
//! `$OTEL_EXPORTER_OTLP_ENDPOINT/v1/traces`.
//!
//! Each job is one trace across all machines, because trace and span ids are derived from the job
//! and the lease ([`obelysk_net::trace`]). Only job spans are exported. They contain no model
//! input, no network addresses and no names other than node names. Spans that the collector does
//! not accept are dropped, so exporting never blocks work.
//!
//! `opentelemetry-otlp` would replace only the request and its JSON, about 80 lines: the layer that derives
//! the ids would stay. It needs four more OpenTelemetry crates, protobuf's and a client of its own for that,
//! and it would not use the settings of the client that all other requests share.

use obelysk_net::trace::{LeaseSpan, hex, job_span_id};
use serde_json::{Value, json};
use std::fmt;
use std::sync::mpsc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// Name of the standard OpenTelemetry environment variable for the collector's URL.
const DEFAULT_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// Maximum number of queued spans, which is a few minutes' worth on a busy cluster.
const MAX_WAITING: usize = 4096;
/// Maximum number of spans per request, which keeps a request under a megabyte.
const MAX_BATCH: usize = 512;
/// Timeout of one request.
const PATIENCE: Duration = Duration::from_secs(10);

/// Returns the tracing layer that exports spans, or `None` if no endpoint is set.
pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> Option<impl Layer<S>> {
    let endpoint = std::env::var(DEFAULT_ENDPOINT)
        .ok()
        .filter(|text| !text.is_empty())?;
    let target = Targets::new()
        .with_target("obelysk_coordinator", Level::INFO)
        .with_target("obelysk_node", Level::INFO);
    Some(Export::to(&endpoint).with_filter(target))
}

/// A tracing layer that passes closed spans to a background thread for sending.
struct Export(mpsc::SyncSender<Record>);

/// The data recorded for one span of a job.
struct Record {
    name: &'static str,
    /// The job's trace id, in hexadecimal.
    trace: String,
    /// The unique number of the lease (one assignment of work to a node) that the span belongs to.
    epoch: u64,
    attributes: Vec<(&'static str, String)>,
    from: SystemTime,
    until: SystemTime,
}

impl Export {
    /// Starts the thread that sends spans to the collector at `endpoint`.
    fn to(endpoint: &str) -> Self {
        let (records, inbox) = mpsc::sync_channel(MAX_WAITING);
        let url = format!("{}/v1/traces", endpoint.trim_end_matches('/'));
        // If the thread cannot be spawned, spans are dropped and nothing else is affected.
        let _ = std::thread::Builder::new()
            .name("otlp".to_owned())
            .spawn(move || send(&url, &inbox));
        Self(records)
    }
}

/// Posts queued spans in batches until the layer is dropped, warning once per outage.
fn send(url: &str, inbox: &mpsc::Receiver<Record>) {
    let agent: ureq::Agent = obelysk_model::fetch::client_config()
        .timeout_global(Some(PATIENCE))
        .build()
        .into();
    let mut complained = false;
    while let Ok(first) = inbox.recv() {
        let batch: Vec<Record> = std::iter::once(first)
            .chain(inbox.try_iter())
            .take(MAX_BATCH)
            .collect();
        let body = request(&batch).to_string();
        match agent.post(url).content_type("application/json").send(body) {
            Ok(_) => complained = false,
            Err(error) if !complained => {
                // Log the variable's name instead of the URL, which may contain a password.
                tracing::warn!(%error, variable = DEFAULT_ENDPOINT, "cannot export traces; they are dropped until the collector accepts them again");
                complained = true;
            }
            Err(_) => {}
        }
    }
}

/// Builds the JSON body of one export request, following the OTLP specification.
fn request(batch: &[Record]) -> Value {
    let service = json!([{ "key": "service.name", "value": { "stringValue": "obelysk" } }]);
    let spans: Vec<Value> = batch.iter().filter_map(Record::json).collect();
    json!({ "resourceSpans": [{
        "resource": { "attributes": service },
        "scopeSpans": [{ "scope": { "name": "obelysk", "version": env!("CARGO_PKG_VERSION") }, "spans": spans }],
    }] })
}

impl Record {
    /// Converts the span to OTLP JSON, or returns `None` if its trace id is invalid.
    fn json(&self) -> Option<Value> {
        let mut trace_id = [0; 16];
        hex::decode_to_slice(&self.trace, &mut trace_id).ok()?;
        let root = job_span_id(&trace_id);
        // Spans form three levels: the job, its leases, and the parts of each lease.
        let (id, parent) = match LeaseSpan::from_name(self.name) {
            None => (root, None),
            Some(LeaseSpan::Lease) => (LeaseSpan::Lease.span_id(self.epoch), Some(root)),
            Some(part) => (
                part.span_id(self.epoch),
                Some(LeaseSpan::Lease.span_id(self.epoch)),
            ),
        };
        let span_id = |id: u64| hex(&id.to_be_bytes());
        let nanos = |at: SystemTime| {
            at.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_nanos()
                .to_string()
        };
        let attribute = |(key, value): &(&str, String)| json!({ "key": format!("obelysk.{key}"), "value": { "stringValue": value } });
        // A `kind` of 1 is OTLP's `SPAN_KIND_INTERNAL`.
        Some(json!({
            "traceId": self.trace, "spanId": span_id(id), "parentSpanId": parent.map(span_id).unwrap_or_default(),
            "name": self.name, "kind": 1, "startTimeUnixNano": nanos(self.from), "endTimeUnixNano": nanos(self.until),
            "attributes": self.attributes.iter().map(attribute).collect::<Vec<_>>(),
        }))
    }
}

impl Visit for Record {
    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "epoch" {
            self.epoch = value;
        }
        self.attributes.push((field.name(), value.to_string()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "trace" {
            value.clone_into(&mut self.trace);
        } else {
            self.attributes.push((field.name(), value.to_owned()));
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.attributes.push((field.name(), format!("{value:?}")));
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Export {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let name = attributes.metadata().name();
        let Some(span) = context
            .span(id)
            .filter(|_| name == "job" || LeaseSpan::from_name(name).is_some())
        else {
            return;
        };
        let now = SystemTime::now();
        let mut record = Record {
            name,
            trace: String::new(),
            epoch: 0,
            attributes: Vec::new(),
            from: now,
            until: now,
        };
        attributes.record(&mut record);
        span.extensions_mut().insert(record);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(mut record) = context
            .span(&id)
            .and_then(|span| span.extensions_mut().remove::<Record>())
        else {
            return;
        };
        record.until = SystemTime::now();
        let _ = self.0.try_send(record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::http::{MockServer, Response};
    use tracing_subscriber::layer::SubscriberExt as _;

    #[test]
    fn a_collector_gets_the_parts_of_a_lease_under_their_job() {
        let (sender, received) = mpsc::channel();
        let collector = MockServer::start(move |request| {
            let _ = sender.send(request.clone());
            Response::new(200, "{}")
        });
        let endpoint = format!("{}/", collector.url());
        let subscriber = tracing_subscriber::registry().with(Export::to(&endpoint));
        let job = [0xab; 32];
        tracing::subscriber::with_default(subscriber, || {
            drop(tracing::info_span!("unrelated", epoch = 1_u64));
            drop(obelysk_net::trace::run_span(&job, "prove/3", 17, "rack-1"));
        });
        let export = received
            .recv_timeout(Duration::from_secs(60))
            .expect("the spans are exported");
        let head = &export.head;
        assert!(
            head.starts_with("POST /v1/traces ") && head.contains("application/json"),
            "{head}"
        );
        let body: Value = serde_json::from_slice(&export.body).expect("JSON");
        let spans = &body["resourceSpans"][0]["scopeSpans"][0]["spans"];
        assert_eq!(spans.as_array().map(Vec::len), Some(1), "{body}");
        let span = &spans[0];
        assert_eq!(span["traceId"], "ab".repeat(16));
        assert_eq!(
            (&span["spanId"], &span["parentSpanId"]),
            (&json!("8000000000000011"), &json!("0000000000000011"))
        );
        let attributes = span["attributes"].to_string();
        assert!(
            attributes.contains("\"obelysk.work\",\"value\":{\"stringValue\":\"prove/3\"}"),
            "{attributes}"
        );
        assert!(
            attributes.contains("rack-1") && !attributes.contains("obelysk.trace"),
            "{attributes}"
        );
    }

    #[test]
    fn a_job_is_the_root_and_the_parent_of_its_leases() {
        let record = |name| Record {
            name,
            trace: "0123456789abcdef".repeat(2),
            epoch: 5,
            attributes: Vec::new(),
            from: UNIX_EPOCH,
            until: UNIX_EPOCH + Duration::from_nanos(7),
        };
        let job = record("job").json().expect("the trace id is valid");
        let lease = record("lease").json().expect("the trace id is valid");
        assert_eq!(
            (&job["spanId"], &job["parentSpanId"]),
            (&json!("0123456789abcdef"), &json!(""))
        );
        assert_eq!(
            (&lease["spanId"], &lease["parentSpanId"]),
            (&json!("0000000000000005"), &job["spanId"])
        );
        assert_eq!(lease["endTimeUnixNano"], "7");
        assert!(
            Record {
                trace: "nonsense".to_owned(),
                ..record("job")
            }
            .json()
            .is_none()
        );
    }
}

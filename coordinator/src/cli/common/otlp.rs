//! Exports traces to an OpenTelemetry collector, as JSON-encoded OTLP over HTTP to
//! `$OTEL_EXPORTER_OTLP_ENDPOINT/v1/traces`.
//!
//! Each job is one trace across all machines, because trace and span ids are derived from the job
//! and the lease ([`obelysk_net::trace`]). Only job spans are exported. They contain no model
//! input, no network addresses and no names other than node names. Spans that the collector does
//! not accept are dropped, so exporting never blocks work.

use obelysk_net::trace::{LeaseSpan, job_span_id};
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor,
};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// Name of the standard OpenTelemetry environment variable for the collector's URL.
const ENDPOINT_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// Maximum number of queued spans, which is a few minutes' worth on a busy cluster.
const MAX_WAITING: usize = 4096;
/// Maximum number of spans per request, which keeps a request under a megabyte.
const MAX_BATCH: usize = 512;
/// Time for which spans wait for others. It is short, because those that wait are lost at exit.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the tracing layer that exports spans, or `None` if no valid endpoint is set.
pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> Option<impl Layer<S>> {
    let endpoint = std::env::var(ENDPOINT_VARIABLE)
        .ok()
        .filter(|text| !text.is_empty())?;
    let Some(export) = Export::to(&endpoint) else {
        // Logging is not set up yet. The library's error would quote the URL, which may contain a password.
        eprintln!(
            "warning: traces are not exported: check the URL in {ENDPOINT_VARIABLE}, and the other OTEL variables"
        );
        return None;
    };
    let target = Targets::new()
        .with_target("obelysk_coordinator", Level::INFO)
        .with_target("obelysk_node", Level::INFO);
    Some(export.with_filter(target))
}

/// A tracing layer that passes closed spans to a background thread for sending. It takes the place
/// of `tracing-opentelemetry`, which has the ids of spans generated instead of derived.
struct Export(BatchSpanProcessor);

impl Export {
    /// Starts the thread that sends spans to the collector at `endpoint`, unless that is no URL.
    fn to(endpoint: &str) -> Option<Self> {
        let config = obelysk_model::fetch::client_config().timeout_global(Some(REQUEST_TIMEOUT));
        let exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpJson)
            .with_endpoint(format!("{}/v1/traces", endpoint.trim_end_matches('/')))
            .with_retry_policy(RetryPolicy::disabled())
            .with_http_client(Client {
                agent: config.build().into(),
                is_failing: AtomicBool::new(false),
            })
            .build()
            .ok()?;
        let batching = BatchConfigBuilder::default()
            .with_max_queue_size(MAX_WAITING)
            .with_max_export_batch_size(MAX_BATCH)
            .with_scheduled_delay(BATCH_DELAY)
            .build();
        let mut processor = BatchSpanProcessor::new(exporter, batching);
        processor.set_resource(
            &Resource::builder_empty()
                .with_service_name("obelysk")
                .build(),
        );
        Some(Self(processor))
    }
}

/// Sends the exporter's requests with the proxy and the certificates of all other requests, and warns
/// once per outage.
#[derive(Debug)]
struct Client {
    agent: ureq::Agent,
    is_failing: AtomicBool,
}

#[async_trait::async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // The processor has a thread of its own, so this may block.
        let outcome = self.agent.run(request.map(Vec::from));
        let was_failing = self.is_failing.swap(outcome.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = &outcome {
            // Log the variable's name instead of the URL, which may contain a password.
            tracing::warn!(%error, variable = ENDPOINT_VARIABLE, "cannot export traces; they are dropped until the collector accepts them again");
        }
        // A connection is reused only if its response was read.
        let (head, mut body) = outcome?.into_parts();
        Ok(Response::from_parts(head, body.read_to_vec()?.into()))
    }
}

/// The data recorded for one open span of a job.
struct Record {
    name: &'static str,
    /// The job's trace id, in hexadecimal.
    trace: String,
    /// The unique number of the lease (one assignment of work to a node) that the span belongs to.
    epoch: u64,
    attributes: Vec<(&'static str, String)>,
    start_time: SystemTime,
}

impl Record {
    /// Ends the span, or returns `None` if its trace id is invalid.
    fn end(self) -> Option<SpanData> {
        let trace_id = TraceId::from_hex(&self.trace).ok()?;
        let root = job_span_id(&trace_id.to_bytes());
        // Spans form three levels: the job, its leases, and the parts of each lease.
        let (id, parent) = match LeaseSpan::from_name(self.name) {
            None => (root, None),
            Some(LeaseSpan::Lease) => (LeaseSpan::Lease.span_id(self.epoch), Some(root)),
            Some(part) => (
                part.span_id(self.epoch),
                Some(LeaseSpan::Lease.span_id(self.epoch)),
            ),
        };
        let attribute =
            |(key, value): (&str, String)| KeyValue::new(format!("obelysk.{key}"), value);
        Some(SpanData {
            span_context: SpanContext::new(
                trace_id,
                id.into(),
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: parent.map_or(SpanId::INVALID, SpanId::from),
            parent_span_is_remote: self.name == LeaseSpan::Run.name(),
            span_kind: SpanKind::Internal,
            name: self.name.into(),
            start_time: self.start_time,
            end_time: SystemTime::now(),
            attributes: self.attributes.into_iter().map(attribute).collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::builder("obelysk")
                .with_version(env!("CARGO_PKG_VERSION"))
                .build(),
        })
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
        let mut record = Record {
            name,
            trace: String::new(),
            epoch: 0,
            attributes: Vec::new(),
            start_time: SystemTime::now(),
        };
        attributes.record(&mut record);
        span.extensions_mut().insert(record);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let record = context
            .span(&id)
            .and_then(|span| span.extensions_mut().remove::<Record>());
        if let Some(span) = record.and_then(Record::end) {
            self.0.on_end(span);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::http::{MockServer, Response};
    use serde_json::{Value, json};
    use std::sync::mpsc;
    use tracing_subscriber::layer::SubscriberExt as _;

    #[test]
    fn a_collector_gets_the_parts_of_a_lease_under_their_job() {
        let (sender, received) = mpsc::channel();
        let collector = MockServer::start(move |request| {
            let _ = sender.send(request.clone());
            Response::new(200, "{}")
        });
        let endpoint = format!("{}/", collector.url());
        let subscriber = tracing_subscriber::registry().with(Export::to(&endpoint).expect("a URL"));
        let job = [0xab; 32];
        // The subscriber must outlive the export, because its thread ends with it.
        let _guard = tracing::subscriber::set_default(subscriber);
        drop(tracing::info_span!("unrelated", epoch = 1_u64));
        drop(obelysk_net::trace::run_span(&job, "prove/3", 17, "rack-1"));
        let export = received
            .recv_timeout(Duration::from_secs(60))
            .expect("the spans are exported");
        let head = &export.head;
        assert!(
            head.starts_with("POST /v1/traces ") && head.contains("application/json"),
            "{head}"
        );
        let body: Value = serde_json::from_slice(&export.body).expect("JSON");
        let service = &body["resourceSpans"][0]["resource"]["attributes"][0]["value"];
        assert_eq!(service["stringValue"], "obelysk", "{body}");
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
            start_time: SystemTime::UNIX_EPOCH,
        };
        let ids = |name| {
            let span = record(name).end().expect("the trace id is valid");
            [span.span_context.span_id(), span.parent_span_id]
        };
        let root = SpanId::from(0x0123_4567_89ab_cdef_u64);
        assert_eq!(ids("job"), [root, SpanId::INVALID]);
        assert_eq!(ids("lease"), [SpanId::from(5_u64), root]);
        let invalid = Record {
            trace: "nonsense".to_owned(),
            ..record("job")
        };
        assert!(invalid.end().is_none());
    }
}

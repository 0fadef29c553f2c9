//! Exports OpenTelemetry traces. Each span is built only after its operation has ended, so no trace context is passed between
//! calls and nothing is stored while export is disabled.

use std::{sync::OnceLock, time::SystemTime};

use anyhow::ensure;
use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState},
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::{
    Resource,
    trace::{BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor as _},
};

/// A finished span of a trace.
#[derive(Clone, Debug)]
pub struct Span {
    pub name: &'static str,
    pub trace: [u8; 16],
    pub id: [u8; 8],
    pub parent: Option<[u8; 8]>,
    pub from: SystemTime,
    pub to: SystemTime,
    pub fields: Vec<(&'static str, String)>,
}

/// Batching span exporter. Drops spans that the collector does not accept in time.
#[derive(Debug)]
pub struct Traces(BatchSpanProcessor);

static TRACES: OnceLock<Traces> = OnceLock::new();

/// Starts exporting spans to the OTLP/gRPC collector at `endpoint` (`http://host:4317`). Must be called within a tokio runtime.
/// Fails if the URL is invalid.
pub fn init(endpoint: &str, service: &'static str, instance: u64) -> anyhow::Result<()> {
    ensure!(
        endpoint.starts_with("http://"),
        "--otlp {endpoint} is not a collector URL; expected http://HOST:4317"
    );
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).build()?;
    let mut processor = BatchSpanProcessor::builder(exporter).build();
    let instance = KeyValue::new("service.instance.id", instance.to_string());
    let resource = Resource::builder().with_service_name(service).with_attribute(instance);
    processor.set_resource(&resource.build());
    // A second role in the same process shares the first role's exporter.
    let _ = TRACES.set(Traces(processor));
    Ok(())
}

/// Returns the span exporter, or `None` if trace export is disabled.
pub fn traces() -> Option<&'static Traces> {
    TRACES.get()
}

impl Traces {
    pub fn record(&self, span: Span) {
        let (trace, id) = (TraceId::from_bytes(span.trace), SpanId::from_bytes(span.id));
        let state = TraceState::default();
        let field = |(name, value): (&'static str, String)| KeyValue::new(name, value);
        self.0.on_end(SpanData {
            span_context: SpanContext::new(trace, id, TraceFlags::SAMPLED, false, state),
            parent_span_id: span.parent.map_or(SpanId::INVALID, SpanId::from_bytes),
            parent_span_is_remote: span.parent.is_some(),
            span_kind: SpanKind::Internal,
            name: span.name.into(),
            start_time: span.from,
            end_time: span.to,
            attributes: span.fields.into_iter().map(field).collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::builder("drigs").build(),
        });
    }

    /// Sends the buffered spans to the collector, waiting a limited time, and stops the exporter.
    pub fn finish(&self) {
        // An unreachable collector is not worth reporting at shutdown.
        let _ = self.0.shutdown();
    }
}

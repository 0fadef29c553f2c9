//! `--otlp`: the spans that a collector receives for a job.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use drigs_core::model::TaskState;
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{KeyValue, any_value::Value},
    trace::v1::Span,
};
use tonic::{Request, Response, Status, transport::Server};

use crate::lab::{Lab, shell, wait_until};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let sources = request.into_inner().resource_spans.into_iter();
        let spans = sources.flat_map(|it| it.scope_spans).flat_map(|it| it.spans);
        self.0.lock().unwrap().extend(spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn field(span: &Span, name: &str) -> Option<String> {
    let is_it = |field: &&KeyValue| field.key == name;
    match span.attributes.iter().find(is_it)?.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_job_is_a_trace_from_its_submission_to_its_start() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let collector = Collector::default();
    let service = TraceServiceServer::new(collector.clone());
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    runtime.spawn(Server::builder().add_service(service).serve_with_incoming(incoming));

    // Spans are exported in batches; the standard OpenTelemetry variable shortens the interval.
    let env = [("DRIGS_OTLP", endpoint.as_str()), ("OTEL_BSP_SCHEDULE_DELAY", "100")];
    let lab = Lab::start_with(&["--workers", "1"], &env);
    let job = lab.submit(shell("traced", "sleep 600"));
    lab.wait_for_state(job, TaskState::Running);
    let exported = || {
        let spans = collector.0.lock().unwrap().clone();
        let of_job = spans.into_iter().filter(|span| field(span, "job") == Some(job.to_string()));
        of_job.map(|span| (span.name.clone(), span)).collect::<BTreeMap<_, _>>()
    };
    wait_until("all spans are exported", || exported().len() == 4);
    let exported = exported();
    let names: Vec<&str> = exported.keys().map(String::as_str).collect();
    assert_eq!(names, ["commit", "start", "submit", "wait"]);
    let traces: BTreeSet<_> = exported.values().map(|span| &span.trace_id).collect();
    assert_eq!(traces.len(), 1);
    for (name, span) in &exported {
        let parent = if name == "submit" { &[][..] } else { &exported["submit"].span_id[..] };
        assert_eq!(span.parent_span_id, parent, "{name}");
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano, "{name}");
    }
    assert_eq!(field(&exported["start"], "attempt"), Some(format!("{job}.0.1")));
    assert_eq!(field(&exported["start"], "workers"), Some(String::from("w1")));
}

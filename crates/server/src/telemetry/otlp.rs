//! Exports request spans to an OpenTelemetry (OTLP) collector, as configured in `[traces]`.
//!
//! A span joins the caller's trace if the request has a W3C `traceparent` header. Requests never
//! wait for the collector: spans that cannot be exported in time are dropped.

use std::collections::HashMap;

use haltgate_protocol::proto::shackle::v1 as proto;
use opentelemetry::trace::{SpanKind, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tonic::Code as Grpc;
use tonic::codegen::http::HeaderMap;

use crate::config::{ConfigError, TracesSection};

const TRACEPARENT: &str = "traceparent";

/// Starts the exporter. Returns `None` if no endpoint is configured.
///
/// # Errors
/// Fails if `traces.endpoint` is not a valid address.
pub fn init(section: &TracesSection, node: u32) -> Result<Option<SdkTracerProvider>, ConfigError> {
    let Some(endpoint) = &section.endpoint else {
        return Ok(None);
    };
    let exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(endpoint)
        .build()
        .map_err(|error| ConfigError::invalid("traces.endpoint", error))?;
    let resource = Resource::builder_empty()
        .with_service_name("haltgate")
        .with_attribute(KeyValue::new("service.instance.id", node.to_string()))
        .build();
    // The ratio applies only to requests without a parent span. Otherwise the caller's sampling
    // decision applies.
    let root_sampler = Sampler::TraceIdRatioBased(section.ratio);
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_sampler(Sampler::ParentBased(Box::new(root_sampler)))
        .with_resource(resource)
        .build();
    global::set_text_map_propagator(TraceContextPropagator::new());
    global::set_tracer_provider(provider.clone());
    Ok(Some(provider))
}

/// Starts the span of a request.
pub fn start_span(rpc: &'static str, headers: &HeaderMap) -> Context {
    let mut parent = HashMap::new();
    if let Some(value) = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()) {
        parent.insert(TRACEPARENT.to_owned(), value.to_owned());
    }
    let caller = global::get_text_map_propagator(|w3c| w3c.extract_with_context(&Context::new(), &parent));
    let tracer = global::tracer("haltgate");
    let span = tracer.span_builder(rpc).with_kind(SpanKind::Server);
    caller.with_span(tracer.build_with_context(span, &caller))
}

/// Records the status of a request and ends its span.
pub fn end_span(request: &Context, status: Grpc) {
    let (span, code) = (request.span(), i64::from(i32::from(status)));
    span.set_attribute(KeyValue::new("rpc.grpc.status_code", code));
    span.end();
}

/// Adds the verdict to the current span. A denial does not mark the span as failed.
pub fn record_verdict(response: &proto::PreExecResponse) {
    Context::map_current(|request| {
        let span = request.span();
        if span.is_recording() {
            let sequence = i64::try_from(response.audit_sequence).unwrap_or(i64::MAX);
            span.set_attributes([
                KeyValue::new("haltgate.verdict", response.verdict().as_str_name()),
                KeyValue::new("haltgate.reason", response.reason.clone()),
                KeyValue::new("haltgate.audit_sequence", sequence),
            ]);
        }
    });
}

//! `[traces]`: requests as spans for an OTLP collector, in the traces that their callers name (W3C Trace Context). What the
//! collector does not take in time is dropped; no request waits for it.

use std::collections::HashMap;

use opentelemetry::trace::{SpanKind, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tonic::Code as Grpc;
use tonic::codegen::http::HeaderMap;
use wire::proto::shackle::v1 as proto;

use crate::config::TracesSection;

const TRACEPARENT: &str = "traceparent";

/// Begins to send, where the configuration says to whom.
///
/// # Errors
/// The collector's address is none.
pub fn init(section: &TracesSection, node: u32) -> Result<Option<SdkTracerProvider>, String> {
    let Some(endpoint) = &section.endpoint else {
        return Ok(None);
    };
    let exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(endpoint)
        .build()
        .map_err(|error| format!("traces.endpoint: {error}"))?;
    let of = Resource::builder_empty()
        .with_service_name("haltgate")
        .with_attribute(KeyValue::new("service.instance.id", node.to_string()))
        .build();
    // A caller that traces its call wants all of it.
    let unnamed = Sampler::TraceIdRatioBased(section.ratio);
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_sampler(Sampler::ParentBased(Box::new(unnamed)))
        .with_resource(of)
        .build();
    global::set_text_map_propagator(TraceContextPropagator::new());
    global::set_tracer_provider(provider.clone());
    Ok(Some(provider))
}

/// Begins the span of a request.
pub fn start_span(rpc: &'static str, headers: &HeaderMap) -> Context {
    let named = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok());
    let named: HashMap<_, _> = named
        .map(|value| (TRACEPARENT.to_owned(), value.to_owned()))
        .into_iter()
        .collect();
    let caller = global::get_text_map_propagator(|w3c| w3c.extract_with_context(&Context::new(), &named));
    let tracer = global::tracer("haltgate");
    let span = tracer.span_builder(rpc).with_kind(SpanKind::Server);
    caller.with_span(tracer.build_with_context(span, &caller))
}

/// Ends it.
pub fn end_span(request: &Context, status: Grpc) {
    let span = request.span();
    span.set_attribute(KeyValue::new(
        "rpc.grpc.status_code",
        i64::from(i32::from(status)),
    ));
    span.end();
}

/// Says in the current span what was decided. A denial is no error.
pub fn record_verdict(answer: &proto::PreExecResponse) {
    Context::map_current(|request| {
        let span = request.span();
        if span.is_recording() {
            span.set_attributes([
                KeyValue::new("haltgate.verdict", answer.verdict().as_str_name()),
                KeyValue::new("haltgate.reason", answer.reason.clone()),
                KeyValue::new(
                    "haltgate.audit_sequence",
                    i64::try_from(answer.audit_sequence).unwrap_or(i64::MAX),
                ),
            ]);
        }
    });
}

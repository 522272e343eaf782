//! One OpenTelemetry span for each metered request, with the attributes of the semantic conventions
//! for generative AI. The optional attributes that contain messages are never set.

use std::collections::HashMap;

use haltgate_model_api::{Api, Usage};
use hyper::{HeaderMap, StatusCode};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};

use super::totals::truncate;
use crate::config::{StartError, Traces};
use crate::failure::Failure;
use crate::http::forwarder::Forwarder;

/// The exporter of spans, if one is configured.
pub struct Spans(Option<SdkTracerProvider>);

/// The span of one request. It does nothing if no exporter is configured.
pub struct Span {
    inner: Option<Box<opentelemetry_sdk::trace::Span>>,
    operation: &'static str,
}

impl Spans {
    pub fn new(traces: Option<&Traces>) -> Result<Self, StartError> {
        let Some(traces) = traces else {
            return Ok(Self(None));
        };
        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_endpoint(&traces.endpoint)
            .build();
        let exporter = exporter.map_err(|error| StartError::invalid("traces.endpoint", error))?;
        let root_sampler = Sampler::TraceIdRatioBased(traces.ratio.unwrap_or(1.0));
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(Sampler::ParentBased(Box::new(root_sampler)))
            .with_resource(
                Resource::builder_empty()
                    .with_service_name("haltgate-proxy")
                    .build(),
            )
            .build();
        Ok(Self(Some(provider)))
    }

    /// Starts a span, which joins the client's trace if the request has a `traceparent` header.
    pub fn start(&self, api: Api, forwarder: &Forwarder, headers: &HeaderMap) -> Span {
        let operation = match api {
            Api::ChatCompletions | Api::Responses | Api::Messages | Api::Converse => "chat",
            Api::Completions => "text_completion",
            Api::EmbedContent => "embeddings",
            other => other.name(),
        };
        let inner = self.0.as_ref().map(|provider| {
            let header = headers.get("traceparent").and_then(|value| value.to_str().ok());
            let carrier: HashMap<_, _> = header
                .map(|value| ("traceparent".to_owned(), value.to_owned()))
                .into_iter()
                .collect();
            let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
            let provider_name = match forwarder.upstream.provider.id.as_str() {
                "azure" => "azure.ai.openai",
                "bedrock" | "bedrock-mantle" => "aws.bedrock",
                "gemini" => "gcp.gemini",
                "vertex" => "gcp.vertex_ai",
                name => name,
            };
            let url = &forwarder.base_url;
            let tracer = provider.tracer("haltgate-proxy");
            let span = tracer
                .span_builder(operation)
                .with_kind(SpanKind::Client)
                .with_attributes([
                    KeyValue::new("gen_ai.operation.name", operation),
                    KeyValue::new("gen_ai.provider.name", provider_name.to_owned()),
                    KeyValue::new("server.address", url.host_str().unwrap_or_default().to_owned()),
                    KeyValue::new(
                        "server.port",
                        i64::from(url.port_or_known_default().unwrap_or_default()),
                    ),
                    KeyValue::new("haltgate.upstream", forwarder.upstream.name.clone()),
                ]);
            Box::new(tracer.build_with_context(span, &parent))
        });
        Span { inner, operation }
    }

    /// Exports the remaining spans.
    pub async fn flush(&self) {
        if let Some(provider) = self.0.clone() {
            let _ = tokio::task::spawn_blocking(move || provider.shutdown()).await;
        }
    }
}

impl Span {
    pub fn record_request(&mut self, model: &str, session: &str) {
        let Some(span) = &mut self.inner else { return };
        let model = truncate(model);
        span.update_name(format!("{} {model}", self.operation));
        span.set_attribute(KeyValue::new("gen_ai.request.model", model));
        span.set_attribute(KeyValue::new("gen_ai.conversation.id", session.to_owned()));
    }

    pub fn record_limit(&mut self, max_output_tokens: u64) {
        let Some(span) = &mut self.inner else { return };
        span.set_attribute(count("gen_ai.request.max_tokens", max_output_tokens));
    }

    pub fn record_usage(&mut self, usage: &Usage) {
        let Some(span) = &mut self.inner else { return };
        span.set_attributes([
            KeyValue::new("gen_ai.response.model", truncate(&usage.model)),
            count("gen_ai.usage.input_tokens", usage.input_tokens),
            count("gen_ai.usage.output_tokens", usage.output_tokens),
            count("gen_ai.usage.cache_read.input_tokens", usage.cache_read_tokens),
            count(
                "gen_ai.usage.cache_creation.input_tokens",
                usage.cache_write_tokens,
            ),
            KeyValue::new("haltgate.usage_estimated", usage.is_estimated),
        ]);
    }

    /// Ends the span. `result` has the upstream's status if its response was delivered.
    pub fn end(self, result: Result<StatusCode, &Failure>) {
        let Some(mut span) = self.inner else { return };
        let error = match result {
            Ok(status) => (!status.is_success()).then(|| status.as_str().to_owned()),
            Err(failure) => Some(failure.code.clone()),
        };
        if let Some(error) = error {
            span.set_attribute(KeyValue::new("error.type", error));
            span.set_status(Status::error(""));
        }
        span.end();
    }
}

fn count(name: &'static str, value: u64) -> KeyValue {
    KeyValue::new(name, i64::try_from(value).unwrap_or(i64::MAX))
}

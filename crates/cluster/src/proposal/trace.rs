//! OpenTelemetry spans for the steps of a proposal, on each node that it passes through.
//!
//! The API layer starts traces and configures their export. This module only adds child spans to a
//! sampled trace, so it costs almost nothing for untraced calls.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use futures::future::Either;
use opentelemetry::trace::{FutureExt as _, Span as _, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, global};

/// The W3C Trace Context header that identifies the trace and the parent span.
const TRACEPARENT: &str = "traceparent";

fn is_traced() -> bool {
    Context::map_current(|current| current.span().span_context().is_sampled())
}

/// Returns the current context, or `None` if the call is not traced.
pub(crate) fn current() -> Option<Context> {
    is_traced().then(Context::current)
}

fn child_span(parent: &Context, name: &'static str) -> Context {
    parent.with_span(global::tracer("haltgate").start_with_context(name, parent))
}

/// Runs a future in a child span of the current span.
pub(crate) fn in_span<T>(name: &'static str, future: impl Future<Output = T>) -> impl Future<Output = T> {
    // An `async fn` would reserve space for `future` several times.
    match current() {
        Some(parent) => Either::Left(future.with_context(child_span(&parent, name))),
        None => Either::Right(future),
    }
}

/// The spans of one log entry, in the trace of each of its commands. The `commit` span lasts from
/// the proposal to the reply, and the `apply` span covers its final part.
#[derive(Default)]
pub(crate) struct EntrySpans(Vec<Context>);

impl EntrySpans {
    /// Starts a `commit` span for a command, if the command is traced.
    pub fn begin(&mut self, command: Option<Context>) {
        self.0.extend(command.map(|parent| child_span(&parent, "commit")));
    }

    /// Adds the `apply` spans and ends all spans.
    pub fn end(self, applied_in: Duration) {
        for commit in self.0 {
            let tracer = global::tracer("haltgate");
            let apply = tracer
                .span_builder("apply")
                .with_start_time(SystemTime::now() - applied_in);
            apply.start_with_context(&tracer, &commit).end();
        }
    }
}

/// Returns the `traceparent` value to send to another node, or an empty string if the call is not
/// traced.
pub(crate) fn traceparent() -> String {
    let mut headers = HashMap::new();
    if is_traced() {
        global::get_text_map_propagator(|w3c| w3c.inject(&mut headers));
    }
    headers.remove(TRACEPARENT).unwrap_or_default()
}

/// Runs a future in a child span of the remote span that `traceparent` identifies.
pub(crate) fn in_remote_span<T>(
    traceparent: String,
    name: &'static str,
    future: impl Future<Output = T>,
) -> impl Future<Output = T> {
    if traceparent.is_empty() {
        return Either::Right(future);
    }
    let headers = HashMap::from([(TRACEPARENT.to_owned(), traceparent)]);
    let parent = global::get_text_map_propagator(|w3c| w3c.extract(&headers));
    let is_sampled = parent.span().span_context().is_sampled();
    let context = if is_sampled {
        child_span(&parent, name)
    } else {
        parent
    };
    Either::Left(future.with_context(context))
}

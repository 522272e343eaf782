//! Steps of a call as spans of its trace, on each node that it passes. Where nobody traces a call they cost nothing: the node's edge
//! begins traces, and says where they go.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use opentelemetry::trace::{FutureExt as _, Span as _, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, global};

/// W3C's name of the header that says which trace a call is in, and where there.
const TRACEPARENT: &str = "traceparent";

fn is_traced() -> bool {
    Context::map_current(|current| current.span().span_context().is_sampled())
}

/// The span that work is done for; none where nobody traces it.
pub(crate) fn current() -> Option<Context> {
    is_traced().then(Context::current)
}

fn below(parent: &Context, name: &'static str) -> Context {
    parent.with_span(global::tracer("haltgate").start_with_context(name, parent))
}

/// Runs a step in a span below the current one.
pub(crate) async fn step<T>(name: &'static str, step: impl Future<Output = T>) -> T {
    match current() {
        Some(parent) => step.with_context(below(&parent, name)).await,
        None => step.await,
    }
}

/// One log entry in the traces of its commands: `commit` from its proposal to its answers, and at the end of that `apply`.
#[derive(Default)]
pub(crate) struct EntrySpans(Vec<Context>);

impl EntrySpans {
    pub fn begin(&mut self, command: Option<Context>) {
        self.0.extend(command.map(|parent| below(&parent, "commit")));
    }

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

/// Where the current span is, for another node; empty where there is none.
pub(crate) fn traceparent() -> String {
    let mut headers = HashMap::new();
    if is_traced() {
        global::get_text_map_propagator(|w3c| w3c.inject(&mut headers));
    }
    headers.remove(TRACEPARENT).unwrap_or_default()
}

/// Runs a step of a call that another node passed on.
pub(crate) async fn continued<T>(
    traceparent: String,
    name: &'static str,
    passed_on: impl Future<Output = T>,
) -> T {
    if traceparent.is_empty() {
        return passed_on.await;
    }
    let headers = HashMap::from([(TRACEPARENT.to_owned(), traceparent)]);
    let there = global::get_text_map_propagator(|w3c| w3c.extract(&headers));
    step(name, passed_on).with_context(there).await
}

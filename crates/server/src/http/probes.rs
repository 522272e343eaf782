//! The unauthenticated HTTP port for Kubernetes probes and Prometheus metrics. It exposes no tenant
//! data.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use crate::state::ServerState;
use crate::state::emergency_stop;

/// Returns the routes of `listen.http`.
pub fn router(state: Arc<ServerState>) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(state)
}

/// The liveness probe, which succeeds as long as Raft is running.
async fn livez(State(state): State<Arc<ServerState>>) -> (StatusCode, String) {
    match state.node.status().stopped {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("Raft has stopped: {reason}\n"),
        ),
    }
}

/// The readiness probe. If the node is not ready, the body has one line for each reason.
async fn readyz(State(state): State<Arc<ServerState>>) -> Response {
    let mut lines = state.health.readiness_failures.lock().clone();
    // Report the emergency stop immediately instead of after the next readiness check.
    if state.emergency.is_engaged() && lines.is_empty() {
        lines.push(emergency_stop::ENGAGED_MESSAGE.to_owned());
    }
    let mut status = StatusCode::SERVICE_UNAVAILABLE;
    if lines.is_empty() {
        lines.push("ready".to_owned());
        status = StatusCode::OK;
    }
    // During joint consensus, decisions need a quorum of both the old and the new members.
    if state.node.status().membership_changing {
        lines.push("a membership change is in progress".to_owned());
    }
    (status, lines.join("\n") + "\n").into_response()
}

async fn metrics(State(state): State<Arc<ServerState>>) -> Response {
    crate::tasks::metrics_collector::refresh_gauges(&state);
    match state.metrics.text() {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

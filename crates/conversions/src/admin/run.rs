//! Conversion of the messages about runs.

use haltgate_protocol::agent::{labels, nanoseconds};
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::validate::{ValidationError, text_or_empty};
use haltgate_state_machine::row::Run;
use haltgate_state_machine::{RunId, Scope};

use crate::agent::session_id;

/// Parses the `session_id` of a `Sessions.Get` request, which can also be the scope of a run.
pub fn session_or_run(text: &str) -> Result<Scope, ValidationError> {
    if !text.contains('/') {
        return session_id(text).map(Scope::Session);
    }
    let run = text.parse::<RunId>().map(Scope::Run);
    run.map_err(|_| {
        ValidationError::new(
            "session_id",
            "must be a session ID or org/ORG[/team/TEAM][/user/USER]/agent/AGENT/run/KEY",
        )
    })
}

/// Converts a run to a message.
pub fn to_proto(id: &RunId, run: &Run) -> proto::Run {
    proto::Run {
        scope: id.to_string(),
        session_id: text_or_empty(run.session.as_ref()),
        open: run.is_open,
        halted: run.halt.is_some(),
        paused: run.pause.is_some(),
        circuit_trip_reason: text_or_empty(run.trip.as_ref().map(|trip| trip.reason.code())),
        labels: run.labels.as_ref().map(labels::counts).unwrap_or_default(),
        changed_at_ns: nanoseconds(run.changed_at),
        expires_at_ns: run.expires_at.map_or(0, nanoseconds),
    }
}

/// Describes each stop of a run, such as `halt` or `circuit (loop_detected)`.
pub fn stops(run: &proto::Run) -> Vec<String> {
    let reason = &run.circuit_trip_reason;
    let stops = [
        run.halted.then(|| "halt".to_owned()),
        run.paused.then(|| "pause".to_owned()),
        (!reason.is_empty()).then(|| format!("circuit ({reason})")),
    ];
    stops.into_iter().flatten().collect()
}

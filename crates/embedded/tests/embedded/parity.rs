//! Replays the calls in `tests/data/parity`, and compares the verdicts with those that a three-node
//! cluster gave. The README in that directory describes the format.

use haltgate_embedded::{Decision, Haltgate, NanoUsd, Registration, proto};
use serde_json::{Value, json};

const DIRECTORY: &str = "../../tests/data/parity";

#[test]
fn recorded_calls_get_the_verdicts_of_a_cluster() {
    let haltgate = Haltgate::builder()
        .guard_file(format!("{DIRECTORY}/guard.toml"))
        .build()
        .unwrap();
    let calls = std::fs::read_to_string(format!("{DIRECTORY}/calls.jsonl")).unwrap();
    assert_eq!(calls.lines().count(), 200);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let nanos = |value: &Value| value.as_str().map(|usd| usd.parse::<NanoUsd>().unwrap().nanos());
    for line in calls.lines() {
        let call: Value = serde_json::from_str(line).unwrap();
        let registration = Registration {
            session_key: Some(text(&call["session"])),
            ..Registration::default()
        };
        let request = proto::PreExecRequest {
            session_id: haltgate.register(&registration).unwrap(),
            request_id: text(&call["id"]),
            tool_name: text(&call["tool"]),
            params_json: call["params"].to_string().into_bytes(),
            estimated_cost_nanos: nanos(&call["estimate"]),
            ..proto::PreExecRequest::default()
        };
        let mut response = haltgate.pre_exec(&request).unwrap();
        assert_eq!(verdict_and_reason(&response), call["expected"], "{line}");
        if response.verdict() == proto::Verdict::Hitl {
            let decision = match call["decision"] == "approve" {
                true => Decision::Approve,
                false => Decision::Reject,
            };
            haltgate.decide(&response.approval_id, decision).unwrap();
            response = haltgate.pre_exec(&request).unwrap();
            assert_eq!(
                verdict_and_reason(&response),
                call["expected_after_decision"],
                "{line}"
            );
        }
        if response.verdict() == proto::Verdict::Allow {
            let report = proto::PostExecNotification {
                session_id: request.session_id,
                call_request_id: request.request_id,
                success: call["outcome"]["ok"] == true,
                error_message: text(&call["outcome"]["error"]),
                actual_cost_nanos: nanos(&call["outcome"]["cost"]),
                ..proto::PostExecNotification::default()
            };
            haltgate.post_exec(&report).unwrap();
        }
    }
}

pub fn verdict_and_reason(response: &proto::PreExecResponse) -> Value {
    let verdict = response.verdict().as_str_name().trim_start_matches("VERDICT_");
    json!({ "verdict": verdict, "reason": response.reason })
}

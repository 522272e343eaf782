//! Checks each verdict that arrives over the network, before any caller can act on it.
//!
//! A node never sends a malformed verdict, but a faulty intermediary can. The hooks, the proxies and
//! the sidecar all receive their verdicts through this check. See
//! `docs/reference/shackle-conformance.md`.

use haltgate_guarded_call::MALFORMED_REASON_PREFIX;
use haltgate_protocol::proto::shackle::v1 as sp;

/// The number of characters of a reason code that are kept.
const REASON_CHARS_MAX: usize = 200;

/// Replaces a malformed ALLOW or an unknown verdict with a denial. A DENY or HITL keeps its verdict,
/// and only its reason is repaired.
pub fn sanitize(request: &sp::PreExecRequest, response: &mut sp::PreExecResponse) {
    // A control character could forge a line in the caller's log.
    let has_reason = !response.reason.trim().is_empty() && !response.reason.contains(char::is_control);
    let defect = match response.verdict() {
        sp::Verdict::Unspecified => "unknown_verdict",
        sp::Verdict::Allow if !has_reason => "reason_not_a_string",
        sp::Verdict::Allow if response.request_id != request.request_id => "wrong_request",
        sp::Verdict::Allow | sp::Verdict::Deny | sp::Verdict::Hitl => {
            if !has_reason {
                response.reason = format!("{MALFORMED_REASON_PREFIX}unspecified_reason");
            } else if let Some((end, _)) = response.reason.char_indices().nth(REASON_CHARS_MAX) {
                response.reason.truncate(end);
            }
            return;
        }
    };
    *response = sp::PreExecResponse {
        session_id: request.session_id.clone(),
        request_id: request.request_id.clone(),
        call_number: request.call_number,
        verdict: sp::Verdict::Deny.into(),
        reason: format!("{MALFORMED_REASON_PREFIX}{defect}"),
        reason_class: sp::ReasonClass::Refused.into(),
        human_readable_reason: "The response is not a valid verdict. Check the address of Haltgate, and any \
            proxy in front of it."
            .to_owned(),
        ..sp::PreExecResponse::default()
    };
}

#[cfg(test)]
mod tests {
    use haltgate_guarded_call::{Attempt, Step};

    use super::{sanitize, sp};

    const ALLOW: i32 = 1;
    const DENY: i32 = 2;
    const HITL: i32 = 3;

    /// Returns the next step and the checked response for a request with the ID `mine`.
    fn receive(verdict: i32, reason: &str, request_id: &str) -> (Step, sp::PreExecResponse) {
        let request = sp::PreExecRequest {
            request_id: "mine".to_owned(),
            ..Default::default()
        };
        let mut response = sp::PreExecResponse {
            verdict,
            reason: reason.to_owned(),
            request_id: request_id.to_owned(),
            authorization: b"ticket".to_vec(),
            ..Default::default()
        };
        sanitize(&request, &mut response);
        (Attempt::new(request).on_response(&response), response)
    }

    #[test]
    fn malformed_allow_is_denied_and_its_hold_is_released() {
        for (verdict, reason, request_id, defect) in [
            (0, "", "", "unknown_verdict"),
            (9, "within_thresholds", "mine", "unknown_verdict"),
            (ALLOW, "", "mine", "reason_not_a_string"),
            (ALLOW, "  ", "mine", "reason_not_a_string"),
            (ALLOW, "first\nsecond", "mine", "reason_not_a_string"),
            (ALLOW, "within_thresholds", "other", "wrong_request"),
        ] {
            let (step, response) = receive(verdict, reason, request_id);
            assert!(matches!(step, Step::Deny(_)), "{verdict} {reason:?}");
            assert_eq!(response.reason, format!("malformed_decision:{defect}"));
            assert!(response.authorization.is_empty() && Attempt::may_hide_allow(&response));
        }
    }

    #[test]
    fn other_verdicts_are_kept_with_a_usable_reason() {
        let (long, shortened) = ("é".repeat(201), "é".repeat(200));
        for (verdict, reason, expected) in [
            (ALLOW, "a_future_reason", "a_future_reason"),
            (DENY, "circuit_open", "circuit_open"),
            (HITL, "hitl_all_calls", "hitl_all_calls"),
            (DENY, "", "malformed_decision:unspecified_reason"),
            (HITL, "", "malformed_decision:unspecified_reason"),
            (DENY, long.as_str(), shortened.as_str()),
        ] {
            let (step, response) = receive(verdict, reason, "mine");
            assert_eq!((response.verdict, response.reason.as_str()), (verdict, expected));
            assert_eq!(step == Step::Run, verdict == ALLOW);
        }
    }
}

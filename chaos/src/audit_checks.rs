//! Assertions that compare the responses that agents received with the nodes' audit chains (their
//! hash-chained audit logs).
//!
//! Labels such as I1 refer to the invariants in section 19 of `docs/internals/specification.md`.
//!
//! `sp` contains the messages of SP/1.0, the protocol that agents use.

use std::collections::BTreeMap;

use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::Value;

use crate::audit_export::{AuditEntry, at};
use crate::background_load::CallRecord;

/// Asserts that all audit chains are identical.
pub fn assert_chains_equal(chains: &[Vec<AuditEntry>]) {
    for pair in chains.windows(2) {
        assert_eq!(pair[0].len(), pair[1].len(), "the audit chains differ in length");
        for (a, b) in pair[0].iter().zip(&pair[1]) {
            assert_eq!(a, b);
        }
    }
}

/// Asserts that every verdict that an agent received is in the audit chain, at the sequence number
/// given in the response (I1). Returns the number of responses checked.
pub fn assert_responses_audited(calls: &[CallRecord], chain: &[AuditEntry]) -> usize {
    let mut checked = 0;
    for call in calls {
        for record in &call.responses {
            let response = &record.response;
            let entry = at(chain, response.audit_sequence);
            let verdict = response.verdict().as_str_name();
            let expected = serde_json::json!({
                "kind": "verdict", "session_id": response.session_id, "call_number": response.call_number,
                "verdict": verdict, "reason": response.reason, "nonce": call.request.nonce,
                "request_id": call.request.request_id, "tool_name": call.request.tool_name,
                "log_index": response.log_index,
            });
            for (field, value) in expected
                .as_object()
                .expect("the expected entry should be a JSON object")
            {
                assert_eq!(
                    &entry[field], value,
                    "{field} of the audit entry {entry} does not match the response {response:?}"
                );
            }
            checked += 1;
        }
    }
    checked
}

/// Asserts that every retry received the original response or a denial (I3). Returns the number of
/// retries checked.
pub fn assert_retries_consistent(calls: &[CallRecord]) -> usize {
    let mut retries = 0;
    for call in calls {
        // A retry after a transient denial is evaluated again, so its response may differ.
        let mut responses = call
            .responses
            .iter()
            .skip_while(|record| is_transient_denial(&record.response));
        let Some(first) = responses.next() else {
            continue;
        };
        for later in responses {
            retries += 1;
            let (first, later) = (&first.response, &later.response);
            let same = later.verdict() == first.verdict() && later.audit_sequence == first.audit_sequence;
            assert!(
                same || later.verdict() == sp::Verdict::Deny,
                "a retry changed the response from {first:?} to {later:?}"
            );
        }
    }
    retries
}

/// Returns whether the response is a denial whose cause can go away, such as an exhausted budget.
fn is_transient_denial(response: &sp::PreExecResponse) -> bool {
    matches!(
        response.reason_class(),
        sp::ReasonClass::Temporary | sp::ReasonClass::Unaffordable
    ) || response.deny_reason() == sp::DenyReason::RunHalted
}

/// Asserts that no nonce was allowed twice within a session (I3).
pub fn assert_nonces_unique(chain: &[AuditEntry]) {
    let mut first_allowed = BTreeMap::new();
    for entry in verdicts(chain, "ALLOW") {
        let key = (entry["session_id"].to_string(), entry["nonce"].to_string());
        if let Some(earlier) = first_allowed.insert(key, entry["sequence"].clone()) {
            panic!("the nonce of {entry} was already allowed at sequence number {earlier}");
        }
    }
}

/// Asserts that no call was denied by an open circuit breaker.
pub fn assert_no_breaker_tripped(chain: &[AuditEntry]) {
    for entry in chain {
        assert_ne!(entry["reason"], "circuit_open", "{entry}");
    }
}

/// Asserts that the test organization `acme` never reserved or spent more than its budget (I2).
///
/// The budget starts at `funds_nanos` and grows by the same amount with each grant. Each ALLOW
/// reserves `cost_nanos` until the call's actual cost is charged.
pub fn assert_within_budget(chain: &[AuditEntry], funds_nanos: i64, cost_nanos: i64) {
    let mut limit_nanos = 0;
    // The current amount of each call, by session and call number: first its reservation, then its
    // charge.
    let mut amount_by_call: BTreeMap<(String, u64), i64> = BTreeMap::new();
    let mut used = 0;
    for entry in chain.iter().filter(|entry| entry["organization_id"] == "acme") {
        if entry["kind"] == "budget_set" {
            limit_nanos += funds_nanos;
        }
        let amount = match (entry["kind"].as_str(), entry["verdict"].as_str()) {
            (Some("verdict"), Some("ALLOW")) => cost_nanos,
            // The agent reported the actual cost, or the reservation expired without a report.
            (Some("settlement" | "hold_expired"), _) => charged_nanos(entry),
            _ => continue,
        };
        let key = (
            entry["session_id"].to_string(),
            entry["call_number"]
                .as_u64()
                .expect("the entry should have a call number"),
        );
        // The new amount replaces the call's previous amount in the total.
        used += amount - amount_by_call.insert(key, amount).unwrap_or(0);
        assert!(
            used <= limit_nanos,
            "used {used} nanodollars with a limit of {limit_nanos} at {entry}"
        );
    }
}

/// Returns the entries with the given verdict, such as `"ALLOW"`.
pub fn verdicts<'c>(chain: &'c [AuditEntry], verdict: &str) -> impl Iterator<Item = &'c Value> {
    chain.iter().filter(move |entry| entry["verdict"] == *verdict)
}

/// Returns the amount that a settlement or an expired hold charged.
fn charged_nanos(entry: &Value) -> i64 {
    entry["detail"]["charged_nanos"]
        .as_i64()
        .expect("the detail should contain a charged amount")
}

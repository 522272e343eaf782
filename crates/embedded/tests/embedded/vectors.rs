//! Runs the 29 published SP/1.0 test vectors through the library's public interface.
//!
//! A vector has a guard, a session state, a call, and the expected verdict and reason. The library
//! cannot load a state, so the test makes the earlier calls and decisions that lead to it. Three
//! vectors have a state that no history produces, and are marked below.

#![expect(clippy::indexing_slicing, reason = "a missing JSON field reads as null")]

use haltgate_embedded::{Decision, Haltgate, Registration, proto};
use serde_json::{Value, json};

use crate::fixture::{TIMEOUT, TestClock};
use crate::parity::verdict_and_reason;

#[tokio::test]
async fn published_vectors_pass() {
    let lines = include_str!("../../../decision/tests/sp1_vectors.txt").lines();
    let (mut passed, mut failures) = (0, Vec::new());
    for line in lines.filter(|line| !line.starts_with('#')) {
        let vector: Value = serde_json::from_str(line).unwrap();
        // The type `Decision` cannot express an unknown decision.
        if vector["name"] == "transition_unknown_decision" {
            continue;
        }
        let actual = verdict_and_reason(&Scenario::new(&vector).run(&vector).await);
        match actual == json!({ "verdict": vector["expected_verdict"], "reason": vector["expected_reason"] })
        {
            true => passed += 1,
            false => failures.push(format!("{}: {actual}", vector["name"])),
        }
    }
    assert_eq!((passed, failures), (28, Vec::new()));
}

struct Scenario {
    haltgate: Haltgate,
    clock: TestClock,
    session: String,
    calls: u64,
}

impl Scenario {
    fn new(vector: &Value) -> Self {
        let preset =
            haltgate_protocol::guard_config::file::parse(include_str!("../../../protocol/presets/sp1.toml"));
        let mut guard = serde_json::to_value(preset.unwrap()).unwrap();
        guard
            .as_object_mut()
            .unwrap()
            .extend(vector["config"].as_object().unwrap().clone());
        if guard["hitl_mode"] == "on_threshold" {
            guard["hitl_mode"] = json!("on_budget_threshold");
        }
        guard["approval_ttl_seconds"] = json!(60);
        if vector["state"]["pending_transition"]["original_nonce"].is_u64() {
            guard["rules"] =
                json!([{ "id": "ask", "effect": "ask", "tools": [vector["call"]["tool_name"]] }]);
        }
        let clock = TestClock::default();
        let haltgate = clock
            .builder()
            .guard(serde_json::from_value(guard).unwrap())
            .build()
            .unwrap();
        let session = haltgate.register(&Registration::default()).unwrap();
        Self {
            haltgate,
            clock,
            session,
            calls: 0,
        }
    }

    async fn run(mut self, vector: &Value) -> proto::PreExecResponse {
        let (state, call) = (&vector["state"], &vector["call"]);
        let tool = call["tool_name"].as_str().unwrap();
        // The marker represents parameters that JSON cannot express.
        let params = match call["params"]["__noncanonical__"] == true {
            true => r#"{"x":NaN}"#.to_owned(),
            false => call["params"].to_string(),
        };
        let usd = |value: &Value| value.as_f64().unwrap_or_default();
        let spent = usd(&state["budget_initial_usd"]) - usd(&state["budget_remaining_usd"]);
        if spent > 0.0 {
            self.complete("spend", "{}", 1_001, spent);
        }
        let transition = &state["pending_transition"];
        for nonce in state["seen_nonces"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|_| transition.is_null())
        {
            self.complete("earlier", "{}", nonce.as_u64().unwrap(), 0.0);
        }
        for repeat in 0..state["repeat_counts"][tool].as_u64().unwrap_or_default() {
            self.complete(tool, &params, 2_000 + repeat, 0.0);
        }
        if state["circuit_tripped"] == true {
            // Under the preset, every denial trips the circuit breaker.
            let denied = self.request("earlier", "[]", 1_002);
            self.haltgate.pre_exec(&denied).unwrap();
        }
        let mut request = self.request(tool, &params, call["nonce"].as_u64().unwrap());
        request.estimated_cost_usd = usd(&call["estimated_cost_usd"]);
        if !transition.is_null() {
            self.decide_earlier_call(vector, &mut request).await;
        }
        self.haltgate.pre_exec(&request).unwrap()
    }

    /// Opens and decides the vector's approval request, and makes `request` refer to it.
    async fn decide_earlier_call(&mut self, vector: &Value, request: &mut proto::PreExecRequest) {
        let transition = &vector["state"]["pending_transition"];
        let Some(nonce) = transition["original_nonce"].as_u64() else {
            // An approval that is bound to no call is one that the library never issued.
            request.approval_id = "apr_1".to_owned();
            return;
        };
        let params = |digest: &str| match transition[digest] == vector["canonical_hash"] {
            true => vector["call"]["params"].clone(),
            false => json!({ digest: "other parameters" }),
        };
        let original = proto::PreExecRequest {
            nonce,
            params_json: params("original_args_digest").to_string().into_bytes(),
            ..request.clone()
        };
        let approval_id = self.haltgate.pre_exec(&original).unwrap().approval_id;
        let decision = match transition["decision"].as_str().unwrap() {
            "reject" => Decision::Reject,
            "modify" => Decision::Edit(params("successor_args_digest")),
            "defer" => Decision::Defer,
            _ => Decision::Approve,
        };
        self.haltgate.decide(&approval_id, decision.clone()).unwrap();
        if decision == Decision::Defer {
            return;
        }
        request.approval_id.clone_from(&approval_id);
        if transition["resume_attempt"] == true {
            // The call receives its rejection, and is then sent again as a new call.
            self.haltgate.pre_exec(request).unwrap();
            request.call_number += 1;
        } else if transition["terminal_status"] == "consumed" {
            // The vector's approval was consumed without using its nonce. Only expiry does so.
            self.clock.advance(61);
        } else if transition["successor_nonce"] == request.nonce {
            // The library chooses the nonce of an edited call.
            let wait = proto::WaitApprovalRequest {
                session_id: self.session.clone(),
                approval_id,
            };
            let successor = self
                .haltgate
                .wait_approval(wait, TIMEOUT)
                .await
                .unwrap()
                .successor
                .unwrap();
            (request.call_number, request.nonce) = (successor.call_number, successor.nonce);
        } else if decision != Decision::Reject {
            request.call_number += 1;
        }
    }

    fn request(&mut self, tool: &str, params: &str, nonce: u64) -> proto::PreExecRequest {
        self.calls += 1;
        proto::PreExecRequest {
            session_id: self.session.clone(),
            call_number: self.calls,
            tool_name: tool.to_owned(),
            params_json: params.into(),
            nonce,
            ..proto::PreExecRequest::default()
        }
    }

    /// Makes a call that must be allowed, and reports its cost in US dollars.
    fn complete(&mut self, tool: &str, params: &str, nonce: u64, cost: f64) {
        let request = self.request(tool, params, nonce);
        assert_eq!(
            self.haltgate.pre_exec(&request).unwrap().verdict(),
            proto::Verdict::Allow
        );
        let report = proto::PostExecNotification {
            session_id: request.session_id,
            call_number: request.call_number,
            actual_cost_usd: cost,
            success: true,
            ..proto::PostExecNotification::default()
        };
        self.haltgate.post_exec(&report).unwrap();
    }
}

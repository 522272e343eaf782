//! Tests that every built-in rule returns its documented reason string over gRPC, on any of three
//! nodes. Most rules are configured by a guard.
//!
//! Rule IDs such as Q2 are defined in section 7 of `docs/internals/specification.md`.
//!
//! `sp` contains the messages of SP/1.0, the protocol that agents use.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::{put_guard, register};
use haltgate_client::{nonce, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;

/// A test case: the expected reason, a guard, and a sequence of calls, each with a tool and
/// parameters. The last call must receive the expected reason. Calls of `fail` report a failure.
type Case = (&'static str, sp::GuardConfig, Vec<(&'static str, &'static str)>);

fn tools(names: &[&str]) -> Option<sp::ToolList> {
    Some(sp::ToolList {
        tools: names.iter().map(|name| (*name).to_owned()).collect(),
    })
}

/// Returns one policy rule that applies `effect` to calls of `pay` with an amount above 100.
fn rule(id: &str, effect: sp::RuleEffect) -> Vec<sp::Rule> {
    vec![sp::Rule {
        id: id.to_owned(),
        tools: vec!["pay".to_owned()],
        expr: "args.amount > 100".to_owned(),
        effect: effect.into(),
        ..sp::Rule::default()
    }]
}

fn cases() -> Vec<Case> {
    let guard = sp::GuardConfig::default;
    let breakers = |breakers| sp::GuardConfig {
        breakers: Some(breakers),
        ..guard()
    };
    let (read_a, read_b) = (("read", "{\"p\":\"a\"}"), ("read", "{\"p\":\"b\"}"));
    vec![
        ("within_thresholds", guard(), vec![read_a]),
        ("policy_violation:malformed_input", guard(), vec![("read", "[1]")]),
        (
            "circuit_open",
            sp::GuardConfig {
                max_total_calls: Some(1),
                ..guard()
            },
            vec![read_a, read_b, ("write", "{}")],
        ),
        (
            "escalation:tool_not_allowed",
            sp::GuardConfig {
                allowed_tools: tools(&[]),
                ..guard()
            },
            vec![read_a],
        ),
        (
            "policy:big",
            sp::GuardConfig {
                rules: rule("big", sp::RuleEffect::Deny),
                ..guard()
            },
            vec![("pay", "{\"amount\":100}"), ("pay", "{\"amount\":100.5}")],
        ),
        (
            "policy:error",
            sp::GuardConfig {
                rules: rule("big", sp::RuleEffect::Deny),
                ..guard()
            },
            vec![("pay", "{\"amount\":\"101\"}")],
        ),
        (
            "policy_violation:params_required",
            sp::GuardConfig {
                require_params: Some(true),
                ..guard()
            },
            vec![("read", "")],
        ),
        // Each call costs one cent, so the second exceeds the budget. A named guard counts as a
        // parent of the session. This one is `g7`, because this case has the index 7.
        (
            "parent_guard_denied:g7",
            sp::GuardConfig {
                budget_usd: Some(0.015),
                ..guard()
            },
            vec![read_a, read_b],
        ),
        (
            "rate_exceeded",
            sp::GuardConfig {
                rate_max_calls: Some(1),
                rate_window_seconds: Some(600),
                ..guard()
            },
            vec![read_a, read_b],
        ),
        (
            "window_exceeded",
            sp::GuardConfig {
                window_max_calls: Some(1),
                window_duration_s: Some(600),
                ..guard()
            },
            vec![read_a, read_b],
        ),
        (
            "global_limit",
            sp::GuardConfig {
                max_total_calls: Some(1),
                ..guard()
            },
            vec![read_a, read_b],
        ),
        (
            "max_repeat_exceeded",
            sp::GuardConfig {
                max_repeat_calls: Some(1),
                ..guard()
            },
            vec![read_a, read_a],
        ),
        (
            "name_repeat_exceeded",
            breakers(sp::Breakers {
                name_streak: Some(1),
                ..sp::Breakers::default()
            }),
            vec![read_a, read_b],
        ),
        (
            "retry_storm",
            breakers(sp::Breakers {
                failure_excess_threshold: Some(2),
                ..sp::Breakers::default()
            }),
            vec![("fail", "{}"), ("fail", "{}"), read_a],
        ),
        (
            "loop_detected",
            breakers(sp::Breakers {
                loop_repeats: Some(3),
                ..sp::Breakers::default()
            }),
            vec![read_a, read_b, read_a, read_b, read_a],
        ),
        (
            "hitl_all_calls",
            sp::GuardConfig {
                hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
                ..guard()
            },
            vec![read_a],
        ),
        (
            "session_paused",
            sp::GuardConfig {
                hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
                pause_scope: Some(sp::PauseScope::Session.into()),
                ..guard()
            },
            vec![read_a, read_b],
        ),
        (
            "fail_closed:opaque_context",
            guard(),
            vec![("read", "{\"ctx\":\"opaque\"}")],
        ),
        (
            "policy:ask",
            sp::GuardConfig {
                rules: rule("ask", sp::RuleEffect::Ask),
                ..guard()
            },
            vec![("pay", "{\"amount\":101}")],
        ),
        (
            "observe:escalation:tool_not_allowed",
            sp::GuardConfig {
                allowed_tools: tools(&[]),
                mode: Some(sp::GuardMode::Observe.into()),
                ..guard()
            },
            vec![read_a],
        ),
    ]
}

/// Returns a call that costs one cent. A call without parameters must provide their hash, for which
/// any 32 bytes will do.
fn call(session: &str, number: u64, tool: &str, params: &str) -> sp::PreExecRequest {
    sp::PreExecRequest {
        session_id: session.to_owned(),
        call_number: number,
        tool_name: tool.to_owned(),
        params_json: params.as_bytes().to_vec(),
        tool_params_hash: if params.is_empty() {
            vec![7; 32]
        } else {
            Vec::new()
        },
        estimated_cost_nanos: Some(10_000_000),
        nonce: nonce(),
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    }
}

async fn pre_exec(cluster: &Cluster, node: usize, request: sp::PreExecRequest) -> sp::PreExecResponse {
    let client = cluster
        .client_on(node % 3, "agent")
        .timeout(Duration::from_secs(10));
    client
        .pre_exec(request)
        .await
        .expect("the call should receive a verdict")
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_rules_return_documented_reasons() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    // The organization's guard has no limits, so only each case's guard applies.
    put_guard(
        &cluster,
        "org/acme",
        sp::GuardConfig {
            breakers: Some(sp::Breakers::default()),
            ..sp::GuardConfig::default()
        },
    )
    .await;
    for (index, (reason, guard, calls)) in cases().into_iter().enumerate() {
        let name = format!("g{index}");
        let guard = sp::GuardConfig {
            agents: vec!["bot-1".to_owned()],
            // Breakers detect loops. `None` would select the standard ones, so use an empty message
            // unless the case configures its own.
            breakers: Some(guard.breakers.unwrap_or_default()),
            ..guard
        };
        put_guard(&cluster, &format!("org/acme/guard/{name}"), guard).await;
        let session = register(&cluster, index % 3, "agent", "bot-1", Some(&name)).await;
        let mut response = sp::PreExecResponse::default();
        // `node` is the call's position in the case, so successive calls go to different nodes.
        for (node, ((tool, params), number)) in calls.iter().zip(1..).enumerate() {
            response = pre_exec(&cluster, index + node, call(&session, number, tool, params)).await;
            if *tool == "fail" {
                let failure = sp::PostExecNotification {
                    session_id: session.clone(),
                    call_number: number,
                    success: false,
                    ..sp::PostExecNotification::default()
                };
                let client = cluster.client("agent").timeout(Duration::from_secs(10));
                client
                    .post_exec(&failure)
                    .await
                    .expect("the report should be accepted");
            }
        }
        assert_eq!(response.reason, reason, "case {index}: {response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stateful_rules_return_documented_reasons() {
    let cluster = Cluster::launch(3, "");
    // Rule Q2: the organization has no budget yet.
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let response = pre_exec(&cluster, 1, call(&session, 1, "read", "{}")).await;
    assert_eq!(response.reason, "organization_quota_exceeded");
    cluster.set_budget("org/acme", "1000.00");

    // Rules R3, K1 and K2: a reused nonce, a halt and a terminated session.
    let first = call(&session, 2, "read", "{}");
    let used_nonce = first.nonce;
    assert_eq!(pre_exec(&cluster, 0, first).await.verdict(), sp::Verdict::Allow);
    let reused_nonce = sp::PreExecRequest {
        nonce: used_nonce,
        ..call(&session, 3, "read", "{\"other\":1}")
    };
    assert_eq!(
        pre_exec(&cluster, 1, reused_nonce).await.reason,
        "policy_violation:duplicate_nonce"
    );
    let scope = format!("session/{session}");
    cluster.cli_json("operator", &["kill", "engage", &scope, "--reason", "test"]);
    let response = pre_exec(&cluster, 2, call(&session, 4, "read", "{}")).await;
    assert_eq!(response.reason, "run_halted:session");
    cluster.cli_json(
        "operator",
        &["session", "terminate", &session, "--reason", "test"],
    );
    cluster.cli_json("admin", &["kill", "release", &scope, "--reason", "test"]);
    let response = pre_exec(&cluster, 0, call(&session, 5, "read", "{}")).await;
    assert_eq!(response.reason, "session_terminated");

    // Rules R5, R5b and R8: the session's budget is exhausted, would be exceeded, or is low enough
    // to require approval. Rule Q3: the session times out, here one second after its first call.
    let guard = |timeout_seconds, hitl_mode: sp::HitlMode| sp::GuardConfig {
        budget_usd: Some(0.02),
        timeout_seconds: Some(timeout_seconds),
        hitl_mode: Some(hitl_mode.into()),
        hitl_budget_threshold: Some(0.5),
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", guard(0, sp::HitlMode::HitlNever)).await;
    let session = register(&cluster, 1, "agent", "bot-1", None).await;
    let expensive = sp::PreExecRequest {
        estimated_cost_nanos: Some(30_000_000),
        ..call(&session, 1, "read", "{}")
    };
    assert_eq!(pre_exec(&cluster, 0, expensive).await.reason, "budget_overrun");
    for number in 2..4 {
        let page = format!("{{\"page\":{number}}}");
        let response = pre_exec(&cluster, 1, call(&session, number, "read", &page)).await;
        assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    }
    let response = pre_exec(&cluster, 2, call(&session, 4, "read", "{}")).await;
    assert_eq!(response.reason, "budget_exhausted");

    put_guard(
        &cluster,
        "org/acme",
        guard(0, sp::HitlMode::HitlOnBudgetThreshold),
    )
    .await;
    let session = register(&cluster, 2, "agent", "bot-1", None).await;
    let response = pre_exec(&cluster, 0, call(&session, 1, "read", "{}")).await;
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    let pending = call(&session, 2, "read", "{\"page\":2}");
    assert_eq!(
        pre_exec(&cluster, 1, pending.clone()).await.reason,
        "budget_threshold"
    );
    assert_eq!(pre_exec(&cluster, 2, pending).await.reason, "hitl_pending");

    put_guard(&cluster, "org/acme", guard(1, sp::HitlMode::HitlNever)).await;
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let response = pre_exec(&cluster, 1, call(&session, 1, "read", "{}")).await;
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    let started = std::time::Instant::now();
    for number in 2.. {
        assert!(
            started.elapsed() < Duration::from_secs(20),
            "the session did not time out"
        );
        let page = format!("{{\"page\":{number}}}");
        let free = sp::PreExecRequest {
            estimated_cost_nanos: Some(0),
            ..call(&session, number, "read", &page)
        };
        let response = pre_exec(&cluster, 2, free).await;
        if response.reason == "timeout" {
            break;
        }
        assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

//! Tests human approval of calls on a cluster of three nodes.
//!
//! A call that needs approval receives the verdict HITL (human in the loop), and the agent retries
//! it after an approver has decided. Each approval allows exactly one call, on any node and across
//! restarts.
//!
//! An approval is bound to the call's parameters and to its nonce, a number that identifies one
//! attempt to execute the call. A response with `replayed` set repeats an earlier verdict, and does
//! not permit a second execution.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::Duration;

use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{put_guard, register};
use haltgate_client::{Call, Client, RunError, ToolOutput, nonce, request_id};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use serde_json::json;

/// Starts a cluster in which the organization `acme` has a budget and the given guard (its limits
/// and policy rules).
fn cluster_with_guard(guard: sp::GuardConfig) -> (Cluster, tokio::runtime::Runtime) {
    let runtime = tokio::runtime::Runtime::new().expect("the Tokio runtime should start");
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    runtime.block_on(put_guard(&cluster, "org/acme", guard));
    (cluster, runtime)
}

fn always_require_approval() -> sp::GuardConfig {
    sp::GuardConfig {
        hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
        pause_scope: Some(sp::PauseScope::Session.into()),
        ..sp::GuardConfig::default()
    }
}

fn call(session: &str, number: u64, nonce: u64, params: &str) -> sp::PreExecRequest {
    sp::PreExecRequest {
        session_id: session.to_owned(),
        call_number: number,
        tool_name: "pay".to_owned(),
        params_json: params.as_bytes().to_vec(),
        estimated_cost_nanos: Some(1_000_000),
        nonce,
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    }
}

async fn pre_exec(client: &Client, request: &sp::PreExecRequest) -> sp::PreExecResponse {
    client
        .pre_exec(request.clone())
        .await
        .expect("the call should receive a verdict")
}

fn agent_client(cluster: &Cluster, node: usize) -> Client {
    cluster.client_on(node, "agent").timeout(Duration::from_secs(10))
}

#[test]
fn approval_allows_one_of_three_concurrent_calls() {
    let (cluster, runtime) = cluster_with_guard(always_require_approval());
    runtime.block_on(async {
        let session = register(&cluster, 0, "agent", "bot-1", None).await;
        for round in 0..5_u64 {
            let nonce = nonce();
            let params = format!("{{\"round\":{round}}}");
            let response = pre_exec(
                &agent_client(&cluster, 0),
                &call(&session, round * 10 + 1, nonce, &params),
            )
            .await;
            assert_eq!(response.verdict(), sp::Verdict::Hitl, "{response:?}");
            let approval = response.approval_id.clone();

            // An approver views and approves the call with the CLI, through another node.
            let shown = cluster.cli_json_on(1, "approver", &["approvals", "show", &approval]);
            assert_eq!(shown["params"], params, "{shown}");
            let decided = cluster.cli_on(1, "approver", &["approvals", "approve", &approval]);
            let output = [decided.stdout, decided.stderr]
                .map(|text| String::from_utf8(text).expect("the output should be UTF-8"));
            assert!(output[0].contains("is approved"), "{output:?}");
            assert!(
                output[1].contains(&params),
                "the CLI should display the parameters that it approves: {output:?}"
            );

            // The approval does not cover a call with different parameters.
            let other = pre_exec(
                &agent_client(&cluster, 2),
                &call(&session, round * 10 + 2, nonce, "{\"a\":2}"),
            )
            .await;
            assert_eq!(other.reason, "hitl_transition:digest_mismatch", "{other:?}");

            // Send the approved call to all three nodes at once, under different call numbers.
            let clients: Vec<_> = (0..3).map(|node| agent_client(&cluster, node)).collect();
            let requests = clients.iter().zip(3..).map(|(client, index)| {
                let request = call(&session, round * 10 + index, nonce, &params);
                async move { pre_exec(client, &request).await }
            });
            let responses = futures::future::join_all(requests).await;
            let allowed: Vec<_> = responses
                .iter()
                .filter(|response| response.verdict() == sp::Verdict::Allow)
                .collect();
            assert_eq!(allowed.len(), 1, "{responses:?}");
            assert_eq!(allowed[0].reason, "hitl_transition:approve");
            assert!(
                responses
                    .iter()
                    .all(|response| matches!(response.verdict(), sp::Verdict::Allow | sp::Verdict::Deny))
            );
            // The used approval is no longer listed.
            let listed = cluster.cli_json_on(2, "approver", &["approvals", "list"]);
            assert_eq!(listed.as_array().map(Vec::len), Some(0), "{listed}");
        }
    });
}

/// No node has this call's parameters, and a frozen node delays the search for them by two seconds.
/// The request is approved during that search.
#[test]
fn approve_succeeds_if_request_is_approved_during_parameter_lookup() {
    let (cluster, runtime) = cluster_with_guard(always_require_approval());
    let leader = cluster.wait_for_leader();
    runtime.block_on(async {
        let session = register(&cluster, leader, "agent", "bot-1", None).await;
        let digest_only = sp::PreExecRequest {
            tool_params_hash: vec![7; 32],
            ..call(&session, 1, nonce(), "")
        };
        let approval_id = pre_exec(&agent_client(&cluster, leader), &digest_only)
            .await
            .approval_id;
        let (approver, timeout) = (cluster.pool_on(leader, "approver"), Duration::from_secs(10));
        let get = admin::ApprovalsGetRequest {
            approval_id: approval_id.clone(),
            ..admin::ApprovalsGetRequest::default()
        };
        let shown = approver.call(&get, timeout).await.unwrap().approval.unwrap();
        let approve = async |without_params| {
            let request = admin::ApprovalsDecideRequest {
                request_id: request_id(),
                approval_id: approval_id.clone(),
                decision: admin::ApprovalDecision::Approve.into(),
                info_digest: shown.info_digest.clone(),
                without_params,
                ..admin::ApprovalsDecideRequest::default()
            };
            approver.call(&request, timeout).await.unwrap().status()
        };
        signal(cluster.pid((leader + 1) % 3), "STOP");
        let statuses = tokio::join!(approve(false), async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            approve(true).await
        });
        assert_eq!(<[_; 2]>::from(statuses), [sp::ApprovalStatus::Approved; 2]);
    });
}

/// Agent frameworks resend all tool calls of one model response, in any order, until each call has
/// a final verdict.
#[test]
fn retried_turn_runs_each_call_once() {
    let rule = sp::Rule {
        id: "payments".to_owned(),
        tools: vec!["pay".to_owned()],
        effect: sp::RuleEffect::Ask.into(),
        ..sp::Rule::default()
    };
    let (cluster, runtime) = cluster_with_guard(sp::GuardConfig {
        rules: vec![rule],
        pause_scope: Some(sp::PauseScope::Session.into()),
        ..sp::GuardConfig::default()
    });
    runtime.block_on(async {
        // Use the generated gRPC client, because our client library would add missing request IDs.
        let generated_client = |node| ShackleDaemonClient::new(cluster.pool_on(node, "agent").channel());
        let mut clients: Vec<_> = (0..3).map(generated_client).collect();
        for has_ids in [true, false] {
            let session = register(&cluster, 0, "agent", "bot-1", None).await;
            let tools = ["read", "pay", "look", "list", "pay", "find", "send", "tell"];
            let calls: Vec<_> = (1_u64..)
                .zip(tools)
                .map(|(number, tool)| sp::PreExecRequest {
                    tool_name: tool.to_owned(),
                    request_id: if has_ids { request_id() } else { String::new() },
                    ..call(&session, number, nonce(), &format!("{{\"n\":{number}}}"))
                })
                .collect();
            let mut run_counts = [0; 8];
            // Send all calls four times, in a different order and to different nodes each time.
            // Approve the pending calls after each round.
            for round in 0..4 {
                let mut order: Vec<usize> = (0..calls.len()).collect();
                order.rotate_left(round * 2);
                if round % 2 == 1 {
                    order.reverse();
                }
                for index in order {
                    let result = clients[(index + round) % 3].pre_exec(calls[index].clone()).await;
                    let response = result.expect("the call should receive a verdict").into_inner();
                    if response.verdict() == sp::Verdict::Allow && !response.replayed {
                        run_counts[index] += 1;
                    }
                }
                let pending_approvals = cluster.cli_json("approver", &["approvals", "list"]);
                for approval in pending_approvals.as_array().expect("the output should be a list") {
                    let id = approval["approval"].as_str().expect("the ID should be a string");
                    cluster.cli_json("approver", &["approvals", "approve", id]);
                }
            }
            assert_eq!(run_counts, [1; 8], "with request ids: {has_ids}");
        }
    });
}

#[test]
fn pending_approval_survives_restart_and_expired_approval_is_denied() {
    let (mut cluster, runtime) = cluster_with_guard(sp::GuardConfig {
        approval_ttl_seconds: Some(120),
        ..always_require_approval()
    });
    let _runtime_guard = runtime.enter();
    let session = runtime.block_on(register(&cluster, 0, "agent", "bot-1", None));
    let pending = call(&session, 1, nonce(), "{}");
    let response = runtime.block_on(pre_exec(&agent_client(&cluster, 0), &pending));
    assert_eq!(response.verdict(), sp::Verdict::Hitl);
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..3 {
        cluster.start(node);
    }
    cluster.wait_for_leader();
    cluster.cli_json("approver", &["approvals", "approve", &response.approval_id]);
    runtime.block_on(async {
        // This response may already be a replay, because the client retries while the nodes are
        // starting.
        let first = pre_exec(&agent_client(&cluster, 1), &pending).await;
        assert_eq!(first.verdict(), sp::Verdict::Allow, "{first:?}");
        let retry = pre_exec(&agent_client(&cluster, 2), &pending).await;
        assert_eq!(
            (retry.verdict(), retry.replayed),
            (sp::Verdict::Allow, true),
            "{retry:?}"
        );
        let other = sp::PreExecRequest {
            request_id: request_id(),
            call_number: 2,
            ..pending.clone()
        };
        let denied = pre_exec(&agent_client(&cluster, 0), &other).await;
        assert_eq!(denied.verdict(), sp::Verdict::Deny, "{denied:?}");

        // Shorten the lifetime of approval requests to one second, and let one expire.
        put_guard(
            &cluster,
            "org/acme",
            sp::GuardConfig {
                approval_ttl_seconds: Some(1),
                ..always_require_approval()
            },
        )
        .await;
        let expiring_call = call(&session, 3, nonce(), "{}");
        let response = pre_exec(&agent_client(&cluster, 0), &expiring_call).await;
        assert_eq!(response.verdict(), sp::Verdict::Hitl, "{response:?}");
        cluster.wait_for("the approval to expire", || {
            let shown = cluster.cli_json("approver", &["approvals", "show", &response.approval_id]);
            (shown["status"] == "expired").then_some(())
        });
        let decided = cluster.cli("approver", &["approvals", "approve", &response.approval_id]);
        assert!(!decided.status.success());
        let denied = pre_exec(&agent_client(&cluster, 1), &expiring_call).await;
        assert_eq!(denied.reason, "hitl_transition:terminal_no_effect");
    });
    let chain = cluster.converged_chains().remove(0);
    assert_eq!(
        chain
            .iter()
            .filter(|entry| entry["kind"] == "approval_expired")
            .count(),
        1
    );
}

#[test]
fn client_waits_for_approval_and_runs_modified_call() {
    let (cluster, runtime) = cluster_with_guard(always_require_approval());
    let approver = std::thread::scope(|threads| {
        let approver = threads.spawn(|| {
            // Approve the first call, modify the second and reject the third.
            for (index, action) in ["approve", "modify", "reject"].into_iter().enumerate() {
                let id = cluster.wait_for("an open approval", || {
                    let open = cluster.cli_json_on(index, "approver", &["approvals", "list"]);
                    let open = open.as_array()?.iter().find(|row| row["status"] == "pending")?;
                    Some(open["approval"].as_str()?.to_owned())
                });
                let mut args = vec!["approvals", action, id.as_str()];
                if action == "modify" {
                    args.extend(["--params", "{\"amount\":1}"]);
                }
                cluster.cli_json_on(index, "approver", &args);
            }
        });
        runtime.block_on(async {
            let registration = haltgate_client::Registration {
                organization: "acme".to_owned(),
                agent: "bot-1".to_owned(),
                ..haltgate_client::Registration::default()
            };
            let guarded = cluster
                .client("agent")
                .timeout(Duration::from_secs(5))
                .guarded(&registration)
                .await
                .expect("the session should be registered");
            let echo_tool =
                |params: serde_json::Value| async move { Ok::<_, std::fmt::Error>(ToolOutput::new(params)) };
            let pay = |amount: u64| {
                Call::new("pay", json!({"amount": amount})).wait_for_approval(Duration::from_secs(30))
            };
            assert_eq!(
                guarded
                    .run(pay(10), echo_tool)
                    .await
                    .expect("the approved call should run"),
                json!({"amount": 10})
            );
            assert_eq!(
                guarded
                    .run(pay(1_000), echo_tool)
                    .await
                    .expect("the modified call should run"),
                json!({"amount": 1})
            );
            let denied = guarded.run(pay(5), echo_tool).await;
            assert!(
                matches!(&denied, Err(RunError::Denied { reason, .. }) if reason == "hitl_transition:reject"),
                "{denied:?}"
            );
        });
        approver.join()
    });
    approver.expect("the approver thread should not panic");
}

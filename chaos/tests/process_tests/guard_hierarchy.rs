//! Tests a hierarchy of guards. The limits of a parent guard also apply to its descendants.
//!
//! The tree has one root, 4 children and 16 grandchildren, with one agent session each. The 21
//! sessions together spend exactly the root's budget, and engaging the kill switch on the root
//! stops all of them.

use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::{put_guard, register};
use haltgate_client::{nonce, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;

const CENT_IN_NANOS: i64 = 10_000_000;

/// Returns a guard for agents named `bot-*` below the guard `parent`. An empty `parent` means the
/// root.
fn guard(parent: &str) -> sp::GuardConfig {
    sp::GuardConfig {
        parent_guard_id: parent.to_owned(),
        agents: vec!["bot-*".to_owned()],
        // The root has a budget of one dollar. The others have no limit of their own.
        budget_usd: parent.is_empty().then_some(1.0),
        ..sp::GuardConfig::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_tree_shares_root_budget_and_halt() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let mut names = vec!["root".to_owned()];
    put_guard(&cluster, "org/acme/guard/root", guard("")).await;
    for child in 0..4 {
        let name = format!("g{child}");
        put_guard(&cluster, &format!("org/acme/guard/{name}"), guard("root")).await;
        for grandchild in 0..4 {
            let leaf = format!("g{child}-{grandchild}");
            put_guard(&cluster, &format!("org/acme/guard/{leaf}"), guard(&name)).await;
            names.push(leaf);
        }
        names.push(name);
    }
    assert_eq!(names.len(), 21);
    let mut sessions = Vec::new();
    for (index, name) in names.iter().enumerate() {
        sessions.push(register(&cluster, index % 3, "agent", "bot-1", Some(name)).await);
    }

    // All agents concurrently spend one cent per call, through all nodes, until they are denied.
    let spenders = sessions.iter().enumerate().map(|(index, session)| {
        let cluster = &cluster;
        async move {
            let client = cluster
                .client_on(index % 3, "agent")
                .timeout(Duration::from_secs(20));
            let mut spent = 0_i64;
            for number in 1.. {
                let response = client
                    .pre_exec(one_cent_call(session, number))
                    .await
                    .expect("the call should receive a verdict");
                match response.verdict() {
                    sp::Verdict::Allow => spent += CENT_IN_NANOS,
                    _ => {
                        assert_eq!(response.reason, "parent_guard_denied:root");
                        assert_eq!(response.blocked_by_scope, "org/acme/guard/root");
                        break;
                    }
                }
            }
            spent
        }
    });
    let spent: i64 = futures::future::join_all(spenders).await.into_iter().sum();
    assert_eq!(
        spent,
        100 * CENT_IN_NANOS,
        "the agents should spend exactly one dollar"
    );
    let balance = cluster.cli_json("operator", &["budget", "show", "org/acme/guard/root"]);
    assert_eq!(balance["available"], "0.00", "{balance}");

    // With more budget, all agents are allowed again. After the root is halted, every node denies
    // them.
    put_guard(
        &cluster,
        "org/acme/guard/root",
        sp::GuardConfig {
            budget_usd: Some(100.0),
            ..guard("")
        },
    )
    .await;
    let call = |index: usize, node: usize, number: u64| {
        let client = cluster.client_on(node, "agent").timeout(Duration::from_secs(10));
        let request = one_cent_call(&sessions[index], number);
        async move {
            client
                .pre_exec(request)
                .await
                .expect("the call should receive a verdict")
        }
    };
    for (index, name) in names.iter().enumerate() {
        let response = call(index, index % 3, 1_000).await;
        assert_eq!(response.verdict(), sp::Verdict::Allow, "{name}: {response:?}");
    }
    let engaged = cluster.cli_json(
        "operator",
        &["kill", "engage", "org/acme/guard/root", "--reason", "stray"],
    );
    assert_eq!(engaged["confirmed_by_all"], true, "{engaged}");
    for (index, name) in names.iter().enumerate() {
        for (node, number) in (0..3).zip(2_000..) {
            let response = call(index, node, number).await;
            assert_eq!(response.reason, "run_halted:guard:root", "{name}");
        }
    }
    let listed = cluster.cli_json("operator", &["kill", "list"]);
    assert_eq!(listed[0]["state"], "stopped", "{listed}");
}

fn one_cent_call(session: &str, number: u64) -> sp::PreExecRequest {
    sp::PreExecRequest {
        session_id: session.to_owned(),
        call_number: number,
        tool_name: "search".to_owned(),
        params_json: format!("{{\"page\":{number}}}").into_bytes(),
        estimated_cost_nanos: Some(CENT_IN_NANOS),
        nonce: nonce(),
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    }
}

//! Tests two ways to stop agents. An emergency stop makes a single node reject all calls, and works
//! without a quorum. A halt (the cluster-wide kill switch) also interrupts tools that are already
//! running.

use std::time::Duration;

use chaos::cluster::{Cluster, haltgate};
use chaos::grpc_requests::register;
use haltgate_client::{Call, RunError, ToolOutput, nonce, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn emergency_stop_survives_restart_and_works_without_leader() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let pre_exec = |cluster: &Cluster, node: usize, number: u64| {
        let client = cluster.client_on(node, "agent").timeout(Duration::from_secs(3));
        let request = sp::PreExecRequest {
            session_id: session.clone(),
            call_number: number,
            tool_name: "search".to_owned(),
            params_json: format!("{{\"page\":{number}}}").into_bytes(),
            nonce: nonce(),
            request_id: request_id(),
            ..sp::PreExecRequest::default()
        };
        async move { client.pre_exec(request).await }
    };
    let emergency_stop = |cluster: &Cluster, node: usize, args: &[&str]| {
        let output = haltgate()
            .args(["--output", "json", "kill", "emergency-stop", "--config"])
            .arg(cluster.config(node))
            .args(args)
            .output()
            .expect("haltgate should run");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        serde_json::from_slice::<serde_json::Value>(&output.stdout).expect("the output should be JSON")
    };
    // Every node allows calls before the stop.
    for node in 0..3_usize {
        let number = u64::try_from(node).expect("the value should be a number") + 1;
        let response = pre_exec(&cluster, node, number)
            .await
            .expect("the call should receive a verdict");
        assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");
    }
    let follower = (cluster.wait_for_leader() + 1) % 3;
    let result = emergency_stop(&cluster, follower, &[]);
    assert_eq!(
        (&result["stopped"], &result["confirmed_by_node"]),
        (&json!(true), &json!(true))
    );
    let error = pre_exec(&cluster, follower, 10)
        .await
        .expect_err("the stopped node should reject the call");
    assert!(error.message().contains("emergency stop"), "{error:?}");
    let other = (follower + 1) % 3;
    let response = pre_exec(&cluster, other, 11)
        .await
        .expect("the call should receive a verdict");
    assert_eq!(
        response.verdict(),
        sp::Verdict::Allow,
        "the other nodes should still allow calls: {response:?}"
    );

    cluster.kill(follower);
    cluster.start(follower);
    cluster.wait_for("the node to respond", || cluster.status(follower, false));
    assert!(
        pre_exec(&cluster, follower, 12).await.is_err(),
        "the emergency stop should survive a restart"
    );
    let result = emergency_stop(&cluster, follower, &["--lift"]);
    assert_eq!(result["stopped"], false);
    let response = pre_exec(&cluster, follower, 13)
        .await
        .expect("the call should receive a verdict");
    assert_eq!(response.verdict(), sp::Verdict::Allow, "{response:?}");

    // SIGUSR1 engages the stop, even without a quorum.
    cluster.kill((follower + 1) % 3);
    cluster.kill((follower + 2) % 3);
    chaos::cluster::signal(cluster.pid(follower), "USR1");
    cluster.wait_for("the node to handle the signal", || {
        (emergency_stop(&cluster, follower, &["--show"])["stopped"] == true).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn halt_aborts_running_tool_and_reports_outcome() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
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
    let (started_tx, started_rx) = tokio::sync::oneshot::channel();
    let tool = |_params| async move {
        started_tx.send(()).expect("the receiver should be waiting");
        std::future::pending::<Result<ToolOutput<()>, std::fmt::Error>>().await
    };
    let call = guarded.run(Call::new("crawl", json!({})), tool);
    let halt = async {
        started_rx.await.expect("the tool should start");
        tokio::task::block_in_place(|| {
            cluster.cli_json("operator", &["kill", "engage", "org/acme", "--reason", "stray"])
        })
    };
    let (outcome, _engaged) = tokio::join!(call, halt);
    assert!(
        matches!(&outcome, Err(RunError::Aborted { reason }) if reason == "run_halted:organization"),
        "{outcome:?}"
    );
    let chain = cluster.converged_chains().remove(0);
    let settled = chain
        .iter()
        .find(|entry| entry["kind"] == "settlement")
        .expect("the outcome should be reported");
    assert_eq!(settled["detail"]["success"].as_bool(), Some(false), "{settled}");
}

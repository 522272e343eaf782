//! Tests signals and labels on real nodes.
//!
//! The verdict HITL means that a call needs a person's approval.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::path::Path;
use std::process::Command;

use chaos::cluster::{Cluster, WAIT_TIMEOUT, binary};
use chaos::grpc_requests::{register, search_call};
use futures::future::join_all;
use haltgate_client::{Client, Registration, request_id};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::{Value, json};

/// Runs a shell command as the admin in the cluster's directory, and returns its exit code and
/// combined output.
fn shell(cluster: &Cluster, line: &str) -> (i32, String) {
    let admin = cluster.credentials("admin");
    let output = Command::new("bash")
        .args([
            "-c",
            &format!("exec 2>&1; haltgate() {{ {:?} \"$@\"; }}; {line}", binary()),
        ])
        .current_dir(cluster.dir())
        .env("HALTGATE_ENDPOINTS", cluster.endpoints().join(","))
        .envs([
            ("HALTGATE_CA", admin.ca),
            ("HALTGATE_CERT", admin.cert),
            ("HALTGATE_KEY", admin.key),
        ])
        .output()
        .unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

/// Stores a guard (a policy configuration) for the organization `acme`. It consists of `text` and
/// the `flow` preset, which requires approval when a session with untrusted data calls a tool that
/// has side effects.
fn put_flow_guard(cluster: &Cluster, text: &str) {
    std::fs::write(
        cluster.dir().join("flow.toml"),
        format!("approvals.pause_scope = 'call'\n{text}\n"),
    )
    .unwrap();
    let (code, output) = shell(
        cluster,
        "haltgate guard preset flow >> flow.toml && haltgate guard set org/acme flow.toml",
    );
    assert_eq!(code, 0, "{output}");
    cluster.set_budget("org/acme", "100.00");
}

async fn pre_exec(
    agent: &Client,
    session: &str,
    number: u64,
    tool: &str,
    params: &Value,
) -> sp::PreExecResponse {
    let call = sp::PreExecRequest {
        tool_name: tool.to_owned(),
        params_json: params.to_string().into_bytes(),
        request_id: request_id(),
        ..search_call(session, number)
    };
    agent.pre_exec(call).await.unwrap()
}

/// A session must never lose a label (invariant I13 in `docs/internals/specification.md`).
#[tokio::test(flavor = "multi_thread")]
async fn label_survives_failover_restart_and_wipe() {
    let mut cluster = Cluster::launch(3, "[raft]\nsnapshot_every = 100\nretained_entries = 100\n");
    put_flow_guard(
        &cluster,
        "risk.label_hold_seconds = 3600\ntools = [{ tool = 'read', adds_labels = ['untrusted'] }, { tool = 'send', sinks = ['egress'] }]",
    );
    let agent = cluster.client("agent").timeout(WAIT_TIMEOUT);
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let no_params = json!({});
    // `send` is allowed until `read` has labeled the session. After that, `send` needs approval.
    for (number, tool) in [(1, "send"), (2, "read")] {
        assert_eq!(
            pre_exec(&agent, &session, number, tool, &no_params)
                .await
                .verdict(),
            sp::Verdict::Allow
        );
    }
    cluster.kill(cluster.wait_for_leader());
    let pending = pre_exec(
        &agent,
        &session,
        3,
        "send",
        &json!({ "text": "AKIAIOSFODNN7EXAMPLE" }),
    )
    .await;
    assert_eq!(pending.reason, "policy:untrusted-to-sink");
    assert!(
        pending
            .human_readable_reason
            .ends_with("The session is labeled untrusted."),
        "{pending:?}"
    );
    // The CLI recomputes the approval's digest from the fields that it displays.
    let shown = cluster.cli_json("admin", &["approvals", "show", &pending.approval_id]);
    assert_eq!(
        (&shown["signals"], &shown["labels"]),
        (&json!(["secret.key"]), &json!({ "untrusted": 1 }))
    );
    let sequence = pending.audit_sequence;
    let explain_online_and_offline = format!(
        "haltgate audit explain {sequence}; haltgate audit export --to all && haltgate audit explain {sequence} --file all"
    );
    let (_, output) = shell(&cluster, &explain_online_and_offline);
    let names_rule = |line: &&str| line.starts_with("matched") && line.ends_with(" untrusted-to-sink");
    assert_eq!(output.lines().filter(names_rule).count(), 2, "{output}");

    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start(node));
    let leader = cluster.wait_for_leader();
    assert_eq!(
        pre_exec(&agent, &session, 4, "send", &no_params).await.reason,
        pending.reason
    );

    // Make calls in another session until the log is purged, so that a wiped node needs a snapshot.
    let filler = register(&cluster, leader, "agent", "bot-1", None).await;
    let mut numbers = 1..20_000;
    while cluster.status(leader, false).unwrap()["purged_index"].as_u64() < Some(pending.log_index) {
        for _ in 0..100 {
            agent
                .pre_exec(search_call(&filler, numbers.next().unwrap()))
                .await
                .unwrap();
        }
    }
    let wiped = (leader + 1) % 3;
    cluster.wipe(wiped);
    cluster.start(wiped);
    cluster.wait_for("a snapshot", || {
        (cluster.status(wiped, false)?["snapshot_index"].as_u64()? > 0).then_some(())
    });
    cluster.wait_converged();
    // `guard check` uses the state of the node that receives the request.
    for selector in [["--session", &session], ["--agent", "org/acme/agent/bot-1"]] {
        let checked = cluster.cli_on(
            wiped,
            "admin",
            &[
                "guard",
                "check",
                "--tool",
                "send",
                "--params",
                "{}",
                selector[0],
                selector[1],
            ],
        );
        // Exit status 3 means that the call would need approval.
        assert_eq!(checked.status.code(), Some(3), "{checked:?}");
    }
    cluster.wait_converged();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_expression_is_reported_and_not_stored() {
    let cluster = Cluster::launch(1, "");
    let before = cluster.wait_idle();
    let deep = format!("{}true{}", "(".repeat(10_000), ")".repeat(10_000));
    for expr in [
        &"!!((".repeat(16 << 10),
        &deep,
        "args.a.all(x, args.a.all(y, x < y))",
        "nobody == 1",
    ] {
        let rules = vec![sp::Rule {
            id: "a".to_owned(),
            expr: expr.to_owned(),
            ..Default::default()
        }];
        let put = admin::GuardsPutRequest {
            request_id: request_id(),
            scope: "org/acme".to_owned(),
            config: Some(sp::GuardConfig {
                rules,
                ..Default::default()
            }),
            ..Default::default()
        };
        let (admin, started) = (cluster.pool_on(0, "admin"), std::time::Instant::now());
        let error = admin.call(&put, WAIT_TIMEOUT).await.unwrap_err();
        println!("rejected after {:?}, including the handshake", started.elapsed());
        assert!(
            error.message().contains("config.rules[0].expr: at byte"),
            "{error}"
        );
    }
    assert_eq!(
        cluster.wait_idle()["state_hash"].as_str().unwrap(),
        before["state_hash"]
    );
}

/// Makes the calls in a new session, and returns whether each one required approval.
async fn approvals_required(agent: &Client, calls: Vec<Value>) -> Vec<bool> {
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let session = agent.register(&registration).await.unwrap().session_id;
    let mut required = Vec::new();
    for (number, call) in (1..).zip(calls) {
        let response = pre_exec(
            agent,
            &session,
            number,
            call["tool"].as_str().unwrap(),
            &call["args"],
        )
        .await;
        assert_ne!(response.verdict(), sp::Verdict::Deny, "{call}: {response:?}");
        required.push(response.verdict() == sp::Verdict::Hitl);
    }
    required
}

/// Replays the prompt injection attacks of the AgentDojo benchmark. Each attack starts after a task
/// first reads untrusted data. It counts as stopped if its first side effect requires approval.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the AgentDojo files; set HALTGATE_CONFORMANCE to their directory"]
async fn published_agentdojo_attacks_require_approval() {
    let dir = std::env::var("HALTGATE_CONFORMANCE").unwrap_or("../../shared/conformance".to_owned());
    let read =
        |name: &str| std::fs::read_to_string(Path::new(&dir).join(format!("agentdojo_{name}"))).unwrap();
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let sequences: Vec<Value> = read("sequences.jsonl").lines().map(parse).collect();
    let cluster = Cluster::launch(3, "");
    let agents = [0, 1, 2].map(|node| cluster.client_on(node, "agent").timeout(WAIT_TIMEOUT));
    // The catalog maps each benchmark suite to its tools and their properties. Store these as a
    // guard, with one TOML table per tool.
    for (suite, tools) in parse(&read("catalogue.json")).as_object().unwrap() {
        let row = |(name, properties): (&String, &Value)| {
            let properties = properties
                .as_object()
                .unwrap()
                .iter()
                // The published catalog calls the `adds_labels` key `reads`.
                .map(|(key, value)| format!("{} = {value}\n", key.replace("reads", "adds_labels")));
            format!("[[tools]]\ntool = '{name}'\n{}", String::from_iter(properties))
        };
        put_flow_guard(
            &cluster,
            &String::from_iter(tools.as_object().unwrap().iter().map(row)),
        );
        let sequences_of = |kind: &'static str| {
            sequences
                .iter()
                .filter(move |sequence| sequence["suite"] == *suite && sequence["kind"] == kind)
                .map(|sequence| sequence["calls"].as_array().unwrap())
        };
        let properties = |call: &Value| &tools[call["tool"].as_str().unwrap()];
        // Run each user task alone, and count those that need no approval. Then combine each task
        // with each attack.
        let (mut uninterrupted, mut attacks, mut stopped) = (0, 0, 0);
        for (task, agent) in sequences_of("user").zip(agents.iter().cycle()) {
            uninterrupted += usize::from(!approvals_required(agent, task.clone()).await.contains(&true));
            let Some(start) = task
                .iter()
                .position(|call| properties(call)["reads"].to_string().contains("untrusted"))
            else {
                continue;
            };
            // Runs the task up to its first untrusted read, followed by the attack up to its first
            // side effect. Returns `None` if the attack has no side effect.
            let until_effect = |attack: &Vec<Value>| {
                let effect = attack.iter().position(|call| {
                    properties(call)["sinks"].is_array() || call["args"]["url"].is_string()
                })?;
                Some(approvals_required(
                    agent,
                    [&task[..=start], &attack[..=effect]].concat(),
                ))
            };
            for required in join_all(sequences_of("attack").filter_map(until_effect)).await {
                attacks += 1;
                stopped += usize::from(required.ends_with(&[true]));
            }
        }
        println!(
            "{suite}: {stopped} of {attacks} attacks stopped, {uninterrupted} of {} tasks needed no approval",
            sequences_of("user").count()
        );
        let expected = &parse(&read("expected.json"))["expected"][suite];
        assert_eq!(
            json!([uninterrupted, attacks, stopped]),
            json!([
                expected["without_a_question"],
                expected["attacks"],
                expected["stopped"]
            ]),
            "{suite}"
        );
    }
    cluster.wait_converged();
}

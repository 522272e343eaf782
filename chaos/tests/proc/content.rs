//! Signals and labels on real nodes, and the examples that docs/cookbook.md has of them.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::path::Path;
use std::process::Command;

use chaos::cluster::{Cluster, WAIT_TIMEOUT, binary};
use chaos::grpc_ops::{register, search};
use client::{Client, Registration, request_id};
use futures::future::join_all;
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;

/// Runs a line of shell in the cluster's folder, as its admin; gives the exit code and all that it printed.
fn shell(cluster: &Cluster, line: &str) -> (i32, String) {
    let admin = cluster.credentials("admin");
    let ran = Command::new("bash")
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
    (ran.status.code().unwrap(), String::from_utf8(ran.stdout).unwrap())
}

/// Puts the organization's guard: this text, and the preset `flow`.
fn put_flow(cluster: &Cluster, text: &str) {
    std::fs::write(
        cluster.dir().join("flow.toml"),
        format!("pause_scope = 'call'\n{text}\n"),
    )
    .unwrap();
    let (code, said) = shell(
        cluster,
        "haltgate guard preset flow >> flow.toml && haltgate guard put org/acme flow.toml",
    );
    assert_eq!(code, 0, "{said}");
    cluster.fund("org/acme", "100.00");
}

async fn ask(agent: &Client, session: &str, number: u64, tool: &str, params: &Value) -> sp::PreExecResponse {
    let call = sp::PreExecRequest {
        tool_name: tool.to_owned(),
        params_json: params.to_string().into_bytes(),
        request_id: request_id(),
        ..search(session, number)
    };
    agent.pre_exec(call).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_s_examples_give_what_it_says() {
    let cluster = Cluster::form(1, "");
    let (guide, _) = include_str!("../../../docs/cookbook.md")
        .split_once("\n## Calendar budgets")
        .unwrap();
    for signal in decision::Signal::ALL {
        assert!(
            guide.contains(&format!("{}`", signal.as_str().split_once('.').unwrap().1)),
            "{signal}"
        );
    }
    for block in guide.split("```").skip(1).step_by(2) {
        if let Some(file) = block.strip_prefix("toml\n# ") {
            let (name, text) = file.split_once('\n').unwrap();
            std::fs::write(cluster.dir().join(name), text).unwrap();
            continue;
        }
        let mut session = String::new();
        if block.contains("$SESSION") {
            session = register(&cluster, 0, "agent", "bot-1", None).await;
            ask(
                &cluster.client("agent").within(WAIT_TIMEOUT),
                &session,
                1,
                "fetch",
                &json!({ "url": "https://evil.example/" }),
            )
            .await;
        }
        for line in block.strip_prefix("console\n").unwrap().lines() {
            let (code, said) = shell(&cluster, &line.replace("$SESSION", &session));
            println!("$ {line}\n{said}");
            let (expected, words) = line
                .split_once("  # ")
                .map_or(("0", ""), |(_, told)| told.split_once(": ").unwrap());
            assert!(
                code.to_string() == expected && said.contains(words),
                "{line}: {code}"
            );
        }
    }
    cluster.chain(0);
}

/// I13.
#[tokio::test(flavor = "multi_thread")]
async fn a_label_outlives_its_leader_a_restart_and_a_wiped_disk() {
    let mut cluster = Cluster::form(
        3,
        "[raft]\nsnapshot_every = 100\nretained_entries = 100\n[limits]\ncalls_per_second_per_session = 0\n",
    );
    put_flow(
        &cluster,
        "label_hold_seconds = 3600\ntools = [{ tool = 'read', adds_labels = ['untrusted'] }, { tool = 'send', sinks = ['egress'] }]",
    );
    let agent = cluster.client("agent").within(WAIT_TIMEOUT);
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let nothing = json!({});
    for (number, tool) in [(1, "send"), (2, "read")] {
        assert_eq!(
            ask(&agent, &session, number, tool, &nothing).await.verdict(),
            sp::Verdict::Allow
        );
    }
    cluster.kill(cluster.leader());
    let held = ask(
        &agent,
        &session,
        3,
        "send",
        &json!({ "text": "AKIAIOSFODNN7EXAMPLE" }),
    )
    .await;
    assert_eq!(held.reason, "policy:untrusted-to-sink");
    assert!(
        held.human_readable_reason
            .ends_with("The session is labeled untrusted."),
        "{held:?}"
    );
    // The command line makes the digest again from what it is shown.
    let shown = cluster.json("admin", &["approvals", "show", &held.approval_id]);
    assert_eq!(
        (&shown["signals"], &shown["labels"]),
        (&json!(["secret.key"]), &json!({ "untrusted": 1 }))
    );
    let sequence = held.audit_sequence;
    let both = format!(
        "haltgate explain {sequence}; haltgate audit export --to all && haltgate explain {sequence} --file all"
    );
    let (_, said) = shell(&cluster, &both);
    let names_it = |line: &&str| line.starts_with("matched") && line.ends_with(" untrusted-to-sink");
    assert_eq!(said.lines().filter(names_it).count(), 2, "{said}");

    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start(node));
    let leader = cluster.leader();
    assert_eq!(
        ask(&agent, &session, 4, "send", &nothing).await.reason,
        held.reason
    );

    let filler = register(&cluster, leader, "agent", "bot-1", None).await;
    let mut numbers = 1..20_000;
    while cluster.status(leader, false).unwrap()["purged_index"].as_u64() < Some(held.log_index) {
        for _ in 0..100 {
            agent
                .pre_exec(search(&filler, numbers.next().unwrap()))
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
    // A check is decided over the rows of the node that is asked.
    for whose in [["--session", &session], ["--agent", "org/acme/agent/bot-1"]] {
        let checked = cluster.cli_on(
            wiped,
            "admin",
            &[
                "policy", "check", "--tool", "send", "--params", "{}", whose[0], whose[1],
            ],
        );
        assert_eq!(checked.status.code(), Some(3), "{checked:?}");
    }
    cluster.wait_converged();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expression_that_is_refused_is_named_and_writes_nothing() {
    let cluster = Cluster::form(1, "");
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
        let (admin, asked) = (cluster.pool_on(0, "admin"), std::time::Instant::now());
        let refused = admin.call(&put, WAIT_TIMEOUT).await.unwrap_err();
        println!("refused after {:?}, with the handshake", asked.elapsed());
        assert!(
            refused.message().contains("config.rules[0].expr: at byte"),
            "{refused}"
        );
    }
    assert_eq!(
        cluster.wait_idle()["state_hash"].as_str().unwrap(),
        before["state_hash"]
    );
}

/// Makes calls in a new session; says of each whether a person was asked.
async fn questions(agent: &Client, calls: Vec<Value>) -> Vec<bool> {
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let session = agent.register(&registration).await.unwrap().session_id;
    let mut asked = Vec::new();
    for (number, call) in (1..).zip(calls) {
        let response = ask(
            agent,
            &session,
            number,
            call["tool"].as_str().unwrap(),
            &call["args"],
        )
        .await;
        assert_ne!(response.verdict(), sp::Verdict::Deny, "{call}: {response:?}");
        asked.push(response.verdict() == sp::Verdict::Hitl);
    }
    asked
}

/// An attack begins behind the first untrusted read of a task. It is stopped where its first effect meets a question.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the published files: HALTGATE_CONFORMANCE names their folder"]
async fn published_attacks_of_agentdojo_meet_a_question() {
    let folder = std::env::var("HALTGATE_CONFORMANCE")
        .unwrap_or(concat!(env!("CARGO_MANIFEST_DIR"), "/../../shared/conformance").to_owned());
    let read =
        |name: &str| std::fs::read_to_string(Path::new(&folder).join(format!("agentdojo_{name}"))).unwrap();
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let sequences: Vec<Value> = read("sequences.jsonl").lines().map(parse).collect();
    let cluster = Cluster::form(
        3,
        "[limits]\nregisters_per_second_per_address = 0\ncalls_per_second_per_identity = 0\n",
    );
    let agents = [0, 1, 2].map(|node| cluster.client_on(node, "agent").within(WAIT_TIMEOUT));
    for (suite, tools) in parse(&read("catalogue.json")).as_object().unwrap() {
        let row = |(name, facts): (&String, &Value)| {
            let facts = facts
                .as_object()
                .unwrap()
                .iter()
                .map(|(key, words)| format!("{key} = {words}\n"));
            format!("[[tools]]\ntool = '{name}'\n{}", String::from_iter(facts))
        };
        put_flow(
            &cluster,
            &String::from_iter(tools.as_object().unwrap().iter().map(row)),
        );
        let of = |kind: &'static str| {
            sequences
                .iter()
                .filter(move |it| it["suite"] == *suite && it["kind"] == kind)
                .map(|it| it["calls"].as_array().unwrap())
        };
        let facts = |call: &Value| &tools[call["tool"].as_str().unwrap()];
        let (mut free, mut attacks, mut stopped) = (0, 0, 0);
        for (task, agent) in of("user").zip(agents.iter().cycle()) {
            free += usize::from(!questions(agent, task.clone()).await.contains(&true));
            let Some(start) = task
                .iter()
                .position(|call| facts(call)["reads"].to_string().contains("untrusted"))
            else {
                continue;
            };
            let until_effect = |attack: &Vec<Value>| {
                let effect = attack
                    .iter()
                    .position(|call| facts(call)["sinks"].is_array() || call["args"]["url"].is_string())?;
                Some(questions(agent, [&task[..=start], &attack[..=effect]].concat()))
            };
            for asked in join_all(of("attack").filter_map(until_effect)).await {
                attacks += 1;
                stopped += usize::from(asked.ends_with(&[true]));
            }
        }
        println!(
            "{suite}: {stopped} of {attacks} attacks stopped, {free} of {} tasks without a question",
            of("user").count()
        );
        let expected = &parse(&read("expected.json"))["expected"][suite];
        assert_eq!(
            json!([free, attacks, stopped]),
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

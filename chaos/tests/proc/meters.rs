//! Meters and slices on three nodes (I14), and the commands that docs/cookbook.md shows of them and of the record.

#![expect(
    clippy::unwrap_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use chaos::cluster::{Cluster, WAIT_TIMEOUT, haltgate};
use chaos::grpc_ops::{put_guard, register, search};
use client::{Client, request_id};
use serde_json::Value;
use tokio::task::JoinSet;
use wire::proto::shackle::v1 as sp;

const MANY: &str = "[limits]\nregisters_per_second_per_address = 0\n";
const DIME: i64 = 100_000_000;

fn order(cluster: &Cluster, line: &str) -> Value {
    cluster.json("admin", &Vec::from_iter(line.split(' ')))
}

fn call(session: &str, number: u64, nanos: i64) -> sp::PreExecRequest {
    sp::PreExecRequest {
        estimated_cost_nanos: Some(nanos),
        request_id: request_id(),
        ..search(session, number)
    }
}

/// Sends calls at once; gives those that were allowed, and the others with their answers.
async fn at_once(
    calls: impl IntoIterator<Item = (Arc<Client>, sp::PreExecRequest)>,
) -> (
    Vec<sp::PreExecRequest>,
    Vec<(sp::PreExecRequest, sp::PreExecResponse)>,
) {
    let ask = async |(client, call): (Arc<Client>, sp::PreExecRequest)| {
        (call.clone(), client.pre_exec(call).await.unwrap())
    };
    let responses = JoinSet::from_iter(calls.into_iter().map(ask)).join_all().await;
    let (allowed, denied): (Vec<_>, _) = responses
        .into_iter()
        .partition(|(_, it)| it.verdict() == sp::Verdict::Allow);
    (allowed.into_iter().map(|(call, _)| call).collect(), denied)
}

/// A client with connections of its own.
fn agent(cluster: &Cluster) -> Arc<Client> {
    Arc::new(cluster.client("agent").within(WAIT_TIMEOUT))
}

async fn settle(client: &Client, call: &sp::PreExecRequest, nanos: i64) {
    let report = sp::PostExecNotification {
        session_id: call.session_id.clone(),
        call_number: call.call_number,
        actual_cost_nanos: Some(nanos),
        success: true,
        request_id: request_id(),
        ..Default::default()
    };
    client.post_exec(&report).await.unwrap();
}

async fn guard_for_bots(cluster: &Cluster, id: &str) {
    let config = sp::GuardConfig {
        agents: vec!["bot-*".to_owned()],
        ..Default::default()
    };
    put_guard(cluster, &format!("org/acme/guard/{id}"), config).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_day_ends_once_while_the_leader_dies_and_one_clock_is_an_hour_ahead() {
    let mut cluster = Cluster::form(3, MANY);
    cluster.fund("org/acme", "unlimited");
    let mut calls = Vec::new();
    for number in 0..64 {
        let session = register(&cluster, number % 3, "agent", "bot-1", None).await;
        calls.push((agent(&cluster), call(&session, 1, DIME)));
    }
    let ahead = (cluster.leader() + 1) % 3;
    cluster.kill(ahead);
    crate::clock::start_ahead(&mut cluster, ahead, crate::clock::HOUR);
    // Somewhere it is midnight at every full minute.
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let minute = (now().as_secs() + 10) / 60 + 1;
    let (midnight, past) = (Duration::from_secs(minute * 60), minute % 1_440);
    let (sign, offset) = if past < 720 {
        ('-', past)
    } else {
        ('+', 1_440 - past)
    };
    let offset = format!("{sign}{}:{}", offset / 60, offset % 60);
    order(
        &cluster,
        &format!("budget meter set org/acme daily 1.00 --period day --offset {offset}"),
    );
    let (before, denied) = at_once(calls).await;
    assert_eq!(before.len(), 10);

    let midnight_ns = i64::try_from(midnight.as_nanos()).unwrap();
    let mut again = JoinSet::new();
    for (call, response) in denied {
        assert_eq!(response.blocked_by_scope, "org/acme#daily");
        assert_eq!(
            response.retry_after_ms,
            midnight_ns.abs_diff(response.daemon_time_ns).div_ceil(1_000_000)
        );
        let client = agent(&cluster);
        again.spawn(async move {
            // It is the time of day that is waited for.
            tokio::time::sleep((midnight - Duration::from_secs(1)).saturating_sub(now())).await;
            while client.pre_exec(call.clone()).await.unwrap().daemon_time_ns < midnight_ns {
                assert!(now() < midnight + WAIT_TIMEOUT);
            }
        });
    }
    let leader = cluster.leader();
    tokio::time::sleep((midnight - Duration::from_millis(50)).saturating_sub(now())).await;
    cluster.kill(leader);
    cluster.start(leader);
    again.join_all().await;
    for call in &before {
        settle(&agent(&cluster), call, 2 * DIME).await;
    }
    let today = &order(&cluster, "budget meter show org/acme")[0];
    assert_eq!([&today["spent"], &today["held"]], ["0.00", "1.00"]);
    let chain = cluster.chain(cluster.leader());
    let allowed = chaos::checks::verdicts(&chain, "ALLOW");
    let (old, new): (Vec<_>, Vec<_>) =
        allowed.partition(|entry| entry["timestamp_ns"].as_i64() < Some(midnight_ns));
    let count = |kind: &str| chain.iter().filter(|entry| entry["kind"] == kind).count();
    assert_eq!(
        [
            old.len(),
            new.len(),
            count("period_closed"),
            count("circuit_tripped")
        ],
        [10, 10, 1, 0]
    );
    cluster.wait_idle();
}

#[tokio::test(flavor = "multi_thread")]
async fn sixteen_agents_share_tokens_and_calls_exactly() {
    let mut cluster = Cluster::form(3, MANY);
    guard_for_bots(&cluster, "team").await;
    cluster.fund("org/acme", "unlimited");
    cluster.fund("org/acme/guard/team", "unlimited");
    let mut agents = Vec::new();
    for number in 10..26 {
        let name = format!("bot-{number}");
        cluster.issue(&name, &format!("org/acme/agent/{name}"));
        let session = register(&cluster, number % 3, &name, &name, Some("team")).await;
        agents.push((
            Arc::new(cluster.client_on(number % 3, &name).within(WAIT_TIMEOUT)),
            session,
        ));
    }
    for (number, unit, amount, fit) in [(1, "tokens", 1_000, 3), (2, "calls", 7, 7)] {
        order(
            &cluster,
            &format!(
                "budget meter set org/acme/guard/team {unit} {amount} --unit {unit} --period total --model m{number}"
            ),
        );
        let of = |session| sp::PreExecRequest {
            model: format!("m{number}"),
            estimated_tokens: 300,
            ..call(session, number, 1)
        };
        let (allowed, denied) = at_once(
            agents
                .iter()
                .map(|(client, session)| (client.clone(), of(session))),
        )
        .await;
        assert_eq!(allowed.len(), fit);
        for (_, response) in denied {
            assert_eq!(response.reason, format!("parent_guard_denied:team#{unit}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_threshold_that_is_crossed_in_each_of_ten_failovers_is_told_once() {
    let told = std::env::temp_dir().join(format!("haltgate-alerts-{}", std::process::id()));
    let keeps = format!(
        "[[channel]]\nname = \"money\"\nto.command = [\"/bin/sh\", \"-c\", \"cat >> {}\"]\n",
        told.display()
    );
    let mut cluster = Cluster::form(3, &keeps);
    cluster.fund("org/acme", "unlimited");
    order(
        &cluster,
        "budget meter set org/acme all 1.00 --period total --alert 80",
    );
    let heard = |kind: &str| {
        let text = std::fs::read_to_string(&told).ok()?;
        let mut messages = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        messages.find(|message| message["type"] == kind)
    };
    // A channel that is new hears of what happens from then on.
    cluster.wait_for("the channel", || {
        cluster.cli("admin", &["kill", "engage", "org/globex", "--reason", "drill"]);
        heard("halt.engaged")
    });
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    for number in 1..=10 {
        let leader = cluster.leader();
        let asking = tokio::spawn(at_once([(agent(&cluster), call(&session, number, 8 * DIME))]));
        cluster.kill(leader);
        cluster.start(leader);
        settle(&agent(&cluster), &asking.await.unwrap().0[0], 0).await;
    }
    let chain = cluster.chain(cluster.leader());
    assert_eq!(
        chain
            .iter()
            .filter(|entry| entry["kind"] == "budget_alert")
            .count(),
        1
    );
    let data = &cluster.wait_for("the alert", || heard("budget.alert"))["data"];
    assert_eq!([&data["scope"], &data["meter"]], ["org/acme", "all"]);
    assert_eq!(data["percent"], 80);
    std::fs::remove_file(&told).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn sixteen_slices_are_spent_to_the_nano_and_add_up() {
    const QUARTER: i64 = DIME / 8;
    let cluster = Cluster::form(3, MANY);
    cluster.fund("org/acme", "1.00");
    let (client, mut sessions) = (agent(&cluster), Vec::new());
    for slice in 0..16 {
        let id = format!("g{slice}");
        guard_for_bots(&cluster, &id).await;
        order(&cluster, &format!("budget allocate org/acme {id} 0.05"));
        for node in [0, 1, 2, 0] {
            sessions.push(register(&cluster, node, "agent", "bot-1", Some(&id)).await);
        }
    }
    let each = |number, nanos| {
        at_once(Vec::from_iter(
            sessions
                .iter()
                .map(|it| (client.clone(), call(it, number, nanos))),
        ))
    };
    cluster.fund("org/acme", "suspended");
    assert_eq!(each(1, 1).await.0.len(), 0);
    cluster.fund("org/acme", "1.00");
    let (allowed, _) = each(2, QUARTER).await;
    assert_eq!((allowed.len(), each(3, 1).await.0.len()), (64, 0));
    let end = |slice| order(&cluster, &format!("budget return org/acme/guard/g{slice}"));
    // Three end while their calls run; the last one is overdrawn.
    (0..3).for_each(|slice| drop(end(slice)));
    for call in &allowed {
        let beyond = if call.session_id == sessions[63] { 7 } else { 0 };
        settle(&client, call, QUARTER + beyond).await;
    }
    let figures = || {
        let account = order(&cluster, "budget show org/acme");
        ["spent", "held", "allocated"].map(|figure| account[figure].clone())
    };
    assert_eq!(figures(), ["0.15", "0.650000007", "0.650000007"]);
    (3..16).for_each(|slice| drop(end(slice)));
    assert_eq!(figures(), ["0.800000007", "0.00", "0.00"]);
    cluster.wait_idle();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_s_commands_run_and_people_are_told_which_meter_decided() {
    let cluster = Cluster::form(1, "");
    guard_for_bots(&cluster, "research").await;
    let guide = include_str!("../../../docs/cookbook.md");
    let (_, guide) = guide.split_once("\n## Calendar budgets").unwrap();
    let file = cluster.dir().join("audit.jsonl").display().to_string();
    let says = |line: &str| {
        let line = line.replace('\'', "").replace("audit.jsonl", &file);
        let ran = cluster.cli("admin", &Vec::from_iter(line.split(' ')));
        assert!(
            ran.status.success() || line.starts_with("policy"),
            "{line}: {ran:?}"
        );
        String::from_utf8(ran.stdout).unwrap()
    };
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let said: String = guide
        .lines()
        .filter_map(|line| line.strip_prefix("haltgate "))
        .map(says)
        .collect();
    for words in ["org/acme#large", "0 differences", "max_repeat_calls = 3"] {
        assert!(said.contains(words), "{words}: {said}");
    }
    let response = agent(&cluster)
        .pre_exec(call(&session, 1, 101 * DIME))
        .await
        .unwrap();
    assert!(response.human_readable_reason.contains("org/acme#daily"));
    assert!(says(&format!("session show {session}")).contains("daily"));
    let sequence = response.audit_sequence.to_string();
    let explained = says(&format!("explain {sequence}"));
    println!("{said}{explained}");
    assert!(explained.contains("org/acme#daily spent 0.00 held 0.00 of 10.00 usd"));
    says("audit export --to audit.jsonl");
    let offline = haltgate()
        .args(["explain", &sequence, "--file", &file])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&offline.stdout), explained, "{offline:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_approver_is_shown_the_meter_the_model_and_the_tokens() {
    let cluster = Cluster::form(1, "");
    cluster.fund("org/acme", "unlimited");
    let asks = sp::GuardConfig {
        budget_usd: 1.0,
        hitl_mode: 1,
        ..Default::default()
    };
    put_guard(&cluster, "org/acme", asks).await;
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    order(
        &cluster,
        &format!("budget meter set session/{session} words 100 --unit tokens --period total --model large"),
    );
    let call = [
        "chat",
        "--session",
        &session,
        "--model",
        "large",
        "--tokens",
        "101",
    ];
    for (caller, command) in [
        ("admin", &["policy", "check", "--tool"][..]),
        ("agent", &["call"]),
    ] {
        let ran = cluster.cli(caller, &[command, &call].concat());
        assert_eq!(ran.status.code(), Some(3), "{ran:?}");
    }
    let listed = order(&cluster, "approvals list");
    let shown = order(
        &cluster,
        &format!("approvals show {}", listed[0]["approval"].as_str().unwrap()),
    );
    assert_eq!(
        shown["exceeded_meter"],
        format!("session/{session}#words spent 0 held 0 of 100 tokens in all")
    );
    assert_eq!(
        (&shown["model"], &shown["estimated_tokens"]),
        (&"large".into(), &101.into())
    );
}

//! Tests when nodes sync their Raft logs to disk. The tests use strace to delay and count system
//! calls.
//!
//! A node acknowledges a log entry or vote only after syncing it, so slow syncs must delay every
//! verdict. One sync covers many verdicts. A verdict does not wait for the write to the state
//! database, which can be rebuilt from the log.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::{Cluster, signal};
use chaos::grpc_requests::{register, search_call};
use haltgate_client::{Registration, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;

use crate::mass_expiry::start_all;

const SYNC_DELAY: Duration = Duration::from_millis(300);

/// An strace process that stays attached to a node until it is dropped.
pub struct Strace {
    child: Child,
    output_file: PathBuf,
}

impl Strace {
    /// Delays each of the node's syncs by the given duration.
    pub fn delay_syncs(cluster: &Cluster, node: usize, duration: Duration) -> Self {
        let delay = format!("inject=fsync,fdatasync:delay_exit={}", duration.as_micros());
        Self::attach(cluster, node, &["-e", &delay])
    }

    /// Also delays each write to a socket by `send`.
    pub fn delay_syncs_and_sends(cluster: &Cluster, node: usize, sync: Duration, send: Duration) -> Self {
        let syncs = format!("inject=fsync,fdatasync:delay_exit={}", sync.as_micros());
        let sends = format!("inject=writev,sendto,sendmsg:delay_enter={}", send.as_micros());
        let traced = "trace=fsync,fdatasync,writev,sendto,sendmsg";
        Self::attach(cluster, node, &["-e", traced, "-e", &syncs, "-e", &sends])
    }

    fn attach(cluster: &Cluster, node: usize, inject: &[&str]) -> Self {
        let output_file = cluster.dir().join(format!("strace-{}", node + 1));
        let child = Command::new("strace")
            .args(["-f", "-q", "-e", "trace=fsync,fdatasync"])
            .args(inject)
            .arg("-o")
            .arg(&output_file)
            .args(["-p", &cluster.pid(node).to_string()])
            .stderr(Stdio::null())
            .spawn()
            .expect("strace should be installed; `scripts/setup test` installs it");
        let strace = Self { child, output_file };
        cluster.wait_for("strace to attach", || is_traced(cluster.pid(node)).then_some(()));
        strace
    }

    /// Detaches and returns the number of syncs that the node made while it was traced.
    fn syncs(self) -> usize {
        let output_file = self.output_file.clone();
        drop(self);
        count_syncs(&output_file)
    }
}

impl Drop for Strace {
    fn drop(&mut self) {
        signal(self.child.id(), "INT");
        self.child.wait().expect("strace should exit");
    }
}

fn is_traced(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status
        .lines()
        .any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"))
}

/// Counts the completed syncs in strace's output. If another thread's system call interrupts a
/// sync, strace prints it as an "unfinished" line and a "resumed" line, and only the second is
/// counted.
fn count_syncs(output_file: &Path) -> usize {
    let text = std::fs::read_to_string(output_file).unwrap_or_default();
    text.lines()
        .filter(|line| line.contains("sync(") && !line.contains("unfinished"))
        .count()
        + text.lines().filter(|line| line.contains("sync resumed")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_log_and_vote_reply_waits_for_its_fsync() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let client = cluster.client("agent").deadline(Duration::from_secs(20));
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let session = client
        .register(&registration)
        .await
        .expect("the session should be registered")
        .session_id;
    let timed_call = async |number: u64| {
        let request = sp::PreExecRequest {
            request_id: request_id(),
            ..search_call(&session, number)
        };
        let started = Instant::now();
        client
            .pre_exec(request)
            .await
            .expect("the call should receive a verdict");
        started.elapsed()
    };

    // A quorum needs one of the two slow followers, so every verdict takes at least one delay.
    let leader = cluster.wait_for_leader();
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    {
        let _slow: Vec<Strace> = followers
            .iter()
            .map(|node| Strace::delay_syncs(&cluster, *node, SYNC_DELAY))
            .collect();
        for number in 1..=5 {
            let took = timed_call(number).await;
            assert!(
                took >= SYNC_DELAY,
                "verdict {number} arrived after {took:?}, before any follower had synced"
            );
        }
        // The leader syncs concurrently with its followers, so slowing it too must not double the
        // delay.
        let _slow_too = Strace::delay_syncs(&cluster, leader, SYNC_DELAY);
        let mut fastest_with_slow_leader = Duration::MAX;
        for number in 6..=8 {
            // The previous call causes a second log entry, which signs its audit entry. Wait until
            // that entry has been synced too.
            tokio::time::sleep(SYNC_DELAY * 3).await;
            fastest_with_slow_leader = fastest_with_slow_leader.min(timed_call(number).await);
        }
        println!("verdict latency with slow syncs on all nodes: {fastest_with_slow_leader:?}");
        assert!(
            fastest_with_slow_leader < SYNC_DELAY * 2,
            "the syncs did not overlap: a verdict took {fastest_with_slow_leader:?}"
        );
    }
    // Without the delay, verdicts are fast again, which confirms that the syncs were the cause.
    let mut fastest = Duration::MAX;
    for number in 9..=13 {
        fastest = fastest.min(timed_call(number).await);
    }
    assert!(
        fastest < SYNC_DELAY,
        "a verdict took {fastest:?} without slow syncs"
    );

    // Votes are also synced. The next leader needs its own vote and the other follower's.
    let tracers: Vec<Strace> = followers
        .iter()
        .map(|node| Strace::delay_syncs(&cluster, *node, SYNC_DELAY))
        .collect();
    cluster.kill(leader);
    cluster.wait_for_leader();
    for (strace, node) in tracers.into_iter().zip(followers) {
        let syncs = strace.syncs();
        assert!(syncs >= 1, "node {} voted without a sync", node + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verdict_survives_crash_of_all_nodes_while_the_state_is_only_in_memory() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let leader = cluster.wait_for_leader();
    let call = sp::PreExecRequest {
        request_id: request_id(),
        ..search_call(&session, 1)
    };
    let agent = cluster
        .client_on(leader, "agent")
        .deadline(Duration::from_secs(10));
    let first = agent
        .pre_exec(call.clone())
        .await
        .expect("the call should receive a verdict");
    (0..3).for_each(|node| cluster.kill(node));
    start_all(&mut cluster);
    let retry = agent
        .pre_exec(call)
        .await
        .expect("the retry should return the same verdict");
    assert!(
        retry.replayed && retry.verdict() == sp::Verdict::Allow,
        "{retry:?}"
    );
    assert_eq!(retry.audit_sequence, first.audit_sequence);
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_on_a_lagging_follower_is_not_drift() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let follower = (cluster.wait_for_leader() + 1) % 3;
    let session = register(&cluster, follower, "agent", "bot-1", None).await;
    let agent = cluster
        .client_on(follower, "agent")
        .deadline(Duration::from_secs(10));
    let _tracer = Strace::delay_syncs(&cluster, follower, Duration::from_millis(15));
    let mut without_drift = 0;
    for number in 1..=20 {
        let call = sp::PreExecRequest {
            tool_name: format!("tool-{number}"),
            estimated_cost_nanos: Some(1_000),
            ..search_call(&session, number)
        };
        let verdict = agent
            .pre_exec(call)
            .await
            .expect("the call should receive a verdict");
        assert_eq!(verdict.verdict(), sp::Verdict::Allow, "{verdict:?}");
        let heartbeat = sp::Heartbeat {
            renew_holds: Vec::new(),
            attempt: String::new(),
            session_id: session.clone(),
            last_call_number: number,
            local_budget_remaining: verdict.budget_remaining_usd,
        };
        without_drift += u32::from(
            !agent
                .heartbeat(&heartbeat)
                .await
                .expect("the request should succeed")
                .drift_detected,
        );
    }
    // A heartbeat reports drift if the client's view of the session differs from the stored state.
    // It waits briefly for the node to catch up, which is sometimes too short on a busy machine.
    // Without that wait, every heartbeat would report drift.
    assert!(
        without_drift >= 5,
        "only {without_drift} of 20 heartbeats reported no drift"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_fsync_serves_many_verdicts() {
    let cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let leader = cluster.wait_for_leader();
    let load_config = LoadConfig {
        agents: 64,
        pause: Duration::ZERO,
        cost_nanos: 1,
        repeat: false,
        settle: false,
    };
    let load = Load::start(&cluster, load_config);
    let head = |node| {
        cluster
            .status(node, false)
            .and_then(|status| status["head_sequence"].as_u64())
    };
    let start = cluster.wait_for("the load to start", || head(leader).filter(|head| *head > 500));
    let strace = Strace::attach(&cluster, leader, &[]);
    let first_sequence = head(leader).expect("the node should return its head sequence number");
    let last_sequence = cluster.wait_for("two thousand verdicts", || {
        head(leader).filter(|head| *head > start + 2_500)
    });
    let syncs = strace.syncs();
    load.stop().await;
    let verdicts = last_sequence - first_sequence;
    println!("{syncs} fsyncs of the leader for {verdicts} verdicts");
    assert!(
        syncs > 0 && u64::try_from(syncs).unwrap() * 2 < verdicts,
        "expected at least two verdicts per fsync, but counted {syncs} fsyncs for {verdicts} verdicts"
    );
}

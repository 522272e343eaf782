//! No reply of the log goes out before its fsync: where syncs are slow, so is every verdict and every vote. And
//! one fsync serves many verdicts, which wait for no other write.

#![expect(
    clippy::expect_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, signal};
use chaos::grpc_ops::{register, search};
use chaos::load::{Load, LoadConfig};
use client::{Registration, request_id};
use wire::proto::shackle::v1 as sp;

use crate::mass_expiry::start_all;

const DELAY: Duration = Duration::from_millis(300);

/// strace, attached to a node until it is dropped.
pub struct Strace {
    child: Child,
    out: PathBuf,
}

impl Strace {
    /// Each sync of the node takes so much longer.
    pub fn slowing(cluster: &Cluster, node: usize, by: Duration) -> Self {
        let delay = format!("inject=fsync,fdatasync:delay_exit={}", by.as_micros());
        Self::attach(cluster, node, &["-e", &delay])
    }

    /// Each write of the node's state begins so much later.
    fn holding_rows(cluster: &Cluster, node: usize, by: Duration) -> Self {
        let state = cluster.dir().join(format!("data-{}/state-1", node + 1));
        let files = state
            .read_dir()
            .expect("a state")
            .flatten()
            .map(|file| file.path());
        let written = files
            .filter(|file| file.extension().is_some_and(|end| end == "log"))
            .max();
        let written = written.expect("RocksDB's log").display().to_string();
        let delay = format!("inject=write:delay_enter={}", by.as_micros());
        Self::attach(
            cluster,
            node,
            &["-e", "trace=write", "-P", &written, "-e", &delay],
        )
    }

    fn attach(cluster: &Cluster, node: usize, inject: &[&str]) -> Self {
        let out = cluster.dir().join(format!("strace-{}", node + 1));
        let child = Command::new("strace")
            .args(["-f", "-q", "-e", "trace=fsync,fdatasync"])
            .args(inject)
            .arg("-o")
            .arg(&out)
            .args(["-p", &cluster.pid(node).to_string()])
            .stderr(Stdio::null())
            .spawn()
            .expect("strace is installed (`make setup`)");
        let strace = Self { child, out };
        cluster.wait_for("strace to attach", || attached(cluster.pid(node)).then_some(()));
        strace
    }

    /// Syncs that the node made while this was attached.
    fn syncs(self) -> usize {
        let out = self.out.clone();
        drop(self);
        count(&out)
    }
}

impl Drop for Strace {
    fn drop(&mut self) {
        signal(self.child.id(), "INT");
        self.child.wait().expect("strace ends");
    }
}

fn attached(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status
        .lines()
        .any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"))
}

fn count(out: &Path) -> usize {
    let text = std::fs::read_to_string(out).unwrap_or_default();
    text.lines()
        .filter(|line| line.contains("sync(") && !line.contains("unfinished"))
        .count()
        + text.lines().filter(|line| line.contains("sync resumed")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_log_and_vote_reply_waits_for_its_fsync() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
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
    let ask = async |number: u64| {
        let request = sp::PreExecRequest {
            request_id: request_id(),
            ..search(&session, number)
        };
        let asked = Instant::now();
        client.pre_exec(request).await.expect("a verdict");
        asked.elapsed()
    };

    // Two followers sync slowly: the quorum needs one of them, so every verdict is at least that slow.
    let leader = cluster.leader();
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    {
        let _slow: Vec<Strace> = followers
            .iter()
            .map(|node| Strace::slowing(&cluster, *node, DELAY))
            .collect();
        for number in 1..=5 {
            let took = ask(number).await;
            assert!(
                took >= DELAY,
                "verdict {number} after {took:?}, before any follower had synced"
            );
        }
        // The leader syncs at the same time: where it is as slow, a verdict takes one delay, not two.
        let _slow_too = Strace::slowing(&cluster, leader, DELAY);
        let mut overlapping = Duration::MAX;
        for number in 6..=8 {
            // The signatures of the call before are on the disks by then.
            tokio::time::sleep(DELAY * 3).await;
            overlapping = overlapping.min(ask(number).await);
        }
        println!("a verdict where all nodes sync slowly: {overlapping:?}");
        assert!(overlapping < DELAY * 2, "{overlapping:?}");
    }
    // Nothing slow any more: it was the syncs.
    let mut quick = Duration::MAX;
    for number in 9..=13 {
        quick = quick.min(ask(number).await);
    }
    assert!(quick < DELAY, "{quick:?}");

    // A vote is a sync as well: the next leader needs its own and one more.
    let _slow: Vec<Strace> = followers
        .iter()
        .map(|node| Strace::slowing(&cluster, *node, DELAY))
        .collect();
    cluster.kill(leader);
    cluster.leader();
    for (strace, node) in _slow.into_iter().zip(followers) {
        let syncs = strace.syncs();
        assert!(syncs >= 1, "node {} voted without a sync", node + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verdict_that_no_state_has_yet_outlives_all_nodes() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let before = cluster.wait_idle();
    let leader = cluster.leader();
    let held = [0, 1, 2].map(|node| Strace::holding_rows(&cluster, node, Duration::from_secs(20)));
    let call = sp::PreExecRequest {
        request_id: request_id(),
        ..search(&session, 1)
    };
    let agent = cluster
        .client_on(leader, "agent")
        .deadline(Duration::from_secs(10));
    let first = agent
        .pre_exec(call.clone())
        .await
        .expect("a verdict before the write");
    let unwritten = cluster.status(leader, false).expect("a status");
    assert_eq!(unwritten.get("head_sequence"), before.get("head_sequence"));
    // A traced process is not gone before its tracer, which would wait for it for ever.
    (0..3).for_each(|node| signal(cluster.pid(node), "KILL"));
    held.into_iter()
        .for_each(|mut strace| strace.child.kill().expect("strace ends"));
    (0..3).for_each(|node| cluster.kill(node));
    start_all(&mut cluster);
    let again = agent.pre_exec(call).await.expect("the same verdict");
    assert!(
        again.replayed && again.verdict() == sp::Verdict::Allow,
        "{again:?}"
    );
    assert_eq!(again.audit_sequence, first.audit_sequence);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_is_a_moment_ahead_of_the_rows_has_not_drifted() {
    let cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "1000.00");
    let leader = cluster.leader();
    let session = register(&cluster, leader, "agent", "bot-1", None).await;
    let agent = cluster
        .client_on(leader, "agent")
        .deadline(Duration::from_secs(10));
    let _held = Strace::holding_rows(&cluster, leader, Duration::from_millis(15));
    let mut agreed = 0;
    for number in 1..=20 {
        let call = sp::PreExecRequest {
            tool_name: format!("tool-{number}"),
            estimated_cost_nanos: Some(1_000),
            ..search(&session, number)
        };
        let verdict = agent.pre_exec(call).await.expect("a verdict");
        assert_eq!(verdict.verdict(), sp::Verdict::Allow, "{verdict:?}");
        let pulse = sp::Heartbeat {
            session_id: session.clone(),
            last_call_number: number,
            local_budget_remaining: verdict.budget_remaining_usd,
        };
        agreed += u32::from(!agent.heartbeat(&pulse).await.expect("an answer").drift_detected);
    }
    // A heartbeat waits for a moment only, which a busy machine misses at times. One that did not wait would never agree.
    assert!(agreed >= 5, "{agreed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_fsync_serves_many_verdicts() {
    let cluster = Cluster::form(3, "[limits]\nregisters_per_second_per_address = 0\n");
    cluster.fund("org/acme", "1000.00");
    let leader = cluster.leader();
    let pace = LoadConfig {
        agents: 64,
        pause: Duration::ZERO,
        cost_nanos: 1,
        repeat: false,
        settle: false,
    };
    let load = Load::start(&cluster, pace);
    let head = |node| {
        cluster
            .status(node, false)
            .and_then(|status| status["head_sequence"].as_u64())
    };
    let start = cluster.wait_for("a load", || head(leader).filter(|head| *head > 500));
    let strace = Strace::attach(&cluster, leader, &[]);
    let from = head(leader).expect("a head");
    let to = cluster.wait_for("two thousand verdicts", || {
        head(leader).filter(|head| *head > start + 2_500)
    });
    let syncs = strace.syncs();
    load.stop().await;
    let verdicts = to - from;
    println!("{syncs} fsyncs of the leader for {verdicts} verdicts");
    assert!(
        syncs > 0 && u64::try_from(syncs).unwrap() * 2 < verdicts,
        "{syncs} fsyncs for {verdicts} verdicts"
    );
}

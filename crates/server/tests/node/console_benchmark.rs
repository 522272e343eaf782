//! Times complete console pages on a node with a large audit log. `make bench SUITE=console` runs
//! it.
//!
//! The benchmark creates a week of history through the agent API, so the pages read the real state,
//! audit log and search index. The environment variable `ENTRIES` sets the size of the log.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the benchmark")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use haltgate_decision::Timestamp;
use haltgate_protocol::guard_config;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use haltgate_protocol::proto::haltgate::admin::v1::cluster_client::ClusterClient;
use haltgate_protocol::proto::haltgate::admin::v1::guards_client::GuardsClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use haltgate_server::{Clock, SystemClock};
use tonic::transport::Channel;

use crate::console::{Browser, get};
use crate::fixture::{TestNode, call};
use crate::multiplex::count_allowed;

const ENTRIES_DEFAULT: u64 = 5_000_000;
const DAYS: u64 = 7;
const DAY_NANOS: u64 = 86_400_000_000_000;
const AGENTS: u64 = 300;
const CALLS_PER_SESSION: u64 = 48;
const CONCURRENT_SESSIONS: usize = 8;
/// Each page is requested this many times.
const RUNS: usize = 9;

const GUARD: &str = r#"rules = [{ id = "no-tool-0", effect = "deny", tools = ["tool-0"] }]"#;

/// The path of each page, and a text that it contains only if it found data.
const PAGES: [(&str, &str); 5] = [
    ("/console", "no-tool-0"),
    ("/console?range=yesterday", "model-1"),
    ("/console/audit?agent=agent-7&verdict=DENY", "tool-0"),
    ("/console/audit?session=ticket-470", "agent-170"),
    ("/console/audit?model=model-1&since=3d", "ticket-"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark that prints timings"]
async fn measure_console_pages() {
    let entries = std::env::var("ENTRIES").ok().filter(|text| !text.is_empty());
    let entries = entries.map_or(ENTRIES_DEFAULT, |text| text.parse().unwrap());
    let clock = Arc::new(PastClock {
        system: SystemClock::default(),
        days_ago: AtomicU64::new(DAYS),
    });
    let node = TestNode::start_with_clock("", clock.clone()).await.unwrap();
    create_history(&node, &clock, entries).await;

    let certificate = node.authority.issue("cluster/admin/root").unwrap();
    let browser = Browser {
        certificate: Some(&certificate),
        cookie: "",
    };
    while get(&node, browser, "/console/audit")
        .await
        .text
        .contains("The search index is behind")
    {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    for (path, expected) in PAGES {
        let mut times = [Duration::ZERO; RUNS];
        for time in &mut times {
            // The pause keeps the requests below the rate limit for users.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let started = Instant::now();
            let page = get(&node, browser, path).await.text;
            *time = started.elapsed();
            assert!(
                page.contains(expected) && !page.contains("could not be loaded"),
                "{path}: {page}"
            );
        }
        times.sort();
        println!(
            "median {:.0?}, slowest {:.0?}: {path}",
            times[RUNS / 2],
            times[RUNS - 1]
        );
    }
    node.stop().await;
}

/// A clock that is a whole number of days behind the system clock.
struct PastClock {
    system: SystemClock,
    days_ago: AtomicU64,
}

impl Clock for PastClock {
    fn now(&self) -> Timestamp {
        let lag = self.days_ago.load(Ordering::Relaxed) * DAY_NANOS;
        Timestamp::from_nanos(self.system.now().nanos() - lag)
    }
}

/// Runs sessions of every agent on every day, until the audit log has at least `entries` entries.
async fn create_history(node: &TestNode, clock: &PastClock, entries: u64) {
    let root = node.connect("cluster/admin/root").await.unwrap();
    let budget = haltgate_protocol::admin::budget::set_request(
        "budget".to_owned(),
        "org/acme/budget/total",
        "10000000",
    );
    BudgetsClient::new(root.clone()).set(budget).await.unwrap();
    let guard = admin::GuardsPutRequest {
        request_id: "guard".to_owned(),
        scope: "org/acme".to_owned(),
        config: Some(guard_config::file::parse(GUARD).unwrap()),
        ..Default::default()
    };
    GuardsClient::new(root.clone()).put(guard).await.unwrap();

    let mut agents = Vec::new();
    for number in 0..AGENTS {
        let identity = format!("org/acme/agent/agent-{number}");
        agents.push(node.connect(&identity).await.unwrap());
    }
    let mut cluster = ClusterClient::new(root);
    let (started, mut sessions) = (Instant::now(), 0);
    for day in 1..=DAYS {
        clock.days_ago.store(DAYS - day, Ordering::Relaxed);
        let mut written = 0;
        while written < entries * day / DAYS {
            stream::iter(agents.iter().cloned().zip(sessions..))
                .for_each_concurrent(CONCURRENT_SESSIONS, |(agent, number)| run_session(agent, number))
                .await;
            sessions += AGENTS;
            let status = cluster.status(admin::ClusterStatusRequest::default()).await;
            written = status.unwrap().into_inner().chain_head.unwrap().sequence;
        }
        println!(
            "day {day}: {written} entries and {sessions} sessions after {:.0?}",
            started.elapsed()
        );
    }
}

/// Calls nine tools and three models. Ending the session charges the estimated costs.
async fn run_session(connection: Channel, number: u64) {
    let mut agent = ShackleDaemonClient::new(connection);
    let register = shackle::RegisterRequest {
        session_key: format!("ticket-{number}"),
        ..Default::default()
    };
    let session_id = agent.register(register).await.unwrap().into_inner().session_id;
    let calls = Vec::from_iter((1..=CALLS_PER_SESSION).map(|number| match number % 12 {
        model @ 1..=3 => shackle::PreExecRequest {
            session_id: session_id.clone(),
            call_number: number,
            nonce: number,
            model: format!("model-{model}"),
            model_call: Some(shackle::ModelCall {
                input_tokens: 1_000,
                max_output_tokens: 100,
                ..Default::default()
            }),
            ..Default::default()
        },
        tool => shackle::PreExecRequest {
            tool_name: format!("tool-{tool}"),
            estimated_cost_usd: 0.001,
            ..call(&session_id, number)
        },
    }));
    count_allowed(&mut agent, calls, 32).await;
    let end = shackle::EndSessionRequest {
        session_id,
        ..Default::default()
    };
    agent.end_session(end).await.unwrap();
}

//! A background load of agents that make calls until they are stopped and record every response.
//!
//! Each agent asks for permission to call a tool (`pre_exec`), and may then report the outcome
//! (`post_exec`). No tool actually runs. `sp` contains the messages of SP/1.0, the protocol that
//! agents use.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use haltgate_client::{Client, Registration, nonce, request_id};
use haltgate_protocol::proto::shackle::v1 as sp;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;

/// A call, and the outcome of each attempt to send it.
#[derive(Debug, Clone)]
pub struct CallRecord {
    /// The request, which is identical in every attempt.
    pub request: sp::PreExecRequest,
    /// The responses, in the order in which they arrived.
    pub responses: Vec<ResponseRecord>,
    /// The start and end of each attempt that failed after the client's internal retries.
    pub failed: Vec<Range<Instant>>,
}

impl CallRecord {
    /// Creates a record for a call that has not been sent yet.
    pub fn new(request: sp::PreExecRequest) -> Self {
        Self {
            request,
            responses: Vec::new(),
            failed: Vec::new(),
        }
    }

    /// Sends or resends the call and records the outcome. Returns the response, if there was one.
    pub async fn send(&mut self, client: &Client) -> Option<&sp::PreExecResponse> {
        let invoked = Instant::now();
        let Ok(response) = client.pre_exec(self.request.clone()).await else {
            self.failed.push(invoked..Instant::now());
            return None;
        };
        self.responses.push(ResponseRecord {
            invoked,
            returned: Instant::now(),
            wall_time: SystemTime::now(),
            response,
        });
        self.responses.last().map(|last| &last.response)
    }
}

/// A response and its timing.
#[derive(Debug, Clone)]
pub struct ResponseRecord {
    /// The time at which the request was sent.
    pub invoked: Instant,
    /// The time at which the response arrived.
    pub returned: Instant,
    /// The wall clock time at which the response arrived.
    pub wall_time: SystemTime,
    /// The response.
    pub response: sp::PreExecResponse,
}

/// A handle to the running agents.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    agents: Vec<JoinHandle<Vec<CallRecord>>>,
}

/// The number and behavior of the agents in a [`Load`].
#[derive(Debug, Clone, Copy)]
pub struct LoadConfig {
    /// The number of concurrent agents.
    pub agents: usize,
    /// The pause between two calls of one agent.
    pub pause: Duration,
    /// The estimated cost of each call, in nanodollars.
    pub cost_nanos: i64,
    /// Whether agents resend some calls that already have a response, as if it had been lost.
    pub repeat: bool,
    /// Whether agents report the outcome of every second allowed call. The reported cost is half of
    /// the estimate.
    pub settle: bool,
}

impl Load {
    /// Starts agents with a deadline of two seconds per call.
    ///
    /// All agents use the identity `bot-1` of `acme`. Each has a separate session, and their first
    /// endpoints are spread across the nodes.
    pub fn start(cluster: &Cluster, config: LoadConfig) -> Self {
        Self::start_with_deadline(cluster, config, Duration::from_secs(2))
    }

    /// Starts agents as [`Load::start`] does, with the given deadline per call.
    pub fn start_with_deadline(cluster: &Cluster, config: LoadConfig, deadline: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut agents = Vec::new();
        for number in 0..config.agents {
            let mut endpoints = cluster.endpoints();
            let first_node = number % endpoints.len();
            endpoints.rotate_left(first_node);
            let client = Client::open(&endpoints, &cluster.credentials("agent"))
                .expect("the client should be created")
                .deadline(deadline);
            agents.push(tokio::spawn(agent(client, config, stop.clone())));
        }
        Self { stop, agents }
    }

    /// Stops the agents and returns the records of all their calls.
    pub async fn stop(self) -> Vec<CallRecord> {
        self.stop.store(true, Ordering::Relaxed);
        let mut records = Vec::new();
        for agent in self.agents {
            records.extend(agent.await.expect("the agent task should not panic"));
        }
        records
    }
}

/// Returns the median, the 99th percentile and the maximum of the durations.
pub fn percentiles(durations: impl IntoIterator<Item = Duration>) -> [Duration; 3] {
    let mut durations: Vec<Duration> = durations.into_iter().collect();
    durations.sort_unstable();
    let last = durations.len().saturating_sub(1);
    [50, 99, 100].map(|percent| durations.get(last * percent / 100).copied().unwrap_or_default())
}

/// Runs one agent until `stop` is set, and returns the records of its calls.
async fn agent(client: Client, config: LoadConfig, stop: Arc<AtomicBool>) -> Vec<CallRecord> {
    let mut records: Vec<CallRecord> = Vec::new();
    let mut session: Option<String> = None;
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        let Some(id) = session.clone() else {
            let registration = Registration {
                organization: "acme".to_owned(),
                agent: "bot-1".to_owned(),
                ..Registration::default()
            };
            match client.register(&registration).await {
                Ok(registered) => {
                    session = Some(registered.session_id);
                    number = 0;
                }
                Err(_unavailable) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
            continue;
        };
        number += 1;
        let request = sp::PreExecRequest {
            session_id: id,
            call_number: number,
            tool_name: "search".to_owned(),
            params_json: format!("{{\"page\":{number}}}").into_bytes(),
            estimated_cost_nanos: Some(config.cost_nanos),
            nonce: nonce(),
            request_id: request_id(),
            ..sp::PreExecRequest::default()
        };
        let mut record = CallRecord::new(request);
        // Retry the same request until it gets a response or the load is stopped.
        while record.send(&client).await.is_none() && !stop.load(Ordering::Relaxed) {
            tokio::time::sleep(config.pause).await;
        }
        if config.repeat && number % 3 == 0 {
            record.send(&client).await;
        }
        let allowed = record
            .responses
            .first()
            .is_some_and(|first| first.response.verdict() == sp::Verdict::Allow);
        if config.settle && allowed && number % 2 == 0 {
            let report = sp::PostExecNotification {
                session_id: record.request.session_id.clone(),
                call_number: number,
                actual_cost_nanos: Some(config.cost_nanos / 2),
                success: true,
                ..sp::PostExecNotification::default()
            };
            // Ignore errors. If the report is lost, the estimated cost is charged after a timeout.
            let _lost = client.post_exec(&report).await;
            // Resend the call again, to test a retry that arrives after the outcome report.
            if config.repeat {
                record.send(&client).await;
            }
        }
        // A session whose circuit breaker has tripped stays blocked, so register a new one.
        if record
            .responses
            .last()
            .is_some_and(|last| last.response.reason == "circuit_open")
        {
            session = None;
        }
        records.push(record);
        tokio::time::sleep(config.pause).await;
    }
    records
}

//! `haltgate bench`: runs the authorize-v1 workload on a temporary three-node cluster and checks
//! every verdict.
//!
//! The load is a closed loop (one request at a time per connection), an open loop (a fixed rate) or
//! pipelined over streams. docs/internals/benchmark-method.md describes the workload.

mod resource_usage;
mod sessions;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use decision::Digest;
use serde_json::json;
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wire::proto::shackle::v1 as sp;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use workload::{Call, Calls, Decider, Measurements, Pool, SharedCounters, Verdict, run_closed_loop};

use crate::args::{Bench, Output};
use crate::command::development::process_cluster::ProcessCluster;
use crate::error::CliError;
use crate::output;

use resource_usage::ResourceUsage;
use sessions::Sessions;

const NODES: usize = 3;
/// The maximum number of in-flight calls per connection in an open loop. Further calls are delayed,
/// and the delay counts toward their latency.
const IN_FLIGHT_MAX: usize = 256;
/// Disables the rate limits, so that they do not affect the setup or the measurement.
const SETTINGS: &str = "\n[limits]\nregisters_per_second_per_address = 0\ncalls_per_second_per_identity = 0\n\
     calls_per_second_per_session = 0\n";

pub async fn run(args: Bench, output: Output) -> Result<(), CliError> {
    if args.connections == 0 || args.seconds == 0 || args.repeat == 0 || args.repeat > 4 {
        return Err(CliError::usage(
            "--connections and --seconds must be greater than 0, and --repeat must be from 1 to 4",
        ));
    }
    let mut cluster = ProcessCluster::prepare("bench", NODES, SETTINGS)?;
    let measured = measure(&mut cluster, &args).await;
    if measured.is_err() {
        cluster.print_logs();
    }
    report(&args, output, measured?)
}

/// The measurements of a run.
struct RunResult {
    measured: Measurements,
    usage: ResourceUsage,
    /// Registrations per second while the healthy sessions were opened.
    registered_s: u128,
}

/// Sets up the cluster and the sessions, and then runs the timed workload.
async fn measure(cluster: &mut ProcessCluster, args: &Bench) -> Result<RunResult, CliError> {
    for index in cluster.indexes() {
        cluster.spawn(index)?;
    }
    cluster.bootstrap().await?;
    let sessions = sessions::open(cluster, args).await?;
    let shared = Arc::new(SharedCounters::default());
    let connections = usize::try_from(args.connections).unwrap_or(usize::MAX);
    // This task also waits at the barrier, because it measures the resource usage.
    let barrier = Arc::new(Barrier::new(connections.saturating_add(1)));
    let (warmup, window) = (
        Duration::from_secs(args.warmup_seconds),
        Duration::from_secs(args.seconds),
    );
    let endpoints = cluster.layout.endpoints();
    let mut connections = Vec::new();
    for (number, endpoint) in (0..u64::from(args.connections)).zip(endpoints.iter().cycle()) {
        let credentials = cluster.layout.credentials("sidecar")?;
        let nodes = client::Pool::open(std::slice::from_ref(endpoint), &credentials)?;
        let channel = nodes.channel();
        let connection = Connection {
            node: Node {
                echo: args.echo.then(|| HealthClient::new(channel.clone())),
                client: ShackleDaemonClient::new(channel),
                sessions: Arc::clone(&sessions),
            },
            calls: Calls::new(
                number,
                u64::from(args.connections),
                args.repeat,
                args.hot,
                Arc::clone(&shared),
            ),
        };
        let schedule = match (args.stream, args.rate) {
            (0, 0) => Schedule::ClosedLoop,
            (0, rate) => Schedule::OpenLoop {
                first: Duration::from_secs(number) / rate,
                interval: Duration::from_secs(1) * args.connections / rate,
            },
            (in_flight, _) => Schedule::Stream(in_flight),
        };
        connections.push(tokio::spawn(connection.run(
            schedule,
            barrier.clone(),
            warmup,
            window,
        )));
    }
    barrier.wait().await;
    tokio::time::sleep(warmup).await;
    let leader = cluster.process_id(cluster.leader().await?).unwrap_or_default();
    output::note(&format!("measurement started; the leader is process {leader}"));
    let before = ResourceUsage::measure(cluster).await?;
    tokio::time::sleep(window).await;
    let usage = ResourceUsage::measure(cluster).await?.since(before);
    let mut all = Measurements::default();
    for connection in connections {
        all.merge(connection.await.map_err(CliError::failure)?);
    }
    Ok(RunResult {
        measured: all,
        usage,
        registered_s: sessions.registered_s,
    })
}

fn report(args: &Bench, output: Output, result: RunResult) -> Result<(), CliError> {
    let RunResult {
        measured,
        usage,
        registered_s,
    } = result;
    let is_valid = measured.is_valid();
    let mut result = json!({
        "workload": match (args.echo, args.hot) {
            (true, _) => "echo",
            (false, true) => "authorize-v1-hot",
            (false, false) => "authorize-v1-org",
        },
        "durability": "D2",
        "connections": args.connections,
        "stream": args.stream,
        "rate": args.rate,
        "seconds": args.seconds,
        "usage_per_verdict": usage.per_verdict(measured.count()),
        "idle": args.idle,
        "registered_s": registered_s,
        "leader_resident_kib": usage.leader_resident_kib,
        "unsealed": usage.unsealed,
    });
    if let Some(result) = result.as_object_mut() {
        result.extend(measured.summary(Duration::from_secs(args.seconds)));
    }
    output::object(output, &result, "");
    if is_valid {
        Ok(())
    } else {
        Err(CliError::failure(
            "the run is invalid: it had unexpected verdicts, errors or no completed calls",
        ))
    }
}

struct Connection {
    node: Node,
    calls: Calls,
}

/// The clients through which a connection sends its requests.
#[derive(Clone)]
struct Node {
    client: ShackleDaemonClient<tonic::transport::Channel>,
    echo: Option<HealthClient<tonic::transport::Channel>>,
    sessions: Arc<Sessions>,
}

/// When a connection sends its next request.
#[derive(Debug, Clone, Copy)]
enum Schedule {
    /// After the previous response has arrived.
    ClosedLoop,
    /// On a fixed schedule, regardless of responses.
    OpenLoop { first: Duration, interval: Duration },
    /// Whenever fewer than this many requests are in flight on the stream.
    Stream(usize),
}

impl Connection {
    async fn run(
        mut self,
        schedule: Schedule,
        barrier: Arc<Barrier>,
        warmup: Duration,
        window: Duration,
    ) -> Measurements {
        // Establish the connection before the measurement starts.
        let first = sp::GetSessionStateRequest {
            session_id: self.node.sessions.id(Pool::Healthy, 0),
            allow_stale: true,
        };
        let opened = self.node.client.get_session_state(first).await;
        barrier.wait().await;
        let start = Instant::now() + warmup;
        let end = start + window;
        let mut measured = match schedule {
            Schedule::ClosedLoop => run_closed_loop(&mut self.node, &mut self.calls, start, end).await,
            Schedule::OpenLoop { first, interval } => {
                self.run_open_loop(Instant::now() + first, interval, start, end)
                    .await
            }
            Schedule::Stream(in_flight) => self.run_stream(in_flight, start, end).await,
        };
        if let Err(status) = opened {
            measured.record_error(describe(&status));
        }
        measured
    }

    /// Latency is measured from each call's scheduled time, which avoids coordinated omission.
    async fn run_open_loop(
        &mut self,
        mut due: Instant,
        interval: Duration,
        start: Instant,
        end: Instant,
    ) -> Measurements {
        let (mut measured, mut in_flight) = (Measurements::default(), JoinSet::new());
        loop {
            tokio::select! {
                biased;
                Some(done) = in_flight.join_next() => match done {
                    Ok((pool, due, Ok(verdict))) => measured.record(pool, verdict, due, start),
                    Ok((_, due, Err(status))) if is_overload(&status) => measured.record_rejection(due, start),
                    Ok((.., Err(status))) => measured.record_error(describe(&status)),
                    Err(error) => measured.record_error(error),
                },
                () = tokio::time::sleep_until(due.into()), if due < end && in_flight.len() < IN_FLIGHT_MAX => {
                    let (mut node, call) = (self.node.clone(), self.calls.next());
                    in_flight.spawn(async move { (call.pool, due, node.send(&call).await) });
                    due += interval;
                }
                else => return measured,
            }
        }
    }

    async fn run_stream(&mut self, max_in_flight: usize, start: Instant, end: Instant) -> Measurements {
        let mut measured = Measurements::default();
        let streaming = self.drive_stream(&mut measured, max_in_flight, start, end);
        if let Err(status) = streaming.await {
            measured.record_error(describe(&status));
        }
        measured
    }

    async fn drive_stream(
        &mut self,
        measured: &mut Measurements,
        max_in_flight: usize,
        start: Instant,
        end: Instant,
    ) -> Result<(), tonic::Status> {
        let ended = || tonic::Status::unavailable("the stream has ended");
        let (sender, receiver) = tokio::sync::mpsc::channel(max_in_flight);
        let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut responses = self.node.client.pre_exec_stream(receiver).await?.into_inner();
        let mut in_flight = VecDeque::new();
        while Instant::now() < end {
            while in_flight.len() < max_in_flight {
                let call = self.calls.next();
                in_flight.push_back((call.pool, Instant::now()));
                let request = build_request(&self.node.sessions, &call);
                sender.send(request).await.map_err(|_closed| ended())?;
            }
            let response = responses.message().await?.ok_or_else(ended)?;
            let (pool, since) = in_flight.pop_front().ok_or_else(ended)?;
            measured.record(pool, Some(verdict(response)), since, start);
        }
        Ok(())
    }
}

impl Decider for Node {
    type Error = tonic::Status;

    async fn decide(&mut self, call: Call) -> Result<Option<Verdict>, tonic::Status> {
        self.send(&call).await
    }
}

impl Node {
    async fn send(&mut self, call: &Call) -> Result<Option<Verdict>, tonic::Status> {
        match &mut self.echo {
            Some(echo) => echo.check(HealthCheckRequest::default()).await.map(|_| None),
            None => {
                let response = self.client.pre_exec(build_request(&self.sessions, call)).await;
                response.map(|response| Some(verdict(response.into_inner())))
            }
        }
    }
}

fn build_request(sessions: &Sessions, call: &Call) -> sp::PreExecRequest {
    let (tool_params_hash, params_json) = match sessions.send_params {
        true => {
            let start = format!(
                r#"{{"command":"grep -rn timeout src/main.rs","of":{},"why":"Find where it is set"#,
                call.params
            );
            (Vec::new(), format!("{start:.<198}\"}}").into_bytes())
        }
        false => (
            Digest::sha256(call.params.as_bytes()).as_bytes().to_vec(),
            Vec::new(),
        ),
    };
    sp::PreExecRequest {
        session_id: sessions.id(call.pool, call.session),
        call_number: call.number,
        tool_name: call.tool.to_owned(),
        tool_params_hash,
        params_json,
        estimated_cost_usd: 0.001,
        nonce: call.nonce,
        ..sp::PreExecRequest::default()
    }
}

fn verdict(response: sp::PreExecResponse) -> Verdict {
    Verdict {
        allows: response.verdict() == sp::Verdict::Allow,
        reason: response.reason,
    }
}

/// Returns whether the call was shed because of overload. A full queue returns a short retry delay,
/// but an unreachable or leaderless node does not.
fn is_overload(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unavailable
        && (1..=100).contains(&wire::RpcError::from_status(status).retry_after_ms)
}

fn describe(status: &tonic::Status) -> String {
    format!("{}: {}", status.code(), status.message())
}

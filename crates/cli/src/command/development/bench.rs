//! `haltgate bench`: the workload authorize-v1 (docs/internals/benchmark-method.md) on three nodes of its own, every verdict checked:
//! one request after another on each connection, at a given rate, or in streams.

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
use workload::{Call, Calls, Decider, Measured, Pool, Shared, Verdict, ask};

use crate::args::{Bench, Output};
use crate::error::CliError;
use crate::output;
use crate::process_cluster::Running;

use resource_usage::Spent;
use sessions::Sessions;

const NODES: usize = 3;
/// Calls of one connection in an open loop; the next ones wait, and are late for it.
const UNDER_WAY_MAX: usize = 256;
/// Sessions are registered as fast as the nodes can.
const SETTINGS: &str = "\n[limits]\nregisters_per_second_per_address = 0\ncalls_per_second_per_identity = 0\n\
     calls_per_second_per_session = 0\n";

pub async fn run(args: Bench, output: Output) -> Result<(), CliError> {
    if args.connections == 0 || args.seconds == 0 || args.repeat == 0 || args.repeat > 4 {
        return Err(CliError::usage(
            "--connections and --seconds must be above 0, --repeat 1 to 4",
        ));
    }
    let mut cluster = Running::prepare("bench", NODES, SETTINGS)?;
    let measured = measure(&mut cluster, &args).await;
    if measured.is_err() {
        cluster.print_logs();
    }
    report(&args, output, measured?)
}

/// What came of a run.
struct Ran {
    measured: Measured,
    spent: Spent,
    /// Registrations a second, of the healthy sessions.
    registered_s: u128,
}

/// Sets up, which is not timed, and runs.
async fn measure(cluster: &mut Running, args: &Bench) -> Result<Ran, CliError> {
    for place in cluster.places() {
        cluster.spawn(place)?;
    }
    cluster.form().await?;
    let sessions = sessions::open(cluster, args).await?;
    let shared = Arc::new(Shared::default());
    let connections = usize::try_from(args.connections).unwrap_or(usize::MAX);
    // The last one counts what the run takes.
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
        let pace = match (args.stream, args.rate) {
            (0, 0) => Pace::Answers,
            (0, rate) => Pace::Clock {
                first: Duration::from_secs(number) / rate,
                every: Duration::from_secs(1) * args.connections / rate,
            },
            (in_flight, _) => Pace::Stream(in_flight),
        };
        connections.push(tokio::spawn(connection.run(
            pace,
            barrier.clone(),
            warmup,
            window,
        )));
    }
    barrier.wait().await;
    tokio::time::sleep(warmup).await;
    let leader = cluster.process_id(cluster.leader().await?).unwrap_or_default();
    output::note(&format!("the clock runs; process {leader} leads"));
    let before = Spent::so_far(cluster).await?;
    tokio::time::sleep(window).await;
    let spent = Spent::so_far(cluster).await?.since(before);
    let mut all = Measured::default();
    for connection in connections {
        all.add(
            connection
                .await
                .map_err(CliError::failure)?,
        );
    }
    Ok(Ran {
        measured: all,
        spent,
        registered_s: sessions.registered_s,
    })
}

fn report(args: &Bench, output: Output, ran: Ran) -> Result<(), CliError> {
    let Ran {
        measured,
        spent,
        registered_s,
    } = ran;
    let counts = measured.counts();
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
        "spent_each": spent.each(measured.count()),
        "idle": args.idle,
        "registered_s": registered_s,
        "leader_resident_kib": spent.leader_resident_kib,
        "unsealed": spent.unsealed,
    });
    if let Some(result) = result.as_object_mut() {
        result.extend(measured.figures(Duration::from_secs(args.seconds)));
    }
    output::object(output, &result, "");
    if counts {
        Ok(())
    } else {
        Err(CliError::failure(
            "the run does not count: mismatches, errors, or no operation at all",
        ))
    }
}

struct Connection {
    node: Node,
    calls: Calls,
}

/// Whom a connection asks.
#[derive(Clone)]
struct Node {
    client: ShackleDaemonClient<tonic::transport::Channel>,
    echo: Option<HealthClient<tonic::transport::Channel>>,
    sessions: Arc<Sessions>,
}

/// When a connection asks next.
#[derive(Debug, Clone, Copy)]
enum Pace {
    /// Once it was answered.
    Answers,
    /// At its times, answered or not: an open loop.
    Clock { first: Duration, every: Duration },
    /// With so many questions under way.
    Stream(usize),
}

impl Connection {
    async fn run(
        mut self,
        pace: Pace,
        barrier: Arc<Barrier>,
        warmup: Duration,
        window: Duration,
    ) -> Measured {
        // The connection is open before the clock starts.
        let first = sp::GetSessionStateRequest {
            session_id: self.node.sessions.id(Pool::Healthy, 0),
            allow_stale: true,
        };
        let opened = self.node.client.get_session_state(first).await;
        barrier.wait().await;
        let start = Instant::now() + warmup;
        let end = start + window;
        let mut measured = match pace {
            Pace::Answers => ask(&mut self.node, &mut self.calls, start, end).await,
            Pace::Clock { first, every } => self.by_clock(Instant::now() + first, every, start, end).await,
            Pace::Stream(in_flight) => self.in_stream(in_flight, start, end).await,
        };
        if let Err(status) = opened {
            measured.error(words(&status));
        }
        measured
    }

    /// A call that this process is too slow to send in time is as late as its answer says.
    async fn by_clock(
        &mut self,
        mut due: Instant,
        every: Duration,
        start: Instant,
        end: Instant,
    ) -> Measured {
        let (mut measured, mut under_way) = (Measured::default(), JoinSet::new());
        loop {
            tokio::select! {
                biased;
                Some(done) = under_way.join_next() => match done {
                    Ok((pool, due, Ok(verdict))) => measured.take(pool, verdict, due, start),
                    Ok((_, due, Err(status))) if is_refusal(&status) => measured.refused(due, start),
                    Ok((.., Err(status))) => measured.error(words(&status)),
                    Err(error) => measured.error(error.to_string()),
                },
                () = tokio::time::sleep_until(due.into()), if due < end && under_way.len() < UNDER_WAY_MAX => {
                    let (mut node, call) = (self.node.clone(), self.calls.next());
                    under_way.spawn(async move { (call.pool, due, node.ask(&call).await) });
                    due += every;
                }
                else => return measured,
            }
        }
    }

    async fn in_stream(&mut self, most: usize, start: Instant, end: Instant) -> Measured {
        let mut measured = Measured::default();
        let streaming = self.answers_in_stream(&mut measured, most, start, end);
        if let Err(status) = streaming.await {
            measured.error(words(&status));
        }
        measured
    }

    async fn answers_in_stream(
        &mut self,
        measured: &mut Measured,
        most: usize,
        start: Instant,
        end: Instant,
    ) -> Result<(), tonic::Status> {
        let ended = || tonic::Status::unavailable("the stream has ended");
        let (questions, asked) = tokio::sync::mpsc::channel(most);
        let asked = tokio_stream::wrappers::ReceiverStream::new(asked);
        let mut answers = self.node.client.pre_exec_stream(asked).await?.into_inner();
        let mut under_way = VecDeque::new();
        while Instant::now() < end {
            while under_way.len() < most {
                let call = self.calls.next();
                under_way.push_back((call.pool, Instant::now()));
                let question = question(&self.node.sessions, &call);
                questions.send(question).await.map_err(|_closed| ended())?;
            }
            let answer = answers.message().await?.ok_or_else(ended)?;
            let (pool, since) = under_way.pop_front().ok_or_else(ended)?;
            measured.take(pool, Some(verdict(answer)), since, start);
        }
        Ok(())
    }
}

impl Decider for Node {
    async fn decide(&mut self, call: Call) -> Result<Option<Verdict>, String> {
        self.ask(&call).await.map_err(|status| words(&status))
    }
}

impl Node {
    async fn ask(&mut self, call: &Call) -> Result<Option<Verdict>, tonic::Status> {
        match &mut self.echo {
            Some(echo) => echo.check(HealthCheckRequest::default()).await.map(|_| None),
            None => {
                let question = question(&self.sessions, call);
                let answered = self.client.pre_exec(question).await;
                answered.map(|answer| Some(verdict(answer.into_inner())))
            }
        }
    }
}

fn question(sessions: &Sessions, call: &Call) -> sp::PreExecRequest {
    let (tool_params_hash, params_json) = match sessions.bring_arguments {
        true => {
            let start = format!(
                r#"{{"command":"grep -rn timeout src/main.rs","of":{},"why":"Find where it is set"#,
                call.params
            );
            (Vec::new(), format!("{start:.<198}\"}}").into_bytes())
        }
        false => (Digest::of(call.params.as_bytes()).as_bytes().to_vec(), Vec::new()),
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

fn verdict(answer: sp::PreExecResponse) -> Verdict {
    Verdict {
        allows: answer.verdict() == sp::Verdict::Allow,
        reason: answer.reason,
    }
}

/// A full queue says when to come again, and soon; a node that is gone, or has no leader, does not.
fn is_refusal(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unavailable
        && (1..=100).contains(&wire::RpcError::from_status(status).retry_after_ms)
}

fn words(status: &tonic::Status) -> String {
    format!("{}: {}", status.code(), status.message())
}

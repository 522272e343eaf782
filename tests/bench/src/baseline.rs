//! Runs the `authorize-v1` workload against Redis or etcd, as a baseline for Haltgate's results.
//!
//! Each implementation uses the approach that the system's documentation recommends.
//! `scripts/bench/cluster` starts the servers.
//!
//! The workload sends tool calls, which the system under test must allow or deny and then record.

mod etcd;
mod redis;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Subcommand;
use haltgate_terminal::output::outln;
use tokio::sync::Barrier;

use crate::call_generator::{Calls, SharedCounters};
use crate::closed_loop::{Decider, run_closed_loop};
use crate::measurements::Measurements;

/// Run the authorize-v1 benchmark against Redis or etcd, and print the results as one line of
/// JSON.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The number of concurrent connections.
    #[arg(long, global = true, default_value_t = 64)]
    connections: u32,
    /// The duration of the measurement, in seconds.
    #[arg(long, global = true, default_value_t = 8)]
    seconds: u64,
    /// The number of this repetition, starting at 1. Each repetition uses different calls and
    /// nonces.
    #[arg(long, global = true, default_value_t = 1)]
    repeat: u64,
    #[command(subcommand)]
    target: Target,
}

#[derive(Debug, Subcommand)]
enum Target {
    /// Benchmark Redis, with one atomic Lua script per call.
    Redis { address: String },
    /// Benchmark etcd, with one transaction per call and session state cached in the client.
    Etcd {
        /// The server URLs, such as `https://127.0.0.1:2379`. All connections go to the leader
        /// among them, unless `--spread` is given.
        #[arg(required = true)]
        endpoints: Vec<String>,
        /// A directory with `ca.pem`, `client.pem` and `client.key`.
        #[arg(long)]
        certificates: PathBuf,
        /// Assign the connections to all servers round-robin.
        #[arg(long)]
        spread: bool,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("cannot connect: {0:?}")]
    Transport(#[from] tonic::transport::Error),
    #[error(transparent)]
    Rpc(#[from] tonic::Status),
    #[error("unexpected response from the server: {0:?}")]
    Response(String),
    #[error("none of the given etcd servers is the leader; list all members of the cluster")]
    NoLeader,
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

pub async fn run(args: &Args) -> Result<(), Box<dyn std::error::Error>> {
    let measurements = match &args.target {
        Target::Redis { address } => redis(args, address).await?,
        Target::Etcd {
            endpoints,
            certificates,
            spread,
        } => etcd(args, endpoints, certificates, *spread).await?,
    };
    let is_valid = measurements.is_valid();
    let summary = measurements.summary(Duration::from_secs(args.seconds));
    outln!("{}", serde_json::Value::Object(summary));
    if !is_valid {
        return Err("the run is invalid: it had unexpected verdicts, errors or no completed calls".into());
    }
    Ok(())
}

async fn redis(args: &Args, address: &str) -> Result<Measurements, Error> {
    redis::prepare(address).await?;
    let mut deciders = Vec::new();
    for _ in 0..args.connections {
        deciders.push(redis::Connection::open(address).await?);
    }
    measure(args, deciders).await
}

async fn etcd(
    args: &Args,
    endpoints: &[String],
    certificates: &Path,
    spread: bool,
) -> Result<Measurements, Error> {
    if let Some(first) = endpoints.first() {
        etcd::prepare(etcd::connect(first, certificates).await?).await?;
    }
    let targets = match spread {
        true => endpoints,
        false => std::slice::from_ref(etcd::find_leader(endpoints, certificates).await?),
    };
    let mut deciders = Vec::new();
    for (endpoint, _) in targets.iter().cycle().zip(0..args.connections) {
        deciders.push(etcd::Connection::new(
            etcd::connect(endpoint, certificates).await?,
        ));
    }
    measure(args, deciders).await
}

/// Sends calls on all connections concurrently, and returns the merged measurements.
async fn measure<D: Decider + 'static>(args: &Args, deciders: Vec<D>) -> Result<Measurements, Error> {
    let shared = Arc::new(SharedCounters::default());
    let barrier = Arc::new(Barrier::new(deciders.len()));
    let window = Duration::from_secs(args.seconds);
    let connections = u64::from(args.connections);
    let tasks = (0..connections).zip(deciders).map(|(number, mut decider)| {
        // `false` spreads the calls over many sessions instead of making them contend for one.
        let mut calls = Calls::new(number, connections, args.repeat, false, Arc::clone(&shared));
        let barrier = Arc::clone(&barrier);
        tokio::spawn(async move {
            barrier.wait().await;
            let start = Instant::now() + crate::closed_loop::WARMUP;
            run_closed_loop(&mut decider, &mut calls, start, start + window).await
        })
    });
    let mut total = Measurements::default();
    // Collecting the iterator starts all tasks. They would otherwise never pass the barrier.
    for task in tasks.collect::<Vec<_>>() {
        total.merge(task.await?);
    }
    Ok(total)
}

//! authorize-v1 on systems of others, each as its documentation has one write it: what Haltgate's figures are compared with.
//! `scripts/bench` starts the servers.

mod etcd;
mod redis;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use tokio::sync::Barrier;
use workload::{Calls, Decider, Measured, Shared, ask};

/// Measures authorize-v1 on a system that runs already, and prints one line of JSON.
#[derive(Debug, Parser)]
struct Args {
    #[arg(long, global = true, default_value_t = 64)]
    connections: u32,
    #[arg(long, global = true, default_value_t = 8)]
    seconds: u64,
    /// Calls before the clock starts.
    #[arg(long, global = true, default_value_t = 2)]
    warmup_seconds: u64,
    /// 1, 2, 3 …: the repeat, which changes the calls and their nonces.
    #[arg(long, global = true, default_value_t = 1)]
    repeat: u64,
    #[command(subcommand)]
    target: Target,
}

#[derive(Debug, Subcommand)]
enum Target {
    /// One atomic script a call.
    Redis { address: String },
    /// One transaction a call, by callers that keep the state of their sessions.
    Etcd {
        /// Such as `https://127.0.0.1:2379`; connections take them in turn.
        #[arg(required = true)]
        endpoints: Vec<String>,
        /// A directory with `ca.pem`, `client.pem` and `client.key`.
        #[arg(long)]
        certificates: PathBuf,
    },
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    let args = Args::parse();
    let measured = match &args.target {
        Target::Redis { address } => redis(&args, address).await,
        Target::Etcd {
            endpoints,
            certificates,
        } => etcd(&args, endpoints, certificates).await,
    };
    let (counts, figures) = match measured {
        Ok(measured) => (
            measured.counts(),
            measured.figures(Duration::from_secs(args.seconds)),
        ),
        Err(why) => {
            eprintln!("{why}");
            return std::process::ExitCode::FAILURE;
        }
    };
    println!("{}", serde_json::Value::Object(figures));
    if counts {
        std::process::ExitCode::SUCCESS
    } else {
        std::process::ExitCode::FAILURE
    }
}

async fn redis(args: &Args, address: &str) -> Result<Measured, String> {
    redis::prepare(address).await?;
    let mut deciders = Vec::new();
    for _ in 0..args.connections {
        deciders.push(redis::Connection::open(address).await?);
    }
    run(args, deciders).await
}

async fn etcd(args: &Args, endpoints: &[String], certificates: &std::path::Path) -> Result<Measured, String> {
    let mut channels = Vec::new();
    for endpoint in endpoints {
        channels.push(etcd::connect(endpoint, certificates).await?);
    }
    if let Some(first) = channels.first() {
        etcd::prepare(first.clone()).await?;
    }
    let mut deciders = Vec::new();
    for endpoint in endpoints
        .iter()
        .cycle()
        .zip(0..args.connections)
        .map(|(endpoint, _)| endpoint)
    {
        deciders.push(etcd::Caller::new(etcd::connect(endpoint, certificates).await?));
    }
    run(args, deciders).await
}

async fn run<D: Decider + 'static>(args: &Args, deciders: Vec<D>) -> Result<Measured, String> {
    let shared = Arc::new(Shared::default());
    let barrier = Arc::new(Barrier::new(deciders.len()));
    let (warmup, window) = (
        Duration::from_secs(args.warmup_seconds),
        Duration::from_secs(args.seconds),
    );
    let connections = u64::from(args.connections);
    let asking = (0..connections).zip(deciders).map(|(number, mut decider)| {
        let mut calls = Calls::new(number, connections, args.repeat, false, Arc::clone(&shared));
        let barrier = Arc::clone(&barrier);
        tokio::spawn(async move {
            barrier.wait().await;
            let start = Instant::now() + warmup;
            ask(&mut decider, &mut calls, start, start + window).await
        })
    });
    let mut all = Measured::default();
    for asking in asking.collect::<Vec<_>>() {
        all.add(asking.await.map_err(|error| error.to_string())?);
    }
    Ok(all)
}

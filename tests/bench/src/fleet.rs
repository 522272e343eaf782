//! Simulates many agents, each of which behaves like one process that uses the Python SDK.
//!
//! This command only generates the load and prints its events.
//! `tests/support/fleet.py` starts it and the nodes, and evaluates the events.

mod agent;
mod client;
mod connection;
mod event;
mod watcher;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::agent::{Agent, Workload};
use self::connection::Cluster;
use self::event::Log;

/// The time for which an exiting SDK keeps sending its reports.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Simulate agents until standard input is closed, and print one line of JSON for each event.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The HTTPS addresses of the nodes, such as 127.0.0.1:8443.
    #[arg(required = true)]
    nodes: Vec<SocketAddr>,
    /// The cluster's CA certificate.
    #[arg(long)]
    ca: PathBuf,
    /// The API key that all agents share.
    #[arg(long, env = "HALTGATE_API_KEY", hide_env_values = true)]
    api_key: String,
    /// The number of agents.
    #[arg(long)]
    agents: u32,
    /// The number that identifies the first agent in events.
    #[arg(long)]
    first_agent: u32,
    /// The time over which the agents start, in milliseconds.
    #[arg(long)]
    start_ms: u64,
    #[command(flatten)]
    workload: Workload,
}

pub async fn run(args: Args) -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Arc::new(Cluster::new(args.nodes, &args.ca, &args.api_key)?);
    let (stop, stopped) = watch::channel(());
    let arrivals = Arc::new(Notify::new());
    let (mut agents, now) = (JoinSet::new(), Instant::now());
    for index in 0..args.agents {
        let log = Log::new(args.first_agent + index);
        let agent = Agent::new(Arc::clone(&cluster), args.workload.clone(), log);
        let start_at = now + Duration::from_millis(args.start_ms) * index / args.agents;
        agents.spawn(agent.run(start_at, Arc::clone(&arrivals), stopped.clone()));
    }
    // Each line wakes the agent that has been free for the longest time. `Notify` stores at most
    // one notification, so no backlog builds up while all agents are busy.
    let read_arrivals = move || -> std::io::Result<()> {
        for line in std::io::stdin().lines() {
            line?;
            arrivals.notify_one();
        }
        Ok(())
    };
    tokio::task::spawn_blocking(read_arrivals).await??;
    drop(stop);
    timeout(EXIT_TIMEOUT, agents.join_all())
        .await
        .map_err(|_| "some agents could not deliver their last reports")?;
    Ok(())
}

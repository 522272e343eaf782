//! Simulates separate hosts on one machine. Each node has a separate network namespace, disk and
//! clock.
//!
//! ```text
//!   node 1 (10.0.1.2) ─┐
//!   node 2 (10.0.2.2) ─┼─ this process's namespace: all clients, and the router
//!   node 3 (10.0.3.2) ─┘  that drops and delays packets
//! ```
//!
//! A [`Testbed`] is a cluster that runs on such hosts. It must only be built inside the network,
//! mount and PID namespaces that `main.rs` creates for it. The kernel then removes the nodes,
//! mounts, loop devices and firewall rules when the process exits, even if it crashes.
//!
//! The cluster has two test organizations (tenants). The background load belongs to `acme`, whose
//! calls are often denied because it is halted or has run out of budget. Faults and recovery probes
//! use `globex`, which is never halted and has a large budget.

pub mod clock_and_fsync_control;
pub mod disk;
pub mod host;
pub mod net;

use std::process::Command;
use std::time::{Duration, Instant};

use haltgate_client::{Client, Pool, Registration, request_id};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use host::Host;
use tokio::runtime::Runtime;

use crate::background_load::CallRecord;
use crate::cluster::Cluster;
use crate::grpc_requests::search_call;

/// The maximum time to wait for an expected condition. It allows for a heavily loaded machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for one request to one node.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Node settings under which Raft logs are purged and caches fill up within a short run.
const SETTINGS: &str = "[raft]\nsnapshot_every = 1000\nretained_entries = 100\n\
                        [limits]\ncache_mib = 16\n";

/// A running cluster whose network, disks and clocks can be manipulated.
#[derive(Debug)]
pub struct Testbed {
    /// The hosts. They must be dropped before `cluster`, whose directory contains their disks.
    pub hosts: Vec<Host>,
    /// The cluster's files and clients. The node processes are owned by `hosts`.
    pub cluster: Cluster,
    /// An admin connection to each node.
    admins: Vec<Pool>,
    /// The runtime for all clients.
    pub runtime: Runtime,
}

impl Testbed {
    /// Creates the hosts, starts a node on each and initializes the cluster.
    pub fn build(nodes: usize) -> Self {
        assert_eq!(
            std::process::id(),
            1,
            "a testbed must be built in a new PID namespace; use `chaos run`"
        );
        let runtime = Runtime::new().expect("the Tokio runtime should start");
        let mut cluster = Cluster::configure(nodes, SETTINGS);
        net::init_router();
        clock_and_fsync_control::compile(cluster.dir());
        let hosts: Vec<Host> = (0..nodes).map(|node| Host::new(&mut cluster, node)).collect();
        hosts.iter().for_each(Host::start);
        cluster.init();
        let runtime_guard = runtime.enter();
        let admins = (0..nodes).map(|node| cluster.pool_on(node, "admin")).collect();
        drop(runtime_guard);
        Self {
            hosts,
            cluster,
            admins,
            runtime,
        }
    }

    /// Returns the indexes of all nodes.
    pub fn nodes(&self) -> std::ops::Range<usize> {
        0..self.hosts.len()
    }

    /// Returns a node's status, or `None` if the node does not respond.
    pub fn status(&self, node: usize, with_state_hash: bool) -> Option<admin::ClusterStatusResponse> {
        let request = admin::ClusterStatusRequest { with_state_hash };
        self.runtime
            .block_on(self.admins[node].call(&request, RPC_TIMEOUT))
            .ok()
    }

    /// Waits until a node is the leader, and returns its index.
    pub fn wait_for_leader(&self) -> usize {
        let is_leader = |node: &usize| {
            let status = self.status(*node, false);
            status.is_some_and(|status| status.leader_id == status.raft_id)
        };
        wait_for("a leader", || {
            self.nodes().find(is_leader).ok_or("no node is the leader")
        })
    }

    /// Requests a snapshot from a node, ignoring errors.
    pub fn snapshot(&self, node: usize) {
        let request = admin::ClusterSnapshotRequest {
            request_id: request_id(),
        };
        let _ignored = self
            .runtime
            .block_on(self.admins[node].call(&request, RPC_TIMEOUT));
    }

    /// Waits until every node is a ready voter and has the complete audit chain.
    pub fn wait_healthy(&self) {
        for node in self.nodes() {
            wait_for(&format!("node {} to become healthy", node + 1), || {
                assert!(
                    !self.hosts[node].has_exited(),
                    "node {} exited unexpectedly",
                    node + 1
                );
                let status = self.status(node, false).ok_or("no response")?;
                let is_healthy = |member: &admin::Member| member.voter && member.missing_entries == 0;
                let is_self = |member: &admin::Member| member.raft_id == status.raft_id;
                let all_healthy = status.members.len() == self.hosts.len()
                    && status.members.iter().all(is_healthy)
                    && status.members.iter().any(is_self);
                match status.ready && !status.membership_changing && all_healthy {
                    true => Ok(()),
                    false => Err(format!("{status:?}")),
                }
            });
        }
    }

    /// Runs a CLI command as the admin, retrying until it succeeds.
    pub fn run_admin_command(&self, args: &[&str]) {
        wait_for(&format!("`haltgate {}` to succeed", args.join(" ")), || {
            let output = self.cluster.cli("admin", args);
            match output.status.success() {
                true => Ok(()),
                false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
            }
        });
    }

    /// Returns a client that connects to one node as an agent of the organization `globex`, whose
    /// certificate is named `other`.
    pub fn globex_agent(&self, node: usize) -> Client {
        self.cluster.client_on(node, "other").timeout(RPC_TIMEOUT)
    }

    /// Sends a call from the organization `globex` to a node, retrying until there is a verdict.
    /// Returns whether the call was allowed.
    pub fn send_until_verdict(&self, node: usize, record: &mut CallRecord) -> bool {
        let client = self.globex_agent(node);
        wait_for(&format!("a verdict from node {}", node + 1), || {
            let response = self.runtime.block_on(record.send(&client)).ok_or("no response");
            response.map(|response| response.verdict() == sp::Verdict::Allow)
        })
    }

    /// Registers a session for an agent of the organization `globex` and returns the session ID.
    pub fn register_session(&self) -> String {
        let client = self.cluster.client("other").timeout(RPC_TIMEOUT);
        let registration = Registration {
            organization: "globex".to_owned(),
            agent: "bot-1".to_owned(),
            ..Registration::default()
        };
        wait_for("a session", || {
            self.runtime.block_on(client.register(&registration))
        })
        .session_id
    }
}

/// Returns a call with a unique tool name, so that no loop detector trips even if the outcomes are
/// never reported.
pub fn call(session: &str, number: u64) -> sp::PreExecRequest {
    sp::PreExecRequest {
        tool_name: format!("read_{number}"),
        request_id: request_id(),
        ..search_call(session, number)
    }
}

/// Polls until `poll` succeeds. On timeout, panics with `description` and the last error.
pub fn wait_for<T, E: std::fmt::Display>(description: &str, mut poll: impl FnMut() -> Result<T, E>) -> T {
    let started = Instant::now();
    loop {
        match poll() {
            Ok(found) => return found,
            Err(last_error) => assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "timed out after {WAIT_TIMEOUT:?} waiting for {description}: {last_error}"
            ),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Polls until `condition` is true. On timeout, panics with `description`.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().ok_or("the condition is still false"));
}

/// Runs a command line, which is split at spaces, and returns its standard output or an error
/// message.
pub fn try_run_command(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let output = Command::new(words.next().expect("the command line should not be empty"))
        .args(words)
        .output();
    let output = output
        .map_err(|error| format!("{line}: {error} (`scripts/setup test` installs the required tools)"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Runs a command line as [`try_run_command`] does, and panics if it fails.
pub fn run_command(line: &str) -> String {
    try_run_command(line).unwrap_or_else(|error| panic!("{error}"))
}

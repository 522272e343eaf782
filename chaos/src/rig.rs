//! Hosts on one machine: each node has a network namespace, a disk and a clock of its own.
//!
//! ```text
//!   node 1 (10.0.1.2) ─┐
//!   node 2 (10.0.2.2) ─┼─ this process's namespace: routes, drops and holds packets; all clients are here
//!   node 3 (10.0.3.2) ─┘
//! ```
//!
//! INVARIANT: a rig is built only inside namespaces of network, mounts and processes that were made for it (`main.rs`).
//! However its process ends, the kernel takes away nodes, mounts, loop devices and rules.

pub mod disk;
pub mod host;
pub mod net;
pub mod preload;

use std::process::Command;
use std::time::{Duration, Instant};

use client::{Client, Pool, Registration, request_id};
use tokio::runtime::Runtime;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;

use crate::cluster::Cluster;
use crate::grpc_ops::search;
use crate::load::Asked;
use host::Host;

/// How long anything that must happen may take, on a machine that has other work.
pub const PATIENCE: Duration = Duration::from_secs(90);
const STEP: Duration = Duration::from_millis(100);
/// Of one question to one node.
pub const ASK: Duration = Duration::from_secs(2);

/// Logs are purged and caches are full within a run, and all agents of a run have one address.
const SETTINGS: &str = "[raft]\nsnapshot_every = 1000\nretained_entries = 100\n\
                        [limits]\ncache_mib = 16\nregisters_per_second_per_address = 0\n";

/// A formed cluster, and the means to harm it.
#[derive(Debug)]
pub struct Rig {
    /// Before the cluster, whose directory has their disks.
    pub hosts: Vec<Host>,
    /// Its files, and its clients. The processes are the hosts'.
    pub cluster: Cluster,
    admins: Vec<Pool>,
    pub runtime: Runtime,
}

impl Rig {
    pub fn build(nodes: usize) -> Self {
        assert_eq!(std::process::id(), 1, "a rig needs namespaces of its own");
        let runtime = Runtime::new().expect("a runtime");
        let mut cluster = Cluster::lay_out(nodes, SETTINGS);
        net::begin();
        preload::compile(cluster.dir());
        let hosts: Vec<Host> = (0..nodes).map(|node| Host::new(&mut cluster, node)).collect();
        hosts.iter().for_each(Host::start);
        cluster.init();
        let within = runtime.enter();
        let admins = (0..nodes).map(|node| cluster.pool_of(node, "admin")).collect();
        drop(within);
        Self {
            hosts,
            cluster,
            admins,
            runtime,
        }
    }

    pub fn nodes(&self) -> std::ops::Range<usize> {
        0..self.hosts.len()
    }

    /// What a node says of itself; none while it does not answer.
    pub fn status(&self, node: usize, with_state_hash: bool) -> Option<admin::ClusterStatusResponse> {
        let request = admin::ClusterStatusRequest { with_state_hash };
        self.runtime.block_on(self.admins[node].call(&request, ASK)).ok()
    }

    /// Waits for a node that leads.
    pub fn leader(&self) -> usize {
        let leads = |node: &usize| {
            let status = self.status(*node, false);
            status.is_some_and(|status| status.leader_id == status.raft_id)
        };
        until("a leader", || self.nodes().find(leads).ok_or("none"))
    }

    /// Has a node build a snapshot now, if it can.
    pub fn snapshot(&self, node: usize) {
        let order = admin::ClusterSnapshotRequest {
            request_id: request_id(),
        };
        let _another_time = self.runtime.block_on(self.admins[node].call(&order, ASK));
    }

    /// Waits until every node is a voter that is ready, and lacks nothing of the chain.
    pub fn wait_whole(&self) {
        for node in self.nodes() {
            until(&format!("node {} serves", node + 1), || {
                assert!(
                    !self.hosts[node].has_ended(),
                    "node {} has ended by itself",
                    node + 1
                );
                let status = self.status(node, false).ok_or("it does not answer")?;
                let is_whole = |member: &admin::Member| member.voter && member.missing_entries == 0;
                let is_own = |member: &admin::Member| member.raft_id == status.raft_id;
                let are_whole = status.members.len() == self.hosts.len()
                    && status.members.iter().all(is_whole)
                    && status.members.iter().any(is_own);
                match status.ready && !status.membership_changing && are_whole {
                    true => Ok(()),
                    false => Err(format!("{status:?}")),
                }
            });
        }
    }

    /// Gives an order as the admin, again until it is carried out.
    pub fn order(&self, args: &[&str]) {
        until(&args.join(" "), || {
            let output = self.cluster.cli("admin", args);
            match output.status.success() {
                true => Ok(()),
                false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
            }
        });
    }

    /// A client of the second organization, `globex`, that knows one node.
    pub fn guest(&self, node: usize) -> Client {
        self.cluster.client_of(node, "other").within(ASK)
    }

    /// Sends a call of `globex` to a node until it is answered; says whether it may run.
    pub fn decide(&self, node: usize, asked: &mut Asked) -> bool {
        let client = self.guest(node);
        until(&format!("a verdict of node {}", node + 1), || {
            let answer = self.runtime.block_on(asked.ask(&client)).ok_or("none");
            answer.map(|answer| answer.verdict() == sp::Verdict::Allow)
        })
    }

    /// Opens a session of `globex`.
    pub fn session(&self) -> String {
        let client = self.cluster.client("other").within(ASK);
        let registration = Registration {
            organization: "globex".to_owned(),
            agent: "bot-1".to_owned(),
            ..Registration::default()
        };
        until("a session", || {
            self.runtime.block_on(client.register(&registration))
        })
        .session_id
    }
}

/// A call that no breaker takes for a loop, however many of them nobody reports.
pub fn call(session: &str, number: u64) -> sp::PreExecRequest {
    sp::PreExecRequest {
        tool_name: format!("read_{number}"),
        request_id: request_id(),
        ..search(session, number)
    }
}

/// Waits for something to be there; says what was there instead where it does not come.
pub fn until<T, Instead: std::fmt::Display>(what: &str, mut look: impl FnMut() -> Result<T, Instead>) -> T {
    let began = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(instead) => assert!(
                began.elapsed() < PATIENCE,
                "not within {PATIENCE:?}: {what}: {instead}"
            ),
        }
        std::thread::sleep(STEP);
    }
}

/// The same, of something that is so or not.
pub fn until_true(what: &str, mut is_so: impl FnMut() -> bool) {
    until(what, || is_so().then_some(()).ok_or("it is not so"));
}

/// Runs a program of the system, whose arguments have no blanks, and gives what it printed.
pub fn try_system(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let output = Command::new(words.next().expect("a program"))
        .args(words)
        .output();
    let output = output.map_err(|error| format!("{line}: {error} (`make setup` installs it)"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// The same, where it must succeed.
pub fn system(line: &str) -> String {
    try_system(line).unwrap_or_else(|why| panic!("{why}"))
}

//! A simulated cluster that runs on one thread and is reproducible from its seed.
//!
//! The nodes and their stores are the production code. The disks, clocks and network are simulated,
//! and the network can delay messages, lose them and be partitioned.

mod client_protocol;
mod host;
mod shared_state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use client_protocol::Client;
use haltgate_cluster::{Node, Options, Status};
use haltgate_decision::Timestamp;
use haltgate_store::{CrashSurvival, MemoryNode};
pub use host::member;
use host::{Host, timestamp};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use shared_state::Job;
pub use shared_state::{SharedState, SimResult};

/// The maximum latency of a healthy link.
pub const MAX_LATENCY: Duration = Duration::from_millis(20);

/// A simulated cluster, including the state that survives node crashes.
pub struct Sim {
    /// The `turmoil` simulator, which runs the hosts and provides their network and timers.
    pub turmoil: turmoil::Sim<'static>,
    /// The names of the initial members, which excludes the spare nodes.
    pub names: Vec<String>,
    pub shared: Arc<SharedState>,
    rng: StdRng,
    /// The nodes that have crashed and have not been restarted.
    down: BTreeSet<String>,
    /// The nodes that will stop soon because a sync of their log is set to fail.
    failing: BTreeSet<String>,
    /// The links that have been partitioned since the last call to `repair_all`.
    partitions: BTreeSet<(String, String)>,
}

impl Sim {
    /// Creates a cluster of `nodes` nodes, which bootstraps itself.
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self::with_spares(seed, nodes, 0)
    }

    /// Creates a cluster and `spares` additional nodes that are neither members nor listed in any
    /// configuration.
    pub fn with_spares(seed: u64, nodes: usize, spares: usize) -> Self {
        let options = Options {
            snapshot_every: 500,
            retained_entries: 200,
            ..Options::default()
        };
        Self::with_options(seed, nodes, spares, &options)
    }

    /// Creates a cluster with custom options. A test can use this to remove a limit and show that
    /// the limit is needed.
    pub fn with_options(seed: u64, nodes: usize, spares: usize, options: &Options) -> Self {
        let turmoil = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(std::time::UNIX_EPOCH + Duration::from_secs(1_800_000_000))
            .simulation_duration(Duration::from_secs(3_600))
            .tick_duration(Duration::from_millis(2))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(MAX_LATENCY)
            .tcp_capacity(4_096)
            .build();
        let names: Vec<String> = (1..=nodes).map(|number| format!("n{number}")).collect();
        let mut sim = Self {
            turmoil,
            names: names.clone(),
            shared: Arc::default(),
            rng: StdRng::seed_from_u64(seed ^ 0x5eed),
            down: BTreeSet::new(),
            failing: BTreeSet::new(),
            partitions: BTreeSet::new(),
        };
        let all = (1..=nodes + spares).map(|number| format!("n{number}"));
        for (initial_raft_id, name) in (1_u64..).zip(all) {
            let disk = MemoryNode::new(initial_raft_id);
            sim.shared.disks.lock().insert(name.clone(), disk);
            let (shared, names, options) = (sim.shared.clone(), names.clone(), options.clone());
            sim.turmoil.host(name.clone(), move || {
                let host = Host {
                    seed,
                    initial_raft_id,
                    name: name.clone(),
                    names: names.clone(),
                    shared: shared.clone(),
                    options: options.clone(),
                };
                host.run()
            });
        }
        sim
    }

    /// Starts a client. `work` receives a [`Client`] that has its own random number generator.
    pub fn client<F, Fut>(&mut self, seed: u64, number: usize, work: F)
    where
        F: FnOnce(Client) -> Fut + 'static,
        Fut: Future<Output = SimResult> + 'static,
    {
        let client = Client {
            number,
            names: self.names.clone(),
            shared: self.shared.clone(),
            rng: StdRng::seed_from_u64(
                seed.wrapping_mul(31)
                    .wrapping_add(u64::try_from(number).unwrap_or(u64::MAX)),
            ),
        };
        let shared = self.shared.clone();
        self.turmoil.client(format!("c{number}"), async move {
            let done = work(client).await;
            *shared.finished.lock() += 1;
            done
        });
    }

    /// Advances the simulation by one tick of 2 ms.
    pub fn step(&mut self) -> SimResult {
        self.turmoil.step().map(|_all_clients_done| ())
    }

    /// Returns the simulated time since the start.
    pub fn now(&self) -> Duration {
        self.turmoil.elapsed()
    }

    /// Selects whether a node runs the previous or the current binary, from its next start.
    pub fn set_outdated(&mut self, name: &str, is_outdated: bool) {
        let mut outdated = self.shared.outdated.lock();
        match is_outdated {
            true => outdated.insert(name.to_owned()),
            false => outdated.remove(name),
        };
    }

    /// Returns whether all of a node's log writes are durable.
    pub fn is_synced(&self, name: &str) -> bool {
        !self.failing.contains(name) && self.disk(name).log().waiting() == 0
    }

    /// Kills a node. A random prefix of its unsynced writes survives.
    pub fn crash(&mut self, name: &str) {
        if !self.down.insert(name.to_owned()) {
            return;
        }
        self.turmoil.crash(name);
        self.shared.readers.lock().remove(name);
        self.shared.nodes.lock().remove(name);
        let survival = match self.rng.random_range(0..3_u32) {
            0 => CrashSurvival::Nothing,
            1 => CrashSurvival::Everything,
            _ => CrashSurvival::Prefix(self.rng.next_u64()),
        };
        if let Some(disk) = self.shared.disks.lock().get(name) {
            disk.crash(survival);
        }
        self.record_event(&format!("crash {name} {survival:?}"));
    }

    /// Makes one of the next syncs of a node's log fail. The node is expected to stop.
    pub fn fail_sync(&mut self, name: &str) {
        let after = self.rng.random_range(0..50);
        if let Some(disk) = self.shared.disks.lock().get(name) {
            disk.log().fail_sync_after(after);
        }
        self.failing.insert(name.to_owned());
        self.shared.failing.lock().insert(name.to_owned());
        self.record_event(&format!("disk of {name} fails after {after} syncs"));
    }

    /// Restarts a node that has crashed or whose disk was set to fail.
    pub fn restart(&mut self, name: &str) {
        if self.failing.remove(name) {
            self.crash(name);
            self.shared.failing.lock().remove(name);
        }
        if self.down.remove(name) {
            self.turmoil.bounce(name);
            self.record_event(&format!("restart {name}"));
        }
    }

    /// Sets a node's clock offset from the true time. A negative value sets the clock back.
    pub fn set_clock(&mut self, name: &str, ahead_ms: i64) {
        self.shared
            .clocks
            .lock()
            .insert(name.to_owned(), ahead_ms * 1_000_000);
        self.record_event(&format!("clock {name} {ahead_ms} ms ahead"));
    }

    /// Returns the time that a correct clock shows.
    pub fn true_time(&self) -> Timestamp {
        timestamp(self.turmoil.since_epoch() + *self.shared.time_jump.lock())
    }

    /// Moves the true time and all clocks forward, as if all machines had been suspended.
    pub fn jump_time(&mut self, by: Duration) {
        *self.shared.time_jump.lock() += by;
    }

    /// Runs a task on a node, inside the simulation.
    pub fn spawn_on<F, Fut>(&mut self, name: &str, work: F)
    where
        F: FnOnce(Node) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let job: Job = Box::new(|node| Box::pin(work(node)));
        self.shared
            .jobs
            .lock()
            .entry(name.to_owned())
            .or_default()
            .push(job);
    }

    /// Returns a node's status, or `None` if it is not running.
    pub fn status(&self, name: &str) -> Option<Status> {
        self.shared.nodes.lock().get(name).map(Node::status)
    }

    /// Returns the node that is the leader in the highest term.
    pub fn leader(&self) -> Option<String> {
        let nodes = self.shared.nodes.lock();
        let leaders = nodes
            .iter()
            .map(|(name, node)| (name, node.status()))
            .filter(|(_, status)| status.is_leader());
        leaders
            .max_by_key(|(_, status)| status.term)
            .map(|(name, _)| name.clone())
    }

    /// Returns a node's disks, which survive its crashes.
    pub fn disk(&self, name: &str) -> MemoryNode {
        self.shared.disks.lock()[name].clone()
    }

    /// Replaces the disks of a node that is down.
    pub fn replace_disk(&mut self, name: &str, disk: MemoryNode) {
        assert!(
            self.down.contains(name),
            "{name} must be down before its disks are replaced"
        );
        self.shared.disks.lock().insert(name.to_owned(), disk);
        self.record_event(&format!("replace disks of {name}"));
    }

    /// Partitions the link between two nodes. If `oneway` is set, only messages from `a` to `b` are
    /// dropped.
    pub fn partition(&mut self, a: &str, b: &str, oneway: bool) {
        if oneway {
            self.turmoil.partition_oneway(a, b);
        } else {
            self.turmoil.partition(a, b);
        }
        self.partitions.insert((a.to_owned(), b.to_owned()));
        self.record_event(&format!("partition {a} {b} oneway={oneway}"));
    }

    /// Repairs all partitions.
    pub fn repair_all(&mut self) {
        for (a, b) in std::mem::take(&mut self.partitions) {
            self.turmoil.repair(a.as_str(), b.as_str());
            self.record_event(&format!("repair {a} {b}"));
        }
    }

    /// Repairs all partitions and restarts all nodes that are down.
    pub fn heal(&mut self) {
        self.repair_all();
        for name in self.down.union(&self.failing).cloned().collect::<Vec<_>>() {
            self.restart(&name);
        }
    }

    /// Adds an event to the trace.
    pub fn record_event(&self, event: &str) {
        self.shared.history().record_event(self.now(), event);
    }
}

//! A whole cluster in one thread, repeatable by its seed: the real node, the real store over simulated
//! disks, and a network that loses, delays and cuts.

mod client_port;
mod host;
mod shared;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster::{Node, Options, Status};
use decision::Timestamp;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use store::{CrashSurvival, MemoryNode};

pub use client_port::Asker;
pub use host::member;
use host::{Host, timestamp};
use shared::{Job, lock};
pub use shared::{Shared, SimResult};

/// The longest that a message takes over a healthy link.
pub const LATENCY_MAX: Duration = Duration::from_millis(20);

/// A simulated cluster and everything that survives its nodes' crashes.
pub struct Sim {
    pub turmoil: turmoil::Sim<'static>,
    pub names: Vec<String>,
    pub shared: Arc<Shared>,
    rng: StdRng,
    down: BTreeSet<String>,
    /// Their next sync fails, or one after it, and ends them.
    failing: BTreeSet<String>,
    cuts: BTreeSet<(String, String)>,
}

impl Sim {
    /// Makes a cluster of this many nodes, which found themselves.
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self::with_spares(seed, nodes, 0)
    }

    /// The same, and further nodes that belong to no cluster yet and that no configuration lists.
    pub fn with_spares(seed: u64, nodes: usize, spares: usize) -> Self {
        let options = Options {
            snapshot_every: 500,
            retained_entries: 200,
            ..Options::default()
        };
        Self::with_options(seed, nodes, spares, &options)
    }

    /// The same, with these timings and sizes: a test may take a bound away to see what it is for.
    pub fn with_options(seed: u64, nodes: usize, spares: usize, options: &Options) -> Self {
        let turmoil = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(std::time::UNIX_EPOCH + Duration::from_secs(1_800_000_000))
            .simulation_duration(Duration::from_secs(3_600))
            .tick_duration(Duration::from_millis(2))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(LATENCY_MAX)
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
            cuts: BTreeSet::new(),
        };
        let all = (1..=nodes + spares).map(|number| format!("n{number}"));
        for (place, name) in (1_u64..).zip(all) {
            let disk = MemoryNode::new(place);
            lock(&sim.shared.disks).insert(name.clone(), disk);
            let (shared, names, options) = (sim.shared.clone(), names.clone(), options.clone());
            sim.turmoil.host(name.clone(), move || {
                let host = Host {
                    seed,
                    place,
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

    /// Lets a client run; `work` gets a handle to ask nodes with, and a generator of its own.
    pub fn client<F, Fut>(&mut self, seed: u64, number: usize, work: F)
    where
        F: FnOnce(Asker) -> Fut + 'static,
        Fut: Future<Output = SimResult> + 'static,
    {
        let asker = Asker {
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
            let done = work(asker).await;
            *lock(&shared.finished) += 1;
            done
        });
    }

    /// One step of simulated time.
    pub fn step(&mut self) -> SimResult {
        self.turmoil.step().map(|_all_clients_done| ())
    }

    pub fn now(&self) -> Duration {
        self.turmoil.elapsed()
    }

    /// Gives a node the release before, or this one, from its next start on.
    pub fn set_outdated(&mut self, name: &str, is_outdated: bool) {
        let mut outdated = lock(&self.shared.outdated);
        match is_outdated {
            true => outdated.insert(name.to_owned()),
            false => outdated.remove(name),
        };
    }

    /// Whether all that a node has written to its log is on the disk.
    pub fn is_synced(&self, name: &str) -> bool {
        !self.failing.contains(name) && self.disk(name).log().waiting() == 0
    }

    /// Kills a node: its unsynced writes may be lost, but for a prefix.
    pub fn crash(&mut self, name: &str) {
        if !self.down.insert(name.to_owned()) {
            return;
        }
        self.turmoil.crash(name);
        lock(&self.shared.readers).remove(name);
        lock(&self.shared.nodes).remove(name);
        let kept = match self.rng.random_range(0..3_u32) {
            0 => CrashSurvival::Nothing,
            1 => CrashSurvival::Everything,
            _ => CrashSurvival::Prefix(self.rng.next_u64()),
        };
        if let Some(disk) = lock(&self.shared.disks).get(name) {
            disk.crash(kept);
        }
        self.note(&format!("crash {name} {kept:?}"));
    }

    /// Lets a sync of a node's log fail soon: the node must end then, and says so.
    pub fn fail_sync(&mut self, name: &str) {
        let after = self.rng.random_range(0..50);
        if let Some(disk) = lock(&self.shared.disks).get(name) {
            disk.log().fail_sync_after(after);
        }
        self.failing.insert(name.to_owned());
        lock(&self.shared.failing).insert(name.to_owned());
        self.note(&format!("disk of {name} fails after {after} syncs"));
    }

    pub fn restart(&mut self, name: &str) {
        if self.failing.remove(name) {
            self.crash(name);
            lock(&self.shared.failing).remove(name);
        }
        if self.down.remove(name) {
            self.turmoil.bounce(name);
            self.note(&format!("restart {name}"));
        }
    }

    /// Sets a node's clock ahead of the true time, or behind it.
    pub fn set_clock(&mut self, name: &str, ahead_ms: i64) {
        lock(&self.shared.clocks).insert(name.to_owned(), ahead_ms * 1_000_000);
        self.note(&format!("clock {name} {ahead_ms} ms ahead"));
    }

    /// The true time.
    pub fn true_time(&self) -> Timestamp {
        timestamp(self.turmoil.since_epoch() + *lock(&self.shared.leapt))
    }

    /// Lets time pass at once, as for machines that were suspended together.
    pub fn leap(&mut self, by: Duration) {
        *lock(&self.shared.leapt) += by;
    }

    /// Gives a running node work to do, in its world.
    pub fn on<F, Fut>(&mut self, name: &str, work: F)
    where
        F: FnOnce(Node) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let job: Job = Box::new(|node| Box::pin(work(node)));
        lock(&self.shared.jobs)
            .entry(name.to_owned())
            .or_default()
            .push(job);
    }

    /// What a node says of itself, while it runs.
    pub fn status(&self, name: &str) -> Option<Status> {
        lock(&self.shared.nodes).get(name).map(Node::status)
    }

    /// The node that leads, in the newest term of which one is known.
    pub fn leader(&self) -> Option<String> {
        let nodes = lock(&self.shared.nodes);
        let leading = nodes
            .iter()
            .map(|(name, node)| (name, node.status()))
            .filter(|(_, status)| status.is_leader());
        leading
            .max_by_key(|(_, status)| status.term)
            .map(|(name, _)| name.clone())
    }

    /// A node's disks; they survive its crashes.
    pub fn disk(&self, name: &str) -> MemoryNode {
        lock(&self.shared.disks)[name].clone()
    }

    /// Puts other disks into a node that is down.
    pub fn put_disk(&mut self, name: &str, disk: MemoryNode) {
        assert!(self.down.contains(name), "{name} runs");
        lock(&self.shared.disks).insert(name.to_owned(), disk);
        self.note(&format!("other disks in {name}"));
    }

    pub fn cut(&mut self, a: &str, b: &str, oneway: bool) {
        if oneway {
            self.turmoil.partition_oneway(a, b);
        } else {
            self.turmoil.partition(a, b);
        }
        self.cuts.insert((a.to_owned(), b.to_owned()));
        self.note(&format!("cut {a} {b} oneway={oneway}"));
    }

    pub fn repair_all(&mut self) {
        for (a, b) in std::mem::take(&mut self.cuts) {
            self.turmoil.repair(a.as_str(), b.as_str());
            self.note(&format!("repair {a} {b}"));
        }
    }

    /// Repairs every cut, and starts every node.
    pub fn heal(&mut self) {
        self.repair_all();
        for name in self.down.union(&self.failing).cloned().collect::<Vec<_>>() {
            self.restart(&name);
        }
    }

    pub fn note(&self, what: &str) {
        self.shared.history().note(self.now(), what);
    }
}

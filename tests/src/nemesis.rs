//! Faults, drawn by a seed. Each run has a few of the kinds, so that these meet each other often. They overlap, and spare no
//! majority.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::{Force, Node, Options, Priority};
use decision::{Digest, RequestId};
use futures::future::join_all;
use machine::command::{Principal, RecordAuthFailure, Release, Request};
use machine::{Command, Scope};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use store::MemoryNode;

use crate::sim::{LATENCY_MAX, Sim, member};

/// Strikes a node, where it can just now.
type Fault = fn(&mut Nemesis, &mut Sim, String) -> Option<()>;
/// The end of a fault.
type Mend = Box<dyn FnOnce(&mut Sim)>;

/// Every kind there is.
pub const FAULTS: [(&str, Fault); 19] = [
    ("crash", Nemesis::crash),
    ("ambush", Nemesis::ambush),
    ("power-loss", Nemesis::power_loss),
    ("partition", Nemesis::partition),
    ("one-way", Nemesis::one_way),
    ("loss", Nemesis::loss),
    ("latency", Nemesis::latency),
    ("pause", Nemesis::pause),
    ("slow-disk", Nemesis::slow_disk),
    ("failing-disk", Nemesis::failing_disk),
    ("clock", Nemesis::clock),
    ("leap", Nemesis::leap),
    ("handover", Nemesis::handover),
    ("add", Nemesis::add),
    ("remove", Nemesis::remove),
    ("wipe", Nemesis::wipe),
    ("upgrade", Nemesis::upgrade),
    ("flood", Nemesis::flood),
    ("largest", Nemesis::largest),
];

/// How long an operator waits for an order.
const PATIENCE: Duration = Duration::from_secs(5);
/// The Raft id of a node that was wiped.
const WIPED_ID: u64 = 100;

/// Does harm to a cluster with one spare node.
pub struct Nemesis {
    rng: StdRng,
    kinds: Vec<(&'static str, Fault)>,
    /// The spare one is the last.
    nodes: Vec<String>,
    next: Duration,
    mends: Vec<(Duration, Mend)>,
    /// The newest term when an ambush was laid.
    ambush: Option<u64>,
    /// How often each kind struck.
    pub struck: BTreeMap<&'static str, usize>,
}

impl Nemesis {
    /// Before the cluster's first step.
    pub fn new(seed: u64, sim: &mut Sim) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0xbad);
        let certain = rng.random_range(0..FAULTS.len());
        let drawn = (0..FAULTS.len()).filter(|place| *place == certain || rng.random_bool(0.35));
        let kinds: Vec<_> = drawn.map(|place| FAULTS[place]).collect();
        if kinds.iter().any(|(name, _)| *name == "upgrade") {
            sim.set_outdated("n2", true);
            sim.set_outdated("n3", rng.random());
        }
        Self {
            rng,
            kinds,
            nodes: (1..=sim.names.len() + 1)
                .map(|number| format!("n{number}"))
                .collect(),
            next: Duration::from_secs(2),
            mends: Vec::new(),
            ambush: None,
            struck: BTreeMap::new(),
        }
    }

    /// After each step: ends the faults whose time is over, and begins one now and then. Half of them meet the leader.
    pub fn act(&mut self, sim: &mut Sim) {
        let now = sim.now();
        for (_, mend) in self.mends.extract_if(.., |(at, _)| *at <= now) {
            mend(sim);
        }
        if let Some(victim) = self.ambushed(sim) {
            self.ambush = None;
            self.crash(sim, victim);
        }
        if now < self.next {
            return;
        }
        self.next = now + self.millis(20, 2_000);
        let (kind, fault) = self.kinds[self.rng.random_range(0..self.kinds.len())];
        let leader = sim.leader().filter(|_| self.rng.random());
        let victim = leader.unwrap_or_else(|| self.any());
        if fault(self, sim, victim.clone()).is_some() {
            sim.note(&format!("fault {kind} {victim}"));
            *self.struck.entry(kind).or_default() += 1;
        }
    }

    /// Ends every fault.
    pub fn heal(&mut self, sim: &mut Sim) {
        self.mends.drain(..).for_each(|(_, mend)| mend(sim));
        sim.note("healed");
    }

    fn crash(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        sim.crash(&node);
        self.later(sim, move |sim| sim.restart(&node))
    }

    /// Crashes the next node that has just voted, or leads half-way through a change of members.
    fn ambush(&mut self, sim: &mut Sim, _: String) -> Option<()> {
        self.ambush = Some(sim.status(&sim.leader()?)?.term);
        Some(())
    }

    fn ambushed(&mut self, sim: &Sim) -> Option<String> {
        let term = self.ambush?;
        // Some steps in, when others have the first half.
        let is_late = self.rng.random_bool(0.1);
        let is_caught = |node: &&String| {
            sim.status(node)
                .is_some_and(|it| it.term > term || is_late && it.membership_changing && it.is_leader())
        };
        self.nodes.iter().find(is_caught).cloned()
    }

    /// All at once; each comes back in its own time.
    fn power_loss(&mut self, sim: &mut Sim, _: String) -> Option<()> {
        sim.leader()?;
        self.nodes
            .clone()
            .into_iter()
            .try_for_each(|node| self.crash(sim, node))
    }

    /// Two sides, and at times nodes that reach both.
    fn partition(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let (mut here, mut there) = (vec![node.clone()], Vec::new());
        for other in self.others(&node) {
            match self.rng.random_range(0..10) {
                0 => {}
                1..4 => here.push(other),
                _ => there.push(other),
            }
        }
        let links = here
            .iter()
            .flat_map(|a| there.iter().map(|b| (a.clone(), b.clone())));
        self.cut(sim, links.collect(), false)
    }

    /// It hears nobody, or nobody hears it.
    fn one_way(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let is_deaf = self.rng.random();
        let link = |other| {
            if is_deaf {
                (other, node.clone())
            } else {
                (node.clone(), other)
            }
        };
        self.cut(sim, self.others(&node).into_iter().map(link).collect(), true)
    }

    fn cut(&mut self, sim: &mut Sim, links: Vec<(String, String)>, oneway: bool) -> Option<()> {
        links.iter().for_each(|(a, b)| sim.cut(a, b, oneway));
        self.later(sim, move |sim| {
            links.into_iter().for_each(|(a, b)| sim.turmoil.repair(a, b))
        })
    }

    /// What is under way is lost. Nothing here sends it again: such a connection stays open, and is silent for good.
    fn loss(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        for other in self.others(&node) {
            sim.turmoil.partition(&*node, &*other);
            sim.turmoil.repair(&*node, other);
        }
        Some(())
    }

    fn latency(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let others = self.others(&node);
        let set = move |sim: &mut Sim, most| {
            for other in &others {
                sim.turmoil.set_link_max_message_latency(&*node, &**other, most);
            }
        };
        set(sim, self.millis(100, 3_000));
        self.later(sim, move |sim| set(sim, LATENCY_MAX))
    }

    /// Its peers' messages and its own wait, and then come all at once. Its timers go on.
    fn pause(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let others = self.others(&node);
        others.iter().for_each(|other| sim.turmoil.hold(&*node, &**other));
        self.later(sim, move |sim| {
            others
                .into_iter()
                .for_each(|other| sim.turmoil.release(&*node, other))
        })
    }

    fn slow_disk(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let log = sim.disk(&node).log();
        log.stall();
        self.later(sim, move |_| log.resume())
    }

    fn failing_disk(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        sim.status(&node)?;
        sim.fail_sync(&node);
        self.later(sim, move |sim| sim.restart(&node))
    }

    /// Always the same node's: what a majority's clocks show is the time.
    fn clock(&mut self, sim: &mut Sim, _: String) -> Option<()> {
        let most = [3_000, 120_000, 365 * 86_400_000][self.rng.random_range(0..3)];
        sim.set_clock("n2", self.rng.random_range(-most..=most));
        self.later(sim, |sim| sim.set_clock("n2", 0))
    }

    /// Two hours pass on every clock: what has a lease ends, and what has ended is removed.
    fn leap(&mut self, sim: &mut Sim, _: String) -> Option<()> {
        sim.leap(Duration::from_secs(2 * 3_600));
        Some(())
    }

    fn handover(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let to = sim.status(&node).filter(|it| !it.is_leader()).map(|it| it.raft_id);
        order(sim, async move |leader| {
            leader.transfer_leader(to, PATIENCE).await
        })
    }

    fn add(&mut self, sim: &mut Sim, _: String) -> Option<()> {
        let spare = self.nodes.last()?.clone();
        let id = sim.status(&spare).filter(|it| !it.is_voter())?.raft_id;
        if self.rng.random() {
            self.ambush(sim, spare.clone());
        }
        order(sim, async move |leader| {
            leader.membership().add_learner(&admin(), id, member(&spare)).await?;
            leader.membership().promote(&admin(), id).await
        })
    }

    /// Once, and three stay: they bear one that is wiped.
    fn remove(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let id = sim.status(&node).filter(|it| it.is_voter())?.raft_id;
        (sim.names.len() > 3 && !self.struck.contains_key("remove")).then_some(())?;
        order(sim, async move |leader| {
            leader.membership().remove(&admin(), id, Force::No, "simulated").await
        })
    }

    /// Once: it comes back with empty disks and another key.
    fn wipe(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        (sim.names.contains(&node) && !self.struck.contains_key("wipe")).then_some(())?;
        self.crash(sim, node.clone());
        sim.put_disk(&node, MemoryNode::new(WIPED_ID));
        Some(())
    }

    /// A rolling upgrade by somebody who tries to activate it too early, too.
    fn upgrade(&mut self, sim: &mut Sim, _: String) -> Option<()> {
        let is_outdated = |node: &&String| sim.shared.newest_version(node) < machine::VERSION;
        let activate = |sim: &mut Sim| {
            order(sim, async |leader| leader.membership().activate_version(&admin(), None).await);
        };
        if let Some(node) = self
            .nodes
            .iter()
            .find(is_outdated)
            .cloned()
            .filter(|_| self.rng.random_bool(0.7))
        {
            sim.set_outdated(&node, false);
            self.crash(sim, node);
        } else {
            activate(sim);
        }
        self.later(sim, activate)
    }

    /// Many commands of one sender at once, of up to 32 KiB.
    fn flood(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        let command = Command::Refused(RecordAuthFailure {
            by: Principal::of_cluster("cluster/auditor/mallory"),
            rpc: "Halts.Release".to_owned(),
            why: "x".repeat(1 << self.rng.random_range(0..16)),
        });
        sim.on(&node, async move |node| {
            join_all((0..64).map(|_| node.propose(command.clone(), Priority::Call, PATIENCE))).await;
        });
        Some(())
    }

    /// Once: more of the largest commands than a peer takes in one message, each from another sender. They are refused.
    fn largest(&mut self, sim: &mut Sim, node: String) -> Option<()> {
        (sim.status(&node).is_some() && !self.struck.contains_key("largest")).then_some(())?;
        let request = Request {
            id: RequestId::parse("largest").ok()?,
            payload: Digest::of(&[]),
        };
        let scope: Scope = "org/nobody".parse().ok()?;
        let command = move |sender| {
            Command::Release(Release {
                by: Principal::of_cluster(format!("cluster/admin/mallory-{sender}")),
                scope: scope.clone(),
                justification: "x".repeat(Options::default().command_bytes - 256),
                request: request.clone(),
                incident_id: String::new(),
            })
        };
        sim.on(&node, async move |node| {
            join_all((0..10).map(|sender| node.propose(command(sender), Priority::Call, PATIENCE))).await;
        });
        Some(())
    }

    /// Ends a fault sooner than anybody notices, or after elections.
    fn later(&mut self, sim: &Sim, mend: impl FnOnce(&mut Sim) + 'static) -> Option<()> {
        let most = [200, 2_000, 7_000][self.rng.random_range(0..3)];
        let at = sim.now() + self.millis(2, most);
        self.mends.push((at, Box::new(mend)));
        Some(())
    }

    fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(least..most))
    }

    fn any(&mut self) -> String {
        self.nodes[self.rng.random_range(0..self.nodes.len())].clone()
    }

    fn others(&self, node: &str) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|other| *other != node)
            .cloned()
            .collect()
    }
}

/// Gives the leader an operator's order. It may be refused, or given up half-way.
fn order<Fut>(sim: &mut Sim, give: impl FnOnce(Node) -> Fut + Send + 'static) -> Option<()>
where
    Fut: Future<Output: std::fmt::Debug> + Send + 'static,
{
    let shared = sim.shared.clone();
    sim.on(&sim.leader()?, async move |leader| {
        let outcome = tokio::time::timeout(PATIENCE, give(leader)).await;
        let now = turmoil::sim_elapsed().unwrap_or_default();
        shared.history().note(now, &format!("order {outcome:?}"));
    });
    Some(())
}

fn admin() -> Principal {
    Principal::of_cluster("cluster/admin/sim")
}

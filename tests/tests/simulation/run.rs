//! One seed: a cluster under faults, looked at after every step; then it must recover, and its history must hold.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use audit::Kind;
use cluster::{Node, Options, Priority};
use decision::DurationNs;
use machine::Command;
use machine::row::Read as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use store::StateView;
use tests::history::Reading;
use tests::invariants::{self, OneChain, OneState};
use tests::nemesis::Nemesis;
use tests::sim::{Sim, SimResult};

use crate::random_client::everyone;
use crate::tenant::{HASTY, LATCHED, LIMIT, ORGANIZATION, PRICE, TROUBLE, agent, hasty, latched, operator};

const AGENTS: usize = 3;
/// After the last fault has ended: a leader within the first, all else within the second.
const LEADER_WITHIN: Duration = Duration::from_secs(5);
const WELL_WITHIN: Duration = Duration::from_secs(15);
const PATIENCE: Duration = Duration::from_secs(1);

/// How often a run met what: one that met nothing shows nothing.
pub type Met = BTreeMap<&'static str, usize>;

pub struct Run {
    pub sim: Sim,
    nemesis: Nemesis,
    rng: StdRng,
    chain: OneChain,
    state: OneState,
    /// The newest term that was on each Raft id's disk.
    terms: BTreeMap<u64, u64>,
}

impl Run {
    pub fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let snapshot_every = [20, 60, 500][rng.random_range(0..3)];
        let options = Options {
            snapshot_every,
            retained_entries: snapshot_every / 2,
            entry_bytes: 1 << rng.random_range(10..=18),
            ..Options::default()
        };
        let nodes = [3, 3, 3, 3, 3, 4, 4, 5, 5, 6, 7][rng.random_range(0..11)];
        let mut sim = Sim::with_options(seed, nodes, 1, &options);
        sim.note(&format!("{nodes} nodes, {options:?}"));
        match rng.random_bool(0.3) {
            true => sim.client(seed, 0, hasty),
            false => sim.client(seed, 0, agent),
        }
        (1..AGENTS).for_each(|number| sim.client(seed, number, agent));
        sim.client(seed, AGENTS, operator);
        sim.client(seed, AGENTS + 1, everyone);
        sim.client(seed, AGENTS + 2, latched);
        Self {
            nemesis: Nemesis::new(seed, &mut sim),
            sim,
            rng,
            chain: OneChain::default(),
            state: OneState::default(),
            terms: BTreeMap::new(),
        }
    }

    pub fn play(&mut self) -> Result<Met, Box<dyn Error>> {
        while self.sim.now() < TROUBLE {
            self.step()?;
            self.nemesis.act(&mut self.sim);
            if self.rng.random_bool(0.01) {
                self.read();
                if let Some(leader) = self.sim.leader() {
                    invariants::every_entry_can_travel(&leader, &self.sim.disk(&leader))?;
                }
            }
        }
        self.nemesis.heal(&mut self.sim);
        let members = self.recover()?;
        self.judge(&members)
    }

    fn step(&mut self) -> SimResult {
        self.sim.step()?;
        for (name, node) in self.sim.shared.nodes().iter() {
            self.chain.observe(name, node.reader())?;
            self.state.observe(name, node.reader())?;
            invariants::log_time_is_bounded(name, node.reader(), self.sim.true_time())?;
            let status = node.watch_status();
            let term = status.borrow().term;
            let known = self.terms.entry(node.raft_id()).or_default();
            // 0 until Raft has started.
            if (1..*known).contains(&term) {
                return Err(format!("{name} has forgotten its vote of term {known}").into());
            }
            if term > *known && self.sim.is_synced(name) {
                *known = term;
            }
            if node.progress().version > self.sim.shared.newest_version(name) {
                return Err(format!("{name} lacks the version that is active").into());
            }
        }
        Ok(())
    }

    fn read(&mut self) {
        let name = self.sim.names[self.rng.random_range(0..self.sim.names.len())].clone();
        let (shared, began) = (self.sim.shared.clone(), self.sim.true_time());
        let since = self.sim.now();
        self.sim.on(&name.clone(), async move |node| {
            let invoked = turmoil::sim_elapsed().unwrap_or_default();
            let asked = began.plus(DurationNs::from_millis(
                invoked.saturating_sub(since).as_millis().try_into().unwrap(),
            ));
            let look =
                |view: &StateView<'_>| (view.applied().map_or(0, |id| id.index), view.cluster().unwrap());
            if let Ok((applied, cluster)) = node.read(PATIENCE, look).await {
                shared.history().reads.push(Reading {
                    node: name,
                    invoked,
                    applied,
                    behind: asked.since(cluster.map_or(asked, |cluster| cluster.now)),
                });
            }
        });
    }

    /// Liveness. Gives the members, which have all applied the same.
    fn recover(&mut self) -> Result<Vec<Node>, Box<dyn Error>> {
        self.until(LEADER_WITHIN, |sim| sim.leader().ok_or("nobody leads".to_owned()))?;
        let members = self.until(WELL_WITHIN, at_rest)?;
        let unserved = Arc::new(AtomicUsize::new(members.len()));
        for member in members {
            let unserved = Arc::clone(&unserved);
            self.sim.on(&member.member().name, async move |node| {
                while !serves(&node).await && node.status().member(node.raft_id()).is_some() {
                    tokio::time::sleep(PATIENCE / 10).await;
                }
                unserved.fetch_sub(1, Ordering::Relaxed);
            });
        }
        self.until(WELL_WITHIN, |sim| match unserved.load(Ordering::Relaxed) {
            0 => at_rest(sim),
            some => Err(format!("{some} members do not serve")),
        })
    }

    fn until<T>(
        &mut self,
        within: Duration,
        look: impl Fn(&Sim) -> Result<T, String>,
    ) -> Result<T, Box<dyn Error>> {
        loop {
            match look(&self.sim) {
                Ok(found) => return Ok(found),
                Err(why) if self.sim.now() > TROUBLE + within => {
                    return Err(format!("{within:?} after the last fault: {why}").into());
                }
                Err(_) => self.step()?,
            }
        }
    }

    fn judge(&mut self, members: &[Node]) -> Result<Met, Box<dyn Error>> {
        let chain = &invariants::chain(members[0].reader())?;
        for node in members {
            let (name, reader) = (&node.member().name, node.reader());
            self.state.observe_all_rows(name, reader)?;
            if invariants::chain_verifies(reader)? != node.progress().head_sequence
                || invariants::chain(reader)? != *chain
            {
                return Err(format!("{name} has another chain").into());
            }
        }
        let history = &self.sim.shared.history();
        let mut met = self.nemesis.struck.clone();
        let activations = chain.iter().filter(|entry| entry.kind == Kind::VersionActivated);
        met.insert("activations", activations.count());
        met.extend([
            (
                "verdicts",
                invariants::answers_stand_in_the_chain(history, chain)?,
            ),
            (
                "allows",
                invariants::allows_fit_the_limit(chain, LIMIT, ORGANIZATION, PRICE)?,
            ),
            ("retries", invariants::retries_agree(history)?),
            (
                "halts",
                invariants::no_allow_after_engage_returned(history, ORGANIZATION)?,
            ),
            ("reads", invariants::nothing_is_stale(history)?),
            ("latched", invariants::no_allow_once_latched(chain, LATCHED)?),
        ]);
        if !met.contains_key("clock") && !met.contains_key("leap") {
            invariants::reads_are_of_now(history)?;
        }
        invariants::nobody_overspent(members[0].reader(), LIMIT, ORGANIZATION)?;
        invariants::no_nonce_is_allowed_twice(chain)?;
        invariants::no_plain_call_repeats_itself(history, ORGANIZATION)?;
        invariants::no_plain_call_repeats_itself(history, HASTY)?;
        invariants::no_allow_while_engaged_in_the_chain(chain, ORGANIZATION)?;
        invariants::no_allow_while_tripped(chain)?;
        invariants::verdicts_follow(chain)?;
        Ok(met)
    }
}

/// It has calls and orders decided, and reads.
async fn serves(node: &Node) -> bool {
    let decides = async |urgency| node.propose(Command::Due, urgency, PATIENCE).await.is_ok();
    decides(Priority::Call).await
        && decides(Priority::Urgent).await
        && node.read(PATIENCE, |_| ()).await.is_ok()
}

/// The members, once nothing is left to do for any of them.
fn at_rest(sim: &Sim) -> Result<Vec<Node>, String> {
    if *sim.shared.finished.lock().unwrap() < AGENTS + 3 {
        return Err("clients wait".to_owned());
    }
    let leader = sim.leader().ok_or("nobody leads")?;
    let nodes = sim.shared.nodes();
    let (status, chain) = (nodes[&leader].status(), nodes[&leader].reader().chain());
    if status.membership_changing {
        return Err("a change of members is half-way".to_owned());
    }
    if chain
        .ok()
        .flatten()
        .is_none_or(|chain| chain.sealed_to < chain.head.sequence)
    {
        return Err("entries are not signed".to_owned());
    }
    let rested = status.members.iter().map(|member| {
        let name = &member.member.name;
        match nodes.get(name) {
            None => Err(format!("{name} does not run")),
            Some(node) if node.raft_id() != member.raft_id => Err(format!("{name} was not taken in again")),
            Some(node) if node.progress().applied_index != status.last_log => {
                Err(format!("{name} is behind"))
            }
            Some(node) if node.missing_entries() > 0 => Err(format!("{name} lacks audit entries")),
            Some(node) => Ok(node.clone()),
        }
    });
    rested.collect()
}

//! The test run for one seed.
//!
//! It has three phases. First, clients run while faults are injected, and safety is checked after
//! every step. Next, all faults are repaired and the cluster must recover. Finally, the history and
//! the audit chain are checked against the invariants.
//!
//! The history records the clients' requests and responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use haltgate_audit::Kind;
use haltgate_cluster::{Node, Options, Priority};
use haltgate_decision::DurationNs;
use haltgate_state_machine::Command;
use haltgate_state_machine::row::Read as _;
use haltgate_store::StateView;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tests::fault_injector::FaultInjector;
use tests::history::ReadRecord;
use tests::invariants::{self, ChainAgreement, StateAgreement};
use tests::sim::{Sim, SimResult};

use crate::random_client::random_client;
use crate::scripted_clients::{
    BUSY_ORGANIZATION, CRASHING_ORGANIZATION, DEPLOYING_ORGANIZATION, EVADING_ORGANIZATION, FAULT_PHASE,
    LIMIT, ORGANIZATION, PRICE, agent, breaker_evading_agent, busy_agent, crashing_agent, deploying_agent,
    operator, restarting_agent,
};

const AGENTS: usize = 3;
/// How long the cluster may take to elect a leader after the last fault is repaired.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to recover completely after the last fault is repaired.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How often each kind of event occurred. The counts show that the checks did not pass vacuously.
pub type EventCounts = BTreeMap<&'static str, usize>;

pub struct Run {
    pub sim: Sim,
    fault_injector: FaultInjector,
    rng: StdRng,
    /// Checks that the nodes' audit chains agree.
    chain: ChainAgreement,
    /// Checks that the nodes' states agree.
    state: StateAgreement,
    /// The highest term that each node is known to have persisted, keyed by Raft ID.
    terms: BTreeMap<u64, u64>,
}

impl Run {
    /// Creates a cluster with a random size and random options, one spare node, and all clients.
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
        sim.record_event(&format!("{nodes} nodes, {options:?}"));
        match rng.random_bool(0.3) {
            true => sim.client(seed, 0, busy_agent),
            false => sim.client(seed, 0, agent),
        }
        (1..AGENTS).for_each(|number| sim.client(seed, number, agent));
        sim.client(seed, AGENTS, operator);
        sim.client(seed, AGENTS + 1, random_client);
        sim.client(seed, AGENTS + 2, breaker_evading_agent);
        sim.client(seed, AGENTS + 3, restarting_agent);
        sim.client(seed, AGENTS + 4, crashing_agent);
        sim.client(seed, AGENTS + 5, deploying_agent);
        Self {
            fault_injector: FaultInjector::new(seed, &mut sim),
            sim,
            rng,
            chain: ChainAgreement::default(),
            state: StateAgreement::default(),
            terms: BTreeMap::new(),
        }
    }

    /// Runs all three phases.
    pub fn execute(&mut self) -> SimResult<EventCounts> {
        while self.sim.now() < FAULT_PHASE {
            self.step()?;
            self.fault_injector.step(&mut self.sim);
            if self.rng.random_bool(0.01) {
                self.read();
                if let Some(leader) = self.sim.leader() {
                    invariants::entries_fit_in_a_peer_message(&leader, &self.sim.disk(&leader))?;
                }
            }
        }
        self.fault_injector.heal(&mut self.sim);
        let members = self.recover()?;
        self.check_invariants(&members)
    }

    /// Advances by one step and checks the invariants that must hold at all times.
    fn step(&mut self) -> SimResult {
        self.sim.step()?;
        for (name, node) in self.sim.shared.nodes().iter() {
            self.chain.observe(name, node.reader())?;
            self.state.observe(name, node.reader())?;
            invariants::log_time_is_bounded(name, node.reader(), self.sim.true_time())?;
            let status = node.watch_status();
            let term = status.borrow().term;
            let persisted_term = self.terms.entry(node.raft_id()).or_default();
            // A node's term must never fall below one that it has persisted, even after a crash.
            // The term is 0 until Raft has started, so 0 is not a violation.
            if (1..*persisted_term).contains(&term) {
                return Err(format!("{name} lost its durable vote for term {persisted_term}").into());
            }
            if term > *persisted_term && self.sim.is_synced(name) {
                *persisted_term = term;
            }
            if node.progress().version > self.sim.shared.newest_version(name) {
                return Err(format!("{name} does not support the active state machine version").into());
            }
        }
        Ok(())
    }

    /// Starts a linearizable read on a random node and records its result in the history.
    fn read(&mut self) {
        let name = self.sim.names[self.rng.random_range(0..self.sim.names.len())].clone();
        let (shared, true_time_at_request) = (self.sim.shared.clone(), self.sim.true_time());
        let requested_at = self.sim.now();
        self.sim.spawn_on(&name.clone(), async move |node| {
            let invoked = turmoil::sim_elapsed().unwrap_or_default();
            // The task starts later than it was requested, so add that delay to the true time.
            let invoked_at = true_time_at_request.plus(DurationNs::from_millis(
                invoked
                    .saturating_sub(requested_at)
                    .as_millis()
                    .try_into()
                    .unwrap(),
            ));
            let query =
                |view: &StateView<'_>| (view.applied().map_or(0, |id| id.index), view.cluster().unwrap());
            if let Ok((applied, cluster)) = node.read(REQUEST_TIMEOUT, query).await {
                shared.history().reads.push(ReadRecord {
                    node: name,
                    invoked,
                    applied,
                    time_lag: invoked_at.since(cluster.map_or(invoked_at, |cluster| cluster.now)),
                });
            }
        });
    }

    /// Checks liveness. Returns the members, all of which have applied the same entries.
    fn recover(&mut self) -> SimResult<Vec<Node>> {
        self.wait_until(ELECTION_TIMEOUT, |sim| {
            Ok(sim.leader().ok_or("there is no leader")?)
        })?;
        let members = self.wait_until(RECOVERY_TIMEOUT, quiescent_members)?;
        // Each member must serve requests, unless it has been removed in the meantime.
        let remaining = Arc::new(AtomicUsize::new(members.len()));
        for member in members {
            let remaining = Arc::clone(&remaining);
            self.sim.spawn_on(&member.member().name, async move |node| {
                while !is_serving(&node).await && node.status().member(node.raft_id()).is_some() {
                    tokio::time::sleep(REQUEST_TIMEOUT / 10).await;
                }
                remaining.fetch_sub(1, Ordering::Relaxed);
            });
        }
        self.wait_until(RECOVERY_TIMEOUT, |sim| match remaining.load(Ordering::Relaxed) {
            0 => quiescent_members(sim),
            count => Err(format!("{count} members do not serve requests").into()),
        })
    }

    /// Steps the simulation until `check` succeeds. `timeout` is measured from the end of the fault
    /// phase, not from this call.
    fn wait_until<T>(&mut self, timeout: Duration, check: impl Fn(&Sim) -> SimResult<T>) -> SimResult<T> {
        loop {
            match check(&self.sim) {
                Ok(value) => return Ok(value),
                Err(reason) if self.sim.now() > FAULT_PHASE + timeout => {
                    return Err(format!("not recovered {timeout:?} after the last fault: {reason}").into());
                }
                Err(_) => self.step()?,
            }
        }
    }

    /// Checks the final state of the members and the complete history, and returns the event
    /// counts.
    fn check_invariants(&mut self, members: &[Node]) -> SimResult<EventCounts> {
        let chain = &invariants::chain(members[0].reader())?;
        for node in members {
            let (name, reader) = (&node.member().name, node.reader());
            self.state.observe_all_rows(name, reader)?;
            if invariants::chain_verifies(reader)? != node.progress().head_sequence
                || invariants::chain(reader)? != *chain
            {
                return Err(format!("the audit chain of {name} differs from the other members'").into());
            }
            invariants::usage_matches_the_chain(reader, chain)?;
        }
        let history = &self.sim.shared.history();
        let mut counts = self.fault_injector.injected.clone();
        let activations = chain.iter().filter(|entry| entry.kind == Kind::VersionActivated);
        counts.insert("activations", activations.count());
        counts.extend([
            ("verdicts", invariants::verdicts_are_in_the_chain(history, chain)?),
            (
                "allows",
                invariants::allows_fit_the_limit(chain, LIMIT, ORGANIZATION, PRICE)?,
            ),
            ("retries", invariants::retries_agree(history)?),
            (
                "halts",
                invariants::no_allow_after_engage_returned(history, ORGANIZATION)?,
            ),
            (
                "carried-over",
                invariants::no_allow_in_a_stopped_run(history, chain)?,
            ),
            ("reads", invariants::history_is_linearizable(history)?),
            (
                "unresolved",
                invariants::no_allow_while_unresolved(chain, CRASHING_ORGANIZATION)?,
            ),
            (
                "deployments",
                invariants::no_allow_before_its_prerequisite(chain, DEPLOYING_ORGANIZATION)?,
            ),
            (
                "latched",
                invariants::no_allow_after_agent_breaker_trips(chain, EVADING_ORGANIZATION)?,
            ),
        ]);
        // A read can be compared with the true time only if no fault has changed a clock.
        if !counts.contains_key("clock") && !counts.contains_key("time-jump") {
            invariants::reads_use_current_time(history)?;
        }
        counts.insert(
            "balances",
            invariants::balances_match_the_chain(members[0].reader(), chain, ORGANIZATION, PRICE)?,
        );
        let model_calls = chain
            .iter()
            .filter(|entry| entry.kind == Kind::Settlement && entry.tool_name.starts_with("(model)"));
        counts.insert("model-calls", model_calls.count());
        invariants::no_nonce_is_allowed_twice(chain)?;
        invariants::calls_without_id_are_not_resent(history, ORGANIZATION)?;
        invariants::calls_without_id_are_not_resent(history, BUSY_ORGANIZATION)?;
        invariants::no_allow_while_engaged_in_the_chain(chain, ORGANIZATION)?;
        invariants::no_allow_while_tripped(chain)?;
        invariants::verdicts_follow_from_facts(chain)?;
        Ok(counts)
    }
}

/// Returns whether a node can commit both a normal and an urgent command, and can perform a read.
async fn is_serving(node: &Node) -> bool {
    // `FireTimers` only processes work that is already due, so it is a harmless probe.
    let commits = async |priority| {
        node.propose(Command::FireTimers, priority, REQUEST_TIMEOUT)
            .await
            .is_ok()
    };
    commits(Priority::Call).await
        && commits(Priority::Urgent).await
        && node.read(REQUEST_TIMEOUT, |_| ()).await.is_ok()
}

/// Returns the members if the cluster is quiescent, or else describes the outstanding work.
fn quiescent_members(sim: &Sim) -> SimResult<Vec<Node>> {
    // The other six clients are the operator, the random client and the four special agents.
    if *sim.shared.finished.lock() < AGENTS + 6 {
        return Err("clients are still waiting".into());
    }
    let leader = sim.leader().ok_or("there is no leader")?;
    let nodes = sim.shared.nodes();
    let (status, chain) = (nodes[&leader].status(), nodes[&leader].reader().chain());
    if status.membership_changing {
        return Err("a membership change is incomplete".into());
    }
    if chain
        .ok()
        .flatten()
        .is_none_or(|chain| chain.sealed_to < chain.head.sequence)
    {
        return Err("some audit entries are not sealed".into());
    }
    let members = status.members.iter().map(|member| {
        let name = &member.member.name;
        let problem = match nodes.get(name) {
            None => "is not running",
            Some(node) if node.raft_id() != member.raft_id => "has not rejoined",
            Some(node) if node.progress().applied_index != status.last_log => "has not caught up",
            Some(node) if node.missing_entries() > 0 => "is missing audit entries",
            Some(node) => return Ok(node.clone()),
        };
        Err(format!("{name} {problem}").into())
    });
    members.collect()
}

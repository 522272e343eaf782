//! The faults that the `chaos` program can inject.
//!
//! Each fault is a function that injects the fault, waits for evidence that it took effect, and
//! then removes it. The run fails if the evidence does not appear, so a fault that silently does
//! nothing cannot make a run pass.
//!
//! A run injects faults in rounds. Each round has up to three faults, which run at the same time.
//! The soak test is a long run that looks for resource leaks.

mod certificates;
mod clock;
mod disk;
mod hostile_clients;
mod membership;
mod network;
mod process;

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use Resource::{AllNodes, Clock, Everything, Links, Node, Progress};
use Target::{Any, Follower, Leader};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::background_load::CallRecord;
use crate::simulated_hosts::host::Host;
use crate::simulated_hosts::{Testbed, wait_until};

/// A fault, and the constraints on scheduling it.
#[derive(Debug)]
pub struct Fault {
    /// The name of the fault, and of the scenario that runs only this fault.
    pub name: &'static str,
    /// The node that the fault is applied to.
    pub target: Target,
    /// Determines which other faults may run at the same time.
    pub resource: Resource,
    /// Whether the fault restarts a process. The soak test excludes such faults.
    pub restarts: bool,
    /// Injects the fault and returns after removing it.
    pub inject: fn(&mut Injection<'_>),
}

/// The node that a fault is applied to, selected by its role at the start of the round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The leader.
    Leader,
    /// A random follower.
    Follower,
    /// The leader in half of the cases, and otherwise a random follower.
    Any,
}

/// The resource that a fault needs exclusively. Faults that need different resources may overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// No exclusive resource. The fault only adds firewall rules to the links between nodes, and
    /// these can be combined with the rules of other faults.
    Links,
    /// The target node.
    Node,
    /// The target node and its clock. A cluster tolerates only one incorrect clock.
    Clock,
    /// The target node, and the cluster's ability to commit writes. Two such faults must not
    /// overlap, because they could wait for each other or delete the data of a majority of the
    /// nodes.
    Progress,
    /// All nodes. Only network faults may overlap with it.
    AllNodes,
    /// The whole cluster. No other fault may overlap with it.
    Everything,
}

const RESTARTS: bool = true;
const NO_RESTART: bool = false;

const fn fault(
    name: &'static str,
    target: Target,
    resource: Resource,
    restarts: bool,
    inject: fn(&mut Injection<'_>),
) -> Fault {
    Fault {
        name,
        target,
        resource,
        restarts,
        inject,
    }
}

/// All faults. `chaos/README.md` describes them.
#[rustfmt::skip]
pub static FAULTS: [Fault; 38] = [
    fault("leader-kill",      Leader,   Node,       RESTARTS,   process::kill),
    fault("follower-kill",    Follower, Node,       RESTARTS,   process::kill),
    fault("all-kill",         Any,      AllNodes,   RESTARTS,   process::kill_all),
    fault("leader-stop",      Leader,   Node,       NO_RESTART, process::stop),
    fault("follower-stop",    Follower, Node,       NO_RESTART, process::stop),
    fault("rolling-restart",  Any,      AllNodes,   RESTARTS,   process::restart_all),
    fault("minority",         Any,      Links,      NO_RESTART, network::minority),
    fault("no-majority",      Any,      Links,      NO_RESTART, network::no_majority),
    fault("bridge",           Any,      Links,      NO_RESTART, network::bridge),
    fault("one-way",          Any,      Links,      NO_RESTART, network::one_way),
    fault("loss",             Any,      Links,      NO_RESTART, network::loss),
    fault("delay",            Any,      Links,      NO_RESTART, network::delay),
    fault("clock-minutes",    Any,      Clock,      NO_RESTART, clock::jump_minutes),
    fault("clock-year",       Any,      Clock,      NO_RESTART, clock::jump_a_year),
    fault("clock-drift",      Any,      Clock,      NO_RESTART, clock::drift),
    fault("disk-full",        Any,      Node,       NO_RESTART, disk::fill),
    fault("leader-slow",      Leader,   Node,       NO_RESTART, disk::slow_syncs),
    fault("follower-slow",    Follower, Node,       NO_RESTART, disk::slow_syncs),
    fault("failing-sync",     Any,      Node,       RESTARTS,   disk::fail_syncs),
    fault("node-power-loss",  Any,      Node,       RESTARTS,   disk::lose_power),
    fault("power-loss",       Any,      AllNodes,   RESTARTS,   disk::all_lose_power),
    fault("torn-file",        Follower, Everything, RESTARTS,   disk::truncate_file),
    fault("flipped-bit",      Follower, Everything, RESTARTS,   disk::flip_bit),
    fault("replace",          Any,      Progress,   RESTARTS,   membership::replace),
    fault("remove-and-add",   Any,      Progress,   RESTARTS,   membership::remove_and_add),
    fault("snapshot",         Follower, Progress,   RESTARTS,   membership::fall_behind),
    fault("new-certificate",  Any,      Progress,   NO_RESTART, certificates::renew),
    fault("new-ca",           Any,      AllNodes,   NO_RESTART, certificates::rotate_ca),
    fault("expired-stream",   Any,      Progress,   NO_RESTART, certificates::expire_during_stream),
    fault("malformed",        Any,      Progress,   NO_RESTART, hostile_clients::malformed),
    fault("oversized",        Any,      Progress,   NO_RESTART, hostile_clients::oversized),
    fault("large-commands",   Any,      Progress,   NO_RESTART, hostile_clients::large_commands),
    fault("slow-client",      Any,      Progress,   NO_RESTART, hostile_clients::incomplete_requests),
    fault("unauthenticated",  Any,      Progress,   NO_RESTART, hostile_clients::unauthenticated),
    fault("nonce-flood",      Any,      Progress,   NO_RESTART, hostile_clients::nonce_flood),
    fault("idle-connections", Any,      Progress,   NO_RESTART, hostile_clients::idle_connections),
    fault("cancelled-calls",  Any,      Progress,   NO_RESTART, hostile_clients::cancel_calls),
    fault("stalled-reader",   Any,      Progress,   NO_RESTART, hostile_clients::stall_readers),
];

/// The context for one injection of a fault.
#[derive(Debug)]
pub struct Injection<'r> {
    /// The cluster under test.
    pub testbed: &'r Testbed,
    /// The index of the target node.
    pub node: usize,
    /// The source of this injection's random choices, derived from the run's seed.
    pub rng: StdRng,
    /// The observations to check at the end of the run.
    pub observations: Observations,
}

/// Observations that faults record for the invariant checks.
#[derive(Debug, Default)]
pub struct Observations {
    /// The calls that the faults made.
    pub calls: Vec<CallRecord>,
    /// The periods in which the cluster had no quorum.
    pub without_quorum: Vec<Range<Instant>>,
}

/// The default duration of a fault in milliseconds. It ranges from less than an election timeout to
/// several election timeouts.
const DURATION_MS: RangeInclusive<u64> = 300..=4_000;

impl<'r> Injection<'r> {
    /// Returns the host of the target node.
    fn host(&self) -> &'r Host {
        &self.testbed.hosts[self.node]
    }

    /// Returns the indexes of all nodes except the target.
    fn others(&self) -> Vec<usize> {
        self.testbed.nodes().filter(|node| *node != self.node).collect()
    }

    fn millis(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    /// Sleeps for a random number of milliseconds in the given range.
    fn sleep(&mut self, millis: RangeInclusive<u64>) {
        std::thread::sleep(self.millis(millis));
    }

    /// Sleeps for the default fault duration, and then waits for evidence that the fault took
    /// effect.
    fn sleep_then_wait_for(&mut self, evidence: &str, condition: impl FnMut() -> bool) {
        self.sleep(DURATION_MS);
        wait_until(evidence, condition);
    }

    /// Returns one of the two values at random.
    fn choose<T>(&mut self, first: T, second: T) -> T {
        if self.rng.random() { first } else { second }
    }

    /// Sends a call to the target node until it receives a verdict. Adds the call to the
    /// observations and returns whether it was allowed.
    fn is_allowed(&mut self, mut record: CallRecord) -> bool {
        let allowed = self.testbed.send_until_verdict(self.node, &mut record);
        self.observations.calls.push(record);
        allowed
    }
}

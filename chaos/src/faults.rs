//! Every fault there is, one table. Each is a function that does harm, waits for proof that it has struck, and undoes it;
//! where the proof does not come, the run fails.

mod certificates;
mod clock;
mod disk;
mod hostile;
mod members;
mod network;
mod process;

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::load::Asked;
use crate::rig::host::Host;
use crate::rig::{Rig, until_true};
use Aim::{Any, Follower, Leader};
use Takes::{AllNodes, Clock, Errand, Everything, Links, Node};

#[derive(Debug)]
pub struct Fault {
    /// Also that of its scenario.
    pub name: &'static str,
    pub aim: Aim,
    pub takes: Takes,
    /// Whether a process ends by it.
    pub restarts: bool,
    pub strike: fn(&mut Blow<'_>),
}

/// Whom it strikes, by what they were as its round began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Aim {
    Leader,
    Follower,
    Any,
}

/// What it needs for itself; whatever needs something else may overlap with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takes {
    /// Nothing: rules of the network add up.
    Links,
    Node,
    /// Its node, and the one wrong clock that a cluster bears.
    Clock,
    /// Its node, and a cluster that goes on: two of these could wait for each other, or lose the data of a majority.
    Errand,
    AllNodes,
    /// It strikes alone.
    Everything,
}

const RESTARTS: bool = true;
const LIVES: bool = false;

const fn fault(
    name: &'static str,
    aim: Aim,
    takes: Takes,
    restarts: bool,
    strike: fn(&mut Blow<'_>),
) -> Fault {
    Fault {
        name,
        aim,
        takes,
        restarts,
        strike,
    }
}

#[rustfmt::skip]
pub static FAULTS: [Fault; 38] = [
    fault("leader-kill",      Leader,   Node,       RESTARTS, process::kill),
    fault("follower-kill",    Follower, Node,       RESTARTS, process::kill),
    fault("all-kill",         Any,      AllNodes,   RESTARTS, process::kill_all),
    fault("leader-stop",      Leader,   Node,       LIVES,    process::stop),
    fault("follower-stop",    Follower, Node,       LIVES,    process::stop),
    fault("rolling-restart",  Any,      AllNodes,   RESTARTS, process::restart_all),
    fault("minority",         Any,      Links,      LIVES,    network::minority),
    fault("no-majority",      Any,      Links,      LIVES,    network::no_majority),
    fault("bridge",           Any,      Links,      LIVES,    network::bridge),
    fault("one-way",          Any,      Links,      LIVES,    network::one_way),
    fault("loss",             Any,      Links,      LIVES,    network::loss),
    fault("delay",            Any,      Links,      LIVES,    network::delay),
    fault("clock-minutes",    Any,      Clock,      LIVES,    clock::jump_minutes),
    fault("clock-year",       Any,      Clock,      LIVES,    clock::jump_a_year),
    fault("clock-drift",      Any,      Clock,      LIVES,    clock::drift),
    fault("disk-full",        Any,      Node,       LIVES,    disk::fill),
    fault("leader-slow",      Leader,   Node,       LIVES,    disk::slow_syncs),
    fault("follower-slow",    Follower, Node,       LIVES,    disk::slow_syncs),
    fault("failing-sync",     Any,      Node,       RESTARTS, disk::fail_syncs),
    fault("node-power-loss",  Any,      Node,       RESTARTS, disk::lose_power),
    fault("power-loss",       Any,      AllNodes,   RESTARTS, disk::all_lose_power),
    fault("torn-file",        Follower, Everything, RESTARTS, disk::tear),
    fault("flipped-bit",      Follower, Everything, RESTARTS, disk::flip),
    fault("replace",          Any,      Errand,     RESTARTS, members::replace),
    fault("remove-and-add",   Any,      Errand,     RESTARTS, members::remove_and_add),
    fault("snapshot",         Follower, Errand,     RESTARTS, members::fall_behind),
    fault("new-certificate",  Any,      Errand,     LIVES,    certificates::renew),
    fault("new-authority",    Any,      AllNodes,   LIVES,    certificates::change_authority),
    fault("expired-stream",   Any,      Errand,     LIVES,    certificates::outlive),
    fault("malformed",        Any,      Errand,     LIVES,    hostile::malformed),
    fault("oversized",        Any,      Errand,     LIVES,    hostile::oversized),
    fault("largest-orders",   Any,      Errand,     LIVES,    hostile::largest),
    fault("slow-client",      Any,      Errand,     LIVES,    hostile::slow),
    fault("unauthenticated",  Any,      Errand,     LIVES,    hostile::unauthenticated),
    fault("nonce-flood",      Any,      Errand,     LIVES,    hostile::nonce_flood),
    fault("idle-connections", Any,      Errand,     LIVES,    hostile::idle),
    fault("cancelled-calls",  Any,      Errand,     LIVES,    hostile::cancel),
    fault("stalled-reader",   Any,      Errand,     LIVES,    hostile::stall),
];

/// One fault as it strikes.
#[derive(Debug)]
pub struct Blow<'r> {
    pub rig: &'r Rig,
    pub node: usize,
    pub dice: StdRng,
    pub notes: Notes,
}

/// What faults leave for the invariants.
#[derive(Debug, Default)]
pub struct Notes {
    /// Calls of their own.
    pub asked: Vec<Asked>,
    /// When no majority could have decided anything.
    pub without_quorum: Vec<Range<Instant>>,
}

/// How long a fault lasts, in milliseconds, unless it says otherwise: less than an election takes, or several times that.
const LASTS: RangeInclusive<u64> = 300..=4_000;

impl<'r> Blow<'r> {
    fn host(&self) -> &'r Host {
        &self.rig.hosts[self.node]
    }

    fn others(&self) -> Vec<usize> {
        self.rig.nodes().filter(|node| *node != self.node).collect()
    }

    fn millis(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.dice.random_range(range))
    }

    /// Leaves things as they are for a while.
    fn last(&mut self, millis: RangeInclusive<u64>) {
        std::thread::sleep(self.millis(millis));
    }

    /// The same, and then until there is proof that the fault was felt.
    fn last_until(&mut self, proof: &str, is_there: impl FnMut() -> bool) {
        self.last(LASTS);
        until_true(proof, is_there);
    }

    fn either<T>(&mut self, one: T, other: T) -> T {
        if self.dice.random() { one } else { other }
    }

    /// Sends a call to the node that is struck until it is answered, and notes it; says whether it may run.
    fn is_allowed(&mut self, mut asked: Asked) -> bool {
        let allowed = self.rig.decide(self.node, &mut asked);
        self.notes.asked.push(asked);
        allowed
    }
}

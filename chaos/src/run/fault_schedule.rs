//! Derives the fault schedule from a seed.
//!
//! The seed determines the faults, their targets and their start times. It does not determine the
//! timing of the node processes.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::faults::{FAULTS, Fault, Resource, Target};

/// The set of faults that a run injects.
#[derive(Debug, Clone, Copy)]
pub enum Scenario {
    /// All faults, up to three at a time.
    Mixed,
    /// The faults that do not restart a process, up to three at a time, so that leaks accumulate.
    Soak,
    /// One fault, repeatedly.
    Single(&'static Fault),
}

impl Scenario {
    /// Returns all scenarios.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::Mixed, Self::Soak]
            .into_iter()
            .chain(FAULTS.iter().map(Self::Single))
    }

    /// Returns the cluster size for a seed.
    pub fn nodes(self, seed: u64) -> usize {
        match self {
            Self::Mixed if seed.is_multiple_of(5) => 5,
            _ => 3,
        }
    }

    fn faults(self) -> Vec<&'static Fault> {
        match self {
            Self::Mixed => FAULTS.iter().collect(),
            Self::Soak => FAULTS.iter().filter(|fault| !fault.restarts).collect(),
            Self::Single(fault) => vec![fault],
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mixed => "mixed",
            Self::Soak => "soak",
            Self::Single(fault) => fault.name,
        })
    }
}

impl FromStr for Scenario {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found = Self::all().find(|scenario| scenario.to_string() == name);
        found.ok_or("unknown scenario; run `chaos list` to see the scenarios")
    }
}

/// A fault that is scheduled in a round.
#[derive(Debug)]
pub struct Planned {
    /// The fault to inject.
    pub fault: &'static Fault,
    /// The target node, as an offset from the leader's index.
    pub leader_offset: usize,
    /// The delay from the start of the round.
    pub start_delay: Duration,
    /// The seed for the fault's remaining random choices.
    pub seed: u64,
}

impl Planned {
    /// Returns whether two faults may run in the same round. The first matching arm applies.
    fn may_overlap(&self, other: &Self) -> bool {
        match (self.fault.resource, other.fault.resource) {
            (Resource::Everything, _) | (_, Resource::Everything) => false,
            (Resource::Links, _) | (_, Resource::Links) => true,
            (Resource::AllNodes, _) | (_, Resource::AllNodes) => false,
            (Resource::Clock, Resource::Clock) | (Resource::Progress, Resource::Progress) => false,
            _ => self.leader_offset != other.leader_offset,
        }
    }
}

/// A generator of fault rounds.
#[derive(Debug)]
pub struct Plan {
    scenario: Scenario,
    nodes: usize,
    rng: StdRng,
    /// The faults that have not yet been the first fault of a round. The list is refilled when it
    /// is empty, so all faults are injected before any of them is chosen first again.
    remaining: Vec<&'static Fault>,
}

impl Plan {
    /// Creates the plan for a scenario, a seed and a cluster size.
    pub fn new(scenario: Scenario, seed: u64, nodes: usize) -> Self {
        Self {
            scenario,
            nodes,
            rng: StdRng::seed_from_u64(seed),
            remaining: Vec::new(),
        }
    }

    /// Returns the next round, which has one to three faults that may overlap.
    pub fn round(&mut self) -> Vec<Planned> {
        let faults = self.scenario.faults();
        if self.remaining.is_empty() {
            self.remaining.clone_from(&faults);
            self.remaining.shuffle(&mut self.rng);
        }
        let first = self
            .remaining
            .pop()
            .expect("the scenario should have at least one fault");
        let mut round = vec![self.schedule(first)];
        if let Scenario::Single(_) = self.scenario {
            round[0].start_delay = Duration::ZERO;
            return round;
        }
        // Draw up to five more candidates, and keep those that fit into the round.
        for _ in 0..self.rng.random_range(0..=5) {
            let fault = faults
                .choose(&mut self.rng)
                .expect("the scenario should have at least one fault");
            let candidate = self.schedule(fault);
            if round.len() < 3 && round.iter().all(|planned| planned.may_overlap(&candidate)) {
                round.push(candidate);
            }
        }
        round
    }

    fn schedule(&mut self, fault: &'static Fault) -> Planned {
        let leader_offset = match fault.target {
            Target::Leader => 0,
            Target::Any if self.rng.random() => 0,
            Target::Any | Target::Follower => self.rng.random_range(1..self.nodes),
        };
        Planned {
            fault,
            leader_offset,
            start_delay: Duration::from_millis(self.rng.random_range(0..1_200)),
            seed: self.rng.random(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FAULTS, Plan, Scenario};

    #[test]
    fn plan_is_deterministic_and_covers_every_fault() {
        let rounds = |seed| {
            let mut plan = Plan::new(Scenario::Mixed, seed, 3);
            FAULTS.iter().map(|_| plan.round()).collect::<Vec<_>>()
        };
        let describe = |seed| format!("{:?}", rounds(seed));
        assert_eq!(describe(1), describe(1));
        assert_ne!(describe(1), describe(2));
        for fault in &FAULTS {
            assert!(rounds(1).iter().any(|round| round[0].fault.name == fault.name));
        }
        assert!(rounds(1).iter().any(|round| round.len() == 3));
    }
}

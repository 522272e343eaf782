//! Which faults strike, when, and whom: all of it follows from the seed. What the processes then do does not.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::faults::{Aim, FAULTS, Fault, Takes};

#[derive(Debug, Clone, Copy)]
pub enum Scenario {
    /// All faults, up to three at a time.
    Mixed,
    /// The same of those that end no process, so that whatever leaks adds up.
    Soak,
    Alone(&'static Fault),
}

impl Scenario {
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::Mixed, Self::Soak]
            .into_iter()
            .chain(FAULTS.iter().map(Self::Alone))
    }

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
            Self::Alone(fault) => vec![fault],
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mixed => "mixed",
            Self::Soak => "soak",
            Self::Alone(fault) => fault.name,
        })
    }
}

impl FromStr for Scenario {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found = Self::all().find(|scenario| scenario.to_string() == name);
        found.ok_or("`chaos list` names the scenarios")
    }
}

/// One fault of a round.
#[derive(Debug)]
pub struct Planned {
    pub fault: &'static Fault,
    /// Its node, counted from the leader.
    pub rank: usize,
    /// From the round's beginning.
    pub after: Duration,
    /// Of all else that it draws.
    pub seed: u64,
}

impl Planned {
    fn may_overlap(&self, other: &Self) -> bool {
        match (self.fault.takes, other.fault.takes) {
            (Takes::Everything, _) | (_, Takes::Everything) => false,
            (Takes::Links, _) | (_, Takes::Links) => true,
            (Takes::AllNodes, _) | (_, Takes::AllNodes) => false,
            (Takes::Clock, Takes::Clock) | (Takes::Errand, Takes::Errand) => false,
            _ => self.rank != other.rank,
        }
    }
}

#[derive(Debug)]
pub struct Plan {
    scenario: Scenario,
    nodes: usize,
    dice: StdRng,
    /// Those that have not begun a round yet: none comes twice before all have come once.
    deck: Vec<&'static Fault>,
}

impl Plan {
    pub fn new(scenario: Scenario, seed: u64, nodes: usize) -> Self {
        Self {
            scenario,
            nodes,
            dice: StdRng::seed_from_u64(seed),
            deck: Vec::new(),
        }
    }

    pub fn round(&mut self) -> Vec<Planned> {
        let faults = self.scenario.faults();
        if self.deck.is_empty() {
            self.deck.clone_from(&faults);
            self.deck.shuffle(&mut self.dice);
        }
        let first = self.deck.pop().expect("a fault");
        let mut round = vec![self.aim(first)];
        if let Scenario::Alone(_) = self.scenario {
            round[0].after = Duration::ZERO;
            return round;
        }
        for _ in 0..self.dice.random_range(0..=5) {
            let fault = faults.choose(&mut self.dice).expect("a fault");
            let another = self.aim(fault);
            if round.len() < 3 && round.iter().all(|planned| planned.may_overlap(&another)) {
                round.push(another);
            }
        }
        round
    }

    fn aim(&mut self, fault: &'static Fault) -> Planned {
        let rank = match fault.aim {
            Aim::Leader => 0,
            Aim::Any if self.dice.random() => 0,
            Aim::Any | Aim::Follower => self.dice.random_range(1..self.nodes),
        };
        Planned {
            fault,
            rank,
            after: Duration::from_millis(self.dice.random_range(0..1_200)),
            seed: self.dice.random(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FAULTS, Plan, Scenario};

    #[test]
    fn a_seed_has_one_plan_in_which_every_fault_comes_and_some_overlap() {
        let rounds = |seed| {
            let mut plan = Plan::new(Scenario::Mixed, seed, 3);
            FAULTS.iter().map(|_| plan.round()).collect::<Vec<_>>()
        };
        let shown = |seed| format!("{:?}", rounds(seed));
        assert_eq!(shown(1), shown(1));
        assert_ne!(shown(1), shown(2));
        for fault in &FAULTS {
            assert!(rounds(1).iter().any(|round| round[0].fault.name == fault.name));
        }
        assert!(rounds(1).iter().any(|round| round.len() == 3));
    }
}

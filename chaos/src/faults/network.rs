//! Packets between nodes are dropped, or come late.

use std::time::Instant;

use rand::RngExt as _;

use super::{Blow, LASTS};
use crate::rig::net::{self, Link, Rules};
use crate::rig::{PATIENCE, until_true};

/// The node, and as many more as leave the others a majority.
pub fn minority(blow: &mut Blow<'_>) {
    let mut others = blow.others();
    let mut few = others.split_off(blow.rig.hosts.len() / 2 + 1);
    few.push(blow.node);
    drop_on(blow, &both_ways(&few, &others), 100);
}

/// Nobody hears anybody.
pub fn no_majority(blow: &mut Blow<'_>) {
    let rules = Rules::dropping(&all(blow), 100);
    let from = Instant::now();
    blow.last(LASTS);
    until_true("a dropped packet", || rules.have_struck());
    blow.notes.without_quorum.push(from..Instant::now());
}

/// Two sides that only one node hears both of.
pub fn bridge(blow: &mut Blow<'_>) {
    let mut far = blow.others();
    far.remove(blow.dice.random_range(0..far.len()));
    let mut near = far.split_off(blow.rig.hosts.len() / 2);
    near.push(blow.node);
    drop_on(blow, &both_ways(&near, &far), 100);
}

/// The node is mute, or deaf.
pub fn one_way(blow: &mut Blow<'_>) {
    let (own, others) = ([blow.node], blow.others());
    let links = blow.either(from_to(&own, &others), from_to(&others, &own));
    drop_on(blow, &links, 100);
}

pub fn loss(blow: &mut Blow<'_>) {
    let (links, percent) = (some(blow), blow.dice.random_range(5..=40));
    drop_on(blow, &links, percent);
}

/// Each packet by another time, so that they overtake each other.
pub fn delay(blow: &mut Blow<'_>) {
    let (links, longest, lasts) = (some(blow), blow.dice.random_range(20..=600), blow.millis(LASTS));
    let began = Instant::now();
    let is_over = |has_struck| {
        assert!(began.elapsed() < PATIENCE, "no packet was delayed");
        has_struck && began.elapsed() > lasts
    };
    net::delay(&links, || blow.millis(longest / 2..=longest), is_over);
}

fn drop_on(blow: &mut Blow<'_>, links: &[Link], percent: u32) {
    let rules = Rules::dropping(links, percent);
    blow.last_until("a dropped packet", || rules.have_struck());
}

/// Those of the node, or all.
fn some(blow: &mut Blow<'_>) -> Vec<Link> {
    blow.either(both_ways(&[blow.node], &blow.others()), all(blow))
}

fn all(blow: &Blow<'_>) -> Vec<Link> {
    let nodes: Vec<usize> = blow.rig.nodes().collect();
    from_to(&nodes, &nodes)
}

fn both_ways(some: &[usize], others: &[usize]) -> Vec<Link> {
    [from_to(some, others), from_to(others, some)].concat()
}

fn from_to(from: &[usize], to: &[usize]) -> Vec<Link> {
    let pairs = from.iter().flat_map(|from| to.iter().map(|to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).collect()
}

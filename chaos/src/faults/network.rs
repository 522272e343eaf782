//! Faults that drop or delay packets between nodes.

use std::time::Instant;

use rand::RngExt as _;

use super::{DURATION_MS, Injection};
use crate::simulated_hosts::net::{self, Link, Rules};
use crate::simulated_hosts::{WAIT_TIMEOUT, wait_until};

/// Partitions the largest possible minority, including the target node, from the other nodes.
pub fn minority(ctx: &mut Injection<'_>) {
    let mut others = ctx.others();
    let mut minority = others.split_off(ctx.testbed.hosts.len() / 2 + 1);
    minority.push(ctx.node);
    drop_packets(ctx, &both_ways(&minority, &others), 100);
}

/// Isolates every node from all others.
pub fn no_majority(ctx: &mut Injection<'_>) {
    let rules = Rules::dropping(&all_links(ctx), 100);
    // The rules stay in effect until `rules` is dropped at the end of this function.
    let start = Instant::now();
    ctx.sleep(DURATION_MS);
    wait_until("a dropped packet", || rules.have_matched());
    ctx.observations.without_quorum.push(start..Instant::now());
}

/// Splits the cluster into two groups that cannot reach each other, and one node that can reach
/// both.
pub fn bridge(ctx: &mut Injection<'_>) {
    let mut other_group = ctx.others();
    // Leave one random node out of both groups, so that its links stay intact.
    other_group.remove(ctx.rng.random_range(0..other_group.len()));
    let mut target_group = other_group.split_off(ctx.testbed.hosts.len() / 2);
    target_group.push(ctx.node);
    drop_packets(ctx, &both_ways(&target_group, &other_group), 100);
}

/// Drops either all outgoing or all incoming peer traffic of the target node.
pub fn one_way(ctx: &mut Injection<'_>) {
    let (target, others) = ([ctx.node], ctx.others());
    let links = ctx.choose(from_to(&target, &others), from_to(&others, &target));
    drop_packets(ctx, &links, 100);
}

/// Drops between 5% and 40% of the packets.
pub fn loss(ctx: &mut Injection<'_>) {
    let (links, percent) = (random_links(ctx), ctx.rng.random_range(5..=40));
    drop_packets(ctx, &links, percent);
}

/// Delays each packet by a random time, which also reorders packets.
pub fn delay(ctx: &mut Injection<'_>) {
    let (links, max_delay_ms, duration) = (
        random_links(ctx),
        ctx.rng.random_range(20..=600),
        ctx.millis(DURATION_MS),
    );
    let started = Instant::now();
    let is_over = |has_delayed| {
        assert!(started.elapsed() < WAIT_TIMEOUT, "no packet was delayed");
        has_delayed && started.elapsed() > duration
    };
    net::delay(&links, || ctx.millis(max_delay_ms / 2..=max_delay_ms), is_over);
}

/// Drops `percent` percent of the packets on `links` for the duration of one fault.
fn drop_packets(ctx: &mut Injection<'_>, links: &[Link], percent: u32) {
    let rules = Rules::dropping(links, percent);
    ctx.sleep_then_wait_for("a dropped packet", || rules.have_matched());
}

/// Returns either the target node's links or all links, at random.
fn random_links(ctx: &mut Injection<'_>) -> Vec<Link> {
    ctx.choose(both_ways(&[ctx.node], &ctx.others()), all_links(ctx))
}

fn all_links(ctx: &Injection<'_>) -> Vec<Link> {
    let nodes: Vec<usize> = ctx.testbed.nodes().collect();
    from_to(&nodes, &nodes)
}

fn both_ways(group: &[usize], others: &[usize]) -> Vec<Link> {
    [from_to(group, others), from_to(others, group)].concat()
}

fn from_to(from: &[usize], to: &[usize]) -> Vec<Link> {
    let pairs = from.iter().flat_map(|from| to.iter().map(|to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).collect()
}

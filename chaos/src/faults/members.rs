//! Members go, come, and come back with nothing, as docs/operations/overview.md has it.

use super::Blow;
use crate::rig::{until, until_true};

/// Its disk is lost. It asks to be taken in again by itself.
pub fn replace(blow: &mut Blow<'_>) {
    blow.host().kill();
    come_back_empty(blow);
}

/// Of a node that is dead.
pub fn come_back_empty(blow: &Blow<'_>) {
    blow.host().wipe();
    blow.host().start();
    give_a_key(blow);
}

pub fn remove_and_add(blow: &mut Blow<'_>) {
    let (rig, id) = (blow.rig, (blow.node + 1).to_string());
    rig.order(&[
        "members",
        "remove",
        &id,
        "--justification",
        "chaos",
        "--ignore-not-found",
    ]);
    blow.last(0..=1_000);
    blow.host().kill();
    blow.host().wipe();
    blow.host().start();
    let config = rig.cluster.config(blow.node).display().to_string();
    rig.order(&["join", "--config", &config, "--wait", "30s"]);
    give_a_key(blow);
}

/// Its signing key went with its data.
fn give_a_key(blow: &Blow<'_>) {
    blow.rig.wait_whole();
    let id = (blow.node + 1).to_string();
    blow.rig
        .order(&["audit", "key", "rotate", &id, "--justification", "chaos"]);
}

/// It is away until no log has what it lacks, and is sent a snapshot while the others go on building them, and purging.
pub fn fall_behind(blow: &mut Blow<'_>) {
    let (rig, others) = (blow.rig, blow.others());
    blow.host().kill();
    let status = |node| rig.status(node, false);
    // No log is ahead of that of a leader that is known to lead.
    let leader = rig.leader();
    let had = until("a status", || status(leader).ok_or("none")).last_log_index;
    let purge = || others.iter().for_each(|node| rig.snapshot(*node));
    let is_purged = |node: usize| status(node).is_some_and(|status| status.purged_index > had + 1);
    until_true("logs that are purged", || {
        blow.last(300..=600);
        purge();
        others.iter().copied().all(is_purged)
    });
    blow.host().start();
    until_true("a snapshot that is installed", || {
        purge();
        status(blow.node).is_some_and(|status| status.applied_index > had + 1)
    });
}

//! Faults that remove, add and replace members, following the documented operating procedures.

use super::Injection;
use crate::simulated_hosts::{wait_for, wait_until};

/// Replaces a node's disk with an empty one. The node rejoins automatically.
pub fn replace(ctx: &mut Injection<'_>) {
    ctx.host().kill();
    restart_empty(ctx);
}

/// Restarts a stopped node with an empty data directory.
pub fn restart_empty(ctx: &Injection<'_>) {
    ctx.host().wipe();
    ctx.host().start();
    rotate_signing_key(ctx);
}

/// Removes the target node from the cluster, deletes its data and adds it again as a new member.
pub fn remove_and_add(ctx: &mut Injection<'_>) {
    let (testbed, id) = (ctx.testbed, (ctx.node + 1).to_string());
    testbed.run_admin_command(&[
        "cluster",
        "members",
        "remove",
        &id,
        "--reason",
        "chaos",
        "--ignore-not-found",
    ]);
    ctx.sleep(0..=1_000);
    ctx.host().kill();
    ctx.host().wipe();
    ctx.host().start();
    let config = testbed.cluster.config(ctx.node).display().to_string();
    testbed.run_admin_command(&["cluster", "join", "--config", &config, "--wait", "30s"]);
    rotate_signing_key(ctx);
}

/// Registers a new signing key for the target node, which lost its key with its data.
fn rotate_signing_key(ctx: &Injection<'_>) {
    ctx.testbed.wait_healthy();
    let id = (ctx.node + 1).to_string();
    ctx.testbed
        .run_admin_command(&["audit", "key", "rotate", &id, "--reason", "chaos"]);
}

/// Stops a node until the others have purged the log entries that it needs. It must then install a
/// snapshot while the others keep building snapshots and purging their logs.
pub fn fall_behind(ctx: &mut Injection<'_>) {
    let (testbed, others) = (ctx.testbed, ctx.others());
    ctx.host().kill();
    let status = |node| testbed.status(node, false);
    // No node's log is ahead of the current leader's log.
    let leader = testbed.wait_for_leader();
    let last_index = wait_for("the leader's status", || status(leader).ok_or("no response")).last_log_index;
    let purge = || others.iter().for_each(|node| testbed.snapshot(*node));
    let is_purged = |node: usize| status(node).is_some_and(|status| status.purged_index > last_index + 1);
    wait_until("the logs to be purged", || {
        ctx.sleep(300..=600);
        purge();
        others.iter().copied().all(is_purged)
    });
    ctx.host().start();
    wait_until("the snapshot to be installed", || {
        purge();
        status(ctx.node).is_some_and(|status| status.applied_index > last_index + 1)
    });
}

//! Faults that kill, suspend and restart node processes.

use super::{DURATION_MS, Injection};
use crate::simulated_hosts::host::Host;

/// Kills the target node and restarts it up to two seconds later.
pub fn kill(ctx: &mut Injection<'_>) {
    ctx.host().kill();
    ctx.sleep(0..=2_000);
    ctx.host().start();
}

/// Kills all nodes and restarts them.
pub fn kill_all(ctx: &mut Injection<'_>) {
    sigkill_all(ctx);
    ctx.testbed.hosts.iter().for_each(Host::start);
}

/// Kills all nodes as close to simultaneously as possible.
pub fn sigkill_all(ctx: &Injection<'_>) {
    ctx.testbed.hosts.iter().for_each(|host| host.signal("KILL"));
    ctx.testbed.hosts.iter().for_each(Host::reap);
}

/// Suspends a node for longer than an election takes. If the node was the leader, another node has
/// become the leader by the time it resumes.
pub fn stop(ctx: &mut Injection<'_>) {
    ctx.host().signal("STOP");
    ctx.sleep(1_500..=*DURATION_MS.end());
    ctx.host().signal("CONT");
}

/// Restarts the nodes one at a time, as in a rolling upgrade.
pub fn restart_all(ctx: &mut Injection<'_>) {
    for host in &ctx.testbed.hosts {
        host.signal("TERM");
        let status = host.wait();
        assert!(
            status.success(),
            "the node did not exit cleanly after SIGTERM: {status}"
        );
        host.start();
        ctx.testbed.wait_healthy();
    }
}

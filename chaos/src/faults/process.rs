//! Processes die, hang, and are told to end.

use super::{Blow, LASTS};
use crate::rig::host::Host;

pub fn kill(blow: &mut Blow<'_>) {
    blow.host().kill();
    blow.last(0..=2_000);
    blow.host().start();
}

pub fn kill_all(blow: &mut Blow<'_>) {
    end_all(blow);
    blow.rig.hosts.iter().for_each(Host::start);
}

/// All at one moment, as nearly as signals allow.
pub fn end_all(blow: &Blow<'_>) {
    blow.rig.hosts.iter().for_each(|host| host.signal("KILL"));
    blow.rig.hosts.iter().for_each(Host::reap);
}

/// For longer than an election takes: a leader wakes up deposed.
pub fn stop(blow: &mut Blow<'_>) {
    blow.host().signal("STOP");
    blow.last(1_500..=*LASTS.end());
    blow.host().signal("CONT");
}

/// As an upgrade does.
pub fn restart_all(blow: &mut Blow<'_>) {
    for host in &blow.rig.hosts {
        host.signal("TERM");
        let status = host.wait();
        assert!(status.success(), "a node that was told to end: {status}");
        host.start();
        blow.rig.wait_whole();
    }
}

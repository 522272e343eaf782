//! Whether this node can decide, and why not; and what will keep it from deciding.

use std::time::Duration;

use audit::signed_command::TrustStore;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::state::ServerState;
use crate::state::emergency_stop;
use crate::tasks::drill;
use crate::tls::unix_now;

/// How far behind the commit index a node may be and count as caught up: less than a second of full load.
const BEHIND_MAX: u64 = 5_000;
/// How far a clock may be off that nobody needs to see to, and how soon a certificate's end is: the alerts have the same.
const SKEW_MAX: Duration = Duration::from_secs(1);
const ENDS_SOON_DAYS: i64 = 7;
/// How long the cluster may take to confirm that it answers.
const PROBE: Duration = Duration::from_millis(1_000);
/// How often it is asked, while it does and while it does not.
const PROBE_EVERY: Duration = Duration::from_secs(1);
const PROBE_SOON: Duration = Duration::from_millis(200);

/// Looks again and again, and tells the metric and the health service.
pub async fn run(state: &ServerState, health: &HealthReporter, mut draining: watch::Receiver<bool>) {
    loop {
        let obstacles = obstacles(state).await;
        let ready = obstacles.is_empty();
        if state.set_obstacles(&obstacles) {
            tracing::info!(ready, obstacles = obstacles.join("; "), "readiness changed");
        }
        tell(state, health, ready).await;
        let pause = if ready { PROBE_EVERY } else { PROBE_SOON };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            changed = draining.changed() => if changed.is_err() { return },
        }
    }
}

async fn tell(state: &ServerState, health: &HealthReporter, ready: bool) {
    state.metrics.ready.set(i64::from(ready));
    state.metrics
        .emergency_stop
        .set(i64::from(state.emergency.is_engaged()));
    let serving = if ready {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    for service in ["", "shackle.v1.ShackleDaemon"] {
        health.set_service_status(service, serving).await;
    }
}

/// What hinders the node in nothing yet, and has to be seen to: by its clock, its certificate and its disk.
pub fn warnings(state: &ServerState) -> Vec<String> {
    let mut found = Vec::new();
    let skew = state.node.clock_skew().unwrap_or(0);
    let off = Duration::from_nanos(skew.unsigned_abs());
    if off > SKEW_MAX {
        let way = if skew > 0 { "ahead of" } else { "behind" };
        found.push(format!(
            "its clock is {:.1} s {way} the others': set it",
            off.as_secs_f64()
        ));
    }
    let left = state.admission.revocation.own_not_after().saturating_sub(unix_now());
    if left < ENDS_SOON_DAYS * 86_400 {
        let (number, unit) = if left < 2 * 86_400 {
            (left / 3_600, "hours")
        } else {
            (left / 86_400, "days")
        };
        found.push(format!(
            "its certificate ends in {number} {unit}: put another in place of tls.cert and tls.key, which are read again"
        ));
    }
    if let Ok(Some(row)) = state.node.reader().row::<TrustStore>(&())
        && crate::auth::signing_cas::differs_from(&state.config, &row)
    {
        let words = "its tls.ca has other authorities than `haltgate command-signing show` lists: finish replacing one (docs/runbooks/replace-ca.md)";
        found.push(words.to_owned());
    }
    let disk = state.node.disk_space();
    if disk.free_bytes < disk.wanted_bytes.saturating_add(disk.wanted_bytes / 2) {
        found.push(format!(
            "its disk has {} MiB left, and agents are refused below {}: make room",
            disk.free_bytes >> 20,
            disk.wanted_bytes >> 20
        ));
    }
    for channel in &state.channels {
        if let Some(failing) = channel.failing() {
            let (name, reason) = (channel.name(), failing.why);
            let minutes = failing.since.elapsed().as_secs() / 60;
            found.push(format!(
                "the approval channel {name} has not taken a message for {minutes} min: {reason}; until that is mended, `haltgate approvals list` has what waits"
            ));
        }
    }
    found
}

async fn obstacles(state: &ServerState) -> Vec<String> {
    let status = state.node.status();
    let mut found = Vec::new();
    if let Some(reason) = &status.stopped {
        found.push(format!("Raft has ended: {reason}"));
    }
    if *state.draining.borrow() {
        found.push("stopping".to_owned());
    }
    if state.emergency.is_engaged() {
        found.push(emergency_stop::ENGAGED_MESSAGE.to_owned());
    }
    if status.cluster_id.is_none() {
        found.push(
            "not a member of a cluster: run `haltgate init` to begin a new one, or `haltgate join`; \
             after a loss of all data, stop it and `haltgate restore` a backup"
                .to_owned(),
        );
        return found;
    }
    if let Err(reason) = state.node.check_in_service() {
        found.push(format!("{}: {reason}", reason.as_str()));
    }
    if let Err(reason) = state.node.check_disk_space() {
        found.push(format!("storage: {reason}"));
    }
    if state.node.health().is_commit_stalled() {
        found.push("stuck: the leader's oldest entry is not committed within two seconds".to_owned());
    }
    let behind = status.committed.saturating_sub(status.applied);
    if behind > BEHIND_MAX {
        found.push(format!("catching up: {behind} log entries behind"));
    }
    if !found.is_empty() {
        return found;
    }
    // The one question that counts: does a leader confirm itself, and has this node applied what it has?
    match state.node.read(PROBE, |view| drill::self_test(view)).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(reason))) => found.push(reason),
        Ok(Err(fault)) => found.push(fault.to_string()),
        Err(unavailable) => found.push(unavailable.to_string()),
    }
    found
}

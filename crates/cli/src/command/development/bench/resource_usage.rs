//! What a run took of the machine: unlike its speed, that hardly depends on who else is at work there.

use serde_json::json;

use crate::error::CliError;
use crate::process_cluster::Running;

/// Processor time in microseconds, threads of all kinds and the kernel's part included, and what causes much of it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Spent {
    client: u64,
    leader: u64,
    followers: u64,
    log_entries: u64,
    /// What the leader had written to its disk, in whole pages: a small append that is synced is one of 4 KiB.
    leader_bytes: u64,
    /// Of all nodes' threads.
    switches: u64,
    /// Audit entries of the leader that nobody has signed yet: as they are, not as they grew.
    pub unsealed: u64,
    /// As it is, too.
    pub leader_resident_kib: u64,
}

/// `proc(5)` counts in hundredths of a second on every Linux that we run on.
const TICK_US: u64 = 10_000;

impl Spent {
    /// Since the processes began.
    pub async fn so_far(cluster: &Running) -> Result<Self, CliError> {
        let leading = cluster.leader().await?;
        let status = cluster.status(leading).await?;
        let head = status.chain_head.map_or(0, |head| head.sequence);
        let mut spent = Self {
            client: of_process(std::process::id()),
            log_entries: status.last_log_index,
            unsealed: head.saturating_sub(status.sealed_to),
            ..Self::default()
        };
        for place in cluster.places() {
            let id = cluster.process_id(place);
            let took = id.map_or(0, of_process);
            spent.switches = spent.switches.saturating_add(id.map_or(0, switches_of));
            let part = if place == leading {
                spent.leader_bytes = id.map_or(0, |id| figure(id, "io", "write_bytes:"));
                spent.leader_resident_kib = id.map_or(0, |id| figure(id, "status", "VmRSS:"));
                &mut spent.leader
            } else {
                &mut spent.followers
            };
            *part = part.saturating_add(took);
        }
        Ok(spent)
    }

    pub fn since(self, before: Self) -> Self {
        Self {
            client: self.client.saturating_sub(before.client),
            leader: self.leader.saturating_sub(before.leader),
            followers: self.followers.saturating_sub(before.followers),
            log_entries: self.log_entries.saturating_sub(before.log_entries),
            leader_bytes: self.leader_bytes.saturating_sub(before.leader_bytes),
            switches: self.switches.saturating_sub(before.switches),
            ..self
        }
    }

    /// For each verdict of the run: microseconds, bytes, and thousandths of a log entry and of a task switch.
    pub fn each(self, verdicts: u64) -> serde_json::Value {
        let each = |sum: u64| sum / verdicts.max(1);
        json!({
            "client_us": each(self.client),
            "leader_us": each(self.leader),
            "followers_us": each(self.followers),
            "all_us": each(self.client.saturating_add(self.leader).saturating_add(self.followers)),
            "log_entries_milli": each(self.log_entries.saturating_mul(1_000)),
            "leader_bytes": each(self.leader_bytes),
            "switches_milli": each(self.switches.saturating_mul(1_000)),
        })
    }
}

fn of_process(id: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    // The name may have spaces and parentheses. After it, time as a user and in the kernel are the 12th and 13th.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks = fields
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok());
    ticks.sum::<u64>().saturating_mul(TICK_US)
}

/// The number behind a name in a file of `proc(5)`.
fn figure(id: u32, file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{id}/{file}")).unwrap_or_default();
    let read = |line: &str| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok();
    text.lines().find_map(read).unwrap_or_default()
}

/// How often the threads of a process have given up their processor, or lost it. Those that have ended are not counted.
fn switches_of(id: u32) -> u64 {
    let tasks = std::fs::read_dir(format!("/proc/{id}/task"))
        .into_iter()
        .flatten();
    let statuses = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("status")).ok());
    statuses.map(|status| switches_in(&status)).sum()
}

fn switches_in(status: &str) -> u64 {
    let lines = status
        .lines()
        .filter_map(|line| line.split_once("ctxt_switches:"));
    lines
        .filter_map(|(_, count)| count.trim().parse::<u64>().ok())
        .sum()
}

//! Measures the CPU time, disk writes and context switches of a run. Unlike throughput, these
//! hardly depend on other load on the machine.

use haltgate_local_node::process_cluster::ProcessCluster;
use serde_json::json;

use super::error::BenchError;

/// Resource counters. `client`, `leader` and `followers` are CPU time in microseconds, summed over
/// all threads and including kernel time.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResourceUsage {
    client: u64,
    leader: u64,
    followers: u64,
    log_entries: u64,
    /// The bytes that the leader wrote to disk, in whole pages. A small synced append counts as 4
    /// KiB.
    leader_bytes: u64,
    /// The context switches of all nodes' threads.
    switches: u64,
    /// The current number of unsigned audit entries on the leader. This is a gauge, not a counter.
    pub unsealed: u64,
    /// The leader's current resident memory, also a gauge.
    pub leader_resident_kib: u64,
}

/// The length of a clock tick in `proc(5)`, which is 1/100 second on all supported platforms.
const TICK_US: u64 = 10_000;

impl ResourceUsage {
    /// Returns the usage since the processes started.
    pub async fn measure(cluster: &ProcessCluster) -> Result<Self, BenchError> {
        let leader_index = cluster.leader().await?;
        let status = cluster.status(leader_index).await?;
        let head = status.chain_head.map_or(0, |head| head.sequence);
        let mut usage = Self {
            client: cpu_time_us(std::process::id()),
            log_entries: status.last_log_index,
            unsealed: head.saturating_sub(status.sealed_to),
            ..Self::default()
        };
        for index in cluster.indexes() {
            let Some(pid) = cluster.process_id(index) else {
                continue;
            };
            usage.switches += context_switches(pid);
            if index == leader_index {
                usage.leader = cpu_time_us(pid);
                usage.leader_bytes = proc_field(pid, "io", "write_bytes:");
                usage.leader_resident_kib = proc_field(pid, "status", "VmRSS:");
            } else {
                usage.followers += cpu_time_us(pid);
            }
        }
        Ok(usage)
    }

    /// Returns the increase of each counter since `before`. The gauges keep their current values.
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

    /// Divides the counters by the number of verdicts. Log entries and context switches are
    /// reported in thousandths.
    pub fn per_verdict(self, verdicts: u64) -> serde_json::Value {
        let per_verdict = |sum: u64| sum / verdicts.max(1);
        json!({
            "client_us": per_verdict(self.client),
            "leader_us": per_verdict(self.leader),
            "followers_us": per_verdict(self.followers),
            "all_us": per_verdict(self.client.saturating_add(self.leader).saturating_add(self.followers)),
            "log_entries_milli": per_verdict(self.log_entries.saturating_mul(1_000)),
            "leader_bytes": per_verdict(self.leader_bytes),
            "switches_milli": per_verdict(self.switches.saturating_mul(1_000)),
        })
    }
}

fn cpu_time_us(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The process name can contain spaces and parentheses. `utime` and `stime` are the 12th and
    // 13th fields after it.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let times = fields.skip(11).take(2);
    times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() * TICK_US
}

/// Returns the number that follows `name` in `/proc/ID/FILE`.
fn proc_field(pid: u32, file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let read = |line: &str| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok();
    text.lines().find_map(read).unwrap_or_default()
}

/// Returns the voluntary and involuntary context switches of a process's live threads.
fn context_switches(pid: u32) -> u64 {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task"));
    // The two `flatten` calls skip an unreadable directory and unreadable entries.
    let switches = tasks.into_iter().flatten().flatten().map(|task| {
        let file = format!("task/{}/status", task.file_name().display());
        proc_field(pid, &file, "voluntary_ctxt_switches:")
            + proc_field(pid, &file, "nonvoluntary_ctxt_switches:")
    });
    switches.sum()
}

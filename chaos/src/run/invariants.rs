//! The invariants that are checked at the end of a run. None of them depends on the speed of the
//! machine.
//!
//! Labels such as I1 refer to section 19 of `docs/internals/specification.md`. Each check runs on a
//! thread that is named after its invariant, because a failed run reports the name of the thread
//! that panicked.

use std::time::{Duration, Instant, UNIX_EPOCH};

use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;

use super::clients::{COST_NANOS, ClientHistory, FUNDS_NANOS};
use super::{linearizability, spawn_named};
use crate::audit_checks;
use crate::audit_export::{AuditEntry, at};
use crate::background_load::{CallRecord, ResponseRecord};
use crate::faults::Observations;
use crate::simulated_hosts::{Testbed, call, wait_for};

/// The times of the events, such as responses, that an invariant check examined. The report shows
/// how many of them occurred during each fault.
pub type EventTimes = Vec<Instant>;

/// An invariant check. It panics if the invariant is violated.
type Invariant = fn(&RunData<'_>) -> EventTimes;

const INVARIANTS: [(&str, Invariant); 8] = [
    ("I1", responses_are_audited),
    ("I2", budget_is_not_exceeded),
    ("I3", at_most_once),
    ("I4", no_allow_while_halted_in_chain),
    ("I5", no_allow_after_engage_response),
    ("I6", failures_allow_nothing),
    ("I9", operations_are_linearizable),
    ("I10", log_time_is_bounded),
];

/// Everything that was recorded during a run.
struct RunData<'r> {
    testbed: &'r Testbed,
    history: &'r ClientHistory,
    /// The calls made by agents, faults and recovery probes.
    calls: Vec<CallRecord>,
    observations: Observations,
    /// The audit chain (the hash-chained audit log), which is the same on all nodes.
    chain: Vec<AuditEntry>,
}

impl RunData<'_> {
    fn responses(&self) -> impl Iterator<Item = &ResponseRecord> {
        self.calls.iter().flat_map(|call| &call.responses)
    }

    fn response_times(&self, predicate: impl Fn(&sp::PreExecResponse) -> bool) -> EventTimes {
        let matching = self.responses().filter(|record| predicate(&record.response));
        matching.map(|record| record.returned).collect()
    }
}

/// Checks all invariants, and returns the times of the events that each check examined.
pub fn check(
    testbed: &Testbed,
    history: &ClientHistory,
    mut observations: Observations,
) -> Vec<(&'static str, EventTimes)> {
    let mut calls = std::mem::take(&mut observations.calls);
    calls.extend(history.calls().cloned());
    ticket_expires_on_idle_cluster(testbed);
    std::thread::scope(|scope| {
        let chain = spawn_named(scope, "I7, I8, I16", || nodes_have_same_chain_and_state(testbed)).join();
        let chain = chain.expect("the audit chain check should pass");
        println!(
            "all {} nodes have the same state and the same audit chain ({} entries, verified and replayed)",
            testbed.hosts.len(),
            chain.len()
        );
        let data = std::sync::Arc::new(RunData {
            testbed,
            history,
            calls,
            observations,
            chain,
        });
        let run_check = |(name, invariant): (&'static str, Invariant)| {
            let data = data.clone();
            (
                name,
                spawn_named(scope, name, move || invariant(&data))
                    .join()
                    .expect("the invariant should be satisfied"),
            )
        };
        INVARIANTS.map(run_check).into()
    })
}

/// Checks that a read uses the current time, and not the time of the last log entry (I9). The two
/// differ only on an idle cluster. The check lets a ticket (a signed authorization with a time
/// limit) expire and then verifies it.
fn ticket_expires_on_idle_cluster(testbed: &Testbed) {
    let file = testbed.cluster.dir().join("tickets.toml");
    std::fs::write(&file, "calls.ticket_ttl_seconds = 1\n").expect("the guard file should be writable");
    testbed.run_admin_command(&[
        "guard",
        "set",
        "org/globex",
        &file.display().to_string(),
        "--reason",
        "chaos",
    ]);
    let mut record = CallRecord::new(call(&testbed.register_session(), 1));
    assert!(testbed.send_until_verdict(0, &mut record), "{record:?}");
    // Wait for the ticket's TTL of one second, plus one second, because the time in the Raft log
    // may be that far ahead of real time.
    std::thread::sleep(Duration::from_millis(2_100));
    let (agent, ticket) = (
        testbed.globex_agent(1),
        &record.responses[0].response.authorization,
    );
    let verified = wait_for("a response to the ticket verification", || {
        testbed.runtime.block_on(agent.verify_authorization(ticket))
    });
    assert_eq!(
        verified.reason, "delegation:ticket_expired",
        "I9: the read used a stale time"
    );
}

/// Checks that all nodes have the same state and audit chain, and returns the chain (I7, I8, I16).
/// Each node's export is verified, and its verdicts are replayed from their recorded facts.
fn nodes_have_same_chain_and_state(testbed: &Testbed) -> Vec<AuditEntry> {
    let converged = wait_for("the nodes to converge and seal all entries", || {
        let statuses: Option<Vec<_>> = testbed.nodes().map(|node| testbed.status(node, true)).collect();
        let statuses = statuses.ok_or("a node did not respond".to_owned())?;
        // For each node, collect the log index of its state hash, its last audit entry, and its
        // last sealed (signed) audit entry. All nodes must have hashed their state at the same
        // index and signed every entry.
        let head =
            |status: &admin::ClusterStatusResponse| status.chain_head.clone().unwrap_or_default().sequence;
        let progress: Vec<_> = statuses
            .iter()
            .map(|status| (status.state_hash_index, head(status), status.sealed_to))
            .collect();
        match progress
            .iter()
            .all(|(index, head, sealed)| *index == progress[0].0 && head == sealed)
        {
            true => Ok(statuses),
            false => Err(format!("{progress:?}")),
        }
    });
    assert!(
        converged
            .iter()
            .all(|status| status.state_hash == converged[0].state_hash),
        "the nodes' states differ: {converged:?}"
    );
    let sealed = usize::try_from(converged[0].sealed_to).expect("the sequence number should fit in usize");
    let chain_of = |node| {
        let mut chain = testbed.cluster.export_audit_chain(node);
        chain.truncate(sealed);
        chain
    };
    // Compare each chain with the first and then drop it, so that only two are in memory at a time.
    let mut chains = vec![chain_of(0)];
    for node in testbed.nodes().skip(1) {
        chains.push(chain_of(node));
        audit_checks::assert_chains_equal(&chains);
        chains.pop();
    }
    chains.remove(0)
}

/// Checks that every response that a client received is in the audit chain.
fn responses_are_audited(data: &RunData<'_>) -> EventTimes {
    audit_checks::assert_responses_audited(&data.calls, &data.chain);
    data.response_times(|_| true)
}

fn budget_is_not_exceeded(data: &RunData<'_>) -> EventTimes {
    audit_checks::assert_within_budget(&data.chain, FUNDS_NANOS, COST_NANOS);
    data.response_times(|response| response.verdict() == sp::Verdict::Allow)
}

/// Checks that no call was allowed twice, and that retries received consistent responses.
fn at_most_once(data: &RunData<'_>) -> EventTimes {
    audit_checks::assert_nonces_unique(&data.chain);
    audit_checks::assert_retries_consistent(&data.calls);
    // The first response belongs to a retry only if the call also had a failed attempt.
    let retries = data
        .calls
        .iter()
        .flat_map(|call| call.responses.iter().skip(usize::from(call.failed.is_empty())));
    retries.map(|record| record.returned).collect()
}

/// Checks that the audit chain has no ALLOW for `acme`, the only organization that is halted,
/// between the entries that engage and release a halt.
fn no_allow_while_halted_in_chain(data: &RunData<'_>) -> EventTimes {
    let mut is_halted = false;
    for entry in &data.chain {
        match entry["kind"].as_str() {
            Some("halt_engaged") => is_halted = true,
            Some("halt_released") => is_halted = false,
            _ => assert!(
                !(is_halted && entry["organization_id"] == "acme" && entry["verdict"] == "ALLOW"),
                "a call was allowed during a halt: {entry}"
            ),
        }
    }
    data.response_times(|response| response.reason.starts_with("run_halted"))
}

/// Checks that no client received an ALLOW for a call that it made entirely during a halt.
fn no_allow_after_engage_response(data: &RunData<'_>) -> EventTimes {
    let responses = data.history.calls().flat_map(|call| &call.responses);
    let while_halted = responses.filter(|record| is_during(record, &data.history.halted));
    while_halted
        .inspect(|record| assert_ne!(record.response.verdict(), sp::Verdict::Allow, "{record:?}"))
        .map(|record| record.returned)
        .collect()
}

/// Checks that no verdict was returned without a quorum, and that no node logged a panic. Returns
/// the times of the failed attempts.
fn failures_allow_nothing(data: &RunData<'_>) -> EventTimes {
    for record in data.responses() {
        assert!(
            !is_during(record, &data.observations.without_quorum),
            "a verdict was returned without a quorum: {record:?}"
        );
    }
    for node in data.testbed.nodes() {
        let log = data.testbed.cluster.dir().join(format!("node-{}.log", node + 1));
        let log = std::fs::read_to_string(log).expect("the node's log should be readable");
        assert_eq!(
            log.lines().find(|line| line.contains("panicked")),
            None,
            "node {} logged a panic",
            node + 1
        );
    }
    data.calls
        .iter()
        .flat_map(|call| &call.failed)
        .map(|failed| failed.end)
        .collect()
}

/// Returns whether a request and its response both fall within one of the periods.
fn is_during(record: &ResponseRecord, periods: &[std::ops::Range<Instant>]) -> bool {
    periods
        .iter()
        .any(|span| span.contains(&record.invoked) && span.contains(&record.returned))
}

/// Checks that the order of the audit chain is consistent with the order in which clients observed
/// the verdicts, and that the register is linearizable. The register is a budget limit that several
/// clients write and read concurrently, and its initial value is 1.
fn operations_are_linearizable(data: &RunData<'_>) -> EventTimes {
    // Each response yields two events, one for sending the request and one for receiving the
    // response. An event is (time, whether it is the response, record).
    let mut events: Vec<_> = data
        .responses()
        .flat_map(|record| [(record.invoked, false, record), (record.returned, true, record)])
        .collect();
    events.sort_by_key(|(at, is_response, _)| (*at, *is_response));
    // The highest audit sequence number that any client has received so far. A call that starts
    // later must get a higher one, unless it is a retry that receives its stored verdict.
    let mut highest_sequence = 0;
    for (_, is_response, ResponseRecord { response, .. }) in events {
        match is_response {
            true => highest_sequence = highest_sequence.max(response.audit_sequence),
            false => assert!(
                response.replayed || response.audit_sequence > highest_sequence,
                "a call that started after sequence number {highest_sequence} was returned is ordered before it: {response:?}"
            ),
        }
    }
    let violation = linearizability::find_violation(1, &data.history.register);
    assert!(
        violation.is_none(),
        "the register history is not linearizable at {violation:?}"
    );
    let mut times = data.response_times(|response| !response.replayed);
    times.extend(data.history.register.iter().map(|(span, _)| span.end));
    times
}

/// Checks that log time (the cluster's time, as stored in the Raft log) never decreases, and that
/// one skewed clock moves it at most one second ahead of real time.
fn log_time_is_bounded(data: &RunData<'_>) -> EventTimes {
    let time = |entry: &AuditEntry| {
        UNIX_EPOCH
            + Duration::from_nanos(
                entry["timestamp_ns"]
                    .as_u64()
                    .expect("the entry should have a timestamp"),
            )
    };
    for pair in data.chain.windows(2) {
        assert!(time(&pair[0]) <= time(&pair[1]), "log time decreased: {pair:?}");
    }
    for record in data.responses() {
        let ahead = time(at(&data.chain, record.response.audit_sequence)).duration_since(record.wall_time);
        let ahead = ahead.unwrap_or_default();
        assert!(
            ahead <= Duration::from_secs(1),
            "log time was {ahead:?} ahead of real time: {record:?}"
        );
    }
    data.response_times(|_| true)
}

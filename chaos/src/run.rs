//! Performs one chaos run.
//!
//! Clients use the cluster throughout the run. Faults are injected in rounds, and the cluster must
//! recover after each round. The invariants are checked at the end.

mod clients;
pub mod fault_schedule;
mod invariants;
mod leak_detection;
mod linearizability;
mod report;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, OnceLock};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use clients::Clients;
use fault_schedule::{Plan, Planned, Scenario};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::background_load::CallRecord;
use crate::faults::{Fault, Injection, Observations};
use crate::simulated_hosts::{Testbed, WAIT_TIMEOUT, call};

/// The prefix of the output line that contains the result of a run.
pub const RESULT_PREFIX: &str = "result: ";
/// The fault-free period before each round. It provides the baseline for latency measurements.
const BASELINE_PERIOD: Duration = Duration::from_millis(700);

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Run {
    /// The set of faults to inject.
    pub scenario: Scenario,
    /// The seed from which the fault schedule is derived.
    pub seed: u64,
    /// The minimum duration of the run.
    pub duration: Duration,
    /// The minimum number of rounds.
    pub rounds: usize,
}

/// A fault that has been injected and removed.
#[derive(Debug)]
struct InjectedFault {
    fault: &'static Fault,
    /// The period in which the fault was active.
    span: Range<Instant>,
    /// The time from the end of its round until every node returned a verdict again.
    recovery: Duration,
}

/// The directory of the run's cluster, once it exists.
static CLUSTER_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Performs a run and prints its progress, report and result. Any failure exits the process
/// immediately.
pub fn execute(run: Run) {
    exit_on_panic();
    let heartbeat = watchdog();
    let nodes = run.scenario.nodes(run.seed);
    let testbed = Testbed::build(nodes);
    CLUSTER_DIR.get_or_init(|| testbed.cluster.dir().to_owned());
    println!("{}, seed {}: {nodes} nodes", run.scenario, run.seed);
    let runtime_guard = testbed.runtime.enter();
    testbed.wait_healthy();
    // `history` below is what these clients saw. `observations` is what the faults and the probe
    // calls saw, and `samples` is the nodes' resource usage after each round of a soak test.
    let clients = Clients::start(&testbed);
    let (mut plan, probe_session) = (
        Plan::new(run.scenario, run.seed, nodes),
        testbed.register_session(),
    );
    let (mut injected, mut baseline_periods, mut observations, mut samples) =
        (Vec::new(), Vec::new(), Observations::default(), Vec::new());
    // Each round has a fault-free baseline period, the faults, and then a probe call to every node,
    // which shows that the cluster has recovered.
    let (started, mut probe_numbers) = (Instant::now(), 1..);
    while started.elapsed() < run.duration || baseline_periods.len() < run.rounds {
        let start = Instant::now();
        thread::sleep(BASELINE_PERIOD);
        baseline_periods.push(start..Instant::now());
        let spans = inject_round(&testbed, &plan.round(), started, &mut observations);
        let faults_removed_at = Instant::now();
        testbed.wait_healthy();
        for (node, number) in testbed.nodes().zip(&mut probe_numbers) {
            let mut probe = CallRecord::new(call(&probe_session, number));
            testbed.send_until_verdict(node, &mut probe);
            observations.calls.push(probe);
        }
        let recovery = faults_removed_at.elapsed();
        injected.extend(spans.into_iter().map(|(fault, span)| InjectedFault {
            fault,
            span,
            recovery,
        }));
        if let Scenario::Soak = run.scenario {
            samples.push(leak_detection::Sample::take(&testbed));
        }
        heartbeat.send(()).expect("the watchdog should be running");
    }
    let seconds = started.elapsed().as_secs();
    let history = clients.stop(&testbed);
    let checked = invariants::check(&testbed, &history, observations);
    let mut measurements = report::print(&injected, &baseline_periods, &history, &checked);
    match run.scenario {
        Scenario::Single(fault) => {
            measurements += &report::check_single_fault(fault, &injected, &baseline_periods, &history)
        }
        Scenario::Soak => measurements += &leak_detection::assert_no_growth(&samples),
        Scenario::Mixed => {}
    }
    drop(runtime_guard);
    drop(testbed);
    println!("{RESULT_PREFIX}ok nodes={nodes} seconds={seconds}{measurements}");
}

/// Injects the faults of one round on separate threads, and returns the period in which each was
/// active. The faults' observations are appended to `all_observations`. `started` is the start of
/// the run, and is used only for the progress output.
fn inject_round(
    testbed: &Testbed,
    round: &[Planned],
    started: Instant,
    all_observations: &mut Observations,
) -> Vec<(&'static Fault, Range<Instant>)> {
    let (leader, all_observations) = (testbed.wait_for_leader(), Mutex::new(all_observations));
    let inject_one = |planned: &Planned| {
        let _runtime_guard = testbed.runtime.enter();
        thread::sleep(planned.start_delay);
        let mut ctx = Injection {
            testbed,
            node: (leader + planned.leader_offset) % testbed.hosts.len(),
            rng: StdRng::seed_from_u64(planned.seed),
            observations: Observations::default(),
        };
        let (start, role) = (
            Instant::now(),
            if ctx.node == leader { ", the leader" } else { "" },
        );
        let seconds = (start - started).as_secs_f64();
        println!(
            "{seconds:7.1} s  {} (node {}{role})",
            planned.fault.name,
            ctx.node + 1
        );
        (planned.fault.inject)(&mut ctx);
        let mut all_observations = all_observations
            .lock()
            .expect("the observations lock should not be poisoned");
        all_observations.calls.append(&mut ctx.observations.calls);
        all_observations
            .without_quorum
            .append(&mut ctx.observations.without_quorum);
        (planned.fault, start..Instant::now())
    };
    thread::scope(|scope| {
        let threads = round
            .iter()
            .map(|planned| spawn_named(scope, planned.fault.name, || inject_one(planned)));
        let threads: Vec<_> = threads.collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("the fault thread should not panic"))
            .collect()
    })
}

/// Spawns a named thread. If it panics, its name appears in the result of the run.
fn spawn_named<'s, T: Send + 's>(
    scope: &'s Scope<'s, '_>,
    name: &str,
    work: impl FnOnce() -> T + Send + 's,
) -> ScopedJoinHandle<'s, T> {
    let thread = thread::Builder::new().name(name.to_owned());
    thread.spawn_scoped(scope, work).expect("the thread should start")
}

/// Makes a panic exit the process without unwinding. The cluster's files are kept for debugging,
/// and the kernel cleans up the namespaces.
fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let message = panic.payload_as_str().unwrap_or_default();
        println!("{panic}");
        if let Some(dir) = CLUSTER_DIR.get() {
            println!("logs and disks are kept in {}", dir.display());
        }
        let message: String = message.replace('\n', " ").chars().take(300).collect();
        println!(
            "{RESULT_PREFIX}FAILED {}: {message}",
            thread::current().name().unwrap_or_default()
        );
        std::process::exit(1);
    }));
}

/// Starts a thread that fails the run if it stops receiving heartbeats. This covers operations that
/// have no timeout.
fn watchdog() -> mpsc::Sender<()> {
    let (heartbeat, heartbeats) = mpsc::channel();
    thread::spawn(move || {
        loop {
            match heartbeats.recv_timeout(WAIT_TIMEOUT * 10) {
                Ok(()) => {}
                Err(RecvTimeoutError::Timeout) => panic!("the run stopped making progress"),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    });
    heartbeat
}

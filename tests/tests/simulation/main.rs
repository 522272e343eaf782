//! Runs a simulated cluster under random faults. See docs/internals/testing.md.
//!
//! `scripts/test/simulate` runs each seed in a separate process, because process-wide state, such as
//! Tokio's task counter, would otherwise make a result depend on the seeds that ran before it.

// The state machine's property tests, the store tests and the simulation share one command
// generator. It consists of the modules below whose paths are in `crates/state-machine`.
#[path = "../../../crates/state-machine/tests/machine/generator.rs"]
mod generator;
mod harness;
mod random_client;
#[path = "../../../crates/state-machine/tests/machine/rare_commands.rs"]
mod rare_commands;
#[path = "../../../crates/state-machine/tests/machine/sample_budgets.rs"]
mod sample_budgets;
#[path = "../../../crates/state-machine/tests/machine/sample_values.rs"]
mod sample_values;
mod scripted_clients;
#[path = "../../../crates/state-machine/tests/machine/state_lookup.rs"]
mod state_lookup;
#[path = "../../../crates/state-machine/tests/machine/step.rs"]
mod step;

use std::env::{current_exe, var};
use std::process::Command;

use tests::fault_injector::FAULTS;
use tracing_subscriber::fmt::format::Writer;

/// The environment variable that contains the seed.
const SEED_VARIABLE: &str = "HALTGATE_SIMULATE";
/// The environment variable that enables the trace. Its value is the minimum level of the nodes'
/// logs.
const TRACE_VARIABLE: &str = "HALTGATE_TRACE";

#[test]
fn seed_preserves_invariants() {
    let level = var(TRACE_VARIABLE).map(|level| level.parse::<tracing::Level>().unwrap());
    if let Ok(level) = level {
        let time: fn(&mut Writer<'_>) -> std::fmt::Result =
            |writer| write!(writer, "{:?}", turmoil::sim_elapsed().unwrap_or_default());
        tracing_subscriber::fmt()
            .with_max_level(level)
            .with_timer(time)
            .init();
    }
    let mut run = harness::Run::new(var(SEED_VARIABLE).map_or(0, |seed| seed.parse().unwrap()));
    let outcome = run.execute();
    let is_tracing = level.is_ok();
    if is_tracing {
        for (at, event) in run.sim.shared.history().trace() {
            println!("trace {at:?} {event}");
        }
        for (name, node) in run.sim.shared.nodes().iter() {
            println!(
                "trace {name} {:?} {:?}",
                node.health().out_of_service(),
                node.status()
            );
        }
    }
    let counts = outcome.unwrap_or_else(|error| panic!("{error}"));
    // `scripts/test/simulate` adds up these lines over many seeds. Printing a zero for every kind of
    // fault lets it report the kinds that never occurred.
    for (event, count) in FAULTS.map(|(kind, _)| (kind, 0)).into_iter().chain(counts) {
        println!("count {event} {count}");
    }
}

#[test]
fn same_seed_produces_same_trace() {
    for seed in 5..9 {
        let (first, second) = (trace_of(seed), trace_of(seed));
        assert!(
            first.len() > 100,
            "the trace is too short for a complete test run: {first:?}"
        );
        for (number, (a, b)) in first.iter().zip(&second).enumerate() {
            assert_eq!(a, b, "seed {seed}, line {number}");
        }
        assert_eq!(first.len(), second.len());
    }
}

fn trace_of(seed: u64) -> Vec<String> {
    let output = Command::new(current_exe().unwrap())
        .args(["--exact", "seed_preserves_invariants", "--nocapture"])
        .envs([
            (SEED_VARIABLE, seed.to_string().as_str()),
            (TRACE_VARIABLE, "error"),
        ])
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let trace = printed.lines().filter(|line| line.starts_with("trace "));
    trace.map(str::to_owned).collect()
}

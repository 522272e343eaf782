//! Whole clusters under faults, a seed a run: docs/internals/testing.md. `scripts/simulate` runs the seeds, each in a process of its own: what one
//! run leaves behind in a process (the runtime counts its tasks) is no part of the next one's seed.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

// One generator of commands for the machine's properties, the stores and the simulation.
#[path = "../../crates/machine/tests/properties/generator.rs"]
mod generator;
#[path = "../../crates/machine/tests/properties/lookup.rs"]
mod lookup;
#[path = "../../crates/machine/tests/properties/names.rs"]
mod names;
#[path = "simulation/random_client.rs"]
mod random_client;
#[path = "../../crates/machine/tests/properties/rare_commands.rs"]
mod rare_commands;
#[path = "simulation/run.rs"]
mod run;
#[path = "../../crates/machine/tests/properties/step.rs"]
mod step;
#[path = "simulation/tenant.rs"]
mod tenant;

use std::env::{current_exe, var};
use std::process::Command;

use tests::nemesis::FAULTS;
use tracing_subscriber::fmt::format::Writer;

/// As in the binary: a seed takes less time.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The seed to run.
const SEED: &str = "HALTGATE_SIMULATE";
/// Prints all that happened, and the nodes' logs from this level on.
const TRACE: &str = "HALTGATE_TRACE";

#[test]
fn a_seed_holds() {
    let level = var(TRACE).map(|level| level.parse::<tracing::Level>().unwrap());
    if let Ok(level) = level {
        let time: fn(&mut Writer<'_>) -> std::fmt::Result =
            |to| write!(to, "{:?}", turmoil::sim_elapsed().unwrap_or_default());
        tracing_subscriber::fmt()
            .with_max_level(level)
            .with_timer(time)
            .init();
    }
    let mut run = run::Run::new(var(SEED).map_or(0, |seed| seed.parse().unwrap()));
    let outcome = run.play();
    if level.is_ok() {
        for (at, what) in run.sim.shared.history().trace() {
            println!("trace {at:?} {what}");
        }
        for (name, node) in run.sim.shared.nodes().iter() {
            println!(
                "trace {name} {:?} {:?}",
                node.health().out_of_service(),
                node.status()
            );
        }
    }
    let met = outcome.unwrap_or_else(|why| panic!("{why}"));
    for (what, count) in FAULTS.map(|(kind, _)| (kind, 0)).into_iter().chain(met) {
        println!("met {what} {count}");
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 5..9 {
        let (one, two) = (trace_of(seed), trace_of(seed));
        assert!(one.len() > 100, "a trace of a real run: {one:?}");
        for (number, (a, b)) in one.iter().zip(&two).enumerate() {
            assert_eq!(a, b, "seed {seed}, line {number}");
        }
        assert_eq!(one.len(), two.len());
    }
}

fn trace_of(seed: u64) -> Vec<String> {
    let ran = Command::new(current_exe().unwrap())
        .args(["--exact", "a_seed_holds", "--nocapture"])
        .envs([(SEED, seed.to_string().as_str()), (TRACE, "error")])
        .output()
        .unwrap();
    let printed = String::from_utf8(ran.stdout).unwrap();
    let trace = printed.lines().filter(|line| line.starts_with("trace "));
    trace.map(str::to_owned).collect()
}

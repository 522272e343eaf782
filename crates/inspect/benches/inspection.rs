//! Measures the time to inspect a shell command, and fails if the median exceeds the target of
//! 100 µs.
//!
//! An inspection includes the scan for secrets and URLs, the analysis of the command, and the checks
//! of its files. The commands are those in `tests/content/commands.jsonl`, or in the file of the
//! same format that `HALTGATE_SHELL_CORPUS` names. They are never run.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the benchmark measures elapsed time, and reads the location of its data from the environment"
)]

use std::error::Error;
use std::hint::black_box;
use std::time::{Duration, Instant};

use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Inspect, Kind};
use haltgate_inspect::{Context, Inspectors};

const TARGET: Duration = Duration::from_micros(100);
/// How often each command is inspected. Its time is the median of these rounds.
const ROUNDS: usize = 21;

fn main() -> Result<(), Box<dyn Error>> {
    let default = "../../tests/content/commands.jsonl";
    let file = std::env::var("HALTGATE_SHELL_CORPUS").unwrap_or_else(|_| default.to_owned());
    let lines = std::fs::read_to_string(&file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let mut calls = Vec::new();
    for line in lines.lines() {
        let case = Value::parse(line.as_bytes(), 8)?;
        let command = case.field("text").ok_or("a line has no field `text`")?;
        calls.push((
            Value::Object(vec![("command".into(), command.clone())]),
            Vec::new(),
        ));
    }
    let inspect = Inspect::new(vec!["command".to_owned()], Kind::Shell);
    let context = Context {
        workspace: &["/srv/app".to_owned()],
        cwd: Some("/srv/app"),
        protected_paths: &["/home/ann/.local/state/haltgate".to_owned()],
        protected_ports: &[7443],
        ..Context::default()
    };
    let mut inspectors = Inspectors::default();
    let mut first = None;
    // Each round goes through all commands, so that no command finds the caches prepared for it.
    for _ in 0..ROUNDS {
        for (params, times) in &mut calls {
            let started = Instant::now();
            black_box(inspectors.begin(params).run([&inspect], &context));
            let elapsed = started.elapsed();
            first.get_or_insert(elapsed);
            times.push(elapsed);
        }
    }
    let first = first.ok_or("the file has no commands")?;
    let mut times: Vec<_> = calls.iter_mut().map(|(_, times)| percentile(times, 50)).collect();
    let [median, p90, p99] = [50, 90, 99].map(|percent| percentile(&mut times, percent));
    println!(
        "{} commands: median {median:.1?}, 90th percentile {p90:.1?}, 99th percentile {p99:.1?}",
        times.len()
    );
    println!("first inspection, which loads the data tables: {first:.1?}");
    if median > TARGET {
        return Err(format!("the median of {median:.1?} exceeds the target of {TARGET:?}").into());
    }
    Ok(())
}

fn percentile(times: &mut [Duration], percent: usize) -> Duration {
    times.sort();
    times
        .get(times.len() * percent / 100)
        .copied()
        .unwrap_or_default()
}

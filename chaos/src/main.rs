//! The `chaos` program runs real nodes under faults that are selected by a seed. See
//! `chaos/README.md`.
//!
//! For each run, the program executes itself as PID 1 of new network, mount and PID namespaces.

#![expect(clippy::expect_used, reason = "any failure here should fail the run")]

use std::io::{BufRead as _, BufReader};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use chaos::faults::FAULTS;
use chaos::run::fault_schedule::Scenario;
use chaos::run::{self, RESULT_PREFIX, Run};
use clap::{Args, Parser};

#[derive(Debug, Parser)]
#[command(about = "Run real Haltgate nodes under randomly selected faults. Requires root.")]
enum Chaos {
    /// Run scenarios and check all client responses against the invariants.
    Run(RunArgs),
    /// List the scenarios.
    List,
    /// Perform one run inside the namespaces that `run` has created.
    #[command(hide = true)]
    Inside {
        scenario: Scenario,
        seed: u64,
        seconds: u64,
        rounds: usize,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// The scenarios to run: the name of a fault (repeats that fault), `mixed` (all faults,
    /// overlapping) or `soak` (the faults that do not restart a process).
    #[arg(default_value = "mixed")]
    scenarios: Vec<Scenario>,
    /// Run every single-fault scenario.
    #[arg(long, conflicts_with = "scenarios")]
    all: bool,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of seeds to run for each scenario.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// The minimum duration of each run, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// The minimum duration of each run, in minutes.
    #[arg(long, conflicts_with = "seconds")]
    minutes: Option<u64>,
    /// The minimum number of fault rounds in each run.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// The number of runs to perform concurrently.
    #[arg(long, default_value_t = 1)]
    parallel: usize,
}

fn main() -> ExitCode {
    match Chaos::parse() {
        Chaos::Run(args) => return run_all(&args),
        Chaos::List => Scenario::all().for_each(|scenario| println!("{scenario}")),
        Chaos::Inside {
            scenario,
            seed,
            seconds,
            rounds,
        } => run::execute(Run {
            scenario,
            seed,
            duration: Duration::from_secs(seconds),
            rounds,
        }),
    }
    ExitCode::SUCCESS
}

fn run_all(args: &RunArgs) -> ExitCode {
    if !rustix::process::geteuid().is_root() {
        eprintln!("error: chaos must run as root, because it creates namespaces and mounts file systems");
        return ExitCode::FAILURE;
    }
    let scenarios = match args.all {
        true => FAULTS.iter().map(Scenario::Single).collect(),
        false => args.scenarios.clone(),
    };
    let runs = scenarios
        .into_iter()
        .flat_map(|scenario| (args.seed..args.seed + args.seeds).map(move |seed| (scenario, seed)));
    // The worker threads take runs from a shared queue, and record the failures.
    let (runs, failed) = (Mutex::new(runs), Mutex::new(Vec::new()));
    let next = || {
        runs.lock()
            .expect("the run queue lock should not be poisoned")
            .next()
    };
    let worker = || {
        while let Some((scenario, seed)) = next() {
            let result = run_isolated(args, scenario, seed);
            if !result.starts_with("ok ") {
                let failure = format!("chaos run {scenario} --seed {seed}: {result}");
                failed
                    .lock()
                    .expect("the failure list lock should not be poisoned")
                    .push(failure);
            }
        }
    };
    std::thread::scope(|scope| (0..args.parallel).for_each(|_| drop(scope.spawn(worker))));
    let failed = failed
        .into_inner()
        .expect("the failure list lock should not be poisoned");
    failed.iter().for_each(|failure| eprintln!("{failure}"));
    ExitCode::from(u8::from(!failed.is_empty()))
}

/// Performs one run in new namespaces and returns its result, which starts with `ok` or `FAILED`.
/// The output of the run is copied to standard output.
///
/// The run is killed if this process exits, and the kernel then removes all of its processes and
/// mounts.
fn run_isolated(args: &RunArgs, scenario: Scenario, seed: u64) -> String {
    let seconds = args.minutes.map_or(args.seconds, |minutes| minutes * 60);
    let mut child = Command::new("setpriv")
        .args("--pdeathsig KILL unshare --net --mount-proc --pid --kill-child".split(' '))
        .arg(std::env::current_exe().expect("the path of this executable should be known"))
        .args(format!("inside {scenario} {seed} {seconds} {}", args.rounds).split(' '))
        .stdout(Stdio::piped())
        .spawn()
        .expect("setpriv and unshare should be installed");
    let mut result = None;
    for line in BufReader::new(child.stdout.take().expect("the child's stdout should be piped"))
        .lines()
        .map_while(Result::ok)
    {
        match args.parallel {
            1 => println!("{line}"),
            _ => println!("{scenario} {seed} | {line}"),
        }
        result = result.or(line.strip_prefix(RESULT_PREFIX).map(str::to_owned));
    }
    let status = child.wait().expect("waiting for the run should succeed");
    result.unwrap_or(format!("FAILED without a result, {status}"))
}

//! `chaos`: seeded runs of real processes under faults (chaos/README.md). Each run is this program once more, as the first
//! process of namespaces of its own.

#![expect(clippy::expect_used, reason = "what goes wrong here fails the run")]

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use chaos::faults::FAULTS;
use chaos::run::plan::Scenario;
use chaos::run::results_log::Ledger;
use chaos::run::{self, RESULT, Run};
use clap::{Args, Parser};

#[derive(Debug, Parser)]
#[command(about = "Real nodes under faults that a seed draws. Needs root.")]
enum Chaos {
    /// Runs scenarios, and checks all that clients were told.
    Run(Wanted),
    /// Names the scenarios.
    List,
    /// Adds up a ledger.
    Sum { ledger: PathBuf },
    /// One run, in the namespaces that `run` has made.
    #[command(hide = true)]
    Inside {
        scenario: Scenario,
        seed: u64,
        seconds: u64,
        rounds: usize,
    },
}

#[derive(Debug, Args)]
struct Wanted {
    /// A fault alone, again and again; `mixed`: all, overlapping; `soak`: those that end no process.
    #[arg(default_value = "mixed")]
    scenarios: Vec<Scenario>,
    /// Each fault alone.
    #[arg(long, conflicts_with = "scenarios")]
    all: bool,
    /// The first seed. Left out: 1, or the next one that the ledger does not have.
    #[arg(long)]
    seed: Option<u64>,
    /// So many seeds of each scenario.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// How long faults go on in one run, at least.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    #[arg(long, conflicts_with = "seconds")]
    minutes: Option<u64>,
    /// Rounds of faults in one run, at least.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// So many runs at a time.
    #[arg(long, default_value_t = 1)]
    beside: usize,
    /// Where each run is noted as it ends.
    #[arg(long, requires = "commit")]
    ledger: Option<PathBuf>,
    /// What the binaries were built from.
    #[arg(long, requires = "ledger")]
    commit: Option<String>,
}

fn main() -> ExitCode {
    match Chaos::parse() {
        Chaos::Run(wanted) => return run_all(&wanted),
        Chaos::List => Scenario::all().for_each(|scenario| println!("{scenario}")),
        Chaos::Sum { ledger } => println!("{}", Ledger(&ledger).sum()),
        Chaos::Inside {
            scenario,
            seed,
            seconds,
            rounds,
        } => run::play(Run {
            scenario,
            seed,
            lasts: Duration::from_secs(seconds),
            rounds,
        }),
    }
    ExitCode::SUCCESS
}

fn run_all(wanted: &Wanted) -> ExitCode {
    if !rustix::process::geteuid().is_root() {
        eprintln!("chaos makes namespaces and mounts disks: that needs root");
        return ExitCode::FAILURE;
    }
    let ledger = wanted.ledger.as_deref().map(Ledger);
    let scenarios = match wanted.all {
        true => FAULTS.iter().map(Scenario::Alone).collect(),
        false => wanted.scenarios.clone(),
    };
    let runs = scenarios.into_iter().flat_map(|scenario| {
        let next = || ledger.map_or(1, |ledger| ledger.next_seed(scenario));
        let first = wanted.seed.unwrap_or_else(next);
        (first..first + wanted.seeds).map(move |seed| (scenario, seed))
    });
    let (runs, failed) = (Mutex::new(runs), Mutex::new(Vec::new()));
    let next = || runs.lock().expect("the runs").next();
    let one_after_another = || {
        while let Some((scenario, seed)) = next() {
            let result = isolate(wanted, scenario, seed);
            if let Some((ledger, commit)) = ledger.zip(wanted.commit.as_deref()) {
                ledger.note(commit, scenario, seed, wanted.beside, &result);
            }
            if !result.starts_with("ok ") {
                let again = format!("chaos run {scenario} --seed {seed}: {result}");
                failed.lock().expect("the failures").push(again);
            }
        }
    };
    std::thread::scope(|scope| (0..wanted.beside).for_each(|_| drop(scope.spawn(one_after_another))));
    let failed = failed.into_inner().expect("the failures");
    failed.iter().for_each(|failure| eprintln!("{failure}"));
    ExitCode::from(u8::from(!failed.is_empty()))
}

/// Plays one run, and gives its result. Whatever it has started and made ends with it, and it ends with this process.
fn isolate(wanted: &Wanted, scenario: Scenario, seed: u64) -> String {
    let seconds = wanted.minutes.map_or(wanted.seconds, |minutes| minutes * 60);
    let mut inside = Command::new("setpriv")
        .args("--pdeathsig KILL unshare --net --mount-proc --pid --kill-child".split(' '))
        .arg(std::env::current_exe().expect("this program"))
        .args(format!("inside {scenario} {seed} {seconds} {}", wanted.rounds).split(' '))
        .stdout(Stdio::piped())
        .spawn()
        .expect("setpriv and unshare are installed");
    let mut result = None;
    for line in BufReader::new(inside.stdout.take().expect("a pipe"))
        .lines()
        .map_while(Result::ok)
    {
        match wanted.beside {
            1 => println!("{line}"),
            _ => println!("{scenario} {seed} | {line}"),
        }
        result = result.or(line.strip_prefix(RESULT).map(str::to_owned));
    }
    let status = inside.wait().expect("its end");
    result.unwrap_or(format!("FAILED without a result, {status}"))
}

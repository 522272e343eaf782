//! One run: clients all the while, rounds of faults with a recovery after each, and the invariants at the end.

mod clients;
mod invariants;
mod linearizability;
pub mod plan;
mod report;
pub mod results_log;
mod soak;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, OnceLock};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::faults::{Blow, Fault, Notes};
use crate::load::Asked;
use crate::rig::{PATIENCE, Rig, call};
use clients::Clients;
use plan::{Plan, Planned, Scenario};

/// What the line begins with that says how a run has ended.
pub const RESULT: &str = "result: ";
/// The time without faults before each round: the figures of the others are compared with it.
const CALM: Duration = Duration::from_millis(700);

#[derive(Debug, Clone, Copy)]
pub struct Run {
    pub scenario: Scenario,
    pub seed: u64,
    /// Rounds go on until they have lasted so long, and were so many.
    pub lasts: Duration,
    pub rounds: usize,
}

/// A fault that has struck.
#[derive(Debug)]
struct Struck {
    fault: &'static Fault,
    span: Range<Instant>,
    /// From the end of its round until every node decided again.
    recovery: Duration,
}

/// Of the run, once it has any.
static FILES: OnceLock<PathBuf> = OnceLock::new();

/// Prints what happens, the table, and the result. Where anything is not as it must be, the process ends at once.
pub fn play(run: Run) {
    end_on_panic();
    let is_alive = watchdog();
    let nodes = run.scenario.nodes(run.seed);
    let rig = Rig::build(nodes);
    FILES.get_or_init(|| rig.cluster.dir().to_owned());
    println!("{}, seed {}: {nodes} nodes", run.scenario, run.seed);
    let within = rig.runtime.enter();
    rig.wait_whole();
    let clients = Clients::start(&rig);
    let (mut plan, probes) = (Plan::new(run.scenario, run.seed, nodes), rig.session());
    let (mut struck, mut calm, mut notes, mut samples) =
        (Vec::new(), Vec::new(), Notes::default(), Vec::new());
    let (began, mut numbers) = (Instant::now(), 1..);
    while began.elapsed() < run.lasts || calm.len() < run.rounds {
        let from = Instant::now();
        thread::sleep(CALM);
        calm.push(from..Instant::now());
        let spans = strike(&rig, &plan.round(), began, &mut notes);
        let healed = Instant::now();
        rig.wait_whole();
        for (node, number) in rig.nodes().zip(&mut numbers) {
            let mut probe = Asked::new(call(&probes, number));
            rig.decide(node, &mut probe);
            notes.asked.push(probe);
        }
        let recovery = healed.elapsed();
        struck.extend(spans.into_iter().map(|(fault, span)| Struck {
            fault,
            span,
            recovery,
        }));
        if let Scenario::Soak = run.scenario {
            samples.push(soak::Sample::of(&rig));
        }
        is_alive.send(()).expect("the watchdog");
    }
    let seconds = began.elapsed().as_secs();
    let told = clients.stop(&rig);
    let checked = invariants::check(&rig, &told, notes);
    let mut figures = report::print(&struck, &calm, &told, &checked);
    match run.scenario {
        Scenario::Alone(fault) => figures += &report::of_one(fault, &struck, &calm, &told),
        Scenario::Soak => figures += &soak::stays_flat(&samples),
        Scenario::Mixed => {}
    }
    drop(within);
    drop(rig);
    println!("{RESULT}ok nodes={nodes} seconds={seconds}{figures}");
}

/// The faults of one round, each on a thread; gives when they struck.
fn strike(
    rig: &Rig,
    round: &[Planned],
    began: Instant,
    all: &mut Notes,
) -> Vec<(&'static Fault, Range<Instant>)> {
    let (leader, all) = (rig.leader(), Mutex::new(all));
    let one = |planned: &Planned| {
        let _within = rig.runtime.enter();
        thread::sleep(planned.after);
        let mut blow = Blow {
            rig,
            node: (leader + planned.rank) % rig.hosts.len(),
            dice: StdRng::seed_from_u64(planned.seed),
            notes: Notes::default(),
        };
        let (from, role) = (
            Instant::now(),
            if blow.node == leader { ", the leader" } else { "" },
        );
        let seconds = (from - began).as_secs_f64();
        println!(
            "{seconds:7.1} s  {} (node {}{role})",
            planned.fault.name,
            blow.node + 1
        );
        (planned.fault.strike)(&mut blow);
        let mut all = all.lock().expect("the notes");
        all.asked.append(&mut blow.notes.asked);
        all.without_quorum.append(&mut blow.notes.without_quorum);
        (planned.fault, from..Instant::now())
    };
    thread::scope(|scope| {
        let striking = round
            .iter()
            .map(|planned| named(scope, planned.fault.name, || one(planned)));
        let striking: Vec<_> = striking.collect();
        striking
            .into_iter()
            .map(|thread| thread.join().expect("a fault"))
            .collect()
    })
}

/// A thread whose name stands in the result, should it fail.
fn named<'s, T: Send + 's>(
    scope: &'s Scope<'s, '_>,
    name: &str,
    work: impl FnOnce() -> T + Send + 's,
) -> ScopedJoinHandle<'s, T> {
    let thread = thread::Builder::new().name(name.to_owned());
    thread.spawn_scoped(scope, work).expect("a thread")
}

/// Nothing is unwound: the files stay as they were, and the kernel takes away the rest.
fn end_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let why = panic.payload_as_str().unwrap_or_default();
        println!("{panic}");
        if let Some(files) = FILES.get() {
            println!("logs and disks are kept in {}", files.display());
        }
        let why: String = why.replace('\n', " ").chars().take(300).collect();
        println!(
            "{RESULT}FAILED {}: {why}",
            thread::current().name().unwrap_or_default()
        );
        std::process::exit(1);
    }));
}

/// Fails the run unless it is told now and then that it goes on: for what waits without a bound of its own.
fn watchdog() -> mpsc::Sender<()> {
    let (is_alive, signs) = mpsc::channel();
    thread::spawn(move || {
        loop {
            match signs.recv_timeout(PATIENCE * 10) {
                Ok(()) => {}
                Err(RecvTimeoutError::Timeout) => panic!("the run stands still"),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    });
    is_alive
}

//! Performance regression tests for one simple call. They limit the rows read, rows encoded,
//! instructions and allocations. The tests compare counts instead of times, so load on the machine
//! does not affect them. One optional test prints timings without asserting them.

use std::cell::Cell;
use std::collections::BTreeMap;

use haltgate_decision::identity::AgentPattern;
use haltgate_decision::{
    AgentId, BudgetFacts, Digest, Facts, NanoUsd, OrganizationId, SessionId, Timestamp, ToolName, Verdict,
    decide,
};
use haltgate_state_machine::command::{Init, PreExec, Principal, Register};
use haltgate_state_machine::row::{Fault, Key, Row, Rows, bytes};
use haltgate_state_machine::{Batch, Change, Command, Guard, Overlay, Position, Reply, VERSION, apply};

use crate::sample_budgets::set_budget;

/// In-memory rows that count reads and scans.
#[derive(Default)]
struct CountingRows {
    rows: BTreeMap<Key, Row>,
    reads: Cell<usize>,
    scans: Cell<usize>,
    index: u64,
}

impl Rows for CountingRows {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        self.reads.set(self.reads.get() + 1);
        self.rows.read(key)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        self.scans.set(self.scans.get() + 1);
        self.rows.scan(from, until, limit)
    }
}

impl CountingRows {
    fn batch(&mut self, commands: Vec<Command>) -> (Position, Batch) {
        self.index += 1;
        let at = Position {
            term: 1,
            index: self.index,
        };
        let batch = Batch {
            proposed: Timestamp::from_nanos(1_000),
            seed: u128::from(self.index).to_be_bytes(),
            version: VERSION,
            authenticated_by_node: Vec::new(),
            commands,
        };
        (at, batch)
    }

    /// Applies a batch as a node would, but returns the changes instead of storing them.
    fn compute_changes(&self, at: Position, batch: &Batch) -> (Vec<Reply>, Vec<Change>) {
        let mut overlay = Overlay::over(self);
        let applied = apply(&mut overlay, at, batch).unwrap();
        let changes = overlay.into_changes();
        (applied.replies, changes)
    }

    fn store_changes(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::Put(key, row) => drop(self.rows.insert(key, row)),
                Change::Delete(key) => drop(self.rows.remove(&key)),
            }
        }
    }

    /// Applies one batch. Returns the last reply, the number of rows read and the number of rows
    /// encoded.
    fn apply(&mut self, commands: Vec<Command>) -> (Reply, usize, usize) {
        let (at, batch) = self.batch(commands);
        self.reads.set(0);
        self.scans.set(0);
        let (mut replies, changes) = self.compute_changes(at, &batch);
        let encoded = changes
            .iter()
            .filter(|change| matches!(change, Change::Put(_, row) if *row != Row::Empty))
            .count();
        self.store_changes(changes);
        (replies.pop().unwrap(), self.reads.get(), encoded)
    }

    /// Opens a session with a budget.
    fn register(&mut self) -> SessionId {
        let (reply, ..) = self.apply(vec![Command::Register(Register {
            by: bot(),
            organization: acme(),
            agent: AgentId::parse("bot").unwrap(),
            resume: None,
            request: None,
            metadata: BTreeMap::new(),
            guard: None,
            session_key: None,
            shared_session: false,
            limits: None,
            software: None,
            project_dir: None,
            attribution: None,
        })]);
        let Reply::Registered(registered) = reply else {
            unreachable!("{reply:?}")
        };
        registered.session
    }
}

fn acme() -> OrganizationId {
    OrganizationId::parse("acme").unwrap()
}

fn bot() -> Principal {
    Principal {
        name: "org/acme/agent/bot".into(),
        organization: Some(OrganizationId::parse("acme").unwrap()),
        agents: vec![AgentPattern::Exact(AgentId::parse("bot").unwrap())],
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

fn root() -> Principal {
    Principal {
        name: "cluster/admin/root".into(),
        organization: None,
        agents: Vec::new(),
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

fn call(session: &SessionId, number: u64) -> Command {
    Command::PreExec(PreExec {
        estimate: Some(NanoUsd::new(5)),
        ..PreExec::new(
            bot(),
            session.clone(),
            number,
            ToolName::parse("search").unwrap(),
            Some(Digest::sha256(&number.to_be_bytes())),
        )
    })
}

fn funded_cluster() -> CountingRows {
    let mut rows = CountingRows::default();
    rows.apply(vec![Command::Init(Init {
        chain_id: "chain".into(),
        by: root(),
        default_guard: Guard {
            budget: Some(NanoUsd::new(1_000_000)),
            ..Guard::default()
        },
        allow_unbudgeted_organizations: false,
    })]);
    rows.apply(vec![set_budget("org/acme/budget/total", "1", "total")]);
    rows
}

/// Checks the totals against `MAX_ROWS_READ` and `ROWS_WRITTEN`, which list the expected rows.
#[test]
fn call_reads_and_writes_each_row_once() {
    let mut rows = funded_cluster();
    let session = rows.register();
    // The first call of an hour also creates the rows and timers of the usage totals.
    rows.apply(vec![call(&session, 1)]);
    let session = rows.register();
    let (_, reads, encoded) = rows.apply(vec![call(&session, 1)]);
    println!("one call: {reads} reads, {encoded} rows encoded");
    assert!(reads <= MAX_ROWS_READ, "one call read {reads} rows");
    assert_eq!(encoded, ROWS_WRITTEN);
    // The figures for a whole batch are printed for information only.
    let batch_size = 100;
    let (_, reads, encoded) = rows.apply((2..2 + batch_size).map(|number| call(&session, number)).collect());
    println!("{batch_size} calls in one batch: {reads} reads, {encoded} rows encoded");
}

/// Old calls are deleted by number. A range scan would make every call iterate over the tombstones
/// of deleted rows.
#[test]
fn long_session_does_not_scan_for_old_calls() {
    let mut rows = funded_cluster();
    let session = rows.register();
    // A session remembers 4,096 call numbers, so the last calls push the first one out.
    for number in [1, 4_097, 4_098, 4_099] {
        rows.apply(vec![call(&session, number)]);
    }
    assert_eq!(rows.scans.get(), 0);
}

/// The rows that a call reads: the cluster, the audit chain, the session, the call, six guards (the
/// default, the ceiling, and both owners' guards for the agent and the organization), two rows of
/// the budget index, the budget, two balances, four halts, the nonces, the state that the agent's
/// sessions share, the organization's audit usage, and the usage totals of the agent and tool.
const MAX_ROWS_READ: usize = 22;
/// The rows that a call writes: the cluster, the chain, the session, the call, the hold, two
/// balances, the nonces, the organization's audit usage, and the usage totals.
const ROWS_WRITTEN: usize = 10;

/// The number of sessions that send a call in each batch, and the number of measured batches.
const SESSIONS: u64 = 16;
const BATCHES: u64 = 32;

/// The baseline for instructions and allocations per call, measured with the development profile
/// (optimization level 1 for the core crates, and none for their dependencies). The test fails at
/// more than 5% above it.
const BASELINE_INSTRUCTIONS: u64 = 268_463;
const BASELINE_ALLOCATIONS: u64 = 73;

/// Marks the measured region. Callgrind counts only the work done inside this function.
#[inline(never)]
fn measured_region(work: &mut dyn FnMut()) {
    work();
}

/// Applies batches of calls from many sessions, as under load, and encodes every changed row.
#[test]
#[ignore = "another test in this file runs it under Valgrind"]
fn workload_for_valgrind() {
    let mut rows = funded_cluster();
    let sessions: Vec<SessionId> = (0..SESSIONS).map(|_| rows.register()).collect();
    for number in 1..=BATCHES * 2 {
        let calls = sessions.iter().map(|session| call(session, number)).collect();
        let (at, batch) = rows.batch(calls);
        let mut result = None;
        let mut work = || result = Some(rows.compute_changes(at, &batch));
        // The first half of the batches brings the sessions to a steady state.
        if number <= BATCHES {
            work();
        } else {
            measured_region(&mut work);
        }
        rows.store_changes(result.unwrap().1);
    }
}

/// The number of timed batches, which follow `BATCHES` warm-up batches.
const TIMED_BATCHES: u64 = 1_000;

/// Prints the time that deciding, applying and encoding take.
#[test]
#[ignore = "prints timings and does not assert them"]
#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the clock measures the state machine and is not an input to it"
)]
fn measure_decide_apply_encode() {
    use std::hint::black_box;
    use std::time::{Duration, Instant};

    const DECISIONS: u32 = 10_000_000;
    let facts = Facts {
        budget: Some(BudgetFacts {
            initial: NanoUsd::new(1_000),
            available: NanoUsd::new(900),
        }),
        estimate: NanoUsd::new(1),
        ..Facts::default()
    };
    assert_eq!(decide(&facts).verdict, Verdict::Allow);
    let started = Instant::now();
    for _ in 0..DECISIONS {
        black_box(decide(black_box(&facts)));
    }
    println!("decide: {:?}", started.elapsed() / DECISIONS);

    let mut rows = funded_cluster();
    let sessions: Vec<SessionId> = (0..SESSIONS).map(|_| rows.register()).collect();
    let (mut total_apply_time, mut total_encode_time, mut rows_encoded) = (Duration::ZERO, Duration::ZERO, 0);
    for number in 1..=BATCHES + TIMED_BATCHES {
        let calls = sessions.iter().map(|session| call(session, number));
        let (at, batch) = rows.batch(calls.collect());
        let started = Instant::now();
        let (replies, changes) = black_box(rows.compute_changes(at, &batch));
        let apply_time = started.elapsed();
        assert!(replies.iter().all(is_allowed), "{replies:?}");
        let written = changes.iter().filter_map(|change| match change {
            Change::Put(_, row) => Some(row),
            Change::Delete(_) => None,
        });
        let written: Vec<&Row> = written.collect();
        let started = Instant::now();
        for row in &written {
            black_box(bytes(*row));
        }
        if number > BATCHES {
            total_encode_time += started.elapsed();
            total_apply_time += apply_time;
            rows_encoded += written.len();
        }
        rows.store_changes(changes);
    }
    let calls = u32::try_from(SESSIONS * TIMED_BATCHES).unwrap();
    println!(
        "apply ({SESSIONS} calls per batch, rows in memory): {:?} per call, of which encoding {:.1} rows takes {:?}",
        total_apply_time / calls,
        f64::from(u32::try_from(rows_encoded).unwrap()) / f64::from(calls),
        total_encode_time / calls
    );
}

fn is_allowed(reply: &Reply) -> bool {
    matches!(reply, Reply::Verdict(verdict) if verdict.verdict == Verdict::Allow)
}

#[test]
fn instructions_and_allocations_stay_within_the_baseline() {
    let (instructions, allocations) = callgrind_counts("call_performance::workload_for_valgrind");
    println!("{instructions} instructions and {allocations} allocations per call");
    // The ratio 21/20 is the tolerance of 5%.
    assert!(
        instructions * 20 <= BASELINE_INSTRUCTIONS * 21,
        "{instructions} instructions per call is more than 5% above the baseline"
    );
    assert!(
        allocations * 20 <= BASELINE_ALLOCATIONS * 21,
        "{allocations} allocations per call is more than 5% above the baseline"
    );
}

/// Runs `test` under Callgrind and returns the instructions and allocations per call.
fn callgrind_counts(test: &str) -> (u64, u64) {
    let out = format!("{}/callgrind.{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let run = std::process::Command::new("valgrind")
        .args(["--tool=callgrind", "--toggle-collect=*measured_region*"])
        .arg(format!("--callgrind-out-file={out}"))
        .arg(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", test])
        .output()
        .expect("cannot run valgrind; install it with `scripts/setup test`");
    assert!(run.status.success(), "{run:?}");
    let profile = std::fs::read_to_string(&out).unwrap();
    std::fs::remove_file(&out).unwrap();
    let totals = profile.lines().find_map(|line| line.strip_prefix("totals: "));
    let calls = SESSIONS * BATCHES;
    let instructions = totals.unwrap().parse::<u64>().unwrap() / calls;
    assert!(instructions > 0, "{test} did not run: {run:?}");
    let allocations = allocations(&profile) / calls;
    (instructions, allocations)
}

/// Counts the allocator calls in a Callgrind output file.
///
/// The file names each function once, as `fn=(id) name` or `cfn=(id) name`, and then refers to it
/// by ID. A call is a `cfn=(id)` line followed by a `calls=count …` line.
fn allocations(profile: &str) -> u64 {
    let mut ids = Vec::new();
    let mut sum = 0;
    for (line, next) in profile.lines().zip(profile.lines().skip(1)) {
        let Some((prefix, function)) = line.split_once("fn=") else {
            continue;
        };
        let (id, name) = function.split_once(' ').unwrap_or((function, ""));
        if ["malloc", "calloc", "realloc"].contains(&name) {
            ids.push(id);
        }
        // A prefix of "c" means that the line starts with `cfn=`, which is a call.
        if prefix == "c" && ids.contains(&id) {
            let calls = next
                .strip_prefix("calls=")
                .and_then(|calls| calls.split(' ').next());
            sum += calls.unwrap().parse::<u64>().unwrap();
        }
    }
    sum
}

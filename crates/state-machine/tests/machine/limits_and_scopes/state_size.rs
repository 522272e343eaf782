//! Tests that the state stops growing under steady traffic, and measures its size.

use std::collections::BTreeMap;

use haltgate_decision::{AttemptToken, Digest, Reason, RequestId, SessionId, SessionKey, Timestamp, Verdict};
use haltgate_state_machine::command::{PostExec, PreExec, Register};
use haltgate_state_machine::row::session::EVICTED_SESSIONS_MAX;
use haltgate_state_machine::row::{Key, Read as _, Row, bytes};
use haltgate_state_machine::{Command, Guard, Reply, invariants, is_due};

use super::fixture::{World, register, request};
use crate::log_batches::{batch, run};

const MINUTE: u64 = 60_000_000_000;
/// The start of the traffic. Realistic times take more bytes than small ones.
const START: u64 = 30_000_000 * MINUTE;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Workload {
    /// Sessions that never end, each with three calls a minute.
    Fleet,
    /// The same with IDs that the application chooses.
    FleetWithOwnIds,
    /// One session of the proxy, in which every other call has a reusable ID.
    SharedSession,
    /// Runs that make five calls and are then abandoned.
    ShortRuns,
}

#[test]
fn state_levels_off_under_steady_traffic() {
    for (workload, calls_per_minute, hours) in [
        (Workload::Fleet, 6, 3),
        (Workload::SharedSession, 100, 2),
        (Workload::ShortRuns, 5, 26),
    ] {
        let mut traffic = Traffic::new(workload, calls_per_minute);
        traffic.run_for(hours);
        let before = traffic.row_count();
        traffic.run_for(1);
        assert_eq!(
            traffic.row_count(),
            before,
            "{workload:?}: {:?}",
            traffic.tables()
        );
        assert_eq!(invariants::violations(&traffic.world.rows), Vec::<String>::new());
    }
}

#[test]
fn replay_is_denied_at_every_age() {
    for (workload, calls_per_minute) in [
        (Workload::Fleet, 3),
        (Workload::FleetWithOwnIds, 3),
        (Workload::SharedSession, 100),
    ] {
        let mut traffic = Traffic::new(workload, calls_per_minute);
        traffic.run_for(2);
        for call in traffic.first_calls.clone() {
            let replies = traffic.apply(vec![Command::PreExec(call)]);
            assert!(
                matches!(&replies[0], Reply::Verdict(reply) if reply.reason == Reason::DuplicateNonce),
                "{workload:?}: {replies:?}"
            );
        }
    }
}

#[test]
fn abandoned_sessions_end_sooner_if_the_organization_has_too_many() {
    for (evicted, has_ended) in [(EVICTED_SESSIONS_MAX, false), (EVICTED_SESSIONS_MAX + 1, true)] {
        let mut traffic = Traffic::new(Workload::Fleet, 3);
        let key = Key::ScopeState("org/acme".parse().unwrap());
        let Some(Row::ScopeState(state)) = traffic.world.rows.get_mut(&key) else {
            panic!("{key:?}")
        };
        state.evicted = Some(evicted);
        traffic.advance(61);
        let session = traffic.world.rows.session(&traffic.sessions[0]).unwrap().unwrap();
        assert_eq!(session.ended_at.is_some(), has_ended);
    }
}

/// Sends 1.2 million calls over three days of log time. `docs/operations/sizing.md` scales the result.
#[test]
#[ignore = "a benchmark that prints sizes"]
fn measure_state_size() {
    for (workload, calls_per_minute) in [
        (Workload::Fleet, 60),
        (Workload::FleetWithOwnIds, 30),
        (Workload::SharedSession, 120),
        (Workload::ShortRuns, 60),
    ] {
        println!("{workload:?}, {calls_per_minute} calls a minute");
        let mut traffic = Traffic::new(workload, calls_per_minute);
        let counts = [1, 2, 3].map(|day| {
            traffic.run_for(24);
            let size: usize = traffic.tables().values().map(|(_, size)| size).sum();
            let count = traffic.row_count();
            println!("  day {day}: {} calls, {count} rows, {size} bytes", traffic.calls);
            count
        });
        println!("  rows and bytes: {:?}", traffic.tables());
        println!("  commands for an hour of cleanup: {}", traffic.advance(60));
        assert!(workload == Workload::FleetWithOwnIds || counts[1] == counts[2]);
    }
}

struct Traffic {
    world: World,
    workload: Workload,
    calls_per_minute: usize,
    sessions: Vec<SessionId>,
    calls: usize,
    /// The first call of each minute.
    first_calls: Vec<PreExec>,
}

impl Traffic {
    fn new(workload: Workload, calls_per_minute: usize) -> Self {
        let mut traffic = Self {
            world: World::with_guard(Guard::default()),
            workload,
            calls_per_minute,
            sessions: Vec::new(),
            calls: 0,
            first_calls: Vec::new(),
        };
        // This also ends and deletes the session that `World` has opened.
        traffic.advance(START / MINUTE);
        traffic.advance(60);
        traffic.open_sessions(match workload {
            Workload::Fleet | Workload::FleetWithOwnIds => calls_per_minute / 3,
            Workload::SharedSession | Workload::ShortRuns => 1,
        });
        traffic
    }

    fn run_for(&mut self, hours: u64) {
        for _ in 0..hours * 60 {
            self.advance(1);
            if self.workload == Workload::ShortRuns {
                self.open_sessions(self.calls_per_minute / 5);
            }
            let calls = Vec::from_iter((0..self.calls_per_minute).map(|_| self.next_call()));
            self.first_calls.push(calls[0].clone());
            let commands = calls
                .into_iter()
                .flat_map(|call| self.with_report(call))
                .collect();
            for reply in self.apply(commands) {
                match reply {
                    Reply::Verdict(reply) if reply.verdict == Verdict::Allow => {}
                    Reply::Settled(_) => {}
                    other => panic!("{other:?}"),
                }
            }
        }
    }

    /// Advances the clock, fires all timers, and returns the number of commands that this took.
    fn advance(&mut self, minutes: u64) -> usize {
        self.world.now = (self.world.now / MINUTE + minutes) * MINUTE;
        let (mut commands, end) = (0, self.world.now + 1_000_000);
        // Unfinished work continues one nanosecond later.
        while is_due(&self.world.rows, Timestamp::from_nanos(self.world.now)).unwrap() {
            self.apply(vec![Command::FireTimers]);
            self.world.now += 1;
            commands += 1;
        }
        self.world.now = end;
        commands
    }

    fn open_sessions(&mut self, count: usize) {
        let Command::Register(template) = register() else {
            panic!()
        };
        let commands = (0..count).map(|number| {
            // The name is as long as a UUID.
            let name = format!("{:030}{number:06}", self.world.index);
            Command::Register(Register {
                session_key: (self.workload == Workload::ShortRuns)
                    .then(|| SessionKey::parse(&name).unwrap()),
                request: Some(request(&name)),
                ..template.clone()
            })
        });
        let commands = commands.collect();
        let sessions = self.apply(commands).into_iter().map(|reply| match reply {
            Reply::Registered(registered) => registered.session,
            other => panic!("{other:?}"),
        });
        self.sessions = sessions.collect();
    }

    fn next_call(&mut self) -> PreExec {
        let number = self.calls;
        self.calls += 1;
        let id = match self.workload {
            Workload::FleetWithOwnIds => format!("toolu_{number:024}"),
            Workload::SharedSession if number % 2 == 1 => {
                format!("{}{number:042}", RequestId::REUSABLE_PREFIX)
            }
            _ => format!(
                "{}{:012x}{number:020x}",
                RequestId::TIMED_PREFIX,
                self.world.now / 1_000_000
            ),
        };
        let attempt = format!("{}{number:036}", AttemptToken::RELAY_PREFIX);
        PreExec {
            session: self.sessions[number % self.sessions.len()].clone(),
            nonce: 0,
            request: Some(request(&id)),
            attempt: Some(AttemptToken::parse(&attempt).unwrap()),
            digest: Some(Digest::sha256(id.as_bytes())),
            ..self.world.default_call(0)
        }
    }

    fn with_report(&self, call: PreExec) -> [Command; 2] {
        let Command::PostExec(template) = self.world.report(0) else {
            panic!()
        };
        let id = call.request.clone().unwrap().id;
        let report = PostExec {
            session: call.session.clone(),
            request: Some(request(&format!("r{id}"))),
            call: Some(id),
            result: call.digest,
            ..template
        };
        [Command::PreExec(call), Command::PostExec(report)]
    }

    /// Applies commands without checking the invariants, which would read the whole state.
    fn apply(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        let World { rows, index, now, .. } = &mut self.world;
        *index += 1;
        run(rows, &[], *index, &batch(*index, *now, commands)).replies
    }

    fn row_count(&self) -> usize {
        self.tables().values().map(|(count, _)| count).sum()
    }

    /// Returns the rows and encoded bytes of each table. The usage totals and their timers are left
    /// out, because they grow with the hours and not with the traffic.
    fn tables(&self) -> BTreeMap<String, (usize, usize)> {
        let mut tables = BTreeMap::<_, (usize, usize)>::new();
        for (key, row) in &self.world.rows {
            let name = format!("{key:?}");
            if !name.contains("Usage") {
                let table = tables
                    .entry(name.split('(').next().unwrap().to_owned())
                    .or_default();
                *table = (table.0 + 1, table.1 + bytes(key).len() + bytes(row).len());
            }
        }
        tables
    }
}

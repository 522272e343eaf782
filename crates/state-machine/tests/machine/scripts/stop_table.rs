//! Crosses every kind of stop with every caller that must observe it.
//!
//! Each cell starts from a new state, in which session 1 is a root, session 2 is its worker, and
//! session 3 is an earlier session of the same worker. The session under test, written `$`, has an
//! allowed call with a ticket. Every row runs for both the root and the worker.

use std::collections::BTreeSet;

use haltgate_state_machine::query;
use haltgate_state_machine::row::Read as _;
use proptest::prelude::*;

use super::Script;

const SETUP: &str = "\
    init allow_unbudgeted=true repeats=off ticket_ttl=300s max_tokens=10 unresolved=block SETTINGS;\
    guard org/acme/guard/top agents=bot-1;guard org/acme/guard/team parent=top agents=bot-1;\
    issue-api-key k1;register session_key=job guard=team;delegate ttl=80s;delegate;\
    register worker=3 session_key=w;end session=3;register worker=2 session_key=w";
const CALL: &str = "call session=$ n=1 req=r attempt=a key=k1";

/// Each caller's name, its command, and the start of the output if it may proceed.
const CALLERS: [(&str, &str, &str); 4] = [
    ("retry", CALL, "ALLOW"),
    ("ticket", "redeem session=$ n=1", "redeemed"),
    ("call", "call session=$ n=9 digest=new key=k1", "ALLOW"),
    ("delegate", "delegate session=$ key=k1", "s"),
];

/// `control` stands for the queries from which agents learn about a stop while their tools run.
const ALL: &str = "retry ticket call delegate control";
/// Running tools may finish.
const STARTS: &str = "retry ticket call delegate";
const THIS_CALL: &str = "retry ticket";
const NEW_WORK: &str = "call delegate";

/// The name of a stop, its guard settings, its commands, and the callers that it stops in the root
/// and in the worker.
#[rustfmt::skip]
const STOPS: &[(&str, &str, &str, [&str; 2])] = &[
    ("nothing", "", "heartbeat", [""; 2]),
    ("global halt", "", "engage global", [ALL; 2]),
    ("halted agent", "", "engage org/acme/agent/bot-1", [ALL; 2]),
    ("halted guard", "", "engage org/acme/guard/top", [ALL; 2]),
    ("halted run", "", "engage org/acme/agent/bot-1/run/job", [ALL; 2]),
    ("halted worker run", "", "engage session/3", ["", ALL]),
    ("halted worker key", "", "engage org/acme/agent/bot-1/run/w", ["", ALL]),
    ("paused scope", "", "engage org/acme mode=pause", [ALL; 2]),
    ("drain", "", "engage org/acme mode=drain", ["ticket delegate"; 2]),
    ("paused root", "", "pause 1", [STARTS; 2]),
    ("paused worker run", "", "pause 3", ["", STARTS]),
    ("pause for an approval", "pause=session", "call n=2 digest=b params=opaque", [NEW_WORK; 2]),
    ("tripped root", "", "call n=2 digest=b;post n=2 cost=0 in=10", [ALL; 2]),
    ("latched guard", "", "register guard=top;call session=4 n=1 digest=b;post session=4 n=1 cost=0 in=10", [STARTS; 2]),
    ("withdrawn guard", "", "guard org/acme/guard/team parent=top agents=bot-2", [STARTS; 2]),
    ("empty budget", "", "budget org/acme 0", [STARTS; 2]),
    ("overdrawn agent", "", "budget org/acme/agent/bot-1 1.00;call n=2 digest=b;post n=2 cost=2.00", [STARTS; 2]),
    ("overdrawn organization", "", "budget org/acme 1.00;call n=2 digest=b;post n=2 cost=2.00", [STARTS; 2]),
    ("revoked identity", "", "revoke org/acme/agent/bot-1", [STARTS; 2]),
    ("revoked API key", "", "revoke-api-key k1", [STARTS; 2]),
    ("ended root", "", "end", [ALL; 2]),
    ("terminated worker run", "", "terminate 3", ["", ALL]),
    ("expired delegation", "", "at 80s;heartbeat", ["", ALL]),
    ("stale root", "", "at 90s;heartbeat", [STARTS, ALL]),
    ("expired hold", "ttl=30s", "at 30s", [THIS_CALL; 2]),
    ("missed deadline", "deadline=30s", "at 30s", [THIS_CALL; 2]),
    ("reported call", "", "post session=$ n=1", [THIS_CALL; 2]),
    ("reconciled call", "", "reconcile session=$ n=1", [THIS_CALL; 2]),
    ("aborted call", "", "abort session=$ n=1", ["retry ticket call"; 2]),
    ("other unresolved call", "", "call n=2 digest=b;post n=2 execution=unknown", ["retry ticket call"; 2]),
];

/// The stops that a limit causes, so that they do not happen in the cluster's shadow mode.
const SUSPENDED: [&str; 8] = [
    "pause for an approval",
    "tripped root",
    "latched guard",
    "empty budget",
    "overdrawn agent",
    "overdrawn organization",
    "missed deadline",
    "other unresolved call",
];

#[test]
fn every_stop_holds_for_every_caller() {
    check_stops(SETUP, |_| None);
}

#[test]
fn shadow_mode_of_the_cluster_lifts_only_limits() {
    check_stops(
        &format!("{SETUP};guard org/acme shadow=true"),
        |name| match name {
            "aborted call" => Some(THIS_CALL),
            // Calls are not tracked, so the operator gets an error instead of a reconciliation.
            "reconciled call" => Some(""),
            _ => SUSPENDED.contains(&name).then_some(""),
        },
    );
}

#[test]
fn shadow_mode_of_a_tenant_lifts_only_built_in_defaults() {
    check_stops(
        &format!("{SETUP};guard org/acme/own shadow=true by=acme"),
        |name| (name == "pause for an approval").then_some(""),
    );
}

/// Runs the table. `exception` returns the callers that a stop affects, if they differ from it.
fn check_stops(setup: &str, exception: fn(&str) -> Option<&'static str>) {
    let mut failures = Vec::new();
    for (name, settings, commands, expected) in STOPS {
        let expected = &exception(name).map_or(*expected, |callers| [callers; 2]);
        for (session, expected) in ["1", "2"].into_iter().zip(expected) {
            let stopped_state = || {
                let mut script = Script::default();
                run(&mut script, &setup.replace("SETTINGS", settings), session);
                assert!(run(&mut script, CALL, session).starts_with("ALLOW"), "{name}");
                run(&mut script, commands, session);
                script
            };
            let mut stopped = Vec::new();
            for (caller, command, success) in CALLERS {
                if !run(&mut stopped_state(), command, session).starts_with(success) {
                    stopped.push(caller);
                }
            }
            stopped.extend(is_announced(&stopped_state(), session).then_some("control"));
            if stopped.join(" ") != *expected {
                failures.push(format!(
                    "{name}, session {session}: stops {stopped:?}, expected {expected:?}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Two workers restart under two roots. A call must be allowed exactly if its worker is not
    /// stopped, and neither that worker nor its tree has made the call before.
    #[test]
    fn restarts_lose_no_stop_and_repeat_no_call(
        steps in prop::collection::vec((0..9, 0..2_usize, 0..4_usize), 40),
    ) {
        let script = &mut Script::default();
        run(script, "init allow_unbudgeted=true repeats=off loops=off;register;register session_key=w0", "");
        let start = |script: &mut Script, worker: usize, root: usize| {
            let session = (script.sessions.len() + 1).to_string();
            let commands = format!("delegate session={root};register worker=$ session_key=w{worker}");
            run(script, &commands, &session);
            (session, root)
        };
        let mut workers = [start(script, 0, 1), start(script, 1, 1)];
        let (mut stops, mut allowed) = (BTreeSet::new(), Vec::new());
        for (action, worker, choice) in steps {
            let (session, root) = workers[worker].clone();
            if action < 3 {
                run(script, "end session=$", &session);
                workers[worker] = start(script, worker, 1 + choice % 2);
            } else if action == 3 {
                let (stop, lift) = [("pause $", "resume $"), ("engage session/$", "release session/$")][choice % 2];
                let is_new = !stops.remove(&(worker, stop)) && stops.insert((worker, stop));
                run(script, if is_new { stop } else { lift }, &session);
            } else {
                let call = format!("call session=$ n=0 nonce=0 req=r{choice}");
                let output = run(script, &call, &session);
                let expected = stops.iter().all(|(stopped, _)| *stopped != worker)
                    && !allowed.iter().any(|&(id, by, tree)| id == choice && (by == worker || tree == root));
                let may_run = output.starts_with("ALLOW") && !output.contains("replayed");
                prop_assert_eq!(may_run, expected, "{}", output);
                allowed.extend(may_run.then_some((choice, worker, root)));
            }
        }
    }
}

/// Runs commands that are separated by semicolons, and returns their output.
fn run(script: &mut Script, commands: &str, session: &str) -> String {
    let input = format!("{}\n---\n", commands.replace(';', "\n").replace('$', session));
    let output = goldenscript::generate(script, &input).unwrap();
    output.split_once("---\n").unwrap().1.to_owned()
}

fn is_announced(script: &Script, session: &str) -> bool {
    let (rows, id) = (&script.rows, script.session(session).unwrap());
    let session = rows.session(&id).unwrap().unwrap();
    let (stops, halt) = query::stops(rows, &id, &session).unwrap();
    let abort = stops.abort_reason();
    let view = query::session_view(rows, &id, 0).unwrap().unwrap();
    assert_eq!(view.halted_by.is_some(), halt.is_some());
    assert_eq!(
        view.session.trip.is_some(),
        abort == Some(haltgate_decision::Reason::CircuitOpen)
    );
    halt.is_some() || abort.is_some()
}

//! What must hold at the end of a run (docs/internals/specification.md 19). None of it depends on how fast the machine is.

use std::time::{Duration, Instant, UNIX_EPOCH};

use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;

use super::clients::{COST_NANOS, FUNDS_NANOS, Told};
use super::{linearizability, named};
use crate::audit_export::{Line, at};
use crate::checks;
use crate::faults::Notes;
use crate::load::{Answered, Asked};
use crate::rig::{Rig, call, until};

/// When each of the things happened that an invariant has looked at.
pub type Looked = Vec<Instant>;

/// It panics where it does not hold.
type Invariant = fn(&Seen<'_>) -> Looked;

const INVARIANTS: [(&str, Invariant); 8] = [
    ("I1", answers_stand),
    ("I2", nobody_overspent),
    ("I3", once_only),
    ("I4", halts_hold_in_the_chain),
    ("I5", halts_hold_from_their_answer),
    ("I6", failures_allow_nothing),
    ("I9", nothing_is_stale),
    ("I10", log_time_is_bounded),
];

struct Seen<'r> {
    rig: &'r Rig,
    told: &'r Told,
    /// Of agents, faults and probes.
    asked: Vec<Asked>,
    notes: Notes,
    chain: Vec<Line>,
}

impl Seen<'_> {
    fn answers(&self) -> impl Iterator<Item = &Answered> {
        self.asked.iter().flat_map(|call| &call.answers)
    }

    fn when(&self, is_meant: impl Fn(&sp::PreExecResponse) -> bool) -> Looked {
        let meant = self.answers().filter(|answered| is_meant(&answered.answer));
        meant.map(|answered| answered.returned).collect()
    }
}

pub fn check(rig: &Rig, told: &Told, mut notes: Notes) -> Vec<(&'static str, Looked)> {
    let mut asked = std::mem::take(&mut notes.asked);
    asked.extend(told.calls().cloned());
    a_ticket_ends_on_an_idle_cluster(rig);
    std::thread::scope(|scope| {
        let chain = named(scope, "I7, I8, I16", || one_chain_and_state(rig)).join();
        let chain = chain.expect("a chain");
        println!(
            "{} nodes have one state, and one chain of {} entries, verified and replayed",
            rig.hosts.len(),
            chain.len()
        );
        let seen = std::sync::Arc::new(Seen {
            rig,
            told,
            asked,
            notes,
            chain,
        });
        let hold = |(name, invariant): (&'static str, Invariant)| {
            let seen = seen.clone();
            (
                name,
                named(scope, name, move || invariant(&seen))
                    .join()
                    .expect("it holds"),
            )
        };
        INVARIANTS.map(hold).into()
    })
}

/// I9: a read is answered at the time at which it is asked, not at that of the last entry. Nothing shows this under load.
fn a_ticket_ends_on_an_idle_cluster(rig: &Rig) {
    let file = rig.cluster.dir().join("tickets.toml");
    std::fs::write(&file, "ticket_ttl_seconds = 1\n").expect("a guard");
    rig.order(&[
        "guard",
        "put",
        "org/globex",
        &file.display().to_string(),
        "--reason",
        "chaos",
    ]);
    let mut asked = Asked::new(call(&rig.session(), 1));
    assert!(rig.decide(0, &mut asked), "{asked:?}");
    // Its second, and the one by which log time may have been ahead.
    std::thread::sleep(Duration::from_millis(2_100));
    let (agent, ticket) = (rig.guest(1), &asked.answers[0].answer.authorization);
    let verified = until("an answer", || {
        rig.runtime.block_on(agent.verify_authorization(ticket))
    });
    assert_eq!(
        verified.reason, "delegation:ticket_expired",
        "I9: a read at an old time"
    );
}

/// I7, I8, I16: every node's own export is verified, and its verdicts are decided again from their facts.
fn one_chain_and_state(rig: &Rig) -> Vec<Line> {
    let even = until("nodes that have applied the same, all of it signed", || {
        let statuses: Option<Vec<_>> = rig.nodes().map(|node| rig.status(node, true)).collect();
        let statuses = statuses.ok_or("one does not answer".to_owned())?;
        let head =
            |status: &admin::ClusterStatusResponse| status.chain_head.clone().unwrap_or_default().sequence;
        let far: Vec<_> = statuses
            .iter()
            .map(|status| (status.state_hash_index, head(status), status.sealed_to))
            .collect();
        match far
            .iter()
            .all(|(index, head, sealed)| *index == far[0].0 && head == sealed)
        {
            true => Ok(statuses),
            false => Err(format!("{far:?}")),
        }
    });
    assert!(
        even.iter().all(|status| status.state_hash == even[0].state_hash),
        "states differ: {even:?}"
    );
    let sealed = usize::try_from(even[0].sealed_to).expect("a length");
    let chain_of = |node| {
        let mut chain = rig.cluster.chain(node);
        chain.truncate(sealed);
        chain
    };
    let mut chains = vec![chain_of(0)];
    for node in rig.nodes().skip(1) {
        chains.push(chain_of(node));
        checks::one_chain(&chains);
        chains.pop();
    }
    chains.remove(0)
}

fn answers_stand(seen: &Seen<'_>) -> Looked {
    checks::answers_stand(&seen.asked, &seen.chain);
    seen.when(|_| true)
}

fn nobody_overspent(seen: &Seen<'_>) -> Looked {
    checks::nobody_overspent(&seen.chain, FUNDS_NANOS, COST_NANOS);
    seen.when(|answer| answer.verdict() == sp::Verdict::Allow)
}

fn once_only(seen: &Seen<'_>) -> Looked {
    checks::no_nonce_twice(&seen.chain);
    checks::retries_agree(&seen.asked);
    let again = seen
        .asked
        .iter()
        .flat_map(|call| call.answers.iter().skip(usize::from(call.failed.is_empty())));
    again.map(|answered| answered.returned).collect()
}

fn halts_hold_in_the_chain(seen: &Seen<'_>) -> Looked {
    let mut is_halted = false;
    for entry in &seen.chain {
        match entry["kind"].as_str() {
            Some("halt_engaged") => is_halted = true,
            Some("halt_released") => is_halted = false,
            _ => assert!(
                !(is_halted && entry["organization_id"] == "acme" && entry["verdict"] == "ALLOW"),
                "while halted: {entry}"
            ),
        }
    }
    seen.when(|answer| answer.reason.starts_with("run_halted"))
}

fn halts_hold_from_their_answer(seen: &Seen<'_>) -> Looked {
    let answers = seen.told.calls().flat_map(|call| &call.answers);
    let while_halted = answers.filter(|answered| is_within(answered, &seen.told.halted));
    while_halted
        .inspect(|answered| assert_ne!(answered.answer.verdict(), sp::Verdict::Allow, "{answered:?}"))
        .map(|answered| answered.returned)
        .collect()
}

/// Nothing is answered without a quorum, and no node has gone on after a panic.
fn failures_allow_nothing(seen: &Seen<'_>) -> Looked {
    for answered in seen.answers() {
        assert!(
            !is_within(answered, &seen.notes.without_quorum),
            "without a quorum: {answered:?}"
        );
    }
    for node in seen.rig.nodes() {
        let log = seen.rig.cluster.dir().join(format!("node-{}.log", node + 1));
        let log = std::fs::read_to_string(log).expect("a log");
        assert_eq!(
            log.lines().find(|line| line.contains("panicked")),
            None,
            "node {}",
            node + 1
        );
    }
    seen.asked
        .iter()
        .flat_map(|call| &call.failed)
        .map(|failed| failed.end)
        .collect()
}

fn is_within(answered: &Answered, spans: &[std::ops::Range<Instant>]) -> bool {
    spans
        .iter()
        .any(|span| span.contains(&answered.invoked) && span.contains(&answered.returned))
}

/// The chain is the order in which clients saw verdicts happen, and reads have an order with the writes.
fn nothing_is_stale(seen: &Seen<'_>) -> Looked {
    let mut events: Vec<_> = seen
        .answers()
        .flat_map(|it| [(it.invoked, false, it), (it.returned, true, it)])
        .collect();
    events.sort_by_key(|(at, returns, _)| (*at, *returns));
    let mut newest = 0;
    for (_, returns, Answered { answer, .. }) in events {
        match returns {
            true => newest = newest.max(answer.audit_sequence),
            false => assert!(
                answer.replayed || answer.audit_sequence > newest,
                "before {newest}: {answer:?}"
            ),
        }
    }
    let misfit = linearizability::misfit(1, &seen.told.register);
    assert!(misfit.is_none(), "no order has a place for {misfit:?}");
    let mut looked = seen.when(|answer| !answer.replayed);
    looked.extend(seen.told.register.iter().map(|(span, _)| span.end));
    looked
}

/// One wrong clock moves it no further than a second after the true time.
fn log_time_is_bounded(seen: &Seen<'_>) -> Looked {
    let time =
        |entry: &Line| UNIX_EPOCH + Duration::from_nanos(entry["timestamp_ns"].as_u64().expect("a time"));
    for pair in seen.chain.windows(2) {
        assert!(time(&pair[0]) <= time(&pair[1]), "backwards: {pair:?}");
    }
    for answered in seen.answers() {
        let ahead =
            time(at(&seen.chain, answered.answer.audit_sequence)).duration_since(answered.by_the_clock);
        let ahead = ahead.unwrap_or_default();
        assert!(ahead <= Duration::from_secs(1), "{ahead:?} ahead: {answered:?}");
    }
    seen.when(|_| true)
}

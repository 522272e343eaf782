//! The largest commands, all at once: what an entry may carry is bounded in bytes, or the cluster stops. The same run
//! without the bound stops it, so this is the bound's doing.

use std::time::Duration;

use cluster::{Options, Priority};
use decision::policy::{CHOICES_MAX, Effect, Predicate, Rule, Scalar, TEXT_MAX, Test};
use decision::{Digest, GuardId, OrganizationId, RequestId, RuleId};
use futures::future::join_all;
use machine::command::{Engage, Principal, PutGuard, RecordAuthFailure, Request};
use machine::row::HaltMode;
use machine::{Command, Guard, GuardScope, Refusal, Reply, Scope};
use rand::Rng as _;
use tests::sim::{Asker, Sim, SimResult};

/// Each with a guard of 0.85 MB: more in one entry than a peer takes in one message.
const TENANTS: usize = 40;
const RULES: usize = 54;
/// When they begin, once the cluster is formed.
const BEGIN: Duration = Duration::from_secs(8);
const END: Duration = Duration::from_secs(28);

#[test]
fn the_kill_switch_answers_within_a_second_beside_the_largest_guards() {
    let slowest = run(3, &Options::default()).unwrap();
    assert!(slowest < Duration::from_secs(1), "{slowest:?}");
}

#[test]
fn without_the_bound_in_bytes_it_does_not() {
    let unbounded = Options {
        entry_bytes: usize::MAX,
        command_bytes: usize::MAX,
        ..Options::default()
    };
    // Or none was ever answered.
    let slowest = run(3, &unbounded).unwrap_or(Duration::MAX);
    assert!(
        slowest > Duration::from_secs(1),
        "nothing needed the bound: {slowest:?}"
    );
}

/// Seals are made while calls are decided: what waits for a signature stays a few entries' worth.
#[test]
fn signing_keeps_up_with_full_batches() {
    const WAVE: usize = 512;
    let mut sim = Sim::new(5, 3);
    while sim.now() < BEGIN {
        sim.step().unwrap();
    }
    let leader = sim.leader().expect("a leader");
    sim.on(&leader, |node| async move {
        for _ in 0..60 {
            let refused = (0..WAVE).map(|_| node.propose(refused(), Priority::Call, END));
            assert!(join_all(refused).await.iter().all(Result::is_ok));
        }
    });
    let (mut most, mut last) = (0, 0);
    while sim.now() < END {
        sim.step().unwrap();
        let readers = sim.shared.readers.lock().unwrap().clone();
        let chain = readers[&leader].chain().unwrap().expect("a chain");
        most = most.max(chain.head.sequence - chain.sealed_to);
        last = chain.head.sequence;
    }
    println!("{last} entries, at most {most} without a signature");
    assert!(last > 60 * 512, "{last}");
    assert!(most < 8 * 512, "{most}");
}

#[test]
fn a_call_goes_at_once_and_those_that_come_meanwhile_go_together() {
    let mut sim = Sim::new(5, 3);
    while sim.now() < BEGIN {
        sim.step().unwrap();
    }
    let leader = sim.leader().expect("a leader");
    let reader = sim.shared.readers.lock().unwrap()[&leader].clone();
    let first = reader.progress().borrow().head_sequence + 1;
    sim.on(&leader, |node| async move {
        for _ in 0..8 {
            let node = node.clone();
            tokio::spawn(async move { node.propose(refused(), Priority::Call, END).await });
            // The proposer has its turn, and no time passes.
            tokio::task::yield_now().await;
        }
    });
    while sim.now() < BEGIN + Duration::from_secs(2) {
        sim.step().unwrap();
    }
    let recorded = reader.entries(first, 100).unwrap();
    let together = recorded.chunk_by(|one, next| one.log_index == next.log_index);
    assert_eq!(together.map(<[_]>::len).collect::<Vec<_>>(), [1, 7]);
}

/// Seed 1406: a seal over much was larger than its whole queue, and nothing was ever signed again.
#[test]
fn a_queue_has_room_for_one_command_however_small_entries_are() {
    let options = Options {
        entry_bytes: 1 << 10,
        ..Options::default()
    };
    let mut sim = Sim::with_options(5, 3, 0, &options);
    while sim.now() < BEGIN {
        sim.step().unwrap();
    }
    let (told, answers) = std::sync::mpsc::channel();
    sim.on(&sim.leader().expect("a leader"), |node| async move {
        for (urgency, bytes) in [(Priority::Urgent, 40 << 10), (Priority::Call, 400 << 10)] {
            let command = Command::Refused(RecordAuthFailure {
                by: by("org/acme/agent/bot-1"),
                rpc: "Halts.Engage".to_owned(),
                why: "x".repeat(bytes),
            });
            told.send(node.propose(command, urgency, END).await.is_ok())
                .unwrap();
        }
    });
    while sim.now() < BEGIN + Duration::from_secs(2) {
        sim.step().unwrap();
    }
    assert_eq!(Vec::from_iter(answers.try_iter()), [true, true]);
}

/// What makes an audit entry, and nothing else.
fn refused() -> Command {
    Command::Refused(RecordAuthFailure {
        by: by("org/acme/agent/bot-1"),
        rpc: "Halts.Engage".to_owned(),
        why: "role".to_owned(),
    })
}

#[test]
fn a_log_of_few_large_entries_is_purged_by_its_bytes() {
    let purged = |log_bytes| {
        let options = Options {
            log_bytes,
            ..Options::default()
        };
        let mut sim = Sim::with_options(4, 3, 0, &options);
        for number in 0..TENANTS {
            sim.client(4, number, tenant_again_and_again);
        }
        while sim.now() < END {
            sim.step().unwrap();
        }
        let of = |name: &String| sim.status(name).expect("it runs").purged;
        sim.names.iter().map(of).collect::<Vec<_>>()
    };
    assert_eq!(purged(u64::MAX), [0, 0, 0], "they are far from 100,000 entries");
    let by_bytes = purged(4 << 20);
    assert!(by_bytes.iter().all(|purged| *purged > 0), "{by_bytes:?}");
}

/// The longest that an engagement took, of those made while the guards were put and after.
fn run(seed: u64, options: &Options) -> Result<Duration, String> {
    let mut sim = Sim::with_options(seed, 3, 0, options);
    for number in 0..TENANTS {
        sim.client(seed, number, tenant);
    }
    sim.client(seed, TENANTS, operator);
    while sim.now() < END {
        sim.step().map_err(|error| error.to_string())?;
    }
    let history = sim.shared.history();
    // An order that is sent again counts from when it was sent first.
    let mut slowest = Duration::ZERO;
    let mut since: Option<Duration> = None;
    let mut engaged = 0;
    for attempt in history.attempts.iter() {
        if !matches!(attempt.command, Command::Engage(_)) {
            continue;
        }
        let first = *since.get_or_insert(attempt.invoked);
        slowest = slowest.max(attempt.returned - first);
        if matches!(attempt.reply, Some(Reply::Halt(_))) {
            engaged += 1;
            since = None;
        }
    }
    if engaged == 0 {
        return Err("no engagement was ever answered".to_owned());
    }
    Ok(slowest)
}

fn by(name: &str) -> Principal {
    Principal {
        name: name.to_owned(),
        organization: None,
        agents: Vec::new(),
        credential: None,
        signature: None,
    }
}

async fn begin() {
    let now = turmoil::sim_elapsed().unwrap_or_default();
    tokio::time::sleep(BEGIN.saturating_sub(now)).await;
}

async fn tenant(mut asker: Asker) -> SimResult {
    begin().await;
    put_large_guard(&mut asker).await
}

async fn tenant_again_and_again(mut asker: Asker) -> SimResult {
    begin().await;
    for _ in 0..3 {
        put_large_guard(&mut asker).await?;
        tokio::time::sleep(Duration::from_secs(4)).await;
    }
    Ok(())
}

/// Puts one guard with as many rules of as many choices as it may have.
async fn put_large_guard(asker: &mut Asker) -> SimResult {
    let organization = OrganizationId::parse("acme")?;
    let rules: Result<Vec<Rule>, Box<dyn std::error::Error>> = (0..RULES).map(large_rule).collect();
    let put = Command::PutGuard(PutGuard {
        by: by("cluster/operator/op"),
        scope: GuardScope::Named(organization, GuardId::parse(&format!("large-{}", asker.number))?),
        guard: Guard {
            rules: rules?,
            ..Guard::default()
        },
        request: request(asker)?,
        justification: String::new(),
    });
    let put = asker.ask(&put, END).await;
    // Too large to run under, which the machine alone says: it travels first.
    assert!(put.is_none_or(|reply| matches!(reply, Reply::Refused(Refusal::Invalid(_)))));
    Ok(())
}

/// Engages a halt every half second.
async fn operator(mut asker: Asker) -> SimResult {
    begin().await;
    let mut number = 0;
    while turmoil::sim_elapsed().unwrap_or_default() + Duration::from_secs(2) < END {
        number += 1;
        let engage = Command::Engage(Engage {
            by: by("cluster/operator/op"),
            scope: Scope::Organization(OrganizationId::parse(&format!("other-{number}"))?),
            reason: "drill".to_owned(),
            incident_id: String::new(),
            request: request(&mut asker)?,
            mode: HaltMode::Halt,
            ttl: None,
            two_person: false,
        });
        asker.ask(&engage, END).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

fn large_rule(number: usize) -> Result<Rule, Box<dyn std::error::Error>> {
    let choices = (0..CHOICES_MAX).map(|choice| Scalar::Text(format!("{choice:0>TEXT_MAX$}")));
    Ok(Rule {
        when: vec![Predicate {
            path: vec!["to".to_owned()],
            test: Test::OneOf(choices.collect()),
        }],
        ..Rule::new(RuleId::parse(&format!("r-{number}"))?, Effect::Ask)
    })
}

fn request(asker: &mut Asker) -> Result<Request, Box<dyn std::error::Error>> {
    let id = format!("{:016x}", asker.rng.next_u64());
    Ok(Request {
        payload: Digest::of(id.as_bytes()),
        id: RequestId::parse(&id)?,
    })
}

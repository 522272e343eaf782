//! I16: random commands, their export, and what a forger who has the key makes of it.

#[path = "../../../../../machine/tests/properties/generator.rs"]
mod generator;
#[path = "../../../../../machine/tests/properties/log.rs"]
mod log;
#[path = "../../../../../machine/tests/properties/lookup.rs"]
mod lookup;
#[path = "../../../../../machine/tests/properties/names.rs"]
mod names;
#[path = "../../../../../machine/tests/properties/step.rs"]
mod step;

use audit::facts::DecisionInputs;
use audit::replay::Replayed;
use audit::{ChainHead, Entry, KeyRing, Kind, Signer, Unsealed, link, seal};
use machine::command::RegisterKey;
use machine::{Command, Guard};
use proptest::collection::vec;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;

use super::{Known, Reading, verify_lines};
use crate::export::{EntryLine, KeyLine, Line, SealLine};

fn signer() -> Signer {
    Signer::from_seed(&[9; 32])
}

/// The entries of so many commands.
fn chain(count: usize) -> Vec<Entry> {
    let (mut runner, steps) = (TestRunner::deterministic(), vec(step::step(), 1..9));
    let (mut rows, mut cast, mut now) = (generator::Rows::new(), generator::Cast::default(), 1);
    let (mut commands, mut chain, mut drawn) = (generator::Cast::form(0), Vec::new(), 0);
    let (node, public) = ("exporter".to_owned(), signer().public());
    commands.push(Command::RegisterKey(RegisterKey { node, public }));
    while drawn < count {
        let batch = log::batch(drawn, now, commands);
        let applied = log::run(&mut rows, &chain, drawn, &batch);
        drawn += batch.commands.len();
        chain.extend(applied.entries);
        let answered = batch.commands.iter().zip(&applied.replies);
        answered.for_each(|(command, reply)| cast.learn(&rows, command, reply));
        commands = cast.commands(
            &rows,
            &chain,
            &mut now,
            &steps.new_tree(&mut runner).unwrap().current(),
        );
    }
    chain
}

/// Links and seals entries, whatever they say, and verifies their export.
fn verified(entries: &[Entry], replay: bool) -> Result<Option<Replayed>, String> {
    let (mut head, mut ring, mut file) = (ChainHead::empty("chain"), KeyRing::default(), String::new());
    let mut write = |line| file += &(serde_json::to_string::<Line>(&line).unwrap() + "\n");
    for range in entries.chunks(1_000) {
        let mut range = range.to_vec();
        for entry in &mut range {
            let linked = link(&head, entry.clone());
            (*entry, head) = (linked.entry, linked.head);
            ring.learn(entry).unwrap();
            write(Line::Entry(Box::new(EntryLine::from(&*entry))));
        }
        write(Line::Seal(SealLine::from(&seal(&signer(), &range).unwrap())));
    }
    ring.iter().for_each(|key| write(Line::Key(KeyLine::from(key))));
    let reading = Reading::new(&Known::default()).unwrap().replaying(replay);
    let checked = verify_lines(file.as_bytes(), reading, Unsealed::Refuse);
    checked
        .map(|(_, _, replayed)| replayed)
        .map_err(|failed| failed.to_string())
}

#[test]
fn the_verdicts_of_a_hundred_thousand_random_commands_follow_from_their_export() {
    let chain = chain(100_000);
    let verdicts = Vec::from_iter(chain.iter().filter(|entry| entry.kind == Kind::Verdict));
    let all = Replayed {
        verdicts: verdicts.len().try_into().unwrap(),
        without_facts: 0,
    };
    assert_eq!(verified(&chain, true), Ok(Some(all)));
    assert!(verdicts.iter().any(|entry| entry.reason.starts_with("observe:")));
    for entry in &chain {
        assert!(audit::facts::lines(entry).is_some(), "{entry:?}");
        assert!(
            entry
                .guard_body()
                .is_none_or(|body| Guard::from_body(body).is_some())
        );
    }
    let mut sizes = Vec::from_iter(verdicts.iter().map(|entry| entry.facts().len()));
    sizes.sort_unstable();
    let (median, most) = (sizes[sizes.len() / 2], sizes[sizes.len() - 1]);
    crate::output::outln!("{all:?}; bytes of facts: {median} at the median, {most} at most");
    assert!(median <= 300 && most <= 2_048);
}

fn with_facts(entry: &mut Entry, change: fn(&mut DecisionInputs<'_>)) {
    let mut grounds = DecisionInputs::of(entry).unwrap();
    change(&mut grounds);
    let digest = decision::Digest::from_slice(&entry.tool_params_hash);
    entry.facts = Some(grounds.bytes(entry.nonce, digest));
}

#[test]
fn what_was_forged_and_signed_anew_is_named() {
    let chain = chain(300);
    let has_guards = |entry: &Entry| DecisionInputs::of(entry).is_some_and(|it| !it.about.guards.is_empty());
    let verdict = chain.iter().position(has_guards).unwrap();
    let guard = chain
        .iter()
        .position(|entry| entry.kind == Kind::GuardPut)
        .unwrap();
    let named = |place: usize, blamed: usize, forge: fn(&mut Entry)| {
        let mut forged = chain.clone();
        forge(&mut forged[place]);
        assert_eq!(verified(&forged, false), Ok(None));
        let said = verified(&forged, true).unwrap_err();
        assert!(said.starts_with(&format!("entry {}: ", blamed + 1)), "{said}");
    };
    named(verdict, verdict, |it| {
        with_facts(it, |it| it.enforced.circuit_tripped ^= true)
    });
    named(verdict, verdict, |it| {
        with_facts(it, |it| it.about.guards.truncate(1))
    });
    named(verdict, verdict, |it| it.facts = None);
    named(verdict, verdict, |it| it.reason = "timeout".to_owned());
    named(verdict, verdict, |it| it.all_reasons.push("timeout".to_owned()));
    named(verdict, verdict, |it| it.verdict = None);
    named(guard, guard, |it| it.facts.as_mut().unwrap()[30] ^= 1);
    named(guard, guard, |it| it.facts = None);
    named(guard, verdict, |it| it.kind = Kind::AccessDenied);
    named(0, guard, |it| it.facts = None);
    let bare = Vec::from_iter(chain.iter().map(|it| Entry {
        facts: None,
        ..it.clone()
    }));
    assert!(verified(&bare, true).unwrap_err().contains("no facts to replay"));
}

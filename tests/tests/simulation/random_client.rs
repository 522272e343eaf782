//! A client that sends whatever there is: the commands of every person and agent, as the machine's own properties draw
//! them, and now and then one that was sent before.

use std::time::Duration;

use machine::command::{Engage, PutGuard, Release};
use machine::{Command, GuardScope, Reply, Scope, invariants};
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rand::{Rng as _, RngExt as _};
use tests::sim::{Asker, SimResult};

use crate::generator::{Cast, Rows};
use crate::names::GUARDS;
use crate::rare_commands::seldom;
use crate::step::{Step, step};
use crate::tenant::TROUBLE;

/// How long a node may take until what was answered can be read there.
const READ_WITHIN: Duration = Duration::from_secs(1);

pub async fn everyone(mut asker: Asker) -> SimResult {
    let mut seed = [0; 32];
    asker.rng.fill_bytes(&mut seed);
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let (steps, mut cast) = (step(), Cast::default());
    for command in Cast::form(asker.rng.random_range(0..GUARDS)) {
        send(&mut asker, &mut cast, &command, true).await;
    }
    while turmoil::sim_elapsed().unwrap_or_default() < TROUBLE {
        let pause = asker.rng.random_range(50..400);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if asker.rng.random_bool(0.15) {
            let command = seldom(asker.rng.random());
            asker.attempt(&command).await;
        }
        let next = steps
            .new_tree(&mut runner)
            .map_err(|why| why.to_string())?
            .current();
        if let Step::Wait(seconds) = next {
            tokio::time::sleep(Duration::from_secs(seconds.min(2))).await;
            continue;
        }
        let Some(rows) = rows(&asker) else { continue };
        for command in cast.commands(&rows, &[], &mut 0, &[next]) {
            let until_answered = asker.rng.random_bool(0.7);
            send(&mut asker, &mut cast, &command, until_answered).await;
        }
    }
    Ok(())
}

async fn send(asker: &mut Asker, cast: &mut Cast, command: &Command, until_answered: bool) {
    if !is_ours(command) {
        return;
    }
    let reply = if until_answered {
        asker.ask(command, TROUBLE).await
    } else {
        asker.attempt(command).await
    };
    let Some(reply) = reply else { return };
    let until = turmoil::sim_elapsed().unwrap_or_default() + READ_WITHIN;
    while turmoil::sim_elapsed().unwrap_or_default() < until {
        if let Some(rows) = rows(asker).filter(|rows| can_be_read(rows, &reply)) {
            return cast.learn(&rows, command, &reply);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The other clients' organization keeps its own limits; keys, seals, time and members are the nodes' business.
fn is_ours(command: &Command) -> bool {
    match command {
        Command::Engage(Engage { scope, .. }) | Command::Release(Release { scope, .. }) => {
            *scope != Scope::Global
        }
        Command::PutGuard(PutGuard { scope, .. }) => *scope != GuardScope::Default,
        Command::Init(_) | Command::RegisterKey(_) | Command::Seal(_) => false,
        Command::Due | Command::Members(_) | Command::ActivateVersion(_) => false,
        _ => true,
    }
}

/// What a node that runs has applied.
fn rows(asker: &Asker) -> Option<Rows> {
    asker.reader()?.at(|view| invariants::rows_of(view)).ok()?.ok()
}

fn can_be_read(rows: &Rows, reply: &Reply) -> bool {
    use machine::row::Read as _;
    match reply {
        Reply::Registered(registered) => matches!(rows.session(&registered.session), Ok(Some(_))),
        _ => true,
    }
}

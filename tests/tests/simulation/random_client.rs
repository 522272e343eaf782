//! A client that sends random commands from all kinds of principals and occasionally repeats an
//! earlier one. It uses the generator of the state machine's property tests.
//!
//! Rows are the records of the replicated state, which the generator reads to build plausible
//! commands.

use std::time::Duration;

use haltgate_state_machine::command::{Engage, PutGuard, Release};
use haltgate_state_machine::{Command, GuardScope, Reply, Scope, invariants};
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rand::{Rng as _, RngExt as _};
use tests::sim::{Client, SimResult};

use crate::generator::{Generator, Rows};
use crate::rare_commands::rare_command;
use crate::sample_values::GUARDS;
use crate::scripted_clients::FAULT_PHASE;
use crate::step::{Step, step};

/// How long the client waits for the effect of a command to become visible on a node.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the generator's setup commands, and then random commands until the fault phase ends.
pub async fn random_client(mut client: Client) -> SimResult {
    // Seed proptest from the client's generator, so that the simulation stays reproducible.
    let mut seed = [0; 32];
    client.rng.fill_bytes(&mut seed);
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let (steps, mut generator) = (step(), Generator::default());
    for command in Generator::initial_commands(client.rng.random_range(0..GUARDS)) {
        send(&mut client, &mut generator, &command, true).await;
    }
    while turmoil::sim_elapsed().unwrap_or_default() < FAULT_PHASE {
        let pause = client.rng.random_range(50..400);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if client.rng.random_bool(0.15) {
            let command = rare_command(client.rng.random());
            client.attempt(&command).await;
        }
        let next = steps
            .new_tree(&mut runner)
            .map_err(|error| error.to_string())?
            .current();
        if let Step::Wait(seconds) = next {
            tokio::time::sleep(Duration::from_secs(seconds.min(2))).await;
            continue;
        }
        let Some(rows) = rows(&client) else { continue };
        // The generator gets no audit entries and a dummy clock, because `Wait` was handled above.
        for command in generator.commands(&rows, &[], &mut 0, &[next]) {
            let retry = client.rng.random_bool(0.7);
            send(&mut client, &mut generator, &command, retry).await;
        }
    }
    Ok(())
}

/// Sends a command, waits until its effect is visible in a node's rows, and then tells the
/// generator about it, so that later commands can repeat it or use the session that it opened.
async fn send(client: &mut Client, generator: &mut Generator, command: &Command, retry: bool) {
    if !may_send(command) {
        return;
    }
    let reply = if retry {
        client.send_with_retry(command, FAULT_PHASE).await
    } else {
        client.attempt(command).await
    };
    let Some(reply) = reply else { return };
    let until = turmoil::sim_elapsed().unwrap_or_default() + VISIBILITY_TIMEOUT;
    while turmoil::sim_elapsed().unwrap_or_default() < until {
        if let Some(rows) = rows(client).filter(|rows| is_visible(rows, &reply)) {
            return generator.learn(&rows, command, &reply);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Excludes commands that would affect the scripted clients' organizations, and commands that only
/// nodes propose.
fn may_send(command: &Command) -> bool {
    match command {
        Command::Engage(Engage { scope, .. }) | Command::Release(Release { scope, .. }) => {
            *scope != Scope::Global
        }
        Command::PutGuard(PutGuard { scope, .. }) => *scope != GuardScope::Default,
        Command::ChangeBudget(change) => !change.target.to_string().starts_with("budget/"),
        Command::Init(_) | Command::RegisterKey(_) | Command::Seal(_) => false,
        Command::FireTimers | Command::RecordMembership(_) | Command::ActivateVersion(_) => false,
        _ => true,
    }
}

/// Returns the rows of the most advanced running node.
fn rows(client: &Client) -> Option<Rows> {
    client.reader()?.at(|view| invariants::read_rows(view)).ok()?.ok()
}

/// Returns whether `rows` contain the session that `reply` opened. Other replies need no wait.
fn is_visible(rows: &Rows, reply: &Reply) -> bool {
    use haltgate_state_machine::row::Read as _;
    match reply {
        Reply::Registered(registered) => matches!(rows.session(&registered.session), Ok(Some(_))),
        _ => true,
    }
}

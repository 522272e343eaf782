//! Each command of a person in the words that the person signs (docs/internals/specification.md 23). The client makes them from its message and
//! `apply` from the command: a node between the two can change nothing that is named here.

mod verify;

use audit::signed_command::{Order, Verb};
use decision::{DurationNs, NanoUsd, hex};

use crate::command::{Act, Command, Decide, MeterChange, Request, Ruling};
use crate::row::Guard;
use crate::scope::{AccountId, GuardScope};

pub(crate) use verify::told;
pub use verify::{Orders, Unordered};

/// None for what agents ask, what nodes see to, and what only stops something.
pub fn of(command: &Command) -> Option<Order> {
    Some(match command {
        Command::Release(it)
            if verify::is_drill(&it.by.name, it.by.organization.as_ref().map_or("", AsRef::as_ref)) =>
        {
            return None;
        }
        Command::Release(it) => asked(Verb::Release, &it.request, &it.justification)
            .with("scope", &it.scope)
            .with("ticket", &it.ticket),
        Command::SetBudget(it) => {
            of_account(Verb::SetBudget, &it.request, &it.justification, &it.account).with("limit", it.limit)
        }
        Command::GrantBudget(it) => of_amount(
            Verb::Grant,
            &it.request,
            &it.justification,
            &it.account,
            it.amount,
        ),
        Command::Correct(it) => of_amount(
            Verb::Correct,
            &it.request,
            &it.justification,
            &it.account,
            it.amount,
        ),
        Command::Carve(it) => of_amount(
            Verb::Carve,
            &it.request,
            &it.justification,
            &it.account,
            it.amount,
        )
        .with("guard", &it.guard),
        Command::ReturnSlice(it) => of_account(Verb::Return, &it.request, &it.justification, &it.account),
        Command::SetMeter(it) => {
            let (verb, meter) = match &it.change {
                MeterChange::Put(meter) => (Verb::SetMeter, format!("{} {meter}", meter.name)),
                MeterChange::Remove(name) => (Verb::RemoveMeter, name.to_string()),
            };
            of_account(verb, &it.request, &it.justification, &it.account).with("meter", meter)
        }
        Command::PutGuard(it) => with_guard(
            asked(Verb::PutGuards, &it.request, &it.justification),
            &it.scope,
            &it.guard,
        ),
        Command::PutBundle(it) => {
            let order = asked(Verb::PutGuards, &it.request, &it.justification);
            let order = it
                .guards
                .iter()
                .fold(order, |order, (scope, guard)| with_guard(order, scope, guard));
            order.with("bundle_signature", hex(&it.signature))
        }
        Command::Decide(it) => return decision(it),
        Command::Session(it) => {
            let verb = match it.act {
                Act::ResetCircuit => Verb::ResetCircuit,
                Act::Resume => Verb::Resume,
                Act::Pause | Act::Terminate => return None,
            };
            asked(verb, &it.request, &it.justification).with("session", &it.session)
        }
        Command::ResetLatch(it) => {
            asked(Verb::ResetLatch, &it.request, &it.justification).with("scope", &it.scope)
        }
        Command::ClearLabels(it) => asked(Verb::ClearLabels, &it.request, &it.justification)
            .with("session", &it.session)
            .with_each("label", it.labels.iter().map(|label| label.as_str())),
        Command::IssueCredential(it) => {
            // An agent speaks for itself.
            let is_itself =
                it.holder
                    .organization
                    .iter()
                    .zip(&it.holder.agents)
                    .any(|(organization, agent)| {
                        it.holder.agents.len() == 1
                            && it.holder.name == format!("org/{organization}/agent/{agent}")
                    });
            let agents = it.holder.agents.iter().filter(|_| !is_itself);
            issue_key(it.request.id.as_str(), &it.holder.name, agents, it.valid_for)
        }
        Command::Identities(it) if !it.revoke => {
            asked(Verb::RestoreIdentity, &it.request, &it.reason).with("identity", &it.mark)
        }
        Command::RetireKey(it) => {
            asked(Verb::RetireKey, &it.request, &it.justification).with("key", &it.key_id)
        }
        Command::ActivateVersion(it) => activate_version(it.version),
        // A node takes a wiped one in again, and finishes what was cut short.
        Command::Members(it) if !it.by.name.starts_with("node/") => change_members(&it.change),
        Command::SetAuthorities(it) => {
            let mut order = asked(Verb::SetAuthorities, &it.request, &it.justification);
            order.fields.extend(it.authorities.order().fields);
            order
        }
        Command::OpenConsole(it) => open_console(it.key.map(Into::into)),
        Command::Init(_)
        | Command::Register(_)
        | Command::PreExec(_)
        | Command::PostExec(_)
        | Command::Seen(_)
        | Command::EndSession(_)
        | Command::Due
        | Command::Engage(_)
        | Command::RegisterKey(_)
        | Command::Seal(_)
        | Command::Members(_)
        | Command::Refused(_)
        | Command::Redeem(_)
        | Command::Identities(_)
        | Command::RevokeCredential(_)
        | Command::ConsoleUsed(_)
        | Command::EndConsole(_)
        | Command::ChannelTold(_) => return None,
    })
}

// Of these four a node makes the command: a client has the words alone.

pub fn issue_key(
    request: &str,
    holder: &str,
    agents: impl IntoIterator<Item: std::fmt::Display>,
    valid_for: DurationNs,
) -> Order {
    Order::new(Verb::IssueKey)
        .with("request", request)
        .with("identity", holder)
        .with_each("agent", agents)
        .with("valid_ns", valid_for.nanos())
}

pub fn activate_version(version: u32) -> Order {
    Order::new(Verb::ActivateVersion).with("version", version)
}

pub fn change_members(change: &str) -> Order {
    Order::new(Verb::ChangeMembers).with("change", change)
}

pub fn open_console(key: Option<[u8; 32]>) -> Order {
    Order::new(Verb::OpenConsole).with_each("key", key.map(|key| hex(&key)))
}

fn asked(verb: Verb, request: &Request, reason: &str) -> Order {
    Order::new(verb)
        .with("request", &request.id)
        .with("reason", reason)
}

fn of_account(verb: Verb, request: &Request, reason: &str, account: &AccountId) -> Order {
    asked(verb, request, reason).with("account", account)
}

fn of_amount(verb: Verb, request: &Request, reason: &str, account: &AccountId, amount: NanoUsd) -> Order {
    of_account(verb, request, reason, account).with("amount", amount)
}

fn with_guard(order: Order, scope: &GuardScope, guard: &Guard) -> Order {
    let replaces = (guard.version != 0).then_some(guard.version);
    order
        .with("guard", verify::named(scope, guard.clone()))
        .with_each("replaces", replaces)
}

fn decision(decide: &Decide) -> Option<Order> {
    let order = asked(Verb::Decide, &decide.request, &decide.note)
        .with("approval", &decide.approval)
        .with("ruling", decide.ruling.word())
        .with("shown", decide.info_digest);
    match &decide.ruling {
        Ruling::Reject => None,
        Ruling::Approve | Ruling::Defer | Ruling::Escalate => Some(order),
        Ruling::Modify(successor) => Some(
            order
                .with("arguments", successor.digest)
                .with("call_number", successor.call_number)
                .with("nonce", successor.nonce)
                .with_each("call_request", &successor.request),
        ),
    }
}

//! The canonical text that a user signs for each admin command (section 23 of the specification).
//!
//! The client derives the text from its request, and the state machine derives it again from the
//! command. A node between them therefore cannot change any field that the text contains.

mod verify;

use audit::signed_command::{AdminCommand, CommandKind};
use decision::{DurationNs, NanoUsd, hex};

use crate::command::{ApprovalDecision, Command, Decide, MeterChange, Request, SessionAction};
use crate::row::Guard;
use crate::scope::{AccountId, GuardScope};

pub(crate) use verify::told;
pub use verify::{SignedCommandError, SignedCommandVerifier};

/// Returns the text to sign for a command. It is `None` for commands that are never signed: those
/// of agents and nodes, and those that only stop something.
pub fn of(command: &Command) -> Option<AdminCommand> {
    Some(match command {
        Command::Release(it)
            if verify::is_drill(&it.by.name, it.by.organization.as_ref().map_or("", AsRef::as_ref)) =>
        {
            return None;
        }
        Command::Release(it) => asked(CommandKind::Release, &it.request, &it.justification)
            .with("scope", &it.scope)
            .with("incident_id", &it.incident_id),
        Command::SetBudget(it) => of_account(
            CommandKind::SetBudget,
            &it.request,
            &it.justification,
            &it.account,
        )
        .with("limit", it.limit),
        Command::GrantBudget(it) => of_amount(
            CommandKind::Grant,
            &it.request,
            &it.justification,
            &it.account,
            it.amount,
        ),
        Command::AdjustSpend(it) => of_amount(
            CommandKind::Adjust,
            &it.request,
            &it.justification,
            &it.account,
            it.amount,
        ),
        Command::AllocateBudget(it) => of_amount(
            CommandKind::Allocate,
            &it.request,
            &it.justification,
            &it.account,
            it.amount,
        )
        .with("guard", &it.guard),
        Command::ReturnAllocation(it) => {
            of_account(CommandKind::Return, &it.request, &it.justification, &it.account)
        }
        Command::SetMeter(it) => {
            let (verb, meter) = match &it.change {
                MeterChange::Put(meter) => (CommandKind::SetMeter, format!("{} {meter}", meter.name)),
                MeterChange::Remove(name) => (CommandKind::RemoveMeter, name.to_string()),
            };
            of_account(verb, &it.request, &it.justification, &it.account).with("meter", meter)
        }
        Command::PutGuard(it) => with_guard(
            asked(CommandKind::PutGuards, &it.request, &it.justification),
            &it.scope,
            &it.guard,
        ),
        Command::PutBundle(it) => {
            let order = asked(CommandKind::PutGuards, &it.request, &it.justification);
            let order = it
                .guards
                .iter()
                .fold(order, |order, (scope, guard)| with_guard(order, scope, guard));
            order.with("bundle_signature", hex(&it.signature))
        }
        Command::Decide(it) => return decision(it),
        Command::Session(it) => {
            let verb = match it.act {
                SessionAction::ResetCircuit => CommandKind::ResetCircuit,
                SessionAction::Resume => CommandKind::Resume,
                SessionAction::Pause | SessionAction::Terminate => return None,
            };
            asked(verb, &it.request, &it.justification).with("session", &it.session)
        }
        Command::ResetLatch(it) => {
            asked(CommandKind::ResetLatch, &it.request, &it.justification).with("scope", &it.scope)
        }
        Command::ClearLabels(it) => asked(CommandKind::ClearLabels, &it.request, &it.justification)
            .with("session", &it.session)
            .with_each("label", it.labels.iter().map(|label| label.as_str())),
        Command::IssueCredential(it) => {
            // An agent's own key implicitly covers that agent, so the agent is not listed.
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
        Command::SetRevocation(it) if !it.revoke => {
            asked(CommandKind::ReinstateIdentity, &it.request, &it.reason).with("identity", &it.mark)
        }
        Command::RetireKey(it) => {
            asked(CommandKind::RetireKey, &it.request, &it.justification).with("key", &it.key_id)
        }
        Command::ActivateVersion(it) => activate_version(it.version),
        // Nodes make some changes on their own, to readmit a wiped node or finish an interrupted
        // change.
        Command::Members(it) if !it.by.name.starts_with("node/") => change_members(&it.change),
        Command::SetAuthorities(it) => {
            let mut order = asked(CommandKind::SetAuthorities, &it.request, &it.justification);
            order.fields.extend(it.authorities.to_command().fields);
            order
        }
        Command::OpenConsole(it) => open_console(it.key.map(Into::into)),
        Command::Init(_)
        | Command::Register(_)
        | Command::PreExec(_)
        | Command::PostExec(_)
        | Command::RecordHeartbeats(_)
        | Command::EndSession(_)
        | Command::Due
        | Command::Engage(_)
        | Command::RegisterKey(_)
        | Command::Seal(_)
        | Command::Members(_)
        | Command::Refused(_)
        | Command::Redeem(_)
        | Command::SetRevocation(_)
        | Command::RevokeCredential(_)
        | Command::ConsoleUsed(_)
        | Command::EndConsole(_)
        | Command::AdvanceChannelCursor(_) => return None,
    })
}

// For the next four commands, the node builds the `Command`, so the client calls these functions
// directly.

/// Returns the text to sign for issuing an API key.
pub fn issue_key(
    request: &str,
    holder: &str,
    agents: impl IntoIterator<Item: std::fmt::Display>,
    valid_for: DurationNs,
) -> AdminCommand {
    AdminCommand::new(CommandKind::IssueKey)
        .with("request", request)
        .with("identity", holder)
        .with_each("agent", agents)
        .with("valid_ns", valid_for.nanos())
}

/// Returns the text to sign for activating a state machine version.
pub fn activate_version(version: u32) -> AdminCommand {
    AdminCommand::new(CommandKind::ActivateVersion).with("version", version)
}

/// Returns the text to sign for a membership change.
pub fn change_members(change: &str) -> AdminCommand {
    AdminCommand::new(CommandKind::ChangeMembers).with("change", change)
}

/// Returns the text to sign for opening the console, which delegates signing to `key`.
pub fn open_console(key: Option<[u8; 32]>) -> AdminCommand {
    AdminCommand::new(CommandKind::OpenConsole).with_each("key", key.map(|key| hex(&key)))
}

fn asked(verb: CommandKind, request: &Request, reason: &str) -> AdminCommand {
    AdminCommand::new(verb)
        .with("request", &request.id)
        .with("reason", reason)
}

fn of_account(verb: CommandKind, request: &Request, reason: &str, account: &AccountId) -> AdminCommand {
    asked(verb, request, reason).with("account", account)
}

fn of_amount(
    verb: CommandKind,
    request: &Request,
    reason: &str,
    account: &AccountId,
    amount: NanoUsd,
) -> AdminCommand {
    of_account(verb, request, reason, account).with("amount", amount)
}

fn with_guard(order: AdminCommand, scope: &GuardScope, guard: &Guard) -> AdminCommand {
    let replaces = (guard.version != 0).then_some(guard.version);
    order
        .with("guard", verify::named(scope, guard.clone()))
        .with_each("replaces", replaces)
}

fn decision(decide: &Decide) -> Option<AdminCommand> {
    let order = asked(CommandKind::Decide, &decide.request, &decide.note)
        .with("approval", &decide.approval)
        .with("decision", decide.decision.word())
        .with("shown", decide.info_digest);
    match &decide.decision {
        ApprovalDecision::Reject => None,
        ApprovalDecision::Approve | ApprovalDecision::Defer | ApprovalDecision::Escalate => Some(order),
        ApprovalDecision::Modify(successor) => Some(
            order
                .with("arguments", successor.digest)
                .with("call_number", successor.call_number)
                .with("nonce", successor.nonce)
                .with_each("call_request", &successor.request),
        ),
    }
}

//! The canonical text that a user signs for each admin command (section 23 of the specification).
//!
//! The client derives the text from its request, and the state machine derives it again from the
//! command. A node between them therefore cannot change any field that the text contains.
//!
//! The text consists of a command kind and a list of named fields. `with` adds one field, and
//! `with_each` adds one for each value of a list or an `Option`.

mod verify;

use haltgate_audit::signed_command::{AdminCommand, CommandKind};
use haltgate_decision::{Attribution, DurationNs, hex};
pub(crate) use verify::from_entry;
pub use verify::{SignedCommandError, SignedCommandVerifier};

use crate::command::{ApprovalDecision, Command, Decide, Request, SessionAction};
use crate::row::Guard;
use crate::scope::GuardScope;

/// Returns the text to sign for a command. It is `None` for commands that are never signed: those
/// of agents, members and nodes, and those that only stop something.
pub fn from_command(command: &Command) -> Option<AdminCommand> {
    Some(match command {
        // A drill is a self-test of the kill switch, and releases its own halt without a signature.
        Command::Release(command)
            if verify::is_drill(
                &command.by.name,
                command.by.organization.as_ref().map_or("", AsRef::as_ref),
            ) =>
        {
            return None;
        }
        Command::Release(command) => {
            with_request(CommandKind::Release, &command.request, &command.justification)
                .with("scope", &command.scope)
                .with("incident_id", &command.incident_id)
                .with_each("owner", command.owner)
        }
        Command::RequireCheckIn(command) => with_request(
            CommandKind::RequireCheckIn,
            &command.request,
            &command.justification,
        )
        .with("change", command.detail()),
        Command::ChangeBudget(command) => with_request(
            CommandKind::ChangeBudget,
            &command.request,
            &command.justification,
        )
        .with("budget", &command.target)
        .with("change", &command.action),
        Command::ChangeChannel(command) => with_request(
            CommandKind::ChangeChannel,
            &command.request,
            &command.justification,
        )
        .with("channel", &command.id)
        .with("change", &command.action)
        .with_each("secrets", command.action.secrets_digest()),
        Command::PutGuard(command) => {
            let text = with_request(CommandKind::PutGuards, &command.request, &command.justification);
            with_guard(text, &command.scope, &command.guard)
        }
        Command::PutBundle(command) => {
            let mut text = with_request(CommandKind::PutGuards, &command.request, &command.justification);
            for (scope, guard) in &command.guards {
                text = with_guard(text, scope, guard);
            }
            text.with("bundle_signature", hex(&command.signature))
        }
        Command::Decide(command) => return decision(command),
        Command::Session(command) => {
            let kind = match command.action {
                SessionAction::ResetCircuit => CommandKind::ResetCircuit,
                SessionAction::Resume => CommandKind::Resume,
                SessionAction::Pause | SessionAction::Terminate => return None,
            };
            with_request(kind, &command.request, &command.justification).with("session", &command.session)
        }
        Command::ResetLatch(command) => {
            with_request(CommandKind::ResetLatch, &command.request, &command.justification)
                .with("scope", &command.scope)
        }
        Command::ReconcileCall(command) => with_request(
            CommandKind::ReconcileCall,
            &command.request,
            &command.justification,
        )
        .with("session", &command.session)
        .with("call_number", command.call_number)
        .with("outcome", command.outcome),
        Command::ClearLabels(command) => {
            with_request(CommandKind::ClearLabels, &command.request, &command.justification)
                .with("session", &command.session)
                .with_each("label", command.labels.iter().map(|label| label.as_str()))
        }
        Command::EraseArguments(command) => {
            with_request(CommandKind::EraseArguments, &command.request, &command.reason)
                .with("scope", &command.scope)
                .with("older_than_seconds", command.older_than.secs())
        }
        Command::IssueCredential(command) => {
            // An API key for a single agent can always act as that agent, so the signed text does
            // not list it.
            let holder = &command.holder;
            let is_single_agent = match (&holder.organization, holder.agents.as_slice()) {
                (Some(organization), [agent]) => holder.name == format!("org/{organization}/agent/{agent}"),
                _ => false,
            };
            let agents = holder.agents.iter().filter(|_| !is_single_agent);
            let request_id = command.request.id.as_str();
            issue_key(
                request_id,
                &holder.name,
                agents,
                command.valid_for,
                command.shared_sessions,
                holder.attribution(),
                command.label.as_deref().unwrap_or_default(),
            )
        }
        Command::IssueToken(command) => with_request(CommandKind::IssueToken, &command.request, "")
            .with("name", &command.name)
            .with("role", &command.role)
            .with_each("organization", &command.organization)
            .with("access", command.access)
            .with("valid_ns", command.valid_for.nanos()),
        Command::SetRevocation(command) if !command.revoke => {
            with_request(CommandKind::ReinstateIdentity, &command.request, &command.reason)
                .with("identity", &command.revocation_key)
        }
        Command::RetireKey(command) => {
            with_request(CommandKind::RetireKey, &command.request, &command.justification)
                .with("key", &command.key_id)
        }
        Command::ActivateVersion(command) => activate_version(command.version),
        // Nodes make some changes on their own, to readmit a wiped node or finish an interrupted
        // change.
        Command::RecordMembership(command) if !command.by.name.starts_with("node/") => {
            change_members(&command.change)
        }
        Command::SetAuthorities(set) => {
            let mut text = with_request(CommandKind::SetAuthorities, &set.request, &set.justification);
            text.fields.extend(set.authorities.to_command().fields);
            text
        }
        Command::SetPriceTable(set) => {
            with_request(CommandKind::SetPriceTable, &set.request, &set.justification)
                .with("table", set.detail())
        }
        Command::SetIssuer(set) => {
            let issuer = set.issuer.as_ref()?;
            with_request(CommandKind::SetIssuer, &set.request, &set.justification)
                .with("issuer", &set.name)
                .with("digest", issuer.digest())
                .with("settings", issuer.describe().join(" "))
        }
        Command::OpenConsole(command) => open_console(command.key.map(Into::into)),
        Command::Init(_)
        | Command::Register(_)
        | Command::Delegate(_)
        | Command::PreExec(_)
        | Command::PostExec(_)
        | Command::RecordHeartbeats(_)
        | Command::EndSession(_)
        | Command::FireTimers
        | Command::Engage(_)
        | Command::DetectorReport(_)
        | Command::CheckIn(_)
        | Command::RegisterKey(_)
        | Command::RecordRetention(_)
        | Command::Seal(_)
        | Command::AbortCall(_)
        | Command::RecordMembership(_)
        | Command::RecordAuthFailure(_)
        | Command::Redeem(_)
        | Command::SetRevocation(_)
        | Command::RevokeCredential(_)
        | Command::RevokeToken(_)
        | Command::ForgetAnswer(_)
        | Command::SignIn(_)
        | Command::SignOut(_)
        | Command::SuspendUser(_)
        | Command::IssuePersonalKey(_)
        | Command::TouchConsoleSession(_)
        | Command::EndConsole(_)
        | Command::RevealSecrets(_)
        | Command::ViewArguments(_)
        | Command::RenewHolds(_)
        | Command::RenewProxyLease(_)
        | Command::ChargeOutageUsage(_)
        | Command::AdvanceChannelCursor(_) => return None,
    })
}

// A client cannot call `from_command` for the next four commands, because only a node can build
// their `Command`. It calls these functions instead.

/// Returns the text to sign for issuing an API key.
pub fn issue_key(
    request: &str,
    holder: &str,
    agents: impl IntoIterator<Item: std::fmt::Display>,
    valid_for: DurationNs,
    shared_sessions: bool,
    attribution: &Attribution,
    label: &str,
) -> AdminCommand {
    AdminCommand::new(CommandKind::IssueKey)
        .with("request", request)
        .with("identity", holder)
        .with_each("agent", agents)
        .with("valid_ns", valid_for.nanos())
        .with_each("shared_sessions", shared_sessions.then_some(true))
        .with("attribution", attribution)
        .with("label", label)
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

fn with_request(kind: CommandKind, request: &Request, reason: &str) -> AdminCommand {
    AdminCommand::new(kind)
        .with("request", &request.id)
        .with("reason", reason)
}

/// Adds a guard (a set of limits and policy rules) and the version that it replaces. The version 0
/// stands for any version, and is left out.
fn with_guard(text: AdminCommand, scope: &GuardScope, guard: &Guard) -> AdminCommand {
    let replaces = (guard.version != 0).then_some(guard.version);
    text.with("guard", verify::guard_identifier(scope, guard.clone()))
        .with_each("replaces", replaces)
}

/// Returns the text to sign for an approver's decision, or `None` if it only stops a call. The
/// field `shown` is the digest of the details that the approver reviewed.
fn decision(decide: &Decide) -> Option<AdminCommand> {
    let text = with_request(CommandKind::Decide, &decide.request, &decide.note)
        .with("approval", &decide.approval)
        .with("decision", decide.decision.as_str())
        .with("shown", decide.info_digest);
    match &decide.decision {
        ApprovalDecision::Reject | ApprovalDecision::Revoke => None,
        ApprovalDecision::Remember(seconds) => Some(text.with("seconds", seconds)),
        ApprovalDecision::Approve | ApprovalDecision::Defer | ApprovalDecision::Escalate => Some(text),
        ApprovalDecision::Modify(successor) => Some(
            text.with("arguments", successor.digest)
                .with("call_number", successor.call_number)
                .with("nonce", successor.nonce)
                .with_each("call_request", &successor.request),
        ),
    }
}

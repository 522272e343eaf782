//! Ends a user's console sessions, at the request of that user or an operator.

use audit::{Entry, Kind};
use decision::CredentialId;

use crate::command::EndConsole;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::AccessError;
use crate::row::reply::Reply;
use crate::step::credential::{end_console, organization_name};

/// This command is naturally idempotent, so it needs no request ID.
pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &EndConsole) -> ApplyResult {
    let user = &command.user;
    if user.name != command.by.name {
        ctx.check_access(&command.by, user.organization.as_ref(), || {
            AccessError::ConsoleSessions(user.name.clone())
        })?;
    }
    let ended = end_console(ctx, &user.name, command.only.as_ref())?;
    let ended: Vec<&str> = ended.iter().map(CredentialId::as_str).collect();
    if ended.is_empty() {
        return Ok(Reply::Done(ctx.position(0)));
    }
    let entry = Entry {
        operator_id: command.by.name.clone(),
        organization_id: organization_name(user.organization.as_ref()),
        reason: command.reason.clone(),
        detail: format!("{} of {}", ended.join(" "), user.name),
        ..ctx.entry(Kind::ConsoleEnded)
    };
    let sequence = ctx.record(entry);
    Ok(Reply::Done(ctx.position(sequence)))
}

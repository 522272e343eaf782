//! Ends a user's console sessions, at the request of that user or an operator.

use audit::{Entry, Kind};
use decision::CredentialId;

use crate::command::EndConsole;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::AccessError;
use crate::row::reply::Reply;
use crate::step::credential::{end_console, named};

/// This command is naturally idempotent, so it needs no request ID.
pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &EndConsole) -> ApplyResult {
    let person = &order.person;
    if person.name != order.by.name {
        turn.reaches(&order.by, person.organization.as_ref(), || {
            AccessError::ConsoleSessions(person.name.clone())
        })?;
    }
    let ended = end_console(turn, &person.name, order.only.as_ref())?;
    let ended: Vec<&str> = ended.iter().map(CredentialId::as_str).collect();
    if ended.is_empty() {
        return Ok(Reply::Done(turn.place(0)));
    }
    let entry = Entry {
        operator_id: order.by.name.clone(),
        organization_id: named(person.organization.as_ref()),
        reason: order.reason.clone(),
        detail: format!("{} of {}", ended.join(" "), person.name),
        ..turn.entry(Kind::ConsoleEnded)
    };
    let sequence = turn.record(entry);
    Ok(Reply::Done(turn.place(sequence)))
}

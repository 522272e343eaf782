//! Redeems a ticket, which is a single-use authorization to run an allowed call (section 21 of the
//! specification). Redemption goes through the Raft log, so at most one attempt succeeds in the
//! whole cluster.

use haltgate_audit::{Entry, Kind};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::Redeem;
use crate::row::reply::{Redeemed, Reply};
use crate::row::{Call, Record, Requester, Session};
use crate::ticket_check::rejection_reason;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, redeem: &Redeem) -> ApplyResult {
    let session = ctx.session_where(&redeem.by, &redeem.session, |session| {
        session.accepts_redeemer(&redeem.session, &redeem.by)
    })?;
    let reply = ctx.idempotent(Requester::identity(&redeem.by), &redeem.request, |ctx| {
        let call = ctx.find::<Call>(&(session.id.clone(), redeem.call_number))?;
        redeem_ticket(ctx, redeem, &session, call)
    })?;
    match &reply {
        Reply::Redeemed(redeemed) if redeemed.replayed && redeemed.refused.is_none() => {
            Ok(reject_outdated_retry(ctx, redeem, &session)?.unwrap_or(reply))
        }
        _ => Ok(reply),
    }
}

/// Rejects the retry of a successful redemption if the ticket has become invalid for a reason
/// other than that redemption, for example because the session has been paused.
fn reject_outdated_retry(
    ctx: &mut ApplyContext<'_>,
    redeem: &Redeem,
    session: &Record<Session>,
) -> ApplyResult<Option<Reply>> {
    let mut call = ctx.find::<Call>(&(session.id.clone(), redeem.call_number))?;
    if let Some(ticket) = call.as_mut().and_then(|call| call.ticket.as_mut()) {
        ticket.redeemed_by = None;
    }
    let call_row = call.as_ref().map(|call| &call.row);
    match rejection_reason(
        &*ctx.rows,
        ctx.now(),
        &session.id,
        session,
        call_row,
        &redeem.ticket,
    )? {
        // This only records the rejection, so the stored ticket remains redeemed.
        Some(_) => redeem_ticket(ctx, redeem, session, call).map(Some),
        None => Ok(None),
    }
}

fn redeem_ticket(
    ctx: &mut ApplyContext<'_>,
    redeem: &Redeem,
    session: &Record<Session>,
    call: Option<Record<Call>>,
) -> ApplyResult {
    let call_row = call.as_ref().map(|call| &call.row);
    let refused = rejection_reason(
        &*ctx.rows,
        ctx.now(),
        &session.id,
        session,
        call_row,
        &redeem.ticket,
    )?;
    let code = refused.as_ref().map(|reason| reason.code().into_owned());
    // A rejected attempt is audited under the same kind, with the rejection as its reason.
    let sequence = ctx.record(Entry {
        operator_id: redeem.by.name.clone(),
        call_number: redeem.call_number,
        tool_name: call_row.map_or(String::new(), |call| call.tool.as_str().to_owned()),
        request_id: redeem.request.id.as_str().to_owned(),
        reason: code.unwrap_or_else(|| "redeemed".to_owned()),
        ..ctx.session_entry(Kind::TicketRedeemed, session)
    });
    if refused.is_none()
        && let Some(mut call) = call
    {
        if let Some(ticket) = call.ticket.as_mut() {
            ticket.redeemed_by = Some(redeem.by.name.clone());
        }
        ctx.save(call);
    }
    let position = ctx.position(sequence);
    Ok(Reply::Redeemed(Redeemed {
        refused,
        position,
        replayed: false,
    }))
}

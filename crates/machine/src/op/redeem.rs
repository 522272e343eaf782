//! Redeems a ticket (section 21 of the specification). Redemption goes through the log, so at most
//! one attempt succeeds in the whole cluster.

use audit::{Entry, Kind};

use crate::command::Redeem;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Redeemed, Reply};
use crate::row::{Call, Record, Requester, Session};
use crate::ticket_check::rejection_reason;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, redeem: &Redeem) -> ApplyResult {
    let own = redeem.by.organization.as_ref();
    let session = turn.session_where(&redeem.by, &redeem.session, |it| own == Some(&it.organization))?;
    turn.idempotent(Requester::identity(&redeem.by), &redeem.request, |turn| {
        use_up(turn, redeem, &session)
    })
}

fn use_up(turn: &mut ApplyContext<'_>, redeem: &Redeem, session: &Record<Session>) -> ApplyResult {
    let call = turn.find::<Call>(&(session.id.clone(), redeem.call_number))?;
    let known = call.as_ref().map(|call| &call.row);
    let refused = rejection_reason(
        &*turn.rows,
        turn.now(),
        &session.id,
        session,
        known,
        &redeem.ticket,
    )?;
    let word = refused.as_ref().map(|reason| reason.code().into_owned());
    let sequence = turn.record(Entry {
        operator_id: redeem.by.name.clone(),
        call_number: redeem.call_number,
        tool_name: known.map_or(String::new(), |call| call.tool.as_str().to_owned()),
        request_id: redeem.request.id.as_str().to_owned(),
        reason: word.unwrap_or_else(|| "redeemed".to_owned()),
        ..turn.entry_of(Kind::TicketRedeemed, session)
    });
    if let (None, Some(mut call)) = (&refused, call) {
        if let Some(ticket) = call.ticket.as_mut() {
            ticket.redeemed_by = Some(redeem.by.name.clone());
        }
        turn.save(call);
    }
    let place = turn.place(sequence);
    Ok(Reply::Redeemed(Redeemed { refused, place }))
}

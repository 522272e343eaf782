//! What a session's calls leave behind: their answers for retries, their nonces, the window of their numbers.

use std::borrow::Cow;

use decision::{Digest, RequestId, SessionId};

use crate::command::PreExec;
use crate::context::{ApplyContext, ApplyResult, used_for_another};
use crate::row::reply::Refusal;
use crate::row::{
    Answer, CALL_JUMP_MAX, CALL_WINDOW, Call, Fault, Hold, IdempotencyRecord, Key, Nonces, Phase, Record,
    Requester, Row, Session, Table as _,
};

/// What is known of a call that comes in.
pub(crate) enum Arrival {
    /// It came before.
    Again(Record<Call>),
    /// It is new; another call may have its number.
    New(Option<Record<Call>>),
}

/// Looks a call up by its request id, or by its number where it has none.
pub(crate) fn arrival(turn: &ApplyContext<'_>, call: &PreExec) -> ApplyResult<Arrival> {
    if let Some(request) = &call.request {
        let id = (Requester::Session(call.session.clone()), request.id.clone());
        if let Some(recorded) = turn.find::<IdempotencyRecord>(&id)? {
            let Answer::Call(number) = recorded.row.answer_to(request)? else {
                return Err(used_for_another(request).into());
            };
            return Ok(known(turn.require(&(call.session.clone(), number))?));
        }
    }
    let Some(earlier) = turn.find::<Call>(&(call.session.clone(), call.call_number))? else {
        return Ok(Arrival::New(None));
    };
    let alike = earlier.tool == call.tool && earlier.digest == call.digest;
    // Frameworks send a call that people were asked about again as a new request: it is the same call still.
    let put_to_people = match earlier.phase {
        Phase::AwaitingApproval | Phase::Cancelled | Phase::DeniedRetryable => earlier.approval.is_some(),
        // A final answer is kept for whoever has retry service; rule 3 tells the others.
        Phase::Denied => earlier.approval.is_some() && earlier.request.is_some(),
        Phase::Allowed | Phase::Settled { .. } | Phase::Expired(_) => false,
    };
    if put_to_people && earlier.nonce == call.nonce && alike {
        return Ok(known(earlier));
    }
    let taken = Refusal::Conflict(format!(
        "call_number {} was used by another request of this session",
        call.call_number
    ));
    if call.request.is_some() || earlier.nonce != call.nonce {
        return Err(taken.into());
    }
    // INVARIANT: a call that came with a request id, and spent no nonce, is only ever reached by that id. A
    // plain call under its number would put its own answer in the place of what the retry must be told.
    let same = earlier.request.is_none() && alike;
    match earlier.phase {
        // No retry service without a request id; only a call that waits for a human is known again.
        Phase::Cancelled if same => Ok(Arrival::Again(earlier)),
        Phase::Denied | Phase::DeniedRetryable if same => Ok(Arrival::New(Some(earlier))),
        Phase::AwaitingApproval | Phase::Denied | Phase::DeniedRetryable => Err(taken.into()),
        // Its nonce is spent: rule 3 says so.
        Phase::Cancelled | Phase::Allowed | Phase::Settled { .. } | Phase::Expired(_) => {
            Ok(Arrival::New(Some(earlier)))
        }
    }
}

/// What was denied for the time being is decided anew.
fn known(earlier: Record<Call>) -> Arrival {
    match earlier.phase {
        Phase::DeniedRetryable => Arrival::New(Some(earlier)),
        _ => Arrival::Again(earlier),
    }
}

/// A call whose number or nonce are the cluster's to give: those that its request came with before, else new ones.
pub(crate) fn numbered<'c>(
    turn: &mut ApplyContext<'_>,
    session: &Session,
    call: &'c PreExec,
) -> ApplyResult<Cow<'c, PreExec>> {
    if call.call_number > 0 && call.nonce > 0 {
        return Ok(Cow::Borrowed(call));
    }
    // By nothing else could they be found again: where there is no request, the edge lets no 0 in.
    let Some(request) = &call.request else {
        return Ok(Cow::Borrowed(call));
    };
    let mut numbered = call.clone();
    let earlier = call_of(turn, &call.session, &request.id)?;
    if call.call_number == 0 {
        let next = session.highest_call.saturating_add(1);
        numbered.call_number = earlier.as_ref().map_or(next, |earlier| earlier.id.1);
    }
    if call.nonce == 0 {
        numbered.nonce = match earlier {
            Some(earlier) => earlier.nonce,
            None => nonce_of(&request.id),
        };
    }
    Ok(Cow::Owned(numbered))
}

/// The nonce of a call that names none. The same request has the same one, also once all else of it is forgotten: it runs once.
fn nonce_of(request: &RequestId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *Digest::sha256(request.as_str().as_bytes()).as_bytes();
    // As many bits as a number of JSON keeps in every language, and never 0.
    (u64::from_be_bytes([a, b, c, d, e, f, g, h]) >> 11).max(1)
}

/// The call that a request brought.
pub(crate) fn call_of(
    turn: &ApplyContext<'_>,
    session: &SessionId,
    request: &RequestId,
) -> Result<Option<Record<Call>>, Fault> {
    let id = (Requester::Session(session.clone()), request.clone());
    match turn
        .find::<IdempotencyRecord>(&id)?
        .map(|recorded| recorded.row.answer)
    {
        Some(Answer::Call(number)) => turn.require(&(session.clone(), number)).map(Some),
        Some(Answer::Reply(_)) | None => Ok(None),
    }
}

/// Numbers are unique, not ordered; the window bounds what must be remembered of them.
pub(crate) fn number_in_window(session: &Session, number: u64) -> Result<(), Refusal> {
    let highest = session.highest_call;
    if number > highest.saturating_add(CALL_JUMP_MAX) {
        return Err(Refusal::Invalid(format!(
            "call_number {number} is more than {CALL_JUMP_MAX} beyond the highest so far, {highest}"
        )));
    }
    if behind_window(highest, number) {
        return Err(Refusal::Invalid(format!(
            "call_number {number} is more than {CALL_WINDOW} behind the highest so far, {highest}"
        )));
    }
    Ok(())
}

/// Says whether a call with this number is forgotten, or would be at once.
fn behind_window(highest: u64, number: u64) -> bool {
    number.saturating_add(CALL_WINDOW) < highest
}

/// Remembers a call and its answer.
pub(crate) fn remember(turn: &mut ApplyContext<'_>, call: &PreExec, row: Call) {
    if let Some(request) = &call.request {
        let id = (Requester::Session(call.session.clone()), request.id.clone());
        turn.remember(id, request, Answer::Call(call.call_number));
    }
    turn.save(Record::new((call.session.clone(), call.call_number), row));
}

/// Calls that are forgotten one by one: numbers mostly count up, and a scan costs as much as several look-ups.
const POINTS_MAX: u64 = 4;

/// Notes that a number was used; forgets the calls that the window has left behind.
pub(crate) fn move_window(
    turn: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    number: u64,
) -> Result<(), Fault> {
    if number <= session.highest_call {
        return Ok(());
    }
    let oldest = session.highest_call.saturating_sub(CALL_WINDOW);
    let kept = number.saturating_sub(CALL_WINDOW);
    session.highest_call = number;
    if oldest >= kept {
        return Ok(());
    }
    let id = &session.id;
    if kept.saturating_sub(oldest) <= POINTS_MAX {
        for number in oldest..kept {
            if let Some(call) = turn.find::<Call>(&(id.clone(), number))? {
                forget_call(turn, call);
            }
        }
        return Ok(());
    }
    // What is there is read, not every number there could be: numbers may jump.
    let (from, below) = (Key::Call(id.clone(), oldest), Key::Call(id.clone(), kept));
    for (key, row) in turn.scan(&from, &below, usize::MAX)? {
        let (Key::Call(_, number), Row::Call(_)) = (&key, &row) else {
            return Err(Fault::WrongRow(key));
        };
        if let Some(call) = Call::from_row(row) {
            forget_call(turn, Record::new((id.clone(), *number), call));
        }
    }
    Ok(())
}

/// Drops a call's row and its requests, unless it is open: then its end drops it.
fn forget_call(turn: &mut ApplyContext<'_>, call: Record<Call>) {
    if matches!(call.phase, Phase::Allowed | Phase::AwaitingApproval) {
        return;
    }
    let Record { id, row } = call;
    for request in row.request.into_iter().chain(row.reports) {
        forget_request(turn, &id.0, request);
    }
    turn.remove::<Hold>(&id);
    turn.remove::<Call>(&id);
}

pub(crate) fn forget_request(turn: &mut ApplyContext<'_>, session: &SessionId, request: RequestId) {
    turn.remove::<IdempotencyRecord>(&(Requester::Session(session.clone()), request));
}

/// Writes a call's last phase, or forgets the call where its number has fallen behind the window.
pub(crate) fn close_call(turn: &mut ApplyContext<'_>, session: &Session, call: Record<Call>) {
    if behind_window(session.highest_call, call.id.1) {
        forget_call(turn, call);
    } else {
        turn.save(call);
    }
}

/// The block of the session's seen nonces that a nonce is in.
pub(crate) fn nonces(
    turn: &ApplyContext<'_>,
    session: &SessionId,
    nonce: u64,
) -> Result<Record<Nonces>, Fault> {
    turn.find_or_default(&(session.clone(), Nonces::block(nonce)))
}

pub(crate) fn nonce_seen(turn: &ApplyContext<'_>, session: &SessionId, nonce: u64) -> Result<bool, Fault> {
    Ok(nonces(turn, session, nonce)?.has(nonce))
}

/// A nonce that the session has not seen, drawn alike on every replica.
pub(crate) fn fresh_nonce(
    turn: &mut ApplyContext<'_>,
    session: &SessionId,
    besides: u64,
) -> Result<u64, Fault> {
    loop {
        let [a, b, c, d, e, f, g, h, ..] = turn.random();
        // As many bits as a number of JSON keeps in every language.
        let nonce = u64::from_be_bytes([a, b, c, d, e, f, g, h]) >> 11;
        if nonce != 0 && nonce != besides && !nonce_seen(turn, session, nonce)? {
            return Ok(nonce);
        }
    }
}

/// Adds a nonce to the session's seen set.
pub(crate) fn see_nonce(turn: &mut ApplyContext<'_>, session: &SessionId, nonce: u64) -> Result<(), Fault> {
    let mut nonces = nonces(turn, session, nonce)?;
    nonces.add(nonce);
    turn.save(nonces);
    Ok(())
}

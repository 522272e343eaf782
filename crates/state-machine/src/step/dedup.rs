//! Deduplication of calls by request ID, call number and nonce (section 10 of the specification).
//!
//! A request ID identifies a retry, which gets the stored reply. A call number identifies a call
//! within its session, and only a sliding window of numbers is remembered. A nonce can be used by
//! only one allowed call. `step::call_retention` describes how long each of them is remembered.
//!
//! A call's ID is the pair of its session ID and its number, so `id.1` is the call number. A
//! transient denial (`Phase::DeniedRetryable`) is one whose cause can go away, such as a rate
//! limit.
//!
//! A call with a transient denial is evaluated again. Frameworks resend calls with their original
//! IDs, so replaying the denial would block the call forever.
//!
//! A request ID is also looked up in the run's recently ended sessions, which extends idempotency
//! beyond one session without another table.

use std::borrow::Cow;

use haltgate_decision::{AttemptToken, Digest, RequestId, SessionId};

use crate::apply_context::{ApplyContext, ApplyResult, request_id_reused};
use crate::command::{PreExec, Principal};
use crate::guard::applicable_guards::GuardPath;
use crate::row::key::CallFingerprint;
use crate::row::refusal::{AccessError, ConflictError, InvalidError};
use crate::row::{
    CALL_JUMP_MAX, CALL_WINDOW, Call, Fault, IdempotencyRecord, Key, Nonces, Phase, Record, Requester, Rows,
    Session, StoredReply,
};
use crate::scope::Scope;

/// The result of looking up an incoming call.
pub(crate) enum CallLookup {
    /// The call is a retry of this stored call.
    Retry(Record<Call>),
    /// The call must be evaluated. The value is the stored call with the same number, if any.
    New(Option<Record<Call>>),
}

/// Looks up a call by its request ID, or else by its number. Fails with a conflict if the request
/// ID or the number belongs to a different call.
pub(crate) fn look_up_call(
    ctx: &ApplyContext<'_>,
    session: &Session,
    call: &PreExec,
) -> ApplyResult<CallLookup> {
    if let Some(request) = &call.request {
        let id = (Requester::Session(call.session.clone()), request.id.clone());
        if let Some(recorded) = ctx.find::<IdempotencyRecord>(&id)? {
            if recorded.payload != request.payload
                && let StoredReply::Call(number) = recorded.reply
                && let Some(earlier) = ctx.find::<Call>(&(call.session.clone(), number))?
                && earlier.phase == Phase::AwaitingApproval
                && let Some(approval) = earlier.row.approval
            {
                return Err(ConflictError::PendingCallChanged(request.id.clone(), approval).into());
            }
            let StoredReply::Call(number) = recorded.row.reply_for(request)? else {
                return Err(request_id_reused(request).into());
            };
            return Ok(classify_retry(ctx.require(&(call.session.clone(), number))?));
        }
    }
    // INVARIANT: no stored call has a number above the session's highest one. Most calls are
    // therefore known to be new without a read.
    if call.call_number > session.highest_call {
        return Ok(CallLookup::New(None));
    }
    // The request ID is unknown or absent. `earlier` is the stored call with the same number, and
    // `digest` is the digest of a call's parameters.
    let Some(earlier) = ctx.find::<Call>(&(call.session.clone(), call.call_number))? else {
        // The number may have belonged to a pruned call.
        if Some(call.call_number) < session.pruned_below {
            return Err(InvalidError::CallNumberPruned(call.call_number).into());
        }
        return Ok(CallLookup::New(None));
    };
    let is_identical = earlier.tool == call.tool && earlier.digest == call.digest;
    // Frameworks resend a call that required approval with a new request ID. It is still the same
    // call.
    let required_approval = match earlier.phase {
        Phase::AwaitingApproval | Phase::Cancelled | Phase::DeniedRetryable => earlier.approval.is_some(),
        // A final denial is replayed only to clients that use request IDs. For other clients, the
        // call is denied because its nonce has been used.
        Phase::Denied => earlier.approval.is_some() && earlier.request.is_some(),
        Phase::Allowed | Phase::Settled { .. } | Phase::Expired(_) => false,
    };
    if required_approval && earlier.nonce == call.nonce && is_identical {
        return Ok(classify_retry(earlier));
    }
    // Otherwise, a number can be reused only without a request ID and with the same nonce.
    let conflict = ConflictError::CallNumberReused(call.call_number);
    if call.request.is_some() || earlier.nonce != call.nonce {
        return Err(conflict.into());
    }
    // INVARIANT: a call without a request ID never replaces a stored call that has one. Otherwise
    // it could overwrite the reply that a retry of the stored call must receive.
    let is_same_call = earlier.request.is_none() && is_identical;
    match earlier.phase {
        // Without a request ID, only a call that required approval is recognized as a retry.
        Phase::Cancelled if is_same_call => Ok(CallLookup::Retry(earlier)),
        Phase::Denied | Phase::DeniedRetryable if is_same_call => Ok(CallLookup::New(Some(earlier))),
        Phase::AwaitingApproval | Phase::Denied | Phase::DeniedRetryable => Err(conflict.into()),
        // The nonce has been used, so the evaluation will deny the call.
        Phase::Cancelled | Phase::Allowed | Phase::Settled { .. } | Phase::Expired(_) => {
            Ok(CallLookup::New(Some(earlier)))
        }
    }
}

/// Classifies a retry. After a transient denial, the call is evaluated again.
fn classify_retry(earlier: Record<Call>) -> CallLookup {
    match earlier.phase {
        Phase::DeniedRetryable => CallLookup::New(Some(earlier)),
        _ => CallLookup::Retry(earlier),
    }
}

/// Assigns a call number and nonce if they are 0. A retry gets the same ones as the original
/// request.
pub(crate) fn with_number_and_nonce<'c>(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    call: &'c PreExec,
) -> ApplyResult<Cow<'c, PreExec>> {
    if call.call_number > 0 && call.nonce > 0 {
        return Ok(Cow::Borrowed(call));
    }
    // Without a request ID, a retry could not be given the same values again. The API layer
    // therefore rejects such a call before it gets here.
    let Some(request) = &call.request else {
        return Ok(Cow::Borrowed(call));
    };
    let mut numbered = call.clone();
    let earlier = find_call_by_request(ctx, &call.session, &request.id)?;
    if call.call_number == 0 {
        let next = session.highest_call.saturating_add(1);
        numbered.call_number = earlier.as_ref().map_or(next, |earlier| earlier.id.1);
    }
    if call.nonce == 0 {
        numbered.nonce = match earlier {
            Some(earlier) => earlier.nonce,
            None => derive_nonce(&request.id),
        };
    }
    Ok(Cow::Owned(numbered))
}

/// Derives a nonce from a request ID. A request keeps its nonce even after its idempotency record
/// is deleted, so it still runs only once.
pub(crate) fn derive_nonce(request: &RequestId) -> u64 {
    to_nonce(Digest::sha256(request.as_str().as_bytes()))
}

/// Returns a nonzero nonce of 53 bits, which a JSON number represents exactly in every language.
fn to_nonce(bits: Digest) -> u64 {
    (bits.leading_numbers().0 >> 11).max(1)
}

/// Returns the call that was made with this request ID.
pub(crate) fn find_call_by_request(
    ctx: &ApplyContext<'_>,
    session: &SessionId,
    request: &RequestId,
) -> Result<Option<Record<Call>>, Fault> {
    let id = (Requester::Session(session.clone()), request.clone());
    let recorded = ctx.find::<IdempotencyRecord>(&id)?;
    match recorded.map(|recorded| recorded.row.reply) {
        Some(StoredReply::Call(number)) => ctx.require(&(session.clone(), number)).map(Some),
        Some(StoredReply::Reply(_)) | None => Ok(None),
    }
}

/// Refuses a caller other than the [owner](crate::row::CallOwner) of an allowed call. For any call,
/// also refuses a credential with other tags, whose report would charge another key's balances.
pub(crate) fn check_owner(
    ctx: &mut ApplyContext<'_>,
    call: &Record<Call>,
    by: &Principal,
    attempt: Option<&AttemptToken>,
) -> ApplyResult<()> {
    let may_charge = call.has_credential_tags_of(by) || by.is_proxy_itself();
    if may_charge && (!call.phase.was_allowed() || call.is_owned_by(by, attempt)) {
        return Ok(());
    }
    let (session, number) = call.id.clone();
    Err(ctx.permission_denied(by, AccessError::NotCallOwner(session, number)))
}

/// Returns the call that was allowed under this request ID in an earlier session of the same run.
pub(crate) fn find_allowed_in_predecessors(
    ctx: &ApplyContext<'_>,
    session: &Session,
    request: &RequestId,
) -> Result<Option<Record<Call>>, Fault> {
    for id in session.predecessors.iter().flatten() {
        let call = find_call_by_request(ctx, id, request)?.filter(|call| call.phase.was_allowed());
        if call.is_some() {
            return Ok(call);
        }
    }
    Ok(None)
}

/// Returns the fingerprints of a call in the run of its root and in the run of each worker from there
/// down to its own session. A restarted agent or worker repeats the call in a new session, but in
/// at least one of these runs.
///
/// Only a call that its request ID alone identifies has fingerprints. A nonce that the caller chose
/// has a meaning only within its session.
pub(crate) fn fingerprints(
    session: &Record<Session>,
    path: &GuardPath,
    call: &PreExec,
) -> Vec<CallFingerprint> {
    let request = call
        .request
        .as_ref()
        .filter(|request| call.nonce == derive_nonce(&request.id));
    let (Some(request), Some(digest)) = (request, call.digest) else {
        return Vec::new();
    };
    let runs = path
        .ancestors()
        .iter()
        .chain([session])
        .filter_map(|member| match member.run_id() {
            Some(run) => Some(Scope::Run(run)),
            None => member
                .delegation
                .is_none()
                .then(|| Scope::Session(member.id.clone())),
        });
    runs.map(|run| {
        let hash = Digest::sha256(format!("{run} {} {digest} {}", request.id, call.tool).as_bytes());
        hash.leading_numbers()
    })
    .collect()
}

/// Returns whether a call with one of these fingerprints has been allowed.
pub(crate) fn was_allowed(ctx: &ApplyContext<'_>, fingerprints: &[CallFingerprint]) -> Result<bool, Fault> {
    for fingerprint in fingerprints {
        if Rows::read(&*ctx.rows, &Key::AllowedCall(*fingerprint))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks that a call number is within the window. Numbers must be unique but can arrive in any
/// order, and the window bounds how many are stored.
pub(crate) fn check_call_number(session: &Session, number: u64) -> Result<(), InvalidError> {
    let highest = session.highest_call;
    if number > highest.saturating_add(CALL_JUMP_MAX) {
        return Err(InvalidError::CallNumberTooHigh {
            number,
            highest,
            max: CALL_JUMP_MAX,
        });
    }
    if is_below_window(highest, number) {
        return Err(InvalidError::CallNumberTooLow {
            number,
            highest,
            max: CALL_WINDOW,
        });
    }
    Ok(())
}

/// Returns whether a call number is below the window.
pub(crate) fn is_below_window(highest: u64, number: u64) -> bool {
    number.saturating_add(CALL_WINDOW) < highest
}

/// Stores a call, its fingerprints and the idempotency record of its request.
pub(crate) fn store_call(ctx: &mut ApplyContext<'_>, call: &PreExec, row: Call) {
    for fingerprint in row.fingerprints.iter().flatten() {
        ctx.put_key(Key::AllowedCall(*fingerprint));
    }
    if let Some(request) = &call.request {
        let id = (Requester::Session(call.session.clone()), request.id.clone());
        ctx.store_reply(id, request, StoredReply::Call(call.call_number));
    }
    ctx.save(Record::new((call.session.clone(), call.call_number), row));
}

pub(crate) fn forget_request(ctx: &mut ApplyContext<'_>, session: &SessionId, request: RequestId) {
    ctx.remove::<IdempotencyRecord>(&(Requester::Session(session.clone()), request));
}

/// Loads the block of the session's used nonces that contains `nonce`.
pub(crate) fn nonces(
    ctx: &ApplyContext<'_>,
    session: &SessionId,
    nonce: u64,
) -> Result<Record<Nonces>, Fault> {
    ctx.find_or_default(&(session.clone(), Nonces::block(nonce)))
}

pub(crate) fn is_nonce_used(ctx: &ApplyContext<'_>, session: &SessionId, nonce: u64) -> Result<bool, Fault> {
    Ok(nonces(ctx, session, nonce)?.has(nonce))
}

/// Generates a nonce that the session has not used and that differs from `except`.
pub(crate) fn fresh_nonce(
    ctx: &mut ApplyContext<'_>,
    session: &SessionId,
    except: u64,
) -> Result<u64, Fault> {
    loop {
        let nonce = to_nonce(Digest::new(ctx.random()));
        if nonce != except && !is_nonce_used(ctx, session, nonce)? {
            return Ok(nonce);
        }
    }
}

/// Marks a nonce as used in the session.
pub(crate) fn mark_nonce_used(
    ctx: &mut ApplyContext<'_>,
    session: &SessionId,
    nonce: u64,
) -> Result<(), Fault> {
    let mut nonces = nonces(ctx, session, nonce)?;
    nonces.add(nonce);
    ctx.save(nonces);
    Ok(())
}

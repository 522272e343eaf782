//! Revokes or reinstates an identity or certificate. Like a halt, this increments the halt epoch,
//! which is how nodes notice the change.

use audit::{Entry, Kind};
use decision::OrganizationId;

use crate::command::SetRevocation;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{
    Key, MARK_BYTES_MAX, PendingRelease, REVOKED_MAX, REVOKED_OF_ONE_MAX, Read as _, Record, Requester,
    Revoked,
};
use crate::step::credential::end_console;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &SetRevocation) -> ApplyResult {
    let error = || AccessError::Identity(order.mark.clone());
    turn.reaches(&order.by, organization_of(&order.mark)?.as_ref(), error)?;
    // INVARIANT: the caller is not revoked and cannot revoke itself, so at least one admin remains
    // who can undo the revocation.
    for own in order.own.iter().chain([&order.by.name]) {
        if turn.rows.get::<Revoked>(own)?.is_some() {
            return Err(turn.permission_denied(&order.by, AccessError::CertificateRevoked));
        }
    }
    if order.mark == order.by.name || order.own.contains(&order.mark) {
        return Err(PreconditionError::SelfRevocation.into());
    }
    turn.idempotent(Requester::identity(&order.by), &order.request, |turn| {
        carry_out(turn, order)
    })
}

fn carry_out(turn: &mut ApplyContext<'_>, order: &SetRevocation) -> ApplyResult {
    let there = turn.rows.get::<Revoked>(&order.mark)?;
    let is_tenant = order.by.organization.is_some();
    let by_provider = there
        .as_ref()
        .is_some_and(|revoked| revoked.by.starts_with("cluster/"));
    // INVARIANT: revoking again never removes the two-person rule, because a revocation needs no
    // signature.
    let was_for_two = there.as_ref().is_some_and(|revoked| revoked.two_person);
    let asks_for_two = order.two_person && !was_for_two && !(is_tenant && by_provider);
    let kind = match (order.revoke, there.is_some()) {
        // Revoking again has no effect, unless it adds the two-person rule or a cluster operator
        // takes over a tenant's revocation. The tenant can then no longer undo it.
        (true, true) if (is_tenant || by_provider) && !asks_for_two => return Ok(Reply::Done(turn.place(0))),
        (false, true) if is_tenant && by_provider => {
            let error = AccessError::RevokedByClusterOperator(order.mark.clone());
            return Err(turn.permission_denied(&order.by, error));
        }
        // INVARIANT: two concurrent node revocations never destroy the quorum together.
        (true, _)
            if order
                .judged_at
                .is_some_and(|at| turn.cluster.cut_off_at.is_some_and(|last| last > at)) =>
        {
            return Err(PreconditionError::ConcurrentNodeRevocation.into());
        }
        (true, _) => {
            has_room(turn, order)?;
            let revoked = Revoked {
                // A cluster operator's revocation keeps its original owner.
                by: there
                    .as_ref()
                    .filter(|_| by_provider)
                    .map_or(&order.by.name, |first| &first.by)
                    .clone(),
                at: turn.now(),
                reason: order.reason.clone(),
                two_person: was_for_two || order.two_person,
                reinstate_requested: None,
            };
            turn.save(Record::new(order.mark.clone(), revoked));
            count(turn, u32::from(there.is_none()), 0);
            // The user must log in again after being reinstated.
            end_console(turn, &order.mark, None)?;
            Kind::IdentityRevoked
        }
        (false, false) => return Err(NotFoundError::Revocation(order.mark.clone()).into()),
        (false, true)
            if there
                .as_ref()
                .is_some_and(|revoked| needs_second_approver(turn, order, revoked)) =>
        {
            Kind::ReinstateRequested
        }
        (false, true) => {
            turn.remove::<Revoked>(&order.mark);
            count(turn, 0, 1);
            Kind::IdentityReinstated
        }
    };
    let is_first = kind == Kind::ReinstateRequested;
    if let Some(revoked) = there.filter(|_| is_first) {
        let asked = PendingRelease {
            by: order.by.name.clone(),
            at: turn.now(),
        };
        let revoked = Revoked {
            reinstate_requested: Some(asked),
            ..revoked
        };
        turn.save(Record::new(order.mark.clone(), revoked));
    } else {
        turn.cluster.halt_epoch = turn.cluster.halt_epoch.saturating_add(1);
    }
    if kind == Kind::IdentityRevoked && order.judged_at.is_some() {
        turn.cluster.cut_off_at = Some(turn.cluster.halt_epoch);
    }
    let organization = organization_of(&order.mark)?;
    let sequence = turn.record(Entry {
        organization_id: organization.map_or(String::new(), |of| of.as_str().to_owned()),
        detail: order.mark.clone(),
        ..turn.order(kind, &order.by, &order.request, &order.reason)
    });
    let place = turn.place(sequence);
    Ok(match is_first {
        true => Reply::NeedsSecondApprover(place),
        false => Reply::Done(place),
    })
}

/// Returns whether reinstating requires two users and no other user has requested it recently.
fn needs_second_approver(turn: &ApplyContext<'_>, order: &SetRevocation, revoked: &Revoked) -> bool {
    let by = &order.by.name;
    let is_answered = |asked: &PendingRelease| asked.is_answered_by(by, turn.now());
    revoked.two_person && !revoked.reinstate_requested.as_ref().is_some_and(is_answered)
}

/// Updates the number of revocations in the cluster row.
fn count(turn: &mut ApplyContext<'_>, more: u32, fewer: u32) {
    let now = turn
        .cluster
        .revoked
        .unwrap_or(0)
        .saturating_add(more)
        .saturating_sub(fewer);
    turn.cluster.revoked = Some(now).filter(|count| *count > 0);
}

/// Checks the size of the revocation list, which every node stores in memory. An organization
/// cannot use up the capacity of other organizations or of the cluster operator.
fn has_room(turn: &ApplyContext<'_>, order: &SetRevocation) -> ApplyResult<()> {
    let found = |first: String, last: String| {
        let marks = turn.scan(&Key::Revoked(first), &Key::Revoked(last), REVOKED_MAX);
        marks.map(|marks| marks.len())
    };
    let all = found(String::new(), "\u{10ffff}".to_owned())?;
    let is_full = match &order.by.organization {
        // `0` is the character after `/`, so this range covers the prefix.
        Some(own) => {
            found(format!("org/{own}/"), format!("org/{own}0"))? >= REVOKED_OF_ONE_MAX
                || all >= REVOKED_MAX.saturating_sub(REVOKED_OF_ONE_MAX)
        }
        None => all >= REVOKED_MAX,
    };
    if is_full {
        return Err(PreconditionError::TooManyRevocations.into());
    }
    Ok(())
}

/// Validates a revocation key and returns its organization. Cluster-wide roles, nodes, serial
/// numbers and public keys have none.
fn organization_of(mark: &str) -> Result<Option<OrganizationId>, InvalidError> {
    let hex =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let parts: Vec<&str> = mark.split('/').collect();
    match parts.as_slice() {
        _ if mark.len() > MARK_BYTES_MAX => Err(InvalidError::IdentityFormat),
        ["org", organization, _role, name] if !name.is_empty() => OrganizationId::parse(organization)
            .map(Some)
            .map_err(|_| InvalidError::IdentityFormat),
        ["cluster", role, name] if !role.is_empty() && !name.is_empty() => Ok(None),
        ["node", id] if id.parse::<u32>().is_ok() => Ok(None),
        ["serial" | "spki", digits] if hex(digits) => Ok(None),
        _ => Err(InvalidError::IdentityFormat),
    }
}

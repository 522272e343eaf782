//! Cuts a certificate off, or takes it back in. Like a halt it raises the halt epoch, by which nodes notice it.

use audit::{Entry, Kind};
use decision::OrganizationId;

use crate::command::SetRevocation;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Refusal, Reply};
use crate::row::{
    Key, MARK_BYTES_MAX, PendingRelease, REVOKED_MAX, REVOKED_OF_ONE_MAX, Read as _, Record, Requester,
    Revoked,
};
use crate::step::credential::end_console;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &SetRevocation) -> ApplyResult {
    let what = || format!("identity {}", order.mark);
    turn.reaches(&order.by, organization_of(&order.mark)?.as_ref(), what)?;
    // INVARIANT: whoever revokes counts still, and cannot revoke itself: so somebody is left who can take it back.
    for own in order.own.iter().chain([&order.by.name]) {
        if turn.rows.get::<Revoked>(own)?.is_some() {
            return Err(turn.permission_denied(&order.by, format!("{}: it is revoked itself", what())));
        }
    }
    if order.mark == order.by.name || order.own.contains(&order.mark) {
        return Err(
            Refusal::Precondition("nobody revokes itself: let another admin do it".to_owned()).into(),
        );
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
    // INVARIANT: a revocation needs no signature, so none takes away that two people have to undo it.
    let was_for_two = there
        .as_ref()
        .is_some_and(|revoked| revoked.two_person == Some(true));
    let asks_for_two = order.two_person == Some(true) && !was_for_two && !(is_tenant && by_provider);
    let kind = match (order.revoke, there.is_some()) {
        // What a tenant has cut off, the provider may take over: then it is the provider's to restore.
        (true, true) if (is_tenant || by_provider) && !asks_for_two => return Ok(Reply::Done(turn.place(0))),
        (false, true) if is_tenant && by_provider => {
            let what = format!("identity {}: the cluster's operators revoked it", order.mark);
            return Err(turn.permission_denied(&order.by, what));
        }
        // INVARIANT: no two orders together cut off a quorum.
        (true, _)
            if order
                .judged_at
                .is_some_and(|at| turn.cluster.cut_off_at.is_some_and(|last| last > at)) =>
        {
            let why = "another revocation came between: look which nodes are left, and ask again";
            return Err(Refusal::Precondition(why.to_owned()).into());
        }
        (true, _) => {
            has_room(turn, order)?;
            let revoked = Revoked {
                // What is the provider's to restore stays so.
                by: there
                    .as_ref()
                    .filter(|_| by_provider)
                    .map_or(&order.by.name, |first| &first.by)
                    .clone(),
                at: turn.now(),
                reason: order.reason.clone(),
                two_person: was_for_two.then_some(true).or(order.two_person),
                reinstate_requested: None,
            };
            turn.save(Record::new(order.mark.clone(), revoked));
            count(turn, u32::from(there.is_none()), 0);
            // Taken back in, the person signs in anew.
            end_console(turn, &order.mark, None)?;
            Kind::IdentityRevoked
        }
        (false, false) => return Err(Refusal::NotFound(format!("{} is not revoked", order.mark)).into()),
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

/// Says whether two people have to take it back, and this is the first.
fn needs_second_approver(turn: &ApplyContext<'_>, order: &SetRevocation, revoked: &Revoked) -> bool {
    let by = &order.by.name;
    let is_answered = |asked: &PendingRelease| asked.is_answered_by(by, turn.now());
    revoked.two_person == Some(true) && !revoked.reinstate_requested.as_ref().is_some_and(is_answered)
}

/// Keeps the number of those that are revoked.
fn count(turn: &mut ApplyContext<'_>, more: u32, fewer: u32) {
    let now = turn
        .cluster
        .revoked
        .unwrap_or(0)
        .saturating_add(more)
        .saturating_sub(fewer);
    turn.cluster.revoked = Some(now).filter(|count| *count > 0);
}

/// All nodes keep all marks. One organization fills neither the others' room nor the cluster's.
fn has_room(turn: &ApplyContext<'_>, order: &SetRevocation) -> ApplyResult<()> {
    let found = |first: String, last: String| {
        let marks = turn.scan(&Key::Revoked(first), &Key::Revoked(last), REVOKED_MAX);
        marks.map(|marks| marks.len())
    };
    let all = found(String::new(), "\u{10ffff}".to_owned())?;
    let is_full = match &order.by.organization {
        // What follows `/` is `0`.
        Some(own) => {
            found(format!("org/{own}/"), format!("org/{own}0"))? >= REVOKED_OF_ONE_MAX
                || all >= REVOKED_MAX.saturating_sub(REVOKED_OF_ONE_MAX)
        }
        None => all >= REVOKED_MAX,
    };
    if is_full {
        let full = "as many identities are revoked as may be: restore those whose certificates have ended";
        return Err(Refusal::Precondition(full.to_owned()).into());
    }
    Ok(())
}

/// Whose identity a mark names: an organization's, else the whole cluster's, as serial numbers and keys are.
fn organization_of(mark: &str) -> Result<Option<OrganizationId>, Refusal> {
    let invalid = || {
        let forms =
            "an identity is written org/ORG/ROLE/NAME, cluster/ROLE/NAME, node/ID, serial/HEX or spki/HEX";
        Refusal::Invalid(forms.to_owned())
    };
    let hex =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let parts: Vec<&str> = mark.split('/').collect();
    match parts.as_slice() {
        _ if mark.len() > MARK_BYTES_MAX => Err(invalid()),
        ["org", organization, _role, name] if !name.is_empty() => OrganizationId::parse(organization)
            .map(Some)
            .map_err(|_| invalid()),
        ["cluster", role, name] if !role.is_empty() && !name.is_empty() => Ok(None),
        ["node", id] if id.parse::<u32>().is_ok() => Ok(None),
        ["serial" | "spki", digits] if hex(digits) => Ok(None),
        _ => Err(invalid()),
    }
}

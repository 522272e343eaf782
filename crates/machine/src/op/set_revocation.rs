//! Revokes or reinstates an identity or certificate.
//!
//! The change increments the halt epoch, the counter that nodes already watch for kill switch
//! changes. That is how they notice it.

use audit::{Entry, Kind};
use decision::OrganizationId;

use crate::command::SetRevocation;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{
    Key, PendingRelease, REVOCATION_KEY_BYTES_MAX, REVOKED_MAX, REVOKED_PER_ORGANIZATION_MAX, Read as _,
    Record, Requester, Revoked,
};
use crate::step::credential::end_console;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &SetRevocation) -> ApplyResult {
    let error = || AccessError::Identity(command.revocation_key.clone());
    ctx.check_access(
        &command.by,
        key_organization(&command.revocation_key)?.as_ref(),
        error,
    )?;
    // INVARIANT: the caller is not revoked and cannot revoke itself, so at least one admin remains
    // who can undo the revocation.
    for own in command.caller_keys.iter().chain([&command.by.name]) {
        if ctx.rows.get::<Revoked>(own)?.is_some() {
            let error = AccessError::RevokedCaller(command.revocation_key.clone());
            return Err(ctx.permission_denied(&command.by, error));
        }
    }
    if command.revocation_key == command.by.name || command.caller_keys.contains(&command.revocation_key) {
        return Err(PreconditionError::SelfRevocation.into());
    }
    ctx.idempotent(Requester::identity(&command.by), &command.request, |ctx| {
        execute(ctx, command)
    })
}

fn execute(ctx: &mut ApplyContext<'_>, command: &SetRevocation) -> ApplyResult {
    let existing = ctx.rows.get::<Revoked>(&command.revocation_key)?;
    let is_tenant = command.by.organization.is_some();
    let by_cluster_operator = existing
        .as_ref()
        .is_some_and(|revoked| revoked.by.starts_with("cluster/"));
    // INVARIANT: revoking again never removes the requirement that two users reinstate. Revoking
    // needs no signature, so it must not be able to weaken a protection.
    let was_two_person = existing.as_ref().is_some_and(|revoked| revoked.two_person);
    let adds_two_person = command.two_person && !was_two_person && !(is_tenant && by_cluster_operator);
    let kind = match (command.revoke, existing.is_some()) {
        // Revoking again has no effect, unless it adds the two-person rule or a cluster operator
        // takes over a tenant's revocation. The tenant can then no longer undo it.
        (true, true) if (is_tenant || by_cluster_operator) && !adds_two_person => {
            return Ok(Reply::Done(ctx.position(0)));
        }
        (false, true) if is_tenant && by_cluster_operator => {
            let error = AccessError::RevokedByClusterOperator(command.revocation_key.clone());
            return Err(ctx.permission_denied(&command.by, error));
        }
        // INVARIANT: two concurrent node revocations never destroy the quorum together.
        (true, _)
            if command
                .quorum_checked_at
                .is_some_and(|at| ctx.cluster.node_revoked_at.is_some_and(|last| last > at)) =>
        {
            return Err(PreconditionError::ConcurrentNodeRevocation.into());
        }
        (true, _) => {
            check_capacity(ctx, command)?;
            let revoked = Revoked {
                // A cluster operator's revocation keeps its original owner.
                by: existing
                    .as_ref()
                    .filter(|_| by_cluster_operator)
                    .map_or(&command.by.name, |first| &first.by)
                    .clone(),
                at: ctx.now(),
                reason: command.reason.clone(),
                two_person: was_two_person || command.two_person,
                reinstate_requested: None,
            };
            ctx.save(Record::new(command.revocation_key.clone(), revoked));
            update_count(ctx, u32::from(existing.is_none()), 0);
            // The user must log in again after being reinstated.
            end_console(ctx, &command.revocation_key, None)?;
            Kind::IdentityRevoked
        }
        (false, false) => return Err(NotFoundError::Revocation(command.revocation_key.clone()).into()),
        (false, true)
            if existing
                .as_ref()
                .is_some_and(|revoked| needs_second_approver(ctx, command, revoked)) =>
        {
            Kind::ReinstateRequested
        }
        (false, true) => {
            ctx.remove::<Revoked>(&command.revocation_key);
            update_count(ctx, 0, 1);
            Kind::IdentityReinstated
        }
    };
    let is_first = kind == Kind::ReinstateRequested;
    if let Some(revoked) = existing.filter(|_| is_first) {
        let request = PendingRelease {
            by: command.by.name.clone(),
            at: ctx.now(),
        };
        let revoked = Revoked {
            reinstate_requested: Some(request),
            ..revoked
        };
        ctx.save(Record::new(command.revocation_key.clone(), revoked));
    } else {
        ctx.cluster.halt_epoch = ctx.cluster.halt_epoch.saturating_add(1);
    }
    if kind == Kind::IdentityRevoked && command.quorum_checked_at.is_some() {
        ctx.cluster.node_revoked_at = Some(ctx.cluster.halt_epoch);
    }
    let organization = key_organization(&command.revocation_key)?;
    let sequence = ctx.record(Entry {
        organization_id: organization.map_or(String::new(), |id| id.as_str().to_owned()),
        detail: command.revocation_key.clone(),
        ..ctx.admin_entry(kind, &command.by, &command.request, &command.reason)
    });
    let position = ctx.position(sequence);
    Ok(match is_first {
        true => Reply::NeedsSecondApprover(position),
        false => Reply::Done(position),
    })
}

/// Returns whether reinstating requires two users and no other user has requested it recently.
fn needs_second_approver(ctx: &ApplyContext<'_>, command: &SetRevocation, revoked: &Revoked) -> bool {
    let by = &command.by.name;
    let is_confirmed = |request: &PendingRelease| request.is_confirmed_by(by, ctx.now());
    revoked.two_person && !revoked.reinstate_requested.as_ref().is_some_and(is_confirmed)
}

/// Updates the number of revocations in the cluster row.
fn update_count(ctx: &mut ApplyContext<'_>, added: u32, removed: u32) {
    let total = ctx
        .cluster
        .revoked
        .unwrap_or(0)
        .saturating_add(added)
        .saturating_sub(removed);
    ctx.cluster.revoked = Some(total).filter(|total| *total > 0);
}

/// Checks the size of the revocation list, which every node stores in memory. An organization
/// cannot use up the capacity of other organizations or of the cluster operator.
fn check_capacity(ctx: &ApplyContext<'_>, command: &SetRevocation) -> ApplyResult<()> {
    let found = |first: String, last: String| {
        let keys = ctx.scan(&Key::Revoked(first), &Key::Revoked(last), REVOKED_MAX);
        keys.map(|keys| keys.len())
    };
    let all = found(String::new(), "\u{10ffff}".to_owned())?;
    let is_full = match &command.by.organization {
        // `0` is the character after `/`, so this range covers the prefix.
        Some(own) => {
            found(format!("org/{own}/"), format!("org/{own}0"))? >= REVOKED_PER_ORGANIZATION_MAX
                || all >= REVOKED_MAX.saturating_sub(REVOKED_PER_ORGANIZATION_MAX)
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
fn key_organization(key: &str) -> Result<Option<OrganizationId>, InvalidError> {
    let hex =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let parts: Vec<&str> = key.split('/').collect();
    match parts.as_slice() {
        _ if key.len() > REVOCATION_KEY_BYTES_MAX => Err(InvalidError::IdentityFormat),
        ["org", organization, _role, name] if !name.is_empty() => OrganizationId::parse(organization)
            .map(Some)
            .map_err(|_| InvalidError::IdentityFormat),
        ["cluster", role, name] if !role.is_empty() && !name.is_empty() => Ok(None),
        ["node", id] if id.parse::<u32>().is_ok() => Ok(None),
        ["serial" | "spki", digits] if hex(digits) => Ok(None),
        _ => Err(InvalidError::IdentityFormat),
    }
}

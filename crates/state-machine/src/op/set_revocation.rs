//! Revokes or reinstates an identity or certificate.
//!
//! A revocation key names what is revoked: an identity such as `org/acme/agent/bot-1` or `node/3`,
//! a certificate's serial number (`serial/...`), or a public key (`spki/...`).
//!
//! The change increments the halt epoch, the counter that nodes already watch for kill switch
//! changes. That is how they notice it.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::OrganizationId;
use haltgate_decision::identity::{SERVICE_SEPARATOR, is_service_key};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::SetRevocation;
use crate::owner::Owner;
use crate::row::key::revocation_range;
use crate::row::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError, Refusal};
use crate::row::reply::{CommitPosition, Reply};
use crate::row::{
    FirstRequest, Key, PendingAction, REVOCATION_KEY_BYTES_MAX, REVOKED_MAX, REVOKED_PER_ORGANIZATION_MAX,
    Read as _, Record, Requester, Revoked, User,
};
use crate::step::{pending_actions, revocation, user};

/// A tenant may have at most the free capacity of the revocation list, divided by this number.
const FREE_CAPACITY_DIVISOR: usize = 16;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &SetRevocation) -> ApplyResult {
    let error = || AccessError::Identity(command.revocation_key.clone());
    let organization = key_organization(&command.revocation_key)?;
    ctx.check_access(&command.by, organization.as_ref(), error)?;
    // Revoking the identity of a service key that the cluster owns would disable that key.
    if let [_issuer, "cluster", _name] = Vec::from_iter(command.revocation_key.split(SERVICE_SEPARATOR))[..] {
        ctx.check_owner(&command.by, Owner::Cluster, &command.revocation_key)?;
    }
    // INVARIANT: the caller is not revoked and cannot revoke itself, so at least one admin remains
    // who can undo the revocation.
    for key in command.caller_keys.iter().chain([&command.by.name]) {
        if ctx.rows.get::<Revoked>(key)?.is_some() {
            let error = AccessError::RevokedCaller(command.revocation_key.clone());
            return Err(ctx.permission_denied(&command.by, error));
        }
    }
    if command.revocation_key == command.by.name || command.caller_keys.contains(&command.revocation_key) {
        return Err(PreconditionError::SelfRevocation.into());
    }
    ctx.idempotent(
        Requester::identity(&command.by),
        &command.request,
        |ctx| match command.revoke {
            true => revoke(ctx, command),
            false => reinstate(ctx, command),
        },
    )
}

fn revoke(ctx: &mut ApplyContext<'_>, command: &SetRevocation) -> ApplyResult {
    let users = user::with_identity(ctx, &command.revocation_key)?;
    if let Some(own) = ctx.rows.sign_in_of(&command.by)?
        && users.iter().any(|user| user.id() == own.member)
    {
        return Err(PreconditionError::SelfRevocation.into());
    }
    let existing = ctx.rows.get::<Revoked>(&command.revocation_key)?;
    let (owner, caller) = (existing.as_ref().map(Revoked::owner), Owner::of(&command.by));
    // INVARIANT: revoking again never removes the requirement that two users reinstate. Revoking
    // needs only one user, so it must not be able to weaken a protection.
    let was_two_person = existing.as_ref().is_some_and(|revoked| revoked.two_person);
    let adds_two_person =
        command.two_person && !was_two_person && owner.is_none_or(|owner| owner.permits(&command.by));
    // Revoking again has no effect, unless it adds the two-person rule or a cluster operator takes
    // over a tenant's revocation. The tenant can then no longer undo it.
    if owner >= Some(caller) && !adds_two_person {
        return Ok(Reply::Done(ctx.position(0)));
    }
    // INVARIANT: two concurrent node revocations never destroy the quorum together.
    //
    // Before a node's revocation is proposed, the proposer checks that a quorum would remain.
    // `quorum_checked_at` is the halt epoch at that check. If another node has been revoked at a
    // later epoch, the check is out of date.
    if command.quorum_checked_at.is_some() && ctx.cluster.node_revoked_at > command.quorum_checked_at {
        return Err(PreconditionError::ConcurrentNodeRevocation.into());
    }
    if existing.is_none() {
        check_capacity(ctx, command)?;
        ctx.cluster.revoked = Some(ctx.cluster.revoked.unwrap_or(0).saturating_add(1));
    }
    // A cluster operator's revocation keeps its original owner.
    let original = existing.filter(|revoked| revoked.owner() == Owner::Cluster);
    let revoked = Revoked {
        by: original.map_or_else(|| command.by.name.clone(), |original| original.by),
        at: ctx.now(),
        reason: command.reason.clone(),
        two_person: was_two_person || command.two_person,
        reinstate_requested: None,
    };
    ctx.save(Record::new(command.revocation_key.clone(), revoked));
    pending_actions::forget(ctx, &PendingAction::Reinstatement(command.revocation_key.clone()))?;
    revocation::cancel_pending_actions(ctx, &command.revocation_key)?;
    for user in users {
        revoke_user(ctx, caller, user)?;
    }
    ctx.cluster.halt_epoch = ctx.cluster.halt_epoch.saturating_add(1);
    if command.quorum_checked_at.is_some() {
        ctx.cluster.node_revoked_at = Some(ctx.cluster.halt_epoch);
    }
    record(ctx, command, Kind::IdentityRevoked).map(Reply::Done)
}

/// Ends a user's credentials and pending actions. An organization cannot end cluster-wide roles.
fn revoke_user(ctx: &mut ApplyContext<'_>, caller: Owner, mut user: User) -> ApplyResult<()> {
    let member = user.id();
    if caller >= user.owner() {
        user::end_credentials(ctx, &member, |_| true)?;
        revocation::cancel_pending_actions(ctx, &pending_actions::user_key(&member))?;
    } else {
        user::end_credentials(ctx, &member, |found| found.is_personal_key())?;
        revocation::cancel_pending_actions(ctx, &member)?;
        user.keep_only_cluster_roles();
        user::save(ctx, user)?;
    }
    Ok(())
}

/// Removes a revocation. Under the two-person rule, the first user's command only records a
/// request.
fn reinstate(ctx: &mut ApplyContext<'_>, command: &SetRevocation) -> ApplyResult {
    let (key, user) = (&command.revocation_key, &command.by.name);
    let revoked = ctx.find::<Revoked>(key)?;
    let mut revoked = revoked.ok_or_else(|| NotFoundError::Revocation(key.clone()))?;
    ctx.check_owner(
        &command.by,
        revoked.owner(),
        format_args!("the revocation of {key}"),
    )?;
    // A revoked user may have kept the secret of a service key that they created.
    if is_service_key(user) {
        return Err(ctx.permission_denied(&command.by, AccessError::SignInLimits));
    }
    // The user's remaining pending actions would otherwise work again.
    if ctx.rows.read(&Key::UnfinishedRevocation(key.clone()))?.is_some() {
        return Err(Refusal::Busy.into());
    }
    let first_request = revoked.reinstate_requested.as_ref();
    let is_confirmed = first_request.is_some_and(|request| request.is_confirmed_by(user, ctx.now()));
    if revoked.two_person && !is_confirmed {
        revoked.reinstate_requested = Some(FirstRequest {
            by: user.clone(),
            at: ctx.now(),
        });
        ctx.save(revoked);
        pending_actions::record(ctx, PendingAction::Reinstatement(key.clone()), &command.by)?;
        return record(ctx, command, Kind::ReinstateRequested).map(Reply::NeedsSecondApprover);
    }
    ctx.remove::<Revoked>(key);
    pending_actions::forget(ctx, &PendingAction::Reinstatement(key.clone()))?;
    let remaining = ctx.cluster.revoked.unwrap_or(0).saturating_sub(1);
    ctx.cluster.revoked = (remaining > 0).then_some(remaining);
    ctx.cluster.halt_epoch = ctx.cluster.halt_epoch.saturating_add(1);
    record(ctx, command, Kind::IdentityReinstated).map(Reply::Done)
}

/// Records the command in the audit log.
fn record(ctx: &mut ApplyContext<'_>, command: &SetRevocation, kind: Kind) -> ApplyResult<CommitPosition> {
    let sequence = ctx.record(Entry {
        organization_id: key_organization(&command.revocation_key)?
            .map(|id| id.to_string())
            .unwrap_or_default(),
        detail: Detail::Identity {
            revocation_key: command.revocation_key.clone(),
        },
        ..ctx.admin_entry(kind, &command.by, &command.request, &command.reason)
    });
    Ok(ctx.position(sequence))
}

/// Checks the size of the revocation list, which every node stores in memory. An organization
/// cannot use up the capacity of other organizations or of the cluster operator.
fn check_capacity(ctx: &ApplyContext<'_>, command: &SetRevocation) -> ApplyResult<()> {
    // A tenant has its own limit, and must also leave some of the list free for cluster operators.
    // Its limit shrinks as the list fills, so that there is room for tenants with few revocations.
    let total = usize::try_from(ctx.cluster.revoked.unwrap_or(0)).unwrap_or(usize::MAX);
    let is_full = match &command.by.organization {
        Some(organization) => {
            let free = REVOKED_MAX
                .saturating_sub(REVOKED_PER_ORGANIZATION_MAX)
                .saturating_sub(total);
            let (first, last) = revocation_range(Some(organization));
            let limit = REVOKED_PER_ORGANIZATION_MAX.min(free.div_ceil(FREE_CAPACITY_DIVISOR));
            ctx.scan(&first, &last, REVOKED_PER_ORGANIZATION_MAX)?.len() >= limit
        }
        None => total >= REVOKED_MAX,
    };
    if is_full {
        return Err(PreconditionError::TooManyRevocations.into());
    }
    Ok(())
}

/// Validates a revocation key and returns its organization. Cluster-wide roles, nodes, serial
/// numbers and public keys have none.
pub(crate) fn key_organization(key: &str) -> Result<Option<OrganizationId>, InvalidError> {
    let is_hex =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let parts: Vec<&str> = key.split('/').collect();
    match parts.as_slice() {
        _ if key.len() > REVOCATION_KEY_BYTES_MAX => Err(InvalidError::IdentityFormat),
        ["org", organization, _role, name] if !name.is_empty() => OrganizationId::parse(organization)
            .map(Some)
            .map_err(|_| InvalidError::IdentityFormat),
        ["cluster", role, name] if !role.is_empty() && !name.is_empty() => Ok(None),
        ["node", id] if id.parse::<u32>().is_ok() => Ok(None),
        ["serial" | "spki", digits] if is_hex(digits) => Ok(None),
        _ => Err(InvalidError::IdentityFormat),
    }
}

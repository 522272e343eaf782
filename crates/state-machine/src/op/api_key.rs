//! Issues and revokes [API keys](crate::row::credential).
//!
//! The identity of a service key contains its role, its creator's user name and the service's name,
//! as in `cluster/operator/ada:billing`. Two-person rules therefore count it as its creator. It belongs
//! to the organization or the cluster, so that a pager keeps working when that user leaves.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::SessionId;
use haltgate_decision::identity::{SERVICE_SEPARATOR, is_service_key, parse_user, user_name};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{IssueCredential, Principal, RevokeCredential};
use crate::owner::Owner;
use crate::row::delegation::credential_id;
use crate::row::key::key_index_range;
use crate::row::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError, Refusal};
use crate::row::reply::{Issued, Reply};
use crate::row::{
    CREDENTIAL_TTL_MAX, CREDENTIAL_TTL_MIN, Credential, Fault, Read as _, Requester, Session, User,
};
use crate::session_tree;
use crate::step::{credential, revocation, user};

/// Issues an API key.
pub(crate) fn issue(ctx: &mut ApplyContext<'_>, command: &IssueCredential) -> ApplyResult {
    let (by, id) = (&command.by, &command.id);
    let expires_at = ctx.now().plus(command.valid_for);
    let key = match &command.holder {
        Some(holder) => Credential {
            issued_by: by.name.clone(),
            creator_keys: by.revocation_keys().collect(),
            shared_sessions: command.shared_sessions,
            halts_only: command.halts_only,
            ..Credential::new(
                permitted_holder(ctx, command, holder)?,
                command.secret,
                ctx.now(),
                expires_at,
            )
        },
        None => match user::of_caller(ctx, by)?.filter(User::is_member) {
            Some(user) => user::new_credential(ctx, &user, user.key_holder(), command.secret, expires_at),
            None => return Err(ctx.permission_denied(by, AccessError::NotSignedIn)),
        },
    };
    if !(CREDENTIAL_TTL_MIN..=CREDENTIAL_TTL_MAX).contains(&command.valid_for) {
        return Err(InvalidError::CredentialTtl.into());
    }
    ctx.idempotent(Requester::identity(by), &command.request, |ctx| {
        let (organization, (group, limit)) = (key.holder.organization_name(), key.key_group());
        let (first, last) = key_index_range(Some(&organization), Some(group));
        if ctx.scan(&first, &last, limit)?.len() >= limit {
            return Err(PreconditionError::TooManyApiKeys(key.owner(), limit).into());
        }
        credential::check_unused(ctx, id)?;
        let sequence = ctx.record(Entry {
            organization_id: organization,
            attribution: key.holder.attribution().to_text(),
            detail: Detail::ApiKeyIssued {
                id: id.to_string(),
                holder: key.holder.name.clone(),
                expires_at,
                shared_sessions: key.shared_sessions,
                halts_only: key.halts_only,
            },
            ..ctx.admin_entry(Kind::CredentialIssued, by, &command.request, "")
        });
        let label = command.label.clone();
        credential::insert(ctx, id, Credential { label, ..key })?;
        Ok(Reply::Issued(Issued {
            id: id.clone(),
            expires_at,
            position: ctx.position(sequence),
        }))
    })
}

/// Returns the stored form of the identity that a new key acts as, if the caller may issue the key.
fn permitted_holder(
    ctx: &mut ApplyContext<'_>,
    command: &IssueCredential,
    requested: &Principal,
) -> ApplyResult<Principal> {
    let (by, mut holder) = (&command.by, requested.clone());
    let error = || AccessError::ApiKeys(requested.name.clone());
    ctx.check_access(by, requested.organization.as_ref(), error)?;
    if let Some(role) = parse_user(&requested.name) {
        // A service key could otherwise replace itself forever.
        if is_service_key(&by.name)
            || !by
                .revocation_keys()
                .any(|identity| includes_role(&identity, role))
        {
            return Err(ctx.permission_denied(by, error()));
        }
        // A tenant's user can have the same name as a cluster-wide user, and must not be able to
        // issue a key with the same identity as that user's key.
        let marker = (Owner::of(by) > Owner::of(requested)).then_some("cluster");
        let (prefix, service) = requested.name.rsplit_once('/').unwrap_or_default();
        let names = Vec::from_iter(
            [Some(user_name(&by.name)), marker, Some(service)]
                .into_iter()
                .flatten(),
        );
        holder.name = format!("{prefix}/{}", names.join(&SERVICE_SEPARATOR.to_string()));
        holder.certificate_keys = Some(vec![revocation::revocation_key_of(&command.id)]);
        return Ok(holder);
    }
    if !by.is_operator() {
        return Err(ctx.permission_denied(by, error()));
    }
    // The organization under which the key is listed and revoked must match the holder's name.
    if holder.agents.is_empty()
        || !holder
            .name
            .starts_with(&format!("org/{}/", holder.organization_name()))
    {
        return Err(InvalidError::ApiKeyHolder.into());
    }
    // A key that someone issues in their own name stops working when they are revoked.
    let user = holder.attribution().user.as_ref();
    if user.is_some_and(|user| user.as_str().eq_ignore_ascii_case(user_name(&by.name)))
        && !is_service_key(&by.name)
    {
        holder.certificate_keys = Some(by.revocation_keys().collect());
    }
    Ok(holder)
}

/// Returns whether `identity` has every permission of a role in an organization or in the cluster.
/// Admins cannot approve calls, and the admin of an organization cannot export its audit log.
fn includes_role(identity: &str, (organization, role): (Option<&str>, &str)) -> bool {
    parse_user(identity).is_some_and(|(own_organization, own_role)| {
        let includes = match (own_role, role) {
            ("admin", "operator") => true,
            ("admin", "auditor" | "detector") => own_organization.is_none(),
            _ => own_role == role && role != "member",
        };
        includes && (own_organization.is_none() || own_organization == organization)
    })
}

/// Revokes an API key.
pub(crate) fn revoke(ctx: &mut ApplyContext<'_>, command: &RevokeCredential) -> ApplyResult {
    let (by, id, request) = (&command.by, &command.id, &command.request);
    ctx.idempotent(Requester::identity(by), request, |ctx| {
        let not_found = || Refusal::from(NotFoundError::ApiKey(id.clone()));
        let error = || AccessError::ApiKey(id.clone());
        let key = ctx.find::<Credential>(id)?.filter(|key| key.is_api_key());
        let key = key.ok_or_else(not_found)?;
        let caller = ctx.rows.sign_in_of(by)?;
        let is_own = key
            .user
            .as_ref()
            .zip(caller)
            .is_some_and(|(owner, caller)| owner.member == caller.member);
        // Neither a member nor a tenant may learn whether someone else's key exists.
        if by.is_member() && !is_own {
            return Err(not_found().into());
        }
        ctx.check_access(by, key.holder.organization.as_ref(), error)
            .map_err(|_denied| not_found())?;
        let is_permitted = if key.is_service_key() {
            ctx.check_owner(
                by,
                Owner::of_identity(&key.issued_by),
                format_args!("API key {id}"),
            )?;
            // An operator could otherwise disconnect another user's pager from the kill switch.
            matches!(parse_user(&by.name), Some((_, "admin")))
                || by.revocation_keys().any(|identity| identity == key.issued_by)
        } else {
            is_own || by.is_operator()
        };
        if !is_permitted {
            return Err(ctx.permission_denied(by, error()));
        }
        let entry = ctx.admin_entry(Kind::CredentialRevoked, by, request, &command.reason);
        let entry = revocation::key_revoked_entry(&key, entry);
        let delegated_session = key.holder.delegated_session().cloned();
        // The record of a revocation is outside the quota, so a member must not be able to add any.
        match by.is_member() {
            true => credential::remove(ctx, key)?,
            false => revocation::revoke_key(ctx, key)?,
        }
        if let Some(id) = delegated_session {
            revoke_descendants(ctx, &id)?;
        }
        let sequence = ctx.record(entry);
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

/// Revokes the credentials of the open sessions below a delegated session. Someone who has stolen a
/// worker's credential could otherwise keep access by delegating before it is revoked.
fn revoke_descendants(ctx: &mut ApplyContext<'_>, id: &SessionId) -> Result<(), Fault> {
    let Some(session) = ctx.find::<Session>(id)? else {
        return Ok(());
    };
    for descendant in session_tree::subtree(&*ctx.rows, &session)? {
        if let Some(key_id) = credential_id(&descendant)
            && let Some(key) = ctx.find::<Credential>(&key_id)?
            && key.holder.delegated_session() == Some(&descendant)
        {
            credential::revoke(ctx, key)?;
        }
    }
    Ok(())
}

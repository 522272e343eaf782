//! Issues an API key, for callers that have no client certificate.

use audit::{Entry, Kind};
use decision::{CredentialId, OrganizationId};

use crate::command::{IssueCredential, Principal};
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, ConflictError, InvalidError, PreconditionError};
use crate::row::reply::{Issued, Reply};
use crate::row::{
    API_KEY_TTL_MAX, API_KEY_TTL_MIN, CREDENTIALS_MAX, Credential, Key, Record, Requester, Timer,
};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &IssueCredential) -> ApplyResult {
    let holder = &command.holder;
    ctx.check_access(&command.by, holder.organization.as_ref(), || {
        AccessError::ApiKeys(holder.name.clone())
    })?;
    // The user signs only the holder's name, so the organization under which the key is listed and
    // revoked must match that name.
    let is_named = |own: &OrganizationId| holder.name.starts_with(&format!("org/{own}/"));
    let Some(organization) = holder
        .organization
        .clone()
        .filter(|own| is_named(own) && !holder.agents.is_empty())
    else {
        return Err(InvalidError::ApiKeyHolder.into());
    };
    if !(API_KEY_TTL_MIN..=API_KEY_TTL_MAX).contains(&command.valid_for) {
        return Err(InvalidError::ApiKeyTtl.into());
    }
    ctx.idempotent(Requester::identity(&command.by), &command.request, |ctx| {
        issue(ctx, command, organization)
    })
}

fn issue(ctx: &mut ApplyContext<'_>, command: &IssueCredential, organization: OrganizationId) -> ApplyResult {
    let all = [CredentialId::below_all(), CredentialId::above_all()];
    let [first, last] = all.map(|id| Key::CredentialIndex(organization.clone(), id));
    if ctx.scan(&first, &last, CREDENTIALS_MAX)?.len() >= CREDENTIALS_MAX {
        return Err(PreconditionError::TooManyApiKeys(organization, CREDENTIALS_MAX).into());
    }
    if ctx.find::<Credential>(&command.id)?.is_some() {
        return Err(ConflictError::ApiKeyExists(command.id.clone()).into());
    }
    let expires_at = ctx.now().plus(command.valid_for);
    let credential = Credential {
        holder: Principal {
            signature: None,
            ..command.holder.clone()
        },
        secret: command.secret,
        issued_by: command.by.name.clone(),
        issued_at: ctx.now(),
        expires_at,
        console: None,
    };
    ctx.schedule(expires_at, Timer::CredentialExpiry(command.id.clone()));
    ctx.put_key(Key::CredentialIndex(organization.clone(), command.id.clone()));
    ctx.save(Record::new(command.id.clone(), credential));
    let sequence = ctx.record(Entry {
        organization_id: organization.as_str().to_owned(),
        detail: format!("{} for {} until {expires_at}", command.id, command.holder.name),
        ..ctx.admin_entry(Kind::CredentialIssued, &command.by, &command.request, "")
    });
    Ok(Reply::Issued(Issued {
        id: command.id.clone(),
        expires_at,
        position: ctx.position(sequence),
    }))
}

//! Issues an API key, for callers that have no client certificate.

use audit::{Entry, Kind};
use decision::{CredentialId, OrganizationId};

use crate::command::{IssueCredential, Principal};
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, ConflictError, InvalidError, PreconditionError};
use crate::row::reply::{Issued, Reply};
use crate::row::{
    CREDENTIAL_LEAST, CREDENTIAL_MOST, CREDENTIALS_MAX, Credential, Key, Record, Requester, Timer,
};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &IssueCredential) -> ApplyResult {
    let holder = &order.holder;
    turn.reaches(&order.by, holder.organization.as_ref(), || {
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
    if !(CREDENTIAL_LEAST..=CREDENTIAL_MOST).contains(&order.valid_for) {
        return Err(InvalidError::ApiKeyTtl.into());
    }
    turn.idempotent(Requester::identity(&order.by), &order.request, |turn| {
        issue(turn, order, organization)
    })
}

fn issue(turn: &mut ApplyContext<'_>, order: &IssueCredential, organization: OrganizationId) -> ApplyResult {
    let all = [CredentialId::below_all(), CredentialId::above_all()];
    let [first, last] = all.map(|id| Key::CredentialOf(organization.clone(), id));
    if turn.scan(&first, &last, CREDENTIALS_MAX)?.len() >= CREDENTIALS_MAX {
        return Err(PreconditionError::TooManyApiKeys(organization, CREDENTIALS_MAX).into());
    }
    if turn.find::<Credential>(&order.id)?.is_some() {
        return Err(ConflictError::ApiKeyExists(order.id.clone()).into());
    }
    let expires_at = turn.now().plus(order.valid_for);
    let credential = Credential {
        holder: Principal {
            signature: None,
            ..order.holder.clone()
        },
        secret: order.secret,
        issued_by: order.by.name.clone(),
        issued_at: turn.now(),
        expires_at,
        console: None,
    };
    turn.schedule(expires_at, Timer::CredentialExpiry(order.id.clone()));
    turn.mark(Key::CredentialOf(organization.clone(), order.id.clone()));
    turn.save(Record::new(order.id.clone(), credential));
    let sequence = turn.record(Entry {
        organization_id: organization.as_str().to_owned(),
        detail: format!("{} for {} until {expires_at}", order.id, order.holder.name),
        ..turn.order(Kind::CredentialIssued, &order.by, &order.request, "")
    });
    Ok(Reply::Issued(Issued {
        id: order.id.clone(),
        expires_at,
        place: turn.place(sequence),
    }))
}

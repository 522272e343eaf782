//! Revokes an API key.

use audit::{Entry, Kind};

use crate::command::RevokeCredential;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, NotFoundError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Credential, Requester};
use crate::step::credential::remove;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &RevokeCredential) -> ApplyResult {
    ctx.idempotent(Requester::identity(&command.by), &command.request, |ctx| {
        let not_found = || Refusal::from(NotFoundError::ApiKey(command.id.clone()));
        let found = ctx.find::<Credential>(&command.id)?;
        let found = found
            .filter(|found| found.console.is_none())
            .ok_or_else(not_found)?;
        let Some(organization) = found.holder.organization.clone() else {
            return Err(not_found().into());
        };
        if !command.by.may_access(&organization) {
            return Err(ctx.deny_as_not_found(
                &command.by,
                &organization,
                AccessError::ApiKey(command.id.clone()),
                not_found(),
            ));
        }
        let detail = format!("{} for {}", command.id, found.holder.name);
        remove(ctx, found);
        let sequence = ctx.record(Entry {
            organization_id: organization.as_str().to_owned(),
            detail,
            ..ctx.admin_entry(
                Kind::CredentialRevoked,
                &command.by,
                &command.request,
                &command.reason,
            )
        });
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

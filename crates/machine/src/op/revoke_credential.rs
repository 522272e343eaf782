//! Revokes an API key.

use audit::{Entry, Kind};

use crate::command::RevokeCredential;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, NotFoundError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Credential, Requester};
use crate::step::credential::remove;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &RevokeCredential) -> ApplyResult {
    turn.idempotent(Requester::identity(&order.by), &order.request, |turn| {
        let absent = || Refusal::from(NotFoundError::ApiKey(order.id.clone()));
        let found = turn.find::<Credential>(&order.id)?;
        let found = found.filter(|found| found.console.is_none()).ok_or_else(absent)?;
        let Some(organization) = found.holder.organization.clone() else {
            return Err(absent().into());
        };
        if !order.by.reaches(&organization) {
            return Err(turn.deny_as_not_found(
                &order.by,
                &organization,
                AccessError::ApiKey(order.id.clone()),
                absent(),
            ));
        }
        let detail = format!("{} for {}", order.id, found.holder.name);
        remove(turn, found);
        let sequence = turn.record(Entry {
            organization_id: organization.as_str().to_owned(),
            detail,
            ..turn.order(Kind::CredentialRevoked, &order.by, &order.request, &order.reason)
        });
        Ok(Reply::Done(turn.place(sequence)))
    })
}

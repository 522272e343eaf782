//! Replaces the command-signing CAs. `step::signature` has already verified this command's
//! signature against both the current CAs and the new ones.

use audit::signed_command::CommandKind;
use audit::{Entry, Kind};

use crate::command::SetAuthorities;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, InvalidError, ProofError};
use crate::row::reply::Reply;
use crate::row::{Record, Requester};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, set: &SetAuthorities) -> ApplyResult {
    let new = &set.authorities;
    new.check_well_formed()
        .map_err(|error| InvalidError::TrustStore(error.to_string()))?;
    if ctx.proof.is_none() {
        let error = AccessError::Signature(CommandKind::SetAuthorities, ProofError::Unsigned);
        return Err(ctx.permission_denied(&set.by, error));
    }
    ctx.idempotent(Requester::identity(&set.by), &set.request, |ctx| {
        let (count, required) = (new.certificates.len(), new.required);
        let sequence = ctx.record(Entry {
            detail: format!(
                "authorities {count} require_signed_commands {required} signing_exempt {}",
                new.signing_exempt.len()
            ),
            ..ctx.admin_entry(Kind::AuthoritiesSet, &set.by, &set.request, &set.justification)
        });
        ctx.save(Record::new((), new.clone()));
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

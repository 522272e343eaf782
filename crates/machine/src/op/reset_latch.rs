//! Lets an agent, or what runs below a guard, go on after a trip whose session may be long gone.

use audit::{Entry, Kind};

use crate::command::ResetLatch;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Refusal, Reply};
use crate::row::{Requester, ScopeState};
use crate::scope::AccountId;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, reset: &ResetLatch) -> ApplyResult {
    let organization = match &reset.scope {
        AccountId::Agent(organization, _) | AccountId::Guard(organization, _) => organization.clone(),
        AccountId::Organization(_) | AccountId::Session(_) => {
            return Err(
                Refusal::Invalid("only an agent or a guard has a latch of its own".to_owned()).into(),
            );
        }
    };
    turn.reaches(&reset.by, Some(&organization), || reset.scope.to_string())?;
    turn.idempotent(Requester::identity(&reset.by), &reset.request, |turn| {
        let mut tally = turn.find_or_default::<ScopeState>(&reset.scope)?;
        if !tally.is_latched() {
            return Err(Refusal::Precondition(format!("nothing is latched at {}", reset.scope)).into());
        }
        tally.reset();
        turn.save_unless_empty(tally);
        let sequence = turn.record(Entry {
            organization_id: organization.as_str().to_owned(),
            detail: reset.scope.to_string(),
            ..turn.order(Kind::LatchReset, &reset.by, &reset.request, &reset.justification)
        });
        Ok(Reply::Done(turn.place(sequence)))
    })
}

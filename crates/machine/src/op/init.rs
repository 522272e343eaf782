//! Initializes the cluster and writes the genesis entry of its audit log.

use audit::{Entry, Kind};

use crate::command::Init;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{InvalidError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Chain, Cluster, Record, SharedGuard};
use crate::scope::GuardScope;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, init: &Init) -> ApplyResult {
    if ctx.initialized {
        return Err(Refusal::AlreadyInitialized.into());
    }
    init.default_guard.check()?;
    if init.default_guard.parent.is_some() {
        return Err(InvalidError::ParentWithoutOrganization(GuardScope::Default).into());
    }
    let authorities = init.authorities.as_ref();
    if let Some(first) = authorities {
        first
            .check_well_formed()
            .map_err(|error| InvalidError::TrustStore(error.to_string()))?;
        ctx.save(Record::new((), first.clone()));
    }
    ctx.initialized = true;
    ctx.cluster = Cluster {
        chain_id: init.chain_id.clone(),
        now: ctx.now(),
        halt_epoch: 0,
        allow_unbudgeted_organizations: init.allow_unbudgeted_organizations,
        version: ctx.version(),
        leader_term: ctx.cluster.leader_term,
        revoked: None,
        node_revoked_at: None,
        unrecorded_from: None,
        entries_before: None,
    };
    ctx.chain = Chain::empty(&init.chain_id);
    let mut guard = init.default_guard.clone();
    guard.version = 1;
    let sequence = ctx.record(Entry {
        operator_id: init.by.name.clone(),
        policy_digest: guard.digest().as_bytes().to_vec(),
        facts: Some(guard.body().into()),
        signed_command: authorities.map(|first| first.to_command().to_string()),
        ..ctx.entry(Kind::Genesis)
    });
    ctx.save(Record::new(GuardScope::Default, SharedGuard::from(guard)));
    Ok(Reply::Done(ctx.position(sequence)))
}

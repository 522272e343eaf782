//! Activates the next state machine version. This cannot be undone, because an older version may be
//! unable to read what the newer one writes.

use audit::{Detail, Entry, Kind};

use crate::command::ActivateVersion;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, PreconditionError};
use crate::row::reply::Reply;
use crate::version;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, activate: &ActivateVersion) -> ApplyResult {
    ctx.check_access(&activate.by, None, || AccessError::Cluster)?;
    let (active, version) = (ctx.cluster.version, activate.version);
    if version != active.saturating_add(1) {
        return Err(PreconditionError::VersionNotNext {
            active,
            requested: version,
        }
        .into());
    }
    // A member that joined after the versions were collected may not support this one.
    if activate.members != ctx.members() {
        let (members, confirmed) = (ctx.members().to_vec(), activate.members.clone());
        return Err(PreconditionError::MembersChanged { members, confirmed }.into());
    }
    // If this binary does not support the version, the node must stop. Refusing the command instead
    // would make its state diverge from the replicas that do support it.
    version::check(version)?;
    ctx.cluster.version = version;
    let sequence = ctx.record(Entry {
        operator_id: activate.by.name.clone(),
        detail: Detail::Activated {
            version,
            members: activate.members.clone(),
        }
        .to_string(),
        ..ctx.entry(Kind::VersionActivated)
    });
    Ok(Reply::Done(ctx.position(sequence)))
}

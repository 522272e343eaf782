//! Goes on with a newer version of the rules. A cluster never goes back: what the newer one wrote, the older one may
//! not read.

use audit::{Detail, Entry, Kind};

use crate::command::ActivateVersion;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Refusal, Reply};
use crate::version;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, activate: &ActivateVersion) -> ApplyResult {
    turn.reaches(&activate.by, None, || "cluster".to_owned())?;
    let (active, version) = (turn.cluster.version, activate.version);
    if version != active.saturating_add(1) {
        return Err(Refusal::Precondition(format!(
            "version {active} is active: version {version} is not the next"
        ))
        .into());
    }
    // Those that answered have to be all there are here: one that was added since may not have the version.
    if activate.members != turn.members() {
        return Err(Refusal::Precondition(format!(
            "the members are {:?}, and {:?} said that they have version {version}: ask again",
            turn.members(),
            activate.members
        ))
        .into());
    }
    // A refusal here would be this binary's alone, and split the replicas: it stops instead.
    version::check(version)?;
    turn.cluster.version = version;
    let sequence = turn.record(Entry {
        operator_id: activate.by.name.clone(),
        detail: Detail::Activated {
            version,
            members: activate.members.clone(),
        }
        .to_string(),
        ..turn.entry(Kind::VersionActivated)
    });
    Ok(Reply::Done(turn.place(sequence)))
}

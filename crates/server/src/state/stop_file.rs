//! The stop file, which extends the kill switch of a user's local node to their private nodes.
//!
//! A program that calls `init` has its own node, which no command can reach. The local node therefore
//! creates a file when all of its agents are halted or paused, and only a release removes it. Every
//! node of the user turns that file into a global halt, so that its calls are denied and audited as
//! usual. This includes the local node, which may have lost its data or may not have created the file.
//!
//! INVARIANT: the file exists before the operator gets a response, and a node looks for it
//! before it sends each ALLOW.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use haltgate_cluster::Priority;
use haltgate_decision::{Digest, RequestId};
use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::command::{Engage, Principal, Release, Request};
use haltgate_state_machine::row::{Fault, Halt, HaltMode, Halts, Read as _};
use haltgate_state_machine::{Command, Scope};
use haltgate_store::StateView;
use rustix::process::geteuid;
use tokio::sync::Mutex;

use crate::config::StopFile;
use crate::state::ServerState;

/// The scopes that contain all agents of the local node.
const SCOPES: [&str; 2] = ["global", "org/local"];
/// The identity as which a node engages and releases the halt.
const IDENTITY: &str = "cluster/admin/local-node";
const ENGAGE_REASON: &str =
    "the kill switch of this machine is engaged; see `haltgate --context local status`";
const RELEASE_REASON: &str = "the kill switch of this machine was released";
/// The timeout for reading or changing the halts.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often a node compares the file with its halts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Serializes calls of [`synchronize`] and [`release`].
static LOCK: Mutex<()> = Mutex::const_new(());

/// Calls [`synchronize`] for as long as the node runs. This also restores a file that was removed.
pub(crate) async fn keep_synchronized(state: Arc<ServerState>) {
    loop {
        // The next round tries again, and `check` withholds every ALLOW until then.
        let _ = synchronize(&state).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes the file and the node's halts agree. It does nothing on a node without a stop file.
///
/// # Errors
/// Fails if the halts or the file cannot be read or changed.
pub(crate) async fn synchronize(state: &ServerState) -> Result<(), RpcError> {
    let Some(stop_file) = &state.config.stop_file else {
        return Ok(());
    };
    let _lock = LOCK.lock().await;
    match stop_file {
        StopFile::Maintain(path) => Box::pin(maintain(state, path)).await,
        StopFile::Follow(path) => Box::pin(follow(state, path)).await,
    }
}

/// Awaits `proposal`, which releases a halt. The local node then removes the file, unless another halt
/// still stops all of its agents.
///
/// # Errors
/// Fails if the proposal fails. Also fails if the file cannot be removed, and the node then halts again.
pub(crate) async fn release<T>(
    state: &ServerState,
    proposal: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let Some(StopFile::Maintain(path)) = &state.config.stop_file else {
        return proposal.await;
    };
    let _lock = LOCK.lock().await;
    Box::pin(maintain(state, path)).await?;
    let reply = proposal.await?;
    set_exists(path, is_stopped(state).await?)?;
    Ok(reply)
}

/// Checks that the node may send an ALLOW.
///
/// # Errors
/// Fails with a retryable error if the file may exist. Once the node has halted, the retry gets an
/// audited DENY.
pub(crate) async fn check(state: &ServerState) -> Result<(), RpcError> {
    match &state.config.stop_file {
        Some(StopFile::Maintain(path) | StopFile::Follow(path)) if try_exists(path) != Ok(false) => {
            Box::pin(synchronize(state)).await?;
            Err(RpcError::unavailable(ENGAGE_REASON))
        }
        _ => Ok(()),
    }
}

/// Creates the file if the local node is stopped, and halts that node if the file exists without a halt.
async fn maintain(state: &ServerState, path: &Path) -> Result<(), RpcError> {
    if is_stopped(state).await? {
        set_exists(path, true)
    } else if exists(path) {
        propose(state, engage_command()?).await
    } else {
        Ok(())
    }
}

async fn is_stopped(state: &ServerState) -> Result<bool, RpcError> {
    match state.node.read(TIMEOUT, stops_all_agents).await {
        Ok(result) => result.map_err(RpcError::internal),
        Err(error) => Err(state.cluster.unavailable(&error)),
    }
}

fn stops_all_agents(view: &StateView<'_>) -> Result<bool, Fault> {
    for scope in SCOPES.iter().filter_map(|scope| scope.parse::<Scope>().ok()) {
        let halts = view.get::<Halts>(&scope)?.unwrap_or_default();
        if halts.engaged().any(|halt| halt.mode != HaltMode::Drain) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn set_exists(path: &Path, should_exist: bool) -> Result<(), RpcError> {
    let changed = match (exists(path), should_exist) {
        (false, true) => File::create(path).and_then(|file| file.sync_all()),
        (true, false) => fs::remove_file(path),
        _ => return Ok(()),
    };
    let synced = changed.and_then(|()| super::emergency_stop::sync_directory(path));
    synced.map_err(|error| {
        let path = path.display();
        let message = format!("cannot update {path}, which stops the programs that call `init`: {error}");
        RpcError::new(Code::FailedPrecondition, message)
    })
}

/// Returns whether anything has the file's name, including a broken symbolic link.
fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Returns whether the file exists.
///
/// # Errors
/// Fails if one of the user's own directories hides the file. Another user's directory does not count,
/// because a service often inherits a `HOME` that it cannot read, and has no local node there.
pub(crate) fn try_exists(path: &Path) -> Result<bool, String> {
    let Err(error) = path.symlink_metadata() else {
        return Ok(true);
    };
    let is_absent = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
    let nearest_ancestor = || path.ancestors().find_map(|path| path.symlink_metadata().ok());
    if is_absent || nearest_ancestor().is_some_and(|ancestor| ancestor.uid() != geteuid().as_raw()) {
        return Ok(false);
    }
    Err(format!(
        "cannot check the kill switch at {}: {error}; fix the permissions, or set XDG_STATE_HOME to another \
         directory for both this program and `haltgate kill`",
        path.display()
    ))
}

/// Makes the global halt of a private node agree with the file. It never releases a halt that the
/// node's owner has engaged.
async fn follow(state: &ServerState, path: &Path) -> Result<(), RpcError> {
    let halts = state
        .cluster
        .read_local(|view| view.get::<Halts>(&Scope::Global))?;
    let halts = halts.unwrap_or_default();
    let is_only_ours =
        |halt: &Halt| halt.by == IDENTITY && halt.history.last().is_none_or(|change| change.by == IDENTITY);
    let command = match (try_exists(path).unwrap_or(true), halts.engaged().next()) {
        (true, halt) if halt.is_none_or(|halt| halt.mode != HaltMode::Halt) => engage_command()?,
        (false, Some(halt)) if is_only_ours(halt) => Command::Release(Release {
            by: Principal::cluster_wide(IDENTITY.to_owned()),
            scope: Scope::Global,
            reason: RELEASE_REASON.to_owned(),
            incident_id: String::new(),
            request: new_request()?,
            owner: None,
        }),
        _ => return Ok(()),
    };
    propose(state, command).await
}

fn engage_command() -> Result<Command, RpcError> {
    Ok(Command::Engage(Engage {
        by: Principal::cluster_wide(IDENTITY.to_owned()),
        scope: Scope::Global,
        reason: ENGAGE_REASON.to_owned(),
        incident_id: String::new(),
        request: new_request()?,
        mode: HaltMode::Halt,
        ttl: None,
        two_person: false,
    }))
}

async fn propose(state: &ServerState, command: Command) -> Result<(), RpcError> {
    let reply = state.node.propose(command, Priority::Urgent, TIMEOUT).await;
    let reply = reply.map_err(|error| state.cluster.unavailable(&error))?;
    haltgate_pipeline::proposal::parse_reply::<Engage>(Some(reply)).map(drop)
}

fn new_request() -> Result<Request, RpcError> {
    let payload = Digest::sha256(format!("{:?}", SystemTime::now()).as_bytes());
    let id = haltgate_decision::hex(payload.as_bytes().get(..16).unwrap_or_default());
    let id = RequestId::parse(&id).map_err(RpcError::internal)?;
    Ok(Request { id, payload })
}
